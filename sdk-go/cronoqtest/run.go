package cronoqtest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
	"github.com/cronoq/cronoq/sdk-go/internal/inprocess"
)

const (
	defaultMaxAttempts = 3
	restartsMax        = 1000
	rejectionsMax      = 5
	snoozesMax         = 1000
	// Replays take quadratic time, so a longer journal is replayed only after waits and failures.
	replayedRowsMax = 1000
)

// RunTask runs a handler to the end of its task, in this process and without waiting: sleeps, timeouts
// and backoffs pass at once, and signals and subtasks come from the script. The payload is what a client
// would submit, nil for none.
//
// The handler is replayed after each of its first 1000 steps, as it may be on a worker, to expose code
// that relies on a step's side effects. The server's default limits apply to the journal.
//
// A task that fails is not an error; see [Run.Status]. The error reports a fault of the test or of replay: a
// scripted name that was never used, a wait that the script cannot end, or a recorded step that the
// last replay did not reach. The run is valid even then.
func RunTask[In, Out any](
	ctx context.Context, handler func(context.Context, In) (Out, error), payload any, script Script,
) (Run[Out], error) {
	if err := script.validate(); err != nil {
		return Run[Out]{}, err
	}
	d := newDriver(script, func(decode func(any) error) (inprocess.Function, error) {
		var input In
		err := decode(&input)
		return func(ctx context.Context) (any, error) { return handler(ctx, input) }, err
	})
	input, err := d.encode(payload)
	if err != nil {
		return Run[Out]{}, fmt.Errorf("cronoqtest: payload: %w", err)
	}
	err = d.drive(ctx, input)
	d.mu.Lock()
	defer d.mu.Unlock()
	run := Run[Out]{
		Status: d.Status, Message: d.Message, Steps: d.Steps, Subtasks: d.Subtasks, Restarts: d.Restarts,
		Compensations: d.Compensations, Lines: d.Lines, Chunks: d.Chunks, Elapsed: d.Elapsed, Failure: d.Failure,
		Snoozes: d.Snoozes,
	}
	if run.Status == cronoq.Succeeded {
		err = errors.Join(err, d.Output.Decode(&run.Output))
	}
	return run, errors.Join(err, d.unusedNames())
}

type handlerFunc = func(decode func(into any) error) (inprocess.Function, error)

// driver plays the server for one task.
type driver struct {
	script  Script
	handler handlerFunc
	codec   cronoq.Codec
	began   time.Time

	progress atomic.Pointer[cronoq.Progress] // The last that was reported.

	mu sync.Mutex // Held except while a handler runs.
	Run[Value]
	journal    journal
	budget     budget
	attempt    uint32
	rejections int  // Of this attempt.
	isRepeat   bool // The run only repeats one that was cut short, which a server would not do.
	used       map[scriptKey]bool
	received   map[string]int // Signals taken, by name.
}

func newDriver(script Script, handler handlerFunc) *driver {
	codec := script.Task.Codec
	if codec == nil {
		codec = cronoq.JSONCodec{}
	}
	return &driver{
		script: script, handler: handler, codec: codec, began: time.Now(), attempt: 1,
		budget: budget{max: cmp.Or(script.MaxAttempts, defaultMaxAttempts)},
		used:   map[scriptKey]bool{}, received: map[string]int{},
	}
}

func (d *driver) encode(value any) (Value, error) {
	if value == nil {
		return d.value(nil, ""), nil
	}
	content, contentType, err := d.codec.Encode(value)
	return d.value(content, contentType), err
}

func (d *driver) value(content []byte, contentType string) Value {
	return Value{content, contentType, d.codec}
}

