package cronoq

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"log/slog"
	"math"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

// Copies slog records to the log of the attempt that their context belongs to.

var isCapturing atomic.Bool

// LogHandler returns a slog handler that passes records on to next and copies those logged with a
// handler's context, as by slog.InfoContext(ctx, …), to the attempt's log. Next decides which levels
// are enabled; nil writes text to the standard logger's output. So does slog's initial handler here, and
// neither takes that logger's lock: if both are in use, the output must be safe for concurrent use.
// After slog.SetDefault, that output logs every line at one level, so pass the default's handler instead.
//
// The copy hides the attributes that next hides.
// If next is slog's text or JSON handler, its ReplaceAttr applies. Any
// other handler may redact attributes in ways that cannot be seen from outside, so only the message is
// copied; use [AttemptLogHandler] to keep the attributes.
func LogHandler(next slog.Handler) slog.Handler {
	if _, copiesAlready := next.(*logHandler); copiesAlready {
		return next
	}
	if next == nil {
		next = slog.NewTextHandler(log.Writer(), nil)
	} else if fmt.Sprintf("%T", next) == "*slog.defaultHandler" {
		next = standInFor(next)
	}
	isCapturing.Store(true)
	return &logHandler{next: next, format: formatOf(next)}
}

// standInFor returns a text handler with the present level, attributes and groups of slog's initial
// handler, which deadlocks when it is wrapped and made the default again.
func standInFor(initial slog.Handler) slog.Handler {
	level := slog.Level(math.MinInt8)
	for level < math.MaxInt8 && !initial.Enabled(context.Background(), level) {
		level++
	}
	text := slog.NewTextHandler(log.Writer(), &slog.HandlerOptions{Level: level})
	// Both keep these in the same private struct. If the layout changes, they are left out.
	from := reflect.ValueOf(initial).Elem().FieldByName("ch")
	to := reflect.ValueOf(text).Elem().FieldByName("commonHandler")
	if from.Kind() != reflect.Pointer || !to.IsValid() || from.Type() != to.Type() {
		return text
	}
	names := []string{"preformattedAttrs", "groupPrefix", "groups", "nOpenGroups"}
	if slices.ContainsFunc(names, func(name string) bool { return !privateField(from, name).IsValid() }) {
		return text
	}
	for _, name := range names {
		privateField(to, name).Set(privateField(from, name))
	}
	return text
}

// privateField gives access to a field of the struct behind a pointer; it is invalid if there is none.
func privateField(pointer reflect.Value, name string) reflect.Value {
	field := pointer.Elem().FieldByName(name)
	if !field.IsValid() {
		return field
	}
	return reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem()
}

// AttemptLogHandler returns a slog handler that writes only to the attempt's log, with the Level and
// ReplaceAttr of the options, which may be nil. Combine it with the program's handler by
// [slog.NewMultiHandler], and put redacting middleware around both.
func AttemptLogHandler(options *slog.HandlerOptions) slog.Handler {
	isCapturing.Store(true)
	options = or(options, &slog.HandlerOptions{})
	return &logHandler{level: or[slog.Leveler](options.Level, slog.LevelInfo), format: lineFormat{
		hasAttributes: true, replace: options.ReplaceAttr,
	}}
}

type replaceAttr = func(groups []string, attr slog.Attr) slog.Attr

// lineFormat is how a record becomes a line.
type lineFormat struct {
	hasAttributes bool
	isJSON        bool // Values are marshalled, so that json:"-" and MarshalJSON hide what they should.
	replace       replaceAttr
	groups        []string // Those that the wrapped handler had opened already.
}

// formatOf reads the options of slog's own handlers, which have no accessor for them. If their layout
// changes, attributes are left out.
func formatOf(next slog.Handler) lineFormat {
	_, isText := next.(*slog.TextHandler)
	_, isJSON := next.(*slog.JSONHandler)
	if !isText && !isJSON {
		return lineFormat{}
	}
	opts, opened := privateField(reflect.ValueOf(next), "opts"), privateField(reflect.ValueOf(next), "groups")
	if !opts.IsValid() || !opened.IsValid() {
		return lineFormat{}
	}
	options, hasOptions := opts.Interface().(slog.HandlerOptions)
	groups, hasGroups := opened.Interface().([]string)
	return lineFormat{hasAttributes: hasOptions && hasGroups, isJSON: isJSON, replace: options.ReplaceAttr, groups: groups}
}

