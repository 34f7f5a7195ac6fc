package cronoq

import (
	"bytes"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"reflect"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/vmihailenco/msgpack/v5"
	"github.com/vmihailenco/msgpack/v5/msgpcode"
)

// Reads MessagePack into the types that encoding/json would read the same value into.

var errEmbeddedPointer = errors.New("cannot set an embedded pointer to an unexported struct")

type msgpackReader struct {
	*msgpack.Decoder
	source *bytes.Reader
	forms  msgpackForms
	// bytesForm says whether a pydantic model has written bytes as base64, as it does in JSON.
	bytesForm string
	// texts are the strings that only look like base64.
	texts  map[string]bool
	doubts *msgpackDoubts
	// seeksUntyped is set by readUntyped.
	seeksUntyped bool
	// isInWritten is set by readWritten, which checks only the outermost type.
	isInWritten bool
}

// msgpackDoubts are the readings that the sender may not have meant.
type msgpackDoubts struct {
	// hasKeptBase64 is set once bytes get the letters of a string that JSON would decode.
	hasKeptBase64 bool
	// hasInvalidText is set once a string gets binary that is not UTF-8.
	hasInvalidText bool
	// misread names a type that may not have read what its MarshalJSON wrote.
	misread error
}

func newMsgpackReader(payload []byte, forms msgpackForms) msgpackReader {
	source := bytes.NewReader(payload)
	decoder := msgpack.NewDecoder(source)
	decoder.SetCustomStructTag("json")
	decoder.SetMapDecoder(decodeUntypedMap)
	return msgpackReader{Decoder: decoder, source: source, forms: forms}
}

// DecodeValue is the library's, with an error where that panics: at a null for a time.Time, at a
// value that lacks the methods of its interface, and at a map key that cannot be hashed.
func (r msgpackReader) DecodeValue(into reflect.Value) (err error) {
	defer func() {
		switch cause := recover().(type) {
		case nil:
		case *reflect.ValueError:
			err = fmt.Errorf("a value does not fit in %s, such as null for a time: %w", into.Type(), cause)
		default:
			_, isText := cause.(string) // As the panics of reflect are.
			_, isRuntime := cause.(runtime.Error)
			info := infoOf(into.Type())
			isInField := (isText || isRuntime) && into.Kind() == reflect.Struct && (!info.readsMsgpack || info.hasOnlyLayout)
			if !isInField && (into.Kind() != reflect.Interface || into.Type().NumMethod() == 0) {
				panic(cause)
			}
			err = fmt.Errorf("a value does not fit in %s: %v", into.Type(), cause)
		}
	}()
	return r.Decoder.DecodeValue(into)
}

func decodeMsgpack(
	payload []byte, into any, forms msgpackForms, bytesForm string, texts map[string]bool,
) (doubts msgpackDoubts, err error) {
	if err := checkMsgpack(payload); err != nil {
		return doubts, err
	}
	reader := newMsgpackReader(payload, forms)
	reader.bytesForm, reader.texts, reader.doubts = bytesForm, texts, &doubts
	err = reader.read(reflect.ValueOf(into).Elem())
	return doubts, err
}

func isMsgpackArray(code byte) bool {
	return msgpcode.IsFixedArray(code) || code == msgpcode.Array16 || code == msgpcode.Array32
}

func isMsgpackMap(code byte) bool {
	return msgpcode.IsFixedMap(code) || code == msgpcode.Map16 || code == msgpcode.Map32
}

func isMsgpackInteger(code byte) bool {
	return msgpcode.IsFixedNum(code) || (msgpcode.Uint8 <= code && code <= msgpcode.Int64)
}

