package cronoq

import (
	"encoding/json"
	"net/netip"
	"net/url"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/google/jsonschema-go/jsonschema"
)

type speed string

func (speed) Enum() []any { return []any{"slow", "fast"} }

type Stamp struct {
	By string `json:"by"`
}

type paged[T any] struct{ Items []T }

type parcel struct {
	*Stamp
	ID      int64           `json:"id" jsonschema:"The order."`
	At      time.Time       `json:"at"`
	Speed   speed           `json:"speed"`
	Label   []byte          `json:"label,omitempty"`
	Inside  *parcel         `json:"inside"`
	Counts  map[int]string  `json:"counts"`
	Quoted  int             `json:"quoted,string"`
	Address netip.Addr      `json:"address"`
	Raw     json.RawMessage `json:"raw"`
	Page    paged[Stamp]    `json:"page"`
	Hidden  chan int        `json:"-"`
}

func TestSchema_DescribesWhatTheCodecWrites(t *testing.T) {
	text, err := schemaText(reflect.TypeFor[parcel]())
	if err != nil {
		t.Fatal(err)
	}
	const want = `{"$ref": "#/$defs/parcel", "$defs": {
		"parcel": {"type": "object", "properties": {
			"by": {"type": "string"},
			"id": {"type": "integer", "format": "int64", "description": "The order."},
			"at": {"type": "string", "format": "date-time"},
			"speed": {"$ref": "#/$defs/speed"},
			"label": {"type": "string", "contentEncoding": "base64"},
			"inside": {"default": null, "anyOf": [{"$ref": "#/$defs/parcel"}, {"type": "null"}]},
			"counts": {"type": "object", "additionalProperties": {"type": "string"}},
			"quoted": {"type": "string"}, "address": {"type": "string"}, "raw": true,
			"page": {"$ref": "#/$defs/pagedStamp"}},
			"required": ["id", "at", "speed", "counts", "quoted", "address", "raw", "page"]},
		"speed": {"enum": ["slow", "fast"]},
		"pagedStamp": {"type": "object", "required": ["Items"],
			"properties": {"Items": {"type": "array", "items": {"$ref": "#/$defs/Stamp"}}}},
		"Stamp": {"type": "object", "properties": {"by": {"type": "string"}}, "required": ["by"]}}}`
	if !reflect.DeepEqual(parsed[any](t, *text), parsed[any](t, want)) {
		t.Errorf("got %s", *text)
	}
	resolved, err := parsed[*jsonschema.Schema](t, *text).Resolve(nil)
	if err != nil {
		t.Fatal(err)
	}
	payload, _, err := encodeJSON(parcel{Speed: "slow", Inside: &parcel{Speed: "fast", Label: []byte{1}}})
	if err := or(err, resolved.Validate(parsed[any](t, string(payload)))); err != nil {
		t.Error(err)
	}
}

func TestSchema_OfNothingAndOfAnything(t *testing.T) {
	if text, _ := schemaText(reflect.TypeFor[struct{}]()); *text != `{"type":"null"}` {
		t.Errorf("struct{}: got %s", *text)
	}
	for _, of := range []reflect.Type{reflect.TypeFor[any](), reflect.TypeFor[*json.RawMessage](), reflect.TypeFor[func()]()} {
		if text, err := schemaText(of); text == nil || *text != "{}" || err != nil {
			t.Errorf("%s: got %v, %v", of, text, err)
		}
	}
}

type Carrier string

func (Carrier) Enum() []any { return []any{"post"} }

func TestSchema_OfAStructThatEmbedsAnEnum(t *testing.T) {
	text, err := schemaText(reflect.TypeFor[struct{ *Carrier }]())
	if err != nil {
		t.Fatal(err)
	}
	if schema := parsed[*jsonschema.Schema](t, *text); schema.Properties["Carrier"] == nil {
		t.Errorf("got %s", *text)
	}
}

func parsed[T any](t *testing.T, text string) (value T) {
	t.Helper()
	if err := json.Unmarshal([]byte(text), &value); err != nil {
		t.Fatal(err)
	}
	return value
}

// TestSchema_OfTypesThatAPlainReaderWouldChange covers named bytes and exact numbers.
func TestSchema_OfTypesThatAPlainReaderWouldChange(t *testing.T) {
	type pdf []byte
	const data = `{"type":"string","contentEncoding":"base64"}`
	for of, want := range map[reflect.Type]string{
		reflect.TypeFor[[]byte]():      data,
		reflect.TypeFor[pdf]():         `{"anyOf":[{"$ref":"#/$defs/pdf"},{"type":"null"}],"$defs":{"pdf":` + data + `}}`,
		reflect.TypeFor[json.Number](): `{"type":["integer","number"]}`,
	} {
		text, err := schemaText(of)
		if err != nil {
			t.Fatal(err)
		}
		if !reflect.DeepEqual(parsed[any](t, *text), parsed[any](t, want)) {
			t.Errorf("%s: got %s", of, *text)
		}
	}
}

// A result's schema must not promise fields that the worker's codec does not write.
func TestSchema_OfAResultFollowsTheCodec(t *testing.T) {
	type proof struct {
		Link  *url.URL
		Pages int `json:"pages" msgpack:"p"`
	}
	kinds := []AnyKind{NewKind[proof, proof]("proof")}
	asJSON := newDeclarations(kinds, WorkerOptions{Codec: JSONCodec{}}).messages[0]
	packed := newDeclarations(kinds, WorkerOptions{Codec: TransformingCodec{Inner: &MsgpackCodec{}}}).messages[0]
	if want := asJSON.GetPayloadSchema(); asJSON.GetResultSchema() != want || packed.GetPayloadSchema() != want {
		t.Errorf("got %v and %v", asJSON, packed)
	}
	if got := packed.GetResultSchema(); !strings.Contains(got, `{"Link":{"default":null},"p":{"type":"integer"}}`) {
		t.Errorf("got %s", got)
	}
	if text, _ := writtenSchemaText(reflect.TypeFor[*url.URL](), MsgpackCodec{}); text == nil || *text != "{}" {
		t.Error("a stored schema would not be replaced")
	}
}

type generatedBytes []byte

func (generatedBytes) MarshalJSON() ([]byte, error) { return []byte("[]"), nil }

func (generatedBytes) CronoqByteList() {}

// A definition that reuses generated types declares their bytes as such.
func TestSchema_OfAGeneratedByteList(t *testing.T) {
	const want = `{"type":"array","items":{"type":"integer","format":"uint8","minimum":0,"maximum":255}}`
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}} {
		text, err := writtenSchemaText(reflect.TypeFor[[]generatedBytes](), codec)
		if err != nil {
			t.Fatal(err)
		}
		if !reflect.DeepEqual(parsed[map[string]any](t, *text)["items"], parsed[any](t, want)) {
			t.Errorf("%T: got %s", codec, *text)
		}
	}
}
