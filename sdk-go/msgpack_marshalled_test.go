//go:build goexperiment.jsonv2

package cronoq

import (
	"cmp"
	"encoding/json"
	"errors"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"
)

// typedEvent adds a key to its fields in JSON.
type typedEvent struct{ Data any }

func (e typedEvent) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"type": "event", "data": e.Data})
}

func (e *typedEvent) UnmarshalJSON(text []byte) error {
	type plain typedEvent
	return json.Unmarshal(text, (*plain)(e))
}

// bareValue is only its field in JSON.
type bareValue struct{ Value any }

func (b bareValue) MarshalJSON() ([]byte, error)     { return json.Marshal(b.Value) }
func (b *bareValue) UnmarshalJSON(text []byte) error { return json.Unmarshal(text, &b.Value) }

// flatRecord has the keys of its map beside its name.
type flatRecord struct {
	Name string
	Rest map[string]any
}

func (f flatRecord) MarshalJSON() ([]byte, error) {
	all := map[string]any{"name": f.Name}
	maps.Copy(all, f.Rest)
	return json.Marshal(all)
}

func (f *flatRecord) UnmarshalJSON(text []byte) error {
	err := json.Unmarshal(text, &f.Rest)
	f.Name, _ = f.Rest["name"].(string)
	delete(f.Rest, "name")
	return err
}

// renamedBody has its field under a name that no tag gives.
type renamedBody struct{ Value any }

func (r renamedBody) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"body": r.Value})
}

func (r *renamedBody) UnmarshalJSON(text []byte) error {
	var all map[string]any
	err := json.Unmarshal(text, &all)
	r.Value = all["body"]
	return err
}

// writtenOnly has no UnmarshalJSON, and leaves a cycle out.
type writtenOnly struct {
	Data any
	Self *writtenOnly
}

func (w writtenOnly) MarshalJSON() ([]byte, error) { return json.Marshal(struct{ Data any }{w.Data}) }

func TestMsgpackKeepsUntypedValuesBesideAJSONWriter(t *testing.T) {
	shared := []any{[]byte{1}, "AQ==", time.Unix(1_800_000_000, 5), int8(5), 2.0, 1e18, nil, int64(-1<<60 + 1)}
	for _, data := range append(shared, map[string]any{"a": shared, "b": shared}) {
		for _, sent := range []any{
			typedEvent{data}, []bareValue{{data}}, flatRecord{"a", map[string]any{"key": data}}, writtenOnly{Data: data},
		} {
			read := reflect.New(reflect.TypeOf(sent))
			err := recode(MsgpackCodec{Strict: true}, sent, read.Interface())
			if err != nil || !reflect.DeepEqual(read.Elem().Interface(), sent) {
				t.Errorf("%#v: got %#v, %v", sent, read.Elem(), err)
			}
		}
	}
	var read typedEvent
	err := recode(MsgpackCodec{}, typedEvent{map[int][]byte{1: {1}}}, &read)
	if err != nil || !reflect.DeepEqual(read.Data, map[any]any{int64(1): []byte{1}}) {
		t.Errorf("got %#v, %v", read, err)
	}
}

func TestMsgpackWalksNoCycleThatAJSONWriterSkips(t *testing.T) {
	sent := &writtenOnly{Data: []byte{1}}
	sent.Self = sent
	var read writtenOnly
	if err := recode(MsgpackCodec{Strict: true}, sent, &read); err != nil || !reflect.DeepEqual(read.Data, sent.Data) {
		t.Errorf("got %v, %v", read, err)
	}
}

func TestMsgpackWarnsOfAnUntypedValueThatAJSONWriterMoves(t *testing.T) {
	for sent, isLost := range map[any]bool{
		renamedBody{1}: true, renamedBody{time.Unix(0, 0)}: true, typedEvent{[2]byte{}}: true,
		&masked{Pin: 1234, Version: 1, Hidden: 1}: false, &masked{Pin: []byte("secret"), Hidden: [2]byte{}}: false,
		renamedBody{1.0}: false, renamedBody{"a"}: false, renamedBody{}: false,
	} {
		var err error
		log := logOf(func() { _, _, err = MsgpackCodec{}.Encode(sent) })
		_, _, refusal := MsgpackCodec{Strict: true}.Encode(sent)
		if err != nil || (log != "") != isLost || refusal != nil {
			t.Errorf("%#v: got %v, %v, %q", sent, err, refusal, log)
		}
	}
}