func (r msgpackReader) read(into reflect.Value) error {
	code, err := r.PeekCode()
	if err != nil {
		return err
	}
	kind, info := into.Kind(), infoOf(into.Type())
	switch {
	case r.seeksUntyped && !holdsUntyped(into.Type()):
		return r.Skip()
	case !into.CanSet() && kind == reflect.Struct: // Embedded, tagged and not exported.
		return r.readByKind(into, code)
	case !into.CanSet():
		return errEmbeddedPointer
	case code == msgpcode.Nil && (kind == reflect.Pointer || !(info.readsJSON || info.readsMsgpack)):
		into.SetZero()
		return r.Skip()
	case kind == reflect.Pointer:
		if into.IsNil() {
			into.Set(reflect.New(into.Type().Elem()))
		}
		return r.read(into.Elem())
	case r.seeksUntyped && (info.readsJSON || info.readsText || info.readsMsgpack || info.embedsDifferently):
		raw, err := r.DecodeRaw()
		if err == nil {
			readUntyped(raw, into)
		}
		return err
	case into.Type() == timeType && code != msgpcode.Nil: // A timestamp, or text as Rust writes.
		instant, err := r.DecodeTime()
		into.Set(reflect.ValueOf(farTimesInUTC(instant)))
		return err
	case isBase64(r.bytesForm) && info.hasOnlyLayout && isMsgpackMap(code): // The library would keep the letters.
		info.warnOfSkippedReader(into.Type())
		return r.readStruct(into)
	case info.binaryIndex != nil && info.readsBinary && !info.readsMsgpack && msgpcode.IsBin(code):
		return guardNilBinary(into, r.DecodeValue)
	case info.hasOnlyLayout:
		info.warnOfSkippedReader(into.Type())
		return r.readLayout(into)
	case kind == reflect.Interface && into.IsNil():
		if err := r.DecodeValue(into); err != nil || into.IsNil() {
			return err
		}
		into.Set(reflect.ValueOf(farTimesInUTC(into.Interface())))
		return nil
	case kind == reflect.Interface, info.readsMsgpack, msgpcode.IsBin(code) && (info.readsBinary || info.readsText):
		return r.DecodeValue(into)
	case info.readsJSON, info.readsText, info.embedsDifferently && r.forms != jsonForms:
		raw, err := r.DecodeRaw()
		if err != nil {
			return err
		}
		return r.readEitherForm(raw, into)
	case info.writesJSON && r.forms == jsonForms && !r.isInWritten && !r.seeksUntyped:
		return r.readWritten(into)
	}
	return r.readByKind(into, code)
}

// skipsJSONReader reports whether a value is read by its kind although its type may have an UnmarshalJSON,
// which would lose what was written in a form that JSON has not.
func skipsJSONReader(code byte, of reflect.Type) bool {
	switch kind, info := of.Kind(), infoOf(of); {
	case info.writesJSON, info.writesText:
		return false
	case kind == reflect.Struct, kind == reflect.Map:
		return isMsgpackMap(code) && hasOwnForm(of)
	case kind == reflect.Array && msgpcode.IsBin(code):
		return isBytes(of)
	default:
		return (kind == reflect.Slice || kind == reflect.Array) && isMsgpackArray(code) && hasOwnForm(of)
	}
}

// warnOfSkippedReader is called for a value that is read without its type's UnmarshalJSON, if it has one.
func (i *typeInfo) warnOfSkippedReader(of reflect.Type) {
	if i.readsJSON && !i.writesJSON && !i.writesText {
		warnOfType(of, "cronoq: MessagePack does not call this type's UnmarshalJSON, since it holds something that "+
			"JSON writes differently; to keep its checks and defaults, add a DecodeMsgpack method or use JSON")
	}
}

var ownFormByType sync.Map

// hasOwnForm reports whether MessagePack writes a part, at any depth, that JSON has not under that name
// or would not read.
func hasOwnForm(of reflect.Type) bool {
	found, isCached := ownFormByType.Load(of)
	if !isCached {
		found = findOwnForm(of, map[reflect.Type]bool{})
		ownFormByType.Store(of, found)
	}
	return found.(bool)
}

