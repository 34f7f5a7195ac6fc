package cronoq

import (
	"encoding/json"
	"errors"
	"math/big"
	"reflect"
	"testing"
	"time"
)

// optionalCount is null when it is zero.
type optionalCount struct{ count *int }

func (c optionalCount) MarshalJSON() ([]byte, error)     { return json.Marshal(c.count) }
func (c *optionalCount) UnmarshalJSON(text []byte) error { return json.Unmarshal(text, &c.count) }

// nullFlag records that it has read null.
type nullFlag bool

func (f nullFlag) MarshalJSON() ([]byte, error) { return json.Marshal(bool(f)) }
func (f *nullFlag) UnmarshalJSON(text []byte) error {
	*f = string(text) == "null"
	return nil
}

// By convention UnmarshalJSON ignores null, which would turn an unknown amount into 0.
func TestStrict_RefusesANullThatAMethodIgnores(t *testing.T) {
	for of, isRefused := range map[reflect.Type]bool{
		reflect.TypeFor[big.Int]():             true,
		reflect.TypeFor[time.Time]():           true,
		reflect.TypeFor[struct{ time.Time }](): true,
		reflect.TypeFor[*big.Int]():            false,
		reflect.TypeFor[json.RawMessage]():     false,
		reflect.TypeFor[optionalCount]():       false,
		reflect.TypeFor[nullFlag]():            false,
	} {
		for _, isStrict := range []bool{false, true} {
			for _, codec := range []Codec{JSONCodec{Strict: isStrict}, MsgpackCodec{Strict: isStrict}} {
				for target, sent := range map[reflect.Type]any{of: nil, reflect.SliceOf(of): []any{nil}} {
					err := recode(codec, sent, reflect.New(target).Interface())
					if errors.Is(err, ErrPayload) != (isRefused && isStrict) {
						t.Errorf("%#v, %s: got %v", codec, target, err)
					}
				}
			}
		}
	}
}

// MessagePack also reads binary into an array and a list into a struct, and fills the rest with zeros.
func TestStrict_RefusesPaddingInMsgpack(t *testing.T) {
	for _, test := range []struct {
		sent, into any
		isRefused  bool
	}{
		{[]byte("abc"), new([][4]byte), true},
		{"abc", new([][4]byte), true},
		{[]byte("abcd"), new([][4]byte), false},
		{[]any{}, new([]order), true},
		{[]any{"a", nil}, new([]order), true},
		{[]any{"a", 1}, new([]order), false},
	} {
		for _, isStrict := range []bool{false, true} {
			err := recode(MsgpackCodec{Strict: isStrict}, []any{test.sent}, test.into)
			if errors.Is(err, ErrPayload) != (test.isRefused && isStrict) {
				t.Errorf("%#v into %T, strict %t: got %v", test.sent, test.into, isStrict, err)
			}
		}
	}
}

// The library panics at a null time. It reads a struct with an embedded pointer to detect the stored form.
func TestMsgpack_ANullTimeDoesNotPanic(t *testing.T) {
	type Base struct{ ID int }
	var got struct {
		*Base
		At time.Time
	}
	sent := map[string]any{"ID": 7, "At": nil}
	if err := recode(MsgpackCodec{}, sent, &got); err != nil || got.ID != 7 || !got.At.IsZero() {
		t.Errorf("got %v, %v", got, err)
	}
	if err := recode(MsgpackCodec{Strict: true}, sent, &got); !errors.Is(err, ErrPayload) {
		t.Errorf("a strict codec gave %v", err)
	}
	if err := recode(MsgpackCodec{}, []any{nil}, new(struct{ At time.Time })); !errors.Is(err, ErrPayload) {
		t.Errorf("a list gave %v", err)
	}
}
