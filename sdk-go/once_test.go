package cronoq

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"
)

func TestSuspension_PassesThroughOnceValues(t *testing.T) {
	var inBranch error
	tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		nap := sync.OnceValues(Sleep(ctx, "nap", time.Hour).Get)
		_, err := nap()
		var branch sync.WaitGroup
		branch.Go(func() { _, inBranch = nap() })
		branch.Wait()
		return err
	})
	if !errors.Is(inBranch, ErrSuspended) {
		t.Errorf("got %v", inBranch)
	}
}

func TestSuspension_EndsAHandlerInsideOnceFunc(t *testing.T) {
	tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		sync.OnceFunc(func() { _, _ = Sleep(ctx, "nap", time.Hour).Get() })()
		t.Error("the handler went on past an open wait")
		return nil
	})
}

func TestSuspension_InsideOnceValueIsWarnedOf(t *testing.T) {
	var logged strings.Builder
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&logged, nil)))
	tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		return sync.OnceValue(func() error { return All(Sleep(ctx, "nap", time.Hour)) })()
	})
	if !strings.Contains(logged.String(), "use sync.OnceValues") {
		t.Errorf("got %q", logged.String())
	}
}

func TestTryHandler_SeesAContextThatHasEndedAlready(t *testing.T) {
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for range 100 {
		check := func(ctx context.Context, _ string) (int, error) { return 1, ctx.Err() }
		if result, _ := TryHandler(ended, check, "", FakeAttempt{}); result.Succeeded {
			t.Fatal("the handler was not asked to stop")
		}
	}
}
