package cronoq

import (
	"encoding/json"
	"errors"
	stdlog "log"
	"log/slog"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
)

// logOf returns what is logged when no type has been warned of yet.
func logOf(run func()) string {
	var log strings.Builder
	// Restoring the default logger does not restore the log package.
	defer stdlog.SetFlags(stdlog.Flags())
	defer stdlog.SetOutput(stdlog.Writer())
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	warnedOfType.Clear()
	misreadings.Lock()
	clear(misreadings.logged)
	misreadings.Unlock()
	run()
	return log.String()
}

// sizedLabel adds a key to its fields, and leaves its link out.
type sizedLabel struct {
	Image any
	Self  *sizedLabel
}

func (l *sizedLabel) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"image": l.Image, "size": 1})
}

// textLabel writes its bytes as text.
type textLabel struct{ Image []byte }

func (l textLabel) MarshalJSON() ([]byte, error) { return json.Marshal(string(l.Image)) }

// lockedLabel may change whenever its lock is not held.
type lockedLabel struct {
	mutex sync.Mutex
	Parts map[string][]byte
}

func (l *lockedLabel) MarshalJSON() ([]byte, error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return json.Marshal(l.Parts)
}

// labelUnion writes a variant that has no name in JSON.
type labelUnion struct{ scan *struct{ Image []byte } }

func (u labelUnion) MarshalJSON() ([]byte, error) { return json.Marshal(u.scan) }

// cachedNote has bytes that it does not write.
type cachedNote struct {
	Text  string
	Label json.Marshaler
	raw   []byte
}

func (n cachedNote) MarshalJSON() ([]byte, error) { return json.Marshal([]any{n.Text, n.Label}) }

func TestJSONMarksTheBase64OfAJSONWriter(t *testing.T) {
	cyclic := &sizedLabel{Image: "abcd"}
	cyclic.Self = cyclic
	for _, test := range []struct {
		sent     any
		isMarked bool
	}{
		{&sizedLabel{Image: []byte{1}}, true},
		{map[string]any{"a": []*sizedLabel{nil, {Image: [][]byte{{1}}}}}, true},
		{map[int]*sizedLabel{1: {Image: []byte{1}}}, true},
		{&sizedLabel{Image: map[string]any{"a": []byte{1}}}, false}, // A lock elsewhere may guard the map.
		{cyclic, false},
		{[]labelUnion{{&struct{ Image []byte }{[]byte{1}}}}, true},
		{labelUnion{}, false},
		{cachedNote{Text: "tests", raw: []byte{1}}, false},
		{cachedNote{Label: labelUnion{&struct{ Image []byte }{[]byte{1}}}}, true},
		{textLabel{[]byte("abcd")}, false},
		{&lockedLabel{Parts: map[string][]byte{"a": {1}}}, true},
	} {
		_, contentType, err := JSONCodec{}.Encode(test.sent)
		if err != nil || strings.HasPrefix(contentType, base64Type) != test.isMarked {
			t.Errorf("%#v: got %q, %v", test.sent, contentType, err)
		}
	}
}

// labelEvent puts its label's fields beside a tag.
type labelEvent struct{ Label *struct{ Image []byte } }

func (e labelEvent) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"Type": "label", "Image": e.Label.Image})
}

func TestMsgpackMarksTheBase64OfAJSONWriter(t *testing.T) {
	event := labelEvent{&struct{ Image []byte }{[]byte{255, 0, 1}}}
	var read []struct{ Image, Note []byte }
	err := recode(MsgpackCodec{}, []any{event, map[string]string{"Note": "abcd"}}, &read)
	if err != nil || string(read[0].Image) != "\xff\x00\x01" || string(read[1].Note) != "abcd" {
		t.Errorf("got %q, %v", read, err)
	}
	if _, contentType, _ := (MsgpackCodec{}).Encode(labelUnion{event.Label}); !strings.Contains(contentType, "bytes=") {
		t.Errorf("a union got %q", contentType)
	}
	if _, contentType, _ := (MsgpackCodec{}).Encode(&sizedLabel{Image: []byte{1}}); contentType != jsonFormType {
		t.Errorf("bytes that are binary got %q", contentType)
	}
}

// taggedEvent reads its ids with encoding/json, into a field that has no name there.
type taggedEvent struct {
	IDs      []any `json:"-"`
	IsUnique bool  `json:"-"`
}

func (e *taggedEvent) UnmarshalJSON(text []byte) error {
	var read struct {
		IDs    []any
		Unique bool
	}
	err := json.Unmarshal(text, &read)
	if e.IDs, e.IsUnique = read.IDs, read.Unique; e.IsUnique {
		e.IDs = slices.Compact(e.IDs)
	}
	return err
}

