package cronoq

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"sync"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

const (
	journalsSince = 5 // The protocol version.
	nameLengthMax = 256
	nameRule      = "a name has 1 to 256 characters and no control characters"
)

// journalLimits is what the session allows at the moment.
type journalLimits struct {
	isSupported bool
	isStopping  bool
	maxBytes    int
}

// entryKey gives steps and waits separate namespaces.
type entryKey struct{ what, name string }

func stepKey(name string) entryKey { return entryKey{"step", name} }
func waitKey(name string) entryKey { return entryKey{"wait", name} }

func (k entryKey) String() string { return fmt.Sprintf("%s %.300q", k.what, k.name) }

// journal is one attempt's view of its task's journal. The first failed step, misuse or suspension
// becomes its verdict: every later call repeats it, and it replaces whatever the handler returns.
type journal struct {
	attempt *Attempt
	entries map[entryKey]*pb.JournalEntry // Read-only once the handler runs.
	steps   sync.WaitGroup

	mu        sync.Mutex
	used      map[entryKey]bool
	running   map[string]bool
	unawaited map[*pb.JournalWait]bool
	openWaits []*pb.JournalWait
	verdict   error
	isClosed  bool
}

// journal makes the journal on first use, so that other handlers do not pay for it.
func (a *Attempt) journal() *journal {
	if a.run.journal.Load() == nil {
		a.run.journal.CompareAndSwap(nil, &journal{
			attempt: a, entries: map[entryKey]*pb.JournalEntry{},
			used: map[entryKey]bool{}, running: map[string]bool{}, unawaited: map[*pb.JournalWait]bool{},
		})
	}
	return a.run.journal.Load()
}

func journalFrom(ctx context.Context) (*journal, error) {
	if attempt := AttemptFrom(ctx); attempt != nil {
		return attempt.journal(), nil
	}
	return nil, Permanent("steps and waits need the context of a handler")
}

func (j *journal) load(entries []*pb.JournalEntry) {
	for _, entry := range entries {
		switch EntryKind(entry.GetKind()) {
		case EntrySignal:
		case EntryStep:
			j.entries[stepKey(entry.GetName())] = entry
		default:
			j.entries[waitKey(entry.GetName())] = entry
		}
	}
}

// decide sets the verdict unless there is one, and returns the one that counts.
func (j *journal) decide(verdict error) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.decideLocked(verdict)
}

func (j *journal) decideLocked(verdict error) error {
	if j.verdict == nil {
		j.verdict = verdict
	}
	return j.verdict
}

// insideStepKey leads to the name of the step whose function a context was given to.
type insideStepKey struct{}

// claim makes the checks that every call begins with; the lock is held.
func (j *journal) claim(ctx context.Context, key entryKey, limits journalLimits) error {
	outer, isInside := ctx.Value(insideStepKey{}).(string)
	switch {
	case j.verdict != nil:
		return j.verdict
	case j.attempt.IsCancelled():
		return context.Cause(j.attempt.run.ctx)
	case j.isClosed:
		return context.Canceled
	case !limits.isSupported:
		j.verdict = Permanent("%s: %w: this server or its store keeps no journals", key, ErrUnsupported)
	case !isJournalName(key.name):
		j.verdict = Permanent("%s: %s", key, nameRule)
	case isInside:
		j.verdict = Permanent("%s is inside step %q: steps do not nest", key, outer)
	case j.used[key]:
		j.verdict = Permanent("the name of %s is used twice; in a loop, add the index to it", key)
	}
	j.used[key] = true
	return j.verdict
}

func isJournalName(name string) bool {
	return name != "" && utf8.ValidString(name) && utf8.RuneCountInString(name) <= nameLengthMax &&
		!strings.ContainsFunc(name, unicode.IsControl)
}

// beginStep returns the recorded entry. Without one, the caller runs the step and calls endStep.
func (j *journal) beginStep(ctx context.Context, name string) (*pb.JournalEntry, error) {
	limits := j.attempt.host.journalLimits()
	j.mu.Lock()
	defer j.mu.Unlock()
	if err := j.claim(ctx, stepKey(name), limits); err != nil {
		return nil, err
	}
	// Subtasks may be collected between steps, for one All.
	if err := j.failUnawaited(EntrySleep, EntryReceive); err != nil {
		return nil, err
	}
	if entry := j.entries[stepKey(name)]; entry != nil {
		return entry, nil
	}
	if limits.isStopping {
		return nil, j.decideLocked(ErrSuspended)
	}
	j.running[name] = true
	j.steps.Add(1)
	return nil, nil
}

func (j *journal) endStep(name string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	delete(j.running, name)
	j.steps.Done()
}

