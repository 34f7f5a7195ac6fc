package cronoq

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	rpccode "google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/grpc/codes"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// How a started worker runs what the connection brings, and how it stops. One object per start. Each
// handler has a goroutine of its own; what has ended while a report was being made is reported
// together. A handler cannot be killed, so its slot is taken until it has really ended.

const (
	// unknownMax bounds the tasks whose kind had no handler here, remembered so that the second time
	// is the last.
	unknownMax = 1024
	// stopGrace is what a handler that was asked to stop gets before its attempt is reported anyway.
	stopGrace = time.Second
	// hooksGrace is how long a stop waits for the hooks that are still to be called.
	hooksGrace = 5 * time.Second
	// gatherTurns bounds how often a report that could be made gives way to handlers that end.
	gatherTurns = 16
)

// workerRun is one start of a worker, up to its stop.
type workerRun struct {
	options    WorkerOptions
	handlers   *handlerSet
	session    *session
	connection *workerConnection
	ends       *queue[endedAttempt]
	hooks      *queue[func()]
	stopped    chan struct{}
	report     DrainReport // Valid once stopped is closed.

	lacksSchedules atomic.Bool // The declared schedules are not put yet.

	mu            sync.Mutex
	backlog       []*runningAttempt
	giveBackTimer *time.Timer
	busy          int                          // Handlers that have not returned.
	leftovers     int                          // Those of earlier starts; see worker_leftovers.go.
	active        map[*runningAttempt]struct{} // Running, or ended without a report yet.
	unknown       []uint64
	changes       chan struct{} // Closed and made anew with every change.
	isStopping    bool
	hasCancelled  bool // The handlers that outlasted the drain.
	drainEndsAt   instant
	failure       error
}

func newWorkerRun(
	options WorkerOptions, connection connectOptions, handlers *handlerSet,
) *workerRun {
	made := &workerRun{
		options: options, handlers: handlers, ends: newQueue[endedAttempt](), hooks: newQueue[func()](),
		stopped: make(chan struct{}), active: map[*runningAttempt]struct{}{}, changes: make(chan struct{}),
	}
	made.session = newSession(&pb.Register{
		Pool: options.Pool, Slots: uint32(options.Slots), WorkerName: options.Name,
		ProtocolVersion: protocolVersion, Labels: options.Labels, Sdk: "go/" + Version,
		Kinds: handlers.kinds(), Columns: true, TaskColumns: true, AttachedReceipts: true, Keepalives: true,
		Prefetch:    uint32(options.Prefetch),
		HeartbeatMs: idleBeatMs, Schedules: handlers.schedules,
	}, options.MaxMessageBytes)
	made.session.codesLogger = options.Logger
	settings := reconnectSettings{
		endpoint: connection.endpoint, hasToken: connection.token != "",
		insecureRedirectHTTP: options.InsecureRedirectHTTP,
		backoffInitial:       connection.backoff.Initial, backoffMax: connection.backoff.Maximum,
		sessionReset: options.SessionReset,
	}
	made.connection = &workerConnection{
		outputTurns: make(chan struct{}, outputsAtOnce),
		session:     made.session, policy: newReconnectPolicy(settings, rand.Float64),
		options: connection, listener: made, logger: options.Logger, clock: monotonic,
		outage: outageLog{logger: options.Logger}, declarations: newDeclarations(handlers.typedKinds, options),
		wantsPrefetch: options.Prefetch > 0,
	}
	made.connection.declarations.schedules = handlers.scheduleDeclarations
	return made
}

func (w *workerRun) start() {
	go w.reportEnds()
	go w.callHooks()
	w.connection.start()
}

// --- what the connection says ---------------------------------------------------------------------

func (w *workerRun) begin(runs []*runningAttempt) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.isStopping {
		for _, each := range runs {
			w.end(each, each.unstarted("worker is stopping"))
		}
		return
	}
	batchJournals(runs)
	w.enqueue(runs)
}

