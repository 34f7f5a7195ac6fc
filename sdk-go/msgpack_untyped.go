package cronoq

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"sync"
)

// readUntyped reads as many of the `any` values of a type as it can, and skips the rest. It calls no
// UnmarshalJSON, which has had the value already and may take shapes that the type itself does not.
func readUntyped(raw []byte, into reflect.Value) {
	defer func() { _ = recover() }() // See readLibraryForm.
	reader := newMsgpackReader(raw, jsonForms)
	reader.doubts, reader.seeksUntyped = new(msgpackDoubts), true
	info := infoOf(into.Type())
	if !info.writesJSON || into.Kind() != reflect.Struct {
		_ = reader.readByKind(into, raw[0])
		return
	}
	if isMsgpackMap(raw[0]) {
		_ = reader.readStruct(into)
	}
	for _, field := range info.msgpackFields {
		if own, err := into.FieldByIndexErr(field.index); err == nil && mayBeInlined(field.of) && own.IsNil() {
			readUntyped(raw, own)
		}
	}
}

// mayBeInlined reports whether a field is an `any`, or a slice or map of them. If the JSON methods of its struct
// do not have it under its name, they may have it as their whole value, or its keys among their own.
func mayBeInlined(of reflect.Type) bool {
	if of.Kind() == reflect.Slice || of.Kind() == reflect.Map {
		of = of.Elem()
	}
	return isUntypedPart(of)
}

// restoreUntyped undoes what the detour through an UnmarshalJSON did to the `any` values in into: JSON makes
// bytes base64, times text, and integers a float64, which rounds large ones. exact is the same value read
// without the method. What the method has replaced, as with a typed value, stays.
func restoreUntyped(into, exact reflect.Value) {
	eachPair(into, exact, func(into, exact reflect.Value) {
		if into.Kind() == reflect.Interface && into.Elem().Type() != exact.Elem().Type() &&
			reflect.DeepEqual(into.Interface(), decodedFromJSON(exact.Elem())) {
			into.Set(exact)
		}
	})
}

// eachPair visits the times and the untyped values that two values of one type both have in the same place.
func eachPair(into, exact reflect.Value, visit func(into, exact reflect.Value)) {
	references{}.eachPair(into, exact, visit)
}

func (seen references) eachPair(into, exact reflect.Value, visit func(into, exact reflect.Value)) {
	if seen.repeats(exact) { // An UnmarshalJSON may link a value to its parent.
		return
	}
	switch into.Kind() {
	case reflect.Interface:
		if into.IsNil() || exact.IsNil() {
			return
		}
		switch own, other := into.Elem(), exact.Elem(); own.Interface().(type) {
		case []any, map[string]any: // The method may have changed only some items.
			if own.Type() == other.Type() {
				seen.eachPair(own, other, visit)
				return
			}
		}
		visit(into, exact)
	case reflect.Pointer:
		if !into.IsNil() && !exact.IsNil() {
			seen.eachPair(into.Elem(), exact.Elem(), visit)
		}
	case reflect.Struct:
		if into.Type() == timeType {
			visit(into, exact)
		}
		for _, field := range infoOf(into.Type()).msgpackFields {
			own, err := into.FieldByIndexErr(field.index)
			other, otherErr := exact.FieldByIndexErr(field.index)
			if err == nil && otherErr == nil && own.CanSet() {
				seen.eachPair(own, other, visit)
			}
		}
	case reflect.Slice, reflect.Array:
		for index := 0; index < min(into.Len(), exact.Len()) && !isBytes(into.Type()); index++ {
			seen.eachPair(into.Index(index), exact.Index(index), visit)
		}
	case reflect.Map:
		for key, other := range exact.Seq2() {
			if item := into.MapIndex(key); item.IsValid() {
				own := reflect.New(item.Type()).Elem()
				own.Set(item)
				seen.eachPair(own, other, visit)
				if !reflect.DeepEqual(own.Interface(), item.Interface()) { // The method may have linked a map that others read.
					into.SetMapIndex(key, own)
				}
			}
		}
	}
}

// decodedFromJSON returns an untyped value as an UnmarshalJSON would decode it, or an error.
func decodedFromJSON(value reflect.Value) (decoded any) {
	switch {
	case value.CanInt():
		return float64(value.Int())
	case value.CanUint():
		return float64(value.Uint())
	}
	plain, err := untypedOf(value) // Copied, since jsonValueOf works in place.
	text, textErr := marshalJSON(jsonValueOf(plain, asFraction))
	if err = or(or(err, textErr), json.Unmarshal(text, &decoded)); err != nil {
		return err
	}
	return decoded
}

// untypedOf returns what a reader without a type gets for a value.
func untypedOf(value reflect.Value) (any, error) {
	written, err := rewrite(value)
	if err != nil {
		return nil, err
	}
	return newMsgpackReader(written, jsonForms).DecodeInterface()
}

// rewrite writes a value that was read, to compare it. Its marshaler may panic for want of a field that is never sent.
func rewrite(value reflect.Value) (written []byte, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("cannot write %s: %v", value.Type(), cause)
		}
	}()
	var buffer bytes.Buffer
	err = newMsgpackWriter(&buffer).write(value, 0)
	return buffer.Bytes(), err
}

// holdsUntyped reports whether a type has an `any` at any depth.
var holdsUntyped = holdsPart(isUntypedPart)

// holdsUntypedOrBytes also looks for a plain byte slice.
var holdsUntypedOrBytes = holdsPart(func(of reflect.Type) bool { return isUntypedPart(of) || isBinary(of) })

func isUntypedPart(of reflect.Type) bool {
	return of.Kind() == reflect.Interface && of.NumMethod() == 0
}

// isBinary reports whether a type is a slice that MessagePack writes as binary and JSON as base64.
func isBinary(of reflect.Type) bool {
	return of.Kind() == reflect.Slice && isBytes(of) && !hasOwnWriter(of)
}

// holdsPart returns a cached search for a part of a type.
func holdsPart(isWanted func(reflect.Type) bool) func(reflect.Type) bool {
	var byType sync.Map
	return func(of reflect.Type) bool {
		found, isCached := byType.Load(of)
		if !isCached {
			found = findPart(of, isWanted, map[reflect.Type]bool{})
			byType.Store(of, found)
		}
		return found.(bool)
	}
}

func findPart(of reflect.Type, isWanted func(reflect.Type) bool, seen map[reflect.Type]bool) bool {
	if isWanted(of) {
		return true
	}
	info := infoOf(of)
	if seen[of] || (of.Kind() != reflect.Pointer && info.writesText && !info.writesJSON) {
		return false
	}
	seen[of] = true
	switch of.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return findPart(of.Elem(), isWanted, seen)
	}
	return slices.ContainsFunc(info.msgpackFields, func(field jsonField) bool { return findPart(field.of, isWanted, seen) })
}
