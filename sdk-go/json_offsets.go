package cronoq

import (
	"bytes"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"time"
)

// Some zones had UTC offsets with seconds until 1972. RFC 3339 has no place for them, and
// encoding/json drops them without moving the clock, which changes the instant.

const (
	minuteSeconds = 60
	daySeconds    = 24 * 60 * minuteSeconds
)

// mayHaveOffsetSeconds looks for a time with an offset. Z is written only for exactly zero.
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
		if clock, _, _ := bytes.Cut(after, []byte(`"`)); !bytes.HasSuffix(clock, []byte("Z")) {
			return true
		}
	}
}

// withWholeOffset rounds the offset of a time up, so that a midnight keeps its date.
func withWholeOffset(instant time.Time) (time.Time, bool) {
	_, offset := instant.Zone()
	lacking := (minuteSeconds - offset%minuteSeconds) % minuteSeconds
	if lacking == 0 {
		return instant, false
	}
	if offset+lacking == daySeconds {
		lacking -= minuteSeconds
	}
	return instant.In(time.FixedZone("", offset+lacking)), true
}

// correctedTime gives a whole offset to a time, or to a copy of a struct that embeds one. Such a struct
// may have a format of its own, so it changes only if write would shift its instant.
func correctedTime(value reflect.Value, write func(reflect.Value) (string, error)) (reflect.Value, bool) {
	if value.Type() == timeType {
		instant, _ := reflect.TypeAssert[time.Time](value)
		if whole, isChanged := withWholeOffset(instant); isChanged {
			return reflect.ValueOf(whole), true
		}
		return value, false
	}
	index := infoOf(value.Type()).timeIndex
	if index == nil {
		return value, false
	}
	held, err := value.FieldByIndexErr(index)
	if err != nil || !held.CanInterface() {
		return value, false
	}
	whole, isChanged := new(correction).of(held)
	if !isChanged {
		return value, false
	}
	instant, _ := reflect.TypeAssert[time.Time](reflect.Indirect(held))
	if text, err := write(value); err != nil || !isShifted(text, instant) {
		return value, false
	}
	made := reflect.New(value.Type()).Elem()
	made.Set(value)
	fieldOfCopy(made, index).Set(whole)
	return made, true
}

// correctedKey is correctedTime for the key of a map, which MarshalText writes.
func correctedKey(key reflect.Value) (reflect.Value, bool) {
	switch key.Kind() {
	case reflect.Struct:
		return correctedTime(key, textOf)
	case reflect.Interface:
		return correctedKey(key.Elem())
	case reflect.Pointer:
		if held, isChanged := correctedKey(key.Elem()); isChanged {
			made := reflect.New(held.Type())
			made.Elem().Set(held)
			return made, true
		}
	}
	return key, false
}

// isShifted reports whether a text is an instant's RFC 3339 without the seconds of its offset.
func isShifted(text string, instant time.Time) bool {
	read, err := time.Parse(time.RFC3339, strings.Trim(text, `"`))
	_, offset := instant.Zone()
	return err == nil && read.Unix()-instant.Unix() == int64(offset%minuteSeconds)
}

// jsonOf writes a part of a value as encoding/json does, with the methods of its pointer if it has one.
func jsonOf(value reflect.Value) (string, error) {
	if value.CanAddr() {
		value = value.Addr()
	}
	text, err := json.Marshal(value.Interface())
	return string(text), err
}

// embeddedTime returns the index of the shallowest time that a struct embeds, or nil.
func embeddedTime(of reflect.Type, outer []reflect.Type) (index []int) {
	for field := range of.Fields() {
		held := field.Type
		if held.Kind() == reflect.Pointer {
			held = held.Elem()
		}
		if !field.Anonymous || held.Kind() != reflect.Struct || slices.Contains(outer, held) {
			continue
		}
		if held == timeType {
			return field.Index
		}
		inner := embeddedTime(held, append(slices.Clip(outer), held))
		if inner != nil && (index == nil || len(inner)+1 < len(index)) {
			index = slices.Concat(field.Index, inner)
		}
	}
	return index
}
