package cronoq

import (
	"bytes"
	"reflect"
	"time"
)

// Some zones had UTC offsets with seconds until 1972. RFC 3339 has no place for them, and
// encoding/json drops them without moving the clock, which changes the instant.

// mayHaveOffsetSeconds looks for a time before 1973, or with an offset that no zone has today.
func mayHaveOffsetSeconds(payload []byte) bool {
	for {
		before, after, isFound := bytes.Cut(payload, []byte("T"))
		if !isFound {
			return false
		}
		payload = after
		start := len(before) - len(`"2006-01-02`)
		if start < 0 || before[start] != '"' || before[start+len(`"2006`)] != '-' {
			continue
		}
		if string(before[start+1:]) < "1973" {
			return true
		}
		clock, _, _ := bytes.Cut(after, []byte(`"`))
		if bytes.HasSuffix(clock, []byte("Z")) {
			continue
		}
		if minutes := string(clock[max(0, len(clock)-2):]); minutes != "00" && minutes != "30" && minutes != "45" {
			return true
		}
	}
}

// withWholeOffset rounds the offset of a time up, so that a midnight keeps its date.
func withWholeOffset(value reflect.Value) (reflect.Value, bool) {
	const minute = 60
	instant, _ := value.Interface().(time.Time)
	_, offset := instant.Zone()
	lacking := (minute - offset%minute) % minute
	if lacking == 0 {
		return value, false
	}
	return reflect.ValueOf(instant.In(time.FixedZone("", offset+lacking))), true
}
