// Uses what commit dea2698 added to the Go SDK. Frozen: see ../test_programs.py.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	cronoq "github.com/cronoq/cronoq/sdk-go"
)

var (
	logger  = slog.New(cronoq.LogHandler(slog.NewTextHandler(io.Discard, nil)))
	charges atomic.Int32
	// Functions are values too, so their exact types are part of the API.
	step func(context.Context, string, func(context.Context) (string, error)) (string, error) = cronoq.Step[string]
	_    func(*cronoq.Client, context.Context, cronoq.TaskRef) (bool, error)                  = (*cronoq.Client).Cancel
	_    func(*cronoq.Client, context.Context, cronoq.TaskRef) (bool, error)                  = (*cronoq.Client).Retry
)

func must[T any](value T, err error) T {
	equal(err, nil)
	return value
}

func equal[T comparable](got, want T) {
	if got != want {
		panic(fmt.Sprintf("got %v, want %v", got, want))
	}
}

func order(ctx context.Context, item string) (string, error) {
	receipt := must(step(ctx, "charge", func(ctx context.Context) (string, error) {
		charges.Add(1)
		logger.WarnContext(ctx, "charging")
		return "paid " + item, nil
	}))
	_, err := cronoq.Step(ctx, "coupon", func(context.Context) (int, error) {
		return 0, cronoq.Permanent("declined")
	})
	equal(errors.As(err, new(*cronoq.StepFailedError)), true)
	must(cronoq.Sleep(ctx, "nap", time.Millisecond).Get())
	_, err = cronoq.Receive[string](ctx, "address").Named("early").Timeout(0).Get()
	equal(errors.Is(err, cronoq.ErrReceiveTimeout), true)
	var failed *cronoq.SubtaskFailedError
	_, err = cronoq.Subtask[string](ctx, cronoq.TaskSpec{Kind: "ship", Payload: ""}).Named("nothing").Get()
	equal(errors.As(err, &failed) && failed.Status == cronoq.Failed, true)
	address := must(cronoq.Receive[string](ctx, "paid").Timeout(72 * time.Hour).Get())
	label := cronoq.Subtask[string](ctx, cronoq.TaskSpec{Kind: "ship", Payload: address})
	equal(cronoq.All[cronoq.AnyWait](label, cronoq.SleepUntil(ctx, "until", time.Unix(1, 0))), nil)
	attempt := cronoq.AttemptFrom(ctx)
	attempt.LogAt(slog.LevelError, "shipped")
	return receipt, attempt.Emit(must(label.Get()))
}

func ship(_ context.Context, address string) (string, error) {
	if address == "" {
		return "", cronoq.Permanent("no address")
	}
	return strings.ToUpper(address), nil
}

func report(ctx context.Context, _ any) (string, error) {
	attempt := cronoq.AttemptFrom(ctx)
	parent, err := attempt.ParentResult(ctx, attempt.Parents()[0])
	return parent.Status.String(), err
}

func runOrder(ctx context.Context, client *cronoq.Client) {
	task := must(client.Submit(ctx, cronoq.TaskSpec{Kind: "order", Payload: "tea"}))
	equal(must(client.Signal(ctx, task.Ref(), "paid", "dock 4", cronoq.SignalOptions{ID: "once"})), true)
	equal(must(cronoq.Result[string](ctx, task)), "paid tea")
	equal(charges.Load(), 1)
	_, err := client.Signal(ctx, task.Ref(), "paid", nil)
	equal(errors.Is(err, cronoq.ErrTaskEnded), true)
	var written []string
	for chunk, err := range cronoq.Follow[string](ctx, client, task.Ref()) {
		written = append(written, must(chunk, err).Value)
	}
	for line, err := range client.Logs(ctx, task.Ref(), cronoq.LogOptions{}) {
		written = append(written, must(line, err).Text)
	}
	equal(strings.Join(written, ","), "DOCK 4,charging,shipped")
	entries := must(client.Detail(ctx, task.Ref())).Entries
	coupon := entries[slices.IndexFunc(entries, func(e cronoq.JournalEntry) bool { return e.Name == "coupon" })]
	equal(coupon.Kind.String()+" "+coupon.State.String(), "step failed")
	child := cronoq.TaskSpec{Kind: "report", Deps: []cronoq.Dep{{Target: task.Ref()}}}
	equal(must(cronoq.Result[string](ctx, must(client.Submit(ctx, child)))), "succeeded")
	wanted := cronoq.TaskFilter{Text: "no address"}
	equal(must(client.Bulk(ctx, cronoq.BulkDelete, wanted, cronoq.BulkOptions{})).Changed, 1)
}

func main() {
	ctx := context.Background()
	endpoint, token := os.Getenv("CRONOQ_ENDPOINT"), os.Getenv("CRONOQ_TOKEN")
	worker := must(cronoq.NewWorker(cronoq.WorkerOptions{Endpoint: endpoint, Token: token, Slots: 4}))
	cronoq.Handle(worker, "order", order)
	cronoq.Handle(worker, "ship", ship)
	cronoq.Handle(worker, "report", report)
	equal(worker.Start(), nil)
	client := must(cronoq.NewClient(cronoq.ClientOptions{Endpoint: endpoint, Token: token}))
	runOrder(ctx, client)
	equal(len(worker.Drain(ctx).Interrupted), 0)
	equal(client.Close(), nil)
	fake := cronoq.FakeAttempt{Steps: map[string]any{"charge": "paid"}, Waits: map[string]any{"nap": nil}}
	outcome := must(cronoq.TryHandler(ctx, order, "tea", fake))
	equal(outcome.IsSuspended && outcome.WaitingFor[0] == "early", true)
	equal(strings.Contains(must(cronoq.OutboxText(cronoq.TaskSpec{Kind: "order"})), `"order"`), true)
	fmt.Println("done")
}
