package cronoq

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// The sequences of a list's tasks, named or declared, and the gaps that failures leave in them (SR-07
// and SR-08 of docs/internals/worker-protocol.md).

// A silent shard must not hold up a list's other pools. Going on without its answer costs only speed.
const lookupWait = time.Second

// gap is a task that has failed; the zero value is none.
type gap struct {
	place *sequencePlace
	err   error
}

func (g gap) precedes(place *sequencePlace) bool { return g.err != nil && g.place.index < place.index }

// poolSequences is what one list knows about the sequences of one pool.
type poolSequences struct {
	name   string
	budget *atomic.Int64 // That of its list.

	mu       sync.Mutex
	wasAsked bool
	declared map[string]*pb.SequenceDefaults // By kind; nil until the server has answered.
	gaps     map[[2]string]gap               // The first of each tenant and sequence.
	firstGap gap                             // The first of all.
	unplaced []gap                           // Those whose sequence is not known yet.
}

// lookUp asks once what the kinds declare, and returns the error if that is still unknown.
func (p *poolSequences) lookUp(ctx context.Context, c *caller) *Error {
	request := &pb.SequenceDefaultsRequest{}
	if p.name != "default" { // The only pool may have another name.
		request.Pool = p.name
	}
	answer, err := try(ctx, c, c.tasks.GetSequenceDefaults, request)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.wasAsked = true
	if err != nil && (hasEnded(ctx) || errors.Is(err, ErrUnavailable) || errors.Is(err, ErrDeadline) || errors.Is(err, ErrExhausted)) {
		return err
	}
	// After another error, the server has no kinds, or it refuses the submits too.
	p.declared = map[string]*pb.SequenceDefaults{}
	for _, one := range answer.GetKinds() {
		p.declared[one.GetKind()] = one
	}
	for _, failed := range p.unplaced {
		p.record(failed)
	}
	p.unplaced = nil
	return nil
}

// record needs the lock.
func (p *poolSequences) record(failed gap) {
	if !p.firstGap.precedes(failed.place) {
		p.firstGap = failed
	}
	if key := failed.place.sequence(); failed.place.isUnknown() {
		p.unplaced = append(p.unplaced, failed)
	} else if key[1] != "" && !p.gaps[key].precedes(failed.place) {
		p.gaps[key] = failed
	}
}

// sequencePlace is a task's place among those of its list and pool. It is nil for a single submit, and
// for a task that is known to have no sequence.
type sequencePlace struct {
	pool                      *poolSequences
	index                     int
	tenant, kind, ownSequence string
	holds, getsDefaults       bool
}

// sequencePlaces gives out the places of one list.
type sequencePlaces struct {
	pools  map[string]*poolSequences
	budget atomic.Int64 // How many more nanoseconds the list waits for lookups that are optional.
}

func newSequencePlaces() *sequencePlaces {
	places := &sequencePlaces{pools: map[string]*poolSequences{}}
	places.budget.Store(int64(lookupWait))
	return places
}

func (p *sequencePlaces) add(task *TaskSpec, index int) *sequencePlace {
	pool := p.pools[poolOf(task)]
	if pool == nil {
		pool = &poolSequences{name: poolOf(task), budget: &p.budget, gaps: map[[2]string]gap{}}
		p.pools[pool.name] = pool
	}
	pool.mu.Lock()
	defer pool.mu.Unlock()
	if task.Sequence == "" && (task.SkipKindDefaults || (pool.declared != nil && pool.declared[task.Kind] == nil)) {
		return nil
	}
	getsDefaults := !task.SkipKindDefaults && (task.Sequence == "" || !task.HoldOnFailure)
	return &sequencePlace{pool, index, task.Tenant, task.Kind, task.Sequence, task.HoldOnFailure, getsDefaults}
}

// defaults needs the pool's lock, as do the next three.
func (p *sequencePlace) defaults() *pb.SequenceDefaults {
	if !p.getsDefaults {
		return nil
	}
	return p.pool.declared[p.kind]
}

func (p *sequencePlace) sequence() [2]string {
	return [2]string{p.tenant, or(p.ownSequence, p.defaults().GetSequence())}
}

