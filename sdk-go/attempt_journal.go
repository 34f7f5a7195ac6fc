package cronoq

import (
	"context"
	"fmt"
	"hash/fnv"
)

// What an attempt knows from its lease and its journal.

// The server's default limits, for servers that do not state theirs.
const (
	defaultJournalRows  = 10_000
	defaultJournalBytes = 16 << 20
)

// nearlyFull is the last chance for a handler that checks its journal's fill only at its top.
const nearlyFull = 0.98

// IdempotencyKey returns a key of at most 48 ASCII characters for the step of a name, to give to outside
// systems. It is the same in every try and after a plain redrive. Only [Restart] and a redrive from an
// entry or from the start change it, for steps that then have no record.
func (a *Attempt) IdempotencyKey(step string) string {
	generation := a.run.message.GetGeneration()
	if j := a.run.journal.Load(); j != nil {
		if entry := j.entries[stepKey(step)]; EntryKind(entry.GetKind()) == EntryStep {
			generation = entry.GetGeneration()
		}
	}
	hash := fnv.New64a()
	hash.Write([]byte(step))
	prefix := a.run.message.GetStepKeyPrefix()
	if prefix == "" {
		prefix = fmt.Sprintf("%d", a.TaskID())
	}
	return fmt.Sprintf("%s-%d-%016x", prefix, generation, hash.Sum64())
}

// IsLast reports whether a retryable error now would end the task. Given the context of a step with its
// own retry policy, it reports whether this is the step's last try. It is false on servers before 0.4.
func (a *Attempt) IsLast(ctx context.Context) bool {
	try := tryFrom(ctx)
	switch {
	case try == nil:
		return a.isLastAt("")
	case try.policy != nil:
		return try.isLast()
	}
	return a.isLastAt(try.name)
}

// isLastAt is WP-83.
func (a *Attempt) isLastAt(insideStep string) bool {
	last, j := a.run.message.GetLastAttempt(), a.run.journal.Load()
	if j == nil || last == nil {
		return last != nil
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	if _, isTry := j.verdict.(*failedTryError); isTry && insideStep == "" {
		return false // The failure will count against the step alone.
	}
	return !last.GetRenewable() || !j.records.hasOutcome || j.place(insideStep) == last.GetPlace()
}

// JournalFill is how full the task's journal is, from 0 to 1, by rows or by bytes. A full journal fails
// the task, so an endless one calls [Restart] before that. It is 0 while [Attempt.IsReplaying], since a
// restart there would drop the outcomes that are yet to be replayed. Before the handler's first step or
// wait, it shows once another attempt like the largest so far would take it to 0.98.
func (a *Attempt) JournalFill() float64 {
	limits, j := a.host.journalLimits(), a.journal()
	j.mu.Lock()
	defer j.mu.Unlock()
	lease := a.run.message
	fill := min(limits.share(journalUse{lease.GetJournal() + j.records.sent, lease.GetJournalBytes() + j.records.bytes}), 1)
	if a.IsReplaying() && (j.calls > 0 || fill+j.largestGrowth(limits) < nearlyFull) {
		return 0
	}
	return fill
}

// journalUse is what counts against a journal's limits.
type journalUse struct {
	rows  uint32
	bytes uint64
}

// share is the used fraction of the nearer limit.
func (l journalLimits) share(use journalUse) float64 {
	return max(float64(use.rows)/float64(or(l.rows, defaultJournalRows)),
		float64(use.bytes)/float64(or(l.totalBytes, defaultJournalBytes)))
}

// largestGrowth is the largest share of the limits that the entries of one attempt take.
func (j *journal) largestGrowth(limits journalLimits) (growth float64) {
	byAttempt := map[uint32]journalUse{}
	for _, entry := range j.loaded {
		use := byAttempt[entry.GetAttempt()]
		switch EntryKind(entry.GetKind()) {
		case EntryStep, EntryCompensation:
			use.rows++
		case EntrySleep, EntryReceive, EntrySubtask:
			use.rows += 2 // Its opening and its end.
		default:
			continue
		}
		if hasTakenSignal(entry) {
			use.rows++
		}
		use.bytes += uint64(len(entry.GetContent()) + len(entry.GetMessage()))
		byAttempt[entry.GetAttempt()] = use
		growth = max(growth, limits.share(use))
	}
	return growth
}

// IsReplaying is true while the handler repeats code that an earlier attempt has passed. The attempt's
// log and live output drop what is written meanwhile; use this to do the same for metrics or other logs.
func (a *Attempt) IsReplaying() bool {
	j := a.run.journal.Load()
	return j != nil && j.isReplaying.Load()
}
