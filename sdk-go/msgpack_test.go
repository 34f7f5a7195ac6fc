package cronoq

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/big"
	"net/netip"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/vmihailenco/msgpack/v5"
)

// money has no exported field, so only its methods can write it.
type money struct{ cents int64 }

func (m money) MarshalJSON() ([]byte, error) {
	return fmt.Appendf(nil, `"%d.%02d"`, m.cents/100, m.cents%100), nil
}

func (m *money) UnmarshalJSON(text []byte) error {
	var whole, part int64
	_, err := fmt.Sscanf(string(text), `"%d.%d"`, &whole, &part)
	m.cents = 100*whole + part
	return err
}

// dollars holds cents, and is a number of dollars in JSON.
type dollars int64

func (d dollars) MarshalJSON() ([]byte, error) { return json.Marshal(float64(d) / 100) }

func (d *dollars) UnmarshalJSON(text []byte) error {
	var number float64
	err := json.Unmarshal(text, &number)
	*d = dollars(math.Round(100 * number))
	return err
}

type colour int

var colours = []string{`"red"`, `"green"`}

func (c colour) MarshalJSON() ([]byte, error) { return []byte(colours[c]), nil }

func (c *colour) UnmarshalJSON(text []byte) error {
	for index, name := range colours {
		if name == string(text) {
			*c = colour(index)
			return nil
		}
	}
	return errors.New("unknown colour")
}

type email string

func (e *email) UnmarshalJSON(text []byte) error {
	if *e = email(strings.ToLower(strings.Trim(string(text), `"`))); !strings.Contains(string(*e), "@") {
		return errors.New("not an address")
	}
	return nil
}

type Audit struct {
	By    string   `json:"by"`
	Notes []string `json:"notes"`
}

type nestedAudit struct {
	Audit `json:"audit"`
	Count int `json:"count"`
}

type invoice struct {
	*Audit
	Total   money              `json:"total"`
	Tip     dollars            `json:"tip"`
	Colour  colour             `json:"colour"`
	ID      int64              `json:"id,string"`
	Host    netip.Addr         `json:"host"`
	ByHost  map[netip.Addr]int `json:"by_host"`
	Extra   json.RawMessage    `json:"extra"`
	Number  json.Number        `json:"number"`
	Ratio   float32            `json:"ratio"`
	Nested  nestedAudit        `json:"nested"`
	Skipped int                `json:"skipped,omitzero"`
	Hidden  string             `json:"-"`
}

func sampleInvoice() invoice {
	host := netip.MustParseAddr("127.0.0.1")
	return invoice{
		Audit: &Audit{"ann", []string{"a"}}, Total: money{999}, Tip: 1000, Colour: 1, ID: 1 << 60, Host: host,
		ByHost: map[netip.Addr]int{host: 1}, Extra: json.RawMessage(`{"a":[1,2.5]}`), Number: "7", Ratio: 0.1,
		Nested: nestedAudit{Audit{"bob", []string{"b"}}, 2},
	}
}

func recode(codec Codec, value, into any) error {
	payload, contentType, err := codec.Encode(value)
	return or(err, codec.Decode(payload, contentType, into))
}

func TestMsgpack_CarriesWhatJSONWould(t *testing.T) {
	var fromJSON, fromMsgpack any
	var typed invoice
	if err := errors.Join(
		recode(JSONCodec{}, sampleInvoice(), &fromJSON), recode(MsgpackCodec{}, sampleInvoice(), &fromMsgpack),
		recode(MsgpackCodec{Strict: true}, sampleInvoice(), &typed),
	); err != nil {
		t.Fatal(err)
	}
	if canonical(fromJSON) != canonical(fromMsgpack) {
		t.Errorf("JSON has %v, MessagePack %v", fromJSON, fromMsgpack)
	}
	if !reflect.DeepEqual(typed, sampleInvoice()) {
		t.Errorf("got %+v", typed)
	}
}

func TestMsgpack_ReadsWhatReleasesStored(t *testing.T) {
	stored := func(value any) []byte {
		var buffer bytes.Buffer
		if err := newMsgpackWriter(&buffer).Encode(value); err != nil {
			t.Fatal(err)
		}
		return buffer.Bytes()
	}
	type record struct {
		Tip    dollars
		Colour colour
		ID     int64 `json:"id,string"`
		Host   netip.Addr
		ByHost map[netip.Addr]int
		Extra  json.RawMessage
		Number json.Number
		Big    *big.Int
		Ratio  float32
		Nested nestedAudit
		None   []int
	}
	sample := sampleInvoice()
	expected := record{
		999, 1, 1 << 60, sample.Host, sample.ByHost, sample.Extra, "7", big.NewInt(5), 0.1, sample.Nested, nil,
	}
	var got record
	if err := (MsgpackCodec{}).Decode(stored(expected), msgpackType, &got); err != nil || !reflect.DeepEqual(got, expected) {
		t.Errorf("got %+v, %v", got, err)
	}
	if err := (MsgpackCodec{}).Decode(stored(money{999}), msgpackType, new(money)); !errors.Is(err, ErrPayload) {
		t.Errorf("an amount that was lost is read as zero: %v", err)
	}
}

