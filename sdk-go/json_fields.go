package cronoq

import (
	"encoding"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"sync"
	"unicode"

	"github.com/vmihailenco/msgpack/v5"
)

// How encoding/json sees a type, which that package does not export. MessagePack, the strict check
// and the replacement of nil slices follow the same rules.

// jsonField is a field of a struct, or one promoted from an embedded struct.
type jsonField struct {
	name      string
	index     []int
	of        reflect.Type
	isTagged  bool
	isQuoted  bool // The option "string".
	omitEmpty bool
	omitZero  bool
	keepsNull bool
	keepsCase bool // The option "case:strict".
	takesRest bool // The option "embed" on a map or raw JSON: it holds the keys of no other field.
	aliases   []string

	staysNested bool // The option "embed", which MessagePack ignores.
	losesCase   bool // The option "case:strict", likewise.
}

// typeInfo describes a type, or a pointer to it where methods are concerned.
type typeInfo struct {
	writesJSON, readsJSON     bool
	writesText, readsText     bool
	writesBinary, readsBinary bool
	// The type has methods or a layout for the MessagePack library.
	writesMsgpack, readsMsgpack bool
	hasOnlyLayout               bool // It has no method that reads MessagePack.
	// The library lays its embedded structs out differently: one has a name, or a hidden field.
	embedsDifferently         bool
	jsonFields, msgpackFields []jsonField
	timeIndex                 []int // Of an embedded time.Time.
	binaryIndex               []int // Of an embedded field with MarshalBinary.
	hasPrivateData            bool
	hiddenFields              error // Those that an embedded marshaler leaves out.

	nestedField string // The first of msgpackFields that staysNested.
	foldedField string // The first that losesCase.
	hasLock     bool
	holdsLock   bool
	hidesBytes  bool
}

var typeInfos sync.Map

// predeclared describes int, string and the like, which have no methods.
var predeclared typeInfo

func isScalar(kind reflect.Kind) bool { return kind <= reflect.Complex128 || kind == reflect.String }

func infoOf(of reflect.Type) *typeInfo {
	if isScalar(of.Kind()) && of.PkgPath() == "" {
		return &predeclared
	}
	if cached, isCached := typeInfos.Load(of); isCached {
		return cached.(*typeInfo)
	}
	info := &typeInfo{
		writesJSON: writesOwnJSON(of), readsJSON: readsOwnJSON(of),
		writesText: writesOwnText(of), readsText: implements[encoding.TextUnmarshaler](of),
		writesBinary:  implements[encoding.BinaryMarshaler](of),
		readsBinary:   implements[encoding.BinaryUnmarshaler](of),
		writesMsgpack: implements[msgpack.CustomEncoder](of) || implements[msgpack.Marshaler](of),
		readsMsgpack:  implements[msgpack.CustomDecoder](of) || implements[msgpack.Unmarshaler](of),
	}
	if of.Kind() == reflect.Struct {
		info.jsonFields, info.msgpackFields = fieldsOf(of, "json"), fieldsOf(of, "msgpack")
		if at := slices.IndexFunc(info.msgpackFields, func(field jsonField) bool { return field.staysNested }); at >= 0 {
			info.nestedField = info.msgpackFields[at].name
		}
		if at := slices.IndexFunc(info.msgpackFields, func(field jsonField) bool { return field.losesCase }); at >= 0 {
			info.foldedField = info.msgpackFields[at].name
		}
		info.timeIndex = embeddedTime(of, nil)
		info.binaryIndex, info.hasPrivateData = embeddedBinary(of), hasPrivateData(of)
		info.hasLock, info.holdsLock, info.hidesBytes = hasLock(of), holdsLock(of), hidesBytes(of)
		info.hiddenFields = hiddenByMarshaler(of, info)
		hasHidden := len(collectFields(of, "msgpack", nil, []reflect.Type{of})) > len(info.msgpackFields)
		for field := range of.Fields() {
			isNamed := !strings.HasPrefix(field.Tag.Get("json")+",", ",") || field.Tag.Get("msgpack") != ""
			info.embedsDifferently = info.embedsDifferently || (field.Anonymous && (isNamed || hasHidden || embedsDifferently(field.Type)))
			if field.Name == "_msgpack" {
				info.hasOnlyLayout = !info.readsMsgpack
				info.writesMsgpack, info.readsMsgpack = true, true
			}
		}
	}
	if of.Kind() == reflect.Pointer && (info.writesJSON || info.writesText) {
		info.hiddenFields = infoOf(of.Elem()).hiddenFields
	}
	typeInfos.Store(of, info)
	return info
}

