package cronoq

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"strings"
	"testing"
)

func TestJSONCodec_MarksTextBesideBytes(t *testing.T) {
	data := []byte{0, 255}
	var many []any
	for size := 1; size < 100; size++ {
		many = append(many, strings.Repeat("abcd", size), bytes.Repeat([]byte{255}, 3*size))
	}
	for _, each := range []struct {
		value any
		mark  string
	}{
		{[]any{make([]byte, 6), "abcd", data, "abcd", "", "éé", "abc"}, ";strings=0+1+1+1"},
		{map[string]any{"keys": data, "text": "abcd", "more": `z"<\`}, ";strings=0+1+1"},
		{[]any{slog.LevelInfo, make([]byte, 6)}, ";strings=1+1"},
		{[]any{data, "a bc", "AP8=", json.RawMessage(`"YWJj"`)}, ""},
		{many, ";strings=0" + strings.Repeat("+1", 22) + "+176"},
	} {
		if _, got, err := (JSONCodec{}).Encode(each.value); err != nil || got != base64Type+each.mark {
			t.Errorf("got %q, %v; want %q", got, err, each.mark)
		}
	}
}

func TestCodecs_DoNotDecodeTextBesideBytesUnnoticed(t *testing.T) {
	const marks = ";bytes=base64;strings=0+1+1"
	var asBytes struct{ Text, Data []byte }
	var asSent struct {
		Text string
		Data []byte
	}
	payload := []byte(`{"Text" : "abcd", "Data": "AP8="}`)
	if !isDoubted(t, JSONCodec{}, payload, jsonType+marks, &asBytes) {
		t.Errorf("no warning for %q", asBytes.Text)
	}
	if isDoubted(t, JSONCodec{}, payload, jsonType+marks, &asSent) ||
		isDoubted(t, JSONCodec{}, payload, jsonType+marks+"+1", &asBytes) {
		t.Error("a warning for the sender's type, or for the counts of another payload")
	}
	type node struct {
		Data   []byte
		Parent *node
	}
	var root node
	root.Parent = &root
	if isDoubted(t, JSONCodec{}, payload, jsonType+marks, &root) {
		t.Error("a warning for a value with a cycle")
	}
	payload, _, _ = MsgpackCodec{}.Encode(map[string]string{"Text": "abcd", "Data": "AP8="})
	err := MsgpackCodec{Strict: true}.Decode(payload, msgpackType+marks, &asBytes)
	if err != nil || string(asBytes.Text) != "abcd" || string(asBytes.Data) != "\x00\xff" {
		t.Errorf("got %q, %v", asBytes, err)
	}
}

func TestJSONCodec_AcceptsTextThatSpellsTheBytesOfAList(t *testing.T) {
	const marked = jsonType + ";bytes=base64;strings=1+1"
	var into struct {
		Label, Image []byte
		Text         string
	}
	if isDoubted(t, JSONCodec{}, []byte(`{"Label":"/+8AAQ==","Image":[0,1,2],"Text":"AAEC"}`), marked, &into) {
		t.Error("a warning for text that stays a string")
	}
	if !isDoubted(t, JSONCodec{}, []byte(`{"Label":"/+8AAQ==","Image":"AAEC","Text":"AAEC"}`), marked, &into) {
		t.Error("no warning for the copy that is decoded")
	}
}