func TestMsgpack_ReadsANumberWithTheDigitsOfJSON(t *testing.T) {
	data, err := msgpack.Marshal([]any{1234567.5, 7, 1e21})
	if err != nil {
		t.Fatal(err)
	}
	var got []json.Number
	err = MsgpackCodec{}.Decode(data, msgpackType, &got)
	if want := []json.Number{"1234567.5", "7", "1e+21"}; err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, %v, want %v", got, err, want)
	}
}

func TestMsgpack_ReadsOtherLanguagesAsJSONWould(t *testing.T) {
	var got struct {
		Total  money
		Tip    dollars
		To     email
		At     string
		ByID   map[int]bool
		ByName map[string]bool
	}
	err := recode(MsgpackCodec{}, map[string]any{
		"total": "9.99", "tip": 10.0, "to": "A@B", "at": time.Unix(60, 0),
		"byid": map[string]bool{"1": true}, "byname": map[int]bool{2: true},
	}, &got)
	if text := fmt.Sprint(got); err != nil || text != "{{999} 1000 a@b 1970-01-01T00:01:00Z map[1:true] map[2:true]}" {
		t.Errorf("got %s, %v", text, err)
	}
	if recode(MsgpackCodec{}, "nobody", new(email)) == nil || recode(MsgpackCodec{}, nil, new(int)) == nil {
		t.Error("took a value that JSON refuses")
	}
}

func TestMsgpack_TellsAWholeNumberOfDollarsFromStoredCents(t *testing.T) {
	ten := []byte{10}
	for _, contentType := range []string{jsonFormType, "Application/MsgPack; Form=JSON", jsonFormType + ";v=1"} {
		var got dollars
		if err := (MsgpackCodec{Strict: true}).Decode(ten, contentType, &got); err != nil || got != 1000 {
			t.Errorf("%s: got %d cents, %v", contentType, got, err)
		}
	}
	if err := (MsgpackCodec{Strict: true}).Decode(ten, msgpackType, new(dollars)); !errors.Is(err, ErrPayload) {
		t.Errorf("Strict took a number that may be cents or dollars: %v", err)
	}
	var stored colour
	if err := (MsgpackCodec{Strict: true}).Decode([]byte{1}, msgpackType, &stored); err != nil || stored != 1 {
		t.Errorf("got %d, %v for a value that only one form reads", stored, err)
	}
}

func TestMsgpack_KeepsOrRefusesLongNumbers(t *testing.T) {
	huge, got := new(big.Int).Lsh(big.NewInt(1), 70), new(big.Int)
	if err := recode(MsgpackCodec{}, huge, got); err != nil || got.Cmp(huge) != 0 {
		t.Errorf("got %v, %v", got, err)
	}
	if _, _, err := (MsgpackCodec{Strict: true}).Encode(json.RawMessage("0.12345678901234567890123")); !errors.Is(err, ErrPayload) {
		t.Errorf("got %v", err)
	}
}

func TestCodecs_WriteNilSlicesAndMapsAsEmpty(t *testing.T) {
	type record struct {
		*Audit
		Lists   [][]int
		ByName  map[string]any
		Pointer *[]int
		Omitted []int `json:",omitzero"`
		Raw     json.RawMessage
	}
	value := record{Audit: &Audit{}, Lists: [][]int{nil, {1}}, ByName: map[string]any{"a": map[int]int(nil), "b": nil}}
	const expected = `{"ByName":{"a":{},"b":null},"Lists":[[],[1]],"Pointer":null,"Raw":null,"by":"","notes":[]}`
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}} {
		var got any
		if err := recode(codec, &value, &got); err != nil || string(must(json.Marshal(got))) != expected {
			t.Errorf("%T: got %v, %v", codec, got, err)
		}
	}
	if value.Notes != nil || value.Lists[0] != nil || value.ByName["a"].(map[int]int) != nil {
		t.Errorf("the caller's value was changed: %+v", value)
	}
}

