package cronoq

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// Which cancellations reach a step's function (WP-53). One that follows from a recorded failure does
// not, so that the same steps run whether that failure is new or replayed.

// stepCancelledError fails an attempt whose handler cancelled a step. The handler cannot go on: on
// replay it could get the step's value in place of the cancellation.
type stepCancelledError struct {
	name  string
	cause error // Not wrapped: it may be another goroutine's Permanent, which the handler has caught.
	err   error
}

func (e *stepCancelledError) Error() string {
	return fmt.Sprintf("step %q was cancelled by its context (%v); to limit a step, give it a step timeout "+
		"with StepOptions", e.name, e.cause)
}

func (e *stepCancelledError) Unwrap() error { return e.err }

// stepContext is the context of a step's function, and the one that its caller gave.
type stepContext struct {
	inner, outer context.Context
	isShielded   bool // The outer one had ended, for a failure, before the step began.
}

func (j *journal) newStepContext(outer context.Context) stepContext {
	attempt := j.attempt.run.ctx
	if outer.Done() == nil || outer.Done() == attempt.Done() || hasExpired(outer) {
		return stepContext{inner: outer, outer: outer}
	}
	inner, expire := context.WithoutCancel(outer), context.CancelFunc(func() {})
	deadline, hasDeadline := outer.Deadline()
	if hasDeadline {
		inner, expire = newExpiryContext(outer)
		if outer.Err() != nil && time.Until(deadline) <= 0 {
			expire()
		}
	}
	inner, cancel := context.WithCancelCause(inner)
	made := stepContext{inner, outer, j.endedWithFailedCall(outer)}
	follow := func(source context.Context) { cancel(context.Cause(source)) }
	// Like the outer context, the inner one outlives the step: a function may start background work.
	forward := func() {
		switch {
		case hasDeadline && hasExpired(outer):
			expire()
		case made.followsFailure():
			context.AfterFunc(attempt, func() { follow(attempt) })
			if hasDeadline { // The outer context's timer has stopped.
				timer := time.AfterFunc(time.Until(deadline), expire)
				context.AfterFunc(inner, func() { timer.Stop() })
			}
		default:
			follow(outer)
		}
	}
	if outer.Err() != nil {
		forward()
	} else {
		context.AfterFunc(outer, forward)
	}
	return made
}

func hasExpired(ctx context.Context) bool { return errors.Is(ctx.Err(), context.DeadlineExceeded) }

// expiryContext has the values and the deadline of another context, but not its cancellation. Unlike a
// second context.WithDeadline, it keeps the cause that context.WithTimeoutCause gave that deadline.
type expiryContext struct{ outer, detached, expired context.Context }

// newExpiryContext also returns the function to call at the deadline.
func newExpiryContext(outer context.Context) (context.Context, context.CancelFunc) {
	expired, expire := context.WithCancel(context.Background())
	return &expiryContext{outer, context.WithoutCancel(outer), expired}, expire
}

func (c *expiryContext) Deadline() (time.Time, bool) { return c.outer.Deadline() }
func (c *expiryContext) Done() <-chan struct{}       { return c.expired.Done() }

// AfterFunc saves a derived context a goroutine.
func (c *expiryContext) AfterFunc(f func()) func() bool { return context.AfterFunc(c.expired, f) }

func (c *expiryContext) Err() error {
	if c.expired.Err() != nil {
		return context.DeadlineExceeded
	}
	return nil
}

// Value also answers context.Cause.
func (c *expiryContext) Value(key any) any {
	if hasExpired(c.outer) {
		return c.outer.Value(key)
	}
	return c.detached.Value(key)
}

// endedWithFailedCall recognizes a cancellation whose cause does not wrap the failure, such as that of
// a plain cancel(): it has also ended the context of a call that failed.
func (j *journal) endedWithFailedCall(ctx context.Context) bool {
	if !errors.Is(ctx.Err(), context.Canceled) {
		return false
	}
	cause := context.Cause(ctx)
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.ContainsFunc(j.failures.contexts, func(failed context.Context) bool {
		return failed.Done() == ctx.Done() || (cause != context.Canceled && errors.Is(context.Cause(failed), cause))
	})
}

func (c stepContext) followsFailure() bool {
	cause := context.Cause(c.outer)
	_, isStep := errors.AsType[*StepFailedError](cause)
	_, isSubtask := errors.AsType[*SubtaskFailedError](cause)
	return c.isShielded || isStep || isSubtask || errors.Is(cause, ErrReceiveTimeout) || errors.Is(cause, ErrSuspended)
}

// cancellation returns the context whose end has reached the step, or nil.
func (c stepContext) cancellation() context.Context {
	switch {
	case c.outer.Err() != nil && !c.followsFailure():
		return c.outer
	case c.inner.Err() != nil:
		return c.inner
	}
	return nil
}
