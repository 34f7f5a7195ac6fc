package cronoq

import (
	"bytes"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// encoding/json changes two kinds of values silently: it replaces bytes that are not UTF-8, and it
// rounds integers above 2^53 when it decodes into an interface. Payloads that cannot be affected skip
// the reflection below.

const (
	exactIntegerMax    = 1 << 53
	exactIntegerDigits = 16 // Of exactIntegerMax.
)

func encodeJSON(value any) ([]byte, string, error) { return JSONCodec{}.encode(value) }

func (c JSONCodec) encode(value any) ([]byte, string, error) {
	of := reflect.TypeOf(value)
	skipped := skippedMethodsOf(of)
	if skipped.needsAddress {
		value = pointerToCopy(reflect.ValueOf(value)).Interface()
	}
	payload, err := marshalJSON(value)
	var held skippedMethods
	if err == nil && skipped.needsWalk && bytes.Contains(payload, []byte("{}")) {
		held.addLosses(reflect.ValueOf(value))
	}
	if err == nil {
		err = refuseOrWarn(or(skipped.problem, held.problem), of, c.Strict)
	}
	if err == nil && (held.needsAddress || bytes.Contains(payload, []byte("null")) ||
		mayHaveOffsetSeconds(payload) || hasLongInteger(payload)) {
		var made correction
		if filled, isChanged := made.of(reflect.ValueOf(&value).Elem()); isChanged {
			value = filled.Interface()
			payload, err = marshalJSON(value)
		}
		if err == nil {
			err = refuseOrWarn(made.problem, of, c.Strict)
		}
	}
	if err == nil && hasReplacement(payload) {
		err = checkUTF8(reflect.ValueOf(value))
	}
	return payload, jsonType, err
}

// hasReplacement reports whether encoding/json may have replaced invalid UTF-8. It escapes the
// replacement character only with GOEXPERIMENT=nojsonv2.
func hasReplacement(text []byte) bool {
	return bytes.Contains(text, []byte(`\ufffd`)) || bytes.Contains(text, []byte("\ufffd"))
}

func marshalJSON(value any) ([]byte, error) {
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false)
	err := encoder.Encode(value)
	return bytes.TrimSuffix(buffer.Bytes(), []byte("\n")), err
}

// checkUTF8 fails for text that is not UTF-8 in a value that encoding/json has accepted. It visits only
// the encoded parts, since the others may have cycles.
func checkUTF8(value reflect.Value) error {
	switch kind := value.Kind(); {
	case !value.IsValid(), isMarshalledBy[json.Marshaler](value), isMarshalledBy[jsonMarshalerTo](value):
	case kind == reflect.Interface && !value.IsNil() && isMarshalledBy[encoding.TextMarshaler](value):
		text, err := textOfKey(value.Elem())
		return or(err, checkUTF8String(text))
	case kind == reflect.Pointer, kind == reflect.Interface:
		return checkUTF8(value.Elem())
	case isMarshalledBy[encoding.TextMarshaler](value), isMarshalledBy[textAppender](value):
		text, err := textOf(value)
		return or(err, checkUTF8String(text))
	case kind == reflect.String:
		return checkUTF8String(value.String())
	case kind == reflect.Map:
		for key, item := range value.Seq2() {
			if err := or(checkUTF8Key(key), checkUTF8(item)); err != nil {
				return err
			}
		}
	case kind == reflect.Struct:
		for _, field := range infoOf(value.Type()).jsonFields {
			if part, err := value.FieldByIndexErr(field.index); err == nil && !field.isOmitted(part) {
				if err := checkUTF8(part); err != nil {
					return err
				}
			}
		}
	default:
		return eachPart(value, checkUTF8)
	}
	return nil
}

// isMarshalledBy reports whether encoding/json finds the method of I for a value.
func isMarshalledBy[I any](value reflect.Value) bool {
	return value.Type().Implements(reflect.TypeFor[I]()) || value.CanAddr() && implements[I](value.Type())
}

func checkUTF8Key(key reflect.Value) error {
	switch {
	case key.Kind() == reflect.String:
		return checkUTF8String(key.String())
	case isMarshalledBy[encoding.TextMarshaler](key):
		text, err := textOfKey(key)
		return or(err, checkUTF8String(text))
	}
	return nil
}

func checkUTF8String(text string) error {
	if !utf8.ValidString(text) {
		return fmt.Errorf("the string %.32q is not valid UTF-8; use []byte", text)
	}
	return nil
}

// decodeJSON may return errSharedFloat with a value that is otherwise complete.
func decodeJSON(payload []byte, into any) error {
	if into == nil || !bytes.Contains(payload, []byte(`"Buffer"`)) || !nodeBuffer.Match(payload) {
		return unmarshalJSON(payload, into)
	}
	return readAnyForm(into, unmarshalJSON, payload,
		func() []byte { return withBuffersAsLists(payload, reflect.TypeOf(into)) },
		// An interface may hold a pointer to bytes, which its type does not show.
		func() []byte { return nodeBuffer.ReplaceAll(payload, []byte("$1")) })
}