func TestCodecs_StrictRefusesWhatWouldBecomeZero(t *testing.T) {
	type basket struct {
		Orders []order `json:"orders"`
		Note   *string `json:"note"`
		Count  int     `json:"count,omitempty"`
	}
	for payload, expected := range map[string]string{
		`{"orders":[{"customer":"a","cents":1}]}`:    "",
		`{"orders":[{"customer":"a","cent":1}]}`:     "$.orders[0].cent is unknown; $.orders[0].cents is missing",
		`{"orders":[{"customer":"a","cents":null}]}`: "$.orders[0].cents is null, but int is wanted",
		`{}`: "$.orders is missing",
	} {
		for _, codec := range []Codec{JSONCodec{Strict: true}, MsgpackCodec{Strict: true}} {
			err := recode(codec, json.RawMessage(payload), new(basket))
			if (err == nil) != (expected == "") || (err != nil && !strings.HasSuffix(err.Error(), expected)) {
				t.Errorf("%T, %s: got %v", codec, payload, err)
			}
		}
		if err := recode(JSONCodec{}, json.RawMessage(payload), new(basket)); err != nil {
			t.Errorf("%s: got %v without Strict", payload, err)
		}
	}
}

// Python's dict[float, …] is declared, and so generated, as a map of strings.
func TestMsgpackFloatKeysAreReadAsText(t *testing.T) {
	var got map[string]int
	err := recode(MsgpackCodec{}, map[float64]int{0.8: 1, 1: 2}, &got)
	if err != nil || !reflect.DeepEqual(got, map[string]int{"0.8": 1, "1.0": 2}) {
		t.Errorf("got %v, %v", got, err)
	}
	if err := recode(MsgpackCodec{}, map[float64]int{math.Inf(1): 1}, &got); !errors.Is(err, ErrPayload) {
		t.Errorf("an infinite key gave %v", err)
	}
}

// One value would overwrite the other.
func TestAKeyAsBothNumberAndTextIsRefused(t *testing.T) {
	for payload, isRefused := range map[string]bool{
		"\x82\x01\xc2\xa11\xc3":  true,
		"\x82\x01\xc2\xa12\xc3":  false,
		"\x82\xa11\xc2\xa11\xc3": false,
	} {
		for _, into := range []any{new(map[string]bool), new(map[int]bool)} {
			if err := (MsgpackCodec{}).Decode([]byte(payload), "", into); (err != nil) != isRefused {
				t.Errorf("%x into %T: %v", payload, into, err)
			}
		}
	}
}

type deck uint8

func (deck) Enum() []any { return []any{deck(1), deck(2)} }

// An array of a named byte type is binary, as [2]byte is. One of an enum is the list that it declares.
func TestMsgpackWritesArraysOfNamedBytes(t *testing.T) {
	type octet uint8
	for value, want := range map[any]string{
		[2]byte{1, 2}: "\xc4\x02\x01\x02", [2]octet{1, 2}: "\xc4\x02\x01\x02",
		[0]octet{}: "\xc4\x00", [2]deck{1, 2}: "\x92\x01\x02",
	} {
		payload, contentType, err := MsgpackCodec{}.Encode(value)
		if err != nil || string(payload) != want {
			t.Fatalf("%T: wrote %x, %v", value, payload, err)
		}
		read := reflect.New(reflect.TypeOf(value))
		err = MsgpackCodec{}.Decode(payload, contentType, read.Interface())
		if err != nil || read.Elem().Interface() != value {
			t.Errorf("%T: read %v, %v", value, read.Elem(), err)
		}
	}
}

// ploughRun has an interface that only its own method can fill, as GeoJSON types do.
type ploughRun struct {
	Took fmt.Stringer `json:"took"`
}

func (l *ploughRun) UnmarshalJSON(text []byte) error {
	var plain struct{ Took time.Duration }
	err := json.Unmarshal(text, &plain)
	l.Took = plain.Took
	return err
}

// An interface with methods is read through UnmarshalJSON, and is an error without it.
func TestMsgpackReadsInterfacesWithoutPanicking(t *testing.T) {
	payload := []byte("\x81\xa4took\x07")
	for _, contentType := range []string{msgpackType, msgpackType + ";" + plainFormParameter} {
		var got ploughRun
		if err := (MsgpackCodec{}).Decode(payload, contentType, &got); err != nil || got.Took != time.Duration(7) {
			t.Errorf("%s: got %v, %v", contentType, got, err)
		}
		var bare struct{ Took fmt.Stringer }
		if err := (MsgpackCodec{}).Decode(payload, contentType, &bare); !errors.Is(err, ErrPayload) {
			t.Errorf("%s: got %v, %v", contentType, bare, err)
		}
		if err := (MsgpackCodec{}).Decode([]byte("\x91\x07"), contentType, &bare); !errors.Is(err, ErrPayload) {
			t.Errorf("%s, as an array: got %v, %v", contentType, bare, err)
		}
	}
}

