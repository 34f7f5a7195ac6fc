// Package cronoq is the Go SDK of cronoq, a durable task queue: a [Client] that submits tasks and
// reads their results, and a [Worker] that runs them.
//
//	var greet = cronoq.NewKind[string, string]("greet")
//
//	worker, err := cronoq.NewWorker(cronoq.WorkerOptions{Slots: 4})
//	greet.Handle(worker, func(ctx context.Context, name string) (string, error) {
//		return "hello " + name, nil
//	})
//	err = worker.RunForever()
//
// A [Kind] ties a task's name to its payload and result types, for handlers and clients alike:
//
//	task, err := greet.Submit(ctx, client, "world")
//	greeting, err := task.Result(ctx)
//
// Work may run twice, never zero times. Toward outside systems use [Attempt.FencingToken]: of two
// attempts of a task, the one with the higher token is the newer.
//
// A handler can record results with [Step], wait for days with [Sleep], [Receive], [Subtask] and [First],
// and undo its effects with [Compensate]. Package cronoqtest runs such handlers in tests.
//
// A client's calls end at their context's deadline or after ClientOptions.Deadline. A call whose
// answer was lost is repeated if that is safe: give a task a key ([NewKey]) and its submission is.
// Errors wrap one sentinel per reason, drawn as a tree at [ErrInvalidRequest].
package cronoq

// Version is the version of this SDK.
const Version = "0.6.0"
