package cronoq

import (
	"encoding"
	"encoding/json"
	"fmt"
	"reflect"
	"sync"
)

// encoding/json skips a MarshalJSON or MarshalText with a pointer receiver where a value has no address:
// in a map, or in what was passed by value. A big.Int there becomes {}.

// skippedMethods says what to do about them for one type. The contents of interfaces are not covered.
type skippedMethods struct {
	// needsAddress is set if an address changes only values that would be lost. Readers may rely on
	// the form of any other.
	needsAddress bool
	problem      error
}

var skippedByType sync.Map

func skippedMethodsOf(of reflect.Type) (found skippedMethods) {
	if of == nil {
		return found
	}
	if cached, isCached := skippedByType.Load(of); isCached {
		return cached.(skippedMethods)
	}
	skipped := findSkipped(placedType{of, false}, map[placedType]bool{})
	found.needsAddress = len(skipped) > 0
	for _, part := range skipped {
		found.needsAddress = found.needsAddress && isLostWithoutAddress(part)
	}
	if found.needsAddress {
		skipped = findSkipped(placedType{of, true}, map[placedType]bool{})
	}
	if len(skipped) > 0 {
		found.problem = fmt.Errorf("encoding/json skips the marshaler of *%s for a value without an address; use a pointer", skipped[0])
	}
	skippedByType.Store(of, found)
	return found
}

// withNeededAddress returns the value, or a pointer to a copy of it.
func withNeededAddress(value any) any {
	if !skippedMethodsOf(reflect.TypeOf(value)).needsAddress {
		return value
	}
	pointer := reflect.New(reflect.TypeOf(value))
	pointer.Elem().Set(reflect.ValueOf(value))
	return pointer.Interface()
}

// isLostWithoutAddress reports whether a type is written as {}, although it can read its own form.
func isLostWithoutAddress(of reflect.Type) bool {
	info := infoOf(of)
	return of.Kind() == reflect.Struct && len(info.jsonFields) == 0 && (info.readsJSON || info.readsText) &&
		!of.Implements(reflect.TypeFor[encoding.TextMarshaler]())
}

type placedType struct {
	of         reflect.Type
	hasAddress bool
}

func findSkipped(at placedType, seen map[placedType]bool) (skipped []reflect.Type) {
	if seen[at] {
		return nil
	}
	seen[at] = true
	of, info := at.of, infoOf(at.of)
	if info.writesJSON || info.writesText {
		method := reflect.TypeFor[encoding.TextMarshaler]()
		if info.writesJSON {
			method = reflect.TypeFor[json.Marshaler]()
		}
		if at.hasAddress || of.Implements(method) {
			return nil
		}
		return []reflect.Type{of}
	}
	switch of.Kind() {
	case reflect.Pointer, reflect.Slice:
		return findSkipped(placedType{of.Elem(), true}, seen)
	case reflect.Map:
		return findSkipped(placedType{of.Elem(), false}, seen)
	case reflect.Array:
		return findSkipped(placedType{of.Elem(), at.hasAddress}, seen)
	}
	for _, field := range info.jsonFields {
		part := placedType{field.of, at.hasAddress || isBehindPointer(of, field.index)}
		skipped = append(skipped, findSkipped(part, seen)...)
	}
	return skipped
}
