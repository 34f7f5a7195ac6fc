package cronoq

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

var errSharedFloat = errors.New("an UnmarshalJSON reads integers into `any` that are equal as a float64, " +
	"and they cannot be told apart in its result; give them a typed field")

// roundedIntegers undoes the rounding of integers that an UnmarshalJSON has decoded into an `any`. It goes by
// value, so the method may have any shape, and may reorder what it reads.
type roundedIntegers struct {
	// byFloat has the payload's numbers beyond 2^53, under their float64; nil where several share one.
	byFloat map[float64]any
}

// collect notes the large numbers in an untyped value.
func (r *roundedIntegers) collect(plain any) {
	switch value := plain.(type) {
	case int64:
		r.note(float64(value), value)
	case uint64:
		r.note(float64(value), value)
	case float64:
		r.note(value, value)
	case json.Number: // Beyond 64 bits.
		if float, err := value.Float64(); err == nil {
			r.note(float, value)
		}
	case []any:
		for _, item := range value {
			r.collect(item)
		}
	case map[string]any:
		for _, item := range value {
			r.collect(item)
		}
	case map[any]any:
		for _, item := range value {
			r.collect(item)
		}
	}
}

func (r *roundedIntegers) note(float float64, exact any) {
	if !(float >= 1<<53 || float <= -1<<53) {
		return
	}
	if r.byFloat == nil {
		r.byFloat = map[float64]any{}
	}
	if other, isThere := r.byFloat[float]; isThere && other != exact {
		exact = nil
	}
	r.byFloat[float] = exact
}

// read unmarshals text and restores its integers. If it has needed stand-ins, the caller replaces them. With
// errSharedFloat, the value is complete but for those integers.
func (r *roundedIntegers) read(text []byte, into reflect.Value, unmarshal func([]byte, any) error) (standIns, error) {
	var before reflect.Value
	if r.byFloat != nil {
		before = reflect.New(into.Type()).Elem()
		before.Set(into)
	}
	if err := unmarshal(text, into.Addr().Interface()); err != nil {
		return standIns{}, err
	}
	shared := r.restoreIn(into)
	if len(shared) == 0 {
		return standIns{}, nil
	}
	made := standInsFor(text, shared)
	if !made.areIgnored(into.Type(), text) {
		return standIns{}, errSharedFloat
	}
	resetTo(into, before)
	err := unmarshal(made.text, into.Addr().Interface())
	r.restoreIn(into)
	return made, err
}

// resetTo gives a target the defaults that the caller had put in its fields. The others become zero, since a
// stand-in could not be taken out of them.
func resetTo(into, before reflect.Value) {
	into.SetZero()
	for _, field := range infoOf(into.Type()).msgpackFields {
		own, err := into.FieldByIndexErr(field.index)
		if err == nil && own.CanSet() {
			own.Set(before.FieldByIndex(field.index))
		}
	}
}

// restoreIn replaces the rounded numbers in a value, and returns the floats that it has left because several
// numbers share them.
func (r *roundedIntegers) restoreIn(into reflect.Value) map[float64]bool {
	if r.byFloat == nil {
		return nil
	}
	shared := map[float64]bool{}
	changeLeaves(into, func(leaf reflect.Value) bool {
		float, isFloat := leaf.Interface().(float64)
		exact, isLarge := r.byFloat[float]
		switch {
		case !isFloat, !isLarge, leaf.Kind() != reflect.Interface:
		case exact == nil:
			shared[float] = true
		case !isExactFloat(exact, float):
			leaf.Set(reflect.ValueOf(exact))
			return true
		}
		return false
	})
	return shared
}

// standIns follow the integers that share a float64 through an UnmarshalJSON, which is given a distinct smaller
// number for each. With A and B for two ids that both round to F, and a method that reverses its list:
//
//	[A, B]   gives [F, F]
//	[s0, s1] gives [s1, s0], which is [F, F] if rounded, so the method ignores their values: it means [B, A]
//
// A method that drops duplicates gives [F] and [s0, s1], and is not followed.
type standIns struct {
	text   []byte   // The method's JSON, with the stand-ins.
	digits []string // What each stands for, without its sign.
}

// firstStandIn is far from ordinary numbers, and a float64 holds those that follow it.
const firstStandIn = 1<<52 + 1<<40

var standInDigits = regexp.MustCompile(`\d{16,}`)

// standInsFor replaces the numbers that round to these floats. It keeps their signs and order, which a method may sort by.
func standInsFor(text []byte, floats map[float64]bool) (made standIns) {
	var ends []int
	var numbers []string
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	for token, err := decoder.Token(); err == nil; token, err = decoder.Token() {
		number, _ := token.(json.Number)
		if float, _ := number.Float64(); floats[float] {
			ends, numbers = append(ends, int(decoder.InputOffset())), append(numbers, strings.TrimPrefix(string(number), "-"))
		}
	}
	byValue := func(one, other string) int { return cmp.Or(len(one)-len(other), cmp.Compare(one, other)) }
	made.digits = slices.Compact(slices.SortedFunc(slices.Values(numbers), byValue))
	copied := 0
	for index, number := range numbers {
		rank, _ := slices.BinarySearchFunc(made.digits, number, byValue)
		made.text = append(made.text, text[copied:ends[index]-len(number)]...)
		made.text, copied = strconv.AppendInt(made.text, firstStandIn+int64(rank), 10), ends[index]
	}
	made.text = append(made.text, text[copied:]...)
	return made
}