func findOwnForm(of reflect.Type, seen map[reflect.Type]bool) bool {
	info := infoOf(of)
	if info.writesMsgpack {
		return true
	}
	if seen[of] || info.writesJSON || info.writesText {
		return false
	}
	isPart := len(seen) > 0 // The binary form of the whole value never looks like its fields or items.
	seen[of] = true
	if isPart && (info.writesBinary || of == errorInterface || (of.Kind() == reflect.Array && isBytes(of) && !isEnumArray(of))) {
		return true
	}
	switch of.Kind() {
	case reflect.Map:
		return of.Key() == reflect.TypeFor[bool]() || findOwnForm(of.Elem(), seen)
	case reflect.Pointer, reflect.Slice, reflect.Array:
		return findOwnForm(of.Elem(), seen)
	}
	return slices.ContainsFunc(info.msgpackFields, func(field jsonField) bool {
		named := findField(info.jsonFields, field.name)
		return named < 0 || !slices.Equal(info.jsonFields[named].index, field.index) || field.staysNested ||
			info.jsonFields[named].isQuoted != field.isQuoted || findOwnForm(field.of, seen)
	})
}

// farTimesInUTC changes an untyped value in place. East of UTC, the end of 9999, which is the usual
// "never", would have no JSON form.
func farTimesInUTC(value any) any {
	switch value := value.(type) {
	case time.Time:
		if value.Year() > 9999 {
			return value.UTC()
		}
	case []any:
		for index, item := range value {
			value[index] = farTimesInUTC(item)
		}
	case map[string]any:
		for key, item := range value {
			value[key] = farTimesInUTC(item)
		}
	}
	return value
}

// readJSONForm reads one value as encoding/json would: through the type's methods, if it has them.
func (r msgpackReader) readJSONForm(raw []byte, into reflect.Value) error {
	reader, info := newMsgpackReader(raw, r.forms), infoOf(into.Type())
	reader.bytesForm, reader.texts, reader.doubts = r.bytesForm, r.texts, r.doubts
	if (!info.readsJSON && !info.readsText) || skipsJSONReader(raw[0], into.Type()) {
		info.warnOfSkippedReader(into.Type())
		return reader.readByKind(into, raw[0])
	}
	plain, err := newMsgpackReader(raw, r.forms).DecodeInterface()
	if err != nil {
		return err
	}
	var rounded roundedIntegers
	rounded.collect(plain)
	plain = jsonValueOf(plain, asFraction)
	// Binary as the whole value may be the message's own text; see readEitherForm.
	if into.Type() == reflect.TypeFor[json.RawMessage]() && !msgpcode.IsBin(raw[0]) {
		plain = bytesAsLists(plain)
	}
	text, err := marshalJSON(plain)
	if err == nil && r.bytesForm == urlSafe {
		read := func(text []byte, into any) error {
			return r.callJSONReader(text, raw, reflect.ValueOf(into).Elem(), rounded)
		}
		err = readAnyForm(into.Addr().Interface(), read, text, func() []byte {
			standard, _ := marshalJSON(withBytes(plain, into.Type(), true)) // As text was.
			return standard
		})
	} else if err == nil {
		err = r.callJSONReader(text, raw, into, rounded)
	} else if !info.writesJSON && !info.writesText && reader.readByKind(into, raw[0]) == nil && !into.IsZero() {
		info.warnOfSkippedReader(into.Type())
		return nil // No JSON method can be given NaN. If nothing was read, only the method knows the shape.
	}
	if digits, isText := plain.(string); err != nil && isText && info.readsText && info.readsJSON &&
		json.Valid([]byte(digits)) && !strings.HasPrefix(digits, `"`) { // A number beyond 64 bits.
		return into.Addr().Interface().(encoding.TextUnmarshaler).UnmarshalText([]byte(digits))
	}
	return err
}

// callJSONReader gives a type's method the text of raw, and restores the untyped values that it has decoded.
func (r msgpackReader) callJSONReader(text, raw []byte, into reflect.Value, rounded roundedIntegers) error {
	standIns, err := rounded.read(text, into, json.Unmarshal)
	if err != nil {
		return err
	}
	if holdsUntyped(into.Type()) {
		exact := reflect.New(into.Type()).Elem()
		readUntyped(raw, exact)
		restoreUntyped(into, exact)
	}
	if standIns.digits != nil { // Last, so that restoreUntyped does not take one for what was sent in its place.
		standIns.replaceIn(into, exactOf)
	}
	return nil
}

