package cronoqtest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
	"github.com/cronoq/cronoq/sdk-go/internal/inprocess"
)

// Ends the waits of a task under RunTask, on a clock that jumps.

const (
	maxWaits = 1000
	maxLimit = 366 * 24 * time.Hour
	never    = time.Duration(math.MaxInt64)
)

// plannedWait is a wait with the end that the script has for it.
type plannedWait struct {
	*pb.JournalWait
	endsAt   time.Duration // Since the task's start.
	isSignal bool          // A signal ends it, not its limit.
	result   any
}

// wait ends a suspension.
func (d *driver) wait(ctx context.Context, suspend *pb.Suspend) error {
	if !d.admitWaits(suspend.Waits) {
		return nil
	}
	waits := d.plan(suspend.Waits)
	ending := waits
	if suspend.First != "" {
		ending = []plannedWait{slices.MinFunc(waits, compareEnds)}
	}
	// A First that is decided as it opens has rows only for its winner, and submits nothing.
	if suspend.First != "" && ending[0].endsAt <= d.Elapsed && ending[0].GetSubtask() == nil {
		waits = ending
		d.journal.rows -= rowsPerWait * (len(suspend.Waits) - 1)
	}
	for _, each := range waits {
		if spec := each.GetSubtask(); spec != nil {
			d.Subtasks = append(d.Subtasks, d.subtask(each.Name, spec))
		}
	}
	if d.cancelsAt(suspend) {
		d.used[scriptKey{"cancellation at", d.script.CancelAt}] = true
		d.end(cronoq.Cancelled, "")
		return nil
	}
	for _, each := range ending {
		if each.endsAt == never {
			d.Status = cronoq.Blocked
			return blocked(each)
		}
		entry, err := d.finish(ctx, each)
		if err != nil {
			return fmt.Errorf("cronoqtest: wait %q: %w", each.Name, err)
		}
		entry.Attempt = d.attempt - 1 // That which has just ended.
		entry.First, d.Elapsed = suspend.First, max(d.Elapsed, each.endsAt)
		d.journal.entries = append(d.journal.entries, entry)
		if !d.grow(0, len(entry.Content)+len(entry.Message)) {
			break
		}
	}
	return nil
}

// compareEnds puts a subtask after a wait that ends at the same time: it has yet to run.
func compareEnds(a, b plannedWait) int {
	rank := func(wait plannedWait) int {
		if wait.GetSubtask() != nil {
			return 1
		}
		return 0
	}
	return cmp.Or(cmp.Compare(a.endsAt, b.endsAt), rank(a)-rank(b))
}

func blocked(wait plannedWait) error {
	if spec := wait.GetSubtask(); spec != nil {
		return fmt.Errorf("cronoqtest: Script.Subtasks has no result for subtask %q of kind %q", wait.Name, spec.Kind)
	}
	return fmt.Errorf("cronoqtest: Script.Signals has no further signal %q for wait %q", wait.GetSignal(), wait.Name)
}

func (d *driver) cancelsAt(suspend *pb.Suspend) bool {
	name := d.script.CancelAt
	return name != "" && (suspend.First == name ||
		slices.ContainsFunc(suspend.Waits, func(wait *pb.JournalWait) bool { return wait.Name == name }))
}

// admitWaits fails the task for waits that the server would refuse.
func (d *driver) admitWaits(waits []*pb.JournalWait) bool {
	if len(waits) > maxWaits {
		d.end(cronoq.Failed, fmt.Sprintf("%d waits at once, at most %d (max_waits)", len(waits), maxWaits))
		return false
	}
	for _, each := range waits {
		if limit := d.limitOf(each); limit != never && limit > maxLimit {
			d.end(cronoq.Failed, fmt.Sprintf("wait %q is longer than a year", each.Name))
		}
		if spec := each.GetSubtask(); spec != nil {
			d.admitSubtask(each.Name, spec, each.KindDefaults)
		}
	}
	return d.Status == 0 && d.grow(rowsPerWait*len(waits), 0)
}

// limitOf returns how long a wait that opens now may take.
func (d *driver) limitOf(wait *pb.JournalWait) time.Duration {
	switch {
	case wait.LimitS != nil:
		seconds := min(max(wait.GetLimitS(), 0), 2*maxLimit.Seconds())
		return time.Duration(math.Round(seconds * float64(time.Second)))
	case wait.LimitUnixNs != nil:
		return max(time.Unix(0, wait.GetLimitUnixNs()).Sub(d.began.Add(d.Elapsed)), 0)
	}
	return never
}

// endOf returns when a duration that starts now ends, which is always before never.
func (d *driver) endOf(duration time.Duration) time.Duration {
	return d.Elapsed + min(duration, never-1-d.Elapsed)
}

func (d *driver) plan(waits []*pb.JournalWait) []plannedWait {
	planned, reserved := make([]plannedWait, len(waits)), map[string]int{}
	for index, wait := range waits {
		each := plannedWait{JournalWait: wait, endsAt: never}
		if limit := d.limitOf(wait); limit != never {
			each.endsAt = d.endOf(limit)
		}
		if signal := wait.GetSignal(); signal != "" {
			d.used[scriptKey{"signal", signal}] = true
			if unread := d.script.Signals[signal][d.received[signal]+reserved[signal]:]; len(unread) > 0 {
				if sentAt, payload := undelay(unread[0]); sentAt <= each.endsAt {
					each.endsAt, each.isSignal, each.result = max(sentAt, d.Elapsed), true, payload
					reserved[signal]++
				}
			}
		} else if scripted, isScripted := d.scriptedSubtask(wait); isScripted {
			each.endsAt, each.result = undelay(scripted)
			each.endsAt = d.endOf(each.endsAt)
		}
		planned[index] = each
	}
	return planned
}

