package cronoq

// The content type to send when a caller names one and the codec writes another.

import (
	"encoding/json"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
)

var hasWarnedOfNamedTransforms, hasWarnedOfBytesType atomic.Bool

// signalType returns a given content type, followed by the transforms that the codec applied. A type that
// already ends with them stays as it is: up to 0.5.1 the caller had to name them.
func signalType(value any, given, written string) string {
	if given == "" {
		return written
	}
	named := withParametersOf(value, given, written)
	own, _, _ := strings.Cut(written, transformMark)
	applied, media := written[len(own):], mediaOf(own)
	isNamed := strings.HasSuffix(named, applied)
	// A value may be a transform's output, such as a reference to a file, but never zlib's.
	isStale := !isNamed || strings.HasSuffix(named, transformMark+"zlib"+applied)
	if isStale && (media == jsonType || media == msgpackType) {
		plain, _, _ := strings.Cut(named, transformMark)
		return plain + applied
	}
	if !isNamed {
		return named + applied
	}
	if applied != "" && media == bytesType && !hasWarnedOfNamedTransforms.Swap(true) {
		slog.Warn("cronoq: a signal's content type already names the client's transforms, but its bytes are still " +
			"transformed; for plain bytes, leave those names out, and to forward transformed bytes, " +
			"decode them first or use a client without transforms")
	}
	return named
}

// withParametersOf updates a given content type with the parameters that the codec wrote for a value.
func withParametersOf(value any, given, written string) string {
	if given == "" {
		return given
	}
	media := mediaOf(written)
	if (media != jsonType && media != msgpackType) || mediaOf(given) != media {
		return given
	}
	switch value.(type) {
	case json.RawMessage, *json.RawMessage:
		if media == jsonType {
			return given // The codec has only copied it.
		}
	}
	nameOf := func(parameter string) string {
		name, _, _ := strings.Cut(parameter, "=")
		return strings.ToLower(strings.TrimSpace(name))
	}
	plain, _, _ := strings.Cut(given, transformMark)
	written, _, _ = strings.Cut(written, transformMark)
	parts := strings.Split(plain, ";")
	hasForm := slices.ContainsFunc(parts, func(part string) bool { return nameOf(part) == "form" })
	fresh := slices.DeleteFunc(strings.Split(written, ";")[1:], func(part string) bool {
		return hasForm && part == plainFormParameter
	})
	stale := map[string]bool{"strings": true, "floats": true} // These count the values of one payload.
	for _, part := range fresh {
		stale[nameOf(part)] = true
	}
	if stale["bytes"] {
		stale["text"] = true
	}
	parts = slices.DeleteFunc(parts, func(part string) bool { return stale[nameOf(part)] })
	return strings.Join(append(parts, fresh...), ";") + given[len(plain):]
}

// areOtherFormats reports whether one content type is JSON and the other MessagePack.
func areOtherFormats(one, other string) bool {
	one, other = mediaOf(one), mediaOf(other)
	return (one == jsonType && other == msgpackType) || (one == msgpackType && other == jsonType)
}

// warnIfLabelledAsBytes logs once that a value keeps the content type of bytes, which may be deliberate.
func warnIfLabelledAsBytes(given, written string) {
	media := mediaOf(written)
	isValue := media == jsonType || media == msgpackType
	if isValue && given != "" && mediaOf(given) == bytesType && !hasWarnedOfBytesType.Swap(true) {
		slog.Warn("cronoq: a value is sent with the content type application/octet-stream, so handlers get its " +
			"encoding as bytes; if it replaces the bytes of a schedule that you have read, clear the content type too")
	}
}
