package cronoq

import (
	"encoding/json"
	"errors"
	stdlog "log"
	"log/slog"
	"net"
	"reflect"
	"strings"
	"testing"
)

// isDoubted reports whether a decoding warns, and requires that it succeeds and warns only once.
func isDoubted(t *testing.T, codec Codec, payload []byte, contentType string, into any) bool {
	t.Helper()
	var log strings.Builder
	// Restoring the default logger does not restore the log package.
	defer stdlog.SetFlags(stdlog.Flags())
	defer stdlog.SetOutput(stdlog.Writer())
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	misreadings.Lock()
	clear(misreadings.logged)
	misreadings.Unlock()
	for range 2 {
		if err := codec.Decode(payload, contentType, into); err != nil {
			t.Errorf("%s into %T: %v", contentType, into, err)
		}
	}
	count := strings.Count(log.String(), "may be misread")
	if count > 1 {
		t.Errorf("%s into %T: %d warnings", contentType, into, count)
	}
	return count > 0
}

func TestStrict_RefusesWhatIsOtherwiseAWarning(t *testing.T) {
	var note struct{ Body []byte }
	payload := []byte(`{"Body":"AP8="}`)
	if !isDoubted(t, JSONCodec{}, payload, jsonType+";text=Body", &note) || string(note.Body) != "\x00\xff" {
		t.Errorf("got %q, or no warning, for base64 that the sender wrote by hand", note.Body)
	}
	strict := JSONCodec{Strict: true}
	for _, err := range []error{
		strict.Decode(payload, jsonType+";text=Body", &note),
		strict.Decode([]byte("{}"), jsonType+";omitted=Body", &note),
		strict.Decode([]byte{10}, msgpackType+";form=plain", new(dollars)),
		strict.Decode([]byte("\xc4\x04Jos\xe9"), msgpackType+";form=plain", new(string)),
	} {
		if !errors.Is(err, ErrPayload) {
			t.Errorf("got %v", err)
		}
	}
}

func TestDecode_WarnsOfZeroForADefaultThatTheSenderOmitted(t *testing.T) {
	type order struct {
		SKU      string
		Quantity int
		Tip      *int
	}
	payload := []byte(`{"sku":"a"}`)
	for omitted, isWarned := range map[string]bool{"quantity": true, "tip+quantity": true, "*": true, "tip": false, "other": false} {
		for _, into := range []any{new(order), new(*order)} {
			if isDoubted(t, JSONCodec{}, payload, jsonType+";omitted="+omitted, into) != isWarned {
				t.Errorf("%s: want a warning: %v", omitted, isWarned)
			}
		}
	}
	if isDoubted(t, JSONCodec{}, payload, jsonType+";omitted=quantity", &order{Quantity: 1}) {
		t.Error("warned of the reader's own default")
	}
}

type selfDecoding struct{ Quantity int }

func (*selfDecoding) UnmarshalJSON([]byte) error { return nil }

type nullInt struct{ Valid bool }

func (*nullInt) UnmarshalJSON([]byte) error { return nil }

func TestDecode_TakesAnOmittedDefaultForAnOptionalField(t *testing.T) {
	type Embedded struct{ Quantity int }
	for _, into := range []any{
		new(struct{ Quantity *int }),
		new(struct{ Quantity any }),
		new(struct{ Quantity nullInt }),
		new(struct{ *Embedded }),
		new(selfDecoding),
		new(map[string]int),
		new(struct {
			Count    int
			Quantity int `json:"quantity,omitempty"`
		}),
		new(struct {
			Quantity int `json:"quantity,omitzero"`
		}),
	} {
		for _, omitted := range []string{"quantity", ".quantity", "*"} {
			if isDoubted(t, JSONCodec{}, []byte(`{"count":0}`), jsonType+";omitted="+omitted, into) {
				t.Errorf("%s into %T: got a warning", omitted, into)
			}
		}
	}
}

func TestDecode_FindsAnOmittedDefaultAtAnyDepth(t *testing.T) {
	type order struct {
		Lines map[string][]*struct{ Price int }
	}
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}} {
		payload, contentType, _ := codec.Encode(map[string]any{"Lines": map[string]any{"a": []any{nil, struct{}{}}}})
		for omitted, isWarned := range map[string]bool{".Price": true, "Price": false, ".other": false} {
			if isDoubted(t, codec, payload, contentType+";omitted="+omitted, new(order)) != isWarned {
				t.Errorf("%s: want a warning: %v", omitted, isWarned)
			}
		}
	}
}

