package cronoq

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// ErrSuspended means that the attempt has ended and its task continues in a later one. Only goroutines
// that a handler started see it, and functions inside [sync.OnceValues]: otherwise the handler's own
// goroutine exits, running its deferred calls.
var ErrSuspended = top("the attempt is suspended")

// StepFailedError is the recorded result of a step whose function returned [Permanent] or used up its
// tries. A handler that returns it fails its task permanently. [FailureOf] reads its code and details.
type StepFailedError struct {
	// Name is that of the step.
	Name string
	// Message is that of the function's error.
	Message string
	// ErrorType is the type of that error as %T prints it, looking through Permanent, Retryable and
	// fmt.Errorf. The error itself is not recorded, so errors.As cannot find it. Servers before 0.4 leave
	// it empty.
	ErrorType string
}

// Error returns the message.
func (e *StepFailedError) Error() string { return e.Message }

// Unwrap returns a [*PermanentError].
func (e *StepFailedError) Unwrap() error { return Permanent("%s", e.Message) }

// StepOptions are the options of [StepWith].
type StepOptions struct {
	// Retry gives the step tries of its own, which do not count against the task's attempts. A failed
	// try ends the attempt, so its backoff holds no slot, and the last one is recorded as a
	// [*StepFailedError]. MaxAttempts is required; other zero values are the task's.
	Retry *RetryPolicy
	// Timeout cancels the function's context after this time; zero is no limit. The try ends when the
	// function returns, and a late value is recorded.
	Timeout time.Duration
}

// Step returns the result recorded under a name. If there is none, it runs the function, records its
// result and returns once that is durable. The result always goes through the worker's codec, so every
// attempt sees the same value.
//
// A [Permanent] error is recorded too, and returned as a [*StepFailedError]. Any other error fails the
// attempt, even if the handler ignores it, and the next attempt runs the step again. A stopping worker
// suspends the attempt instead of beginning a step; see [ErrSuspended].
//
// Steps may run in several goroutines, but not inside each other. An error is returned only once no
// other step runs, and a cancellation that follows from it, as in an errgroup, reaches no step. Any
// other cancellation of ctx reaches the function and fails the attempt; to limit a step's time, use
// [StepWith].
func Step[T any](ctx context.Context, name string, function func(context.Context) (T, error)) (T, error) {
	return StepWith(ctx, name, StepOptions{}, function)
}

