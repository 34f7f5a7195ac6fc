package cronoq

import (
	"context"
	"fmt"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// withoutDeadline is inBubble for a handler that takes hours.
func withoutDeadline(t *testing.T, body func(context.Context) error) (result HandlerOutcome) {
	synctest.Test(t, func(t *testing.T) {
		handle := func(ctx context.Context, _ struct{}) (any, error) { return nil, body(ctx) }
		result, _ = TryHandler(t.Context(), handle, nil, FakeAttempt{})
	})
	return result
}

// retryStep ignores the errors of so many tries, and reports whether it got to their end.
func retryStep(ctx context.Context, tries int, backoff time.Duration, hasEnded *bool) {
	for index := range tries {
		_ = stepError(ctx, fmt.Sprint(index), func(context.Context) (int, error) { return 0, io.EOF })
		time.Sleep(backoff)
	}
	*hasEnded = true
}

func TestRefusals_EndAHandlerThatKeepsRetrying(t *testing.T) {
	for backoff, wantsEnd := range map[time.Duration]bool{time.Second: false, time.Millisecond: true} {
		hasEnded, hasCleanedUp := false, false
		result := withoutDeadline(t, func(ctx context.Context) error {
			defer func() { hasCleanedUp = ctx.Err() == nil }()
			retryStep(ctx, defaultJournalRows+100, backoff, &hasEnded)
			return nil
		})
		if hasEnded != wantsEnd || !hasCleanedUp || result.Failure != "EOF" || result.IsPermanent {
			t.Errorf("backoff %s: ended = %t, cleaned up = %t, %+v", backoff, hasEnded, hasCleanedUp, result)
		}
	}
}

func TestRefusals_EndAHandlerThatKeepsRetryingAfterTheWorkersStop(t *testing.T) {
	hasEnded := false
	result := withoutDeadline(t, func(ctx context.Context) error {
		AttemptFrom(ctx).run.requestStop(stopStopped, "")
		retryStep(ctx, defaultJournalRows+100, time.Second, &hasEnded)
		return nil
	})
	if hasEnded || result.Failure != interrupted.message {
		t.Errorf("ended = %t, %+v", hasEnded, result)
	}
}

func TestRefusals_KeepTheErrorOfACancelledStep(t *testing.T) {
	var first error
	result := withoutDeadline(t, func(ctx context.Context) error {
		bounded, cancel := context.WithTimeout(ctx, time.Millisecond)
		defer cancel()
		first = stepError(bounded, "slow", work)
		retryStep(ctx, defaultJournalRows+100, time.Second, new(bool))
		return nil
	})
	if result.Failure != first.Error() {
		t.Errorf("got %+v", result)
	}
}

// Another goroutine may owe the handler a result, and a Once would take the exit for a panic.
func TestRefusals_EndNoOtherGoroutineAndNoOnce(t *testing.T) {
	for name, run := range map[string]func(func()){
		"goroutine": func(loop func()) { var branch sync.WaitGroup; branch.Go(loop); branch.Wait() },
		"once":      func(loop func()) { sync.OnceFunc(loop)() },
	} {
		hasEnded := false
		withoutDeadline(t, func(ctx context.Context) error {
			run(func() { retryStep(ctx, defaultJournalRows+100, time.Second, &hasEnded) })
			return nil
		})
		if !hasEnded {
			t.Errorf("%s: the loop was ended", name)
		}
	}
}
