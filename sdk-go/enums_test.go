package cronoq

import (
	"errors"
	"strings"
	"testing"
)

// finish and grade are as the generator writes them.
type finish string

func (finish) Enum() []any       { return []any{finish("matt"), finish("gloss")} }
func (finish) CronoqClosedEnum() {}

type grade int64

func (grade) Enum() []any       { return []any{grade(1), grade(2)} }
func (grade) CronoqClosedEnum() {}

// tint lists plain strings, as types for other schema libraries do.
type tint string

func (tint) Enum() []any { return []any{"red"} }

// thinner decodes itself.
type thinner string

func (thinner) Enum() []any { return []any{"water"} }

func (t *thinner) UnmarshalText(text []byte) error {
	*t = thinner(text)
	return nil
}

type paint struct {
	Tint    tint             `json:"tint,omitzero"`
	Thinner thinner          `json:"thinner,omitzero"`
	Finish  finish           `json:"finish,omitzero"`
	Grade   *grade           `json:"grade"`
	Pair    [2]grade         `json:"pair,omitzero"`
	Coats   []finish         `json:"coats,omitzero"`
	Stock   map[finish]grade `json:"stock,omitzero"`
	Base    *paint           `json:"base"`
}

func sendAs(t *testing.T, codec Codec, sent, into any) error {
	t.Helper()
	payload, contentType, err := codec.Encode(sent)
	if err != nil {
		t.Fatal(err)
	}
	return codec.Decode(payload, contentType, into)
}

func TestAGeneratedEnumRefusesAnUnknownValue(t *testing.T) {
	type object = map[string]any
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}} {
		for _, each := range []struct {
			sent object
			want string
		}{
			{object{}, ""},
			{object{"finish": "", "grade": nil, "thinner": "oil"}, ""},
			{object{"finish": "matt", "grade": 2, "coats": []any{"gloss"}, "stock": object{"matt": 1}}, ""},
			{object{"finish": "satin"}, `"satin" is not a value of cronoq.finish`},
			{object{"base": object{"finish": "satin"}}, `"satin" is not`},
			{object{"grade": 0}, "0 is not a value of cronoq.grade"},
			{object{"pair": []any{1, 3}}, "3 is not"},
			{object{"pair": []any{1, 0}}, "0 is not"},
			{object{"coats": []any{"matt", ""}}, `"" is not`},
			{object{"stock": object{"satin": 1}}, `"satin" is not`},
			{object{"stock": object{"matt": 3}}, "3 is not"},
		} {
			err := sendAs(t, codec, each.sent, new(paint))
			isRefused := errors.Is(err, ErrPayload) && strings.Contains(err.Error(), each.want)
			if (each.want == "" && err != nil) || (each.want != "" && !isRefused) {
				t.Errorf("%T, %v: got %v", codec, each.sent, err)
			}
		}
		if err := sendAs(t, codec, "", new(finish)); err == nil {
			t.Errorf("%T took an empty string as a whole payload", codec)
		}
	}
}

func TestOnlyAGeneratedEnumRefusesZeroInARequiredField(t *testing.T) {
	type object = map[string]any
	type order struct {
		Grade grade `json:"grade"`
		Tint  tint  `json:"tint"`
	}
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}, JSONCodec{Strict: true}} {
		for _, sent := range []object{{"grade": 0, "tint": "red"}, {"tint": "red"}} {
			if err := sendAs(t, codec, sent, new(order)); !errors.Is(err, ErrPayload) {
				t.Errorf("%T, %v: got %v", codec, sent, err)
			}
		}
		if err := sendAs(t, codec, object{"grade": 1, "tint": ""}, new(order)); err != nil {
			t.Errorf("%T: %v", codec, err)
		}
	}
}

// A program for release 0.5.1 may have an Enum method for another library.
func TestAnotherEnumWarnsOfAnUnknownValue(t *testing.T) {
	log := logOf(func() {
		for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}} {
			for _, sent := range []tint{"red", "blue", "green"} {
				var read paint
				if err := sendAs(t, codec, paint{Tint: sent}, &read); err != nil || read.Tint != sent {
					t.Errorf("%T: read %q, %v", codec, read.Tint, err)
				}
			}
			if sendAs(t, codec, paint{Tint: "blue", Finish: "satin"}, new(paint)) == nil {
				t.Errorf("%T: the warning has ended the check", codec)
			}
		}
	})
	if strings.Count(log, "cronoq.tint") != 1 || strings.Contains(log, "blue") {
		t.Errorf("logged %q", log)
	}
	for _, codec := range []Codec{JSONCodec{Strict: true}, MsgpackCodec{Strict: true}} {
		for sent, isKnown := range map[tint]bool{"red": true, "blue": false} {
			if err := sendAs(t, codec, paint{Tint: sent}, new(paint)); (err == nil) != isKnown {
				t.Errorf("%T, %s: got %v", codec, sent, err)
			}
		}
	}
}

func TestTheCheckOfEnumsEndsInATargetWithACycle(t *testing.T) {
	var read paint
	read.Base = &read
	if err := sendAs(t, JSONCodec{}, map[string]string{"finish": "matt"}, &read); err != nil {
		t.Error(err)
	}
}

func TestTheOnlyEnumMayBeAMapKeyOrAFieldOfOneFormat(t *testing.T) {
	var door struct {
		Finish finish `json:"finish" msgpack:"-"`
	}
	for _, into := range []any{new(map[finish]string), &door} {
		if sendAs(t, JSONCodec{}, map[string]string{"finish": "satin"}, into) == nil {
			t.Errorf("%T took an unknown value", into)
		}
	}
}

type unfinished string

func (unfinished) Enum() []any { panic("not implemented") }

func TestAnEnumMethodThatPanicsChecksNothing(t *testing.T) {
	var read unfinished
	if err := sendAs(t, JSONCodec{}, "a", &read); err != nil || read != "a" {
		t.Errorf("read %q, %v", read, err)
	}
}