// masked hides two fields in JSON.
type masked struct {
	Version     int
	Pin, Hidden any
}

func (m *masked) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"Version": m.Version, "Pin": "***"})
}

// linkedNode leaves its links out of its JSON.
type linkedNode struct {
	Links []*linkedNode
	Index map[string]any
	Data  any
}

func (n *linkedNode) MarshalJSON() ([]byte, error) { return json.Marshal(struct{ Data any }{n.Data}) }

func TestMsgpackWalksNoMoreThanAJSONWriterWrites(t *testing.T) {
	allocations := func(count int) float64 {
		data := []byte{1} // It is also in what is left out.
		sent := &linkedNode{Data: data, Index: map[string]any{}}
		for index := range count {
			sent.Links = append(sent.Links, &linkedNode{Data: data})
			sent.Index[strconv.Itoa(index)] = index
		}
		return testing.AllocsPerRun(1, func() {
			var read writtenOnly
			if err := recode(MsgpackCodec{}, sent, &read); err != nil || !reflect.DeepEqual(read.Data, data) {
				t.Errorf("got %v, %v", read, err)
			}
		})
	}
	if few, many := allocations(100), allocations(10_000); many > 5*few {
		t.Errorf("%v allocations, then %v", few, many)
	}
}

var sharedOptions = map[string]any{"Name": "none"}

// defaulted links a map that is shared.
type defaulted struct {
	Name    string
	Options map[string]any
}

func (d defaulted) MarshalJSON() ([]byte, error) { return json.Marshal(struct{ Name string }{d.Name}) }

func (d *defaulted) UnmarshalJSON(text []byte) error {
	type plain defaulted
	d.Options = sharedOptions
	return json.Unmarshal(text, (*plain)(d))
}

func TestMsgpackWritesToNoMapThatAJSONReaderShares(t *testing.T) {
	var readers sync.WaitGroup
	for range 4 {
		readers.Go(func() {
			for range 2000 {
				if err := recode(MsgpackCodec{}, defaulted{Name: "a"}, new(defaulted)); err != nil {
					t.Error(err)
				}
			}
		})
	}
	readers.Wait()
}

// uniqueBody drops an item that is equal to the one before it.
type uniqueBody struct{ Items []any }

func (u uniqueBody) MarshalJSON() ([]byte, error) { return renamedBody{u.Items}.MarshalJSON() }

func (u *uniqueBody) UnmarshalJSON(text []byte) error {
	var all map[string][]any
	err := json.Unmarshal(text, &all)
	u.Items = slices.Compact(all["body"])
	return err
}

// selfLinked links itself when it is read.
type selfLinked struct {
	Data any
	Self *selfLinked
}

func (s *selfLinked) UnmarshalJSON(text []byte) error {
	var body renamedBody
	err := body.UnmarshalJSON(text)
	s.Data, s.Self = body.Value, s
	return err
}

func TestMsgpackFollowsIntegersBesideACycle(t *testing.T) {
	ids := []any{int64(-1<<60 + 1), int64(-1<<60 + 2)}
	var read selfLinked
	if err := recode(MsgpackCodec{}, renamedBody{ids}, &read); err != nil || !reflect.DeepEqual(read.Data, ids) {
		t.Errorf("got %v, %v", read.Data, err)
	}
}

// compacted drops the nulls of its list.
type compacted struct {
	Count int
	Items []any
}

func (c *compacted) UnmarshalJSON(text []byte) error {
	type plain compacted
	err := json.Unmarshal(text, (*plain)(c))
	c.Items = slices.DeleteFunc(c.Items, func(item any) bool { return item == nil })
	return err
}

// click has its ids in a typed field, an `any` and text.
type click struct {
	User int64
	Meta map[string]any
	Raw  json.RawMessage
}

// clickEvent decodes its `any` into a struct, and keeps a map outside its fields.
type clickEvent struct {
	Data  any
	Extra map[string]any `json:"-"`
}

func (c clickEvent) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"Data": c.Data, "More": c.Extra})
}

func (c *clickEvent) UnmarshalJSON(text []byte) error {
	var read struct {
		Data click
		More map[string]any
	}
	err := json.Unmarshal(text, &read)
	c.Data, c.Extra = read.Data, read.More
	return err
}

// sortedClicks sorts its list when it is read.
type sortedClicks struct{ Clicks []click }

func (s *sortedClicks) UnmarshalJSON(text []byte) error {
	type plain sortedClicks
	err := json.Unmarshal(text, (*plain)(s))
	slices.SortFunc(s.Clicks, func(one, other click) int { return cmp.Compare(one.User, other.User) })
	return err
}

