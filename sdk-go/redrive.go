package cronoq

import (
	"cmp"
	"context"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// RedriveOptions say where a redriven task continues. By default it forgets only the failures that its
// handler has not acted on.
type RedriveOptions struct {
	// From also forgets the step or wait of this name, and all that began after the handler received its
	// result. Forgotten steps run again; nothing is undone.
	From string
	// FromStart forgets everything since the last Restart. It excludes From.
	FromStart bool
	// DryRun answers, but changes nothing.
	DryRun bool
	// KeepCompensations confirms that the compensations registered before From undo only steps that are
	// kept. Without it, a redrive that would keep one fails with ErrNotRedrivable.
	KeepCompensations bool
}

// RedriveOutcome is what a redrive did, or would do. Each list holds at most its first 1000 members.
type RedriveOutcome struct {
	// Redriven is false if the task has succeeded.
	Redriven bool
	// Forgotten are the entries that it forgets, oldest first, without contents and messages.
	Forgotten []JournalEntry
	// ForgottenCount counts all of them.
	ForgottenCount int
	// RepeatedSteps names the successful steps and subtasks among them, which run again.
	RepeatedSteps []string
	// DroppedSignals names the received signals that must be sent again.
	DroppedSignals []string
	// UnreadSignals names the signals that are kept.
	UnreadSignals []string
	// RedrivenSubtasks are redriven with the task, under their own ids.
	RedrivenSubtasks []uint64
	// CancelledSubtasks were live, and are forgotten.
	CancelledSubtasks []uint64
	// RepeatsFailure says that the handler will replay to the same recorded failure unless its code has
	// changed.
	RepeatsFailure bool
	// StarterWaits says that the task is a subtask whose starter will get its new outcome.
	StarterWaits bool
	// Warnings are for a person to read, such as that a starter will not see the result.
	Warnings []string
}

// Redrive requeues a task that ended without success, with fresh attempts, and reports what its journal
// forgets. It fails as [Client.Retry] does, and with ErrUnsupported on servers before 0.4. Once
// compensations have run, it fails with ErrNotRedrivable unless it forgets all their registrations.
func (c *Client) Redrive(ctx context.Context, target TaskRef, options RedriveOptions) (RedriveOutcome, error) {
	request := &pb.RedriveRequest{
		Task: writeRef(target), FromEntry: options.From, FromStart: options.FromStart, DryRun: options.DryRun,
		KeepCompensations: options.KeepCompensations,
	}
	answer, err := call(ctx, c.caller, "redrive", c.caller.tasks.Redrive, request, options.DryRun)
	if err != nil {
		return RedriveOutcome{}, err
	}
	return RedriveOutcome{
		Redriven: answer.GetRedriven(), Forgotten: each(answer.GetForgotten(), readEntry),
		ForgottenCount: int(answer.GetForgottenCount()), RepeatedSteps: answer.GetRepeatedSteps(),
		DroppedSignals: answer.GetDroppedSignals(), UnreadSignals: answer.GetUnreadSignals(),
		RedrivenSubtasks: answer.GetRedrivenSubtasks(), CancelledSubtasks: answer.GetCancelledSubtasks(),
		RepeatsFailure: answer.GetRepeatsFailure(), StarterWaits: answer.GetStarterWaits(),
		Warnings: answer.GetWarnings(),
	}, nil
}

// RedriveManyOptions are the options of [Client.RedriveMany].
type RedriveManyOptions struct {
	// From is as in RedriveOptions. A task without such an entry is refused.
	From string
	// FromStart is as in RedriveOptions.
	FromStart bool
	// DryRun counts, but changes nothing: Changed stays zero.
	DryRun bool
	// Limit is the most tasks to change; 0 is all that match.
	Limit int
	// After: only tasks with a higher id.
	After uint64
	// KeepCompensations is as in RedriveOptions.
	KeepCompensations bool
}

// RedriveMany redrives the tasks that a filter finds, in pages as [Client.Bulk] does. It skips
// subtasks, since their starters may have handled the failure; they return with their starter, or by id.
func (c *Client) RedriveMany(ctx context.Context, wanted TaskFilter, options RedriveManyOptions) (BulkOutcome, error) {
	limit, err := countOf("redrive: limit", options.Limit)
	if err := cmp.Or(err, wanted.validate()); err != nil {
		return BulkOutcome{}, err
	}
	c.warnOfEmptySlices(ctx, wanted)
	request := &pb.RedriveManyRequest{
		Filter: writeFilter(wanted), FromEntry: options.From, FromStart: options.FromStart,
		DryRun: options.DryRun, Limit: limit, KeepCompensations: options.KeepCompensations,
	}
	return sumPages(limit, options.After, func(after uint64) (*pb.BulkResponse, error) {
		request.After = after
		return call(ctx, c.caller, "redrive", c.caller.tasks.RedriveMany, request, options.DryRun)
	})
}
