package cronoq

import (
	"encoding/base64"
	"reflect"
	"slices"
	"sync"
)

// bytesSearch looks for bytes that a MarshalJSON has written as base64, as one that adds a key to its fields
// does. The method may as well hide them or write them as text, so only the payload can tell.
type bytesSearch struct {
	payload []byte
	written map[string]bool // The payload's strings that look like base64.
	seen    references
	// steps bounds the search: what a method leaves out, such as a link to a parent, may be far larger than the payload.
	steps int
}

// hasMarshalledBytes reports whether a value's JSON has the base64 of bytes inside a type with MarshalJSON.
func hasMarshalledBytes(value any, payload []byte) bool {
	search := bytesSearch{payload: payload, steps: 4 * len(payload)}
	return search.finds(reflect.ValueOf(value), outside)
}

// hasMovedBytes is the same for what MessagePack makes of a MarshalJSON's text, in which some bytes are binary again.
func hasMovedBytes(value reflect.Value, text []byte, kept any) bool {
	if !hasBinaryField(value.Type()) && !holdsInterface(value.Type()) {
		return false
	}
	var found leaves
	found.add(reflect.ValueOf(kept))
	search := bytesSearch{payload: text, written: setOf(found.texts), steps: 4 * len(text)}
	return len(found.texts) > 0 && search.finds(value, marshalled)
}

func setOf(texts []string) map[string]bool {
	set := make(map[string]bool, len(texts))
	for _, text := range texts {
		set[text] = true
	}
	return set
}

// searchPlace says where a part of a value is.
type searchPlace int

const (
	outside    searchPlace = iota
	marshalled             // In a type with MarshalJSON.
	hidden                 // There, in a field that encoding/json skips. An interface may be anything, such as a logger.
)

func (s *bytesSearch) finds(value reflect.Value, at searchPlace) bool {
	if s.steps--; s.steps < 0 || !value.IsValid() || isScalar(value.Kind()) {
		return false
	}
	if !hasBinaryField(value.Type()) && (at == hidden || !holdsInterface(value.Type())) {
		return false
	}
	info := infoOf(value.Type())
	if at == outside && info.writesJSON {
		at = marshalled
	}
	if at != outside {
		if s.seen == nil {
			s.seen = references{}
		}
		if s.seen.repeats(value) {
			return false
		}
		// The method's lock may be anywhere, and reading a map during a write ends the process. So the type decides.
		if value.Kind() == reflect.Map || info.hasLock {
			return hasBinaryField(value.Type()) && len(s.strings()) > 0
		}
	}
	switch kind := value.Kind(); {
	case kind == reflect.Pointer, kind == reflect.Interface:
		return s.finds(value.Elem(), at)
	case isBinary(value.Type()):
		return at != outside && s.isWritten(value.Bytes())
	case kind == reflect.Struct && at != outside:
		for field, part := range value.Fields() {
			isHidden := (!field.IsExported() && !field.Anonymous) || field.Tag.Get("json") == "-"
			if (isHidden && s.finds(part, hidden)) || (!isHidden && s.finds(part, at)) {
				return true
			}
		}
	case kind == reflect.Struct:
		return slices.ContainsFunc(info.jsonFields, func(field jsonField) bool {
			part, err := value.FieldByIndexErr(field.index)
			return err == nil && s.finds(part, at)
		})
	case value.Type() == untypedMap && value.CanInterface(): // Spares the allocations of reflection.
		for _, item := range value.Interface().(map[string]any) {
			if s.finds(reflect.ValueOf(item), at) {
				return true
			}
		}
	case kind == reflect.Map:
		for pair := value.MapRange(); pair.Next(); {
			if s.finds(pair.Value(), at) {
				return true
			}
		}
	default:
		for index := 0; index < value.Len() && s.steps > 0; index++ {
			if s.finds(value.Index(index), at) {
				return true
			}
		}
	}
	return false
}

func (s *bytesSearch) strings() map[string]bool {
	if s.written == nil {
		var found leaves
		found.addJSON(s.payload)
		s.written = setOf(found.texts)
	}
	return s.written
}

func (s *bytesSearch) isWritten(data []byte) bool {
	return len(data) < len(s.payload) && s.strings()[base64.StdEncoding.EncodeToString(data)]
}

var holdsInterface = holdsPart(func(of reflect.Type) bool { return of.Kind() == reflect.Interface })

var binaryFieldByType sync.Map

// hasBinaryField reports whether a type has bytes at any depth, also in the hidden fields of a union.
func hasBinaryField(of reflect.Type) bool {
	found, isCached := binaryFieldByType.Load(of)
	if !isCached {
		found = findBinaryField(of, map[reflect.Type]bool{})
		binaryFieldByType.Store(of, found)
	}
	return found.(bool)
}

func findBinaryField(of reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[of] {
		return false
	}
	seen[of] = true
	switch of.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return isBinary(of) || findBinaryField(of.Elem(), seen)
	case reflect.Struct:
		for field := range of.Fields() {
			if findBinaryField(field.Type, seen) {
				return true
			}
		}
	}
	return false
}

// hasLock reports whether a struct has a mutex, without which its fields must not be read.
func hasLock(of reflect.Type) bool {
	for field := range of.Fields() {
		if field.Type.Implements(lockerInterface) || reflect.PointerTo(field.Type).Implements(lockerInterface) {
			return true
		}
	}
	return false
}

var lockerInterface = reflect.TypeFor[sync.Locker]()
