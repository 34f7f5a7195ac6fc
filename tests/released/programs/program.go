// Uses the Go SDK of release 0.3.0. Frozen: see ../test_programs.py.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"time"

	cronoq "github.com/cronoq/cronoq/sdk-go"
)

type order struct{ Count, Cents int }

func must[T any](value T, err error) T {
	equal(err, nil)
	return value
}

func equal[T comparable](got, want T) {
	if got != want {
		panic(fmt.Sprintf("got %v, want %v", got, want))
	}
}

func price(_ context.Context, o order) (int, error) { return o.Count * o.Cents, nil }

func total(ctx context.Context, _ any) (sum int, err error) {
	attempt := cronoq.AttemptFrom(ctx)
	for _, parent := range attempt.Parents() {
		var part int
		equal(attempt.Output(ctx, parent, &part), nil)
		sum += part
	}
	return sum, attempt.Progress([]byte("added"), new(1.0))
}

func echo(ctx context.Context, text string) (string, error) {
	switch {
	case text == "again" && cronoq.AttemptFrom(ctx).Number() == 1:
		return "", cronoq.RetryAfter(time.Millisecond, "later")
	case text == "failed":
		return "", cronoq.Permanent("no %d", 7)
	case text == "cancelled":
		return "", cronoq.Cancel("no")
	case text == "dead_lettered":
		return "", errors.New("no")
	}
	return text, nil
}

func runTasks(ctx context.Context, client *cronoq.Client) {
	spec := cronoq.TaskSpec{
		Kind: "price", Payload: order{2, 50}, Key: "a", Priority: cronoq.High, Tenant: "shop",
		Tags: map[string]string{"t": "1"}, Labels: map[string]string{"zone": "a"},
		Resources: map[string]uint32{"db": 1}, Timeout: new(time.Minute), ExpiresIn: new(time.Hour),
		Retry: &cronoq.RetryPolicy{MaxAttempts: 5, Jitter: new(false)},
	}
	task := must(client.Submit(ctx, spec))
	equal(must(cronoq.Result[int](ctx, task)), 100)
	equal(must(client.Submit(ctx, spec)).Duplicate, true)
	equal(must(client.Get(ctx, cronoq.ByKey("a"))).MaxAttempts, 5)
	equal(must(client.Detail(ctx, task.Ref())).Task.Tags["t"], "1")
	deps := []cronoq.Dep{{Target: task.Ref()}, {Target: cronoq.ByKey("b"), Cond: cronoq.OnComplete}}
	batch := must(client.SubmitBatch(ctx, []cronoq.TaskSpec{
		{Kind: "total", Deps: deps}, {Kind: "price", Payload: order{1, 5}, Key: "b"},
	}))
	var sum int
	equal(client.Decode(must(client.WaitMany(ctx, batch[0].ID, batch[1].ID))[0], &sum), nil)
	equal(sum, 105)
	echoed := func(text string) (string, error) {
		spec := cronoq.TaskSpec{Kind: "echo", Payload: text, Key: cronoq.NewKey()}
		return cronoq.Result[string](ctx, must(client.Submit(ctx, spec)))
	}
	for _, text := range []string{"again", strings.Repeat("é", 500)} {
		equal(must(echoed(text)), text)
	}
	for _, status := range []string{"failed", "cancelled", "dead_lettered"} {
		var failed *cronoq.TaskFailedError
		_, err := echoed(status)
		equal(errors.As(err, &failed), true)
		equal(failed.Status.String(), status)
	}
	for event, err := range client.Watch(ctx, cronoq.WatchOptions{IDs: []uint64{task.ID}}) {
		equal(must(event, err).Status, cronoq.Succeeded)
		break
	}
}

