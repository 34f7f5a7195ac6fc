package cronoq

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"iter"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// untypedKeeper undoes what a MarshalJSON did to the bytes and `any` values of its type, as restoreUntyped does
// for a reader. It replaces only a part that is the JSON of the value in the same place, so UnmarshalJSON reads either.
type untypedKeeper struct {
	open references // The method may skip a cycle.
	size int        // The length of the JSON.
	// strayed counts the steps through values that the JSON does not have in their place.
	strayed int
	// missing has the JSON of such values. The method has moved those that it has elsewhere, and hidden the rest.
	missing  map[any]bool
	hasArray bool
}

// keepUntyped restores the `any` values in plain, which was decoded from size bytes of value's JSON. It reports
// whether some keep JSON's types.
func keepUntyped(plain any, value reflect.Value, size int) (kept any, hasLost bool) {
	if !holdsUntypedOrBytes(value.Type()) {
		return plain, false
	}
	if value.CanAddr() { // A link back to the value is a cycle.
		value = value.Addr()
	}
	keeper := untypedKeeper{open: references{}, size: size, missing: map[any]bool{}}
	kept = keeper.keep(plain, value, false)
	return kept, keeper.hasArray || (len(keeper.missing) > 0 && keeper.hasMoved(kept))
}

// hasStrayed reports whether more was walked than the method can have moved. What it leaves out, such as a link
// to a parent, may be far larger than the JSON.
func (k *untypedKeeper) hasStrayed() bool { return k.strayed > 4*k.size }

func (k *untypedKeeper) hasMoved(kept any) bool {
	switch kept := kept.(type) {
	case json.Number, string:
		return k.missing[kept]
	case []any:
		return slices.ContainsFunc(kept, k.hasMoved)
	case map[string]any:
		return slices.ContainsFunc(slices.Collect(maps.Values(kept)), k.hasMoved)
	}
	return false
}

// keep returns plain, which is the JSON in value's place or nil, with the bytes, times and numbers of each `any`.
func (k *untypedKeeper) keep(plain any, value reflect.Value, isUntyped bool) any {
	if plain == nil {
		k.strayed++
	}
	if !value.IsValid() || (plain == nil && k.hasStrayed()) {
		return plain
	}
	if !isUntyped && !holdsUntypedOrBytes(value.Type()) {
		if value.CanInt() && plain == json.Number(fmt.Sprint(value.Int())) {
			return value.Int() // It is no moved value, even if a hidden one is equal.
		}
		return plain
	}
	of, kind, info := value.Type(), value.Kind(), infoOf(value.Type())
	if kind == reflect.Pointer || kind == reflect.Map || kind == reflect.Slice {
		key := reference{of: of, address: value.Pointer()}
		if value.IsNil() || k.open[key] {
			return plain
		}
		k.open[key] = true
		defer delete(k.open, key)
	}
	isUntyped = isUntyped && (kind == reflect.Pointer || of == timeType || !info.writesJSON)
	switch {
	case kind == reflect.Interface:
		own := value.Elem() // An array of bytes stays a list, since UnmarshalJSON would not read base64 into one.
		if _, isList := plain.([]any); isList && own.Kind() == reflect.Array {
			k.hasArray = k.hasArray || (isBytes(own.Type()) && !hasOwnWriter(own.Type()))
		}
		return k.keep(plain, own, of.NumMethod() == 0)
	case kind == reflect.Pointer:
		return k.keep(plain, value.Elem(), isUntyped)
	case of == timeType:
		return k.keepScalar(plain, value)
	case hasOwnWriter(of) && !info.writesJSON:
	case !isUntyped && isBinary(of): // Elsewhere they stay base64, which a reader of bytes decodes.
		if text, isText := plain.(string); isText && len(text) == base64.StdEncoding.EncodedLen(value.Len()) &&
			text != "" && text == base64.StdEncoding.EncodeToString(value.Bytes()) {
			return value.Bytes()
		}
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
		for index := 0; index < value.Len() && (index < len(items) || !k.hasStrayed()); index++ {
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
	if !value.CanInterface() || (value.Kind() == reflect.Slice && value.Len() > k.size) {
		return plain
	}
	text, err := marshalJSON(value.Interface())
	var own any = json.Number(text)
	if len(text) > 0 && text[0] == '"' { // Base64 and times have no escapes.
		own = strings.Trim(string(text), `"`)
	}
	if err == nil && plain == own {
		return value.Interface()
	}
	// Elsewhere a float is read as one. In another number's place, a whole one would be an integer.
	if _, isNumber := plain.(json.Number); err == nil && own != "" && (isNumber || !value.CanFloat()) {
		k.missing[own] = true
	}
	return plain
}

func (k *untypedKeeper) keepFields(plain any, record reflect.Value, isUntyped bool) any {
	info := infoOf(record.Type())
	byName, _ := plain.(map[string]any)
	names := map[int]string{}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		names[findField(info.msgpackFields, name)] = name
	}
	var inlined []reflect.Value // They come last, since a field under its own name has the better claim.
	for index, field := range info.msgpackFields {
		value, err := record.FieldByIndexErr(field.index)
		switch name, isThere := names[index]; {
		case err != nil, field.isQuoted, field.isOmitted(value):
		case isThere:
			byName[name] = k.keep(byName[name], value, isUntyped)
		case info.writesJSON && mayBeInlined(field.of):
			inlined = append(inlined, value)
		default:
			k.keep(nil, value, isUntyped)
		}
	}
	for _, value := range inlined {
		plain = k.keep(plain, value, false)
	}
	return plain
}

func (k *untypedKeeper) keepPairs(plain any, pairs reflect.Value, isUntyped bool) any {
	byName, _ := plain.(map[string]any)
	byNumber := map[any]any{}
	for key, item := range k.pairsOf(pairs, byName) {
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

// pairsOf returns a map's pairs, or only those in byName if the JSON is too short to have them all.
func (k *untypedKeeper) pairsOf(pairs reflect.Value, byName map[string]any) iter.Seq2[reflect.Value, reflect.Value] {
	of := pairs.Type().Key()
	if pairs.Len() <= len(byName) || (pairs.Len() <= k.size && !k.hasStrayed()) || (byName != nil && of.Kind() != reflect.String) {
		return pairs.Seq2()
	}
	return func(yield func(key, item reflect.Value) bool) {
		for name := range byName {
			if key := reflect.ValueOf(name).Convert(of); !yield(key, pairs.MapIndex(key)) {
				return
			}
		}
	}
}
