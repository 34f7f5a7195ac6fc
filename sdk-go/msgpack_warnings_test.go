//go:build goexperiment.jsonv2

package cronoq

import (
	"encoding/json"
	"errors"
	"log/slog"
	"math"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/vmihailenco/msgpack/v5"
)

// readAs reads what the library writes for a value.
func readAs[T any](t *testing.T, codec Codec, contentType string, sent any) (read T) {
	t.Helper()
	payload, err := msgpack.Marshal(sent)
	if err = or(err, codec.Decode(payload, contentType, &read)); err != nil {
		t.Errorf("%T: %v", read, err)
	}
	return read
}

// hashtag has a prefix in JSON.
type hashtag string

func (h hashtag) MarshalJSON() ([]byte, error) { return json.Marshal("#" + string(h)) }

func (h *hashtag) UnmarshalJSON(text []byte) error {
	err := json.Unmarshal(text, (*string)(h))
	*h = hashtag(strings.TrimPrefix(string(*h), "#"))
	return err
}

func TestMsgpackWarnsOfAStoredStringWithTwoReadings(t *testing.T) {
	for _, codec := range []Codec{MsgpackCodec{}, MsgpackCodec{Strict: true}} {
		for contentType, want := range map[string]int{msgpackType: 1, jsonFormType: 0, msgpackType + ";form=plain": 0} {
			log := logOf(func() {
				if read := readAs[[2]hashtag](t, codec, contentType, []string{"#go", "#c"}); read != [2]hashtag{"go", "c"} {
					t.Errorf("got %q", read)
				}
			})
			if strings.Count(log, "underlying") != want {
				t.Errorf("%v, %s: logged %q", codec, contentType, log)
			}
		}
	}
}

type checkedLayout struct {
	_msgpack struct{} `msgpack:",as_array"`
	N        int
}

func (*checkedLayout) UnmarshalJSON([]byte) error { return nil }

type checkedTwice struct{ checked[[2]byte] }

func (c *checkedTwice) DecodeMsgpack(from *msgpack.Decoder) error { return from.Decode(&c.checked) }

func TestMsgpackWarnsOnceThatItSkipsAJSONReader(t *testing.T) {
	log := logOf(func() {
		for range 2 {
			readsBackAs(t, validated{3})
			readsBackAs(t, checkedID{1, 2})
			readsBackAs(t, checked[float64]{Value: math.Inf(1)})
			readsBackAs(t, checkedLayout{_msgpack: struct{}{}, N: 1})
		}
	})
	if strings.Count(log, "DecodeMsgpack") != 4 {
		t.Errorf("logged %q", log)
	}
}

func TestMsgpackWarnsOnceThatItIgnoresStrictCase(t *testing.T) {
	type exact struct {
		ID int `json:"id,case:strict"`
	}
	log := logOf(func() {
		if read := readAs[[]exact](t, MsgpackCodec{Strict: true}, msgpackType, []map[string]int{{"ID": 5}, {"id": 6}}); read[0].ID != 5 {
			t.Errorf("got %v", read)
		}
	})
	if strings.Count(log, "case:strict") != 1 {
		t.Errorf("logged %q", log)
	}
}

func TestOrdinaryMsgpackLogsNothing(t *testing.T) {
	type named struct {
		ID int `json:"id,case:strict" msgpack:"id"`
	}
	type exact struct {
		ID any `json:"id,case:strict"`
	}
	hasWarnedOfOffset.Store(false)
	codec := MsgpackCodec{}
	log := logOf(func() {
		readsBackAs(t, named{1})
		readsBackAs(t, hashtag("go"))
		readsBackAs(t, checked[exact]{Value: exact{"a"}, isCalled: true})
		readAs[checkedTwice](t, codec, msgpackType, checked[[2]byte]{})
		readAs[hashtag](t, codec, msgpackType, "go")
		readAs[json.RawMessage](t, codec, msgpackType, "text")
		readAs[netip.Addr](t, codec, msgpackType, "10.0.0.1")
		readAs[slog.Level](t, codec, msgpackType, "WARN")
		readAs[streamedLevel](t, codec, msgpackType, "++")
		// As a reader in a zone east of UTC does with the times that it has read.
		writesAs([]byte{0}, reflect.ValueOf(time.Unix(0, 0).In(time.FixedZone("", 3600))))
	})
	if log != "" {
		t.Errorf("logged %q", log)
	}
}

var linkReads int

// link takes its number as text too, and gives its data a default.
type link struct {
	Number int
	Data   any
	Next   *link
}

func (l *link) UnmarshalJSON(text []byte) error {
	type plain link
	linkReads++
	err := json.Unmarshal(text, &struct {
		*plain
		Number json.Number
	}{plain: (*plain)(l)})
	if data, isMap := l.Data.(map[string]any); isMap {
		data["unit"] = "kg"
	}
	return err
}

func TestAJSONReaderIsCalledOnceForEachValue(t *testing.T) {
	var sent any
	for range 20 {
		sent = map[string]any{"Next": sent}
	}
	linkReads = 0
	if readAs[link](t, MsgpackCodec{}, msgpackType, sent); linkReads != 20 {
		t.Errorf("%d calls", linkReads)
	}
}