func TestEncode_SaysWhenJSONHasBase64(t *testing.T) {
	type node struct {
		Next   *node
		Data   []byte
		Hidden []byte `json:"-"`
	}
	data := []byte{1}
	for contentType, values := range map[string][]any{
		base64Type: {node{Next: &node{Data: data}}, map[string]any{"a": []any{1, data}}, map[int][]byte{1: data}},
		jsonType:   {nil, "a", node{Hidden: data}, []any{json.RawMessage("1"), net.IPv4zero, [1]byte{1}, map[string]any{"a": nil}}},
	} {
		for _, value := range values {
			if _, got, err := (JSONCodec{}).Encode(value); err != nil || got != contentType {
				t.Errorf("%v: got %q, %v", value, got, err)
			}
		}
	}
}

func TestMsgpack_WarnsOfAnAmbiguousNumberFromAnotherLanguage(t *testing.T) {
	const plain = msgpackType + ";form=plain"
	var sent dollars
	if !isDoubted(t, MsgpackCodec{}, []byte{10}, plain, &sent) || sent != 10 {
		t.Errorf("got %d cents, or no warning, for a number that may be dollars", sent)
	}
	var stored dollars
	if err := (MsgpackCodec{}).Decode([]byte{10}, msgpackType, &stored); err != nil || stored != 10 {
		t.Errorf("got %d cents, %v from a stored payload", stored, err)
	}
	var shade colour
	if err := (MsgpackCodec{}).Decode([]byte{1}, plain, &shade); err != nil || shade != 1 {
		t.Errorf("got %d, %v for a value that only one form reads", shade, err)
	}
}

func TestDecode_WarnsOnlyOfTheTextThatItWouldTakeForBase64(t *testing.T) {
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}} {
		payload, unmarked, _ := codec.Encode([]map[string]string{{"Body": "abcd", "Data": "AP8="}})
		contentType := unmarked + ";bytes=base64;text=body+other"
		for _, into := range []any{new([]struct{ Body []byte }), new([]map[string][]byte)} {
			if !isDoubted(t, codec, payload, contentType, into) {
				t.Errorf("%s into %T: no warning", contentType, into)
			}
		}
		var mixed []struct {
			Body string
			Data []byte
		}
		isWarned := isDoubted(t, codec, payload, contentType, &mixed)
		if isWarned || mixed[0].Body != "abcd" || string(mixed[0].Data) != "\x00\xff" {
			t.Errorf("%s into a string and bytes: got %q, %v", contentType, mixed, isWarned)
		}
		if !isDoubted(t, codec, payload, unmarked+";bytes=base64;text=*", &mixed) {
			t.Errorf("%s with any field as text: no warning", unmarked)
		}
	}
}

func TestDecode_ReadsTextAsAStringAndNeverAsBase64(t *testing.T) {
	type blob []byte
	var text string
	if err := (JSONCodec{}).Decode([]byte("abcd"), "text/plain", &text); err != nil || text != "abcd" {
		t.Errorf("got %q, %v", text, err)
	}
	if err := (JSONCodec{}).Decode([]byte("abcd"), "text/plain", new(blob)); !errors.Is(err, ErrPayload) {
		t.Errorf("got %v", err)
	}
}

func TestMsgpack_GivesBytesTheLettersOfText(t *testing.T) {
	payload, contentType, _ := MsgpackCodec{}.Encode(map[string]string{"Body": "abcd"})
	var note struct{ Body []byte }
	if err := (MsgpackCodec{}).Decode(payload, contentType+";text=Body", &note); err != nil || string(note.Body) != "abcd" {
		t.Errorf("got %q, %v", note.Body, err)
	}
}

func TestStrictTakesAnEmbeddedPointerWholeOrNotAtAll(t *testing.T) {
	type Trailer struct{ Load int }
	type Auto struct {
		*Trailer
		Seats, Doors int
	}
	type Home struct{ Rooms int }
	for names, isValid := range map[string]bool{"": true, "Rooms": true, "Seats Doors": true, "Seats": false, "Load": false} {
		sent := map[string]int{}
		for name := range strings.FieldsSeq(names) {
			sent[name] = 1
		}
		for _, codec := range []Codec{JSONCodec{Strict: true}, MsgpackCodec{Strict: true}} {
			var got struct {
				*Auto
				*Home
			}
			payload, contentType, _ := codec.Encode(sent)
			if err := codec.Decode(payload, contentType, &got); (err == nil) != isValid {
				t.Errorf("%T with %q: %v", codec, names, err)
			}
		}
	}
}

