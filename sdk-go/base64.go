package cronoq

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"reflect"
)

var errKeptBase64 = errors.New("bytes would get the letters of a string that may be base64; " +
	"send bytes, or use a string here")

// pydantic can write base64 in the URL-safe alphabet, which encoding/json refuses.

// urlSafe is then the parameter "bytes". Only the sender can tell that alphabet from a UUID or a slug.
const urlSafe = "base64url"

func isBase64(bytesForm string) bool { return bytesForm == "base64" || bytesForm == urlSafe }

func fromBase64(text, bytesForm string) ([]byte, error) {
	if data, err := base64.StdEncoding.DecodeString(text); err == nil || bytesForm != urlSafe {
		return data, err
	}
	return base64.URLEncoding.DecodeString(text)
}

// decodeURLSafeJSON decodes JSON whose bytes are in either alphabet, with the errors of decodeJSON.
func decodeURLSafeJSON(payload []byte, into any) error {
	standard := func(entersReaders bool) func() []byte {
		return func() []byte {
			var value any
			decoder := json.NewDecoder(bytes.NewReader(payload))
			decoder.UseNumber()
			if !json.Valid(payload) || decoder.Decode(&value) != nil {
				return payload
			}
			text, _ := marshalJSON(withBytes(value, reflect.TypeOf(into), entersReaders)) // It was JSON.
			return text
		}
	}
	// An UnmarshalJSON may want the alphabet that was sent.
	return readAnyForm(into, decodeJSON, payload, standard(false), standard(true))
}

// withBytes decodes, in place, the strings of an untyped value that a type reads as bytes. With entersReaders, it
// assumes that an UnmarshalJSON reads the type's fields or items under their own names.
func withBytes(value any, of reflect.Type, entersReaders bool) any {
	kind, info := of.Kind(), infoOf(of)
	if (info.readsJSON || info.readsText) && (!entersReaders || isByteSlice(of)) {
		return value
	}
	if kind == reflect.Pointer {
		return withBytes(value, of.Elem(), entersReaders)
	}
	switch value := value.(type) {
	case string:
		if data, err := fromBase64(value, urlSafe); err == nil && isByteSlice(of) {
			return data
		}
	case []any:
		if kind == reflect.Slice || kind == reflect.Array {
			for index, item := range value {
				value[index] = withBytes(item, of.Elem(), entersReaders)
			}
		}
	case map[string]any:
		for key, item := range value {
			if kind == reflect.Map {
				value[key] = withBytes(item, of.Elem(), entersReaders)
			} else if index := findField(info.jsonFields, key); index >= 0 {
				value[key] = withBytes(item, info.jsonFields[index].of, entersReaders)
			}
		}
	}
	return value
}