// areIgnored reports whether a type's method reads the stand-ins as it reads text, but for the numbers.
func (s standIns) areIgnored(of reflect.Type, text []byte) bool {
	given, traced := reflect.New(of), reflect.New(of)
	if json.Unmarshal(text, given.Interface()) != nil || json.Unmarshal(s.text, traced.Interface()) != nil {
		return false
	}
	s.replaceIn(traced.Elem(), func(_ string, float float64) any { return float })
	return reflect.DeepEqual(given.Interface(), traced.Interface())
}

// replaceIn puts the numbers back, also in text that the method has kept. An `any` gets what untyped returns.
func (s standIns) replaceIn(into reflect.Value, untyped func(digits string, float float64) any) {
	original := func(digits string) string {
		if number, err := strconv.ParseInt(digits, 10, 64); err == nil {
			if index := number - firstStandIn; 0 <= index && index < int64(len(s.digits)) {
				return s.digits[index]
			}
		}
		return digits
	}
	changeLeaves(into, func(leaf reflect.Value) bool {
		float, isFloat := leaf.Interface().(float64)
		var text string
		switch {
		case isFloat:
			text = strconv.FormatFloat(float, 'f', -1, 64)
		case leaf.CanFloat():
			text = strconv.FormatFloat(leaf.Float(), 'f', -1, 64)
		case leaf.CanInt():
			text = strconv.FormatInt(leaf.Int(), 10)
		case leaf.CanUint():
			text = strconv.FormatUint(leaf.Uint(), 10)
		case leaf.Kind() == reflect.String:
			text = leaf.String()
		case leaf.Kind() == reflect.Slice:
			text = string(leaf.Bytes())
		}
		switch replaced := standInDigits.ReplaceAllStringFunc(text, original); {
		case replaced == text:
			return false
		case leaf.Kind() == reflect.Interface:
			float, _ = strconv.ParseFloat(replaced, 64)
			leaf.Set(reflect.ValueOf(untyped(replaced, float)))
		case leaf.Kind() == reflect.Slice:
			leaf.SetBytes([]byte(replaced))
		default:
			_ = setFromText(leaf, replaced) // The method has read these digits into this field.
		}
		return true
	})
}

// changeLeaves offers change each exported scalar and byte slice of a value, and each interface with a float64.
// change reports whether it has set the leaf.
func changeLeaves(in reflect.Value, change func(leaf reflect.Value) bool) {
	references{}.changeLeaves(in, change)
}

func (seen references) changeLeaves(in reflect.Value, change func(leaf reflect.Value) bool) (isChanged bool) {
	// What an interface or a map holds cannot be set in place.
	changeCopy := func(item reflect.Value) (reflect.Value, bool) {
		own := reflect.New(item.Type()).Elem()
		own.Set(item)
		return own, seen.changeLeaves(own, change)
	}
	switch kind := in.Kind(); {
	case isScalar(kind), kind == reflect.Slice && isBytes(in.Type()):
		return change(in)
	case kind == reflect.Interface && !in.IsNil():
		if _, isFloat := in.Interface().(float64); isFloat {
			return change(in)
		}
		if own, isChanged := changeCopy(in.Elem()); isChanged {
			in.Set(own)
			return true
		}
	case kind == reflect.Pointer && !in.IsNil() && !seen.repeats(in):
		return seen.changeLeaves(in.Elem(), change)
	case kind == reflect.Struct:
		for field, value := range in.Fields() {
			if value.CanSet() || (field.Anonymous && value.Kind() == reflect.Struct) {
				isChanged = seen.changeLeaves(value, change) || isChanged
			}
		}
	case kind == reflect.Slice && !seen.repeats(in), kind == reflect.Array && !isBytes(in.Type()):
		for index := range in.Len() {
			isChanged = seen.changeLeaves(in.Index(index), change) || isChanged
		}
	case kind == reflect.Map && !seen.repeats(in):
		for key, item := range in.Seq2() {
			if own, isChanged := changeCopy(item); isChanged { // The method may have linked a map that others read.
				in.SetMapIndex(key, own)
			}
		}
	}
	return isChanged
}

// exactOf returns a large number with the type that MessagePack reads it as.
func exactOf(digits string, float float64) any {
	if unsigned, err := strconv.ParseUint(digits, 10, 64); err == nil {
		return unsigned
	}
	if signed, err := strconv.ParseInt(digits, 10, 64); err == nil {
		return signed
	}
	return float
}

// isExactFloat reports whether a float has a number's value and prints its digits. MarshalJSON writes a whole
// float as an integer.
func isExactFloat(exact any, float float64) bool {
	if _, isFloat := exact.(float64); isFloat {
		return true
	}
	digits := fmt.Sprint(exact)
	return digits == strconv.FormatFloat(float, 'f', 0, 64) && digits == strconv.FormatFloat(float, 'f', -1, 64)
}
