package cronoq

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// host is what an attempt needs of the worker that runs it.
type host interface {
	codec() Codec
	logger() *slog.Logger
	tellProgress(of *runningAttempt, progress *pb.Progress)
	fetchOutput(ctx context.Context, run *runningAttempt, taskID uint64) (*pb.Output, error)
	panicked(attempt *Attempt, thrown any, stack []byte)
	journalLimits() journalLimits
	record(of *runningAttempt, step recorded)
	stepFunction(name string, given stepFunc) stepFunc // A test driver may replace it.
	writeFeed(to feedKey, entry *pb.FeedEntry)
}

// Attempt is one execution of a task, while its handler runs; a handler finds it by [AttemptFrom].
//
// Use FencingToken to fence writes to other systems: of two attempts of a task, the one with the
// higher token is the newer.
type Attempt struct {
	run  *runningAttempt
	host host
}

type attemptKey struct{}

// AttemptFrom returns the attempt that a handler's context belongs to, or nil for any other context.
func AttemptFrom(ctx context.Context) *Attempt {
	attempt, _ := ctx.Value(attemptKey{}).(*Attempt)
	return attempt
}

// String names task, number and kind.
func (a *Attempt) String() string {
	return fmt.Sprintf("attempt %d of task %d (%s)", a.Number(), a.TaskID(), a.Kind())
}

// TaskID is the id of the task.
func (a *Attempt) TaskID() uint64 { return a.run.message.GetTaskId() }

// Number is the number of this attempt, from 1, rising.
func (a *Attempt) Number() int { return int(a.run.message.GetAttempt()) }

// FencingToken is higher in each later attempt of the task, even after the store has lost commits.
func (a *Attempt) FencingToken() uint64 { return a.run.message.GetLease() }

// Kind is the kind of the task.
func (a *Attempt) Kind() string { return a.run.message.GetKind() }

// Key is the key of the task, empty if it has none.
func (a *Attempt) Key() string { return a.run.message.GetKey() }

// Pool is the pool that the task belongs to.
func (a *Attempt) Pool() string { return a.run.message.GetPool() }

// Priority is the priority class of the task.
func (a *Attempt) Priority() Priority { return or(Priority(a.run.message.GetPriority()), Normal) }

// Payload is the raw payload; after a [Restart], the one given to that.
func (a *Attempt) Payload() []byte {
	if j := a.run.journal.Load(); j != nil && j.input != nil {
		return j.input.GetContent()
	}
	return a.run.message.GetPayload()
}

// ContentType is that of the payload.
func (a *Attempt) ContentType() string {
	if j := a.run.journal.Load(); j != nil && j.input != nil {
		return j.input.GetContentType()
	}
	return a.run.message.GetContentType()
}

// Decode decodes the payload into what into points to.
func (a *Attempt) Decode(into any) error {
	return a.host.codec().Decode(a.Payload(), a.ContentType(), into)
}

// Tags are those of the task.
func (a *Attempt) Tags() map[string]string { return a.run.tags.decode(a.run.message.GetTags()) }

// Deadline is the task's soft deadline, which is not enforced; zero if it has none.
func (a *Attempt) Deadline() time.Time { return instantPtr(a.run.message.DeadlineUnixNs) }

// Timeout is the longest time of this attempt, after which the server ends it; nil if there is none.
func (a *Attempt) Timeout() *time.Duration { return durationPtr(a.run.message.TimeoutS) }

// TraceContext is the W3C trace context of the submitter.
func (a *Attempt) TraceContext() map[string]string {
	return a.run.traceContext.decode(a.run.message.GetTraceContext())
}

// LastProgress is the last progress that the previous attempt reported; nil if there is none.
func (a *Attempt) LastProgress() *Progress { return readProgress(a.run.message.GetLastProgress()) }

// Parents are the ids of the tasks that this one depended on, each once, in the order of its
// dependencies. 0 stands for one that was named by key and is not stored; reading its output fails.
func (a *Attempt) Parents() []uint64 { return slices.Clone(a.run.message.GetParents()) }

// IsCancelled is true once the handler should stop; its context has ended then.
func (a *Attempt) IsCancelled() bool { return a.run.ctx.Err() != nil }

// CancelReason says why the handler should stop, empty while it need not.
func (a *Attempt) CancelReason() string {
	if cause := context.Cause(a.run.ctx); cause != nil {
		return cause.Error()
	}
	return ""
}

// Progress reports progress. Updates are coalesced, so only the latest is sent. The data, at most
// 1024 bytes, is handed to the next attempt. The fraction is the completed share, 0 to 1, or nil.
func (a *Attempt) Progress(data []byte, fraction *float64) error {
	if len(data) > progressBytesMax {
		return failure(ErrInvalidField, "progress: %d bytes, at most %d", len(data), progressBytesMax)
	}
	if fraction != nil && !(*fraction >= 0 && *fraction <= 1) {
		return failure(ErrInvalidField, "progress: fraction %v is outside 0 to 1", *fraction)
	}
	if fraction != nil {
		fraction = new(*fraction) // It is sent later.
	}
	a.host.tellProgress(a.run, &pb.Progress{Data: slices.Clone(data), Fraction: fraction})
	return nil
}

// Output decodes the output of a parent, by its id, into what into points to. It waits out a broken
// connection for the lease's TTL, and at least 20 s, unless ctx ends. It fails with ErrOutputUnavailable
// if the output is no longer kept.
func (a *Attempt) Output(ctx context.Context, parent uint64, into any) error {
	answer, err := a.host.fetchOutput(ctx, a.run, parent)
	if err != nil {
		return err
	}
	status, isMissing := TaskStatus(answer.GetStatus()), answer.Output == nil && answer.GetContentType() == ""
	if isMissing && status == Succeeded {
		return failure(ErrOutputUnavailable, "the output of task %d is no longer kept", parent)
	}
	if err := a.host.codec().Decode(answer.GetOutput(), answer.GetContentType(), into); err != nil {
		if isMissing {
			return failure(ErrPayload, "parent %d ended as %s and has no output; use ParentResult", parent, status)
		}
		return payloadError(err)
	}
	return nil
}

// ParentResult is how a parent of the running task ended.
type ParentResult struct {
	// ID is the parent's task id.
	ID uint64
	// Status is how it ended.
	Status TaskStatus
	// Output is its encoded output; nil if it has none or that is no longer kept.
	Output []byte
	// ContentType is that of the output.
	ContentType string
	// Failure is the code and details of its failure, if the handler gave any.
	Failure FailureInfo

	codec Codec
}

// Decode decodes the output into what into points to. It fails with a [*TaskFailedError] if the parent
// did not succeed and with ErrOutputUnavailable if the output is no longer kept.
func (p ParentResult) Decode(into any) error {
	return decodeResult(p.codec, TaskResult{
		ID: p.ID, Status: p.Status, Output: p.Output, ContentType: p.ContentType, Failure: p.Failure,
	}, into)
}

// ParentResult returns status and output of a parent, by its id. A task that depends on others with
// [OnComplete] uses it to see which of them failed.
func (a *Attempt) ParentResult(ctx context.Context, parent uint64) (ParentResult, error) {
	answer, err := a.host.fetchOutput(ctx, a.run, parent)
	if err != nil {
		return ParentResult{}, err
	}
	return ParentResult{
		ID: parent, Status: TaskStatus(answer.GetStatus()), Output: answer.GetOutput(),
		ContentType: answer.GetContentType(), Failure: readFailure(answer.GetFailure()), codec: a.host.codec(),
	}, nil
}