// embedsDifferently follows no pointer, which could lead back to the type that is being described.
func embedsDifferently(of reflect.Type) bool {
	return of.Kind() == reflect.Pointer || infoOf(of).embedsDifferently
}

// fieldsOf returns the encoded fields of a struct by the given tag, or else by the json tag. Of
// several with one name, the shallowest wins, then the tagged one; a tie hides them all.
func fieldsOf(of reflect.Type, key string) []jsonField {
	all := collectFields(of, key, nil, []reflect.Type{of})
	return slices.DeleteFunc(slices.Clone(all), func(field jsonField) bool {
		return slices.ContainsFunc(all, func(other jsonField) bool {
			if other.name != field.name || slices.Equal(other.index, field.index) {
				return false
			}
			if len(other.index) != len(field.index) {
				return len(other.index) < len(field.index)
			}
			return other.isTagged || !field.isTagged
		})
	})
}

func collectFields(of reflect.Type, key string, index []int, outer []reflect.Type) (fields []jsonField) {
	for field := range of.Fields() {
		tag, held := or(field.Tag.Get(key), field.Tag.Get("json")), field.Type
		if held.Kind() == reflect.Pointer {
			held = held.Elem()
		}
		isEmbedded := field.Anonymous && held.Kind() == reflect.Struct
		if tag == "-" || (!field.IsExported() && !isEmbedded) {
			continue
		}
		options := strings.Split(tag, ",")
		name, options, path := options[0], options[1:], slices.Concat(index, field.Index)
		if key == "json" && !takesSymbols && strings.ContainsFunc(name, invalidatesName) {
			name = ""
		}
		hasEmbed := key == "json" && takesEmbed && slices.Contains(options, "embed")
		if hasEmbed {
			isEmbedded = held.Kind() == reflect.Struct
		}
		if isEmbedded && name == "" {
			if !slices.Contains(outer, held) {
				fields = append(fields, collectFields(held, key, path, append(slices.Clip(outer), held))...)
			}
			continue
		}
		made := jsonField{
			name: or(name, field.Name), index: path, of: field.Type, isTagged: name != "", keepsNull: keepsNull(field),
			isQuoted: slices.Contains(options, "string") && isScalar(held.Kind()) &&
				!writesOwnJSON(held) && !writesOwnText(held),
			omitEmpty: slices.Contains(options, "omitempty"), omitZero: slices.Contains(options, "omitzero"),
			takesRest: hasEmbed && name == "",
			keepsCase: key == "json" && takesEmbed && slices.Contains(options, "case:strict"),

			staysNested: key == "msgpack" && takesEmbed && name == "" && slices.Contains(options, "embed"),
			losesCase:   key == "msgpack" && takesEmbed && slices.Contains(options, "case:strict"),
		}
		for _, option := range options {
			if alias, isAlias := strings.CutPrefix(option, "alias:"); isAlias && key == "msgpack" {
				made.aliases = append(made.aliases, alias)
			}
		}
		if jsonName, _, _ := strings.Cut(field.Tag.Get("json"), ","); key == "msgpack" && jsonName != "" && jsonName != "-" {
			made.aliases = append(made.aliases, jsonName)
			if strings.ContainsFunc(jsonName, invalidatesName) {
				made.aliases = append(made.aliases, field.Name)
			}
		}
		fields = append(fields, made)
	}
	return fields
}

