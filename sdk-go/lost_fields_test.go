package cronoq

import (
	"encoding/json"
	"errors"
	"math/big"
	"net/url"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

type privateMoney struct{ cents int }

type titledLink struct {
	*url.URL
	Title string
}

type selfWrittenLink titledLink

func (l selfWrittenLink) MarshalBinary() ([]byte, error) { return []byte(l.Title), nil }

type datedNote struct {
	time.Time
	Note string
}

type selfWrittenNote datedNote

func (n selfWrittenNote) MarshalJSON() ([]byte, error) { return json.Marshal(n.Note) }

type pointerWrittenNote datedNote

func (n *pointerWrittenNote) MarshalJSON() ([]byte, error) { return json.Marshal(n.Note) }

// A strict codec refuses a value whose fields it would drop, and any other codec still sends it.
func TestCodecs_StrictRefusesLostFields(t *testing.T) {
	type lot struct {
		Next    *lot
		Price   *privateMoney
		Reserve privateMoney `json:",omitzero"`
		Tags    map[string]struct{}
	}
	type guard struct {
		Cache int `json:"-"`
		lock  *sync.Mutex
		done  chan bool
	}
	type set struct {
		sync.Mutex
		items map[int]bool
	}
	type Scratch struct {
		*Scratch
		Cache int `json:"-"`
	}
	link := &url.URL{Host: "example.com"}
	for index, one := range []struct {
		value             any
		inJSON, inMsgpack bool
	}{
		{privateMoney{5}, true, true},
		{&set{items: map[int]bool{1: true}}, true, true},
		{[]any{guard{lock: &sync.Mutex{}, done: nil}, struct{ guard }{}, &sync.Once{}, &sync.WaitGroup{}}, false, false},
		{struct{ *Scratch }{&Scratch{}}, false, false},
		{struct{ *privateMoney }{&privateMoney{5}}, true, true},
		{&struct{ name wrapperspb.StringValue }{name: wrapperspb.StringValue{Value: "ann"}}, true, true},
		{lot{Next: &lot{Price: &privateMoney{5}}}, true, true},
		{map[string]any{"a": []privateMoney{{5}}}, true, true},
		{map[int]*time.Location{1: time.UTC}, true, true},
		{&url.URL{User: url.User("ann")}, true, false},
		{[]datedNote{{Note: "vase"}}, true, true},
		{&struct {
			*big.Int
			Currency string
		}{big.NewInt(5), "EUR"}, true, true},
		{&selfWrittenNote{Note: "vase"}, false, false},
		{&pointerWrittenNote{Note: "vase"}, false, false},
		{struct{ time.Time }{}, false, false},
		{titledLink{link, "vase"}, false, true},
		{struct{ titledLink }{titledLink{link, "vase"}}, false, true},
		{[]any{selfWrittenLink{link, "vase"}, selfWrittenLink{}, struct{ *url.URL }{link}}, false, false},
		{[]any{lot{Tags: map[string]struct{}{"a": {}}}, link, time.Time{}, &emptypb.Empty{}, &sync.Mutex{}}, false, false},
	} {
		for codec, isRefused := range map[Codec]bool{
			JSONCodec{}: false, JSONCodec{Strict: true}: one.inJSON,
			MsgpackCodec{}: false, MsgpackCodec{Strict: true}: one.inMsgpack,
		} {
			if _, _, err := codec.Encode(one.value); errors.Is(err, ErrPayload) != isRefused {
				t.Errorf("case %d with %#v: got %v", index, codec, err)
			}
		}
	}
}

// The binary methods of a nil embedded pointer must not crash the caller.
func TestMsgpack_NilEmbeddedBinaryIsAnError(t *testing.T) {
	var codec MsgpackCodec
	if _, _, err := codec.Encode(titledLink{}); !errors.Is(err, ErrPayload) {
		t.Errorf("writing: got %v", err)
	}
	payload, contentType, _ := codec.Encode(titledLink{URL: &url.URL{Host: "example.com"}})
	if err := codec.Decode(payload, contentType, new(titledLink)); !errors.Is(err, ErrPayload) {
		t.Errorf("reading: got %v", err)
	}
}

// Protobuf delivers an empty payload as nil, and a replay must see what the first run saw.
func TestCodecs_EmptyBytesAreNotNil(t *testing.T) {
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}, TransformingCodec{}} {
		_, contentType, _ := codec.Encode([]byte{})
		var plain []byte
		var held any
		err := errors.Join(codec.Decode(nil, contentType, &plain), codec.Decode(nil, contentType, &held))
		if inAny, _ := held.([]byte); err != nil || plain == nil || inAny == nil {
			t.Errorf("%T: got %#v and %#v, %v", codec, plain, held, err)
		}
	}
}
