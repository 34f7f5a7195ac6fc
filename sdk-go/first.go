package cronoq

import (
	"context"
	"slices"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// ErrLost is what [Wait.Get] returns for a wait that lost a [First].
var ErrLost = Permanent("another wait was first")

// First waits until one of the waits is over, and returns that one with its error. Compare it with the
// arguments, and call its Get for its value:
//
//	switch winner, err := cronoq.First(ctx, "decision", approval, deadline); {
//	case err != nil:
//	case winner == approval:
//	}
//
// The winner is recorded, so every attempt gets the same. A losing receive takes no signal, and a losing
// subtask is cancelled. If several are over at once, the earliest argument wins. The name must be
// unique among the task's waits; those of the arguments only among themselves. The winner is nil if the
// attempt has ended instead.
func First(ctx context.Context, name string, waits ...AnyWait) (AnyWait, error) {
	j, err := journalFrom(ctx)
	if err != nil {
		return nil, err
	}
	states := each(waits, AnyWait.state)
	index, entry, err := j.awaitFirst(ctx, name, states)
	if err != nil {
		return nil, j.raise(ctx, err)
	}
	for _, each := range states {
		each.isOver, each.err = true, ErrLost
	}
	winner := states[index]
	if err := j.settle(ctx, []settledWait{{winner, waitKey(name), entry}}); err != nil {
		return nil, j.raise(ctx, err)
	}
	return waits[index], winner.err
}

// awaitFirst returns the recorded winner, or else suspends the attempt (WP-85).
func (j *journal) awaitFirst(ctx context.Context, name string, waits []*waitState) (int, *pb.JournalEntry, error) {
	limits, key := j.attempt.host.journalLimits(), waitKey(name)
	j.mu.Lock()
	defer j.mu.Unlock()
	entry, err := j.claim(ctx, key, limits, workflowsSince)
	if err != nil {
		return 0, nil, err
	}
	if err := validateFirst(key, waits); err != nil {
		return 0, nil, j.decideLocked(err)
	}
	messages := each(waits, func(wait *waitState) *pb.JournalWait { return wait.message })
	for _, message := range messages {
		delete(j.unawaited, message)
	}
	if entry == nil {
		return 0, nil, j.suspend(suspended{waits: messages, first: name}, limits)
	}
	index := slices.IndexFunc(messages, func(wait *pb.JournalWait) bool { return wait.Name == entry.GetName() })
	if index < 0 {
		return 0, nil, j.decideLocked(Permanent(
			"%s was won by %q, which is not among its waits; give it a new name", key, entry.GetName()))
	}
	return index, entry, j.checkKind(key, kindOfWait(messages[index]), name)
}

func validateFirst(key entryKey, waits []*waitState) error {
	if len(waits) == 0 {
		return Permanent("%s: First needs at least one wait", key)
	}
	names := make(map[string]bool, len(waits))
	for _, each := range waits {
		part := waitKey(each.message.Name)
		switch {
		case each.invalid != nil:
			return Permanent("%s: %w", part, each.invalid)
		case !isJournalName(part.name):
			return Permanent("%s: %s", part, nameRule)
		case each.isOver:
			return Permanent("%s is over already; make a new one for each First", part)
		case names[part.name]:
			return Permanent("the name of %s is used twice in %s", part, key)
		}
		names[part.name] = true
	}
	return nil
}
