package cronoq

import (
	"context"
	"fmt"
	"log"
	"log/slog"
	"runtime/debug"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// How a handler writes its attempt's log and live output.

const (
	lineBytesMax  = 16 << 10
	chunkBytesMax = 64 << 10
	lineCutMark   = " … (cut) … "
)

// Log adds a line to the attempt's log, at the info level. It never blocks or fails. A line above
// 16 KiB is cut in its middle.
func (a *Attempt) Log(text string) { a.LogAt(slog.LevelInfo, text) }

// LogAt is [Attempt.Log] at another level.
func (a *Attempt) LogAt(level slog.Level, text string) {
	a.run.hasLogged.Store(true)
	if text = cleanText(text); len(text) > lineBytesMax {
		half := (lineBytesMax - len(lineCutMark)) / 2
		text = strings.ToValidUTF8(text[:half]+lineCutMark+text[len(text)-half:], "")
	}
	entry := &pb.FeedEntry{AtUnixNs: time.Now().UnixNano(), Level: writeLevel(level), Content: []byte(text)}
	a.host.writeFeed(feedKey{a.run, pb.Feed_FEED_LOG}, entry)
}

// Emit adds a chunk of at most 64 KiB to the attempt's live output; see [Follow]. While 256 KiB are
// unsent it waits up to 5 s, then the oldest chunks are dropped.
func (a *Attempt) Emit(value any) error {
	content, contentType, err := encodeOutput(a.host.codec(), value)
	if err != nil {
		return payloadError(err)
	}
	if size := max(len(content), len(contentType)); size > chunkBytesMax {
		return failure(ErrTooLarge, "chunk too large (%d > %d)", size, chunkBytesMax)
	}
	entry := &pb.FeedEntry{AtUnixNs: time.Now().UnixNano(), Content: content, ContentType: contentType}
	a.host.writeFeed(feedKey{a.run, pb.Feed_FEED_LIVE}, entry)
	return nil
}

// panicked reports a recovered panic and keeps its stack for logFailure.
func (a *Attempt) panicked(thrown any) {
	stack := debug.Stack()
	a.run.panicStack.CompareAndSwap(nil, &stack)
	a.host.panicked(a, thrown, stack)
}

// logFailure makes an attempt's error its last line, in programs that use logs.
func (a *Attempt) logFailure(how outcome) {
	fail, isFailed := how.(failed)
	if !isFailed || a.IsCancelled() || !(isCapturing.Load() || a.run.hasLogged.Load()) {
		return
	}
	if stack := a.run.panicStack.Load(); stack != nil {
		fail.message += "\n" + strings.TrimSpace(string(*stack))
	}
	a.LogAt(slog.LevelError, fail.message)
}

var slogLevels = []slog.Level{
	pb.LogLevel_LOG_LEVEL_DEBUG: slog.LevelDebug, pb.LogLevel_LOG_LEVEL_INFO: slog.LevelInfo,
	pb.LogLevel_LOG_LEVEL_WARNING: slog.LevelWarn, pb.LogLevel_LOG_LEVEL_ERROR: slog.LevelError,
}

func writeLevel(level slog.Level) pb.LogLevel {
	found := pb.LogLevel_LOG_LEVEL_ERROR
	for found > pb.LogLevel_LOG_LEVEL_DEBUG && level < slogLevels[found] {
		found--
	}
	return found
}

var isCapturing atomic.Bool

// LogHandler returns a slog handler that passes records on to next and copies those logged with a
// handler's context, as by slog.InfoContext(ctx, …), to the attempt's log. Next decides which levels
// are enabled; nil writes text to the standard logger's output.
func LogHandler(next slog.Handler) slog.Handler {
	// slog's initial handler deadlocks when it is wrapped and made the default again.
	if next == nil || fmt.Sprintf("%T", next) == "*slog.defaultHandler" {
		next = slog.NewTextHandler(log.Writer(), nil)
	}
	isCapturing.Store(true)
	return &logHandler{Handler: next}
}

type logHandler struct {
	slog.Handler
	derivations []func(slog.Handler) slog.Handler
}

func (h *logHandler) derive(derivation func(slog.Handler) slog.Handler) slog.Handler {
	return &logHandler{derivation(h.Handler), append(slices.Clip(h.derivations), derivation)}
}

func (h *logHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return h.derive(func(from slog.Handler) slog.Handler { return from.WithAttrs(slices.Clone(attrs)) })
}

func (h *logHandler) WithGroup(name string) slog.Handler {
	return h.derive(func(from slog.Handler) slog.Handler { return from.WithGroup(name) })
}

func (h *logHandler) Handle(ctx context.Context, record slog.Record) error {
	if attempt := AttemptFrom(ctx); attempt != nil {
		attempt.LogAt(record.Level, record.Message+h.attributes(ctx, record))
	}
	return h.Handler.Handle(ctx, record)
}

// attributes formats a record's attributes as slog's text handler does.
func (h *logHandler) attributes(ctx context.Context, record slog.Record) string {
	var line strings.Builder
	var text slog.Handler = slog.NewTextHandler(&line, nil)
	for _, derivation := range h.derivations {
		text = derivation(text)
	}
	record.Message, record.Time = "", time.Time{}
	_ = text.Handle(ctx, record) // A strings.Builder does not fail.
	_, attributes, _ := strings.Cut(line.String(), `msg=""`)
	return strings.TrimSuffix(attributes, "\n")
}
