package cronoq

import (
	"reflect"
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
		for _, text := range []string{"+/8=", "-_8="} {
			more := map[string][]any{"a": {map[string]any{"Data": text}}}
			payload, contentType, _ := codec.Encode(map[string]any{"Data": text, "Text": text, "More": more})
			var got record
			err := codec.Decode(payload, contentType+";bytes=base64", &got)
			want := record{&File{data}, text, map[string][]laidOut{"a": {{_msgpack: struct{}{}, Data: data}}}}
			if err != nil || !reflect.DeepEqual(got, want) {
				t.Errorf("%T read %s as %v, %v: %v", codec, text, got.File, got, err)
			}
		}
	}
}

func TestBytesInDetailsAreDecoded(t *testing.T) {
	for _, form := range []string{`"+/8="`, `"-_8="`, `[251,255]`, `{"type":"Buffer","data":[251,255]}`} {
		var got []byte
		if err := (FailureInfo{Details: []byte(form)}).Decode(&got); err != nil || string(got) != "\xfb\xff" {
			t.Errorf("read %s as %q: %v", form, got, err)
		}
	}
}
