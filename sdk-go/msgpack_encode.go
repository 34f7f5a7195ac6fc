package cronoq

import (
	"bytes"
	"cmp"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/vmihailenco/msgpack/v5"
)

// Writes as MessagePack what encoding/json would write, except that bytes, instants, NaN and integer
// keys keep their type. The library's own mapping ignores MarshalJSON and several tag options, so it
// writes only the primitives, and the types that were made for it.

var (
	timeType       = reflect.TypeFor[time.Time]()
	numberType     = reflect.TypeFor[json.Number]()
	errorInterface = reflect.TypeFor[error]()
)

type msgpackWriter struct {
	*msgpack.Encoder
	// usedJSON is set when a value's MarshalJSON was called and a reader may need to know; see jsonFormType.
	usedJSON bool
	// loss describes the first value that was written without all of its data.
	loss error
	// isSent is false for what a reader writes only to compare it.
	isSent bool
	// hasBase64 is set when a MarshalJSON has moved bytes, which therefore stay text.
	hasBase64 bool
	// isInJSON is set while the result of a MarshalJSON is written.
	isInJSON bool
}

func newMsgpackWriter(buffer *bytes.Buffer) *msgpackWriter {
	encoder := msgpack.NewEncoder(buffer)
	encoder.SetCustomStructTag("json")
	encoder.UseCompactInts(true)
	encoder.SetSortMapKeys(true)
	return &msgpackWriter{Encoder: encoder}
}

// encode returns a value's bytes and their content type.
func (c MsgpackCodec) encode(value any) ([]byte, string, error) {
	var buffer bytes.Buffer
	writer := newMsgpackWriter(&buffer)
	writer.isSent = true
	if err := writer.write(reflect.ValueOf(value), 0); err != nil {
		return nil, "", err
	}
	if err := refuseOrWarn(writer.loss, reflect.TypeOf(value), c.Strict); err != nil {
		return nil, "", err
	}
	contentType := msgpackType + ";" + plainFormParameter
	if writer.usedJSON {
		contentType = jsonFormType
	}
	if writer.hasBase64 {
		contentType += ";bytes=base64" + stringsMark(value, buffer.Bytes(), msgpackType)
	}
	return buffer.Bytes(), contentType, checkMsgpack(buffer.Bytes())
}

func (w *msgpackWriter) write(value reflect.Value, depth int) error {
	if depth > msgpackDepthMax {
		return errMsgpackDeep
	}
	if !value.IsValid() {
		return w.EncodeNil()
	}
	of := value.Type()
	if (of.Kind() == reflect.Pointer || of.Kind() == reflect.Interface) && of != errorInterface {
		if of.Kind() == reflect.Pointer && !value.IsNil() && isNullable(of.Elem().Kind()) && value.Elem().IsNil() {
			return w.EncodeNil() // A pointer says null on purpose.
		}
		return w.write(value.Elem(), depth+1)
	}
	switch info := infoOf(of); {
	case !value.CanInterface():
	case of == timeType:
		return w.writeTime(value)
	case of == errorInterface:
		return w.EncodeValue(value)
	case of == numberType:
		return w.writeNumber(or(value.String(), "0"))
	case info.writesMsgpack, info.writesBinary && !info.writesJSON && !info.writesText:
		pointer := reflect.New(of)
		pointer.Elem().Set(value)
		if info.writesMsgpack || info.binaryIndex == nil {
			return w.EncodeValue(pointer.Elem())
		}
		if w.loss == nil {
			w.loss = checkBinaryFields(value)
		}
		return guardNilBinary(pointer.Elem(), w.EncodeValue)
	case info.writesJSON:
		w.loss = or(w.loss, info.hiddenFields)
		w.usedJSON = w.usedJSON || !(info.writesText || info.writesBinary)
		if info.timeIndex != nil {
			value, _ = correctedTime(value, marshalledOf)
		}
		return w.writeMarshalled(value)
	case info.writesText:
		w.loss = or(w.loss, info.hiddenFields)
		if info.timeIndex != nil {
			value, _ = correctedTime(value, textOf)
		}
		return w.writeText(value)
	}
	return w.writeByKind(value, depth)
}

