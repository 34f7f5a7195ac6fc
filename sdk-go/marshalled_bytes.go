package cronoq

import (
	"encoding/base64"
	"encoding/json"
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
	// hasUnread is set for bytes that must not be read, since other goroutines may change them: those in a hidden
	// field, as a union has its variants, in a map, or beside a mutex.
	hasUnread bool
	// steps bounds the search: what a method leaves out, such as a link to a parent, may be far larger than the payload.
	steps int
}

// hasMarshalledBytes reports whether a value's JSON has the base64 of bytes inside a type with MarshalJSON.
func hasMarshalledBytes(value any, payload []byte) bool {
	search := bytesSearch{payload: payload, steps: 4 * len(payload)}
	return search.finds(reflect.ValueOf(value), false) || search.mayHaveUnread()
}

// hasMovedBytes is the same for what MessagePack makes of a MarshalJSON's text, in which some bytes are binary again.
func hasMovedBytes(value reflect.Value, text []byte, kept any) bool {
	if !hasBinaryField(value.Type()) && !holdsInterface(value.Type()) {
		return false
	}
	var found leaves
	found.add(reflect.ValueOf(kept))
	search := bytesSearch{payload: text, written: setOf(found.texts), steps: 4 * len(text)}
	return len(found.texts) > 0 && (search.finds(value, true) || search.mayHaveUnread())
}

func setOf(texts []string) map[string]bool {
	set := make(map[string]bool, len(texts))
	for _, text := range texts {
		set[text] = true
	}
	return set
}

func (s *bytesSearch) finds(value reflect.Value, isMarshalled bool) bool {
	if s.steps--; s.steps < 0 || !value.IsValid() || isScalar(value.Kind()) ||
		!(hasBinaryField(value.Type()) || holdsInterface(value.Type())) {
		return false
	}
	info := infoOf(value.Type())
	if info.writesText && !info.writesJSON && value.Kind() != reflect.Interface {
		return false // Its fields are not written, and may have cycles or need a lock.
	}
	if isMarshalled = isMarshalled || info.writesJSON; isMarshalled {
		if s.seen == nil {
			s.seen = references{}
		}
		if s.seen.repeats(value) {
			return false
		}
		if value.Kind() == reflect.Map || info.hasLock {
			s.hasUnread = s.hasUnread || hasBinaryField(value.Type())
			return false
		}
	}
	switch kind := value.Kind(); {
	case kind == reflect.Pointer, kind == reflect.Interface:
		return s.finds(value.Elem(), isMarshalled)
	case isBinary(value.Type()):
		return isMarshalled && s.isWritten(value.Bytes())
	case kind == reflect.Struct:
		s.hasUnread = s.hasUnread || (isMarshalled && info.hidesBytes)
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

// mayHaveUnread reports whether the payload has a string that may be the base64 of bytes that were not read.
func (s *bytesSearch) mayHaveUnread() bool { return s.hasUnread && len(s.strings()) > 0 }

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
		return (of.Kind() == reflect.Slice && of.Elem().Kind() == reflect.Uint8 && of != reflect.TypeFor[json.RawMessage]()) ||
			findBinaryField(of.Elem(), seen)
	case reflect.Struct:
		for field := range of.Fields() {
			if findBinaryField(field.Type, seen) {
				return true
			}
		}
	}
	return false
}

// hidesBytes reports whether a struct has bytes in a field that encoding/json skips.
func hidesBytes(of reflect.Type) bool {
	for field := range of.Fields() {
		isHidden := (!field.IsExported() && !field.Anonymous) || field.Tag.Get("json") == "-"
		if isHidden && hasBinaryField(field.Type) {
			return true
		}
	}
	return false
}

// hasLock reports whether a struct has a mutex, without which its fields must not be read.
func hasLock(of reflect.Type) bool {
	for _, field := range reflect.VisibleFields(of) {
		if field.Type.Implements(lockerInterface) || reflect.PointerTo(field.Type).Implements(lockerInterface) {
			return true
		}
	}
	return false
}

var lockerInterface = reflect.TypeFor[sync.Locker]()