// A generated caller has `any` where the handler has a type with two forms.
func TestMsgpack_MarksAWholeNumberAsDoubtful(t *testing.T) {
	for _, value := range []any{10, struct{ Tip any }{10}, struct{ Tip int }{10}} {
		_, contentType, err := MsgpackCodec{}.Encode(value)
		if err != nil || formsOf(contentType, false) != doubtfulForms {
			t.Errorf("%v: got %s, %v", value, contentType, err)
		}
	}
}

// boxed reads its value only through UnmarshalJSON, as option types do.
type boxed[T any] struct{ value T }

func (b *boxed[T]) UnmarshalJSON(text []byte) error { return json.Unmarshal(text, &b.value) }

// An integer that JSON has read into `any` is a float64 when it is sent on.
func TestMsgpack_GivesUnmarshalJSONAWholeFloatAsAnInteger(t *testing.T) {
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}, MsgpackCodec{Strict: true}} {
		var got struct {
			Count  boxed[int64]
			Nested boxed[map[string][]int]
			Raw    json.RawMessage
		}
		err := recode(codec, map[string]any{"Count": 2.0, "Nested": map[string]any{"a": []any{0.0, -1e9}}, "Raw": 2.0}, &got)
		if text := fmt.Sprint(got.Count, got.Nested); err != nil || text != "{2} {map[a:[0 -1000000000]]}" {
			t.Errorf("%#v: got %s, %v", codec, text, err)
		}
		if _, isMsgpack := codec.(MsgpackCodec); isMsgpack && string(got.Raw) != "2.0" {
			t.Errorf("a type that takes the fraction got %s", got.Raw)
		}
	}
	for _, inexact := range []float64{2.5, 1 << 60} {
		if err := recode(MsgpackCodec{}, inexact, new(boxed[int64])); !errors.Is(err, ErrPayload) {
			t.Errorf("%v: got %v", inexact, err)
		}
	}
}

// A handler's map with bool keys is generated as one with text keys.
func TestMsgpackBoolKeysAndTheirWordsAreTheSameKey(t *testing.T) {
	var words map[string]int
	err := recode(MsgpackCodec{}, map[bool]int{true: 5, false: 6}, &words)
	if err != nil || !reflect.DeepEqual(words, map[string]int{"true": 5, "false": 6}) {
		t.Errorf("got %v, %v", words, err)
	}
	var bools map[bool]int
	err = recode(MsgpackCodec{}, map[string]int{"true": 5, "false": 6}, &bools)
	if err != nil || !reflect.DeepEqual(bools, map[bool]int{true: 5, false: 6}) {
		t.Errorf("got %v, %v", bools, err)
	}
	if err := recode(MsgpackCodec{}, map[string]int{"t": 5}, &bools); !errors.Is(err, ErrPayload) {
		t.Errorf("another text gave %v", err)
	}
}

// A large float in raw JSON keeps its decimal value, and can be sent on.
func TestMsgpackKeepsLargeFloatsInRawJSON(t *testing.T) {
	const sent = `[1234567890123456800.0,-9223372036854776000.0,602214076123000000000.0,10.0]`
	raw := struct{ Value json.RawMessage }{json.RawMessage(sent)}
	for range 2 {
		err := recode(MsgpackCodec{}, raw, &raw)
		if err != nil || string(raw.Value) != sent {
			t.Errorf("got %s, %v", raw.Value, err)
		}
	}
}

func TestMsgpackTimeKeysAreRFC3339InRawJSON(t *testing.T) {
	var raw []json.RawMessage
	// A list with a map from the timestamp 1 to 2.
	err := MsgpackCodec{}.Decode([]byte{0x91, 0x81, 0xd6, 0xff, 0, 0, 0, 1, 2}, "application/msgpack", &raw)
	if err != nil || string(raw[0]) != `{"1970-01-01T00:00:01Z":2}` {
		t.Errorf("got %s, %v", raw, err)
	}
}

func TestInvalidTextIsNotReadAsABinaryForm(t *testing.T) {
	payload, contentType, err := MsgpackCodec{}.Encode(map[string]string{"Host": "none"})
	if err != nil {
		t.Fatal(err)
	}
	for _, into := range []any{&struct{ Host netip.Addr }{}, &struct{ Host *netip.Addr }{}} {
		if (MsgpackCodec{}).Decode(payload, contentType, into) == nil {
			t.Errorf("read %v", into)
		}
	}
}

func TestMsgpack_AFloat32IsNotRoundedTwice(t *testing.T) {
	sent := float32(7.038531e-26)
	payload, contentType, err := MsgpackCodec{}.Encode(sent)
	var got float64
	if err = or(err, MsgpackCodec{}.Decode(payload, contentType, &got)); err != nil || float32(got) != sent {
		t.Errorf("got %v, %v", got, err)
	}
}
