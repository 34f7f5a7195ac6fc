package cronoq

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// How a handler is called and what its end means.

// handler decodes an attempt's payload and returns what is left to do with it. An error means that
// the payload is not what the handler takes.
type handler func(attempt *Attempt) (func(ctx context.Context) (any, error), error)

// typed makes a handler of a function with types of its own.
func typed[In, Out any](function func(context.Context, In) (Out, error)) handler {
	return func(attempt *Attempt) (func(context.Context) (any, error), error) {
		var input In
		if err := attempt.Decode(&input); err != nil {
			return nil, err
		}
		return func(ctx context.Context) (any, error) {
			output, err := function(ctx, input)
			return output, err
		}, nil
	}
}

// Handle makes a function the handler of a kind; [Kind.Handle] also checks its types.
//
// The payload is decoded into an In (struct{} takes
// and ignores any payload), what it returns is encoded; its context ends when it should stop and
// carries the [Attempt]. An error ends the attempt: [Permanent], [Cancel] and [Reject] as they say,
// anything else, panics included, as retryable.
//
// It panics when the kind already has a handler or the worker was started, as either is a mistake in
// the program.
func Handle[In, Out any](
	worker *Worker, kind string, function func(context.Context, In) (Out, error),
) {
	worker.handlers.add(kind, typed(function))
}

// HandleDefault makes a function the handler of every kind that has no other; see [Handle].
func HandleDefault[In, Out any](
	worker *Worker, function func(context.Context, In) (Out, error),
) {
	worker.handlers.addDefault(typed(function))
}

// handlerSet is the handlers of a worker, by kind.
type handlerSet struct {
	byKind     map[string]handler
	fallback   handler
	typedKinds []AnyKind
	schedules  []string // The names of the declared ones.
	// Their definitions, for the server to restore.
	scheduleDeclarations []*pb.RecurringRequest
	isFixed              bool // The worker was started.
}

func (h *handlerSet) add(kind string, made handler) {
	if _, isTaken := h.byKind[kind]; isTaken {
		panic(fmt.Sprintf("cronoq: kind %q already has a handler", kind))
	}
	h.check()
	h.byKind[kind] = made
}

func (h *handlerSet) addDefault(made handler) {
	if h.fallback != nil {
		panic("cronoq: a default handler is already registered")
	}
	h.check()
	h.fallback = made
}

func (h *handlerSet) check() {
	if h.isFixed {
		panic("cronoq: the worker has already started")
	}
}

func (h *handlerSet) isEmpty() bool { return len(h.byKind) == 0 && h.fallback == nil }

// find returns the handler of a kind, or nil.
func (h *handlerSet) find(kind string) handler {
	if found, isKnown := h.byKind[kind]; isKnown {
		return found
	}
	return h.fallback
}

// kinds returns what the server may send; none means any (WP-01).
func (h *handlerSet) kinds() []string {
	if h.fallback != nil {
		return nil
	}
	var kinds []string
	for kind := range h.byKind {
		kinds = append(kinds, kind)
	}
	slices.Sort(kinds)
	return kinds
}

// execute runs a handler to its end, whatever that is, and determines its outcome (WP-17). A
// handler may end the goroutine, so the outcome goes to a callback.
func execute(found handler, attempt *Attempt, interceptors []Interceptor, report func(outcome)) {
	var how outcome = failed{message: "the handler ended its goroutine"}
	hasReturned := false
	defer func() {
		if !hasReturned {
			var cancellation error
			if thrown := recover(); thrown != nil {
				how = failed{message: fmt.Sprintf("panic: %v", thrown)}
				if err, isError := thrown.(error); isError && isCancellation(err) {
					cancellation = context.Canceled
				}
				attempt.panicked(thrown)
			}
			how = afterStop(attempt.run, how, cancellation)
		}
		if j := attempt.run.journal.Load(); j != nil {
			how = j.close(how)
		}
		attempt.logFailure(how)
		report(how)
	}()
	how = called(found, attempt, interceptors)
	hasReturned = true
}

func called(found handler, attempt *Attempt, interceptors []Interceptor) outcome {
	act, err := found(attempt)
	if err != nil { // WP-14
		if outage := outageIn(err, "the payload cannot be unwrapped"); outage != nil {
			return afterStop(attempt.run, outcomeOf(outage), outage)
		}
		return failed{message: err.Error(), isPermanent: true}
	}
	var value any
	next := func(ctx context.Context) error {
		made, err := act(ctx)
		value = made
		if j := attempt.run.journal.Load(); j != nil && err == nil {
			return j.decide(nil) // Interceptors see a failure that the handler ignored.
		}
		return pruned(err)
	}
	for _, interceptor := range slices.Backward(interceptors) {
		inner := next
		next = func(ctx context.Context) error { return pruned(interceptor(ctx, attempt, inner)) }
	}
	ctx := context.WithValue(attempt.run.ctx, attemptKey{}, attempt)
	if err := next(ctx); err != nil {
		return afterStop(attempt.run, outcomeOf(err), err)
	}
	output, contentType, err := encodeOutput(attempt.host.codec(), value)
	if err != nil { // WP-18
		return failed{message: fmt.Sprintf("output not encodable: %s", err), isPermanent: true}
	}
	return completed{output, contentType}
}

// encodeOutput encodes a handler's output, a restart's payload or a chunk.
func encodeOutput(codec Codec, value any) ([]byte, string, error) {
	output, contentType, err := encodeStepResult(codec, value)
	if err == nil {
		warnOfNamedBytes(value, contentType)
	}
	return output, contentType, err
}

// encodeStepResult is encodeOutput for a value that only Go reads back, as the same type.
func encodeStepResult(codec Codec, value any) ([]byte, string, error) {
	output, contentType, err := encodeQuietly(codec, nilIfEmpty(value))
	if err == nil && strings.ContainsFunc(contentType, func(letter rune) bool { return letter > 126 }) {
		// One bad report would take the whole message with it.
		err = errors.New("its content type is not ASCII")
	}
	return output, contentType, err
}

// nilIfEmpty maps struct{}, the type of an absent payload or output, to nil.
func nilIfEmpty(value any) any {
	if _, isEmpty := value.(struct{}); isEmpty {
		return nil
	}
	return value
}

// afterStop returns the outcome of a failure after the handler was asked to stop (WP-24, WP-42).
func afterStop(of *runningAttempt, how outcome, err error) outcome {
	// Many libraries report a cancelled context by an error of their own.
	fail, isFailed := how.(failed)
	isRetryable := isFailed && !fail.isPermanent && !fail.isSnoozed
	switch kind := of.stop(); {
	case kind == "":
		return how
	case kind == stopStopped && (isRetryable || isCancellation(err)):
		return interrupted
	case kind == stopExpired, isCancellation(err):
		return failed{message: string(kind)}
	}
	return how
}
