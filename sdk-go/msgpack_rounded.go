package cronoq

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strconv"
)

var errSharedFloat = errors.New("an UnmarshalJSON reads integers into `any` that are equal as a float64, " +
	"so they may be rounded or swapped; give them a typed field")

// roundedIntegers undoes the rounding of integers that an UnmarshalJSON has decoded into an `any`. It goes by
// value, so the method may have any shape, and may reorder what it reads.
type roundedIntegers struct {
	// byFloat has the payload's numbers beyond 2^53, under their float64; nil where several share one.
	byFloat     map[float64]any
	floats      map[float64]bool // Those that were sent as floats.
	seen        map[any]bool
	restored    int
	isAmbiguous bool
	isRounded   bool // An ambiguous one is a float64, and was not sent as one.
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
		r.byFloat, r.floats = map[float64]any{}, map[float64]bool{}
	}
	if exact == float {
		r.floats[float] = true
	}
	if other, isThere := r.byFloat[float]; isThere && other != exact {
		exact = nil
	}
	r.byFloat[float] = exact
}

// restoreIn replaces the rounded numbers in a value that it can tell apart.
func (r *roundedIntegers) restoreIn(into reflect.Value) {
	if r.byFloat != nil {
		r.seen, r.isRounded = map[any]bool{}, false
		r.restore(into)
	}
}

func (r *roundedIntegers) restore(into reflect.Value) {
	switch into.Kind() {
	case reflect.Interface:
		float, isFloat := into.Interface().(float64)
		switch exact, isLarge := r.byFloat[float]; {
		case !isFloat:
			r.restore(into.Elem())
		case isLarge && exact == nil:
			r.isAmbiguous, r.isRounded = true, r.isRounded || !r.floats[float]
		case isLarge && into.CanSet() && !isExactFloat(exact, float):
			into.Set(reflect.ValueOf(exact))
			r.restored++
		}
	case reflect.Pointer:
		if !into.IsNil() && !r.seen[into.Interface()] {
			r.seen[into.Interface()] = true
			r.restore(into.Elem())
		}
	case reflect.Struct:
		for index := range into.NumField() {
			field := into.Field(index)
			if field.CanInterface() || (into.Type().Field(index).Anonymous && field.Kind() == reflect.Struct) {
				r.restore(field)
			}
		}
	case reflect.Slice, reflect.Array:
		for index := 0; index < into.Len() && !isBytes(into.Type()); index++ {
			r.restore(into.Index(index))
		}
	case reflect.Map:
		if r.seen[into.UnsafePointer()] {
			return
		}
		r.seen[into.UnsafePointer()] = true
		for key, item := range into.Seq2() {
			own := reflect.New(item.Type()).Elem()
			own.Set(item)
			before := r.restored
			if r.restore(own); r.restored > before { // The method may have linked a map that others read.
				into.SetMapIndex(key, own)
			}
		}
	}
}

// firstStandIn is far from ordinary numbers, and a float64 holds those that follow it.
const firstStandIn = 1<<52 + 1<<40

// trace restores the integers that share a float64 wherever the method has moved them. It calls the method again
// with a stand-in for each, and sees where those arrive. It changes nothing unless each arrives where the first
// call put its float, which is not so if the method drops one as a duplicate.
func (r *roundedIntegers) trace(text []byte, into reflect.Value) {
	var probe []byte
	var exacts []any
	var floats []float64
	copied := 0
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	for token, err := decoder.Token(); err == nil; token, err = decoder.Token() {
		number, _ := token.(json.Number)
		digits, end := string(number), int(decoder.InputOffset())
		float, _ := strconv.ParseFloat(digits, 64)
		if exact, isLarge := r.byFloat[float]; isLarge && exact == nil {
			probe = strconv.AppendInt(append(probe, text[copied:end-len(digits)]...), firstStandIn+int64(len(exacts)), 10)
			exacts, floats, copied = append(exacts, exactOf(digits, float)), append(floats, float), end
		}
	}
	traced := reflect.New(into.Type())
	if json.Unmarshal(append(probe, text[copied:]...), traced.Interface()) != nil {
		return
	}
	unplaced := 0
	eachStandIn := func(in reflect.Value, visit func(into reflect.Value, index int)) {
		eachPair(in, traced.Elem(), func(into, other reflect.Value) {
			if float, _ := other.Interface().(float64); float >= firstStandIn && float < firstStandIn+float64(len(exacts)) {
				visit(into, int(float-firstStandIn))
			}
		})
	}
	eachStandIn(traced.Elem(), func(reflect.Value, int) { unplaced++ })
	eachStandIn(into, func(into reflect.Value, index int) {
		if decodedFromJSON(into.Elem()) == floats[index] {
			unplaced--
		}
	})
	if unplaced == 0 {
		eachStandIn(into, func(into reflect.Value, index int) { into.Set(reflect.ValueOf(exacts[index])) })
	}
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
