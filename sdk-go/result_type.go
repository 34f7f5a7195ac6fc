package cronoq

import (
	"encoding"
	"fmt"
	"reflect"
	"strings"
	"sync"

	"github.com/vmihailenco/msgpack/v5"
)

// Finds result types that the built-in codecs cannot decode, before a step or subtask has its effect.

type decodableKey struct {
	of     reflect.Type
	isJSON bool
}

var undecodableParts sync.Map // decodableKey to reflect.Type, or nil.

// checkDecodable fails for a type whose values cannot be read back. It accepts any type for a codec
// that it does not know.
func checkDecodable(codec Codec, of reflect.Type) error {
	key := decodableKey{of: of}
	switch codec := codec.(type) {
	case TransformingCodec:
		return checkDecodable(codec.inner(), of)
	case JSONCodec:
		key.isJSON = true
	case MsgpackCodec:
	default:
		return nil
	}
	part, isKnown := undecodableParts.Load(key)
	if !isKnown {
		part = undecodablePart(of, key.isJSON, map[reflect.Type]bool{})
		undecodableParts.Store(key, part)
	}
	if part != nil {
		return fmt.Errorf("its result type %s is not decodable: no codec can make a %s; use a concrete data type", of, part)
	}
	return nil
}

func undecodablePart(of reflect.Type, isJSON bool, seen map[reflect.Type]bool) reflect.Type {
	if seen[of] || (of.Kind() != reflect.Interface && decodesItself(of, isJSON)) {
		return nil
	}
	seen[of] = true
	switch of.Kind() {
	case reflect.Chan, reflect.Func, reflect.Complex64, reflect.Complex128, reflect.UnsafePointer:
		return of
	case reflect.Interface:
		if of.NumMethod() > 0 && (isJSON || of != reflect.TypeFor[error]()) {
			return of
		}
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return undecodablePart(of.Elem(), isJSON, seen)
	case reflect.Struct:
		for field := range of.Fields() {
			// A field that may be nil is decodable while it is, as an unset Err field is.
			if !field.IsExported() || mayOmit(field.Tag) || isNullable(field.Type.Kind()) {
				continue
			}
			if part := undecodablePart(field.Type, isJSON, seen); part != nil {
				return part
			}
		}
	}
	return nil
}

func mayOmit(tag reflect.StructTag) bool {
	options := tag.Get("json") + "," + tag.Get("msgpack")
	return tag.Get("json") == "-" || tag.Get("msgpack") == "-" || strings.Contains(options, ",omit")
}

func decodesItself(of reflect.Type, isJSON bool) bool {
	if isJSON {
		return readsOwnJSON(of) || implements[encoding.TextUnmarshaler](of)
	}
	return implements[msgpack.CustomDecoder](of) || implements[msgpack.Unmarshaler](of) ||
		implements[encoding.BinaryUnmarshaler](of) || implements[encoding.TextUnmarshaler](of)
}
