package cronoq

import (
	"bytes"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"time"

	"github.com/vmihailenco/msgpack/v5/msgpcode"
)

// Up to 0.5.1 this SDK wrote MessagePack in the library's forms, which ignore MarshalJSON and treat
// embedded structs differently. Such payloads may still be stored, so a reader has two forms to tell
// apart. For `type Cents int` whose JSON is in dollars, 999 cents were 999 and are now 9.99:
//
//	9.99    only the JSON form reads it
//	999     the library's form reads it, and would write the same again: 999 cents
//	10      the same, unless the content type is jsonFormType: then it is 10 dollars

// jsonFormType is the content type of MessagePack with a value from MarshalJSON that could be mistaken
// for the library's form.
const jsonFormType = msgpackType + ";" + jsonFormParameter

const jsonFormParameter = "form=json"

// plainFormParameter is on all other MessagePack from an SDK. Its sender may mean either form, so 10 is a warning.
const plainFormParameter = "form=plain"

// msgpackForms says what a reader does with a value that both forms read, and differently.
type msgpackForms int

const (
	eitherForms       msgpackForms = iota // The library's form wins.
	jsonForms                             // The payload is known not to have the library's forms.
	unambiguousForms                      // The value is refused.
	doubtfulForms                         // The library's form wins, with a warning.
	strictEitherForms                     // The value is refused, and the content type has no form.
)

func (f msgpackForms) isStrict() bool { return f == unambiguousForms || f == strictEitherForms }

func formsOf(contentType string, isStrict bool) msgpackForms {
	forms := eitherForms
	for name, value := range parametersOf(contentType) {
		switch name + "=" + strings.Map(lowerASCII, value) {
		case jsonFormParameter:
			return jsonForms
		case plainFormParameter:
			forms = doubtfulForms
		}
	}
	if isStrict && forms == eitherForms {
		return strictEitherForms
	}
	if isStrict {
		return unambiguousForms
	}
	return forms
}

// readEitherForm reads one value of a type whose two forms may differ.
func (r msgpackReader) readEitherForm(raw []byte, into reflect.Value) error {
	if msgpcode.IsBin(raw[0]) && mayBeRawJSON(into.Type()) {
		// The library wrote raw JSON as binary. Today's writer does if MessagePack cannot hold its text or numbers.
		text, err := newMsgpackReader(raw, r.forms).DecodeBytes()
		if err == nil && json.Valid(text) && (r.forms == strictEitherForms || hasInvalidText(text) || hasInexactNumber(text)) {
			into.SetBytes(text)
			return nil
		}
	}
	jsonErr := r.readJSONForm(raw, into)
	err := r.preferLibraryForm(raw, into, jsonErr)
	if jsonErr != nil {
		return r.readWholeFloats(raw, into, err)
	}
	return err
}

// textAndBinary is a type with two forms, of which the library wrote the binary one.
type textAndBinary interface {
	encoding.TextUnmarshaler
	encoding.BinaryUnmarshaler
	encoding.BinaryMarshaler
}