func (w *workerRun) stopAttempts(runs []*runningAttempt) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if slices.ContainsFunc(runs, func(each *runningAttempt) bool { return each.isWaiting }) {
		w.giveBack("stopped before it began", func(each *runningAttempt) bool { return each.stop() != "" })
	}
	for _, each := range runs {
		if each.isPrefetched && !each.hasStarted {
			continue // WP-104: there is no handler to stop.
		}
		// Also if it has ended by now: its context was cancelled first, and a handler may obey at once.
		attempt := &Attempt{run: each, host: w}
		reason := attempt.CancelReason()
		w.options.Logger.Info("cronoq: stopping a handler",
			"task", attempt.TaskID(), "reason", reason)
		if w.options.OnAbort != nil {
			w.hooks.put(func() { w.options.OnAbort(attempt, reason) })
		}
	}
}

func (w *workerRun) connected(endpoint string) {
	if w.options.OnConnect != nil {
		w.hooks.put(func() { w.options.OnConnect(endpoint) })
	}
}

func (w *workerRun) disconnected(endpoint, reason string) {
	w.options.Logger.Info("cronoq: disconnected", "endpoint", endpoint, "reason", reason)
	if w.options.OnDisconnect != nil {
		w.hooks.put(func() { w.options.OnDisconnect(endpoint, reason) })
	}
}

func (w *workerRun) redirected(endpoint, refused string) {
	if refused != "" {
		w.options.Logger.Warn("cronoq: redirect not followed", "reason", refused)
	} else {
		w.options.Logger.Info("cronoq: redirected", "endpoint", endpoint)
	}
	if w.options.OnRedirect != nil {
		w.hooks.put(func() { w.options.OnRedirect(endpoint, refused) })
	}
}

func (w *workerRun) gaveUp(code codes.Code, message string) {
	w.options.Logger.Error("cronoq: giving up", "code", code.String(), "message", message)
	made := failure(ErrGaveUp, "%s: %s", code, message)
	// The code's name as all languages and the wire's documents write it.
	made.Details = map[string]string{"code": rpccode.Code(code).String()}
	made.cause = kindOf("", code)
	w.mu.Lock()
	w.failure = made
	w.mu.Unlock()
	// No heartbeat will renew their leases, so the tasks will run elsewhere.
	w.stopAttempts(w.session.stopAttempts(stopLost))
	w.changed()
}

// changed wakes the goroutines that wait for a state change.
func (w *workerRun) changed() {
	w.mu.Lock()
	defer w.mu.Unlock()
	close(w.changes)
	w.changes = make(chan struct{})
}

func (w *workerRun) callHooks() {
	for {
		hooks, isOpen := w.hooks.take()
		if !isOpen {
			return
		}
		for _, hook := range hooks {
			w.callHook(hook)
		}
	}
}

// callHook keeps a fault of the user's hook from ending the program.
func (w *workerRun) callHook(hook func()) {
	defer func() {
		if thrown := recover(); thrown != nil {
			w.options.Logger.Error("cronoq: a hook panicked", "panic", thrown)
		}
	}()
	hook()
}

// --- what attempts need ---------------------------------------------------------------------------

func (w *workerRun) codec() Codec { return w.options.Codec }

func (w *workerRun) tellProgress(of *runningAttempt, progress *pb.Progress) {
	if w.session.setProgress(of, progress) {
		notify(w.connection.resetTimer)
	}
}

func (w *workerRun) fetchOutput(
	ctx context.Context, run *runningAttempt, taskID uint64,
) (*pb.Output, error) {
	return w.connection.fetchOutput(ctx, run, taskID)
}

func (w *workerRun) journalLimits() journalLimits { return w.session.journalLimits() }

func (w *workerRun) record(of *runningAttempt, step recorded) { w.ends.put(endedAttempt{of, step}) }

func (w *workerRun) stepFunction(_ string, given stepFunc) stepFunc { return given }

func (w *workerRun) writeFeed(to feedKey, entry *pb.FeedEntry) { w.session.feeds.add(to, entry) }

func (w *workerRun) panicked(attempt *Attempt, thrown any, stack []byte) {
	w.options.Logger.Error("cronoq: handler panicked",
		"task", attempt.TaskID(), "panic", cleanMessage(fmt.Sprint(thrown)), "stack", string(stack))
}

func (w *workerRun) logger() *slog.Logger { return w.options.Logger }

// --- running --------------------------------------------------------------------------------------

// startAttempt gives a lease a free slot, unless it cannot run; the lock is held.
func (w *workerRun) startAttempt(next *runningAttempt) {
	if next.stop() != "" {
		w.end(next, next.unstarted("stopped before it began"))
		return
	}
	found := w.handlers.find(next.message.GetKind())
	if found == nil {
		w.end(next, w.unknownKind(next))
		return
	}
	w.active[next], next.hasStarted = struct{}{}, true
	w.busy++
	go w.execute(found, next)
}

