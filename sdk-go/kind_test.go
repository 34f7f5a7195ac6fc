package cronoq_test

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"reflect"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
	"github.com/cronoq/cronoq/sdk-go/cronoqtest"
)

// docs: kind
type Order struct{ Cents int }
type Receipt struct{ Text string }

var Invoice = cronoq.NewKind[Order, Receipt]("invoice", cronoq.TaskOptions{
	Retry: &cronoq.RetryPolicy{MaxAttempts: 5},
})

// docs: end

func invoice(_ context.Context, order Order) (Receipt, error) {
	if order.Cents == 0 {
		return Receipt{}, cronoq.Cancel("nothing to pay")
	}
	return Receipt{strconv.Itoa(order.Cents) + " cents"}, nil
}

func TestKind_WrongProgramsDoNotCompile(t *testing.T) {
	source, err := os.ReadFile("testdata/mistyped/mistyped.go")
	if err != nil {
		t.Fatal(err)
	}
	output, err := exec.Command("go", "build", "-gcflags=-e", "./testdata/mistyped").CombinedOutput()
	if err == nil {
		t.Fatal("the package compiles")
	}
	for index, line := range strings.Split(string(source), "\n") {
		isRefused := strings.Contains(string(output), "mistyped.go:"+strconv.Itoa(index+1)+":")
		if isRefused != strings.HasSuffix(line, "// wrong") {
			t.Errorf("refused is %t for %s", isRefused, line)
		}
	}
	t.Log(string(output))
}

// sample returns a non-zero value of a field's type, which differs for each number if it can.
func sample(of reflect.Type, number int) reflect.Value {
	name := strconv.Itoa(number)
	for _, value := range []any{
		name, cronoq.Priority(number), cronoq.MissPolicy(number), new(time.Duration(number)),
		time.Unix(int64(number), 0), &cronoq.RetryPolicy{MaxAttempts: number}, []cronoq.Dep{{Target: cronoq.ByKey(name)}},
		map[string]uint32{name: 1}, map[string]string{name: name}, cronoq.Supersede(number), true,
	} {
		if reflect.TypeOf(value) == of {
			return reflect.ValueOf(value)
		}
	}
	panic("no sample of " + of.String())
}

const declarable = " Priority Timeout DurationHint DeadlineIn ExpiresIn Delay MaxDelay Retry Resources Labels Tags" +
	" Sequence Supersede HoldOnFailure "

func TestKind_EveryTaskOptionIsADefaultAndCanBeOverridden(t *testing.T) {
	for field := range reflect.TypeFor[cronoq.TaskSpec]().Fields() {
		switch field.Name {
		case "Kind", "Payload", "SkipKindDefaults", "HadNoPayload":
			continue
		}
		t.Run(field.Name, func(t *testing.T) {
			var options [2]cronoq.TaskOptions
			want := [2]cronoq.TaskSpec{{Kind: "k"}, {Kind: "k"}}
			for index := range options {
				reflect.ValueOf(&options[index]).Elem().FieldByName(field.Name).Set(sample(field.Type, index+1))
				reflect.ValueOf(&want[index]).Elem().FieldByName(field.Name).Set(sample(field.Type, index+1))
			}
			kind, none := cronoq.NewKind[struct{}, int]("k", options[0]), struct{}{}
			// The kind shares no memory with its arguments or its specs.
			for _, holder := range []any{options[0], kind.Spec(none)} {
				switch value := reflect.ValueOf(holder).FieldByName(field.Name); value.Kind() {
				case reflect.Pointer:
					value.Elem().SetZero()
				case reflect.Map, reflect.Slice:
					value.Clear()
				}
			}
			got := [2]cronoq.TaskSpec{kind.Spec(none, cronoq.TaskOptions{}), kind.Spec(none, options[1])}
			// Only an option that a kind can declare takes the place of the declared ones.
			skips := strings.Contains(declarable, " "+field.Name+" ")
			want[0].SkipKindDefaults, want[1].SkipKindDefaults = skips, skips
			if !reflect.DeepEqual(got, want) {
				t.Errorf("got %+v; want %+v", got, want)
			}
		})
	}
}

func TestKind_AnInstantReplacesADefaultDuration(t *testing.T) {
	hour, at := new(time.Hour), time.Unix(1, 0)
	kind := cronoq.NewKind[int, int]("k", cronoq.TaskOptions{DeadlineIn: hour, StartIn: hour, Delay: hour})
	got := kind.Spec(1, cronoq.TaskOptions{DeadlineAt: at, StartAt: at, NotBefore: at})
	if want := (cronoq.TaskSpec{Kind: "k", Payload: 1, DeadlineAt: at, StartAt: at, NotBefore: at, SkipKindDefaults: true}); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v", got)
	}
}

var checkout = cronoq.NewKind[int, string]("checkout")

func runCheckout(ctx context.Context, cents int) (string, error) {
	options := cronoq.TaskOptions{Priority: cronoq.High, Tags: map[string]string{"shop": "7"}}
	receipt, err := Invoice.Subtask(ctx, Order{cents}, options).Timeout(time.Hour).Get()
	return receipt.Text, err
}

