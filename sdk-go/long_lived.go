package cronoq

import (
	"context"
	"log/slog"
	"sync"
)

// Calls for tasks that outlive their journal's limits, or the code that started them.

// Restart continues the task with a new payload, an empty journal and fresh attempts, under the same id
// and key. Unread signals are kept, and compensations are dropped. A nil payload is none.
//
// It waits for running steps and then ends the attempt as a wait does (see [ErrSuspended]), so write
// `return zero, cronoq.Restart(ctx, next)`. [Attempt.JournalFill] shows when it is time.
func Restart(ctx context.Context, payload any) error {
	j, err := journalFrom(ctx)
	if err != nil {
		return err
	}
	return j.raise(ctx, j.restart(ctx, payload))
}

var kindsRestartedWithSpec sync.Map

// warnIfOwnSpec warns once for each kind. It is no error: a handler may ignore or unwrap the spec.
func warnIfOwnSpec(kind string, payload any) {
	if !isSpecOf(kind, payload) {
		return
	}
	if _, isKnown := kindsRestartedWithSpec.LoadOrStore(kind, true); !isKnown {
		slog.Warn("cronoq: Restart makes the whole TaskSpec the next payload; pass the payload itself", "kind", kind)
	}
}

// isSpecOf reports whether a value is a spec of this kind. One of another kind may be a handler's data.
func isSpecOf(kind string, value any) bool {
	switch spec := value.(type) {
	case TaskSpec:
		return spec.Kind == kind
	case *TaskSpec:
		return spec != nil && spec.Kind == kind
	}
	return false
}

func (j *journal) restart(ctx context.Context, payload any) (err error) {
	defer j.failOnPanic(&err, j.decide)
	warnIfOwnSpec(j.attempt.Kind(), payload)
	var next restarted
	var invalid error
	if payload != nil {
		next.payload, next.contentType, invalid = encodeOutput(j.attempt.host.codec(), payload)
	}
	limits := j.attempt.host.journalLimits()
	j.mu.Lock()
	defer j.mu.Unlock()
	switch err := j.admit(ctx, "a restart", limits, workflowsSince); {
	case err != nil:
		return err
	case invalid != nil:
		return j.decideLocked(codecFailure(invalid, "restart: payload not encodable"))
	case len(next.payload) > limits.maxBytes:
		return j.decideLocked(Permanent("restart: payload too large (%d > %d)", len(next.payload), limits.maxBytes))
	}
	if err := j.failUnawaited(EntrySleep, EntryReceive, EntrySubtask); err != nil {
		return err
	}
	j.suspension = next
	return j.decideLocked(ErrSuspended)
}

// Changed guards code that was added while tasks were under way. It returns false for a task that had
// already recorded or tried the step or wait named before, and true for all others. The answer is
// recorded as a step of this name, so a task keeps it. Older code gives back a task that got true.
func Changed(ctx context.Context, name, before string) (bool, error) {
	j, err := journalFrom(ctx)
	if err != nil {
		return false, err
	}
	var isNew bool
	err = j.step(ctx, stepCall{
		name: name, into: &isNew, codec: JSONCodec{}, before: before,
		function: func(context.Context) (any, error) {
			if !isJournalName(before) {
				return nil, j.decide(Permanent("changed %q: before: %s", name, nameRule))
			}
			return !j.hasReached(before), nil
		},
	})
	return isNew && err == nil, err
}