// readWritten reads a type that has MarshalJSON but no method to read that back. The method may have written
// bytes as their letters or as base64; the reading that it writes in the same way is the right one.
func (r msgpackReader) readWritten(into reflect.Value) error {
	raw, err := r.DecodeRaw()
	if err != nil {
		return err
	}
	hasDefaults := !into.IsZero()
	for _, bytesForm := range []string{"", "base64"} {
		if !hasDefaults {
			into.SetZero()
		}
		reader := newMsgpackReader(raw, r.forms)
		reader.bytesForm, reader.doubts, reader.isInWritten = bytesForm, new(msgpackDoubts), true
		if err := reader.readByKind(into, raw[0]); err != nil {
			return fmt.Errorf("%s has MarshalJSON but no UnmarshalJSON: %w", into.Type(), err)
		}
		r.doubts.hasInvalidText = r.doubts.hasInvalidText || reader.doubts.hasInvalidText
		if hasJSONOf(raw, into) {
			return nil
		}
		if !reader.doubts.hasKeptBase64 {
			break
		}
	}
	r.doubts.misread = fmt.Errorf("%s has MarshalJSON but no UnmarshalJSON, and what it has read is written "+
		"differently; add that method", into.Type())
	return nil
}

// hasJSONOf reports whether a value is written with all that raw has, if both are taken as JSON.
func hasJSONOf(raw []byte, value reflect.Value) bool {
	sent, err := newMsgpackReader(raw, jsonForms).DecodeInterface()
	written, otherErr := untypedOf(value)
	return err == nil && otherErr == nil &&
		isPartOf(decodedFromJSON(reflect.ValueOf(&sent).Elem()), decodedFromJSON(reflect.ValueOf(&written).Elem()))
}

// readWholeFloats offers 10 to an UnmarshalJSON that has refused 10.0, and returns the refusal unless it takes that.
// JSON reads an integer into `any` as a float64, which MessagePack then sends as a float.
func (r msgpackReader) readWholeFloats(raw []byte, into reflect.Value, refusal error) error {
	if refusal == nil || !infoOf(into.Type()).readsJSON || skipsJSONReader(raw[0], into.Type()) {
		return refusal
	}
	plain, err := newMsgpackReader(raw, jsonForms).DecodeInterface()
	if err != nil {
		return refusal
	}
	var rounded roundedIntegers
	rounded.collect(plain)
	isChanged := false
	text, err := marshalJSON(jsonValueOf(plain, func(whole float64) any {
		if math.Abs(whole) > 1<<53 { // It may have been rounded.
			return asFraction(whole)
		}
		isChanged = true
		return int64(whole)
	}))
	if err != nil || !isChanged {
		return refusal
	}
	into.SetZero()
	if err := r.callJSONReader(text, raw, into, rounded); err == nil || errors.Is(err, errSharedFloat) {
		return err
	}
	return refusal
}

// asFraction keeps a whole float apart from an integer: 10.0. It uses the shortest digits, as writeNumber does.
func asFraction(whole float64) any {
	return json.Number(strconv.FormatFloat(whole, 'f', -1, 64) + ".0")
}

// jsonValueOf changes an untyped value in place into one that encoding/json can write.
func jsonValueOf(value any, wholeFloat func(float64) any) any {
	switch value := value.(type) {
	case time.Time:
		return value.UTC()
	case float64:
		if value == math.Trunc(value) && math.Abs(value) < 1e21 {
			return wholeFloat(value)
		}
	case []any:
		for index, item := range value {
			value[index] = jsonValueOf(item, wholeFloat)
		}
	case map[string]any:
		for name, item := range value {
			value[name] = jsonValueOf(item, wholeFloat)
		}
	case map[any]any:
		byName := make(map[string]any, len(value))
		for key, item := range value {
			if instant, isTime := key.(time.Time); isTime {
				key = instant.UTC().Format(time.RFC3339Nano)
			}
			byName[fmt.Sprint(key)] = jsonValueOf(item, wholeFloat)
		}
		if len(byName) < len(value) {
			return equalKeys{}
		}
		return byName
	}
	return value
}

