package cronoq

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// FakeAttempt is the attempt that [TryHandler] passes to a handler. The zero value is the first
// attempt of task 1, of kind "test" in pool "default".
type FakeAttempt struct {
	// TaskID is the id of the task; 1 when zero.
	TaskID uint64
	// Number of the attempt; 1 when zero.
	Number int
	// Kind of the task.
	Kind string
	// Key of the task.
	Key string
	// Pool of the task.
	Pool string
	// Priority of the task; normal when zero.
	Priority Priority
	// Tags of the task.
	Tags map[string]string
	// Deadline of the task.
	Deadline time.Time
	// Timeout of the attempt.
	Timeout *time.Duration
	// TraceContext of the submitter.
	TraceContext map[string]string
	// LastProgress is that of the attempt before.
	LastProgress *Progress
	// Outputs are the values of parents by task id. A FailureInfo stands for a parent that failed.
	Outputs map[uint64]any
	// ParentStatuses says how parents ended, by task id; those only in Outputs succeeded.
	ParentStatuses map[uint64]TaskStatus
	// OnProgress is called with each progress that the handler reports.
	OnProgress func(Progress)
	// Codec of the worker; JSON when nil.
	Codec Codec
	// Interceptors of the worker.
	Interceptors []Interceptor
	// Steps are the recorded results of steps, by name: a value, or an error for one that failed.
	Steps map[string]any
	// Waits are the results of waits that are over, by name: a value (nil for a sleep),
	// ErrReceiveTimeout or a *SubtaskFailedError. That of a First is a Won.
	Waits map[string]any
	// IsLast says that the task has no attempt after this one.
	IsLast bool
}

// HandlerOutcome is how a handler ended.
type HandlerOutcome struct {
	// Succeeded says whether it returned a value.
	Succeeded bool
	// Output is that value, encoded.
	Output []byte
	// ContentType of the output.
	ContentType string
	// Failure is the message of a failure.
	Failure string
	// FailureInfo is its code and details.
	FailureInfo FailureInfo
	// IsPermanent says whether the failure ends the task.
	IsPermanent bool
	// RetryAfter is the wait that the handler asked for, with a failure or a snooze.
	RetryAfter *time.Duration
	// IsCancelled says whether the handler cancelled its task.
	IsCancelled bool
	// IsRejected says whether the handler gave the attempt back.
	IsRejected bool
	// IsSnoozed says whether the handler put its task off.
	IsSnoozed bool
	// Reason is why it cancelled, rejected or snoozed.
	Reason string
	// IsSuspended says whether the attempt ended to wait.
	IsSuspended bool
	// WaitingFor names those waits.
	WaitingFor []string
	// IsRestarted says whether the handler called Restart; Output is then the next payload.
	IsRestarted bool
	// Compensations are those that the attempt registered, by name. Payloads are bytes.
	Compensations map[string]TaskSpec
	// Steps is FakeAttempt.Steps for the next attempt: each new step is a Recorded or an error.
	Steps map[string]any
	// Lines is the attempt's log.
	Lines []string
	// Chunks is its live output.
	Chunks []Recorded

	codec Codec
}

// Decode decodes what a client would get as result; it fails when the handler did not succeed.
func (o HandlerOutcome) Decode(into any) error {
	if o.IsSuspended {
		return fmt.Errorf("cronoq: the handler waits for %q", o.WaitingFor)
	}
	if o.IsRestarted {
		return errors.New("cronoq: the handler restarted its task")
	}
	if !o.Succeeded {
		return fmt.Errorf("cronoq: the handler did not succeed: %s", or(o.Failure, o.Reason))
	}
	return o.codec.Decode(o.Output, o.ContentType, into)
}

// TryHandler runs a handler as a worker would, without a server, for unit tests. The payload is
// what a client would submit, nil for none. The end of the context asks the handler to stop. To run a
// task through all its attempts, use cronoqtest.RunTask.
func TryHandler[In, Out any](
	ctx context.Context, function func(context.Context, In) (Out, error), payload any,
	fake FakeAttempt,
) (HandlerOutcome, error) {
	codec := fake.codec()
	message := fake.lease()
	if payload != nil {
		raw, contentType, err := encodeOwned(codec, payload)
		if err != nil {
			return HandlerOutcome{}, payloadError(err)
		}
		message.Payload, message.ContentType = raw, contentType
	}
	host := &fakeHost{fake: fake, encoding: codec, steps: map[string]any{}}
	maps.Copy(host.steps, fake.Steps)
	attempt := &Attempt{run: newRunningAttempt(message, 0, leaseTTLDefault), host: host}
	j := attempt.journal()
	err := cmp.Or(host.loadJournal(j, fake.Steps, stepKey), host.loadJournal(j, fake.Waits, waitKey))
	if err != nil {
		return HandlerOutcome{}, err
	}
	result := handlerOutcome(executeAlone(ctx, typed(function), attempt, fake.Interceptors), codec)
	host.mu.Lock()
	defer host.mu.Unlock()
	result.Lines, result.Chunks, result.Compensations = host.lines, host.chunks, host.compensations
	if len(host.steps) > 0 {
		result.Steps = host.steps
	}
	return result, nil
}