func (w *msgpackWriter) writeByKind(value reflect.Value, depth int) error {
	switch kind := value.Kind(); {
	case kind == reflect.Bool:
		return w.EncodeBool(value.Bool())
	case value.CanInt():
		return w.EncodeInt(value.Int())
	case value.CanUint():
		return w.EncodeUint(value.Uint())
	case kind == reflect.Float32: // As in JSON, 0.1 must not arrive as 0.10000000149.
		shortest, err := strconv.ParseFloat(strconv.FormatFloat(value.Float(), 'g', -1, 32), 64)
		if float32(shortest) != float32(value.Float()) { // Rounded twice, as for 7.038531e-26.
			shortest = value.Float()
		}
		return or(err, w.EncodeFloat64(shortest))
	case kind == reflect.Float64:
		return w.EncodeFloat64(value.Float())
	case kind == reflect.String:
		return w.EncodeString(value.String())
	case kind == reflect.Slice, kind == reflect.Array:
		return w.writeList(value, depth)
	case kind == reflect.Map:
		return w.writeMap(value, depth)
	case kind == reflect.Struct:
		return w.writeStruct(value, depth)
	}
	return fmt.Errorf("unsupported type %s", value.Type())
}

var hasWarnedOfOffset atomic.Bool

// writeTime writes a timestamp. Text would keep the offset, but released readers would then get a
// string where they expect a time.
func (w *msgpackWriter) writeTime(value reflect.Value) error {
	instant, _ := value.Interface().(time.Time)
	if _, offset := instant.Zone(); offset != 0 && w.isSent && !hasWarnedOfOffset.Swap(true) {
		slog.Warn("cronoq: MessagePack sends a time.Time without its UTC offset; to keep the offset, " +
			"use JSON or send text, and otherwise call UTC()")
	}
	return w.EncodeValue(value)
}

func (w *msgpackWriter) writeList(list reflect.Value, depth int) error {
	if of := list.Type(); isBytes(of) && !isEnumArray(of) {
		if list.Kind() == reflect.Array {
			if !list.CanAddr() { // The library would copy it to a []byte, which panics for named items.
				copied := reflect.New(of).Elem()
				copied.Set(list)
				list = copied
			}
			return w.EncodeValue(list)
		}
		if list.IsNil() {
			return w.EncodeBytesLen(0)
		}
		return w.EncodeBytes(list.Bytes())
	}
	err := w.EncodeArrayLen(list.Len())
	for index := 0; index < list.Len() && err == nil; index++ {
		err = w.write(list.Index(index), depth+1)
	}
	return err
}

// isEnumArray reports whether a type is an array of an enum, which generated callers read only as a list.
func isEnumArray(of reflect.Type) bool {
	return of.Kind() == reflect.Array && implements[Enumerator](of.Elem())
}

func (w *msgpackWriter) writeMap(pairs reflect.Value, depth int) error {
	type pair struct {
		order     string
		key, item reflect.Value
	}
	sorted := make([]pair, 0, pairs.Len())
	for key, item := range pairs.Seq2() {
		switch {
		case key.Kind() == reflect.String:
			key = reflect.ValueOf(key.String())
		case infoOf(key.Type()).writesText:
			if moved, isMoved := correctedKey(key); isMoved {
				key = moved
			}
			text, err := textOfKey(key)
			if err != nil {
				return err
			}
			key = reflect.ValueOf(text)
		case key.CanInt():
			key = reflect.ValueOf(key.Int())
		case key.CanUint():
			key = reflect.ValueOf(key.Uint())
		}
		order := key.String()
		if key.Kind() != reflect.String {
			order = fmt.Sprint(key)
		}
		sorted = append(sorted, pair{order, key, item})
	}
	slices.SortFunc(sorted, func(one, other pair) int { return cmp.Compare(one.order, other.order) })
	err := w.EncodeMapLen(len(sorted))
	for index := 0; index < len(sorted) && err == nil; index++ {
		err = or(w.write(sorted[index].key, depth+1), w.write(sorted[index].item, depth+1))
	}
	return err
}

