package cronoq

import (
	"context"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// Held sequences, and which tasks are in a sequence.

const needsSequences = "sequences need a server of version 0.5 or newer"

// HeldSequence is a sequence that has stopped because a task with HoldOnFailure failed.
type HeldSequence struct {
	SequenceRef
	// TaskID is the task that holds it. A redrive of that task lets the sequence continue with it.
	TaskID uint64
	// Since is when that task ended.
	Since time.Time
	// Waiting counts the live tasks behind it.
	Waiting uint64
}

// SequenceRef names a sequence.
type SequenceRef struct {
	// Name is the Sequence of its tasks.
	Name string
	// Pool is empty for the server's default.
	Pool string
	// Tenant is empty for the credential's tenant, or none.
	Tenant string
}

// ListHeldSequences lists the held sequences that match; iterate over its All.
func (c *Client) ListHeldSequences(query PageQuery) *Pages[HeldSequence] {
	return newPages(c.caller, "list held sequences", c.caller.admin.ListHeldSequences, query,
		func(page *pb.ListHeldSequencesResponse) []HeldSequence { return each(page.GetSequences(), readHeld) })
}

func readHeld(held *pb.HeldSequence) HeldSequence {
	return HeldSequence{
		Name: held.GetSequence(), Pool: held.GetPool(), Tenant: held.GetTenant(),
		TaskID: held.GetTaskId(), Since: instantOf(held.GetSinceUnixNs()), Waiting: held.GetWaiting(),
	}
}

// ReleaseSequence lets a held sequence continue without the task that failed; true if it was held. It is
// not retried if its outcome is unknown, since the next task may hold the sequence by then.
func (c *Client) ReleaseSequence(ctx context.Context, target SequenceRef) (bool, error) {
	return c.releaseSequence(ctx, target, 0)
}

// ReleaseSequenceHeldBy is like [Client.ReleaseSequence], but releases only a hold of the given task, so
// that it cannot pass over a task that has failed since the caller looked.
func (c *Client) ReleaseSequenceHeldBy(ctx context.Context, target SequenceRef, taskID uint64) (bool, error) {
	if err := validateID("held_by", taskID); err != nil {
		return false, err
	}
	return c.releaseSequence(ctx, target, taskID)
}

func (c *Client) releaseSequence(ctx context.Context, target SequenceRef, heldBy uint64) (bool, error) {
	request := &pb.ReleaseSequenceRequest{
		Sequence: target.Name, Pool: target.Pool, Tenant: target.Tenant, HeldBy: heldBy,
	}
	answer, err := call(ctx, c.caller, "release sequence", c.caller.admin.ReleaseSequence, request, false)
	return answer.GetReleased(), err
}

// isSequenced reports whether a task, which may be nil, has any of the sequence options.
func isSequenced(task *pb.TaskSpec) bool {
	return task != nil && (task.Sequence != "" || task.Supersede != 0 || task.MaxDelayS != nil || task.HoldOnFailure)
}