// preferLibraryForm replaces what the JSON form gave, a value or err, if the library may have written raw.
func (r msgpackReader) preferLibraryForm(raw []byte, into reflect.Value, err error) error {
	forms, isRounded := r.forms, errors.Is(err, errSharedFloat)
	if forms == jsonForms || (isRounded && forms.isStrict()) {
		return err
	}
	if err == nil && msgpcode.IsString(raw[0]) && writesAs(raw, into) {
		if forms == eitherForms || forms == strictEitherForms {
			warnOfStoredString(raw, into)
		}
		return nil
	}
	// An empty map is what the library wrote for a struct with unexported fields: the value is lost.
	if raw[0] == msgpcode.FixedMapLow || raw[0] == msgpcode.Nil {
		return err
	}
	stored := reflect.New(into.Type()).Elem()
	// The library would read the four letters of "none" as an IP address.
	if _, hasBoth := stored.Addr().Interface().(textAndBinary); hasBoth && msgpcode.IsString(raw[0]) {
		return err
	}
	if !readLibraryForm(raw, stored) {
		return err
	}
	if err != nil && !isRounded && (forms == eitherForms || forms == strictEitherForms) && lacksOnlyAddedKeys(raw, stored) {
		into.Set(stored)
		return nil
	}
	// If the method has rounded integers, only the library's form has them.
	if !isRounded && writesAs(raw, stored) {
		return err
	}
	if isMsgpackMap(raw[0]) && !isRounded {
		own := jsonFormOf(raw, into.Type())
		if own != nil && !bytes.Equal(own, raw) {
			read := reflect.New(into.Type()).Elem()
			if ownErr := r.readOwnTimes(own, read, stored); ownErr == nil || err != nil {
				into.Set(read)
				err = ownErr
			} else {
				own = nil // UnmarshalJSON does not read the layout of MarshalJSON.
			}
		}
		if own != nil {
			if err == nil {
				restoreUntyped(into, stored)
			}
			return err
		}
	}
	var buffer bytes.Buffer
	if newMsgpackWriter(&buffer).EncodeValue(stored) != nil || !hasSameParts(raw, buffer.Bytes()) {
		return err
	}
	if forms != eitherForms && err == nil && !reflect.DeepEqual(into.Interface(), stored.Interface()) {
		reason := fmt.Errorf("a %s may be in its JSON form or its underlying one; send it as %s", into.Type(), jsonFormType)
		if forms == strictEitherForms {
			reason = fmt.Errorf("%w, or if release 0.5.1 stored it, read it with a codec that is not Strict", reason)
		}
		if err := refuseOrWarn(reason, into.Type(), forms != doubtfulForms); err != nil {
			return err
		}
	}
	switch {
	case isRounded:
		warnOfType(into.Type(), "cronoq: a MessagePack value is read in its underlying form, since its type's "+
			"UnmarshalJSON rounds integers in an `any`; to keep the method's defaults, give them a typed field")
	case err == nil, forms == eitherForms, !isMsgpackMap(raw[0]):
	case forms == unambiguousForms:
		return err
	default:
		warnOfType(into.Type(), "cronoq: a MessagePack value that its type's UnmarshalJSON refuses is read in its "+
			"underlying form; to keep the method's checks, send it as "+jsonFormType)
	}
	into.Set(stored)
	return nil
}

// lacksOnlyAddedKeys reports whether raw is the library's form of a value, whose UnmarshalJSON takes it with the
// keys that its MarshalJSON or that of a field adds, such as a version or a checksum.
func lacksOnlyAddedKeys(raw []byte, stored reflect.Value) bool {
	var library bytes.Buffer
	if newMsgpackWriter(&library).EncodeValue(stored) != nil || !hasSameParts(raw, library.Bytes()) {
		return false
	}
	fields, err := newMsgpackReader(library.Bytes(), jsonForms).DecodeInterface()
	written, writeErr := untypedOf(stored)
	if err != nil || writeErr != nil || !hasMoreKeys(written, fields) {
		return false
	}
	text, err := marshalJSON(stored.Addr().Interface())
	return err == nil && json.Unmarshal(text, reflect.New(stored.Type()).Interface()) == nil
}

// hasMoreKeys reports whether a map, or one in it, has a key that the other has not.
func hasMoreKeys(one, other any) bool {
	fields, _ := one.(map[string]any)
	others, _ := other.(map[string]any)
	for name, item := range fields {
		if inOther, isThere := others[name]; !isThere || hasMoreKeys(item, inOther) {
			return true
		}
	}
	return false
}

// jsonFormOf returns nil unless raw is a type's JSON form but for times, bytes and whole floats, which
// MessagePack has types for. The forms do not differ then, so the checks and defaults of UnmarshalJSON hold.
// That may read no other zone or layout than MarshalJSON writes, so the result has the times in those.
func jsonFormOf(raw []byte, of reflect.Type) []byte {
	value := reflect.New(of).Elem()
	plain, err := newMsgpackReader(raw, jsonForms).DecodeInterface()
	if err != nil || !readLibraryForm(raw, value) {
		return nil
	}
	setTimesToUTC(value) // As UnmarshalJSON gets them.
	written, err := untypedOf(value)
	whole := decodedFromJSON(reflect.ValueOf(&written).Elem())
	isPart := func() bool {
		sent, isMap := decodedFromJSON(reflect.ValueOf(plain)).(map[string]any)
		return err == nil && isMap && isPartOf(sent, whole)
	}
	if isPart() {
		return raw
	}
	eachPair(reflect.ValueOf(&plain).Elem(), reflect.ValueOf(&written).Elem(), func(sent, own reflect.Value) {
		if sent.Elem().Type() == timeType {
			sent.Set(own)
		}
	})
	var buffer bytes.Buffer
	if !infoOf(of).readsJSON || !isPart() || newMsgpackWriter(&buffer).write(reflect.ValueOf(plain), 0) != nil {
		return nil
	}
	return buffer.Bytes()
}