// readAnyForm reads text, or else the first of its other forms that the target takes; if none, it returns the
// error for text. An UnmarshalJSON may append to what a failed try has left, so each try begins with a zero target.
// Defaults cannot be put back, since they may link to shared values: with such a method they get only one try.
func readAnyForm(into any, read func([]byte, any) error, text []byte, others ...func() []byte) error {
	target := reflect.ValueOf(into)
	for seen := (references{}); !seen.repeats(target) && isLink(target); {
		target = target.Elem()
	}
	isNew := target.CanSet() && target.IsZero()
	err := read(text, into)
	if isRead(err) || (!isNew && (references{}).mayAppend(target) != nil) {
		return err
	}
	for _, form := range others {
		if isNew {
			target.SetZero()
		}
		if again := read(form(), into); isRead(again) {
			return again
		}
	}
	return err
}

func isLink(value reflect.Value) bool {
	return (value.Kind() == reflect.Pointer || value.Kind() == reflect.Interface) && !value.IsNil()
}

var errMayAppend = errors.New("a method may keep a part of a failed try")

// mayAppend fails if a value's type, or that of an interface in it, has a part that decodes itself.
func (seen references) mayAppend(value reflect.Value) error {
	if !value.IsValid() || seen.repeats(value) {
		return nil
	}
	if holdsOwnReader(value.Type()) {
		return errMayAppend
	}
	return eachPart(value, seen.mayAppend)
}

var holdsOwnReader = holdsPart(func(of reflect.Type) bool {
	info := infoOf(of)
	isOpaque := info.readsJSON || info.readsText || info.writesText // The search ends at a type that writes text.
	return isOpaque && of.Kind() != reflect.Pointer && of != timeType && of != reflect.TypeFor[json.RawMessage]()
})

func isRead(err error) bool { return err == nil || errors.Is(err, errSharedFloat) }

func unmarshalJSON(payload []byte, into any) error {
	if !hasLongInteger(payload) || !json.Valid(payload) {
		return json.Unmarshal(payload, into)
	}
	target := reflect.ValueOf(into)
	if target.Kind() != reflect.Pointer || target.IsNil() || !mayRound(target.Type().Elem()) {
		return unmarshalNumbers(payload, into)
	}
	var plain any
	var rounded roundedIntegers
	if unmarshalNumbers(payload, &plain) == nil {
		rounded.collect(plain)
	}
	if !target.Elem().IsZero() { // Stand-ins need a new target, which lacks what the caller has put in this one.
		err := unmarshalNumbers(payload, into)
		if err == nil && len(rounded.restoreIn(target.Elem())) > 0 {
			return errSharedFloat
		}
		return err
	}
	standIns, err := rounded.read(payload, target.Elem(), unmarshalNumbers)
	if err == nil && standIns.digits != nil {
		standIns.replaceIn(target.Elem(), func(digits string, _ float64) any {
			number, _ := exactNumber(json.Number(digits)) // It has been read before.
			return number
		})
	}
	return err
}

// mayRound reports whether a type has an UnmarshalJSON that could put a number into an exported `any`.
var mayRound = holdsPart(func(of reflect.Type) bool {
	if !infoOf(of).readsJSON {
		return false
	}
	if of.Kind() == reflect.Struct { // Also a field that is tagged "-", which the method may fill.
		for field := range of.Fields() {
			if (field.IsExported() || field.Anonymous) && holdsUntyped(field.Type) {
				return true
			}
		}
	}
	return holdsUntyped(of)
})

// unmarshalNumbers rounds no integer, unless an UnmarshalJSON does.
func unmarshalNumbers(payload []byte, into any) error {
	decoder := json.NewDecoder(bytes.NewReader(payload))
	decoder.UseNumber()
	if err := decoder.Decode(into); err != nil {
		return err
	}
	return references{}.resolveNumbers(reflect.ValueOf(into))
}

var errLoneSurrogate = errors.New("a string has a lone surrogate, such as half an emoji, which Go reads as U+FFFD")

// losesSurrogate reports whether a payload has a lone surrogate that its decoded value has not kept.
func losesSurrogate(payload []byte, into any) bool {
	lost := countLoneSurrogates(payload)
	if lost == 0 {
		return false
	}
	seen := references{}
	var visit func(reflect.Value) error
	visit = func(value reflect.Value) error {
		switch {
		case lost <= 0 || !value.IsValid() || seen.repeats(value):
		case value.Type() == reflect.TypeFor[json.RawMessage]():
			lost -= countLoneSurrogates(value.Bytes())
		case value.Kind() != reflect.Pointer && readsOwnJSON(value.Type()):
			// It may hold the raw text beside a string that it has read from it.
		case value.Kind() == reflect.Map:
			for _, item := range value.Seq2() {
				_ = visit(item)
			}
		default:
			return eachPart(value, visit)
		}
		return nil
	}
	_ = visit(reflect.ValueOf(into))
	return lost > 0
}