func TestKind_OnAServer(t *testing.T) {
	endpoint := cronoq.StartServer(t)
	ctx := cronoq.Within(t)
	worker, _ := cronoq.NewWorker(cronoq.WorkerOptions{Endpoint: endpoint})
	Invoice.Handle(worker, invoice)
	checkout.Handle(worker, runCheckout)
	check(t, worker.Start(), nil, "<nil>")
	defer worker.Stop(ctx)
	client, _ := cronoq.NewClient(cronoq.ClientOptions{Endpoint: endpoint})
	defer client.Close()

	t.Run("a subtask has its kind's options, its own and its timeout", func(t *testing.T) {
		task, err := checkout.Submit(ctx, client, 5)
		check(t, err, nil, "<nil>")
		text, err := task.Result(ctx)
		check(t, err, text, "5 cents")
		detail, err := client.Detail(ctx, task.Ref())
		check(t, err, len(detail.Entries), "1")
		subtask, err := client.Detail(ctx, cronoq.ByID(detail.Entries[0].TaskID))
		spec := subtask.Spec
		check(t, err, []any{spec.Retry.MaxAttempts, spec.Priority, spec.Tags, *spec.Timeout}, "[5 high map[shop:7] 1h0m0s]")
	})
	t.Run("a schedule", func(t *testing.T) {
		// docs: schedule
		err := client.PutSchedule(ctx, cronoq.ScheduleSpec{
			Name: "rent", Cron: "@monthly", Template: Invoice.Spec(Order{Cents: 90_000}),
		})
		// docs: end
		check(t, err, nil, "<nil>")
		id, err := client.TriggerSchedule(ctx, cronoq.ScheduleRef{Name: "rent"})
		check(t, err, nil, "<nil>")
		receipt, err := Invoice.Result(ctx, client, cronoq.ByID(id))
		check(t, err, receipt.Text, "90000 cents")
	})
	t.Run("a sequence", func(t *testing.T) {
		// docs: sequences
		// One at a time, in this order.
		inOrder := cronoq.TaskOptions{Sequence: "customer-7"}
		bills := client.SubmitMany(ctx, []cronoq.TaskSpec{
			Invoice.Spec(Order{Cents: 100}, inOrder), Invoice.Spec(Order{Cents: 200}, inOrder),
		})

		// Once, 5 s after the last change, and at most a minute after the first.
		reindex := cronoq.NewKind[int, struct{}]("reindex", cronoq.TaskOptions{
			Supersede: cronoq.SupersedeWaiting, Delay: new(5 * time.Second), MaxDelay: new(time.Minute),
		})
		task, err := reindex.Submit(ctx, client, 7, cronoq.TaskOptions{Sequence: "shop-7"})
		// docs: end
		check(t, err, nil, "<nil>")
		detail, err := client.Detail(ctx, task.Ref())
		spec := detail.Spec
		check(t, err, []any{spec.Sequence, spec.Supersede, *spec.MaxDelay}, "[shop-7 waiting 1m0s]")
		check(t, bills[1].Err, bills[1].Handle.Result(ctx, nil), "<nil>")
		first, err := client.Get(ctx, bills[0].Handle.Ref())
		check(t, err, []any{first.Sequence, first.Status}, "[customer-7 succeeded]")
	})
	t.Run("a cancellation keeps its reason", func(t *testing.T) {
		task, err := Invoice.Submit(ctx, client, Order{})
		check(t, err, nil, "<nil>")
		ended, err := task.Wait(ctx)
		check(t, err, []any{ended.Status, ended.Message}, "[cancelled nothing to pay]")
	})
}

func TestKind_InTheOutbox(t *testing.T) {
	text, err := cronoq.OutboxText(cronoq.NewKind[struct{}, int]("ping", cronoq.TaskOptions{Pool: "p"}).Spec(struct{}{}))
	check(t, err, text, `{"kind":"ping","pool":"p"}`)
}

func TestKind_InTheTestDriver(t *testing.T) {
	ctx, script := t.Context(), cronoqtest.WithSubtask(cronoqtest.Script{}, Invoice, invoice)
	run, err := cronoqtest.RunKind(ctx, checkout, runCheckout, 5, script)
	check(t, err, run.Output, "5 cents")

	cancelled, err := cronoqtest.RunKind(ctx, Invoice, invoice, Order{}, cronoqtest.Script{})
	check(t, err, []any{cancelled.Status, cancelled.Message}, "[cancelled nothing to pay]")

	var kinds []string
	failed, err := cronoqtest.RunKind(ctx, Invoice, func(ctx context.Context, _ Order) (Receipt, error) {
		kinds = append(kinds, cronoq.AttemptFrom(ctx).Kind())
		return Receipt{}, errors.New("the bank is closed")
	}, Order{1}, cronoqtest.Script{})
	check(t, err, []any{failed.Status, len(kinds), kinds[0]}, "[dead_lettered 5 invoice]")
}