func TestUntypedValuesStayExactBesideWhatAJSONReaderChanges(t *testing.T) {
	const large = int64(1<<60 + 1)
	if read := readAs[link](t, MsgpackCodec{}, msgpackType, map[string]any{"Number": "5", "Data": large}); read.Data != large {
		t.Errorf("got %v", read.Data)
	}
	read := readAs[link](t, MsgpackCodec{}, msgpackType, map[string]any{"Data": map[string]any{"id": large}})
	if !reflect.DeepEqual(read.Data, map[string]any{"id": large, "unit": "kg"}) {
		t.Errorf("got %v", read.Data)
	}
}

// anyShape takes whatever it is given.
type anyShape struct{ Pairs map[any]any }

func (*anyShape) UnmarshalJSON([]byte) error { return nil }

func TestTheLibraryDoesNotPanicBesideAJSONReader(t *testing.T) {
	if err := (MsgpackCodec{}).Decode([]byte("\x91\x81\xc4\x01a\x01"), msgpackType, new(anyShape)); err != nil {
		t.Error(err)
	}
}

// reversed has both JSON methods, and its reader reorders the items.
type reversed struct{ Items []any }

func (r reversed) MarshalJSON() ([]byte, error) { return json.Marshal(r.Items) }

func (r *reversed) UnmarshalJSON(text []byte) error {
	err := json.Unmarshal(text, &r.Items)
	slices.Reverse(r.Items)
	return err
}

func TestLargeIntegersStayExactBesideBothJSONMethods(t *testing.T) {
	const large = int64(-1<<60 + 1)
	for _, test := range []struct {
		sent, want []any
	}{
		{sent: []any{large, 1.0, 1e18}, want: []any{1e18, 1.0, large}},
		{sent: []any{map[string]any{"id": uint64(1<<64 - 1)}}, want: []any{map[string]any{"id": uint64(1<<64 - 1)}}},
		{sent: []any{int64(-1 << 60)}, want: []any{int64(-1 << 60)}}, // As a float it has other digits.
		{sent: []any{large, large + 1}, want: []any{large + 1, large}},
	} {
		var read reversed
		payload, contentType, err := MsgpackCodec{}.Encode(reversed{test.sent})
		log := logOf(func() { err = or(err, MsgpackCodec{}.Decode(payload, contentType, &read)) })
		if err != nil || !reflect.DeepEqual(read.Items, test.want) || log != "" {
			t.Errorf("%v: got %v, %v, %q", test.sent, read.Items, err, log)
		}
	}
}

func TestNaNIsReadBesideAJSONReaderAndAnUnknownField(t *testing.T) {
	read := readAs[checked[float64]](t, MsgpackCodec{}, msgpackType, map[string]any{"Value": math.NaN(), "new": 1})
	if !math.IsNaN(read.Value) {
		t.Errorf("got %v", read)
	}
}

// payout has both JSON methods, but the same fields in both forms.
type payout struct {
	Cents    int
	Currency string
	Rate     float64
	At       time.Time
	Proof    []byte
	Extra    map[string]any
}

func (p payout) MarshalJSON() ([]byte, error) {
	type plain payout
	return json.Marshal(plain(p))
}

func (p *payout) UnmarshalJSON(text []byte) error {
	type plain payout
	p.Currency = "EUR"
	if err := json.Unmarshal(text, (*plain)(p)); err != nil || p.Cents < 0 {
		return errors.Join(err, errors.New("invalid payout"))
	}
	return nil
}

func TestAJSONReaderHoldsBesideMsgpacksOwnTypes(t *testing.T) {
	at := time.Unix(1_800_000_000, 0).UTC()
	extra := map[string]any{"proof": []byte{1}}
	for name, value := range map[string]any{"Rate": 1.0, "At": at, "Proof": []byte{1}, "Extra": extra} {
		for _, cents := range []int{5, -5} {
			var read payout
			payload, contentType, _ := MsgpackCodec{}.Encode(map[string]any{"Cents": cents, name: value})
			err := MsgpackCodec{Strict: true}.Decode(payload, contentType, &read)
			got := reflect.ValueOf(read).FieldByName(name).Interface()
			if (err != nil) != (cents < 0) || (err == nil && (read.Currency != "EUR" || !reflect.DeepEqual(got, value))) {
				t.Errorf("%s and %d: got %v, %v", name, cents, read, err)
			}
		}
	}
}

// stamped has JSON methods with their own layout, which does not read a time in UTC as RFC 3339 writes it.
type stamped struct{ At time.Time }

const stampedLayout = "2006-01-02T15:04:05.000-07:00"

func (s stamped) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]string{"At": s.At.Format(stampedLayout)})
}

func (s *stamped) UnmarshalJSON(text []byte) error {
	var fields map[string]string
	err := json.Unmarshal(text, &fields)
	s.At, _ = time.Parse(stampedLayout, fields["At"])
	return err
}

func TestAStoredTimeIsReadBesideAJSONLayout(t *testing.T) {
	at := time.Unix(1_800_000_000, 0)
	if read := readAs[stamped](t, MsgpackCodec{}, msgpackType, map[string]any{"At": at}); !read.At.Equal(at) {
		t.Errorf("got %v", read)
	}
}
