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
	for year, offset := range map[int]int{1: 3208, 1890: 10, 1971: -2670, 2020: 3208} {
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