func (w *msgpackWriter) writeStruct(record reflect.Value, depth int) error {
	info := infoOf(record.Type())
	info.warnOfNesting(record.Type())
	fields := info.msgpackFields
	if len(fields) == 0 && info.hasPrivateData && w.loss == nil {
		w.loss = opaqueError(record.Type())
	}
	values, count := make([]reflect.Value, len(fields)), 0
	for index := range fields {
		if value, err := record.FieldByIndexErr(fields[index].index); err == nil && !fields[index].isOmitted(value) {
			values[index] = value
			count++
		}
	}
	err := w.EncodeMapLen(count)
	for index := 0; index < len(fields) && err == nil; index++ {
		switch value := values[index]; {
		case !value.IsValid():
		case fields[index].isQuoted && reflect.Indirect(value).IsValid():
			text, failure := marshalJSON(value.Interface())
			if hasReplacement(text) {
				failure = checkUTF8(value)
			}
			err = cmp.Or(failure, w.EncodeString(fields[index].name), w.EncodeString(string(text)))
		default:
			err = or(w.EncodeString(fields[index].name), w.write(value, depth+1))
		}
	}
	return err
}

// warnOfNesting logs once for each struct whose option "embed" is ignored. Stored payloads and released
// readers have the field nested. Not even a Strict codec refuses it, since the same type reads it back.
func (i *typeInfo) warnOfNesting(of reflect.Type) {
	if i.nestedField != "" {
		warnOfType(of, "cronoq: MessagePack ignores the tag option embed, so the field is written and read nested; "+
			"embed it in Go or use JSON, and otherwise name it in a msgpack tag", "field", i.nestedField)
	}
}

// textOfKey gives a nil pointer the empty text, as encoding/json does.
func textOfKey(key reflect.Value) (string, error) {
	if key.Kind() == reflect.Pointer && key.IsNil() {
		return "", nil
	}
	return textOf(key)
}

func textOf(value reflect.Value) (string, error) {
	own, hasOwn := methodsOf[encoding.TextMarshaler](value)
	if !hasOwn {
		if appender, hasOwn := methodsOf[textAppender](value); hasOwn {
			text, err := appender.AppendText(nil)
			return string(text), err
		}
		return "", fmt.Errorf("a nil %s has no text", value.Type())
	}
	text, err := own.MarshalText()
	return string(text), err
}

func (w *msgpackWriter) writeText(value reflect.Value) error {
	text, err := textOf(value)
	return or(err, w.EncodeString(text))
}

// ownJSONOf calls the method that encoding/json prefers.
func ownJSONOf(value reflect.Value) ([]byte, error) {
	if own, hasOwn := methodsOf[jsonMarshalerTo](value); hasOwn {
		return marshalJSON(own)
	}
	own, _ := methodsOf[json.Marshaler](value)
	return own.MarshalJSON()
}

func marshalledOf(value reflect.Value) (string, error) {
	text, err := ownJSONOf(value)
	return string(text), err
}