func (d *driver) scriptedSubtask(wait *pb.JournalWait) (any, bool) {
	if spec := wait.GetSubtask(); spec != nil {
		for _, name := range []string{wait.Name, cmp.Or(spec.Kind, "default")} {
			if scripted, isScripted := d.script.Subtasks[name]; isScripted {
				d.used[scriptKey{"subtask", name}] = true
				return scripted, true
			}
		}
	}
	return nil, false
}

// finish returns the entry of a wait that ends as planned.
func (d *driver) finish(ctx context.Context, wait plannedWait) (*pb.JournalEntry, error) {
	entry := &pb.JournalEntry{Name: wait.Name, Kind: pb.EntryKind_ENTRY_KIND_SLEEP, State: pb.EntryState_ENTRY_STATE_DONE}
	switch {
	case wait.GetSubtask() != nil:
		entry.Kind, entry.TaskId = pb.EntryKind_ENTRY_KIND_SUBTASK, d.subtaskID(wait.Name)
		return entry, d.finishSubtask(ctx, wait, entry)
	case wait.isSignal:
		d.received[wait.GetSignal()]++
		d.journal.rows++
		payload, err := d.encode(wait.result)
		entry.Kind, entry.Content, entry.ContentType = pb.EntryKind_ENTRY_KIND_RECEIVE, payload.Content, payload.ContentType
		return entry, err
	case wait.GetSignal() != "":
		entry.Kind, entry.State = pb.EntryKind_ENTRY_KIND_RECEIVE, pb.EntryState_ENTRY_STATE_TIMED_OUT
	}
	return entry, nil
}

// subtaskID numbers subtasks on from their starter.
func (d *driver) subtaskID(name string) uint64 {
	index := len(d.Subtasks) - 1
	for d.Subtasks[index].Name != name {
		index--
	}
	return cmp.Or(d.script.Task.TaskID, 1) + uint64(index) + 1
}

// scriptedEnd returns a SubtaskFailedError that is scripted by itself or with a code.
func scriptedEnd(scripted any) (end *cronoq.SubtaskFailedError, _ *pb.FailureInfo) {
	if err, isError := scripted.(error); isError {
		if info := cronoq.FailureOf(err); (info.Code != "" || len(info.Details) > 0) && errors.As(err, &end) {
			return end, &pb.FailureInfo{Code: info.Code, Details: info.Details}
		}
	}
	end, _ = scripted.(*cronoq.SubtaskFailedError)
	return end, nil
}

// finishSubtask runs the scripted result as the handler of a task of its own.
func (d *driver) finishSubtask(ctx context.Context, wait plannedWait, entry *pb.JournalEntry) error {
	if given, failure := scriptedEnd(wait.result); given != nil && given.Status != 0 {
		entry.State, entry.Status = pb.EntryState_ENTRY_STATE_FAILED, pb.TaskStatus(given.Status)
		entry.Message, entry.SupersededBy, entry.Failure = given.Message, given.SupersededBy, failure
		return nil
	}
	spec, starter := wait.GetSubtask(), d.script.Task
	options := inprocess.ReadSpec(spec).(cronoq.TaskSpec)
	script := Script{MaxAttempts: int(spec.GetRetry().GetMaxAttempts()), Task: cronoq.FakeAttempt{
		TaskID: entry.TaskId, Kind: cmp.Or(spec.Kind, "default"), Pool: cmp.Or(spec.Pool, starter.Pool),
		Tags: spec.Tags, Codec: starter.Codec,
		Priority: cmp.Or(options.Priority, starter.Priority), Timeout: options.Timeout,
		Deadline: deadlineOf(options), TraceContext: starter.TraceContext,
	}}
	if len(options.TraceContext) > 0 {
		script.Task.TraceContext = options.TraceContext
	}
	if kind, isDeclared := wait.result.(declared); isDeclared {
		wait.result = kind.handler
		if wait.KindDefaults && script.Task.Kind == kind.defaults.Kind {
			kind.fill(&script)
		}
	}
	subtask := newDriver(script, func(decode func(any) error) (inprocess.Function, error) {
		var arguments []reflect.Value
		if isFunction(wait.result) {
			input := reflect.New(reflect.TypeOf(wait.result).In(1))
			if err := decode(input.Interface()); err != nil {
				return nil, err
			}
			arguments = append(arguments, input.Elem())
		}
		return func(ctx context.Context) (any, error) { return resultOf(ctx, wait.result, arguments...) }, nil
	})
	err := subtask.drive(ctx, d.value(spec.Payload, spec.ContentType))
	entry.Status, entry.Message = pb.TaskStatus(subtask.Status), subtask.Message
	entry.Content, entry.ContentType = subtask.Output.Content, subtask.Output.ContentType
	if subtask.Status != cronoq.Succeeded {
		entry.State = pb.EntryState_ENTRY_STATE_FAILED
		entry.Failure = &pb.FailureInfo{Code: subtask.Failure.Code, Details: subtask.Failure.Details}
	}
	return err
}
