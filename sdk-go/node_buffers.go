package cronoq

import (
	"encoding/json"
	"reflect"
	"regexp"
)

// nodeBuffer matches what JavaScript writes for a Buffer. Quotes inside a string are escaped, so it
// cannot match there.
var nodeBuffer = regexp.MustCompile(`\{"type":"Buffer","data":(\[[0-9,]*\])\}`)

// withBuffersAsLists rewrites Buffers as lists of numbers, which encoding/json reads into bytes. It
// leaves those that the type takes as they are: in an interface or a json.RawMessage.
func withBuffersAsLists(payload json.RawMessage, of reflect.Type) json.RawMessage {
	for of.Kind() == reflect.Pointer {
		of = of.Elem()
	}
	if of.Kind() == reflect.Interface || of == reflect.TypeFor[json.RawMessage]() || !nodeBuffer.Match(payload) {
		return payload
	}
	var members map[string]json.RawMessage
	var items []json.RawMessage
	switch kind := of.Kind(); {
	case infoOf(of).readsJSON:
	case kind == reflect.Struct && json.Unmarshal(payload, &members) == nil:
		fields := infoOf(of).jsonFields
		for key, member := range members {
			if index := findField(fields, key); index >= 0 {
				members[key] = withBuffersAsLists(member, fields[index].of)
			}
		}
		return rewritten(members)
	case kind == reflect.Map && json.Unmarshal(payload, &members) == nil:
		for key, member := range members {
			members[key] = withBuffersAsLists(member, of.Elem())
		}
		return rewritten(members)
	case (kind == reflect.Slice || kind == reflect.Array) && json.Unmarshal(payload, &items) == nil:
		for index, item := range items {
			items[index] = withBuffersAsLists(item, of.Elem())
		}
		return rewritten(items)
	}
	return nodeBuffer.ReplaceAll(payload, []byte("$1"))
}

func rewritten(parts any) json.RawMessage {
	payload, _ := marshalJSON(parts) // They were read as valid JSON.
	return payload
}