// unknownKind is WP-13: nacked the first time, since another worker may know it; permanent the second.
func (w *workerRun) unknownKind(of *runningAttempt) outcome {
	text := fmt.Sprintf("no handler for kind %q", of.message.GetKind())
	task := of.message.GetTaskId()
	if slices.Contains(w.unknown, task) {
		w.options.Logger.Error("cronoq: task failed", "task", task, "message", text)
		return failed{message: text, isPermanent: true}
	}
	w.unknown = append(w.unknown, task)
	if len(w.unknown) > unknownMax {
		w.unknown = slices.Delete(w.unknown, 0, 1)
	}
	return nacked{text}
}

func (w *workerRun) execute(found handler, of *runningAttempt) {
	attempt := &Attempt{run: of, host: w}
	if of.message.GetJournal() > 0 {
		entries, err := w.connection.fetchJournal(of)
		if err != nil {
			w.options.Logger.Warn("cronoq: cannot fetch a journal", "task", attempt.TaskID(), "error", err)
			w.ended(attempt, nacked{"cannot fetch the journal: " + err.Error()})
			return
		}
		of.journal.Store(newJournal(attempt, entries))
	}
	execute(found, attempt, w.options.Interceptors, func(how outcome) { w.ended(attempt, how) })
}

func (w *workerRun) ended(attempt *Attempt, how outcome) {
	of := attempt.run
	// The session checks this again; here it is to log the failure. Small outputs skip its lock.
	if done, isCompleted := how.(completed); isCompleted && len(done.output) > messageRoom {
		how = limitOutput(how, w.journalLimits().maxBytes)
	}
	switch how := how.(type) {
	case failed:
		if of.stop() == "" && !how.isSnoozed {
			w.logFailure(attempt, how)
		}
	case cancelled:
		w.options.Logger.Info("cronoq: handler cancels its task",
			"task", attempt.TaskID(), "reason", cleanMessage(how.reason))
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.end(of, how)
	w.busy--
	w.startWaiting() // WP-101: the report is queued, and the slot waits for nothing else.
}

// logFailure logs an error if the failure ends the task, and a warning if it will be retried.
func (w *workerRun) logFailure(attempt *Attempt, how failed) {
	level, isTry := slog.LevelWarn, how.detail != nil && how.detail.stepRetry != nil
	if how.isPermanent || (!isTry && attempt.isLastAt("")) {
		level = slog.LevelError
	}
	w.options.Logger.Log(context.Background(), level, "cronoq: handler failed", "task", attempt.TaskID(),
		"kind", attempt.Kind(), "attempt", attempt.Number(), "message", cleanMessage(how.message),
		"permanent", how.isPermanent)
}

// end has the end of a run reported; the lock is held.
func (w *workerRun) end(of *runningAttempt, how outcome) {
	w.active[of] = struct{}{}
	w.ends.put(endedAttempt{of, how})
}

// gathered adds what ends at the same time: handlers that can run get their turn before the report is
// made, since a message for each costs the server several times as much.
func (w *workerRun) gathered(ends []endedAttempt) []endedAttempt {
	for range gatherTurns {
		runtime.Gosched()
		more := w.ends.rest()
		if len(more) == 0 {
			break
		}
		ends = append(ends, more...)
	}
	return ends
}

// reportEnds reports all that ended since the last time, together (WP-20).
func (w *workerRun) reportEnds() {
	for {
		ends, isOpen := w.ends.take()
		if !isOpen {
			return
		}
		ends = w.gathered(ends)
		w.session.report(ends, monotonic())
		w.mu.Lock()
		for _, each := range ends {
			if each.isStep() {
				continue
			}
			delete(w.active, each.run)
			each.run.cancel(nil) // Its context has served.
		}
		w.mu.Unlock()
		w.changed()
	}
}

// until waits for a fact that some change of this worker brings about, or the end of the context.
func (w *workerRun) until(ctx context.Context, isTrue func() bool) error {
	for {
		w.mu.Lock()
		changes, failure := w.changes, w.failure
		w.mu.Unlock()
		if isTrue() {
			return nil
		}
		if failure != nil {
			return failure
		}
		select {
		case <-changes:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
