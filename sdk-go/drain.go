package cronoq

import (
	"context"
	"os"
	"sync/atomic"
	"time"
)

// How a worker stops: rules WP-40 to WP-46 of the worker protocol.

// DrainReport lists, by task id, what became of the attempts that a worker held while it stopped.
type DrainReport struct {
	// Finished ran to their end, whether or not they succeeded.
	Finished []uint64
	// Suspended ended at a wait, at a restart or between two steps, and go on elsewhere.
	Suspended []uint64
	// Returned were given back without having run.
	Returned []uint64
	// Interrupted outlasted the drain. They run again without using up an attempt.
	Interrupted []uint64
	// StillRunning have a handler that ignores its context and has not returned.
	StillRunning []uint64
	// Unconfirmed were reported, but the server has not acknowledged it. They may run again.
	Unconfirmed []uint64
}

func (r *DrainReport) add(task uint64, how outcome) {
	list := &r.Finished
	switch how := how.(type) {
	case suspended, restarted:
		list = &r.Suspended
	case nacked, givenBack:
		list = &r.Returned
	case failed:
		if how.isInterrupted {
			list = &r.Interrupted
		}
	}
	*list = append(*list, task)
}

// stop drains (WP-40); the end of the context ends the drain. It returns when all is over.
func (w *workerRun) stop(ctx context.Context, drain time.Duration) {
	w.beginDrain(drain)
	select {
	case <-w.stopped:
	case <-ctx.Done():
		w.endDrain()
		<-w.stopped
	}
}

// drainAtSignals begins the drain at the first signal, and ends it at any further one.
func (w *workerRun) drainAtSignals(ctx context.Context, signals <-chan os.Signal, drain time.Duration) {
	for isFirst := true; ; isFirst = false {
		select {
		case <-signals:
			if isFirst {
				w.beginDrain(drain)
			} else {
				w.shorten(0)
			}
		case <-ctx.Done():
			return
		}
	}
}

// beginDrain leaves a stop that has begun alone, since a short timeout would cut its graces.
func (w *workerRun) beginDrain(drain time.Duration) {
	w.mu.Lock()
	defer w.changed()
	defer w.mu.Unlock()
	if !w.isStopping {
		w.shortenLocked(drain)
	}
}

// endDrain is shorten(0), except that handlers which were asked to stop keep their grace.
func (w *workerRun) endDrain() {
	w.mu.Lock()
	defer w.changed()
	defer w.mu.Unlock()
	if !w.hasCancelled {
		w.shortenLocked(0)
	}
}

func (w *workerRun) shorten(drain time.Duration) {
	w.mu.Lock()
	defer w.changed()
	defer w.mu.Unlock()
	w.shortenLocked(drain)
}

func (w *workerRun) shortenLocked(drain time.Duration) {
	endsAt := monotonic() + drain
	if !w.isStopping || endsAt < w.drainEndsAt {
		w.connection.limitDelays(endsAt)
	}
	if !w.isStopping {
		w.isStopping = true
		w.drainEndsAt = endsAt
		go w.runStop()
		return
	}
	w.drainEndsAt = min(w.drainEndsAt, endsAt)
}

func (w *workerRun) setDrainEnd(choose func(present instant) instant) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainEndsAt = choose(w.drainEndsAt)
}

func (w *workerRun) runStop() {
	w.session.drain()
	w.mu.Lock()
	if w.failure != nil {
		// No server takes what handlers come to, so nothing is worth waiting for.
		w.drainEndsAt = monotonic()
	}
	w.giveBack("worker is stopping", func(*runningAttempt) bool { return true }) // WP-41, WP-103
	if w.giveBackTimer != nil {
		w.giveBackTimer.Stop()
	}
	w.mu.Unlock()
	w.untilDrained(w.isIdle)
	if !w.isIdle() {
		w.cancelRest()
	}
	w.setDrainEnd(func(present instant) instant { return max(present, monotonic()+stopGrace) })
	w.connection.close()
	w.untilDrained(func() bool { return w.session.isSettled() || w.connection.over() })
	// The server returns the leases that are in transit only after SetSlots(0), which needs a session.
	w.setDrainEnd(func(instant) instant { return monotonic() + stopGrace })
	w.untilDrained(func() bool { return !w.session.awaitsRegistration() })
	w.setDrainEnd(func(instant) instant { return monotonic() + feedReceiptTimeout })
	w.untilDrained(w.session.feeds.isSettled)
	w.closeConnection()
	w.connection.sayGoodbye()
	w.summarize()
	w.ends.close()
	w.finishHooks()
	close(w.stopped)
	w.changed()
}

// finishHooks lets the last hooks run, since the program may end once the worker has stopped.
func (w *workerRun) finishHooks() {
	var isLast atomic.Bool
	w.hooks.put(func() {
		isLast.Store(true)
		w.changed()
	})
	w.setDrainEnd(func(instant) instant { return monotonic() + hooksGrace })
	w.untilDrained(isLast.Load)
	w.hooks.close()
}

// summarize completes the drain report and logs it.
func (w *workerRun) summarize() {
	report := w.session.drainReport()
	report.Unconfirmed = w.session.unconfirmedTasks()
	w.mu.Lock()
	for each := range w.active {
		report.StillRunning = append(report.StillRunning, each.message.GetTaskId())
	}
	w.mu.Unlock()
	w.report = report
	w.options.Logger.Info("cronoq: worker stopped", "finished", len(report.Finished),
		"suspended", len(report.Suspended),
		"returned", len(report.Returned), "interrupted", len(report.Interrupted),
		"still_running", len(report.StillRunning), "unconfirmed", len(report.Unconfirmed))
}

func (w *workerRun) stopping() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.isStopping
}

func (w *workerRun) isIdle() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.active) == 0
}

// cancelRest is WP-42: handlers are asked to stop, and what does not end is reported without them.
func (w *workerRun) cancelRest() {
	w.stopAttempts(w.session.stopAttempts(stopStopped))
	w.mu.Lock()
	w.drainEndsAt, w.hasCancelled = monotonic()+stopGrace, true
	w.mu.Unlock()
	w.untilDrained(w.isIdle)
	rest := w.session.openAttempts()
	if len(rest) == 0 {
		return
	}
	ends := make([]endedAttempt, len(rest))
	tasks := make([]uint64, len(rest))
	for index, each := range rest {
		ends[index] = endedAttempt{each, leftRunning}
		tasks[index] = each.message.GetTaskId()
	}
	w.options.Logger.Warn("cronoq: handlers did not stop", "tasks", tasks)
	w.session.report(ends, monotonic())
}

// untilDrained waits for a fact, at most until the drain's end, which a second stop may draw nearer.
func (w *workerRun) untilDrained(isTrue func() bool) {
	for {
		w.mu.Lock()
		changes, endsAt := w.changes, w.drainEndsAt
		w.mu.Unlock()
		left := endsAt - monotonic()
		if isTrue() || left <= 0 {
			return
		}
		timer := time.NewTimer(left)
		select {
		case <-changes:
		case <-timer.C:
		}
		timer.Stop()
	}
}

// closeConnection is WP-44.
func (w *workerRun) closeConnection() {
	if tasks := w.session.unconfirmedTasks(); len(tasks) > 0 {
		w.options.Logger.Warn("cronoq: stopped before the server confirmed", "tasks", tasks)
	}
	w.connection.halfClose()
	for range 2 {
		w.setDrainEnd(func(instant) instant { return monotonic() + streamEndTime })
		w.untilDrained(w.connection.hasEnded)
		if w.connection.hasEnded() {
			return
		}
		w.connection.abandon()
	}
}
