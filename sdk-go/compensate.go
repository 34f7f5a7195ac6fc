package cronoq

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// Compensate registers a subtask that runs only if this task does not succeed, and returns once that is
// durable. Call it before the step that it undoes, and let it cope with that step not having run.
//
// If the task fails, is dead-lettered or is cancelled, its compensations run one at a time, the last
// registered first; then it ends with its original status. Success and [Restart] discard them. The
// name shares the steps' namespace, and the spec follows the rules of [Subtask].
func Compensate(ctx context.Context, name string, spec TaskSpec) error {
	j, err := journalFrom(ctx)
	if err != nil {
		return err
	}
	return j.raise(ctx, j.compensate(ctx, name, &spec))
}

func (j *journal) compensate(ctx context.Context, name string, spec *TaskSpec) (err error) {
	_, step, err := j.beginStep(ctx, name, EntryCompensation, workflowsSince)
	if step == nil {
		return err
	}
	defer step.end()
	defer j.failOnPanic(&err, step.fail)
	task, err := writeSpec(spec, j.attempt.host.codec())
	if err != nil {
		return step.fail(codecFailure(err, fmt.Sprintf("compensation %q", name)))
	}
	limits := j.attempt.host.journalLimits()
	if need := task.Need(); need.Version > limits.subtaskVersion {
		return step.fail(Permanent("compensation %q: %w: %s", name, ErrUnsupported, tooOldText(need)))
	}
	if size, limit := proto.Size(task), limits.maxBytes; size > limit {
		return step.fail(Permanent("compensation %q: too large (%d > %d)", name, size, limit))
	}
	return step.record(&pb.StepRecord{Compensation: task, KindDefaults: !spec.SkipKindDefaults})
}