// references holds what a walk has visited, since the caller's target may have cycles.
type references map[reference]bool

type reference struct {
	of      reflect.Type
	address uintptr
	length  int // Of a slice.
}

// repeats records a pointer, map or slice, and reports whether it was known.
func (seen references) repeats(value reflect.Value) bool {
	if kind := value.Kind(); kind != reflect.Pointer && kind != reflect.Map && kind != reflect.Slice {
		return false
	}
	key := reference{of: value.Type(), address: value.Pointer()}
	if value.Kind() == reflect.Slice {
		key.length = value.Len()
	}
	isKnown := seen[key]
	seen[key] = true
	return isKnown
}

func hasLoneSurrogate(text []byte) bool { return countLoneSurrogates(text) > 0 }

// countLoneSurrogates counts the surrogates that valid JSON escapes without their partners.
func countLoneSurrogates(text []byte) int {
	const escapeBytes = len(`\u0000`)
	// Visiting every escape can take longer than decoding.
	if !bytes.Contains(text, []byte(`\ud`)) && !bytes.Contains(text, []byte(`\uD`)) {
		return 0
	}
	count := 0
	for {
		start := bytes.IndexByte(text, '\\')
		if start < 0 || len(text)-start < escapeBytes {
			return count
		}
		text = text[start:]
		switch unit := escapedUnit(text); {
		case !utf16.IsSurrogate(unit):
			text = text[2:] // The second byte may be a backslash too.
		case utf16.DecodeRune(unit, escapedUnit(text[escapeBytes:])) == utf8.RuneError:
			count++
			text = text[escapeBytes:]
		default:
			text = text[2*escapeBytes:]
		}
	}
}

// escapedUnit returns the UTF-16 code unit of the escape that text begins with, or 0.
func escapedUnit(text []byte) rune {
	digits, isEscape := bytes.CutPrefix(text, []byte(`\u`))
	if !isEscape || len(digits) < 4 {
		return 0
	}
	unit, err := strconv.ParseUint(string(digits[:4]), 16, 16)
	if err != nil {
		return 0
	}
	return rune(unit)
}

// hasLongInteger may also be true for digits in a string.
func hasLongInteger(payload []byte) bool {
	digits, isFraction := 0, false
	for _, letter := range payload {
		if letter < '0' || letter > '9' {
			digits, isFraction = 0, letter == '.'
		} else if digits++; digits >= exactIntegerDigits && !isFraction {
			return true
		}
	}
	return false
}

// resolveNumbers replaces each json.Number that the decoder has put into an interface.
func (seen references) resolveNumbers(value reflect.Value) error {
	switch {
	case !value.IsValid() || implements[json.Unmarshaler](value.Type()) || seen.repeats(value):
		return nil
	case value.Kind() == reflect.Interface && value.CanSet():
		if text, isNumber := value.Interface().(json.Number); isNumber {
			number, err := exactNumber(text)
			value.Set(reflect.ValueOf(number))
			return err
		}
	case value.Kind() == reflect.Map && value.CanInterface():
		settable := reflect.New(value.Type().Elem()).Elem()
		for key, item := range value.Seq2() {
			settable.Set(item)
			if err := seen.resolveNumbers(settable); err != nil {
				return err
			}
			value.SetMapIndex(key, settable)
		}
	}
	return eachPart(value, seen.resolveNumbers)
}

// exactNumber returns a float64, as encoding/json does, except for integers beyond 2^53.
func exactNumber(number json.Number) (any, error) {
	text := number.String()
	if strings.ContainsAny(text, ".eE") {
		return number.Float64()
	}
	if signed, err := number.Int64(); err == nil {
		if -exactIntegerMax <= signed && signed <= exactIntegerMax {
			return number.Float64()
		}
		return signed, nil
	}
	if unsigned, err := strconv.ParseUint(text, 10, 64); err == nil {
		return unsigned, nil
	}
	// Go and JavaScript write floats below 1e21 without an exponent.
	if float, err := number.Float64(); err == nil && strconv.FormatFloat(float, 'f', -1, 64) == text {
		return float, nil
	}
	return number, nil
}

// eachPart visits what a pointer, interface, list or struct holds, as far as JSON covers it.
func eachPart(value reflect.Value, visit func(reflect.Value) error) error {
	switch value.Kind() {
	case reflect.Pointer, reflect.Interface:
		return visit(value.Elem())
	case reflect.Slice, reflect.Array:
		if value.Type().Elem().Kind() <= reflect.Complex128 {
			return nil // Numbers, bytes or booleans.
		}
		for index := range value.Len() {
			if err := visit(value.Index(index)); err != nil {
				return err
			}
		}
	case reflect.Struct:
		for field, part := range value.Fields() {
			if (!field.IsExported() && !field.Anonymous) || field.Tag.Get("json") == "-" {
				continue
			}
			if err := visit(part); err != nil {
				return err
			}
		}
	}
	return nil
}
