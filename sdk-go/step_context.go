package cronoq

import (
	"context"
	"errors"
	"fmt"
	"slices"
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
	if outer.Done() == nil || outer.Done() == attempt.Done() {
		return stepContext{inner: outer, outer: outer}
	}
	inner, release := context.WithoutCancel(outer), context.CancelFunc(func() {})
	deadline, hasDeadline := outer.Deadline()
	if hasDeadline {
		inner, release = context.WithDeadline(inner, deadline)
	}
	inner, cancel := context.WithCancelCause(inner)
	made := stepContext{inner, outer, j.endedWithFailedCall(outer)}
	follow := func(source context.Context) {
		cancel(context.Cause(source))
		release()
	}
	// Like the outer context, the inner one outlives the step: a function may start background work.
	forward := func() {
		switch {
		case hasDeadline && errors.Is(outer.Err(), context.DeadlineExceeded): // Its own timer is due too.
		case made.followsFailure():
			context.AfterFunc(attempt, func() { follow(attempt) })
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