// drive runs attempts until the task has a status.
func (d *driver) drive(ctx context.Context, input Value) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	for d.Status == 0 {
		if len(d.Restarts) > 0 {
			input = d.Restarts[len(d.Restarts)-1]
		}
		report, unreached := d.runAttempt(ctx, input)
		if ctx.Err() != nil {
			return fmt.Errorf("cronoqtest: %w", context.Cause(ctx))
		}
		if d.Status != 0 { // A record was beyond the limits.
			break
		}
		if err := d.apply(ctx, report); err != nil {
			return err
		}
		if len(unreached) > 0 && (report.GetComplete() != nil || report.GetRestart() != nil) {
			return fmt.Errorf("cronoqtest: the last replay did not reach %d recorded entries, such as %q; "+
				"names and decisions must depend only on the payload and on recorded results", len(unreached), unreached[0])
		}
	}
	return nil
}

func (d *driver) runAttempt(ctx context.Context, input Value) (*pb.Report, []string) {
	number, generation, last := d.attempt, uint32(len(d.Restarts)), d.budget.lastAttempt()
	entries, rows, size := slices.Clone(d.journal.entries), d.journal.rows, d.journal.bytes
	task, isRepeat := d.script.Task, d.isRepeat
	ctx, abort := context.WithCancel(ctx)
	defer abort()
	d.mu.Unlock()
	defer d.mu.Lock()
	return inprocess.Run(ctx, inprocess.Attempt{
		Task: task, Handler: d.handler, SuspendsAfterRecord: rows < replayedRowsMax,
		Step: d.step, Feed: d.feed,
		Prepare: func(lease *pb.Lease) {
			lease.Attempt, lease.Generation, lease.LastAttempt = number, generation, last
			lease.Payload, lease.ContentType = slices.Clone(input.Content), input.ContentType
			lease.Lease = uint64(number) // The fencing token.
			lease.Tried = slices.Clone(d.journal.tried)
			lease.Entries, lease.Journal, lease.JournalBytes = copyContents(entries), uint32(rows), uint64(size)
		},
		Progress: func(progress any, isReplaying bool) {
			if !isRepeat || !isReplaying {
				d.progress.Store(progress.(*cronoq.Progress))
			}
		},
		Record: func(record *pb.StepRecord) {
			if !d.record(record) {
				abort()
			}
		},
	})
}

// apply takes the report that ended an attempt.
func (d *driver) apply(ctx context.Context, report *pb.Report) error {
	d.isRepeat = report.GetSuspend() != nil && len(report.GetSuspend().Waits) == 0
	if d.isRepeat {
		return nil // The driver's own replay is not a new attempt.
	}
	d.script.Task.LastProgress = cmp.Or(d.progress.Load(), d.script.Task.LastProgress)
	if nack := report.GetNack(); nack != nil && nack.UnknownChange == "" {
		if d.rejections++; d.rejections <= rejectionsMax {
			return nil // The same attempt is offered again.
		}
		message := fmt.Sprintf("refused %d times: %s", d.rejections, nack.Reason)
		report = &pb.Report{Report: &pb.Report_Fail{Fail: &pb.Fail{Message: message}}}
	}
	d.attempt, d.rejections = d.attempt+1, 0
	switch report := report.Report.(type) {
	case *pb.Report_Complete:
		d.Status, d.Output = cronoq.Succeeded, d.value(report.Complete.Output, report.Complete.ContentType)
	case *pb.Report_Cancelled:
		d.end(cronoq.Cancelled, report.Cancelled.Reason)
	case *pb.Report_Nack: // A server would hold the task for newer code.
		return fmt.Errorf("cronoqtest: the handler rejected its task: %s", report.Nack.Reason)
	case *pb.Report_Fail:
		d.journal.tried = append(d.journal.tried, report.Fail.TriedSteps...)
		if report.Fail.Snooze != nil {
			d.snooze(report.Fail)
			return nil
		}
		d.budget.snoozes = 0
		if fail := report.Fail; fail.Permanent {
			d.fail(cronoq.Failed, fail)
		} else if fail.StepRetry == nil && !d.budget.spend(fail.Place) {
			d.fail(cronoq.DeadLettered, fail)
		}
	case *pb.Report_Restart:
		return d.restart(report.Restart)
	case *pb.Report_Suspend:
		d.budget.renew()
		return d.wait(ctx, report.Suspend)
	}
	return nil
}

