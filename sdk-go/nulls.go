package cronoq

import (
	"bytes"
	"encoding"
	"reflect"
	"slices"
	"sync"
)

// encoding/json reads both a null and a missing field as nil. A **T field with the tag
// `cronoq:"keepnull"` gets a pointer to nil for a null, which is also written as null.

func keepsNull(field reflect.StructField) bool {
	return field.Tag.Get("cronoq") == "keepnull" &&
		field.Type.Kind() == reflect.Pointer && field.Type.Elem().Kind() == reflect.Pointer
}

var nullKeepers sync.Map

// holdsKeptNulls reports whether a type has such a field at any depth.
func holdsKeptNulls(of reflect.Type) bool {
	holds, isCached := nullKeepers.Load(of)
	if !isCached {
		holds = findKeptNulls(of, map[reflect.Type]bool{})
		nullKeepers.Store(of, holds)
	}
	return holds.(bool)
}

func findKeptNulls(of reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[of] || infoOf(of).readsJSON {
		return false
	}
	seen[of] = true
	switch of.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return findKeptNulls(of.Elem(), seen)
	}
	return slices.ContainsFunc(infoOf(of).jsonFields, func(field jsonField) bool {
		return field.keepsNull || findKeptNulls(field.of, seen)
	})
}

// restoreNulls reads a decoded JSON payload once more, untyped, to find the nulls of those fields.
func restoreNulls(payload []byte, into any) error {
	if !holdsKeptNulls(reflect.TypeOf(into)) || !bytes.Contains(payload, []byte("null")) {
		return nil
	}
	var plain any
	err := unmarshalJSON(payload, &plain)
	setNulls(plain, reflect.ValueOf(into))
	return err
}

func setNulls(plain any, into reflect.Value) {
	if !into.IsValid() || !holdsKeptNulls(into.Type()) {
		return
	}
	pairs, _ := plain.(map[string]any)
	switch into.Kind() {
	case reflect.Pointer:
		setNulls(plain, into.Elem())
	case reflect.Slice, reflect.Array:
		items, _ := plain.([]any)
		for index := range min(len(items), into.Len()) {
			setNulls(items[index], into.Index(index))
		}
	case reflect.Map:
		settable := reflect.New(into.Type().Elem()).Elem()
		for name, item := range pairs {
			if key, err := mapKeyOf(name, into.Type().Key()); err == nil && into.MapIndex(key).IsValid() {
				settable.Set(into.MapIndex(key))
				setNulls(item, settable)
				into.SetMapIndex(key, settable)
			}
		}
	case reflect.Struct:
		fields := infoOf(into.Type()).jsonFields
		for name, item := range pairs {
			index := findField(fields, name)
			if index < 0 {
				continue
			}
			if part, err := into.FieldByIndexErr(fields[index].index); err == nil && item == nil && fields[index].keepsNull {
				part.Set(reflect.New(part.Type().Elem()))
			} else {
				setNulls(item, part)
			}
		}
	}
}

// mapKeyOf returns the key that encoding/json makes of a name.
func mapKeyOf(name string, of reflect.Type) (reflect.Value, error) {
	key := reflect.New(of)
	if own, hasOwn := reflect.TypeAssert[encoding.TextUnmarshaler](key); hasOwn {
		return key.Elem(), own.UnmarshalText([]byte(name))
	}
	return key.Elem(), setFromText(key.Elem(), name)
}