// encoding/json takes symbols in a tag's name, and the option "embed", unless the program is built
// with GOEXPERIMENT=nojsonv2.
var takesSymbols, takesEmbed = func() (bool, bool) {
	var probe struct {
		Symbol int             `json:"€"`
		Outer  struct{ N int } `json:",embed"`
	}
	_ = json.Unmarshal([]byte(`{"€":1,"N":1}`), &probe)
	return probe.Symbol == 1, probe.Outer.N == 1
}()

// invalidatesName reports whether encoding/json may ignore a tag's name that has this character.
func invalidatesName(letter rune) bool {
	if ' ' <= letter && letter <= '~' {
		return strings.ContainsRune("\"'`\\", letter)
	}
	return !unicode.IsLetter(letter) && !unicode.IsDigit(letter)
}

// findField returns the position of the field that a key names, in any case, or -1.
func findField(fields []jsonField, key string) int {
	for index := range fields {
		if fields[index].name == key {
			return index
		}
	}
	return slices.IndexFunc(fields, func(field jsonField) bool {
		return (!field.keepsCase && strings.EqualFold(field.name, key)) || slices.Contains(field.aliases, key)
	})
}

// isOmitted reports whether the field's tag leaves this value out.
func (f *jsonField) isOmitted(value reflect.Value) bool {
	if f.omitEmpty {
		switch value.Kind() {
		case reflect.Array, reflect.Map, reflect.Slice, reflect.String:
			if value.Len() == 0 {
				return true
			}
		case reflect.Struct:
		default:
			if value.IsZero() {
				return true
			}
		}
	}
	if !f.omitZero {
		return false
	}
	if value.Kind() == reflect.Interface && !value.IsNil() {
		if !implements[interface{ IsZero() bool }](f.of) {
			return false // Only a method of the declared type counts.
		}
		value = value.Elem()
	}
	if kind := value.Kind(); (kind == reflect.Pointer || kind == reflect.Interface) && value.IsNil() {
		return true
	}
	if own, hasOwn := methodsOf[interface{ IsZero() bool }](value); hasOwn {
		return own.IsZero()
	}
	return value.IsZero()
}

// methodsOf returns a value, or else a pointer to it or to a copy, as an I.
func methodsOf[I any](value reflect.Value) (I, bool) {
	if !value.CanInterface() {
		var none I
		return none, false
	}
	if own, hasOwn := reflect.TypeAssert[I](value); hasOwn {
		return own, true
	}
	if !value.CanAddr() {
		copied := reflect.New(value.Type()).Elem()
		copied.Set(value)
		value = copied
	}
	return reflect.TypeAssert[I](value.Addr())
}

// implements reports whether a type or a pointer to it implements I.
func implements[I any](of reflect.Type) bool {
	wanted := reflect.TypeFor[I]()
	return of.Implements(wanted) || reflect.PointerTo(of).Implements(wanted)
}

// writesOwnJSON reports whether a type or a pointer to it has MarshalJSON or MarshalJSONTo. That of
// json.Number does not count, since both codecs know the type.
func writesOwnJSON(of reflect.Type) bool {
	return implements[json.Marshaler](of) || (implements[jsonMarshalerTo](of) && !isNumber(of))
}

func readsOwnJSON(of reflect.Type) bool {
	return implements[json.Unmarshaler](of) || (implements[jsonUnmarshalerFrom](of) && !isNumber(of))
}

func writesOwnText(of reflect.Type) bool {
	return implements[encoding.TextMarshaler](of) || implements[textAppender](of)
}

func isNumber(of reflect.Type) bool { return of == numberType || of == reflect.PointerTo(numberType) }

// implementsByValue reports whether a type has the method of I or J without an address.
func implementsByValue[I, J any](of reflect.Type) bool {
	return of.Implements(reflect.TypeFor[I]()) || of.Implements(reflect.TypeFor[J]())
}

// isBytes reports whether a slice or array holds bytes that have no encoding of their own.
func isBytes(of reflect.Type) bool {
	if of.Elem().Kind() != reflect.Uint8 {
		return false
	}
	info := infoOf(of.Elem())
	return !info.writesJSON && !info.writesText
}
