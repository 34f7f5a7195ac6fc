package cronoq

import "time"

// Handlers that have outlasted a worker's stop keep their slots in its next start (WP-11).

const leftoversCheckEvery = 100 * time.Millisecond

func (w *workerRun) handlersRunning() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.busy
}

// yieldSlotsTo offers only the slots that no handler of the earlier starts takes, until those have ended.
func (w *workerRun) yieldSlotsTo(earlier []*workerRun) {
	if len(earlier) == 0 {
		return
	}
	w.options.Logger.Warn("cronoq: handlers from before the last stop still take slots",
		"handlers", w.countLeftovers(earlier))
	go func() {
		ticker := time.NewTicker(leftoversCheckEvery)
		defer ticker.Stop()
		for w.countLeftovers(earlier) > 0 {
			select {
			case <-ticker.C:
			case <-w.stopped:
				return
			}
		}
	}()
}

func (w *workerRun) countLeftovers(earlier []*workerRun) int {
	count := 0
	for _, run := range earlier {
		count += run.handlersRunning()
	}
	taken := min(count, w.options.Slots-1) // They may never return.
	w.session.setSlots(uint32(w.options.Slots - taken))
	w.mu.Lock()
	defer w.mu.Unlock()
	w.leftovers = taken
	w.startWaiting()
	return count
}
