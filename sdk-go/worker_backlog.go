package cronoq

import (
	"slices"
	"time"
)

// The leases that wait in a worker for a slot: those that it prefetched (WP-100 to WP-105), and those
// whose slot is still taken by a handler that was asked to stop (WP-11). The server bounds their number
// and their bytes. The worker's lock is held in every method here.

// prefetchWaitMax is how long a prefetched lease may wait for a slot.
const prefetchWaitMax = time.Second

// enqueue appends leases to the backlog and starts what the slots allow. It takes over the slice.
func (w *workerRun) enqueue(runs []*runningAttempt) {
	for _, each := range runs {
		each.isWaiting = true
	}
	if len(w.backlog) == 0 {
		w.backlog = runs
	} else {
		w.backlog = append(w.backlog, runs...)
	}
	w.startWaiting()
	w.armGiveBack()
}

// startWaiting starts leases in order while slots are free (WP-11, WP-101).
func (w *workerRun) startWaiting() {
	for len(w.backlog) > 0 && w.busy+w.leftovers < w.options.Slots && !w.isStopping {
		next := w.backlog[0]
		if isOverdue(next) { // The timer is late, as after a pause of the process.
			w.giveBackPrefetched()
			continue
		}
		w.backlog[0], next.isWaiting = nil, false
		w.backlog = w.backlog[1:]
		w.startAttempt(next)
	}
}

func isOverdue(run *runningAttempt) bool {
	return run.isPrefetched && monotonic() >= run.arrivedAt+prefetchWaitMax
}

// armGiveBack makes sure that a timer runs while a prefetched lease waits. A timer whose lease has
// started by then sets the next, so a busy worker sets one timer a second.
func (w *workerRun) armGiveBack() {
	if w.giveBackTimer != nil {
		return
	}
	oldest := w.oldestPrefetched()
	if oldest == nil {
		return
	}
	w.giveBackTimer = time.AfterFunc(oldest.arrivedAt+prefetchWaitMax-monotonic(), func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.giveBackTimer = nil
		if oldest := w.oldestPrefetched(); oldest != nil && isOverdue(oldest) {
			w.giveBackPrefetched()
		}
		w.armGiveBack()
	})
}

func (w *workerRun) oldestPrefetched() *runningAttempt {
	for _, each := range w.backlog {
		if each.isPrefetched {
			return each
		}
	}
	return nil
}

// giveBackPrefetched is WP-102. The younger leases go back too, or they would overtake the oldest.
func (w *workerRun) giveBackPrefetched() {
	w.giveBack("no slot became free", func(each *runningAttempt) bool { return each.isPrefetched })
}

// giveBack takes some leases out of the backlog, and has them reported in order.
func (w *workerRun) giveBack(reason string, isChosen func(*runningAttempt) bool) {
	w.backlog = slices.DeleteFunc(w.backlog, func(each *runningAttempt) bool {
		if isChosen(each) {
			each.isWaiting = false
			w.end(each, each.unstarted(reason))
		}
		return !each.isWaiting
	})
}