func TestMsgpackRoundsNoNeighbouringIntegers(t *testing.T) {
	const id = int64(-1<<60 + 1)
	ids := []any{id, id + 1}
	first := click{id + 2, map[string]any{"id": id}, strconv.AppendInt(nil, id+3, 10)}
	second := click{id + 4, map[string]any{"id": id + 1}, []byte("1")}
	for _, pair := range [][]any{
		{typedEvent{ids}}, {bareValue{ids}}, {renamedBody{ids}},
		{renamedBody{map[string]any{"a": uint64(-id), "b": ids, "c": uint64(1 - id)}}},
		{clickEvent{first, map[string]any{"ids": ids}}},
		{compacted{1, []any{id, nil, id + 1}}, compacted{1, ids}},
		{sortedClicks{[]click{second, first}}, sortedClicks{[]click{first, second}}},
	} {
		sent, want := pair[0], pair[len(pair)-1]
		read := reflect.New(reflect.TypeOf(sent))
		err := recode(MsgpackCodec{Strict: true}, sent, read.Interface())
		if err != nil || !reflect.DeepEqual(read.Elem().Interface(), want) {
			t.Errorf("%#v: got %#v, %v", sent, read.Elem(), err)
		}
	}
	if err := recode(MsgpackCodec{}, uniqueBody{ids}, new(uniqueBody)); !errors.Is(err, errSharedFloat) {
		t.Errorf("got %v", err)
	}
	// The method takes this count only at the second call.
	var read compacted
	if err := recode(MsgpackCodec{}, map[string]any{"Count": 1.0, "Items": []any{id}}, &read); err != nil || read.Items[0] != id {
		t.Errorf("got %v, %v", read, err)
	}
}

// tokyoShift writes and reads only whole seconds in one zone.
type tokyoShift struct {
	At    time.Time
	Hours int
	Site  string
}

var tokyoZone = time.FixedZone("JST", 9*3600)

func (s tokyoShift) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"At": s.At.In(tokyoZone).Format(time.DateTime), "Hours": s.Hours, "Site": s.Site})
}

func (s *tokyoShift) UnmarshalJSON(text []byte) (err error) {
	fields := struct {
		At, Site string
		Hours    int
	}{Site: "main"}
	if err := json.Unmarshal(text, &fields); err != nil || fields.Hours < 0 {
		return errors.Join(err, errors.New("invalid shift"))
	}
	s.Hours, s.Site = fields.Hours, fields.Site
	s.At, err = time.ParseInLocation(time.DateTime, fields.At, tokyoZone)
	return err
}

// displayed writes a layout that it does not read.
type displayed struct{ At time.Time }

func (d displayed) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]string{"At": d.At.Format(time.Kitchen)})
}

func (d *displayed) UnmarshalJSON(text []byte) error {
	type plain displayed
	return json.Unmarshal(text, (*plain)(d))
}

func TestAJSONReaderHoldsBesideAFixedZone(t *testing.T) {
	at := time.Unix(1_800_000_000, 5)
	for _, codec := range []Codec{MsgpackCodec{}, MsgpackCodec{Strict: true}} {
		for _, hours := range []int{8, -8} {
			payload, contentType, _ := codec.Encode(map[string]any{"At": at.UTC(), "Hours": hours})
			for _, contentType := range []string{contentType, msgpackType} {
				var read tokyoShift
				err := codec.Decode(payload, contentType, &read)
				if (err != nil) != (hours < 0) || (err == nil && read != tokyoShift{at.In(tokyoZone), 8, "main"}) {
					t.Errorf("%v, %s, %d: got %v, %v", codec, contentType, hours, read, err)
				}
			}
		}
	}
	if read := readAs[displayed](t, MsgpackCodec{}, msgpackType, map[string]any{"At": at}); !read.At.Equal(at) {
		t.Errorf("got %v", read)
	}
}

func TestStrictMsgpackSkipsNoJSONReaderThatRefuses(t *testing.T) {
	sent := map[string]any{"Items": []any{"a"}}
	if err := recode(MsgpackCodec{}, sent, new(reversed)); err != nil {
		t.Error(err)
	}
	if err := recode(MsgpackCodec{Strict: true}, sent, new(reversed)); !errors.Is(err, ErrPayload) {
		t.Errorf("got %v", err)
	}
}

// excerpt has no UnmarshalJSON, and writes at most three bytes.
type excerpt struct{ Body []byte }

