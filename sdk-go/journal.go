package cronoq

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode"
	"unicode/utf8"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// One attempt's view of its task's journal: what is recorded, what runs, and how the attempt must end.

const (
	// Protocol versions.
	journalsSince  = 5
	workflowsSince = 6 // Step retries, First, Compensate and Restart.

	nameLengthMax = 256
	nameRule      = "a name has 1 to 256 characters and no control characters"
)

// journalLimits is what the session allows at the moment.
type journalLimits struct {
	version        uint32
	subtaskVersion uint32 // The highest that a subtask or compensation may need.
	isStopping     bool
	maxBytes       int // Of one report.
	rows           uint32
	totalBytes     uint64
	// A test driver ends the attempt after each record, to have the handler replayed.
	suspendsAfterRecord bool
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

	// Read-only once the handler runs. A First has its winner's entry under its own name.
	entries map[entryKey]*pb.JournalEntry
	loaded  []*pb.JournalEntry // Oldest first.
	newest  *pb.JournalEntry   // Replay ends with it.
	input   *pb.JournalEntry   // The last restart, if there was one.

	isReplaying  atomic.Bool
	changes      changes
	refusals     atomic.Uint64 // Calls that have returned the error that ends the attempt.
	loopWarning  sync.Once
	stallWarning sync.Once

	mu        sync.Mutex
	used      map[entryKey]bool
	unwinding *time.Timer // Runs from a suspension until the handler's deferred calls have returned.
	calls     int
	running   map[string]bool
	idle      chan struct{} // Closed when the running steps have ended.
	unawaited map[*pb.JournalWait]bool
	replay    pendingReplay
	records   recordCounts
	failures  failureLedger
	isClosed  bool

	verdict           error
	suspension        outcome         // How the attempt ends if the verdict is ErrSuspended.
	stepErrors        int             // Steps that ended the attempt, by any error.
	delay             time.Duration   // The longest that one of them asked for.
	backoffs          []*pb.StepRetry // Of the failed tries that asked for no delay.
	wantsBackoff      bool            // Any step has failed without asking for a delay.
	failedStep        string          // The first step whose failure counts against the task.
	failedTry         string          // The first step whose failure counts against its own tries.
	undecodableSignal string
	siblings          siblings
}

// recordCounts counts what this attempt has added to the journal.
type recordCounts struct {
	sent, confirmed uint32
	bytes           uint64
	hasOutcome      bool // A record other than a failed try is durable.
}

func newJournal(attempt *Attempt, entries []*pb.JournalEntry) *journal {
	j := &journal{
		attempt: attempt, loaded: entries, entries: make(map[entryKey]*pb.JournalEntry, len(entries)),
		used: map[entryKey]bool{}, running: map[string]bool{}, unawaited: map[*pb.JournalWait]bool{},
		suspension: suspended{},
	}
	for _, entry := range entries {
		if EntryKind(entry.GetKind()) == EntryRestart {
			j.input = entry
		} else if key, isCall := keyOf(entry); isCall {
			j.entries[key] = entry
			if hasResult(entry) {
				j.newest = entry
			}
		}
	}
	j.changes.load(entries)
	j.isReplaying.Store(j.newest != nil)
	return j
}

// keyOf returns the name under which a call finds an entry.
func keyOf(entry *pb.JournalEntry) (key entryKey, isCall bool) {
	switch EntryKind(entry.GetKind()) {
	case EntryStep, EntryCompensation:
		return stepKey(entry.GetName()), true
	case EntrySleep, EntryReceive, EntrySubtask:
		return waitKey(or(entry.GetFirst(), entry.GetName())), EntryState(entry.GetState()) != EntryLost
	}
	return entryKey{}, false
}

// hasResult reports whether the call of an entry returns at once.
func hasResult(entry *pb.JournalEntry) bool {
	return entry != nil &&
		(EntryState(entry.GetState()) != EntryOpen || EntryKind(entry.GetKind()) == EntryCompensation)
}

// journal makes the journal on first use, so that other handlers do not pay for it.
func (a *Attempt) journal() *journal {
	if a.run.journal.Load() == nil {
		a.run.journal.CompareAndSwap(nil, newJournal(a, nil))
	}
	return a.run.journal.Load()
}

