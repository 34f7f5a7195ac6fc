// Package mistyped must fail to compile on exactly the lines that are marked as wrong.
package mistyped

import (
	"context"

	"github.com/cronoq/cronoq/sdk-go"
	"github.com/cronoq/cronoq/sdk-go/cronoqtest"
)

type order struct{ Cents int }
type receipt struct{ Number int }

var invoice = cronoq.NewKind[order, receipt]("invoice")

func bill(context.Context, order) (receipt, error)        { return receipt{}, nil }
func otherInput(context.Context, string) (receipt, error) { return receipt{}, nil }
func otherOutput(context.Context, order) (string, error)  { return "", nil }

func use(ctx context.Context, client *cronoq.Client, worker *cronoq.Worker, script cronoqtest.Script) {
	var paid receipt
	var text string

	invoice.Handle(worker, bill)
	invoice.Handle(worker, otherInput)  // wrong
	invoice.Handle(worker, otherOutput) // wrong

	task, _ := invoice.Submit(ctx, client, order{5}, cronoq.TaskOptions{Key: "a"})
	invoice.Submit(ctx, client, "5")                                        // wrong
	invoice.Submit(ctx, client, order{Cent: 5})                             // wrong
	invoice.Submit(ctx, client, order{5}, cronoq.TaskOptions{Payload: "5"}) // wrong
	invoice.Submit(ctx, client, order{5}, cronoq.TaskOptions{Kind: "bil"})  // wrong

	paid, _ = task.Result(ctx)
	text, _ = task.Result(ctx) // wrong
	paid, _ = invoice.Result(ctx, client, task.Ref())
	text, _ = invoice.Result(ctx, client, task.Ref()) // wrong

	paid, _ = invoice.Subtask(ctx, order{5}).Get()
	text, _ = invoice.Subtask(ctx, order{5}).Get() // wrong
	invoice.Subtask(ctx, paid)                     // wrong
	invoice.Compensate(ctx, "undo", order{5})
	invoice.Compensate(ctx, "undo", text) // wrong

	client.PutSchedule(ctx, cronoq.ScheduleSpec{Template: invoice.Spec(order{5})})
	client.PutSchedule(ctx, cronoq.ScheduleSpec{Template: invoice.Spec(5)}) // wrong
	cronoq.OutboxText(invoice.Spec(order{5}))
	cronoq.OutboxText(invoice.Spec(nil)) // wrong

	run, _ := cronoqtest.RunKind(ctx, invoice, bill, order{5}, script)
	paid = run.Output
	text = run.Output                                               // wrong
	cronoqtest.RunKind(ctx, invoice, bill, "5", script)             // wrong
	cronoqtest.RunKind(ctx, invoice, otherOutput, order{5}, script) // wrong
	cronoqtest.WithSubtask(script, invoice, bill)
	cronoqtest.WithSubtask(script, invoice, otherInput) // wrong
}
