package cronoq

import (
	"context"
	"log/slog"
)

// defaultLogger follows slog.SetDefault, which main may call after a package has made its worker.
var defaultLogger = slog.New(currentDefault{})

type currentDefault struct{}

func (currentDefault) Enabled(ctx context.Context, level slog.Level) bool {
	return slog.Default().Enabled(ctx, level)
}

func (currentDefault) Handle(ctx context.Context, record slog.Record) error {
	return slog.Default().Handler().Handle(ctx, record)
}

func (currentDefault) WithAttrs(attrs []slog.Attr) slog.Handler {
	return slog.Default().Handler().WithAttrs(attrs)
}

func (currentDefault) WithGroup(name string) slog.Handler {
	return slog.Default().Handler().WithGroup(name)
}
