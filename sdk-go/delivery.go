package cronoq

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"time"
)

// When and how an error of a step or wait reaches the handler (WP-53, WP-80). It is withheld while
// steps run, since a handler typically reacts by cancelling them or by starting a wait.

const (
	// siblingGrace lets other goroutines begin their next step before a failure is delivered. A step
	// that began afterwards would count as the handler's reaction, and a redrive would keep the failure.
	siblingGrace = 2 * time.Millisecond
	// withholdRoundsMax bounds how often they may do so: one could loop until it learns of the failure.
	withholdRoundsMax = 16
	// stallAfter is how long a withheld error or a suspension may take before it counts as stuck.
	stallAfter = 30 * time.Second
)

// failureLedger holds the recorded failures that the handler has not acted on.
type failureLedger struct {
	withheld  []entryKey
	delivered []entryKey
	contexts  []context.Context // Of all calls that have returned such a failure.
}

func (l *failureLedger) markHandled() { l.delivered = nil }

func (l *failureLedger) withheldSteps() (count uint32) {
	for _, key := range l.withheld {
		if key == stepKey(key.name) {
			count++
		}
	}
	return count
}

func (l *failureLedger) deliver(ctx context.Context, keys []entryKey) {
	l.withheld = slices.DeleteFunc(l.withheld, func(key entryKey) bool { return slices.Contains(keys, key) })
	l.delivered = append(l.delivered, keys...)
	l.contexts = append(l.contexts, ctx)
}

// unhandled returns as many of the failures as fit into a report.
func (l *failureLedger) unhandled(room int) []entryKey {
	const nameRoom = 4
	keys := slices.Concat(l.delivered, l.withheld)
	for index, key := range keys {
		if room -= len(key.name) + nameRoom; room < 0 {
			return keys[:index]
		}
	}
	return keys
}

// deliver returns once the handler may learn of recorded failures, which are withheld until then.
func (j *journal) deliver(ctx context.Context, keys ...entryKey) {
	mayHaveSiblings := !isHandlerGoroutine()
	for range withholdRoundsMax {
		if mayHaveSiblings {
			pause(siblingGrace, nil)
		}
		if mayHaveSiblings = j.awaitSteps(ctx); !mayHaveSiblings {
			break
		}
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	j.failures.deliver(ctx, keys)
}

// awaitSteps waits until no step runs, and reports whether it had to.
func (j *journal) awaitSteps(ctx context.Context) bool {
	j.mu.Lock()
	idle := j.idle
	j.mu.Unlock()
	// A step's function would wait for itself, also if it uses the handler's context.
	if idle == nil || tryFrom(ctx) != nil || isCalledFrom(callStep) {
		return false
	}
	defer time.AfterFunc(stallAfter, j.warnOfWithheldError).Stop()
	select {
	case <-idle:
		return true
	case <-j.attempt.run.ctx.Done():
		return false
	}
}

// raise returns an error that ends the attempt, once no step runs.
//
// A suspension ends the handler's goroutine, so that no error check can take it for a failure. Other
// goroutines get the error: whoever waits for them would hang, or go on without a result.
func (j *journal) raise(ctx context.Context, err error) error {
	if err == nil {
		return nil
	}
	j.awaitSteps(ctx)
	if errors.Is(err, ErrSuspended) {
		j.cancelIfUnwindingStalls()
		if isHandlerGoroutine() && !isInOnce("OnceValues") {
			j.warnIfInOnce()
			runtime.Goexit()
		}
	}
	j.noteRefusal(err)
	return err
}

// warnIfInOnce explains the panic that follows. OnceFunc and OnceValue cannot be given the error instead:
// their function may have no way to pass it on, and the handler would run past an open wait.
func (j *journal) warnIfInOnce() {
	if isInOnce("Once") {
		j.attempt.host.logger().Warn("cronoq: a handler is suspended inside sync.OnceFunc or sync.OnceValue, "+
			"which now panics in every goroutine that calls it; use sync.OnceValues, and return the error",
			"task", j.attempt.TaskID())
	}
}

func (j *journal) warnOfWithheldError() {
	j.stallWarning.Do(func() {
		j.attempt.host.logger().Warn("cronoq: an error is waiting for a running step to end; "+
			"a step must not wait for another step, or for its group's context", "task", j.attempt.TaskID())
	})
}

// cancelIfUnwindingStalls frees a deferred call that waits for the context to end, or a handler that waits
// for its suspended goroutines. Until then, deferred calls can still use the context to clean up.
func (j *journal) cancelIfUnwindingStalls() {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.unwinding == nil {
		j.unwinding = time.AfterFunc(stallAfter, func() {
			if j.attempt.run.ctx.Err() == nil {
				j.attempt.host.logger().Warn("cronoq: a suspended handler has not returned, so its context ends; "+
					"a goroutine must pass ErrSuspended on to the handler", "task", j.attempt.TaskID())
			}
			j.attempt.run.cancel(ErrSuspended)
		})
	}
}

// noteRefusal warns once more calls were refused than a journal may have rows.
//
// It ends no goroutine, not even the handler's: the loop may be finite, and the code after it may have to
// unlock a mutex, or wait for the senders on a channel that a deferred call closes.
func (j *journal) noteRefusal(err error) {
	count := j.refusals.Add(1)
	if count <= defaultJournalRows || count <= uint64(j.attempt.host.journalLimits().rows) {
		return
	}
	j.loopWarning.Do(func() {
		j.attempt.host.logger().Warn("cronoq: a handler keeps calling steps or waits after the error that ends "+
			"its attempt, so none can succeed; return that error, and retry a step with StepOptions.Retry",
			"task", j.attempt.TaskID(), "error", cleanMessage(fmt.Sprint(err)))
	})
}

func isHandlerGoroutine() bool { return isCalledFrom(execute) }

func isCalledFrom(function any) bool {
	name := runtime.FuncForPC(reflect.ValueOf(function).Pointer()).Name()
	return hasCaller(func(frame runtime.Frame) bool { return frame.Function == name })
}

// isInOnce reports whether sync.OnceFunc, OnceValue or OnceValues is a caller, with this in its name. They
// take Goexit for a panic, and repeat that in every goroutine that calls them.
func isInOnce(name string) bool {
	return hasCaller(func(frame runtime.Frame) bool {
		return strings.HasSuffix(frame.File, "sync/oncefunc.go") && strings.Contains(frame.Function, name)
	})
}

func hasCaller(matches func(runtime.Frame) bool) bool {
	stack := make([]uintptr, 64)
	for runtime.Callers(0, stack) == len(stack) {
		stack = make([]uintptr, 2*len(stack))
	}
	for frames := runtime.CallersFrames(stack[:runtime.Callers(0, stack)]); ; {
		if frame, hasMore := frames.Next(); matches(frame) || !hasMore {
			return matches(frame)
		}
	}
}
