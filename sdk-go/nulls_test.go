package cronoq

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"
)

type keptNulls struct {
	Limit **int                `json:"limit,omitzero" cronoq:"keepnull"`
	Plain **int                `json:"plain,omitzero"`
	Next  *keptNulls           `json:"next,omitzero"`
	List  []keptNulls          `json:"list,omitzero"`
	Named map[string]keptNulls `json:"named,omitzero"`
	ByID  map[int]keptNulls    `json:"by_id,omitzero"`
}

// A null that is passed on as a missing field would become its reader's default.
func TestATaggedFieldTellsNullFromMissing(t *testing.T) {
	null := keptNulls{Limit: new(*int)}
	want := keptNulls{
		Limit: null.Limit, Next: &null, List: []keptNulls{{}, null, {Limit: new(new(0))}},
		Named: map[string]keptNulls{"a": null, "b": {}}, ByID: map[int]keptNulls{7: null},
	}
	sent := want
	sent.Plain = null.Limit // Without the tag, it is read as in encoding/json.
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}, JSONCodec{Strict: true}, MsgpackCodec{Strict: true}} {
		var got keptNulls
		payload, contentType, err := codec.Encode(sent)
		if err = or(err, codec.Decode(payload, contentType, &got)); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%#v read %+v, %v", codec, got, err)
		}
	}
}

// These are what the generator writes for a field of any type, and for a union.
func TestUntypedFieldsKeepNull(t *testing.T) {
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}} {
		for _, want := range []map[string]any{{}, {"any": nil, "raw": nil}, {"any": "a", "raw": "b"}} {
			var held struct {
				Any **any           `json:"any,omitzero" cronoq:"keepnull"`
				Raw json.RawMessage `json:"raw,omitzero"`
			}
			var got map[string]any
			for _, step := range [][2]any{{want, &held}, {&held, &got}} {
				payload, contentType, err := codec.Encode(step[0])
				if err = or(err, codec.Decode(payload, contentType, step[1])); err != nil {
					t.Fatal(err)
				}
			}
			if !reflect.DeepEqual(got, want) {
				t.Errorf("%#v passed %v on as %v", codec, want, got)
			}
		}
	}
}

// Definitions that are generated from a Go worker's declaration keep the three states.
func TestATaggedFieldIsDeclared(t *testing.T) {
	text, err := schemaText(reflect.TypeFor[keptNulls]())
	if err != nil || strings.Contains(*text, `"limit":{"default"`) || !strings.Contains(*text, `"plain":{"default":null`) {
		t.Error(*text, err)
	}
}
