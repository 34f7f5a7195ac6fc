package cronoq

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// How a step or a compensation begins, is recorded and ends.

// openStep is a step without a recorded result, while it runs.
type openStep struct {
	*journal
	name       string
	after      uint32 // The records that were durable when it began.
	isWithheld bool   // Its failure is recorded, and must be delivered.
}

const siblingBytesMax = 8 * 1024 // A server keeps no more.

// siblings are the steps that have begun and that no record has named (WP-81).
type siblings []string

// take removes a step, and as many others as its record can name.
func (s *siblings) take(step string) (names []string) {
	room := siblingBytesMax
	*s = slices.DeleteFunc(*s, func(name string) bool {
		if name == step {
			return true
		}
		if room -= len(name) + 1; room >= 0 {
			names = append(names, name)
		}
		return room >= 0
	})
	return names
}

// beginStep returns either the recorded entry, or a step that the caller runs and then ends.
func (j *journal) beginStep(
	ctx context.Context, name string, kind EntryKind, since uint32,
) (*pb.JournalEntry, *openStep, error) {
	limits := j.attempt.host.journalLimits()
	j.mu.Lock()
	defer j.mu.Unlock()
	entry, err := j.claim(ctx, stepKey(name), limits, since)
	if err == nil {
		// Subtasks may be collected between steps, for one All.
		err = or(j.checkKind(stepKey(name), kind, ""), j.failUnawaited(EntrySleep, EntryReceive))
	}
	switch {
	case err != nil:
		return nil, nil, err
	case entry != nil:
		if kind == EntryStep && EntryState(entry.GetState()) == EntryFailed {
			j.failures.withheld = append(j.failures.withheld, stepKey(name))
		}
		return entry, nil, nil
	case limits.isStopping:
		return nil, nil, j.decideLocked(ErrSuspended)
	}
	if len(j.running) == 0 {
		j.idle = make(chan struct{})
	}
	j.running[name] = true
	j.changes.noteBegun(name)
	j.siblings = append(j.siblings, name)
	return nil, &openStep{journal: j, name: name, after: j.records.confirmed}, nil
}

func (s *openStep) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.running, s.name)
	if s.replay.ready != nil && !s.hasWorkingStep() {
		close(s.replay.ready)
		s.replay.ready = nil
	}
	if len(s.running) == 0 {
		close(s.idle)
		s.idle = nil
	}
}

// record reports the step and returns once that is durable.
func (s *openStep) record(step *pb.StepRecord) error {
	run, durable := s.attempt.run, make(chan struct{})
	step.Lease, step.Name = run.message.GetLease(), s.name
	s.mu.Lock()
	step.Overlaps, step.Withheld = s.records.sent-s.after, s.failures.withheldSteps() // WP-81
	step.Siblings = s.siblings.take(s.name)
	if s.isWithheld = step.Failure != nil && !step.WillRetry; s.isWithheld {
		s.failures.withheld = append(s.failures.withheld, stepKey(s.name))
	}
	s.records.sent++
	s.records.bytes += uint64(len(step.Output) + len(step.GetFailure()) + len(step.Compensation.GetPayload()))
	number := s.records.sent
	s.attempt.host.record(run, recorded{step, durable}) // Under the lock, to keep the order.
	s.mu.Unlock()
	select {
	case <-durable:
	case <-run.ctx.Done():
	}
	// After an abort, a receipt does not mean that the record was taken.
	if cause := context.Cause(run.ctx); cause != nil {
		return s.decide(cause)
	}
	if !step.WillRetry {
		s.changes.noteRecorded(s.name)
	}
	limits := s.attempt.host.journalLimits()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.records.confirmed = max(s.records.confirmed, number)
	s.records.hasOutcome = s.records.hasOutcome || !step.WillRetry
	if limits.suspendsAfterRecord && !step.WillRetry {
		return s.suspendForReplay()
	}
	return nil
}

// replayWait limits a test driver's wait for steps, which may themselves wait for a later one.
const replayWait = time.Second

// pendingReplay is a test driver's wait for the steps that still work.
type pendingReplay struct {
	ready     chan struct{} // Closed when none does.
	isOverdue bool          // This attempt waits no more.
}

// suspendForReplay suspends once no step works, unless that takes too long; the lock is held.
func (s *openStep) suspendForReplay() error {
	s.running[s.name] = false
	if s.hasWorkingStep() && !s.replay.isOverdue {
		if s.replay.ready == nil {
			s.replay.ready = make(chan struct{})
		}
		ready := s.replay.ready
		s.mu.Unlock()
		pause(replayWait, ready)
		s.mu.Lock()
	}
	if s.hasWorkingStep() {
		s.replay.isOverdue = true
		return nil
	}
	return s.decideLocked(ErrSuspended)
}

func (j *journal) hasWorkingStep() bool {
	return slices.Contains(slices.Collect(maps.Values(j.running)), true)
}

// fail ends the attempt with the step's error. Other steps were running beside this one, so it may
// replace a milder verdict of theirs.
func (s *openStep) fail(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stepErrors++
	s.delay = max(s.delay, longestDelay(err))
	if retry := keptBackoff(err); retry != nil {
		s.backoffs = append(s.backoffs, retry)
	}
	if level := severity(err); level > snoozeSeverity {
		if level == trySeverity {
			s.failedTry = or(s.failedTry, s.name)
		} else {
			s.failedStep = or(s.failedStep, s.name)
		}
		s.wantsBackoff = s.wantsBackoff || !replacesBackoff(err)
	}
	isLonger := IsSnooze(err) && IsSnooze(s.verdict) && severity(err) == severity(s.verdict) &&
		longestSnooze(err).Delay > longestSnooze(s.verdict).Delay
	if s.verdict == nil || isLonger || severity(err) > severity(s.verdict) {
		s.verdict = err
	}
	return s.verdict
}

// Verdicts in the order in which they replace each other (WP-53).
const (
	suspensionSeverity = iota
	rejectionSeverity
	snoozeSeverity  // Costs nothing either, but has a delay to keep.
	trySeverity     // Costs the step a try.
	failureSeverity // Costs the task an attempt.
	finalSeverity
)

func severity(verdict error) int {
	if errors.Is(verdict, ErrSuspended) {
		return suspensionSeverity
	}
	if _, isTry := verdict.(*failedTryError); isTry {
		return trySeverity
	}
	switch how := outcomeOf(verdict).(type) {
	case nacked:
		return rejectionSeverity
	case cancelled:
		return finalSeverity
	case failed:
		if how.isPermanent {
			return finalSeverity
		}
		if how.isSnoozed {
			return snoozeSeverity
		}
	}
	return failureSeverity
}
