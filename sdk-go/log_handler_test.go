package cronoq

import (
	"context"
	"io"
	"log/slog"
	"strings"
	"testing"
)

func redact(_ []string, attr slog.Attr) slog.Attr {
	if attr.Value.Kind() == slog.KindString {
		attr.Value = slog.StringValue(strings.ReplaceAll(attr.Value.String(), "hunter2", "***"))
	}
	return attr
}

// opaqueHandler stands for a third party's handler, which may redact anything.
type opaqueHandler struct{ slog.Handler }

func TestLogHandler_StoresNothingThatTheProgramHides(t *testing.T) {
	options := &slog.HandlerOptions{ReplaceAttr: redact}
	const redacted = "login *** token=*** level=3 db.password=***"
	for name, each := range map[string]struct {
		handler slog.Handler
		want    string
	}{
		"text":    {LogHandler(slog.NewTextHandler(io.Discard, options)), redacted},
		"json":    {LogHandler(slog.NewJSONHandler(io.Discard, options)), redacted},
		"attempt": {slog.NewMultiHandler(slog.DiscardHandler, AttemptLogHandler(options)), redacted},
		"opaque":  {LogHandler(opaqueHandler{slog.NewTextHandler(io.Discard, nil)}), "login hunter2"},
	} {
		logger := slog.New(each.handler).With("token", "hunter2")
		result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
			logger.InfoContext(ctx, "login hunter2", "level", 3, slog.Group("db", "password", "hunter2"))
			logger.DebugContext(ctx, "disabled")
			return nil
		})
		if len(result.Lines) != 1 || result.Lines[0] != each.want {
			t.Errorf("%s: got %q", name, result.Lines)
		}
	}
}

func TestLogHandler_OmitsFieldsThatJSONOmits(t *testing.T) {
	type account struct {
		ID       int
		Password string `json:"-"`
	}
	logger := slog.New(LogHandler(slog.NewJSONHandler(io.Discard, nil)))
	result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		logger.InfoContext(ctx, "login", "account", account{7, "hunter2"}, "error", io.EOF)
		return nil
	})
	if want := `login account="{\"ID\":7}" error=EOF`; result.Lines[0] != want {
		t.Errorf("got %q", result.Lines)
	}
}
