package cronoq

import (
	"errors"
	"slices"
	"time"
)

// How queued tasks of other sequences pass a request that waits for room (SR-09 of
// docs/internals/worker-protocol.md).

const (
	// The pause after a bypass is this multiple of its duration, so that a long queue stays cheap.
	bypassPauseFactor = 10
	bypassPauseMin    = 50 * time.Millisecond
	bypassPauseMax    = time.Second
)

// heldSequences has the sequences with a task that waits.
type heldSequences struct {
	exact map[[2]string]bool // By tenant and name.
	names map[string]bool
}

func (h heldSequences) add(sequences ...[2]string) {
	for _, sequence := range sequences {
		if sequence[1] != "" {
			h.exact[sequence], h.names[sequence[1]] = true, true
		}
	}
}

// has lets an empty tenant match every tenant, since the server may fill in the credential's.
func (h heldSequences) has(sequence [2]string) bool {
	tenant, name := sequence[0], sequence[1]
	return h.names[name] && (tenant == "" || h.exact[sequence] || h.exact[[2]string{"", name}])
}

// submitWithBypass sends the first task of a request alone, and reports whether it was admitted.
func (c *poolBatcher) submitWithBypass(first, rest *batch) bool {
	nextAt := &c.bypassAt
	if !c.isOrdered { // Several requests may wait here, each at its own pace.
		own := time.Now().Add(bypassPauseMin)
		nextAt = &own
	}
	parked := make(chan bool, 1)
	go func() { parked <- c.submitAlone(first.members[0], first.tasks[0]) }()
	for {
		select {
		case isAdmitted := <-parked:
			return isAdmitted
		case <-time.After(time.Until(*nextAt)):
		}
		began, pause := time.Now(), bypassPauseMax
		if c.bypass(first, rest) {
			pause = min(max(time.Since(began)*bypassPauseFactor, bypassPauseMin), pause)
		}
		*nextAt = time.Now().Add(pause)
	}
}

// bypass tries the queued tasks that are first in their sequences. It returns false after a failure.
func (c *poolBatcher) bypass(first, rest *batch) bool {
	var queue []*batch
	if c.isOrdered { // Otherwise the queue does not wait for this request.
		c.mu.Lock()
		queue = slices.Clone(c.queue)
		c.mu.Unlock()
	}
	held, isDecided := heldSequences{map[[2]string]bool{}, map[string]bool{}}, true
	if !c.hold(held, first) {
		return false
	}
	for index, queued := range slices.Insert(queue, 0, rest) {
		putBack := c.putBack
		if index == 0 {
			putBack = (*batch).prepend
		}
		c.mu.Lock()
		c.dropSettled(queued)
		kept := queued.cut(len(queued.members))
		c.mu.Unlock()
		sequences, isKnown := c.sequencesOf(kept)
		if !isKnown {
			putBack(queued, kept)
			return false
		}
		free := kept.takeFree(sequences, held)
		if full, isError := errors.AsType[*Error](c.try(free)); isError && errors.Is(full, ErrQueueFull) {
			c.markFull(free, full)
		} else if len(free.members) > 0 {
			isDecided = false
		}
		c.hold(held, free)
		free.prepend(kept)
		putBack(queued, free)
	}
	return isDecided
}

// hold adds the sequences of a request, and reports whether all are known.
func (c *poolBatcher) hold(held heldSequences, ahead *batch) bool {
	sequences, isKnown := c.sequencesOf(ahead)
	held.add(sequences...)
	return isKnown
}

// sequencesOf returns each task's sequence, unless one stays unknown. An abandoned task has none.
func (c *poolBatcher) sequencesOf(b *batch) (sequences [][2]string, isKnown bool) {
	sequences = make([][2]string, len(b.members))
	for index, waiting := range b.members {
		if hasEnded(waiting.ctx) {
			continue
		}
		if waiting.place == nil {
			sequences[index] = [2]string{b.tasks[index].GetTenant(), b.tasks[index].GetSequence()}
		} else if sequences[index], isKnown = waiting.place.findSequence(waiting.ctx, c.caller); !isKnown {
			return nil, false
		}
	}
	return sequences, true
}

// takeFree removes the tasks that may bypass, and holds the sequences of the others.
func (b *batch) takeFree(sequences [][2]string, held heldSequences) *batch {
	stays, hasDependent := make([]bool, len(b.members)), false
	for index, waiting := range slices.Backward(b.members) {
		hasDeps := len(b.tasks[index].GetDeps()) > 0
		hasDependent = hasDependent || hasDeps
		if waiting.foundNoRoom || hasDeps || (hasDependent && waiting.isKeyed) {
			stays[index] = true
			held.add(sequences[index])
		}
	}
	free := &batch{}
	b.keep(func(index int) bool {
		if stays[index] || held.has(sequences[index]) {
			return true
		}
		free.members, free.tasks = append(free.members, b.members[index]), append(free.tasks, b.tasks[index])
		return false
	})
	return free
}

// putBack returns tasks to their queued request, before those that have joined it meanwhile.
func (c *poolBatcher) putBack(queued, left *batch) {
	c.mu.Lock()
	defer c.mu.Unlock()
	index := slices.Index(c.queue, queued)
	switch count := len(left.members) + len(queued.members); {
	case count > c.caller.options.MaxTasksPerBatch:
		c.queue = slices.Insert(c.queue, index, left)
	case count > 0:
		queued.prepend(left)
	default:
		c.queue = slices.Delete(c.queue, index, index+1)
		if queued == c.open {
			c.open = nil
		}
	}
}