// writeMarshalled writes the value that MarshalJSON returns.
func (w *msgpackWriter) writeMarshalled(value reflect.Value) error {
	text, err := ownJSONOf(value)
	if err != nil {
		return err
	}
	if !json.Valid(text) {
		return fmt.Errorf("MarshalJSON of %s returned invalid JSON", value.Type())
	}
	isRaw := mayBeRawJSON(value.Type()) && bytes.Equal(text, value.Bytes())
	if isRaw && hasInexactNumber(text) {
		w.loss = or(w.loss, fmt.Errorf("a %s has more digits than MessagePack's numbers, so its JSON is written as binary", value.Type()))
		return w.EncodeBytes(text)
	}
	if hasInvalidText(text) {
		const reason = "a %s has invalid UTF-8 or a lone surrogate, %s"
		if isRaw {
			w.loss = or(w.loss, fmt.Errorf(reason, value.Type(), "so its JSON is written as binary"))
			return w.EncodeBytes(text)
		}
		w.loss = or(w.loss, fmt.Errorf(reason, value.Type(), "which is written as U+FFFD"))
	}
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	var plain any
	if err := decoder.Decode(&plain); err != nil {
		return err
	}
	plain, hasLost := keepUntyped(plain, value, len(text))
	if hasLost && w.isSent { // Not even a Strict codec refuses it, since UnmarshalJSON may give it its type again.
		warnOfType(value.Type(), "cronoq: a MarshalJSON writes bytes, times or integers of an `any` so that they get "+
			"JSON's types; to keep MessagePack's, give the field a type, or its JSON name in a tag")
	}
	w.hasBase64 = w.hasBase64 || (w.isSent && hasMovedBytes(value, text, plain))
	w.isInJSON = true
	err = w.write(reflect.ValueOf(plain), 0)
	w.isInJSON = false
	if _, isNumber := plain.(json.Number); isNumber && errors.Is(err, errInexact) && infoOf(value.Type()).writesText {
		return w.writeText(value) // Such as a big.Int beyond 64 bits.
	}
	return err
}

// hasInvalidText reports whether valid JSON has a string that MessagePack cannot hold.
func hasInvalidText(text []byte) bool { return !utf8.Valid(text) || hasLoneSurrogate(text) }

// mayBeRawJSON reports whether a type is bytes that are read only through UnmarshalJSON, as json.RawMessage is.
func mayBeRawJSON(of reflect.Type) bool {
	info := infoOf(of)
	return of.Kind() == reflect.Slice && of.Elem().Kind() == reflect.Uint8 &&
		info.readsJSON && !info.readsText && !info.readsBinary
}

var errInexact = errors.New("has more digits than MessagePack's numbers; write it as a string")

// writeNumber writes a JSON number. One that MessagePack cannot hold is a string, which a json.Number reads, or
// else refused: an UnmarshalJSON would be given it in quotes.
func (w *msgpackWriter) writeNumber(text string) error {
	if number, isExact := exactNumberOf(text); isExact {
		return w.write(reflect.ValueOf(number), 0)
	}
	if w.isInJSON || !json.Valid([]byte(text)) || !strings.ContainsAny(text[:1], "-0123456789") {
		return fmt.Errorf("%.40s %w", text, errInexact)
	}
	w.loss = or(w.loss, errors.New("a json.Number has more digits than MessagePack's numbers, so it is written as a string"))
	return w.EncodeString(text)
}

// exactNumberOf returns a JSON number as an integer or a float, unless that would change its value.
func exactNumberOf(text string) (number any, isExact bool) {
	if signed, err := strconv.ParseInt(text, 10, 64); err == nil {
		return signed, true
	}
	if unsigned, err := strconv.ParseUint(text, 10, 64); err == nil {
		return unsigned, true
	}
	float, err := strconv.ParseFloat(text, 64)
	if err != nil || !strings.ContainsAny(text, ".eE") {
		return nil, false
	}
	// The nearest float has the same value if it has the same digits. Arithmetic would be slow for 1e-999999.
	return float, len(text) <= floatTextMax && significantDigits(text) == significantDigits(strconv.FormatFloat(float, 'e', -1, 64))
}

// floatTextMax is the length up to which ParseFloat keeps every digit and a finite number's exponent.
const floatTextMax = 800

// significantDigits returns a number without its sign, point, exponent and outer zeros.
func significantDigits(number string) string {
	if end := strings.IndexAny(number, "eE"); end >= 0 {
		number = number[:end]
	}
	return strings.Trim(strings.Replace(number, ".", "", 1), "+-0")
}

// hasInexactNumber reports whether valid JSON has a number that MessagePack cannot hold.
func hasInexactNumber(text []byte) bool {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	for token, err := decoder.Token(); err == nil; token, err = decoder.Token() {
		if number, isNumber := token.(json.Number); isNumber {
			if _, isExact := exactNumberOf(string(number)); !isExact {
				return true
			}
		}
	}
	return false
}