func (e excerpt) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"Body": e.Body[:min(3, len(e.Body))], "Kind": "excerpt"})
}

// lettered has no UnmarshalJSON, and writes its bytes as text.
type lettered struct{ Body []byte }

func (l lettered) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]string{"Body": string(l.Body)})
}

func TestMsgpackKeepsBytesBesideAJSONWriter(t *testing.T) {
	for _, pair := range [][2]any{
		{excerpt{[]byte("one")}, excerpt{[]byte("one")}},
		{excerpt{[]byte("cattle")}, excerpt{[]byte("cat")}},
		{excerpt{[]byte("one")}, map[string]any{"Body": []byte("one"), "Kind": "excerpt"}},
		{lettered{[]byte("abcd")}, lettered{[]byte("abcd")}},
	} {
		read := reflect.New(reflect.TypeOf(pair[1]))
		err := recode(MsgpackCodec{}, pair[0], read.Interface())
		if err != nil || !reflect.DeepEqual(read.Elem().Interface(), pair[1]) {
			t.Errorf("%#v: got %#v, %v", pair[0], read.Elem(), err)
		}
	}
	if err := recode(MsgpackCodec{Strict: true}, []lettered{{[]byte("abcd")}}, new([]lettered)); err != nil {
		t.Error(err)
	}
}

// inDollars has no UnmarshalJSON, so its cents are read as dollars.
type inDollars int

func (d inDollars) MarshalJSON() ([]byte, error) { return json.Marshal(float64(d) / 100) }

func TestMsgpackNoticesAJSONWriterWithoutAReader(t *testing.T) {
	const cause = "has MarshalJSON but no UnmarshalJSON"
	var err error
	log := logOf(func() { err = recode(MsgpackCodec{}, []inDollars{1000}, new([]inDollars)) })
	if err != nil || !strings.Contains(log, cause) {
		t.Errorf("got %v, %q", err, log)
	}
	for sent, codec := range map[inDollars]Codec{1000: MsgpackCodec{Strict: true}, 999: MsgpackCodec{}} {
		if err := recode(codec, sent, new(inDollars)); err == nil || !strings.Contains(err.Error(), cause) {
			t.Errorf("%d: got %v", sent, err)
		}
	}
}

// versionedCount requires a key that only its JSON has.
type versionedCount struct{ Count int }

func (v versionedCount) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]int{"Count": v.Count, "Version": 1})
}

func (v *versionedCount) UnmarshalJSON(text []byte) error {
	var read struct{ Count, Version int }
	if err := json.Unmarshal(text, &read); err != nil || read.Version != 1 || read.Count < 0 {
		return errors.Join(err, errors.New("invalid count or version"))
	}
	v.Count = read.Count
	return nil
}

func TestAStoredValueNeedsNoKeyThatAJSONWriterAdds(t *testing.T) {
	for _, test := range []struct {
		sent        map[string]int
		contentType string
		isRead      bool
	}{
		{map[string]int{"Count": 2}, msgpackType, true},
		{map[string]int{"Count": -2}, msgpackType, false},
		{map[string]int{"Count": 2, "Version": 9}, msgpackType, false},
		{map[string]int{"Count": 2}, msgpackType + ";" + plainFormParameter, false},
	} {
		payload, _, _ := MsgpackCodec{}.Encode(test.sent)
		var read versionedCount
		err := MsgpackCodec{}.Decode(payload, test.contentType, &read)
		if (err == nil) != test.isRead || (err == nil && read.Count != 2) {
			t.Errorf("%v: got %v, %v", test, read, err)
		}
	}
}

// lockedCount cannot be written without its lock, which is not sent.
type lockedCount struct {
	lock  *sync.Mutex
	Count int
}

func (l lockedCount) MarshalJSON() ([]byte, error) {
	l.lock.Lock()
	defer l.lock.Unlock()
	return json.Marshal(map[string]int{"Count": l.Count})
}

// countWithReader gets a lock when it is read.
type countWithReader struct{ lockedCount }

func (c *countWithReader) UnmarshalJSON(text []byte) error {
	c.lock = new(sync.Mutex)
	return json.Unmarshal(text, &c.lockedCount)
}

func TestMsgpackReadsAValueThatItsWriterWouldPanicAt(t *testing.T) {
	sent := map[string]int{"Count": 2}
	if read := readAs[lockedCount](t, MsgpackCodec{}, jsonFormType, sent); read.Count != 2 {
		t.Errorf("got %v", read)
	}
	if read := readAs[countWithReader](t, MsgpackCodec{}, msgpackType, sent); read.Count != 2 {
		t.Errorf("got %v", read)
	}
}