type logHandler struct {
	next   slog.Handler // Nil for an AttemptLogHandler, which has a level instead.
	level  slog.Leveler
	format lineFormat
	groups []string // Those of WithGroup.
	bound  string   // The attributes of WithAttrs, formatted at once since their values may change.
}

func (h *logHandler) Enabled(ctx context.Context, level slog.Level) bool {
	if h.next != nil {
		return h.next.Enabled(ctx, level)
	}
	return level >= h.level.Level() && AttemptFrom(ctx) != nil
}

func (h *logHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	derived := *h
	if h.format.hasAttributes {
		var record slog.Record
		record.AddAttrs(attrs...)
		derived.bound += h.attributesOf(context.Background(), record)
	}
	if h.next != nil {
		derived.next = h.next.WithAttrs(slices.Clone(attrs))
	}
	return &derived
}

func (h *logHandler) WithGroup(name string) slog.Handler {
	derived := *h
	derived.groups = append(slices.Clip(h.groups), name)
	if h.next != nil {
		derived.next = h.next.WithGroup(name)
	}
	return &derived
}

func (h *logHandler) Handle(ctx context.Context, record slog.Record) error {
	if attempt := AttemptFrom(ctx); attempt != nil {
		attempt.LogAt(record.Level, h.line(ctx, record))
	}
	if h.next == nil {
		return nil
	}
	return h.next.Handle(ctx, record)
}

// line is the message, then the attributes as slog's text handler formats them.
func (h *logHandler) line(ctx context.Context, record slog.Record) string {
	if !h.format.hasAttributes {
		return record.Message
	}
	message := ""
	if attr := h.format.apply(nil, slog.String(slog.MessageKey, record.Message)); attr.Key != "" {
		message = attr.Value.String()
	}
	return message + h.bound + h.attributesOf(ctx, record)
}

// attributesOf formats a record's attributes, each after a space.
func (h *logHandler) attributesOf(ctx context.Context, record slog.Record) string {
	var attributes strings.Builder
	builtIns := 0
	var text slog.Handler = slog.NewTextHandler(&attributes, &slog.HandlerOptions{
		ReplaceAttr: func(groups []string, attr slog.Attr) slog.Attr {
			if builtIns > 0 {
				builtIns--
				return slog.Attr{}
			}
			if len(h.format.groups) > 0 {
				groups = slices.Concat(h.format.groups, groups)
			}
			return h.format.apply(groups, attr)
		},
	})
	for _, name := range h.groups {
		text = text.WithGroup(name)
	}
	record.Time, builtIns = time.Time{}, 2 // The level and the message come first.
	_ = text.Handle(ctx, record)           // A strings.Builder does not fail.
	if rest := strings.TrimSpace(attributes.String()); rest != "" {
		return " " + rest
	}
	return ""
}

func (f lineFormat) apply(groups []string, attr slog.Attr) slog.Attr {
	if f.replace != nil {
		attr = f.replace(groups, attr)
		attr.Value = attr.Value.Resolve()
	}
	if f.isJSON && attr.Value.Kind() == slog.KindAny && attr.Value.Any() != nil {
		// The text handler prints a nil pointer whose method panics as <nil>, if it sees the pointer.
		if value := reflect.ValueOf(attr.Value.Any()); value.Kind() != reflect.Pointer || !value.IsNil() {
			attr.Value = slog.AnyValue(jsonText{attr.Value.Any()})
		}
	}
	return attr
}

// jsonText formats a value as slog's JSON handler does. The text handler recovers its panics.
type jsonText struct{ value any }

func (j jsonText) MarshalText() ([]byte, error) {
	_, isMarshaler := j.value.(json.Marshaler)
	if err, isError := j.value.(error); isError && !isMarshaler {
		return []byte(err.Error()), nil
	}
	var encoded bytes.Buffer
	encoder := json.NewEncoder(&encoded)
	encoder.SetEscapeHTML(false)
	err := encoder.Encode(j.value)
	raw := bytes.TrimSpace(encoded.Bytes())
	if text := ""; err == nil && raw[0] == '"' && json.Unmarshal(raw, &text) == nil {
		return []byte(text), nil
	}
	return raw, err
}
