package cronoq

import (
	"context"
	"time"
)

// How a worker stops: rules WP-40 to WP-44 of the worker protocol.

// DrainReport lists, by task id, what became of the attempts that a worker held while it stopped.
type DrainReport struct {
	// Finished ran to their end, whether or not they succeeded.
	Finished []uint64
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
	case nacked:
		list = &r.Returned
	case failed:
		if how.isInterrupted {
			list = &r.Interrupted
		}
	}
	*list = append(*list, task)
}

// stop drains (WP-40); the end of the context ends the drain. It returns when all is over.
func (e *engagement) stop(ctx context.Context, drain time.Duration) {
	e.shorten(drain)
	select {
	case <-e.stopped:
	case <-ctx.Done():
		e.shorten(0)
		<-e.stopped
	}
}

func (e *engagement) shorten(drain time.Duration) {
	e.mu.Lock()
	defer e.changed()
	defer e.mu.Unlock()
	endsAt := monotonic() + drain
	if !e.isStopping {
		e.isStopping = true
		e.drainEndsAt = endsAt
		go e.runStop()
		return
	}
	e.drainEndsAt = min(e.drainEndsAt, endsAt)
}

func (e *engagement) setDrainEnd(choose func(present instant) instant) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.drainEndsAt = choose(e.drainEndsAt)
}

func (e *engagement) runStop() {
	e.session.drain()
	e.mu.Lock()
	if e.failure != nil {
		// No server takes what handlers come to, so nothing is worth waiting for.
		e.drainEndsAt = monotonic()
	}
	for _, waiting := range e.backlog { // WP-41
		e.end(waiting, nacked{"worker is stopping"})
	}
	e.backlog = nil
	e.mu.Unlock()
	e.untilDrained(e.isIdle)
	if !e.isIdle() {
		e.cancelRest()
	}
	e.setDrainEnd(func(present instant) instant { return max(present, monotonic()+stopGrace) })
	e.link.close()
	e.untilDrained(func() bool { return e.session.isSettled() || e.link.over() })
	// The server returns the leases that are in transit only after SetSlots(0), which needs a session.
	e.setDrainEnd(func(instant) instant { return monotonic() + stopGrace })
	e.untilDrained(func() bool { return !e.session.awaitsRegistration() })
	e.closeLink()
	e.summarize()
	e.ends.close()
	e.hooks.close()
	close(e.stopped)
	e.changed()
}

// summarize completes the drain report and logs it.
func (e *engagement) summarize() {
	report := e.session.drainReport()
	report.Unconfirmed = e.session.unconfirmedTasks()
	e.mu.Lock()
	for each := range e.active {
		report.StillRunning = append(report.StillRunning, each.message.GetTaskId())
	}
	e.mu.Unlock()
	e.report = report
	e.options.Logger.Info("cronoq: worker stopped", "finished", len(report.Finished),
		"returned", len(report.Returned), "interrupted", len(report.Interrupted),
		"still_running", len(report.StillRunning), "unconfirmed", len(report.Unconfirmed))
}

func (e *engagement) stopping() bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.isStopping
}

func (e *engagement) isIdle() bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return len(e.active) == 0
}

// cancelRest is WP-42: handlers are told to stop, and what does not end is reported without them.
func (e *engagement) cancelRest() {
	e.stopAttempts(e.session.stopAttempts(stopStopped))
	e.setDrainEnd(func(instant) instant { return monotonic() + stopGrace })
	e.untilDrained(e.isIdle)
	rest := e.session.openAttempts()
	if len(rest) == 0 {
		return
	}
	ends := make([]endedAttempt, len(rest))
	tasks := make([]uint64, len(rest))
	for index, each := range rest {
		ends[index] = endedAttempt{each, interrupted}
		tasks[index] = each.message.GetTaskId()
	}
	e.options.Logger.Warn("cronoq: handlers do not end", "tasks", tasks)
	e.session.report(ends, monotonic())
}

// untilDrained waits for a fact, at most until the drain's end, which a second stop may draw nearer.
func (e *engagement) untilDrained(isTrue func() bool) {
	for {
		e.mu.Lock()
		changes, endsAt := e.changes, e.drainEndsAt
		e.mu.Unlock()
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

// closeLink is WP-44.
func (e *engagement) closeLink() {
	if tasks := e.session.unconfirmedTasks(); len(tasks) > 0 {
		e.options.Logger.Warn("cronoq: stopped before the server confirmed", "tasks", tasks)
	}
	e.link.halfClose()
	for range 2 {
		e.setDrainEnd(func(instant) instant { return monotonic() + streamEndTime })
		e.untilDrained(e.link.hasEnded)
		if e.link.hasEnded() {
			return
		}
		e.link.abandon()
	}
}