// StepWith is [Step] with a retry policy or a timeout.
func StepWith[T any](
	ctx context.Context, name string, options StepOptions, function func(context.Context) (T, error),
) (T, error) {
	var result, zero T
	j, err := journalFrom(ctx)
	if err != nil {
		return zero, err
	}
	call := stepCall{
		name: name, options: options, into: &result, codec: j.attempt.host.codec(),
		function: func(ctx context.Context) (any, error) { return function(ctx) },
	}
	if err := j.step(ctx, call); err != nil {
		return zero, err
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

// stepCall is what a handler asks for.
type stepCall struct {
	name     string
	options  StepOptions
	function stepFunc
	into     any
	codec    Codec
	before   string // Of a change.
}

// validate refuses what would only fail after the function has had its effect.
func (c stepCall) validate() error {
	retry := c.options.Retry
	switch {
	case c.options.Timeout < 0:
		return errors.New("its timeout is negative")
	case retry == nil:
	case retry.MaxAttempts < 1 || int64(retry.MaxAttempts) > math.MaxUint32:
		return fmt.Errorf("its retry policy needs MaxAttempts from 1 to %d", uint32(math.MaxUint32))
	case retry.InitialBackoff < 0 || retry.MaxBackoff < 0:
		return errors.New("its retry policy has a negative backoff")
	case retry.Multiplier != 0 && !(retry.Multiplier >= 1 && retry.Multiplier <= math.MaxFloat64):
		return errors.New("its retry policy needs a finite Multiplier of at least 1")
	}
	return checkDecodable(c.codec, reflect.TypeOf(c.into).Elem())
}

func (c stepCall) decode(content []byte, contentType string) error {
	if err := c.codec.Decode(content, contentType, c.into); err != nil {
		return Permanent("the result of %q is not decodable: %w", c.name, err)
	}
	return nil
}

func (j *journal) step(ctx context.Context, call stepCall) error {
	isFailure, err := j.resolveStep(ctx, call)
	if err == nil {
		return nil
	}
	j.mu.Lock()
	clear(j.unawaited) // After a failed step, a handler may give up the subtasks that it collected.
	j.mu.Unlock()
	if isFailure {
		j.deliver(ctx, stepKey(call.name))
		return err
	}
	return j.raise(ctx, err)
}

// resolveStep replays or runs a step. Its error either is a recorded failure or ends the attempt.
func (j *journal) resolveStep(ctx context.Context, call stepCall) (isFailure bool, err error) {
	since := uint32(journalsSince)
	if call.options.Retry != nil {
		since = workflowsSince
	}
	// Now, so that a test driver also learns of a step that a sibling's failure cuts off.
	call.function = j.attempt.host.stepFunction(call.name, call.function)
	entry, step, err := j.beginStep(ctx, call.name, EntryStep, since)
	switch {
	case err != nil:
		return false, err
	case step != nil:
		defer step.end()
		hasReturned := false
		defer func() {
			// An errgroup takes runtime.Goexit for success. The handler's own exit has an outcome already.
			if !hasReturned && !isHandlerGoroutine() {
				_ = step.fail(fmt.Errorf("step %q ended its goroutine", call.name))
			}
		}()
		err = step.run(ctx, call)
		hasReturned = true
		_, isFailure = err.(*StepFailedError)
		return isFailure && step.isWithheld, err
	case EntryState(entry.GetState()) == EntryFailed:
		return true, attach(&StepFailedError{call.name, entry.GetMessage(), entry.GetErrorType()}, readFailure(entry.GetFailure()))
	}
	defer j.failOnPanic(&err, j.decide)
	if err := call.decode(entry.GetContent(), entry.GetContentType()); err != nil {
		return false, j.decide(or(outageIn(err, fmt.Sprintf("the result of %q cannot be unwrapped", call.name)), err))
	}
	return false, nil
}

// failOnPanic is deferred around the codec, whose panic outside the handler's goroutine would end the
// process.
func (j *journal) failOnPanic(err *error, fail func(error) error) {
	if thrown := recover(); thrown != nil {
		j.attempt.panicked(thrown)
		*err = fail(fmt.Errorf("panic: %v", thrown))
	}
}

func (s *openStep) run(ctx context.Context, call stepCall) (err error) {
	defer s.failOnPanic(&err, s.fail)
	if err := call.validate(); err != nil {
		return s.fail(Permanent("%s: %w", stepKey(s.name), err))
	}
	try := newStepTry(call, s.entries[stepKey(s.name)])
	contexts, began := s.newStepContext(ctx), time.Now()
	value, err := callStep(contexts.inner, s.attempt, try, call.function)
	record := &pb.StepRecord{Tries: try.number, DurationS: new(time.Since(began).Seconds())}
	switch {
	case err == nil:
		err = s.recordValue(call, value, record)
	case isMisuse(err, s.decide(nil)): // A misuse inside the step is not the step's result.
		return s.decide(nil)
	case s.isOutcome(err, try, contexts):
		err = s.recordError(err, try, record)
	default:
		if ended := contexts.cancellation(); ended != nil && !s.attempt.IsCancelled() && !endsAttempt(err) {
			err = &stepCancelledError{s.name, context.Cause(ended), errors.Join(ended.Err(), plain(err))}
		}
		return s.fail(err)
	}
	// The outcome is recorded. But while another goroutine waited for it, the handler may have acted on
	// the cancellation, which no replay would repeat.
	if ended := contexts.cancellation(); ended != nil && !s.attempt.IsCancelled() && !isHandlerGoroutine() {
		return s.fail(&stepCancelledError{s.name, context.Cause(ended), ended.Err()})
	}
	return err
}

// isMisuse reports whether err passes on a verdict that the SDK made. A sibling's ordinary error may be
// a sentinel, such as sql.ErrConnDone, which this step has met by itself.
func isMisuse(err, verdict error) bool {
	if !errors.Is(err, verdict) {
		return false
	}
	_, isCancelled := verdict.(*stepCancelledError)
	return isCancelled || severity(verdict) != failureSeverity
}

// isOutcome reports whether a function's error is to be recorded, as a failure or as a failed try.
func (s *openStep) isOutcome(err error, try *stepTry, contexts stepContext) bool {
	if s.attempt.IsCancelled() && isCancellation(err) {
		return false // As in a handler, even if it is wrapped in a Permanent; see afterStop.
	}
	ended := contexts.cancellation()
	if permanent, isPermanent := errors.AsType[*PermanentError](err); isPermanent {
		// The function may have returned its context's cause, which is another goroutine's error.
		return ended == nil || !errors.Is(context.Cause(ended), permanent)
	}
	return try.policy != nil && ended == nil && !s.attempt.IsCancelled() && !endsAttempt(err)
}

// endsAttempt reports whether an error is a Cancel, Reject or Snooze.
func endsAttempt(err error) bool {
	fail, isFailed := outcomeOf(err).(failed)
	return !isFailed || fail.isSnoozed
}

// plain drops an error that would make a failure permanent.
func plain(err error) error {
	if _, isPermanent := errors.AsType[*PermanentError](err); isPermanent {
		return nil
	}
	return err
}

func (s *openStep) recordValue(call stepCall, value any, record *pb.StepRecord) error {
	output, contentType, err := encodeStepResult(call.codec, value)
	if err != nil {
		return s.fail(Permanent("step %q: result not encodable: %w", s.name, err))
	}
	if limit := s.attempt.host.journalLimits().maxBytes; len(output) > limit {
		return s.fail(Permanent("step %q: result too large (%d > %d)", s.name, len(output), limit))
	}
	if err := call.decode(bytes.Clone(output), contentType); err != nil {
		return s.fail(err)
	}
	record.Output, record.ContentType = output, contentType
	if isNew, _ := value.(bool); isNew {
		record.Before = call.before
	}
	return s.record(record)
}

func (s *openStep) recordError(err error, try *stepTry, record *pb.StepRecord) error {
	_, isPermanent := errors.AsType[*PermanentError](err)
	record.Failure = new(or(cleanMessage(err.Error()), "failed"))
	if s.attempt.host.journalLimits().version >= workflowsSince { // Else a replay would not have it.
		record.ErrorType = errorType(err)
	}
	info := FailureOf(err)
	record.FailureInfo = writeFailure(info)
	if !info.isZero() && s.attempt.host.journalLimits().version < failureInfoSince {
		// WP-93: the record may reach an upgraded server. An empty one still causes the warning.
		info, record.FailureInfo = FailureInfo{}, &pb.FailureInfo{}
	}
	record.WillRetry = !isPermanent && !try.isLast()
	if err := s.record(record); err != nil {
		return err
	}
	if record.WillRetry {
		return s.fail(&failedTryError{err, &pb.StepRetry{Policy: try.policy, Tries: try.number}})
	}
	return attach(&StepFailedError{s.name, *record.Failure, record.ErrorType}, info)
}
