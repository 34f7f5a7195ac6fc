package cronoq

import (
	"cmp"
	"context"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// RescheduleOptions say what changes about a waiting task. Without a start and a priority, it starts now.
type RescheduleOptions struct {
	// Delay is the new start, counted from now. It excludes NotBefore.
	Delay *time.Duration
	// NotBefore is the new start as an instant.
	NotBefore time.Time
	// Priority is the new priority. Given alone, it leaves the start as it is.
	Priority Priority
	// DryRun answers, but changes nothing.
	DryRun bool
}

func (o RescheduleOptions) write() (*pb.Rescheduling, error) {
	return &pb.Rescheduling{
		DelayS: secondsPtr(o.Delay), NotBeforeUnixNs: unixNs(o.NotBefore), Priority: pb.Priority(o.Priority),
	}, checkInstants("reschedule", o.NotBefore)
}

// RescheduleOutcome is what a reschedule did, or would do.
type RescheduleOutcome struct {
	// Changed is false if the task was already as wanted.
	Changed bool
	// WaitingFor says in words what still keeps it from running.
	WaitingFor []string
}

// Reschedule runs a waiting task now, or gives it another start or priority. A new start replaces a delay,
// a fixed start, a backoff or a snooze. It skips no dependency, sequence or durable wait, and fails with
// ErrNotReschedulable if it cannot move the task, with ErrTaskEnded, or with ErrUnsupported on an older
// server.
func (c *Client) Reschedule(ctx context.Context, target TaskRef, options RescheduleOptions) (RescheduleOutcome, error) {
	change, err := options.write()
	if err != nil {
		return RescheduleOutcome{}, err
	}
	request := &pb.RescheduleRequest{Task: writeRef(target), Change: change, DryRun: options.DryRun}
	answer, err := call(ctx, c.caller, "reschedule", c.caller.tasks.Reschedule, request, options.DryRun)
	return RescheduleOutcome{Changed: answer.GetChanged(), WaitingFor: answer.GetWaitingFor()}, err
}

// RescheduleManyOptions are the options of [Client.RescheduleMany].
type RescheduleManyOptions struct {
	RescheduleOptions
	// Limit is the most tasks to change; 0 is all that match.
	Limit int
	// After: only tasks with a higher id.
	After uint64
}

// refuseEmptySlices refuses Keys or Tenants that are set but empty, since its caller may mean no task.
func (wanted TaskFilter) refuseEmptySlices() error {
	const problem = "is empty, which would select every task; leave it nil for that"
	if wanted.Keys != nil && len(wanted.Keys) == 0 {
		return invalidField("filter.keys", problem)
	}
	if wanted.Tenants != nil && len(wanted.Tenants) == 0 {
		return invalidField("filter.tenants", problem)
	}
	return nil
}

// RescheduleMany reschedules the waiting tasks that a filter finds, in pages as [Client.Bulk] does.
func (c *Client) RescheduleMany(
	ctx context.Context, wanted TaskFilter, options RescheduleManyOptions,
) (BulkOutcome, error) {
	limit, limitErr := countOf("reschedule: limit", options.Limit)
	change, changeErr := options.write()
	if err := cmp.Or(limitErr, changeErr, wanted.validate(), wanted.refuseEmptySlices()); err != nil {
		return BulkOutcome{}, err
	}
	c.warnOfEmptySlices(ctx, wanted)
	request := &pb.RescheduleManyRequest{
		Filter: writeFilter(wanted), Change: change, DryRun: options.DryRun, Limit: limit,
	}
	return sumPages(limit, options.After, func(after uint64) (*pb.BulkResponse, error) {
		request.After = after
		return call(ctx, c.caller, "reschedule", c.caller.tasks.RescheduleMany, request, options.DryRun)
	})
}
