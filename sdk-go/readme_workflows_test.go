package cronoq_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
	"github.com/cronoq/cronoq/sdk-go/cronoqtest"
)

func reserve(context.Context) (string, error) { return "seat 7", nil }

var isDeclined atomic.Bool

func charge(_ context.Context, key string) (string, error) {
	if isDeclined.Load() {
		return "", cronoq.Permanent("card declined")
	}
	return key, nil
}

// docs: book
var (
	Book    = cronoq.NewKind[string, string]("book")
	Release = cronoq.NewKind[string, struct{}]("release")
)

func book(ctx context.Context, trip string) (string, error) {
	// Registered before the effect; runs only if this task does not succeed.
	if err := Release.Compensate(ctx, "release", trip); err != nil {
		return "", err
	}
	seat, err := cronoq.Step(ctx, "reserve", reserve)
	if err != nil {
		return "", err
	}

	approval, deadline := cronoq.Receive[string](ctx, "approval"), cronoq.Sleep(ctx, "deadline", 72*time.Hour)
	switch winner, err := cronoq.First(ctx, "decision", approval, deadline); {
	case err != nil:
		return "", err
	case winner == deadline:
		return "", cronoq.Cancel("nobody approved")
	}

	options := cronoq.StepOptions{Retry: &cronoq.RetryPolicy{MaxAttempts: 5}, Timeout: 30 * time.Second}
	_, err = cronoq.StepWith(ctx, "pay", options, func(ctx context.Context) (string, error) {
		return charge(ctx, cronoq.AttemptFrom(ctx).IdempotencyKey("pay"))
	})
	return seat, err
}

// docs: end

func TestReadme_ATaskIsRunInProcess(t *testing.T) {
	ctx := t.Context()
	// docs: run
	run, err := cronoqtest.RunKind(ctx, Book, book, "Oslo", cronoqtest.Script{
		Signals: map[string][]any{"approval": {cronoqtest.After(time.Hour, "yes")}},
		Steps:   map[string]any{"pay": cronoq.Permanent("card declined")},
	})
	// run.Status is Failed, run.Steps is [reserve pay] and run.Compensations is [release].
	// docs: end
	check(t, err, []any{run.Status, run.Steps, run.Compensations}, "[failed [reserve pay] [release]]")
}

func TestReadme_AFailedTaskIsCompensatedAndRedriven(t *testing.T) {
	endpoint := cronoq.StartServer(t)
	ctx := cronoq.Within(t)
	var releases atomic.Int32
	worker, _ := cronoq.NewWorker(cronoq.WorkerOptions{Endpoint: endpoint})
	Book.Handle(worker, book)
	Release.Handle(worker, func(context.Context, string) (struct{}, error) {
		releases.Add(1)
		return struct{}{}, nil
	})
	_ = worker.Start()
	defer worker.Stop(ctx)
	client, _ := cronoq.NewClient(cronoq.ClientOptions{Endpoint: endpoint})
	defer client.Close()

	isDeclined.Store(true)
	task, err := Book.Submit(ctx, client, "Oslo")
	check(t, err, nil, "<nil>")
	_, _ = client.Signal(ctx, task.Ref(), "approval", "yes")
	ended, err := task.Wait(ctx)
	check(t, err, []any{ended.Status, releases.Load()}, "[failed 1]")
	_, err = client.Redrive(ctx, task.Ref(), cronoq.RedriveOptions{})
	check(t, nil, errors.Is(err, cronoq.ErrNotRedrivable), "true")

	isDeclined.Store(false)
	// docs: redrive
	preview, err := client.Redrive(ctx, task.Ref(), cronoq.RedriveOptions{FromStart: true, DryRun: true})
	// preview.RepeatedSteps is [reserve] and preview.DroppedSignals is [approval].
	// docs: end
	check(t, err, []any{preview.RepeatedSteps, preview.DroppedSignals}, "[[reserve] [approval]]")
	done, err := client.Redrive(ctx, task.Ref(), cronoq.RedriveOptions{FromStart: true})
	check(t, err, done.Redriven, "true")
	_, _ = client.Signal(ctx, task.Ref(), "approval", "yes")
	seat, err := task.Result(ctx)
	check(t, err, []any{seat, releases.Load()}, "[seat 7 1]")
}
