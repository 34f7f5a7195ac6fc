package cronoq

import (
	"testing"
	"time"
)

// Setting time.Local would race with other tests, so this instant is past 9999 in every zone.
func TestMsgpack_ReadsALocalYearPast9999InUTC(t *testing.T) {
	sent, read := time.Date(10000, 1, 2, 0, 0, 0, 0, time.UTC), time.Time{}
	payload, contentType, err := MsgpackCodec{}.Encode(sent)
	if err == nil {
		err = MsgpackCodec{}.Decode(payload, contentType, &read)
	}
	if err != nil || !read.Equal(sent) || read.Location() != time.UTC {
		t.Error(read, err)
	}
}

func TestMsgpack_ReadsAnUntypedYearPast9999InUTC(t *testing.T) {
	sent := time.Date(10000, 1, 2, 0, 0, 0, 0, time.UTC)
	var read []any
	payload, contentType, err := MsgpackCodec{}.Encode([]any{map[string]any{"ends": []any{sent}}})
	if err == nil {
		err = MsgpackCodec{}.Decode(payload, contentType, &read)
	}
	if err != nil || read[0].(map[string]any)["ends"].([]any)[0] != any(sent) {
		t.Error(read, err)
	}
}
