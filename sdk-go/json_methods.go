package cronoq

import (
	"encoding"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"sync"
)

// encoding/json skips a MarshalJSON or MarshalText with a pointer receiver where a value has no address:
// in a map, or in what was passed by value. A big.Int there becomes {}.

// skippedMethods says what to do about them for one type. For the contents of interfaces, see addLosses.
type skippedMethods struct {
	// needsAddress is set if an address changes only values that would be lost. Readers may rely on
	// the form of any other.
	needsAddress bool
	problem      error
	isLossy      bool // The problem is that a value becomes {}.
	needsWalk    bool // Its values may hold an interface or an opaque struct.
	// walkedFields returns the fields of a struct that need a walk. It is lazy, since types can be recursive.
	walkedFields func() []jsonField
	isOpaque     bool
}

var skippedByType sync.Map

func skippedMethodsOf(of reflect.Type) (found skippedMethods) {
	if of == nil || (isScalar(of.Kind()) && of.PkgPath() == "") {
		return found
	}
	if cached, isCached := skippedByType.Load(of); isCached {
		return cached.(skippedMethods)
	}
	seen := map[placedType]bool{}
	skipped := findSkipped(placedType{of, false}, seen)
	for part := range seen {
		found.needsWalk = found.needsWalk || part.of.Kind() == reflect.Interface || infoOf(part.of).isOpaqueInJSON()
		found.problem = or(found.problem, infoOf(part.of).hiddenFields)
	}
	found.isOpaque = infoOf(of).isOpaqueInJSON()
	found.walkedFields = sync.OnceValue(func() []jsonField {
		return slices.DeleteFunc(slices.Clone(infoOf(of).jsonFields), func(field jsonField) bool {
			return !skippedMethodsOf(field.of).needsWalk
		})
	})
	found.needsAddress = len(skipped) > 0 && (of.Kind() == reflect.Struct || of.Kind() == reflect.Array)
	for _, part := range skipped {
		found.needsAddress = found.needsAddress && isLostWithoutAddress(part)
	}
	if found.needsAddress {
		skipped = findSkipped(placedType{of, true}, map[placedType]bool{})
	}
	if len(skipped) > 0 {
		found.problem = fmt.Errorf("encoding/json skips the marshaler of *%s for a value without an address; use a pointer", skipped[0])
		found.isLossy = slices.ContainsFunc(skipped, isLostWithoutAddress)
	}
	skippedByType.Store(of, found)
	return found
}

// addLosses notes what would become {} in a value that encoding/json has accepted.
func (s *skippedMethods) addLosses(value reflect.Value) {
	if !value.IsValid() || (isNullable(value.Kind()) && value.IsNil()) {
		return
	}
	own := skippedMethodsOf(value.Type())
	if !own.needsWalk {
		return
	}
	switch value.Kind() {
	case reflect.Interface:
		if value.CanInterface() {
			s.addHeld(value.Interface())
		}
	case reflect.Pointer:
		s.addLosses(value.Elem())
	case reflect.Map:
		for pair := value.MapRange(); pair.Next(); {
			s.addLosses(pair.Value())
		}
	case reflect.Struct:
		if s.problem == nil && own.isOpaque {
			s.problem = opaqueError(value.Type())
		}
		for _, field := range own.walkedFields() {
			if part, err := value.FieldByIndexErr(field.index); err == nil && !field.isOmitted(part) {
				s.addLosses(part)
			}
		}
	default:
		for index := range value.Len() {
			s.addLosses(value.Index(index))
		}
	}
}

func (s *skippedMethods) addHeld(value any) {
	switch value := value.(type) {
	case nil, bool, int, float64, string: // Common values are spared the reflection.
	case map[string]any:
		for _, item := range value {
			s.addHeld(item)
		}
	default:
		own := skippedMethodsOf(reflect.TypeOf(value))
		s.needsAddress = s.needsAddress || own.needsAddress
		if own.isLossy {
			s.problem = own.problem
		}
		s.addLosses(reflect.ValueOf(value))
	}
}

func pointerToCopy(value reflect.Value) reflect.Value {
	pointer := reflect.New(value.Type())
	pointer.Elem().Set(value)
	return pointer
}

// isLostWithoutAddress reports whether a type is written as {}, although it can read its own form.
func isLostWithoutAddress(of reflect.Type) bool {
	info := infoOf(of)
	return of.Kind() == reflect.Struct && len(info.jsonFields) == 0 && (info.readsJSON || info.readsText) &&
		!implementsByValue[encoding.TextMarshaler, textAppender](of)
}

// isWrittenByValue reports whether encoding/json finds a type's marshaler without an address.
func isWrittenByValue(of reflect.Type) bool {
	if infoOf(of).writesJSON {
		return implementsByValue[json.Marshaler, jsonMarshalerTo](of)
	}
	return implementsByValue[encoding.TextMarshaler, textAppender](of)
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
		if at.hasAddress || isWrittenByValue(of) {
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
