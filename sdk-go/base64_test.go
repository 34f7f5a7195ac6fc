package cronoq

import (
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"testing"
)

func TestBase64ReachesEveryFieldForBytes(t *testing.T) {
	type File struct{ Data []byte }
	type laidOut struct {
		_msgpack struct{} `msgpack:",omitempty"`
		Data     []byte
	}
	type record struct {
		*File
		Text string
		More map[string][]laidOut
	}
	data := []byte{0xfb, 0xff}
	for _, codec := range []Codec{JSONCodec{Strict: true}, MsgpackCodec{Strict: true}, MsgpackCodec{}} {
		for form, text := range map[string]string{"base64": "+/8=", "base64url": "-_8="} {
			more := map[string][]any{"a": {map[string]any{"Data": text}}}
			payload, contentType, _ := codec.Encode(map[string]any{"Data": text, "Text": text, "More": more})
			var got record
			err := codec.Decode(payload, contentType+";bytes="+form, &got)
			want := record{&File{data}, text, map[string][]laidOut{"a": {{_msgpack: struct{}{}, Data: data}}}}
			if err != nil || !reflect.DeepEqual(got, want) {
				t.Errorf("%T read %s as %v, %v: %v", codec, text, got.File, got, err)
			}
		}
	}
}

// scan reads its fields as encoding/json would.
type scan struct {
	Data []byte
	Name string
}

func (s *scan) UnmarshalJSON(text []byte) error {
	type plain scan
	return json.Unmarshal(text, (*plain)(s))
}

func TestURLSafeBase64ReachesAJSONReader(t *testing.T) {
	for _, codec := range []Codec{JSONCodec{Strict: true}, MsgpackCodec{Strict: true}} {
		payload, contentType, _ := codec.Encode([]map[string]string{{"Data": "-_8=", "Name": "-_8="}})
		var got []*scan
		err := codec.Decode(payload, contentType+";bytes=base64url", &got)
		if err != nil || !reflect.DeepEqual(got, []*scan{{[]byte{0xfb, 0xff}, "-_8="}}) {
			t.Errorf("%T read %v: %v", codec, got, err)
		}
	}
}

// recipients appends the name that it reads.
type recipients []string

func (r *recipients) UnmarshalJSON(text []byte) error {
	*r = append(*r, string(text))
	return nil
}

// addresses appends the text that it reads.
type addresses []string

func (a addresses) MarshalText() ([]byte, error) { return []byte(strings.Join(a, ",")), nil }

func (a *addresses) UnmarshalText(text []byte) error {
	*a = append(*a, string(text))
	return nil
}

// letter has a method, and its bytes come last in a payload.
type letter struct {
	Cc   recipients
	Scan []byte
}

func (l *letter) UnmarshalJSON(text []byte) error {
	type plain letter
	return json.Unmarshal(text, (*plain)(l))
}

func TestASecondTryKeepsNothingOfTheFirst(t *testing.T) {
	for _, each := range []struct {
		codec Codec
		scan  any
		mark  string
	}{
		{JSONCodec{}, "-_8=", ";bytes=base64url"},
		{MsgpackCodec{}, "-_8=", ";bytes=base64url"},
		{JSONCodec{}, json.RawMessage(`{"type":"Buffer","data":[251,255]}`), ""},
	} {
		payload, contentType, _ := each.codec.Encode(map[string]any{"Cc": 1, "Scan": each.scan})
		decode := func(into any) error { return each.codec.Decode(payload, contentType+each.mark, into) }
		got := &letter{}
		if err := decode(&got); err != nil || !reflect.DeepEqual(got, &letter{recipients{"1"}, []byte{0xfb, 0xff}}) {
			t.Errorf("%+v: got %v, %v", each, got, err)
		}
		if preset := (letter{Cc: recipients{"a"}}); decode(&preset) == nil && len(preset.Cc) != 2 {
			t.Errorf("%+v: got %v", each, preset)
		}
		named := struct {
			Name string
			Cc   *addresses
			Scan []byte
		}{Name: "a"}
		payload, contentType, _ = each.codec.Encode(map[string]any{"Cc": "b", "Scan": each.scan})
		if decode(&named) == nil && len(*named.Cc) != 1 {
			t.Errorf("%+v: got %v", each, named.Cc)
		}
		plain := struct {
			Name string
			Scan []byte
		}{Name: "a"}
		if err := decode(&plain); err != nil || plain.Name != "a" || string(plain.Scan) != "\xfb\xff" {
			t.Errorf("%+v: got %v, %v", each, plain, err)
		}
	}
}