// JavaScript writes a lone surrogate when a string is cut inside an emoji.
func TestDecode_WarnsOfALoneSurrogate(t *testing.T) {
	for text, isLone := range map[string]bool{
		`\ud83d`: true, `\uDE00\uD83D`: true, `\\\ud83d`: true, `\ud83d \ude00`: true, `\ud83d\ude00\ude00`: true,
		`\ud83d\uDE00`: false, `\\ud83d`: false, `\ud7a3\ufffd\n`: false,
	} {
		payload := []byte(`"` + text + `"`)
		if isDoubted(t, JSONCodec{}, payload, jsonType, new(string)) != isLone {
			t.Errorf("%s: want a warning: %t", text, isLone)
		}
		if err := (JSONCodec{Strict: true}).Decode(payload, jsonType, new(string)); errors.Is(err, ErrPayload) != isLone {
			t.Errorf("%s: a strict codec gave %v", text, err)
		}
	}
}

// A json.RawMessage keeps the escape, so only a surrogate outside one is lost.
func TestDecode_AcceptsALoneSurrogateInARawMessage(t *testing.T) {
	type report struct {
		Title string                        `json:"title"`
		Parts map[string][]*json.RawMessage `json:"parts"`
	}
	for _, each := range []struct {
		payload string
		into    any
		isLost  bool
	}{
		{`["\ud83d","\ude00"]`, new(json.RawMessage), false},
		{`{"title":"","parts":{"a":["\ud83d",null,"\ud83d"]}}`, new(report), false},
		{`{"title":"\ud83d","parts":{"a":["\ud83d"]}}`, new(report), true},
		{`{"\ud83d":"\ud83d"}`, new(map[string]json.RawMessage), true},
	} {
		payload := []byte(each.payload)
		if isDoubted(t, JSONCodec{Strict: !each.isLost}, payload, jsonType, each.into) != each.isLost {
			t.Errorf("%s: want a warning: %t", payload, each.isLost)
		}
	}
}

// The bytes survive alone, and beside a valid message, which changes the content type.
func TestMsgpack_KeepsInvalidTextOfARawMessage(t *testing.T) {
	for _, text := range []string{`{"a": "\ud83d"}`, "\"\xb0C\""} {
		raw := json.RawMessage(text)
		for _, sent := range []any{raw, struct{ Raw *json.RawMessage }{&raw}, []json.RawMessage{raw, []byte("1")}} {
			got := reflect.New(reflect.TypeOf(sent))
			if err := recode(MsgpackCodec{}, sent, got.Interface()); err != nil || !reflect.DeepEqual(got.Elem().Interface(), sent) {
				t.Errorf("%q in a %T: got %q, %v", text, sent, got.Elem(), err)
			}
		}
	}
}

// MessagePack has only UTF-8, so raw JSON with other text cannot travel as its value.
func TestMsgpack_ReportsInvalidTextOfARawMessage(t *testing.T) {
	for text, isLost := range map[string]bool{`"\ud83d"`: true, "\"\xb0C\"": true, `"\ud83d\ude00\ufffd"`: false} {
		for _, isStrict := range []bool{false, true} {
			_, _, err := MsgpackCodec{Strict: isStrict}.Encode([]json.RawMessage{[]byte(text)})
			if errors.Is(err, ErrPayload) != (isLost && isStrict) {
				t.Errorf("%q, strict %t: got %v", text, isStrict, err)
			}
		}
	}
}

// A target may be linked to its owner before it is filled.
func TestDecode_WarnsOfALoneSurrogateInATargetWithACycle(t *testing.T) {
	type node struct {
		Title  string
		Parent *node
		Index  map[string]any
		Peers  []any
	}
	into := &node{Index: map[string]any{}, Peers: []any{nil}}
	into.Parent, into.Index["all"], into.Peers[0] = into, into.Index, into.Peers
	if !isDoubted(t, JSONCodec{}, []byte(`{"Title":"\ud83d"}`), jsonType, into) {
		t.Error("no warning")
	}
}

// The walk ends at a cycle, but not at a longer slice of an array that it has seen.
func TestDecode_KeepsALongIntegerInATargetWithACycle(t *testing.T) {
	type node struct {
		Parent    *node
		Index     map[string]any
		Head, IDs []any
	}
	into := &node{Index: map[string]any{}, IDs: make([]any, 2)}
	into.Parent, into.Index["all"], into.Head = into, into.Index, into.IDs[:1]
	err := JSONCodec{}.Decode([]byte(`{"IDs":[1,9007199254740993]}`), jsonType, into)
	if err != nil || into.IDs[1] != int64(9007199254740993) {
		t.Error(into.IDs, err)
	}
}
