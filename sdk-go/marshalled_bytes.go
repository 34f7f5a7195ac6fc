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
	return search.finds(reflect.ValueOf(value), false)
}

// hasMovedBytes is the same for what MessagePack makes of a MarshalJSON's text, in which some bytes are binary again.
func hasMovedBytes(value reflect.Value, text []byte, kept any) bool {
	if !mayWriteBytes(value.Type()) {
		return false
	}
	var found leaves
	found.add(reflect.ValueOf(kept))
	search := bytesSearch{payload: text, written: setOf(found.texts), steps: 4 * len(text)}
	return len(found.texts) > 0 && search.finds(value, true)
}

func setOf(texts []string) map[string]bool {
	set := make(map[string]bool, len(texts))
	for _, text := range texts {
		set[text] = true
	}
	return set
}

func (s *bytesSearch) finds(value reflect.Value, isMarshalled bool) bool {
	if s.steps--; s.steps < 0 || !value.IsValid() || isScalar(value.Kind()) || !mayWriteBytes(value.Type()) {
		return false
	}
	info := infoOf(value.Type())
	if isMarshalled = isMarshalled || info.writesJSON; isMarshalled {
		if s.seen == nil {
			s.seen = references{}
		}
		if s.seen.repeats(value) {
			return false
		}
		// The method's lock may be anywhere, and reading a map during a write ends the process.
		if value.Kind() == reflect.Map || info.hasLock {
			return holdsBinary(value.Type()) && len(s.strings()) > 0
		}
		if value.Kind() == reflect.Struct && hidesBytes(value.Type()) && len(s.strings()) > 0 {
			return true
		}
	}
	switch kind := value.Kind(); {
	case kind == reflect.Pointer, kind == reflect.Interface:
		return s.finds(value.Elem(), isMarshalled)
	case isBinary(value.Type()):
		return isMarshalled && s.isWritten(value.Bytes())
	case kind == reflect.Struct:
		return slices.ContainsFunc(info.jsonFields, func(field jsonField) bool {
			part, err := value.FieldByIndexErr(field.index)
			return err == nil && s.finds(part, isMarshalled)
		})
	case value.Type() == untypedMap && value.CanInterface(): // Spares the allocations of reflection.
		for _, item := range value.Interface().(map[string]any) {
			if s.finds(reflect.ValueOf(item), isMarshalled) {
				return true
			}
		}
	case kind == reflect.Map:
		for pair := value.MapRange(); pair.Next(); {
			if s.finds(pair.Value(), isMarshalled) {
				return true
			}
		}
	default:
		for index := 0; index < value.Len() && s.steps > 0; index++ {
			if s.finds(value.Index(index), isMarshalled) {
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

var mayWriteBytes = holdsPart(func(of reflect.Type) bool {
	return isUntypedPart(of) || isBinary(of) || (of.Kind() == reflect.Struct && infoOf(of).writesJSON && hidesBytes(of))
})

var hiddenBytesByType sync.Map

// hidesBytes reports whether a struct has bytes in a field that only its MarshalJSON can write, as a union has
// its variants. Such a field is not read, so any string that looks like base64 may be those bytes.
func hidesBytes(of reflect.Type) bool {
	if known, isKnown := hiddenBytesByType.Load(of); isKnown {
		return known.(bool)
	}
	isFound := false
	for field := range of.Fields() {
		isHidden := !field.IsExported() || field.Tag.Get("json") == "-"
		isFound = isFound || (isHidden && holdsBinary(field.Type))
	}
	hiddenBytesByType.Store(of, isFound)
	return isFound
}

var holdsBinary = holdsPart(isBinary)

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
