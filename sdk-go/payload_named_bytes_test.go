package cronoq

import (
	"context"
	"encoding/json"
	stdlog "log"
	"log/slog"
	"strings"
	"testing"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

type (
	namedPDF    []byte
	namedPNG    []byte
	namedText   []byte
	namedBinary []byte
)

func (n namedText) MarshalText() ([]byte, error)     { return n, nil }
func (n namedBinary) MarshalBinary() ([]byte, error) { return n, nil }

// namedBytesWarnings counts the warnings of a function, as in a new process.
func namedBytesWarnings(write func()) int {
	var log strings.Builder
	// Restoring the default logger does not restore the log package.
	defer stdlog.SetFlags(stdlog.Flags())
	defer stdlog.SetOutput(stdlog.Writer())
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	warnedNamedBytes.Clear()
	write()
	return strings.Count(log.String(), "convert it to []byte")
}

func TestNamedBytes_WarnOncePerTypeAndKeepTheirWireForm(t *testing.T) {
	packing := TransformingCodec{Transforms: []Transform{ZlibTransform{}}}
	for _, codec := range []Codec{JSONCodec{}, JSONCodec{Strict: true}, MsgpackCodec{Strict: true}, packing} {
		warningsOf := func(values ...any) int {
			return namedBytesWarnings(func() {
				for _, value := range values {
					var message pb.TaskSpec
					err := writePayload(&message, &TaskSpec{Payload: value}, codec)
					payload, contentType, _ := codec.Encode(value)
					if err != nil || string(message.Payload) != string(payload) || message.ContentType != contentType {
						t.Errorf("%T of %T: %q in %s, %v", codec, value, message.Payload, message.ContentType, err)
					}
				}
			})
		}
		if got := warningsOf(namedPDF("a"), namedPDF("b"), namedPNG("c")); got != 2 {
			t.Errorf("%T: %d warnings for two types", codec, got)
		}
		field := struct{ File namedPDF }{namedPDF("a")}
		if got := warningsOf([]byte("a"), json.RawMessage("1"), namedText("a"), namedBinary("a"), field); got != 0 {
			t.Errorf("%T: %d warnings for other values", codec, got)
		}
	}
}

func TestNamedBytes_WarnAsAnOutputButNotAsAStepResult(t *testing.T) {
	for want, output := range []any{"done", namedPNG("a")} {
		got := namedBytesWarnings(func() {
			_, err := TryHandler(t.Context(), func(ctx context.Context, _ struct{}) (any, error) {
				_, err := Step(ctx, "render", func(context.Context) (namedPDF, error) { return namedPDF("a"), nil })
				return output, err
			}, nil, FakeAttempt{})
			if err != nil {
				t.Error(err)
			}
		})
		if got != want {
			t.Errorf("%d warnings with an output of %T, want %d", got, output, want)
		}
	}
}
