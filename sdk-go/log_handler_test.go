package cronoq

import (
	"context"
	"io"
	"log"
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
		"twice":   {LogHandler(LogHandler(slog.NewTextHandler(io.Discard, options))), redacted},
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

func TestLogHandler_StoresATypedNilError(t *testing.T) {
	logger := slog.New(LogHandler(slog.NewJSONHandler(io.Discard, nil)))
	result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		logger.InfoContext(ctx, "done", "err", (*SubtaskFailedError)(nil))
		return nil
	})
	if len(result.Lines) != 1 || result.Lines[0] != "done err=<nil>" {
		t.Errorf("got %q", result.Lines)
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

// Unlike json.Marshal, slog's JSON handler leaves &, < and > as they are.
func TestLogHandler_DoesNotEscapeHTML(t *testing.T) {
	logger := slog.New(LogHandler(slog.NewJSONHandler(io.Discard, nil)))
	result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		logger.InfoContext(ctx, "get", "paths", []string{"/?a&b"})
		return nil
	})
	if want := `get paths="[\"/?a&b\"]"`; result.Lines[0] != want {
		t.Errorf("got %q", result.Lines)
	}
}

// ReplaceAttr also gets the groups that were opened before the handler was wrapped.
func TestLogHandler_RedactsByEarlierGroups(t *testing.T) {
	options := &slog.HandlerOptions{ReplaceAttr: func(groups []string, attr slog.Attr) slog.Attr {
		if strings.Join(groups, ".") == "user.login" {
			return redact(groups, attr)
		}
		return attr
	}}
	logger := slog.New(LogHandler(slog.NewJSONHandler(io.Discard, options).WithGroup("user"))).WithGroup("login")
	result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		logger.InfoContext(ctx, "seen", "password", "hunter2")
		return nil
	})
	if want := "seen login.password=***"; result.Lines[0] != want {
		t.Errorf("got %q", result.Lines)
	}
}

// The stand-in for slog's initial handler has its level, attributes and groups.
func TestLogHandler_KeepsTheSettingsOfTheInitialHandler(t *testing.T) {
	var output strings.Builder
	writer, level := log.Writer(), slog.SetLogLoggerLevel(slog.LevelDebug)
	log.SetOutput(&output)
	logger := slog.New(LogHandler(slog.With("a", 1).WithGroup("g").With("b", 2).WithGroup("h").Handler()))
	log.SetOutput(writer)
	slog.SetLogLoggerLevel(level)
	logger.Debug("shown", "c", 3)
	logger.Log(t.Context(), slog.LevelDebug-1, "hidden")
	if !strings.HasSuffix(output.String(), "msg=shown a=1 g.b=2 g.h.c=3\n") {
		t.Errorf("got %q", output.String())
	}
}

// Like slog's own handlers, it reads a value in With, after which the program may change it.
func TestLogHandler_ReadsValuesWhenTheyAreBound(t *testing.T) {
	order := map[string]string{"state": "new"}
	logger := slog.New(LogHandler(slog.NewTextHandler(io.Discard, nil))).
		With("order", order).WithGroup("a").With("b", 1).WithGroup("c")
	order["state"] = "paid"
	result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		logger.InfoContext(ctx, "seen", "d", 2)
		return nil
	})
	if want := "seen order=map[state:new] a.b=1 a.c.d=2"; result.Lines[0] != want {
		t.Errorf("got %q", result.Lines)
	}
}