func TestJSONKeepsLargeIntegersBesideAJSONReader(t *testing.T) {
	const id = int64(1234567890123456789)
	type outer struct {
		Events []taggedEvent
		Own    any
	}
	for _, ids := range [][]any{{id, 2.0}, {id, id + 1, -id, uint64(1<<64 - 1)}} {
		var read outer
		sent := map[string]any{"Events": []any{map[string]any{"IDs": ids}}, "Own": id}
		err := recode(JSONCodec{Strict: true}, sent, &read)
		if err != nil || !reflect.DeepEqual(read, outer{[]taggedEvent{{IDs: ids}}, id}) {
			t.Errorf("%v: got %#v, %v", ids, read, err)
		}
	}
	sent := map[string]any{"IDs": []any{id, id + 1}, "Unique": true}
	var read taggedEvent
	var err error
	log := logOf(func() { err = recode(JSONCodec{}, sent, &read) })
	if err != nil || log == "" || !reflect.DeepEqual(read.IDs, []any{float64(id)}) {
		t.Errorf("got %v, %v, %q", read, err, log)
	}
	if err := recode(JSONCodec{Strict: true}, sent, &read); !errors.Is(err, errSharedFloat) {
		t.Errorf("got %v", err)
	}
}

func TestJSONKeepsWhatTheTargetOfAJSONReaderHeld(t *testing.T) {
	read := map[string]taggedEvent{"kept": {}}
	var err error
	log := logOf(func() {
		err = JSONCodec{}.Decode([]byte(`{"a":{"IDs":[1234567890123456789,1234567890123456790]}}`), jsonType, &read)
	})
	if err != nil || log == "" || len(read) != 2 {
		t.Errorf("got %v, %v, %q", read, err, log)
	}
}

func TestJSONTakesNoIntegerBeyond64BitsForItsNeighbour(t *testing.T) {
	sent := taggedEvent{IDs: []any{uint64(1<<64 - 1), json.Number("18446744073709551617")}}
	var read taggedEvent
	if err := recode(JSONCodec{}, map[string]any{"IDs": sent.IDs}, &read); err != nil || !reflect.DeepEqual(read, sent) {
		t.Errorf("got %v, %v", read, err)
	}
}

func TestJSONReadsURLSafeBytesBesideRoundedIntegers(t *testing.T) {
	const payload = `{"Data":"-_8=","Event":{"IDs":[1234567890123456789,1234567890123456790],"Unique":true}}`
	var read struct {
		Data  []byte
		Event taggedEvent
	}
	var err error
	log := logOf(func() { err = JSONCodec{}.Decode([]byte(payload), jsonType+";bytes=base64url", &read) })
	if err != nil || log == "" || len(read.Data) != 2 {
		t.Errorf("got %v, %v, %q", read, err, log)
	}
}

// namedNode is only its name in JSON.
type namedNode struct {
	Next *namedNode
	Hash []byte
}

func (*namedNode) MarshalText() ([]byte, error) { return []byte("node"), nil }

func TestJSONLeavesAWritersOwnFieldsAlone(t *testing.T) {
	node := &namedNode{}
	node.Next = node
	search := bytesSearch{steps: 100}
	if search.finds(reflect.ValueOf(node), false) || search.steps < 99 {
		t.Errorf("a type that writes text was entered, with %d steps left", search.steps)
	}
	if !hasLock(reflect.TypeFor[struct{ *lockedLabel }]()) {
		t.Error("an embedded mutex was missed")
	}
}

// guardedLabel keeps its mutex in an inner struct.
type guardedLabel struct{ state struct{ mutex sync.Mutex } }

func (*guardedLabel) MarshalText() ([]byte, error) { return []byte("a"), nil }

// sharedLabel is copied for each call of its marshaler.
type sharedLabel struct{ Mutex *sync.Mutex }

func (sharedLabel) MarshalText() ([]byte, error) { return []byte("a"), nil }

// Filling a nil slice copies its struct, whose mutex another goroutine may hold.
func TestJSONWarnsInsteadOfCopyingAWritersMutex(t *testing.T) {
	type holder[T any] struct {
		Label T
		Tags  []string
	}
	type outer struct {
		*holder[guardedLabel]
		More []string
	}
	for _, test := range []struct {
		sent any
		want string
	}{
		{&holder[lockedLabel]{}, `{"Label":null,"Tags":null}`},
		{&holder[[1]guardedLabel]{}, `{"Label":["a"],"Tags":null}`},
		{&outer{holder: &holder[guardedLabel]{}}, `{"Label":"a","Tags":null,"More":[]}`},
		{&outer{holder: &holder[guardedLabel]{Tags: []string{}}}, `{"Label":"a","Tags":[],"More":[]}`},
		{&holder[*guardedLabel]{Label: &guardedLabel{}}, `{"Label":"a","Tags":[]}`},
		{&holder[sharedLabel]{}, `{"Label":"a","Tags":[]}`},
	} {
		var payload []byte
		var err error
		log := logOf(func() { payload, _, err = JSONCodec{}.Encode(test.sent) })
		isLeft := strings.Contains(test.want, `"Tags":null`)
		if err != nil || string(payload) != test.want || (log != "") != isLeft {
			t.Errorf("%T: got %s, %v, %q", test.sent, payload, err, log)
		}
		if _, _, err := (JSONCodec{Strict: true}).Encode(test.sent); (err != nil) != isLeft {
			t.Errorf("%T: a strict codec gives %v", test.sent, err)
		}
	}
}