func operate(ctx context.Context, client *cronoq.Client) {
	many := client.SubmitMany(ctx, []cronoq.TaskSpec{{Kind: "x", Pool: "idle"}, {Kind: "x", Pool: "no"}})
	equal(errors.Is(many[1].Err, cronoq.ErrPoolUnknown), true)
	idle, wanted := many[0].Handle, cronoq.TaskFilter{Pools: []string{"idle"}}
	var listed uint64
	for info, err := range client.List(wanted, cronoq.ListOptions{PageSize: 1}).All(ctx) {
		listed += must(info, err).ID
	}
	equal(listed, idle.ID)
	equal(must(idle.Cancel(ctx)) && must(client.Retry(ctx, idle.Ref())), true)
	equal(must(client.Bulk(ctx, cronoq.BulkCancel, wanted, cronoq.BulkOptions{})).Changed, 1)
	equal(must(client.Delete(ctx, idle.Ref())), true)
	_, err := client.Get(ctx, idle.Ref())
	equal(errors.Is(err, cronoq.ErrNotFound), true)
	name := cronoq.ScheduleRef{Name: "s"}
	equal(client.PutSchedule(ctx, cronoq.ScheduleSpec{
		Name: "s", Cron: "0 3 29 2 *", TZ: "Europe/Berlin", Overlap: cronoq.OverlapAllow,
		Template: cronoq.TaskSpec{Kind: "echo", Payload: "tick"},
	}), nil)
	equal(must(client.PreviewSchedule(ctx, name, 2))[1].UTC().Hour(), 2)
	triggered := cronoq.ByID(must(client.TriggerSchedule(ctx, name)))
	equal(must(client.Wait(ctx, triggered)).Status, cronoq.Succeeded)
	equal(client.PauseSchedule(ctx, name), nil)
	equal(must(client.Schedule(ctx, name)).Schedule.Paused, true)
	equal(client.ResumeSchedule(ctx, name), nil)
	equal(must(client.Schedules(ctx)).Items[0].Paused, false)
	equal(must(client.RemoveSchedule(ctx, name)), true)
	equal(client.PausePool(ctx, "idle"), nil)
	equal(must(client.Pools(ctx)).Items[1].Paused, true)
	equal(client.ResumePool(ctx, "idle"), nil)
	equal(must(client.SetResource(ctx, "db", cronoq.ResourceSize{Permits: new(uint32(5))})).Permits, 5)
	equal(must(client.Workers(ctx)).Items[0].Name, "shop")
	equal(must(client.Snapshot(ctx)).Totals.DeadLettered, 1)
}

func main() {
	ctx := context.Background()
	endpoint, token := os.Getenv("CRONOQ_ENDPOINT"), os.Getenv("CRONOQ_TOKEN")
	codec := cronoq.TransformingCodec{
		Inner: cronoq.MsgpackCodec{}, Transforms: []cronoq.Transform{cronoq.ZlibTransform{MinBytes: 64}},
	}
	var attempts atomic.Int32
	count := func(ctx context.Context, _ *cronoq.Attempt, next func(context.Context) error) error {
		attempts.Add(1)
		return next(ctx)
	}
	worker := must(cronoq.NewWorker(cronoq.WorkerOptions{
		Endpoint: endpoint, Token: token, Codec: codec, Slots: 4, Name: "shop",
		Labels: map[string]string{"zone": "a"}, Interceptors: []cronoq.Interceptor{count},
	}))
	cronoq.Handle(worker, "price", price)
	cronoq.Handle(worker, "total", total)
	cronoq.HandleDefault(worker, echo)
	equal(worker.Start(), nil)
	equal(worker.WaitReady(ctx), nil)
	client := must(cronoq.NewClient(cronoq.ClientOptions{Endpoint: endpoint, Token: token, Codec: codec}))
	runTasks(ctx, client)
	operate(ctx, client)
	var service interface{ Stop(context.Context) } = worker
	service.Stop(ctx)
	equal(client.Close(), nil)
	equal(attempts.Load(), 12)
	equal(must(cronoq.TryHandler(ctx, echo, "failed", cronoq.FakeAttempt{})).IsPermanent, true)
	fmt.Println("done")
}
