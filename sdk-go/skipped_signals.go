package cronoq

import (
	"errors"
	"slices"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// Warns when changed code passes by signals that its task has taken. It is no error, since a deploy may
// remove a receive on purpose.

const skippedNamesMax = 3

func hasTakenSignal(entry *pb.JournalEntry) bool {
	return EntryKind(entry.GetKind()) == EntryReceive && EntryState(entry.GetState()) == EntryDone
}

// warnOfSkippedSignals is called once, when the attempt has ended.
func (j *journal) warnOfSkippedSignals() {
	if problem, waits := j.skippedSignals(); len(waits) > 0 {
		j.attempt.host.logger().Warn("cronoq: "+problem+"; if the handler's code has changed, keep the old code "+
			"for tasks under way with Changed",
			"task", j.attempt.TaskID(), "count", len(waits), "waits", waits[:min(len(waits), skippedNamesMax)])
	}
}

func (j *journal) skippedSignals() (problem string, waits []string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if !errors.Is(j.verdict, ErrSuspended) {
		return "", nil
	}
	switch how := j.suspension.(type) {
	case restarted:
		return "a restart drops signals that were taken by receives which the replay has not reached", j.unreplayedReceives()
	case suspended:
		return "a new wait will not get the signals of its name that were taken by receives which the handler " +
			"has not called", j.replacedReceives(how)
	}
	return "", nil
}

// unreplayedReceives names those with a signal that follow the last replayed entry; the lock is held.
func (j *journal) unreplayedReceives() (names []string) {
	for _, entry := range slices.Backward(j.loaded) {
		key, isCall := keyOf(entry)
		if isCall && j.used[key] {
			break
		}
		if hasTakenSignal(entry) {
			names = append(names, key.name)
		}
	}
	slices.Reverse(names)
	return names
}

// replacedReceives names those without a call that have taken a signal for which a new wait opens; the
// lock is held.
func (j *journal) replacedReceives(how suspended) (names []string) {
	awaited := map[string]bool{}
	for _, wait := range how.waits {
		if wait.GetSignal() != "" && j.entries[waitKey(or(how.first, wait.Name))] == nil {
			awaited[wait.GetSignal()] = true
		}
	}
	if len(awaited) == 0 {
		return nil
	}
	for _, entry := range j.loaded {
		if key, _ := keyOf(entry); hasTakenSignal(entry) && awaited[entry.GetSignal()] && !j.used[key] {
			names = append(names, key.name)
		}
	}
	return names
}
