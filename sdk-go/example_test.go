package cronoq_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
	"github.com/cronoq/cronoq/sdk-go/cronoqtest"
)

// A client and a worker find the server in CRONOQ_ENDPOINT, or at 127.0.0.1:7070.
func Example() {
	defer useExampleServer()()
	ctx := context.Background()
	greet := cronoq.NewKind[string, string]("greet")

	worker, err := cronoq.NewWorker(cronoq.WorkerOptions{Slots: 4})
	if err != nil {
		log.Fatal(err)
	}
	greet.Handle(worker, func(_ context.Context, name string) (string, error) {
		return "hello " + name, nil
	})
	if err := worker.Start(); err != nil {
		log.Fatal(err)
	}
	defer worker.Stop(context.Background()) // A context that has ended would skip the drain.

	client, err := cronoq.NewClient(cronoq.ClientOptions{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	task, err := greet.Submit(ctx, client, "world")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(task.Result(ctx))
	// Output: hello world <nil>
}

// A key makes a submit safe to repeat.
func ExampleKind_Submit() {
	defer useExampleServer()()
	ctx, client := context.Background(), must(cronoq.NewClient(cronoq.ClientOptions{}))
	defer client.Close()

	invoice := cronoq.NewKind[int, struct{}]("invoice")
	for range 2 {
		task := must(invoice.Submit(ctx, client, 7, cronoq.TaskOptions{Key: "invoice-7"}))
		fmt.Println("duplicate:", task.Duplicate)
	}
	// Output:
	// duplicate: false
	// duplicate: true
}

// The tasks of a batch are admitted together, and may depend on each other's keys.
func ExampleClient_SubmitBatch() {
	defer useExampleServer()()
	ctx, client := context.Background(), must(cronoq.NewClient(cronoq.ClientOptions{}))
	defer client.Close()

	for _, task := range must(client.SubmitBatch(ctx, []cronoq.TaskSpec{
		{Kind: "build", Key: "build-1"},
		{Kind: "deploy", Deps: []cronoq.Dep{{Target: cronoq.ByKey("build-1")}}},
	})) {
		info := must(client.Get(ctx, task.Ref()))
		fmt.Println(info.Kind, info.Status)
	}
	// Output:
	// build ready
	// deploy blocked
}

// Each task is admitted or refused by itself.
func ExampleClient_SubmitMany() {
	defer useExampleServer()()
	client := must(cronoq.NewClient(cronoq.ClientOptions{}))
	defer client.Close()

	for _, each := range client.SubmitMany(context.Background(), []cronoq.TaskSpec{
		{Kind: "mail", Payload: "ann"},
		{Kind: "mail", Payload: "bob", Pool: "missing"},
	}) {
		fmt.Println("unknown pool:", errors.Is(each.Err, cronoq.ErrPoolUnknown))
	}
	// Output:
	// unknown pool: false
	// unknown pool: true
}

func ExampleClient_Cancel() {
	defer useExampleServer()()
	ctx, client := context.Background(), must(cronoq.NewClient(cronoq.ClientOptions{}))
	defer client.Close()

	task := must(client.Submit(ctx, cronoq.TaskSpec{Kind: "remind", Delay: new(24 * time.Hour)}))
	must(client.Cancel(ctx, task.Ref()))
	fmt.Println(must(client.Wait(ctx, task.Ref())).Status)
	// Output: cancelled
}

// With Supersede and a delay, a burst of changes causes one run.
func ExampleTaskOptions_debounce() {
	defer useExampleServer()()
	ctx, client := context.Background(), must(cronoq.NewClient(cronoq.ClientOptions{}))
	defer client.Close()

	reindex := cronoq.NewKind[int, struct{}]("reindex", cronoq.TaskOptions{
		Sequence: "shop-7", Supersede: cronoq.SupersedeWaiting, Delay: new(5 * time.Second),
	})
	first, second := must(reindex.Submit(ctx, client, 7)), must(reindex.Submit(ctx, client, 7))
	fmt.Println(must(client.Wait(ctx, first.Ref())).SupersededBy == second.ID)
	// Output: true
}

func ExampleKind_HandleScheduled() {
	defer useExampleServer()()
	ctx, worker := context.Background(), must(cronoq.NewWorker(cronoq.WorkerOptions{}))

	report := cronoq.NewKind[struct{}, string]("report")
	nightly := cronoq.ScheduleSpec{Cron: "30 2 * * *", TZ: "Europe/Berlin"}
	report.HandleScheduled(worker, nightly, struct{}{}, func(context.Context, struct{}) (string, error) {
		return "made", nil
	})

	if err := errors.Join(worker.Start(), worker.WaitReady(ctx)); err != nil {
		log.Fatal(err)
	}
	defer worker.Stop(ctx)

	client := must(cronoq.NewClient(cronoq.ClientOptions{}))
	defer client.Close()
	id := must(client.TriggerSchedule(ctx, cronoq.ScheduleRef{Name: "report"}))
	fmt.Println(report.Result(ctx, client, cronoq.ByID(id)))
	// Output: made <nil>
}

func ExampleWorker_HealthHandler() {
	worker := must(cronoq.NewWorker(cronoq.WorkerOptions{})) // Not started, so not ready.
	mux := http.NewServeMux()
	mux.Handle("/worker/", http.StripPrefix("/worker", worker.HealthHandler()))

	for _, path := range []string{"/worker/healthz", "/worker/readyz"} {
		response := httptest.NewRecorder()
		mux.ServeHTTP(response, httptest.NewRequest(http.MethodGet, path, nil))
		fmt.Println(path, response.Code)
	}
	// Output:
	// /worker/healthz 200
	// /worker/readyz 503
}

// An error is retried unless it is permanent.
func ExamplePermanent() {
	charge := func(ctx context.Context, _ int) (string, error) {
		fmt.Println("attempt", cronoq.AttemptFrom(ctx).Number())
		if cronoq.AttemptFrom(ctx).Number() == 1 {
			return "", errors.New("the bank does not answer")
		}
		return "", cronoq.Permanent("card declined")
	}
	fmt.Println(must(cronoqtest.RunTask(context.Background(), charge, 999, cronoqtest.Script{})).Status)
	// Output:
	// attempt 1
	// attempt 2
	// failed
}

// The handler runs again after the sleep, but the step does not.
func ExampleStep() {
	handler := func(ctx context.Context, item string) (string, error) {
		receipt, err := cronoq.Step(ctx, "charge", func(context.Context) (string, error) {
			fmt.Println("charging")
			return "paid " + item, nil
		})
		if err != nil {
			return "", err
		}
		_, err = cronoq.Sleep(ctx, "cool off", 24*time.Hour).Get()
		return receipt, err
	}
	run := must(cronoqtest.RunTask(context.Background(), handler, "book", cronoqtest.Script{}))
	fmt.Println(run.Output, "after", run.Elapsed)
	// Output:
	// charging
	// paid book after 24h0m0s
}

func ExampleReceive() {
	handler := func(ctx context.Context, _ struct{}) (string, error) {
		name, err := cronoq.Receive[string](ctx, "approval").Timeout(72 * time.Hour).Get()
		if errors.Is(err, cronoq.ErrReceiveTimeout) {
			return "expired", nil
		}
		return "approved by " + name, err
	}
	for _, script := range []cronoqtest.Script{{Signals: map[string][]any{"approval": {"ann"}}}, {}} {
		fmt.Println(must(cronoqtest.RunTask(context.Background(), handler, nil, script)).Output)
	}
	// Output:
	// approved by ann
	// expired
}

func ExampleKind_Subtask() {
	shout := cronoq.NewKind[string, string]("shout")
	handler := func(ctx context.Context, word string) (string, error) {
		return shout.Subtask(ctx, word).Get()
	}
	script := cronoqtest.WithSubtask(cronoqtest.Script{}, shout, func(_ context.Context, word string) (string, error) {
		return strings.ToUpper(word), nil
	})
	fmt.Println(must(cronoqtest.RunTask(context.Background(), handler, "hello", script)).Output)
	// Output: HELLO
}

// A compensation runs only if the task does not succeed.
func ExampleCompensate() {
	handler := func(ctx context.Context, order int) (struct{}, error) {
		if err := cronoq.Compensate(ctx, "refund", cronoq.TaskSpec{Kind: "refund", Payload: order}); err != nil {
			return struct{}{}, err
		}
		return struct{}{}, cronoq.Permanent("out of stock")
	}
	run := must(cronoqtest.RunTask(context.Background(), handler, 7, cronoqtest.Script{}))
	fmt.Println(run.Status, run.Compensations)
	// Output: failed [refund]
}

// Pass the text to the statement OutboxSQL in your own transaction.
func ExampleOutboxText() {
	fmt.Println(must(cronoq.OutboxText(cronoq.TaskSpec{Kind: "invoice", Key: "invoice-7"})))
	// Output: {"key":"invoice-7","kind":"invoice"}
}

// Without Strict, the misnamed field would leave Cents at 0.
func ExampleJSONCodec_strict() {
	type Order struct {
		Cents int `json:"cents"`
	}
	err := cronoq.JSONCodec{Strict: true}.Decode([]byte(`{"amount":999}`), "application/json", new(Order))
	fmt.Println(err)
	// Output: cronoq: payload is not a valid cronoq_test.Order in application/json: $.amount is unknown; $.cents is missing
}

func ExampleTransformingCodec() {
	codec := cronoq.TransformingCodec{
		Inner: cronoq.MsgpackCodec{}, Transforms: []cronoq.Transform{cronoq.ZlibTransform{}},
	}
	_, contentType, err := codec.Encode(strings.Repeat("long", 1000))
	fmt.Println(contentType, err)
	// Output: application/msgpack;form=plain;transform=zlib <nil>
}