func journalFrom(ctx context.Context) (*journal, error) {
	if attempt := AttemptFrom(ctx); attempt != nil {
		return attempt.journal(), nil
	}
	return nil, Permanent("steps and waits need the context of a handler")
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

// admit makes the checks that every call begins with; the lock is held.
func (j *journal) admit(ctx context.Context, what any, limits journalLimits, since uint32) error {
	switch outer := tryFrom(ctx); {
	case j.verdict != nil:
	case j.attempt.IsCancelled():
		return context.Cause(j.attempt.run.ctx)
	case j.isClosed:
		return context.Canceled
	case limits.version < journalsSince:
		j.verdict = Permanent("%s: %w: this server or its store keeps no journals", what, ErrUnsupported)
	case limits.version < since:
		j.verdict = Permanent("%s: %w: it needs a server of version 0.4 or newer", what, ErrUnsupported)
	case outer != nil:
		j.verdict = Permanent("%s is inside step %q: steps do not nest", what, outer.name)
	}
	return j.verdict
}

// claim begins a named call. It returns the call's entry, or nil if that has no result yet; the lock
// is held.
func (j *journal) claim(
	ctx context.Context, key entryKey, limits journalLimits, since uint32,
) (*pb.JournalEntry, error) {
	switch err := j.admit(ctx, key, limits, since); {
	case err != nil:
		return nil, err
	case !isJournalName(key.name):
		return nil, j.decideLocked(Permanent("%s: %s", key, nameRule))
	case j.used[key]:
		return nil, j.decideLocked(Permanent("the name of %s is used twice; in a loop, add the index to it", key))
	}
	if err := j.checkChanges(key); err != nil {
		return nil, err
	}
	j.used[key] = true
	j.calls++
	j.failures.markHandled()
	entry := j.entries[key]
	if !hasResult(entry) {
		entry = nil
	}
	if entry == nil || entry == j.newest {
		j.isReplaying.Store(false)
	}
	return entry, nil
}

// checkKind fails if a name was recorded by another kind of call; the lock is held.
func (j *journal) checkKind(key entryKey, kind EntryKind, first string) error {
	// The entries of TryHandler have no kind.
	if entry := j.entries[key]; entry.GetKind() != 0 &&
		(EntryKind(entry.GetKind()) != kind || entry.GetFirst() != first) {
		return j.decideLocked(Permanent("%s is recorded as another kind; give it a new name", key))
	}
	return nil
}

func isJournalName(name string) bool {
	return name != "" && utf8.ValidString(name) && utf8.RuneCountInString(name) <= nameLengthMax &&
		!strings.ContainsFunc(name, unicode.IsControl)
}

func (j *journal) expectAwait(made *pb.JournalWait) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.unawaited[made] = true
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

// place says where the handler is, so that the server can tell progress from a repeated failure
// (WP-82); the lock is held.
func (j *journal) place(insideStep string) string {
	if step := cmp.Or(j.failedStep, insideStep, j.failedTry); step != "" {
		return "step:" + step
	}
	if j.calls == 0 {
		return ""
	}
	return fmt.Sprintf("call:%d", j.calls)
}

// close waits for steps that outlive the handler, so that no retry runs beside them, and returns how
// the attempt ends.
func (j *journal) close(how outcome) outcome {
	j.mu.Lock()
	j.isClosed = true
	if j.unwinding != nil {
		j.unwinding.Stop()
	}
	_, isCompleted := how.(completed)
	if isCompleted {
		_ = j.failUnawaited(EntrySleep, EntryReceive, EntrySubtask)
	}
	idle := j.idle
	j.mu.Unlock()
	if idle != nil {
		<-idle
	}
	j.warnOfSkippedSignals()
	limits := j.attempt.host.journalLimits()
	j.mu.Lock()
	defer j.mu.Unlock()
	_, isStepCancelled := j.verdict.(*stepCancelledError)
	switch {
	case j.verdict == nil:
	case isStepCancelled && !isCompleted: // The handler's own error says why it cancelled the step.
	case errors.Is(j.verdict, ErrSuspended):
		return j.suspension
	case j.yieldsTo(how):
	default:
		how = afterStop(j.attempt.run, outcomeOf(j.verdict), j.verdict)
	}
	if fail, isFailed := how.(failed); isFailed && j.attempt.run.stop() == "" {
		if j.stepErrors > 1 && limits.version >= keepsBackoffSince {
			fail = fail.delayed(longestBackoff(j.backoffs, keptBackoff(j.verdict)))
			if _, isTry := j.verdict.(*failedTryError); j.wantsBackoff && !isTry {
				fail.keepsBackoff = true // One step's delay does not replace the task's backoff for another.
			}
		}
		how = fail.delayed(j.delay)
	}
	if fail, isFailed := how.(failed); isFailed && limits.version >= workflowsSince {
		fail.detail = j.describe(fail, limits)
		return fail
	}
	return how
}

// yieldsTo reports whether the handler answers the only error of a step with a snooze (WP-94).
// The lock is held.
func (j *journal) yieldsTo(how outcome) bool {
	own, _ := how.(failed)
	verdict, isFailed := outcomeOf(j.verdict).(failed)
	return own.isSnoozed && j.stepErrors == 1 && isFailed && !verdict.isPermanent && !verdict.isSnoozed
}

// describe returns what the server needs to retry or redrive after a failure; the lock is held.
func (j *journal) describe(fail failed, limits journalLimits) *failureDetail {
	detail := &failureDetail{}
	switch {
	case fail.isPermanent:
		detail.unhandled = j.failures.unhandled(limits.maxBytes)
		detail.undecodableSignal = j.undecodableSignal
	case j.attempt.run.stop() == "":
		detail.place = j.place("")
		if try, isTry := j.verdict.(*failedTryError); isTry {
			detail.stepRetry = try.retry
		}
	}
	return detail
}
