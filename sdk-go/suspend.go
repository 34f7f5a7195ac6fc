package cronoq

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// ErrReceiveTimeout is the recorded result of a [Receive] whose timeout passed. A handler that returns
// it fails its task permanently.
var ErrReceiveTimeout = Permanent("timed out")

// SubtaskFailedError is the recorded result of a subtask that did not succeed. A handler that returns it
// fails its task permanently. [FailureOf] reads its code and details.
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

// Wait is a sleep, receive or subtask with a result of type T. It does nothing until [Wait.Get],
// [All] or [First] is called, and belongs to one goroutine. Forgetting that call fails the task: when the handler
// returns a value, and for a sleep or receive already at the next step.
type Wait[T any] struct {
	waitState
	value T
}

// AnyWait is a [*Wait] of any result type.
type AnyWait interface {
	// Name is the name of the wait.
	Name() string
	state() *waitState
}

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
	j, err := journalFrom(ctx)
	if err == nil {
		j.expectAwait(message)
		err = checkDecodable(j.attempt.host.codec(), reflect.TypeFor[T]())
	}
	made := &Wait[T]{}
	made.waitState = waitState{ctx: ctx, message: message, into: &made.value, invalid: cmp.Or(invalid, err)}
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
	if j, err := journalFrom(ctx); err == nil {
		what.Subtask, invalid = j.writeSubtask(&spec)
	}
	message := &pb.JournalWait{Name: or(spec.Kind, "default"), What: what, KindDefaults: !spec.SkipKindDefaults}
	return newWait[T](ctx, message, invalid)
}

func (j *journal) writeSubtask(spec *TaskSpec) (_ *pb.TaskSpec, err error) {
	defer j.failOnPanic(&err, j.decide)
	return writeSpec(spec, j.attempt.host.codec())
}

// Name is the name of the wait.
func (w *Wait[T]) Name() string { return w.message.Name }

// Named renames the wait. Each wait of a task needs a name of its own.
func (w *Wait[T]) Named(name string) *Wait[T] {
	w.message.Name = name
	return w
}

// Timeout limits a [Receive], whose result is then [ErrReceiveTimeout]. On a [Subtask] it sets
// [TaskSpec.Timeout], which limits each attempt; to limit the whole wait, use [First] with a [Sleep].
func (w *Wait[T]) Timeout(limit time.Duration) *Wait[T] {
	switch kindOfWait(w.message) {
	case EntryReceive:
		w.message.LimitS = new(limit.Seconds())
	case EntrySubtask:
		if spec := w.message.GetSubtask(); spec != nil { // Nil if the spec was invalid.
			spec.TimeoutS = new(limit.Seconds())
		}
	default:
		w.invalid = invalidField("timeout", "a sleep has none")
	}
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
	err := AllSettled(waits...)
	for _, each := range waits {
		err = cmp.Or(err, each.state().err)
	}
	return err
}

// AllSettled is [All] for handlers that expect some waits to fail: the Get of each returns its value or
// its failure. It returns an error only if the attempt has ended.
func AllSettled[W AnyWait](waits ...W) error {
	var pending []*waitState
	for _, each := range waits {
		if !each.state().isOver {
			pending = append(pending, each.state())
		}
	}
	if len(pending) == 0 {
		return nil
	}
	ctx := pending[0].ctx
	j, err := journalFrom(ctx)
	if err != nil {
		return err
	}
	over, err := j.await(ctx, pending)
	if err == nil {
		err = j.settle(ctx, over)
	}
	return j.raise(ctx, err)
}

// settledWait is a wait that is over, with the name under which a redrive knows it.
type settledWait struct {
	*waitState
	key   entryKey
	entry *pb.JournalEntry
}

// await returns the waits' entries if all are over, and otherwise suspends the attempt.
func (j *journal) await(ctx context.Context, waits []*waitState) (over []settledWait, err error) {
	limits := j.attempt.host.journalLimits()
	j.mu.Lock()
	defer j.mu.Unlock()
	var open []*pb.JournalWait
	for _, each := range waits {
		delete(j.unawaited, each.message)
		key := waitKey(each.message.GetName())
		entry, err := j.claim(ctx, key, limits, journalsSince)
		if err != nil {
			return nil, err
		}
		if each.invalid != nil {
			return nil, j.decideLocked(codecFailure(each.invalid, fmt.Sprint(key)))
		}
		if err := j.checkKind(key, kindOfWait(each.message), ""); err != nil {
			return nil, err
		}
		if entry == nil {
			open = append(open, each.message)
		}
		over = append(over, settledWait{each, key, entry})
	}
	if len(open) > 0 {
		return nil, j.suspend(suspended{waits: open}, limits)
	}
	return over, nil
}

