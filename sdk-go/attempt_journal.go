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
	if j == nil || !last.GetRenewable() {
		return last != nil
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	return !j.records.hasOutcome || j.place(insideStep) == last.GetPlace()
}

// JournalFill is how full the task's journal is, from 0 to 1, by rows or by bytes. A full journal fails
// the task, so an endless one calls [Restart] before that. It is 0 while [Attempt.IsReplaying], since a
// restart there would drop the outcomes that are yet to be replayed. Only a fill of 0.98 or more shows
// before the handler's first step or wait.
func (a *Attempt) JournalFill() float64 {
	limits, j := a.host.journalLimits(), a.journal()
	j.mu.Lock()
	defer j.mu.Unlock()
	rows := float64(a.run.message.GetJournal()+j.records.sent) / float64(or(limits.rows, defaultJournalRows))
	size := float64(a.run.message.GetJournalBytes()+j.records.bytes) / float64(or(limits.totalBytes, defaultJournalBytes))
	fill := min(max(rows, size), 1)
	if a.IsReplaying() && (j.calls > 0 || fill < nearlyFull) {
		return 0
	}
	return fill
}

// IsReplaying is true while the handler repeats code that an earlier attempt has passed. The attempt's
// log and live output drop what is written meanwhile; use this to do the same for metrics or other logs.
func (a *Attempt) IsReplaying() bool {
	j := a.run.journal.Load()
	return j != nil && j.isReplaying.Load()
}