// executeAlone runs an attempt without a worker. The end of the context aborts it.
func executeAlone(ctx context.Context, found handler, attempt *Attempt, interceptors []Interceptor) outcome {
	defer attempt.run.cancel(nil)
	defer context.AfterFunc(ctx, func() { attempt.run.requestStop(stopAborted, "") })()
	if ctx.Err() != nil { // AfterFunc would race with the handler.
		attempt.run.requestStop(stopAborted, "")
	}
	end := make(chan outcome, 1)
	go execute(found, attempt, interceptors, func(how outcome) { end <- how })
	return <-end
}

func (f FakeAttempt) codec() Codec {
	if f.Codec == nil {
		return JSONCodec{}
	}
	return f.Codec
}

func (f FakeAttempt) lease() *pb.Lease {
	parents := slices.AppendSeq(slices.Collect(maps.Keys(f.Outputs)), maps.Keys(f.ParentStatuses))
	slices.Sort(parents)
	var last *pb.LastAttempt
	if f.IsLast {
		last = &pb.LastAttempt{}
	}
	return &pb.Lease{
		Lease: uint64(or(f.Number, 1)), TaskId: or(f.TaskID, 1), Attempt: uint32(or(f.Number, 1)),
		Kind: or(f.Kind, "test"), Key: f.Key, Pool: or(f.Pool, "default"), Tags: f.Tags,
		DeadlineUnixNs: unixNs(f.Deadline), TimeoutS: secondsPtr(f.Timeout), Priority: pb.Priority(f.Priority),
		TraceContext: f.TraceContext, LastProgress: writeProgress(f.LastProgress),
		Parents: slices.Compact(parents), LastAttempt: last,
	}
}

func writeProgress(progress *Progress) *pb.Progress {
	if progress == nil {
		return nil
	}
	return &pb.Progress{Data: progress.Data, Fraction: progress.Fraction}
}

func handlerOutcome(how outcome, codec Codec) HandlerOutcome {
	switch how := how.(type) {
	case completed:
		return HandlerOutcome{
			Succeeded: true, Output: how.output, ContentType: how.contentType, codec: codec,
		}
	case failed:
		if how.isSnoozed {
			return HandlerOutcome{IsSnoozed: true, Reason: how.message, RetryAfter: how.retryAfter}
		}
		return HandlerOutcome{
			Failure: how.message, IsPermanent: how.isPermanent, RetryAfter: how.retryAfter, FailureInfo: how.info,
		}
	case suspended:
		return HandlerOutcome{IsSuspended: true, WaitingFor: each(how.waits, (*pb.JournalWait).GetName)}
	case restarted:
		return HandlerOutcome{IsRestarted: true, Output: how.payload, ContentType: how.contentType}
	case nacked:
		return HandlerOutcome{IsRejected: true, Reason: how.reason}
	case cancelled:
		return HandlerOutcome{IsCancelled: true, Reason: how.reason}
	}
	panic(fmt.Sprintf("cronoq: unknown outcome %T", how))
}

// fakeHost is a fake worker that serves parents' outputs and records progress.
type fakeHost struct {
	fake     FakeAttempt
	encoding Codec

	mu            sync.Mutex
	steps         map[string]any
	compensations map[string]TaskSpec
	lines         []string
	chunks        []Recorded
}

func (h *fakeHost) codec() Codec { return h.encoding }

func (h *fakeHost) logger() *slog.Logger { return slog.Default() }

func (h *fakeHost) tellProgress(_ *runningAttempt, progress *pb.Progress) {
	if h.fake.OnProgress != nil {
		h.fake.OnProgress(*readProgress(progress))
	}
}

func (h *fakeHost) fetchOutput(_ context.Context, _ *runningAttempt, taskID uint64) (*pb.Output, error) {
	value, isThere := h.fake.Outputs[taskID]
	status, hasStatus := h.fake.ParentStatuses[taskID]
	if info, hasFailed := value.(FailureInfo); hasFailed {
		return &pb.Output{Status: pb.TaskStatus(or(status, Failed)), Failure: writeFailure(info)}, nil
	}
	if hasStatus && !isThere {
		return &pb.Output{Status: pb.TaskStatus(status)}, nil
	}
	if !isThere {
		return nil, failure(ErrTaskUnknown, "task %d is not a parent of this task", taskID)
	}
	output, contentType, err := encodeOwned(h.encoding, value)
	if err != nil {
		return nil, payloadError(err)
	}
	return &pb.Output{
		Output: output, ContentType: contentType, Status: pb.TaskStatus(or(status, Succeeded)),
	}, nil
}

// panicked is silent: the outcome has the panic's value.
func (h *fakeHost) panicked(*Attempt, any, []byte) {}