// equalKeys stands for a map that would lose a value in JSON.
type equalKeys struct{}

func (equalKeys) MarshalJSON() ([]byte, error) {
	return nil, errors.New("a map has keys that are equal as text")
}

// bytesAsLists changes the bytes in a result of jsonValueOf in place into lists of numbers.
// Base64 would be sent on as text, and the next reader could take its letters for the bytes.
func bytesAsLists(value any) any {
	switch value := value.(type) {
	case []byte:
		numbers := make([]uint16, len(value))
		for index, number := range value {
			numbers[index] = uint16(number)
		}
		return numbers
	case []any:
		for index, item := range value {
			value[index] = bytesAsLists(item)
		}
	case map[string]any:
		for name, item := range value {
			value[name] = bytesAsLists(item)
		}
	}
	return value
}

func (r msgpackReader) readByKind(into reflect.Value, code byte) error {
	isInteger, isFloat := isMsgpackInteger(code), code == msgpcode.Float || code == msgpcode.Double
	switch kind := into.Kind(); {
	case isInteger && (into.CanInt() || into.CanUint()):
		return r.readInteger(into, code)
	case (isInteger || isFloat) && (into.CanFloat() || into.Type() == numberType):
		number, err := r.DecodeInterfaceLoose()
		if !into.CanFloat() {
			if text, invalid := json.Marshal(number); invalid == nil { // Sprint writes a million as 1e+06.
				number = string(text)
			}
		}
		return or(err, setFromText(into, fmt.Sprint(number)))
	case kind == reflect.String && msgpcode.IsExt(code):
		instant, err := r.DecodeTime()
		into.SetString(instant.UTC().Format(time.RFC3339Nano))
		return err
	case kind == reflect.String && msgpcode.IsBin(code):
		err := r.DecodeValue(into)
		if !utf8.ValidString(into.String()) {
			r.doubts.hasInvalidText = true
		}
		return err
	case isBase64(r.bytesForm) && msgpcode.IsString(code) && isByteSlice(into.Type()):
		text, err := r.DecodeString()
		data, invalid := fromBase64(text, r.bytesForm)
		if invalid != nil || r.texts[text] { // It is text, which the sender may have written beside its bytes.
			data = []byte(text)
		}
		into.SetBytes(data)
		return err
	case msgpcode.IsString(code) && isByteSlice(into.Type()):
		err := r.DecodeValue(into)
		if data, invalid := fromBase64(string(into.Bytes()), ""); invalid == nil && len(data) > 0 {
			r.doubts.hasKeptBase64 = true
		}
		return err
	case (kind == reflect.Slice || kind == reflect.Array) && isMsgpackArray(code):
		return r.readList(into)
	case msgpcode.IsBin(code) && isWideIntegerSlice(into.Type()):
		return r.readBinaryAsList(into)
	case kind == reflect.Map && isMsgpackMap(code):
		return r.readMap(into)
	case kind == reflect.Struct && isMsgpackMap(code):
		return r.readStruct(into)
	case kind == reflect.Struct && isMsgpackArray(code):
		return r.readLayout(into)
	}
	return r.DecodeValue(into)
}

// readInteger refuses an integer that does not fit, which the library would wrap around.
func (r msgpackReader) readInteger(into reflect.Value, code byte) error {
	number, err := r.DecodeInt64()
	isAboveInt64 := code == msgpcode.Uint64 && number < 0
	switch {
	case into.CanInt() && !isAboveInt64 && !into.OverflowInt(number):
		into.SetInt(number)
	case into.CanUint() && (number >= 0 || isAboveInt64) && !into.OverflowUint(uint64(number)):
		into.SetUint(uint64(number))
	case isAboveInt64:
		return fmt.Errorf("%d does not fit in %s", uint64(number), into.Type())
	default:
		return fmt.Errorf("%d does not fit in %s", number, into.Type())
	}
	return err
}

