package cronoq

import (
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

// Definitions that are generated from a Go worker's declaration keep the three states.
func TestATaggedFieldIsDeclared(t *testing.T) {
	text, err := schemaText(reflect.TypeFor[keptNulls]())
	if err != nil || strings.Count(*text, `"x-cronoq-null-differs":true`) != 1 {
		t.Error(*text, err)
	}
}
