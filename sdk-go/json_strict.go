package cronoq

import (
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// checkStrictly compares an untyped value with the type that it was decoded into. It fails for a field
// that is unknown or missing, and for a null that became a zero. Types that decode themselves are
// their own judges of other values.
func checkStrictly(value any, of reflect.Type, isMsgpack bool, path string) error {
	info := infoOf(of)
	switch kind := of.Kind(); {
	case value == nil && !isNullable(kind) && (!info.readsJSON || ignoresNull(of, isMsgpack)):
		return fmt.Errorf("%s is null, but %s is wanted", path, of)
	case value == nil, info.readsJSON, info.readsText, info.readsMsgpack && isMsgpack:
	case kind == reflect.Pointer:
		return checkStrictly(value, of.Elem(), isMsgpack, path)
	case kind == reflect.Slice, kind == reflect.Array:
		items, isList := value.([]any)
		if kind == reflect.Array && (isList || isBytesOrText(value) && !info.readsBinary) {
			if count := reflect.ValueOf(value).Len(); count != of.Len() {
				return fmt.Errorf("%s has %d items, but %s is wanted", path, count, of)
			}
		}
		for index, item := range items {
			if err := checkStrictly(item, of.Elem(), isMsgpack, fmt.Sprintf("%s[%d]", path, index)); err != nil {
				return err
			}
		}
	case kind == reflect.Map && !isBytesOrText(value):
		for key, item := range reflect.ValueOf(value).Seq2() {
			if err := checkStrictly(item.Interface(), of.Elem(), isMsgpack, fmt.Sprint(path, ".", key)); err != nil {
				return err
			}
		}
	case kind == reflect.Struct:
		fields := info.jsonFields
		if isMsgpack {
			fields = info.msgpackFields
		}
		if items, isList := value.([]any); isList { // MessagePack may have the fields by position.
			pairs := make(map[string]any, len(items))
			for index := range min(len(items), len(fields)) {
				pairs[fields[index].name] = items[index]
			}
			value = pairs
		}
		if pairs, isMap := value.(map[string]any); isMap {
			return checkFieldsStrictly(pairs, of, fields, isMsgpack, path)
		}
	}
	return nil
}

// ignoresNull reports whether a type's UnmarshalJSON leaves a zero for null, although the type
// writes its zero as another value, as a decimal does.
func ignoresNull(of reflect.Type, isMsgpack bool) bool {
	info := infoOf(of)
	if !info.readsJSON || !(info.writesJSON || info.writesText) || info.readsMsgpack && isMsgpack || takesNothing(of) {
		return false
	}
	defer func() { _ = recover() }() // A zero that cannot be written is no value to mistake for null.
	value := reflect.New(of)
	if json.Unmarshal([]byte("null"), value.Interface()) != nil || !value.Elem().IsZero() {
		return false
	}
	text, err := json.Marshal(value.Interface())
	return err == nil && string(text) != "null"
}

func isBytesOrText(value any) bool {
	kind := reflect.TypeOf(value).Kind()
	return kind == reflect.Slice || kind == reflect.String
}

func checkFieldsStrictly(pairs map[string]any, of reflect.Type, fields []jsonField, isMsgpack bool, path string) error {
	var problems []string
	isPresent := make([]bool, len(fields))
	rest := slices.IndexFunc(fields, func(field jsonField) bool { return field.takesRest })
	for _, key := range slices.Sorted(maps.Keys(pairs)) {
		index := findField(fields, key)
		if rest >= 0 && (index < 0 || index == rest) {
			if err := checkStrictly(map[string]any{key: pairs[key]}, fields[rest].of, isMsgpack, path); err != nil {
				return err
			}
			continue
		}
		if index < 0 {
			problems = append(problems, fmt.Sprintf("%s.%s is unknown", path, key))
			continue
		}
		isPresent[index] = true
		if err := checkStrictly(pairs[key], fields[index].of, isMsgpack, path+"."+key); err != nil {
			return err
		}
	}
	for index, field := range fields {
		if !isPresent[index] && !field.takesRest && !field.omitEmpty && !field.omitZero && !staysNil(of, field.index, fields, isPresent) {
			problems = append(problems, fmt.Sprintf("%s.%s is missing", path, field.name))
		}
	}
	if problems != nil {
		return fmt.Errorf("%s", strings.Join(problems, "; "))
	}
	return nil
}

// staysNil reports whether a missing field is a pointer, or is promoted through one that no present
// field has allocated.
func staysNil(of reflect.Type, index []int, fields []jsonField, isPresent []bool) bool {
	for len(index) > 0 && of.FieldByIndex(index).Type.Kind() != reflect.Pointer {
		index = index[:len(index)-1]
	}
	for position, other := range fields {
		if isPresent[position] && len(other.index) > len(index) && slices.Equal(other.index[:len(index)], index) {
			return false
		}
	}
	return len(index) > 0
}