// readOwnTimes reads a result of jsonFormOf. A layout may cut a time short, so the value gets the instants
// that were sent, unless its JSON shows that UnmarshalJSON has chosen others.
func (r msgpackReader) readOwnTimes(own []byte, into, stored reflect.Value) error {
	read := func() error {
		into.SetZero()
		return r.readWholeFloats(own, into, r.readJSONForm(own, into))
	}
	if err := read(); err != nil {
		return err
	}
	before := decodedFromJSON(into)
	eachPair(into, stored, func(into, stored reflect.Value) {
		if sent, isTime := stored.Interface().(time.Time); isTime && !sent.IsZero() {
			if cut, isTime := into.Interface().(time.Time); isTime {
				into.Set(reflect.ValueOf(sent.In(cut.Location())))
			} else {
				into.Set(reflect.ValueOf(sent.UTC()))
			}
		}
	})
	if reflect.DeepEqual(before, decodedFromJSON(into)) {
		return nil
	}
	return read()
}

// setTimesToUTC changes the times in a value that the library has read.
func setTimesToUTC(value reflect.Value) {
	inUTC := func(item reflect.Value) reflect.Value {
		own := reflect.New(item.Type()).Elem()
		own.Set(item)
		setTimesToUTC(own)
		return own
	}
	switch kind, info := value.Kind(), infoOf(value.Type()); {
	case kind != reflect.Pointer && info.readsMsgpack && !info.hasOnlyLayout: // It may link to shared values, or to itself.
	case kind == reflect.Struct && value.Type() != timeType:
		for _, field := range info.msgpackFields {
			if own, err := value.FieldByIndexErr(field.index); err == nil {
				setTimesToUTC(own)
			}
		}
	case !value.CanSet() || value.IsZero():
	case kind == reflect.Struct:
		value.Set(reflect.ValueOf(value.Interface().(time.Time).UTC()))
	case kind == reflect.Pointer:
		setTimesToUTC(value.Elem())
	case kind == reflect.Interface:
		value.Set(inUTC(value.Elem()))
	case kind == reflect.Map:
		for key, item := range value.Seq2() {
			if key.Equal(key) { // NaN would be added again.
				value.SetMapIndex(key, inUTC(item))
			}
		}
	case (kind == reflect.Slice || kind == reflect.Array) && !isBytes(value.Type()):
		for index := range value.Len() {
			setTimesToUTC(value.Index(index))
		}
	}
}

// warnOfStoredString warns if the library writes another value as the string that was read in its JSON form.
func warnOfStoredString(raw []byte, read reflect.Value) {
	if read.Kind() != reflect.String { // The library writes no other kind as a string.
		return
	}
	stored := reflect.New(read.Type()).Elem()
	var buffer bytes.Buffer
	if readLibraryForm(raw, stored) && !stored.Equal(read) &&
		newMsgpackWriter(&buffer).EncodeValue(stored) == nil && hasSameParts(raw, buffer.Bytes()) {
		warnOfType(read.Type(), "cronoq: a MessagePack string is read in its type's JSON form, but is another value if "+
			"release 0.5.1 stored it in the underlying one; if the JSON form is meant, send it as "+jsonFormType)
	}
}

// readLibraryForm reports whether the library can read a value. It panics at some that only UnmarshalJSON
// can read, such as a field that is an interface with methods.
func readLibraryForm(raw []byte, into reflect.Value) (isRead bool) {
	defer func() { _ = recover() }()
	return newMsgpackReader(raw, eitherForms).DecodeValue(into) == nil
}

// writesAs reports whether a value is written as these bytes today.
func writesAs(raw []byte, value reflect.Value) bool {
	written, err := rewrite(value)
	return err == nil && hasSameParts(raw, written)
}

// hasSameParts reports whether the second value has all that the first has. It may have more fields,
// since a type can gain some while its values are stored.
func hasSameParts(one, other []byte) bool {
	if bytes.Equal(one, other) {
		return true
	}
	first, err := newMsgpackReader(one, eitherForms).DecodeInterfaceLoose()
	second, otherErr := newMsgpackReader(other, eitherForms).DecodeInterfaceLoose()
	return err == nil && otherErr == nil && isPartOf(first, second)
}

func isPartOf(part, whole any) bool {
	fields, isMap := part.(map[string]any)
	all, isOtherMap := whole.(map[string]any)
	if !isMap || !isOtherMap {
		return reflect.DeepEqual(part, whole)
	}
	for name, item := range fields {
		if other, isThere := all[name]; !isThere || !isPartOf(item, other) {
			return false
		}
	}
	return true
}