// setFromText sets a string or a number.
func setFromText(into reflect.Value, text string) error {
	switch {
	case into.CanInt():
		number, err := strconv.ParseInt(text, 10, into.Type().Bits())
		into.SetInt(number)
		return err
	case into.CanUint():
		number, err := strconv.ParseUint(text, 10, into.Type().Bits())
		into.SetUint(number)
		return err
	case into.CanFloat():
		number, err := strconv.ParseFloat(text, into.Type().Bits())
		into.SetFloat(number)
		return err
	}
	into.SetString(text)
	return nil
}

func (r msgpackReader) readList(into reflect.Value) error {
	count, err := r.DecodeArrayLen()
	if into.Kind() == reflect.Slice {
		into.Set(reflect.MakeSlice(into.Type(), 0, 0))
	} else if into.SetZero(); count > into.Len() {
		return fmt.Errorf("%d items do not fit in %s", count, into.Type())
	}
	for index := 0; index < count && err == nil; index++ {
		if into.Kind() == reflect.Slice { // Grown item by item, since an item may be far larger than its bytes.
			into.Grow(1)
			into.SetLen(index + 1)
		}
		err = r.read(into.Index(index))
	}
	return err
}

// isWideIntegerSlice reports whether a type is a slice of built-in integers larger than a byte.
func isWideIntegerSlice(of reflect.Type) bool {
	if of.Kind() != reflect.Slice || of.Elem().PkgPath() != "" || of.Elem().Size() == 1 {
		return false
	}
	item := reflect.Zero(of.Elem())
	return item.CanInt() || item.CanUint()
}

// readBinaryAsList reads an array of bytes, which is a list of numbers in JSON and in its schema.
func (r msgpackReader) readBinaryAsList(into reflect.Value) error {
	data, err := r.DecodeBytes()
	into.Set(reflect.MakeSlice(into.Type(), len(data), len(data)))
	for index, item := range data {
		into.Index(index).Set(reflect.ValueOf(item).Convert(into.Type().Elem()))
	}
	return err
}

func (r msgpackReader) readMap(into reflect.Value) error {
	count, err := r.DecodeMapLen()
	if into.IsNil() {
		into.Set(reflect.MakeMap(into.Type()))
	}
	key, item := reflect.New(into.Type().Key()).Elem(), reflect.New(into.Type().Elem()).Elem()
	textKeys := 0
	for index := 0; index < count && err == nil; index++ {
		if code, _ := r.PeekCode(); msgpcode.IsString(code) { // readKey reports the error.
			textKeys++
		}
		key.SetZero()
		item.SetZero()
		if err = r.readKey(key); err == nil && !key.Comparable() {
			err = errors.New("a list or map cannot be a map key")
		}
		if err == nil {
			err = r.read(item)
			into.SetMapIndex(key, item)
		}
	}
	if isMixed := 0 < textKeys && textKeys < count; err == nil && isMixed && into.Len() < count {
		return fmt.Errorf("a map has keys that are equal as %s", key.Type())
	}
	return err
}

// readKey also converts between integers or bools and their texts, which are the same key in JSON.
func (r msgpackReader) readKey(into reflect.Value) error {
	r.seeksUntyped = false // Every key is needed.
	code, err := r.PeekCode()
	isText, isInteger, info := msgpcode.IsString(code), isMsgpackInteger(code), infoOf(into.Type())
	if code == msgpcode.Double && into.Type() == reflect.TypeFor[string]() {
		return r.readFloatKey(into)
	}
	if (code == msgpcode.True || code == msgpcode.False) && into.Type() == reflect.TypeFor[string]() {
		into.SetString(strconv.FormatBool(code == msgpcode.True))
		return r.Skip()
	}
	if isText && into.Type() == reflect.TypeFor[bool]() {
		return r.readBoolKey(into)
	}
	isPlain := into.Kind() == reflect.String || into.CanInt() || into.CanUint()
	if err != nil || !(isText || isInteger) || !(isPlain || info.readsText) || into.Kind() == reflect.Interface {
		return r.read(into)
	}
	key, err := r.DecodeInterfaceLoose()
	if own, hasOwn := into.Addr().Interface().(encoding.TextUnmarshaler); hasOwn && (isText || !isPlain) {
		return or(err, own.UnmarshalText([]byte(fmt.Sprint(key))))
	}
	if name, isName := key.(string); isName {
		return setFromText(into, name)
	}
	return or(err, setFromText(into, fmt.Sprint(key)))
}

