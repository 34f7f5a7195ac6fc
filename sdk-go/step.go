package cronoq

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// ErrSuspended means that the attempt has ended and its task goes on in a later one. Only goroutines
// that a handler started see it: the handler's own goroutine exits instead, running its deferred calls.
var ErrSuspended = top("the attempt is suspended")

// StepFailedError is the recorded result of a step whose function returned [Permanent]. A handler that
// returns it fails its task permanently.
type StepFailedError struct {
	// Name is that of the step.
	Name string
	// Message is that of the function's error.
	Message string
}

// Error returns the message.
func (e *StepFailedError) Error() string { return e.Message }

// Unwrap returns a [*PermanentError].
func (e *StepFailedError) Unwrap() error { return Permanent("%s", e.Message) }

// Step returns the result recorded under a name. If there is none, it runs the function, records its
// result and returns once that is durable. The result always goes through the worker's codec, so every
// attempt sees the same value.
//
// A [Permanent] error is recorded too, and returned as a [*StepFailedError]. Any other error fails the
// attempt, even if the handler ignores it, and the next attempt runs the step again. Steps may run in
// several goroutines, but not inside each other. A stopping worker suspends the attempt instead of
// beginning a step; see [ErrSuspended].
func Step[T any](ctx context.Context, name string, function func(context.Context) (T, error)) (T, error) {
	var result, zero T
	j, err := journalFrom(ctx)
	if err != nil {
		return zero, err
	}
	entry, err := j.beginStep(ctx, name)
	switch {
	case err != nil:
	case entry == nil:
		err = j.runStep(ctx, name, &result, func(ctx context.Context) (any, error) { return function(ctx) })
	case EntryState(entry.GetState()) == EntryFailed:
		err = &StepFailedError{name, entry.GetMessage()}
	default:
		err = j.decode(name, entry.GetContent(), entry.GetContentType(), &result)
	}
	if err != nil {
		j.excuseUnawaited()
		return zero, unwind(err)
	}
	return result, nil
}

// StepInterceptor is called around the function of each step that runs.
type StepInterceptor func(ctx context.Context, name string, next func(context.Context) error) error

type stepInterceptorKey struct{}

// WithStepInterceptor returns a context whose steps go through an interceptor, inside those that it has
// already. Call it in an [Interceptor], for traces or metrics.
func WithStepInterceptor(ctx context.Context, inner StepInterceptor) context.Context {
	outer := stepInterceptorFrom(ctx)
	return context.WithValue(ctx, stepInterceptorKey{}, StepInterceptor(
		func(ctx context.Context, name string, next func(context.Context) error) error {
			return outer(ctx, name, func(ctx context.Context) error { return inner(ctx, name, next) })
		}))
}

func stepInterceptorFrom(ctx context.Context) StepInterceptor {
	if found, isSet := ctx.Value(stepInterceptorKey{}).(StepInterceptor); isSet {
		return found
	}
	return func(ctx context.Context, _ string, next func(context.Context) error) error { return next(ctx) }
}

type stepFunc = func(context.Context) (any, error)

func (j *journal) runStep(ctx context.Context, name string, into any, function stepFunc) error {
	defer j.endStep(name)
	value, err := j.callStep(ctx, name, function)
	if err != nil {
		return j.failStep(name, err)
	}
	output, contentType, err := encodeOutput(j.attempt.host.codec(), value)
	if err != nil {
		return j.decide(Permanent("step %q: result not encodable: %w", name, err))
	}
	if limit := j.attempt.host.journalLimits().maxBytes; len(output) > limit {
		return j.decide(Permanent("step %q: result too large (%d > %d)", name, len(output), limit))
	}
	if err := j.decode(name, bytes.Clone(output), contentType, into); err != nil {
		return err
	}
	return j.record(&pb.StepRecord{Name: name, Output: output, ContentType: contentType})
}

// callStep turns a panic into an error: outside the handler's goroutine it would end the process.
func (j *journal) callStep(ctx context.Context, name string, function stepFunc) (value any, err error) {
	defer func() {
		if thrown := recover(); thrown != nil {
			err = fmt.Errorf("panic: %v", thrown)
			j.attempt.panicked(thrown)
		}
	}()
	inside := context.WithValue(ctx, insideStepKey{}, name)
	err = stepInterceptorFrom(ctx)(inside, name, func(ctx context.Context) (err error) {
		value, err = function(ctx)
		return err
	})
	return value, err
}

func (j *journal) failStep(name string, err error) error {
	// A misuse inside the step is not the step's result.
	_, isPermanent := errors.AsType[*PermanentError](err)
	if !isPermanent || errors.Is(err, j.decide(nil)) {
		return j.decide(err)
	}
	message := or(cleanMessage(err.Error()), "failed")
	if err := j.record(&pb.StepRecord{Name: name, Failure: &message}); err != nil {
		return err
	}
	return &StepFailedError{name, message}
}
