package cronoq

import (
	"cmp"
	"context"
	"fmt"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// ErrReceiveTimeout is the recorded result of a [Receive] whose timeout passed. A handler that returns
// it fails its task permanently.
var ErrReceiveTimeout = Permanent("timed out")

// SubtaskFailedError is the recorded result of a subtask that did not succeed. A handler that returns it
// fails its task permanently.
type SubtaskFailedError TaskFailedError

// Error says which subtask ended how, and why.
func (e *SubtaskFailedError) Error() string {
	text := fmt.Sprintf("subtask %d %s", e.TaskID, e.Status)
	if e.Message != "" {
		text += ": " + e.Message
	}
	return text
}

// Unwrap returns a [*PermanentError].
func (e *SubtaskFailedError) Unwrap() error { return Permanent("%s", e.Error()) }

// Wait is a sleep, receive or subtask with a result of type T. It does nothing until [Wait.Get] or
// [All] is called, and belongs to one goroutine. Forgetting that call fails the task: when the handler
// returns a value, and for a sleep or receive already at the next step.
type Wait[T any] struct {
	waitState
	value T
}

// AnyWait is a [*Wait] of any result type.
type AnyWait interface{ state() *waitState }

type waitState struct {
	ctx     context.Context
	message *pb.JournalWait
	into    any
	invalid error
	isOver  bool
	err     error
}

func (w *waitState) state() *waitState { return w }

func newWait[T any](ctx context.Context, message *pb.JournalWait, invalid error) *Wait[T] {
	if attempt := AttemptFrom(ctx); attempt != nil {
		attempt.journal().expectAwait(message)
	}
	made := &Wait[T]{}
	made.waitState = waitState{ctx: ctx, message: message, into: &made.value, invalid: invalid}
	return made
}

// Sleep returns a wait for up to a year, counted from the first attempt that waits for it. Call its
// Get to sleep.
func Sleep(ctx context.Context, name string, duration time.Duration) *Wait[struct{}] {
	return newWait[struct{}](ctx, &pb.JournalWait{Name: name, LimitS: new(duration.Seconds())}, nil)
}

// SleepUntil is [Sleep] until an instant.
func SleepUntil(ctx context.Context, name string, at time.Time) *Wait[struct{}] {
	message := &pb.JournalWait{Name: name, LimitUnixNs: or(unixNs(at), new(int64))}
	return newWait[struct{}](ctx, message, checkInstants("sleep", at))
}

// Receive returns a wait for the oldest unread signal of a name, and for its payload; see
// [Client.Signal]. The wait is named after the signal.
func Receive[T any](ctx context.Context, signal string) *Wait[T] {
	var invalid error
	if !isJournalName(signal) {
		invalid = invalidField("signal", nameRule)
	}
	message := &pb.JournalWait{Name: signal, What: &pb.JournalWait_Signal{Signal: signal}}
	return newWait[T](ctx, message, invalid)
}

// Subtask returns a wait that submits a task, once, and yields its output or a [*SubtaskFailedError].
// The subtask has no key and no dependencies, inherits pool, priority, tenant and trace context, and is
// cancelled when this task ends. The wait is named after its kind.
func Subtask[T any](ctx context.Context, spec TaskSpec) *Wait[T] {
	what := &pb.JournalWait_Subtask{}
	var invalid error
	if attempt := AttemptFrom(ctx); attempt != nil {
		what.Subtask, invalid = writeSpec(&spec, attempt.host.codec())
	}
	return newWait[T](ctx, &pb.JournalWait{Name: or(spec.Kind, "default"), What: what}, invalid)
}

// Named renames the wait. Each wait of a task needs a name of its own.
func (w *Wait[T]) Named(name string) *Wait[T] {
	w.message.Name = name
	return w
}

// Timeout limits a [Receive]; then its result is [ErrReceiveTimeout].
func (w *Wait[T]) Timeout(limit time.Duration) *Wait[T] {
	if kindOfWait(w.message) != EntryReceive {
		w.invalid = invalidField("timeout", "only a receive has one")
	}
	w.message.LimitS = new(limit.Seconds())
	return w
}

// Get returns the result of a wait that is over. Otherwise it suspends the attempt and does not return
// (see [ErrSuspended]); the handler starts again from the top when the wait is over.
func (w *Wait[T]) Get() (T, error) {
	err := All(w)
	return w.value, err
}

// All is [Wait.Get] for several waits at once. When all are over it returns the first of their errors,
// and the Get of each returns its own result. For different result types, write All[AnyWait].
func All[W AnyWait](waits ...W) error {
	var pending []*waitState
	for _, each := range waits {
		if !each.state().isOver {
			pending = append(pending, each.state())
		}
	}
	err := resolve(pending)
	for _, each := range waits {
		err = cmp.Or(err, each.state().err)
	}
	return unwind(err)
}

func resolve(waits []*waitState) error {
	if len(waits) == 0 {
		return nil
	}
	j, err := journalFrom(waits[0].ctx)
	if err != nil {
		return err
	}
	messages := make([]*pb.JournalWait, len(waits))
	for index, each := range waits {
		if _, err := journalFrom(each.ctx); err != nil || each.invalid != nil {
			return j.decide(Permanent("%s: %w", waitKey(each.message.Name), cmp.Or(err, each.invalid)))
		}
		messages[index] = each.message
	}
	if err := j.await(waits[0].ctx, messages); err != nil {
		return err
	}
	for _, each := range waits {
		each.isOver, each.err = true, each.read(j)
	}
	return nil
}

func (w *waitState) read(j *journal) error {
	entry := j.entries[waitKey(w.message.Name)]
	switch state := EntryState(entry.GetState()); {
	case kindOfWait(w.message) == EntrySleep:
		return nil
	case state == EntryTimedOut:
		return fmt.Errorf("the wait for signal %q %w", w.message.GetSignal(), ErrReceiveTimeout)
	case state == EntryFailed:
		return &SubtaskFailedError{entry.GetTaskId(), TaskStatus(entry.GetStatus()), entry.GetMessage()}
	case kindOfWait(w.message) == EntryReceive:
		return j.decodeSignal(w.message.Name, entry.GetContent(), entry.GetContentType(), w.into)
	}
	return j.decode(w.message.Name, entry.GetContent(), entry.GetContentType(), w.into)
}