// readBoolKey reads "true" or "false" into a bool.
func (r msgpackReader) readBoolKey(into reflect.Value) error {
	word, err := r.DecodeString()
	if err == nil && word != "true" && word != "false" {
		return errors.New(`a map has a key other than "true" and "false"`)
	}
	into.SetBool(word == "true")
	return err
}

// readFloatKey reads a float into a string. A whole one ends in ".0", as in Python's JSON.
func (r msgpackReader) readFloatKey(into reflect.Value) error {
	number, err := r.DecodeFloat64()
	if err != nil {
		return err
	}
	text, err := json.Marshal(number)
	if !bytes.ContainsAny(text, ".e") {
		text = append(text, ".0"...)
	}
	into.SetString(string(text))
	return err
}

func (r msgpackReader) readStruct(into reflect.Value) error {
	info := infoOf(into.Type())
	info.warnOfNesting(into.Type())
	if info.foldedField != "" && !r.seeksUntyped {
		warnOfType(into.Type(), "cronoq: MessagePack ignores the tag option case:strict, so the field's name matches "+
			"in any case; use JSON, and otherwise name it in a msgpack tag", "field", info.foldedField)
	}
	fields := info.msgpackFields
	count, err := r.DecodeMapLen()
	for ; count > 0 && err == nil; count-- {
		var name string
		if name, err = r.DecodeString(); err != nil {
			break
		}
		if index := findField(fields, name); index < 0 {
			err = r.Skip()
		} else if err = r.readField(into, &fields[index]); err != nil {
			err = fmt.Errorf("%s: %w", name, err)
		}
	}
	return err
}

func (r msgpackReader) readField(record reflect.Value, field *jsonField) error {
	into, err := record.FieldByIndexErr(field.index)
	if err != nil {
		if into, err = ownField(record, field.index); err != nil {
			return err
		}
	}
	code, _ := r.PeekCode()
	if field.keepsNull && code == msgpcode.Nil {
		into.Set(reflect.New(into.Type().Elem()))
		return r.Skip()
	}
	if !field.isQuoted || !msgpcode.IsString(code) {
		return r.read(into)
	}
	text, err := r.DecodeString()
	if err == nil {
		err = json.Unmarshal([]byte(text), into.Addr().Interface())
	}
	if err != nil && into.Kind() == reflect.String { // The library's form has no second pair of quotes.
		return setFromText(into, text)
	}
	return err
}

// decodeUntypedMap returns a map[string]any, or a map[any]any if some key is not a string.
func decodeUntypedMap(decoder *msgpack.Decoder) (any, error) {
	count, err := decoder.DecodeMapLen()
	if err != nil {
		return nil, err
	}
	byName := make(map[string]any, count)
	var mixed map[any]any
	for range count {
		key, err := decoder.DecodeInterfaceLoose()
		if err != nil {
			return nil, err
		}
		item, err := decoder.DecodeInterface()
		if err != nil {
			return nil, err
		}
		if name, isName := key.(string); isName {
			byName[name] = item
			continue
		}
		if key != nil && !reflect.TypeOf(key).Comparable() {
			return nil, fmt.Errorf("a %T cannot be a map key", key)
		}
		if unsigned, isUnsigned := key.(uint64); isUnsigned && unsigned <= math.MaxInt64 {
			key = int64(unsigned) // One type to look keys up by, whatever their size.
		}
		if mixed == nil {
			mixed = make(map[any]any, count)
		}
		mixed[key] = item
	}
	if mixed == nil {
		return byName, nil
	}
	for name, item := range byName {
		mixed[name] = item
	}
	return mixed, nil
}