func (p *sequencePlace) isUnknown() bool { return p.pool.declared == nil && p.ownSequence == "" }

func (p *sequencePlace) isInDoubt() bool {
	return p.pool.declared == nil && p.pool.firstGap.precedes(p) &&
		(p.getsDefaults || (p.holds && len(p.pool.unplaced) > 0))
}

// needsLookup reports whether only the declarations can tell if an earlier failure stops the task.
func (p *sequencePlace) needsLookup() bool {
	if p == nil {
		return false
	}
	p.pool.mu.Lock()
	defer p.pool.mu.Unlock()
	return p.isInDoubt()
}

// mayHaveSequence looks it up if need be, but only once for its pool, and briefly.
func (p *sequencePlace) mayHaveSequence(ctx context.Context, c *caller) bool {
	if p == nil {
		return false
	}
	p.pool.mu.Lock()
	defer p.pool.mu.Unlock()
	if budget := time.Duration(p.pool.budget.Load()); budget > 0 && p.isUnknown() && !p.pool.wasAsked {
		deadline, _ := ctx.Deadline()
		endsAt := time.Now().Add(min(budget, time.Until(deadline)/4))
		brief, cancel := context.WithDeadline(ctx, endsAt)
		defer cancel()
		p.pool.mu.Unlock()
		_ = p.pool.lookUp(brief, c)
		p.pool.budget.Store(int64(time.Until(endsAt)))
		p.pool.mu.Lock()
	}
	return p.isUnknown() || p.sequence()[1] != ""
}

// findSequence returns the task's tenant and sequence, and whether they are known.
func (p *sequencePlace) findSequence(ctx context.Context, c *caller) ([2]string, bool) {
	p.mayHaveSequence(ctx, c)
	p.pool.mu.Lock()
	defer p.pool.mu.Unlock()
	if p.isUnknown() { // The next bypass asks again.
		p.pool.wasAsked = false
		p.pool.budget.Store(int64(lookupWait))
	}
	return p.sequence(), !p.isUnknown()
}

// noteFailure records that the task will not be sent again.
func (p *sequencePlace) noteFailure(err error) {
	if p == nil || err == nil {
		return
	}
	p.pool.mu.Lock()
	defer p.pool.mu.Unlock()
	p.pool.record(gap{p, err})
}

// refusal returns the error of a task that must not be sent. In doubt, it must not.
func (p *sequencePlace) refusal() error {
	if p == nil {
		return nil
	}
	p.pool.mu.Lock()
	defer p.pool.mu.Unlock()
	var found gap
	if p.isInDoubt() {
		found = p.pool.firstGap
	} else if p.holds || p.defaults().GetHoldOnFailure() {
		found = p.pool.gaps[p.sequence()]
	}
	switch {
	case !found.precedes(p):
		return nil
	case errors.Is(found.err, ErrUnavailable), errors.Is(found.err, ErrDeadline):
		return found.err // This task may have been in the same unanswered request.
	}
	return failure(ErrPredecessorRefused, "task %d of this list and sequence was refused", found.place.index)
}

// stopAtGaps settles the members that must not pass a failed task. It fails if those are not known yet.
func (c *poolBatcher) stopAtGaps(members ...*member) (unknown error) {
	var failed *Error
	for _, waiting := range members {
		if waiting.place.needsLookup() && !hasEnded(waiting.ctx) {
			if failed == nil {
				failed = waiting.place.pool.lookUp(waiting.ctx, c.caller)
			}
			if failed != nil {
				c.record(failed)
				if errors.Is(failed, ErrUnavailable) && !mayRepeat(failed, waiting.isKeyed) {
					c.settle(waiting, 0, false, failed) // Its submit would not have waited out this outage either.
				} else {
					unknown = errors.Join(ErrUnavailable, failed)
				}
				continue
			}
		}
		if err := waiting.place.refusal(); err != nil && !hasEnded(waiting.ctx) {
			c.settle(waiting, 0, false, err)
		}
	}
	return unknown
}

// findOrder marks the members that must stay in order, before they part.
func (c *caller) findOrder(members ...*member) {
	for _, waiting := range members {
		waiting.isOrdered = waiting.isOrdered || waiting.place.mayHaveSequence(waiting.ctx, c)
	}
}