// suspend ends the attempt to wait; the lock is held.
func (j *journal) suspend(how suspended, limits journalLimits) error {
	for step := range j.running {
		return j.decideLocked(Permanent("wait %q began while step %q is running; to wait in one branch "+
			"while another works, make each branch a subtask", or(how.first, how.waits[0].Name), step))
	}
	for _, wait := range how.waits {
		if need := wait.GetSubtask().Need(); need.Version > limits.subtaskVersion {
			return j.decideLocked(Permanent("%s: %w: %s", waitKey(wait.Name), ErrUnsupported, tooOldText(need)))
		}
	}
	if size := proto.Size(&pb.Suspend{Waits: how.waits}); size > limits.maxBytes {
		return j.decideLocked(Permanent("waits too large (%d > %d)", size, limits.maxBytes))
	}
	j.suspension = how
	return j.decideLocked(ErrSuspended)
}

// settle gives each wait its result. It fails if one cannot be decoded.
func (j *journal) settle(ctx context.Context, waits []settledWait) (verdict error) {
	var failed []entryKey
	for _, each := range waits {
		if each.isOver, each.err = true, each.failure(); each.err != nil {
			failed = append(failed, each.key)
		} else {
			each.err = j.decodeWait(each)
			verdict = cmp.Or(verdict, each.err)
		}
	}
	if len(failed) > 0 {
		j.mu.Lock()
		j.failures.withheld = append(j.failures.withheld, failed...)
		j.mu.Unlock()
		j.deliver(ctx, failed...)
	}
	return verdict
}

func (w settledWait) failure() error {
	switch state := EntryState(w.entry.GetState()); {
	case kindOfWait(w.message) == EntrySleep:
	case state == EntryTimedOut:
		return fmt.Errorf("the wait for signal %q %w", w.message.GetSignal(), ErrReceiveTimeout)
	case state == EntryFailed:
		return attach(&SubtaskFailedError{
			TaskID: w.entry.GetTaskId(), Status: TaskStatus(w.entry.GetStatus()), Message: w.entry.GetMessage(),
			SupersededBy: w.entry.GetSupersededBy(),
		}, readFailure(w.entry.GetFailure()))
	}
	return nil
}

func (j *journal) decodeWait(wait settledWait) (err error) {
	kind := kindOfWait(wait.message)
	if kind == EntrySleep {
		return nil
	}
	defer j.failOnPanic(&err, j.decide)
	err = j.attempt.host.codec().Decode(wait.entry.GetContent(), wait.entry.GetContentType(), wait.into)
	if err == nil {
		return nil
	}
	if outage := outageIn(err, fmt.Sprintf("the result of %q cannot be unwrapped", wait.key.name)); outage != nil {
		return j.decide(outage)
	}
	if kind == EntryReceive && isSealed(j.attempt.host.codec(), wait.entry.GetContent(), wait.entry.GetContentType()) {
		return j.decide(Permanent("the signal for '%s' cannot be unwrapped: %w; "+
			"a redrive keeps it, unless it goes back to this wait", wait.key.name, err))
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	if kind == EntrySubtask {
		return j.decideLocked(Permanent("the result of %q is not decodable: %w", wait.message.Name, err))
	}
	if j.verdict == nil {
		j.undecodableSignal = wait.key.name
	}
	// Servers before 0.4 recognize this wording (WP-54).
	return j.decideLocked(Permanent("the signal for '%s' is not decodable: %w", wait.message.Name, err))
}

func kindOfWait(of *pb.JournalWait) EntryKind {
	switch of.GetWhat().(type) {
	case *pb.JournalWait_Signal:
		return EntryReceive
	case *pb.JournalWait_Subtask:
		return EntrySubtask
	}
	return EntrySleep
}
