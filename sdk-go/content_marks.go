package cronoq

import (
	"errors"
	"iter"
	"reflect"
	"slices"
	"strings"
	"sync"
)

// Parameters of a content type by which a writer says what the bytes cannot, so that a reader in
// another language notices a payload that it would misread. See docs/payloads.md.

// base64Type is the content type of JSON that has bytes as base64, which pydantic may take for text.
const base64Type = jsonType + ";bytes=base64"

// parametersOf yields a content type's parameters, with their names in lower case.
func parametersOf(contentType string) iter.Seq2[string, string] {
	return func(yield func(string, string) bool) {
		for parameter := range strings.SplitSeq(contentType, ";") {
			name, value, hasValue := strings.Cut(strings.Trim(parameter, " \t"), "=")
			if hasValue && !yield(strings.Map(lowerASCII, name), value) {
				return
			}
		}
	}
}

// parameterOf returns the value of a content type's parameter, or "".
func parameterOf(contentType, wanted string) string {
	if strings.IndexByte(contentType, ';') < 0 {
		return ""
	}
	for name, value := range parametersOf(contentType) {
		if name == wanted {
			return value
		}
	}
	return ""
}

// checkTextBytes fails if bytes were read as base64 from a field in which a pydantic model or a toJSON has
// written its own as text. "text=body+parts" names such fields at any depth, and "text=*" all.
func checkTextBytes(contentType string, into any) error {
	names, value := parameterOf(contentType, "text"), reflect.ValueOf(into)
	if names == "" {
		return nil
	}
	if (names == "*" && holdsBytes(value)) || holdsBytesIn(value, strings.Split(names, "+")) {
		return errors.New("its sender wrote bytes as text, which would be taken for base64; " +
			"use pydantic.Base64Bytes in the sender's model, base64 in its toJSON, or a string here")
	}
	return nil
}

// holdsBytesIn reports whether a field or map entry with one of the names holds bytes.
func holdsBytesIn(value reflect.Value, names []string) bool {
	if !value.IsValid() || !mayHoldBytes(value.Type()) || isByteSlice(value.Type()) {
		return false
	}
	holds := func(name string, part reflect.Value) bool {
		if slices.ContainsFunc(names, func(each string) bool { return strings.EqualFold(each, name) }) {
			return holdsBytes(part)
		}
		return holdsBytesIn(part, names)
	}
	switch value.Kind() {
	case reflect.Pointer, reflect.Interface:
		return holdsBytesIn(value.Elem(), names)
	case reflect.Map:
		for pair := value.MapRange(); pair.Next(); {
			if holds(pair.Key().String(), pair.Value()) {
				return true
			}
		}
	case reflect.Struct:
		for _, field := range infoOf(value.Type()).jsonFields {
			if part, err := value.FieldByIndexErr(field.index); err == nil && holds(field.name, part) {
				return true
			}
		}
	default:
		for index := range value.Len() {
			if holdsBytesIn(value.Index(index), names) {
				return true
			}
		}
	}
	return false
}

// holdsBytes reports whether encoding/json writes base64 for a part of a value, which has no cycle.
func holdsBytes(value reflect.Value) bool {
	if !value.IsValid() || !mayHoldBytes(value.Type()) {
		return false
	}
	switch value.Kind() {
	case reflect.Pointer, reflect.Interface:
		return holdsBytes(value.Elem())
	case reflect.Map:
		if value.Type() == untypedMap && value.CanInterface() {
			return untypedHoldsBytes(value.Interface())
		}
		for pair := value.MapRange(); pair.Next(); {
			if holdsBytes(pair.Value()) {
				return true
			}
		}
	case reflect.Struct:
		for _, field := range infoOf(value.Type()).jsonFields {
			if part, err := value.FieldByIndexErr(field.index); err == nil && holdsBytes(part) {
				return true
			}
		}
	default:
		if isByteSlice(value.Type()) {
			return value.Len() > 0
		}
		for index := range value.Len() {
			if holdsBytes(value.Index(index)) {
				return true
			}
		}
	}
	return false
}

var untypedMap = reflect.TypeFor[map[string]any]()

// untypedHoldsBytes spares the most common payloads the allocations of reflection.
func untypedHoldsBytes(value any) bool {
	pairs, isMap := value.(map[string]any)
	if !isMap {
		return holdsBytes(reflect.ValueOf(value))
	}
	for _, item := range pairs {
		if untypedHoldsBytes(item) {
			return true
		}
	}
	return false
}

var typesWithBytes sync.Map

func mayHoldBytes(of reflect.Type) bool {
	if isScalar(of.Kind()) {
		return false
	}
	known, isKnown := typesWithBytes.Load(of)
	if !isKnown {
		known = reachesBytes(of, map[reflect.Type]bool{})
		typesWithBytes.Store(of, known)
	}
	return known.(bool)
}

func reachesBytes(of reflect.Type, seen map[reflect.Type]bool) bool {
	if of.Kind() == reflect.Interface {
		return true
	}
	info := infoOf(of)
	if seen[of] || info.writesJSON || info.writesText {
		return false
	}
	seen[of] = true
	switch of.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return isByteSlice(of) || reachesBytes(of.Elem(), seen)
	}
	for _, field := range info.jsonFields {
		if reachesBytes(field.of, seen) {
			return true
		}
	}
	return false
}

func isByteSlice(of reflect.Type) bool {
	if of.Kind() != reflect.Slice || of.Elem().Kind() != reflect.Uint8 {
		return false
	}
	item := infoOf(of.Elem())
	return !item.writesJSON && !item.writesText
}
