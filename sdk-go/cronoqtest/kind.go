package cronoqtest

import (
	"cmp"
	"context"
	"maps"

	"github.com/cronoq/cronoq/sdk-go"
)

// RunKind is [RunTask] for the handler of a kind, with a payload of its type. The kind's name, pool, tags,
// priority, timeout and number of attempts apply unless the script sets them.
func RunKind[In, Out any](
	ctx context.Context, kind cronoq.Kind[In, Out], handler func(context.Context, In) (Out, error),
	payload In, script Script,
) (Run[Out], error) {
	spec, task := kind.Spec(payload), &script.Task
	task.Kind, task.Pool = cmp.Or(task.Kind, spec.Kind), cmp.Or(task.Pool, spec.Pool)
	task.Priority, task.Timeout = cmp.Or(task.Priority, spec.Priority), cmp.Or(task.Timeout, spec.Timeout)
	if task.Tags == nil {
		task.Tags = spec.Tags
	}
	if spec.Retry != nil {
		script.MaxAttempts = cmp.Or(script.MaxAttempts, spec.Retry.MaxAttempts)
	}
	return RunTask(ctx, handler, spec.Payload, script)
}

// WithSubtask returns a copy of the script in which a handler runs the subtasks of a kind.
func WithSubtask[In, Out any](
	script Script, kind cronoq.Kind[In, Out], handler func(context.Context, In) (Out, error),
) Script {
	subtasks := map[string]any{}
	maps.Copy(subtasks, script.Subtasks)
	subtasks[kind.Name()] = handler
	script.Subtasks = subtasks
	return script
}