// record reports a step and returns once it is durable.
func (j *journal) record(step *pb.StepRecord) error {
	run, durable := j.attempt.run, make(chan struct{})
	step.Lease = run.message.GetLease()
	j.attempt.host.record(run, recorded{step, durable})
	select {
	case <-durable:
	case <-run.ctx.Done():
	}
	// After an abort, a receipt does not mean that the record was taken.
	if cause := context.Cause(run.ctx); cause != nil {
		return j.decide(cause)
	}
	return nil
}

func (j *journal) expectAwait(made *pb.JournalWait) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.unawaited[made] = true
}

// excuseUnawaited is for a failed step, after which a handler may give up the subtasks it collected.
func (j *journal) excuseUnawaited() {
	j.mu.Lock()
	defer j.mu.Unlock()
	clear(j.unawaited)
}

// failUnawaited keeps a forgotten Get from skipping a wait, such as an approval; the lock is held.
func (j *journal) failUnawaited(kinds ...EntryKind) error {
	for each := range j.unawaited {
		if slices.Contains(kinds, kindOfWait(each)) {
			return j.decideLocked(Permanent(
				"wait %q was never awaited: call its Get, or All, before going on", each.Name))
		}
	}
	return nil
}

// await returns nil if all waits are over, and otherwise suspends the attempt.
func (j *journal) await(ctx context.Context, waits []*pb.JournalWait) error {
	limits := j.attempt.host.journalLimits()
	j.mu.Lock()
	defer j.mu.Unlock()
	var open []*pb.JournalWait
	for _, each := range waits {
		delete(j.unawaited, each)
		key := waitKey(each.GetName())
		if err := j.claim(ctx, key, limits); err != nil {
			return err
		}
		entry := j.entries[key]
		// The entries of TryHandler have no kind.
		if kind := EntryKind(entry.GetKind()); kind != 0 && kind != kindOfWait(each) {
			return j.decideLocked(Permanent("%s is recorded as another kind; give it a new name", key))
		}
		if entry == nil || EntryState(entry.GetState()) == EntryOpen {
			open = append(open, each)
		}
	}
	if len(open) == 0 {
		return nil
	}
	for step := range j.running {
		return j.decideLocked(Permanent("wait %q began while step %q is running", open[0].Name, step))
	}
	if size := proto.Size(&pb.Suspend{Waits: open}); size > limits.maxBytes {
		return j.decideLocked(Permanent("waits too large (%d > %d)", size, limits.maxBytes))
	}
	j.openWaits = open
	return j.decideLocked(ErrSuspended)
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

// decodeSignal fails with the wording that a redrive recognizes (WP-54).
func (j *journal) decodeSignal(name string, content []byte, contentType string, into any) error {
	if err := j.attempt.host.codec().Decode(content, contentType, into); err != nil {
		return j.decide(Permanent("the signal for '%s' is not decodable: %w", name, err))
	}
	return nil
}

func (j *journal) decode(name string, content []byte, contentType string, into any) error {
	if err := j.attempt.host.codec().Decode(content, contentType, into); err != nil {
		return j.decide(Permanent("the result of %q is not decodable: %w", name, err))
	}
	return nil
}

// close waits for steps that outlive the handler, so that no retry runs beside them, and returns how
// the attempt ends.
func (j *journal) close(how outcome) outcome {
	j.mu.Lock()
	j.isClosed = true
	if _, isCompleted := how.(completed); isCompleted {
		_ = j.failUnawaited(EntrySleep, EntryReceive, EntrySubtask)
	}
	j.mu.Unlock()
	j.steps.Wait()
	switch verdict := j.decide(nil); {
	case verdict == nil:
		return how
	case errors.Is(verdict, ErrSuspended):
		return suspended{j.openWaits}
	default:
		return afterStop(j.attempt.run, outcomeOf(verdict), verdict)
	}
}

// unwind ends the handler's goroutine at a suspension, so that no error check can take it for a
// failure. Other goroutines get the error: whoever waits for them would hang, or go on without a result.
func unwind(err error) error {
	if errors.Is(err, ErrSuspended) && isHandlerGoroutine() {
		runtime.Goexit()
	}
	return err
}

func isHandlerGoroutine() bool {
	root := runtime.FuncForPC(reflect.ValueOf(execute).Pointer()).Name()
	stack := make([]uintptr, 64)
	for runtime.Callers(0, stack) == len(stack) {
		stack = make([]uintptr, 2*len(stack))
	}
	for frames := runtime.CallersFrames(stack[:runtime.Callers(0, stack)]); ; {
		if frame, hasMore := frames.Next(); frame.Function == root || !hasMore {
			return frame.Function == root
		}
	}
}