// snooze notes a snooze, which counts as a failure only after too many in a row.
func (d *driver) snooze(fail *pb.Fail) {
	d.Snoozes = append(d.Snoozes, inprocess.ReadDuration(fail.GetRetryAfterS()))
	if d.budget.hasProgress {
		d.budget = budget{max: d.budget.max, place: d.budget.place}
	}
	if d.budget.snoozes++; d.budget.snoozes > snoozesMax {
		if d.budget.snoozes = 0; !d.budget.spend("") {
			d.end(cronoq.DeadLettered, fail.Snooze.Reason)
		}
	}
}

// fail ends the task with its handler's failure.
func (d *driver) fail(status cronoq.TaskStatus, fail *pb.Fail) {
	d.end(status, fail.Message)
	d.Failure = cronoq.FailureInfo{Code: fail.Failure.GetCode(), Details: fail.Failure.GetDetails()}
}

// end ends the task without success.
func (d *driver) end(status cronoq.TaskStatus, message string) {
	d.Status, d.Message, d.Compensations = status, message, slices.Clone(d.journal.compensations)
	slices.Reverse(d.Compensations)
}

func (d *driver) restart(restart *pb.Restart) error {
	d.budget.renew()
	d.journal = journal{rows: 1, bytes: len(restart.Payload)}
	d.Restarts = append(d.Restarts, d.value(restart.Payload, restart.ContentType))
	if len(d.Restarts) == cmp.Or(d.script.Restarts, restartsMax) {
		if d.Status = cronoq.Ready; d.script.Restarts == 0 {
			return fmt.Errorf("cronoqtest: the task restarted %d times; set Script.Restarts to end it", restartsMax)
		}
	}
	return nil
}

func (d *driver) step(name string, given inprocess.Function) inprocess.Function {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.used[scriptKey{"step", name}] = true
	return func(ctx context.Context) (any, error) {
		d.mu.Lock()
		d.Steps = append(d.Steps, name)
		d.mu.Unlock()
		if scripted, isScripted := d.script.Steps[name]; isScripted {
			return resultOf(ctx, scripted)
		}
		return given(ctx)
	}
}

func (d *driver) feed(kind pb.Feed, entry *pb.FeedEntry) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if kind == pb.Feed_FEED_LOG {
		d.Lines = append(d.Lines, string(entry.Content))
	} else {
		d.Chunks = append(d.Chunks, d.value(entry.Content, entry.ContentType))
	}
}

func (d *driver) unusedNames() error {
	var unused []error
	for _, key := range d.script.keys() {
		if !d.used[key] {
			unused = append(unused, fmt.Errorf("cronoqtest: the scripted %s %q was never used", key.what, key.name))
		}
	}
	if unused != nil && d.Message != "" {
		unused = append(unused, fmt.Errorf("the task ended as %s: %s", d.Status, d.Message))
	}
	return errors.Join(unused...)
}

// budget counts a task's failed attempts as the server does.
type budget struct {
	max, spent  int
	snoozes     int    // In a row.
	place       string // Of the last failure.
	hasProgress bool   // A step was recorded since.
}

func (b *budget) renew() { *b = budget{max: b.max} }

// spend counts a failure, and reports whether another attempt follows.
func (b *budget) spend(place string) bool {
	if b.hasProgress && (place == "" || place != b.place) {
		b.spent = 0
	}
	b.spent, b.place, b.hasProgress = b.spent+1, cmp.Or(place, b.place), false
	return b.spent < b.max
}

func (b *budget) lastAttempt() *pb.LastAttempt {
	if b.max > 1 && (b.hasProgress || b.spent+1 < b.max) {
		return nil
	}
	return &pb.LastAttempt{Renewable: b.max > 1, Place: b.place}
}
