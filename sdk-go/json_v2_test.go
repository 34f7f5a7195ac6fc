//go:build goexperiment.jsonv2

package cronoq

import (
	"encoding/json"
	"encoding/json/jsontext"
	"reflect"
	"strings"
	"testing"
)

// streamedLevel has only the methods of encoding/json/v2.
type streamedLevel int

func (l streamedLevel) MarshalJSONTo(to *jsontext.Encoder) error {
	return to.WriteToken(jsontext.String(strings.Repeat("+", int(l))))
}

func (l *streamedLevel) UnmarshalJSONFrom(from *jsontext.Decoder) error {
	token, err := from.ReadToken()
	if *l = 0; err == nil && token.Kind() == '"' {
		*l = streamedLevel(len(token.String()))
	}
	return err
}

type appendedName struct{ name string }

func (n appendedName) AppendText(to []byte) ([]byte, error) { return append(to, n.name...), nil }

func (n *appendedName) UnmarshalText(text []byte) error {
	n.name = string(text)
	return nil
}

func TestBothCodecsCallTheMethodsOfVersion2(t *testing.T) {
	type record struct {
		Level streamedLevel
		Name  appendedName
	}
	sent := record{2, appendedName{"ann"}}
	for _, codec := range []Codec{JSONCodec{Strict: true}, MsgpackCodec{Strict: true}} {
		payload, contentType, err := codec.Encode(sent)
		var plain map[string]any
		var read record
		err = or(err, or(codec.Decode(payload, contentType, &plain), codec.Decode(payload, contentType, &read)))
		if want := (map[string]any{"Level": "++", "Name": "ann"}); err != nil || !reflect.DeepEqual(plain, want) || read != sent {
			t.Errorf("%T: got %v and %v, %v", codec, plain, read, err)
		}
	}
}

type validated struct {
	Amount int `json:"amount" msgpack:"a"`
}

func (v *validated) UnmarshalJSON(text []byte) error {
	type plain validated
	return json.Unmarshal(text, (*plain)(v))
}

func TestMsgpackTagsCountBesideAJSONReader(t *testing.T) {
	var read []validated
	payload, contentType, err := MsgpackCodec{}.Encode([]validated{{3}})
	if err = or(err, MsgpackCodec{}.Decode(payload, contentType, &read)); err != nil || read[0].Amount != 3 {
		t.Errorf("got %v, %v", read, err)
	}
}

type Amount struct {
	N int `json:"amount" msgpack:"a"`
}

type namedEmbedding struct {
	Amount `msgpack:"t"`
}

func (e *namedEmbedding) UnmarshalJSON(text []byte) error { return json.Unmarshal(text, &e.Amount) }

// Up to 0.5.1, the embedded struct was inlined.
func TestAStoredEmbeddingIsReadBesideAJSONReader(t *testing.T) {
	var read namedEmbedding
	if err := (MsgpackCodec{}).Decode([]byte("\x81\xa1a\x03"), msgpackType, &read); err != nil || read.N != 3 {
		t.Errorf("got %v, %v", read, err)
	}
}

func TestAnEmbeddedNumberHidesNoFieldSilently(t *testing.T) {
	type weight struct {
		json.Number
		Unit string
	}
	if _, _, err := (MsgpackCodec{Strict: true}).Encode(weight{"5", "kg"}); err == nil {
		t.Error("the unit was dropped")
	}
}

func TestUnmarshalJSONFromReadsNull(t *testing.T) {
	level := streamedLevel(1)
	if err := (JSONCodec{}).Decode([]byte("null"), jsonType, &level); err != nil || level != 0 {
		t.Errorf("got %d, %v", level, err)
	}
}

// Up to 0.5.1, MessagePack had the underlying value.
func TestAStoredValueWithTheMethodsOfVersion2StaysReadable(t *testing.T) {
	var level streamedLevel
	if err := (MsgpackCodec{}).Decode([]byte{3}, msgpackType, &level); err != nil || level != 3 {
		t.Errorf("got %d, %v", level, err)
	}
}

func TestStrictJSONRefusesANameThatTheDecoderWouldNotMatch(t *testing.T) {
	var exact struct {
		ID int `json:"id,case:strict"`
	}
	if err := (JSONCodec{Strict: true}).Decode([]byte(`{"ID":5}`), jsonType, &exact); err == nil {
		t.Error("a name in another case was accepted")
	}
}
