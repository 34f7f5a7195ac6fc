package cronoq

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"sync"
	"syscall"
	"time"
)

// Worker runs the handlers that were given to it by [Handle] for the tasks of one pool. A broken
// connection does not stop handlers: the session is resumed and results are delivered once.
type Worker struct {
	options    WorkerOptions
	connection connectOptions
	handlers   *handlerSet
	schedules  []declaredSchedule

	mu         sync.Mutex
	present    *workerRun
	earlier    []*workerRun // Stopped, but with handlers that have not returned.
	stopHealth func()
	// hasEarlyStop is whether Stop was called before the first start.
	hasEarlyStop bool
	// firstStart is closed by the first start.
	firstStart chan struct{}
}

// NewWorker makes a worker; it does nothing before Run or Start. It fails when an option is out of
// its range or the endpoint is malformed.
func NewWorker(options WorkerOptions) (*Worker, error) {
	filled, connection, err := options.filled()
	if err != nil {
		return nil, err
	}
	handlers := &handlerSet{byKind: map[string]handler{}}
	return &Worker{options: filled, connection: connection, handlers: handlers, firstStart: make(chan struct{})}, nil
}

// String names endpoint, pool and slots; a token is never shown.
func (w *Worker) String() string {
	return fmt.Sprintf("cronoq.Worker(%s, pool %q, %d slots)",
		w.connection.endpoint, w.options.Pool, w.options.Slots)
}

// GoString is String: the fields hold the token.
func (w *Worker) GoString() string { return w.String() }

// IsReady is true while this worker receives work: connected, accepted, neither side stopping.
func (w *Worker) IsReady() bool {
	present, err := w.current()
	return err == nil && present.isReady()
}

// Start starts the worker; it returns at once and connects in the background. It fails when there is
// no handler or HealthAddr cannot be listened on, and with ErrClosed when the worker runs already.
func (w *Worker) Start() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.handlers.isEmpty() {
		return errors.New("cronoq: the worker has no handler")
	}
	if w.present != nil {
		return failure(ErrClosed, "the worker has already started")
	}
	for _, kind := range w.handlers.kinds() {
		if err := validateText("kind", kind); err != nil {
			return err
		}
	}
	stopHealth, err := w.serveHealth()
	if err != nil {
		return err
	}
	if !w.handlers.isFixed {
		close(w.firstStart)
	}
	w.handlers.isFixed, w.stopHealth = true, stopHealth
	w.present = newWorkerRun(w.options, w.connection, w.handlers)
	w.present.lacksSchedules.Store(len(w.schedules) > 0)
	w.earlier = slices.DeleteFunc(w.earlier, func(run *workerRun) bool { return run.handlersRunning() == 0 })
	w.present.yieldSlotsTo(slices.Clone(w.earlier))
	w.present.start()
	if len(w.schedules) > 0 {
		go w.declareSchedules(w.present)
	}
	return nil
}

// WaitReady waits until the worker receives work. It fails with ErrGaveUp when it never will, with
// ErrClosed when it is stopped, and when the context ends. It may follow the first
// `go worker.Run(ctx)`, which gets the ConnectTimeout to start. After a stop it cannot tell that
// another Run is about to begin, so restart with Start.
func (w *Worker) WaitReady(ctx context.Context) error {
	select {
	case <-w.firstStart:
	case <-ctx.Done():
	case <-time.After(w.connection.connectTimeout):
	}
	present, err := w.current()
	if err != nil {
		return err
	}
	err = present.until(ctx, func() bool { return present.stopping() || present.isReady() })
	if err != nil || !present.stopping() {
		return err
	}
	present.mu.Lock()
	defer present.mu.Unlock()
	return or[error](present.failure, failure(ErrClosed, "the worker was stopped"))
}

