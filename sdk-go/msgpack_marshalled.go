package cronoq

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
)

// untypedKeeper undoes what a MarshalJSON did to the `any` values of its type, as restoreUntyped does for a
// reader. It replaces only a part that is the JSON of the value in the same place, so UnmarshalJSON reads either.
type untypedKeeper struct {
	// open has what is being walked, and what the JSON leaves out. The method may skip a cycle.
	open    references
	hasLost bool
}

// keep returns plain, which is the JSON in value's place or nil, with the bytes, times and numbers of each `any`.
func (k *untypedKeeper) keep(plain any, value reflect.Value, isUntyped bool) any {
	if !value.IsValid() || !(isUntyped || holdsUntyped(value.Type())) {
		return plain
	}
	of, kind, info := value.Type(), value.Kind(), infoOf(value.Type())
	if kind == reflect.Pointer || kind == reflect.Map || kind == reflect.Slice {
		key := reference{of: of, address: value.Pointer()}
		if value.IsNil() || k.open[key] {
			return plain
		}
		if k.open == nil {
			k.open = references{}
		}
		if k.open[key] = true; plain != nil {
			defer delete(k.open, key)
		}
	}
	isUntyped = isUntyped && (kind == reflect.Pointer || of == timeType || !info.writesJSON)
	switch {
	case kind == reflect.Interface:
		own := value.Elem() // An array of bytes stays a list, since UnmarshalJSON would not read base64 into one.
		k.hasLost = k.hasLost || (own.Kind() == reflect.Array && isBytes(own.Type()) && !hasOwnWriter(own.Type()))
		return k.keep(plain, own, of.NumMethod() == 0)
	case kind == reflect.Pointer:
		return k.keep(plain, value.Elem(), isUntyped)
	case of == timeType:
		return k.keepScalar(plain, value)
	case hasOwnWriter(of) && !info.writesJSON:
	case value.CanInt(), value.CanUint(), value.CanFloat(), kind == reflect.Slice && isBytes(of):
		if isUntyped {
			return k.keepScalar(plain, value)
		}
	case kind == reflect.Struct:
		return k.keepFields(plain, value, isUntyped)
	case kind == reflect.Map:
		return k.keepPairs(plain, value, isUntyped)
	case kind == reflect.Slice, kind == reflect.Array:
		items, _ := plain.([]any)
		for index := range value.Len() {
			if index < len(items) {
				items[index] = k.keep(items[index], value.Index(index), isUntyped)
			} else {
				k.keep(nil, value.Index(index), isUntyped)
			}
		}
	}
	return plain
}

func hasOwnWriter(of reflect.Type) bool {
	info := infoOf(of)
	return info.writesJSON || info.writesText || info.writesBinary || info.writesMsgpack
}

func (k *untypedKeeper) keepScalar(plain any, value reflect.Value) any {
	if !value.CanInterface() {
		return plain
	}
	own, err := marshalJSON(value.Interface())
	if written, otherErr := marshalJSON(plain); or(err, otherErr) == nil && bytes.Equal(own, written) {
		return value.Interface()
	}
	// Elsewhere a float is read as one. In another number's place, a whole one would be an integer.
	_, isNumber := plain.(json.Number)
	k.hasLost = k.hasLost || isNumber || !value.CanFloat()
	return plain
}

func (k *untypedKeeper) keepFields(plain any, record reflect.Value, isUntyped bool) any {
	info := infoOf(record.Type())
	byName, _ := plain.(map[string]any)
	names := map[int]string{}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		names[findField(info.msgpackFields, name)] = name
	}
	for index, field := range info.msgpackFields {
		value, err := record.FieldByIndexErr(field.index)
		switch name, isThere := names[index]; {
		case err != nil, field.isQuoted, field.isOmitted(value):
		case isThere:
			byName[name] = k.keep(byName[name], value, isUntyped)
		case info.writesJSON && mayBeInlined(field.of):
			plain = k.keep(plain, value, false)
		default:
			k.keep(nil, value, isUntyped)
		}
	}
	return plain
}

func (k *untypedKeeper) keepPairs(plain any, pairs reflect.Value, isUntyped bool) any {
	byName, _ := plain.(map[string]any)
	byNumber := map[any]any{}
	for key, item := range pairs.Seq2() {
		name, isNumber := key.String(), false
		switch {
		case key.Kind() == reflect.String:
		case infoOf(key.Type()).writesText:
			name, _ = textOfKey(key)
		case key.CanInt():
			name, isNumber = fmt.Sprint(key.Int()), true
		case key.CanUint():
			name, isNumber = fmt.Sprint(key.Uint()), true
		}
		written, isThere := byName[name]
		if written = k.keep(written, item, isUntyped); isThere {
			byName[name] = written
		}
		if isNumber && isThere && isUntyped && !hasOwnWriter(key.Type()) {
			byNumber[key.Interface()] = written
		}
	}
	if len(byNumber) > 0 && len(byNumber) == len(byName) {
		return byNumber
	}
	return plain
}