func TestBytesInDetailsAreDecoded(t *testing.T) {
	for _, form := range []string{`"+/8="`, `[251,255]`, `{"type":"Buffer","data":[251,255]}`} {
		var got []byte
		if err := (FailureInfo{Details: []byte(form)}).Decode(&got); err != nil || string(got) != "\xfb\xff" {
			t.Errorf("read %s as %q: %v", form, got, err)
		}
	}
}

func TestABufferIsRewrittenOnlyForBytes(t *testing.T) {
	const buffer = `{"type":"Buffer","data":[1]}`
	type page struct {
		Scan  []byte
		Extra any
		Raw   json.RawMessage
	}
	payload := fmt.Appendf(nil, `{"a":[{"scan":%[1]s,"extra":%[1]s,"raw":%[1]s}]}`, buffer)
	var got map[string][]*page
	err := JSONCodec{}.Decode(payload, jsonType, &got)
	extra := map[string]any{"type": "Buffer", "data": []any{1.0}}
	if want := (&page{[]byte{1}, extra, []byte(buffer)}); err != nil || !reflect.DeepEqual(got["a"][0], want) {
		t.Errorf("read %v: %v", got["a"][0], err)
	}
}

func TestASlugBesideBytesIsNotBase64(t *testing.T) {
	for codec, want := range map[Codec]string{JSONCodec{}: "", MsgpackCodec{}: "new-file"} {
		var got struct{ Data []byte }
		payload, contentType, _ := codec.Encode(map[string]string{"Data": "new-file"})
		err := codec.Decode(payload, contentType+";bytes=base64", &got)
		if string(got.Data) != want || (err != nil) != (want == "") {
			t.Errorf("%T read %q: %v", codec, got.Data, err)
		}
	}
}

// JSON decodes such a string, so a sender that moves to MessagePack must not go unnoticed.
func TestUnmarkedBase64InMsgpackIsDoubted(t *testing.T) {
	for _, each := range []struct {
		sent      any
		mark      string
		want      string
		isDoubted bool
	}{
		{"+/8=", "", "+/8=", true},
		{"+/8=", ";bytes=base64", "\xfb\xff", false},
		{"abcd", ";text=Pages", "abcd", false},
		{[]byte("abcd"), "", "abcd", false},
		{"new-file", "", "new-file", false},
		{"", "", "", false},
	} {
		var got struct{ Pages [][]byte }
		payload, contentType, _ := MsgpackCodec{}.Encode(map[string][]any{"Pages": {each.sent, "?"}})
		isWarned := isDoubted(t, MsgpackCodec{}, payload, contentType+each.mark, &got)
		if isWarned != each.isDoubted || string(got.Pages[0]) != each.want {
			t.Errorf("%+v: got %q, %v", each, got.Pages, isWarned)
		}
	}
}

// Generated types hold a union as raw JSON, and a workflow passes it on to a reader of bytes.
func TestBinaryInRawJSONIsForwardedAsBytes(t *testing.T) {
	type locker struct{ Pins [][]byte }
	sent := map[string]locker{"to": {[][]byte{[]byte("12"), {}}}}
	var held map[string]json.RawMessage
	if err := recode(MsgpackCodec{}, sent, &held); err != nil || string(held["to"]) != `{"Pins":[[49,50],[]]}` {
		t.Errorf("held %s: %v", held, err)
	}
	for _, codec := range []Codec{JSONCodec{Strict: true}, MsgpackCodec{Strict: true}} {
		var got map[string]locker
		if err := recode(codec, held, &got); err != nil || !reflect.DeepEqual(got, sent) {
			t.Errorf("%T forwarded %q: %v", codec, got, err)
		}
	}
}