// tally has only an UnmarshalJSON.
type tally struct {
	Name  string
	Share float32
	Total versionedCount
	IDs   []any
}

func (t *tally) UnmarshalJSON(text []byte) error {
	type plain tally
	return json.Unmarshal(text, (*plain)(t))
}

func TestAStoredFieldNeedsNoKeyThatItsJSONWriterAdds(t *testing.T) {
	stored := map[string]versionedCount{"Total": {2}}
	if read := readAs[tally](t, MsgpackCodec{}, msgpackType, stored); read.Total.Count != 2 {
		t.Errorf("got %v", read)
	}
}

func TestStandInsKeepDefaultsAndTypedFloats(t *testing.T) {
	const id = int64(-1<<60 + 1)
	read, want := tally{Name: "default"}, tally{Name: "default", Share: float32(id), IDs: []any{id, id + 1}}
	payload, _, _ := MsgpackCodec{}.Encode(map[string]any{"Share": id, "IDs": want.IDs})
	if err := (MsgpackCodec{}).Decode(payload, jsonFormType, &read); err != nil || !reflect.DeepEqual(read, want) {
		t.Errorf("got %v, %v", read, err)
	}
}

// versionedSet adds a key that it does not require, and drops duplicates.
type versionedSet struct{ IDs []any }

func (v versionedSet) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"IDs": v.IDs, "Version": 1})
}

func (v *versionedSet) UnmarshalJSON(text []byte) error {
	type plain versionedSet
	err := json.Unmarshal(text, (*plain)(v))
	v.IDs = slices.Compact(v.IDs)
	return err
}

func TestMsgpackWarnsOfASkippedReaderBesideAnAddedKey(t *testing.T) {
	sent := versionedSet{[]any{int64(-1 << 60), int64(-1<<60 + 1)}}
	var read versionedSet
	log := logOf(func() { read = readAs[versionedSet](t, MsgpackCodec{}, msgpackType, sent) })
	if !reflect.DeepEqual(read, sent) || !strings.Contains(log, "rounds integers") {
		t.Errorf("got %v, %q", read, log)
	}
}

func TestMsgpackKeepsTheDigitsOfRawJSON(t *testing.T) {
	type body struct {
		Raw    json.RawMessage
		Number json.Number
	}
	for _, digits := range []string{"0.10000000000000001", "-123456789012345678901234567890", "1e400"} {
		for _, sent := range []body{{[]byte(`{"rate":` + digits + "}"), "1"}, {[]byte("1"), json.Number(digits)}} {
			var read body
			var err error
			log := logOf(func() { err = recode(MsgpackCodec{}, sent, &read) })
			_, _, refusal := MsgpackCodec{Strict: true}.Encode(sent)
			if err != nil || !reflect.DeepEqual(read, sent) || log == "" || refusal == nil {
				t.Errorf("%s: got %s, %v, %q, %v", sent, read, err, log, refusal)
			}
		}
	}
	for _, sent := range []any{json.Number("a1"), bareValue{json.Number("0.10000000000000001")}} {
		if _, _, err := (MsgpackCodec{}).Encode(sent); !errors.Is(err, errInexact) {
			t.Errorf("%v: got %v", sent, err)
		}
	}
}

func TestStrictMsgpackReadsStoredRawJSON(t *testing.T) {
	stored := []byte(`{"a": 1}`)
	read := readAs[[]json.RawMessage](t, MsgpackCodec{Strict: true}, msgpackType, [][]byte{stored})
	if !reflect.DeepEqual(read, []json.RawMessage{stored}) {
		t.Errorf("got %s", read)
	}
}

func TestMsgpackChecksANumberWithoutExpandingItsExponent(t *testing.T) {
	for text, want := range map[string]bool{
		"1e-999999": false, "1e999999999": false, "0e-999999": true, "-0.0": true, "100.0": true, "0.0120E+3": true,
		"5e-324": true, "4e-324": false, "1e23": true, "9007199254740993.0": false,
		"0." + strings.Repeat("0", 20000) + "1e200001": false,
	} {
		var isExact bool
		if allocations := testing.AllocsPerRun(1, func() { _, isExact = exactNumberOf(text) }); isExact != want || allocations > 15 {
			t.Errorf("%.40s: got %v with %v allocations", text, isExact, allocations)
		}
	}
}