// Stop stops taking work, lets handlers finish, reports and disconnects; it returns when that is
// done. Handlers get DrainTimeout, or until the context ends if that is sooner; then they are asked to
// stop. It may be called again, and by several at once: the shortest time counts. A handler or
// hook that stops its own worker must call it in a goroutine, or it waits for itself.
//
// Stop does nothing if the worker has not started, which may be so just after `go worker.Run(ctx)`.
// Cancel that context instead, or use Start. The first Run logs a warning after such a Stop.
func (w *Worker) Stop(ctx context.Context) { w.Drain(ctx) }

// Drain is [Worker.Stop] that also reports what became of the running attempts. The report is empty if
// the worker was not running.
func (w *Worker) Drain(ctx context.Context) DrainReport {
	w.mu.Lock()
	present := w.present
	if !w.handlers.isFixed {
		w.hasEarlyStop = true
	}
	w.mu.Unlock()
	if present == nil {
		return DrainReport{}
	}
	return w.drain(ctx, present)
}

func (w *Worker) drain(ctx context.Context, present *workerRun) DrainReport {
	present.stop(ctx, w.options.DrainTimeout)
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.present == present {
		w.present = nil
		if present.handlersRunning() > 0 {
			w.earlier = append(w.earlier, present)
		}
		w.stopHealth()
	}
	return present.report
}

// Run runs the worker until the context ends or Stop is called, and drains in both cases. It fails
// with ErrGaveUp when a server returns a non-retryable error.
func (w *Worker) Run(ctx context.Context) error {
	if err := w.Start(); err != nil {
		return err
	}
	present, err := w.current()
	if err != nil {
		return nil // Stopped already.
	}
	return w.runPresent(ctx, present)
}

func (w *Worker) runPresent(ctx context.Context, present *workerRun) error {
	w.warnOfEarlyStop()
	failure := present.until(ctx, func() bool {
		select {
		case <-present.stopped:
			return true
		default:
			return false
		}
	})
	w.drain(context.Background(), present) // The worker may have been started again by now.
	if failure == nil {                    // A refused schedule stops the run by itself.
		failure = present.scheduleFailure()
	}
	present.mu.Lock()
	defer present.mu.Unlock()
	// In an errgroup, the context's cause may be another worker's ErrGaveUp.
	if ctx.Err() != nil && (!errors.Is(failure, ErrGaveUp) || present.failure == nil) {
		return nil // The end that was asked for.
	}
	return failure
}

// warnOfEarlyStop does not stop the run: a function that restarts a worker calls Stop and then Run,
// also the first time, and that looks the same as a Stop that has overtaken `go worker.Run(ctx)`.
func (w *Worker) warnOfEarlyStop() {
	w.mu.Lock()
	hasEarlyStop := w.hasEarlyStop
	w.hasEarlyStop = false
	w.mu.Unlock()
	if hasEarlyStop {
		w.options.Logger.Warn("cronoq: Stop was called before the worker started, and has no effect; " +
			"cancel the context of Run instead, or use Start")
	}
}

// RunForever runs the worker until SIGTERM or SIGINT, then drains; a second signal ends the drain.
// It fails with ErrGaveUp when a server returns a non-retryable error.
func (w *Worker) RunForever() error {
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, syscall.SIGTERM, syscall.SIGINT)
	defer signal.Stop(signals)
	if !signal.Ignored(syscall.SIGPIPE) {
		// Otherwise a log line into a closed pipe would end the process and all its attempts.
		pipes := make(chan os.Signal, 1)
		signal.Notify(pipes, syscall.SIGPIPE)
		defer signal.Stop(pipes)
	}
	if err := w.Start(); err != nil {
		return err
	}
	present, err := w.current()
	if err != nil {
		return nil // Stopped already.
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go present.drainAtSignals(ctx, signals, w.options.DrainTimeout)
	return w.runPresent(ctx, present)
}

func (w *Worker) current() (*workerRun, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.present == nil {
		return nil, failure(ErrClosed, "the worker is not running")
	}
	return w.present, nil
}
