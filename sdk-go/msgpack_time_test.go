package cronoq

import (
	"log/slog"
	"strings"
	"testing"
	"time"
)

func TestMsgpackCodec_WarnsOnceOfALostOffset(t *testing.T) {
	var log strings.Builder
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	hasWarnedOfOffset.Store(false)
	east := time.Unix(1, 0).In(time.FixedZone("", 7200))
	for index, instant := range []time.Time{east.UTC(), east, east} {
		payload, _, err := MsgpackCodec{}.Encode([]*time.Time{&instant})
		if err != nil || string(payload) != "\x91\xd6\xff\x00\x00\x00\x01" {
			t.Errorf("got %x, %v; want a timestamp", payload, err)
		}
		if strings.Count(log.String(), "UTC offset") != min(index, 1) {
			t.Errorf("after instant %d the log is %q", index, log.String())
		}
	}
}

func TestJSON_KeepsTheInstantOfAnOffsetWithSeconds(t *testing.T) {
	for year, offset := range map[int]int{1: 3208, 1890: 10, 1971: -2670, 2020: 3208, 2021: 3610, 2022: 10, 2023: -10} {
		at := time.Date(year, 1, 1, 0, 0, 0, 5, time.FixedZone("", offset))
		payload, _, err := encodeJSON([]any{at, &at})
		var read [2]time.Time
		if or(err, decodeJSON(payload, &read)) != nil || !read[0].Equal(at) || !read[1].Equal(at) || read[0].Day() != 1 {
			t.Errorf("%v became %s, %v", at, payload, err)
		}
	}
}

func TestCodecs_KeepTheInstantOfAKey(t *testing.T) {
	at := time.Date(1971, 1, 1, 0, 0, 0, 0, time.FixedZone("", -2670))
	for held, sent := range map[string]any{"1": map[time.Time]int{at: 1}, "[]": map[*time.Time][]int{&at: nil}, "[2]": map[time.Time][]int{at: {2}}} {
		payload, _, err := encodeJSON(sent)
		if err != nil || string(payload) != `{"1971-01-01T00:00:30-00:44":`+held+"}" {
			t.Errorf("%v became %s, %v", sent, payload, err)
		}
		payload, _, err = MsgpackCodec{}.Encode(sent)
		if err != nil || !strings.Contains(string(payload), "00:00:30-00:44") {
			t.Errorf("%v became %q, %v", sent, payload, err)
		}
	}
}

type (
	embedsTime    struct{ time.Time }
	embedsPointer struct{ *time.Time }
	holdsTime     struct{ At time.Time }
	wallClock     struct{ time.Time }
	inMillis      struct{ time.Time }
)

func (c wallClock) MarshalJSON() ([]byte, error) { return []byte(c.Format(`"15:04:05"`)), nil }

func (m inMillis) MarshalJSON() ([]byte, error) {
	return []byte(m.Format(`"2006-01-02T15:04:05.000Z07:00"`)), nil
}

func TestCodecs_KeepTheInstantOfAnEmbeddedTime(t *testing.T) {
	at := time.Date(2020, 1, 1, 0, 0, 0, 0, time.FixedZone("", 3610))
	inner := embedsTime{at}
	for want, values := range map[string][]any{
		"00:00:50+01:01": {
			inner, &inner, embedsPointer{&at}, struct{ embedsTime }{inner}, struct{ *embedsTime }{&inner},
			struct{ At *embedsTime }{&inner}, map[*embedsTime]int{&inner: 1}, map[wallClock]int{{at}: 1},
		},
		"00:00:50.000+01:01": {inMillis{at}},
		"00:00:00":           {wallClock{at}},
	} {
		for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}} {
			for _, sent := range values {
				payload, _, err := codec.Encode([]any{sent, (*embedsTime)(nil)})
				if err != nil || !strings.Contains(string(payload), want) {
					t.Errorf("%T wrote %T as %q, %v; want %s", codec, sent, payload, err, want)
				}
			}
		}
	}
	if payload, _, err := encodeJSON(at.In(time.FixedZone("", 86390))); !strings.Contains(string(payload), "22:58:50+23:59") {
		t.Errorf("the largest offset became %s, %v", payload, err)
	}
	held := holdsTime{at}
	if payload, _, err := encodeJSON(struct{ *holdsTime }{&held}); !strings.Contains(string(payload), ":50+01:01") {
		t.Errorf("a promoted field became %s, %v", payload, err)
	}
	if at.Second()+inner.Second()+held.At.Second() != 0 {
		t.Error("the caller's value has changed")
	}
}
