// Command hello_worker is a worker: run it beside a server, then run submit_and_wait and pipeline.
//
//	go run ./examples/hello_worker [ENDPOINT [POOL]]
package main

import (
	"context"
	"log"
	"os"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
	"github.com/cronoq/cronoq/sdk-go/examples/tasks"
)

func main() {
	options := cronoq.WorkerOptions{Slots: 8}
	if len(os.Args) > 1 {
		options.Endpoint = os.Args[1]
	}
	if len(os.Args) > 2 {
		options.Pool = os.Args[2]
	}
	worker, err := cronoq.NewWorker(options)
	if err != nil {
		log.Fatal(err)
	}
	tasks.Greet.Handle(worker, greet)
	tasks.Bill.Handle(worker, bill)
	tasks.Count.Handle(worker, count)
	tasks.Total.Handle(worker, total)
	tasks.Square.Handle(worker, square)
	if err := worker.RunForever(); err != nil {
		log.Fatal(err)
	}
}

func greet(_ context.Context, name string) (string, error) { return "hello " + name, nil }

// bill fails in two ways; task id and number are a fencing token for outside systems.
func bill(ctx context.Context, order tasks.Order) (tasks.Receipt, error) {
	attempt := cronoq.AttemptFrom(ctx)
	if order.Cents < 0 {
		return tasks.Receipt{}, cronoq.Permanent("%s cannot owe %d cents", order.Customer, order.Cents)
	}
	if attempt.Number() == 1 {
		return tasks.Receipt{}, cronoq.RetryAfter(200*time.Millisecond, "the bank asks to come back")
	}
	return tasks.Receipt{Customer: order.Customer, Cents: order.Cents, Attempt: attempt.Number()}, nil
}

// count runs for a while: it reports progress and stops when it is cancelled.
func count(ctx context.Context, steps int) (int, error) {
	attempt := cronoq.AttemptFrom(ctx)
	ticker := time.NewTicker(100 * time.Millisecond)
	defer ticker.Stop()
	for step := range steps {
		if err := attempt.Progress(nil, new(float64(step)/float64(steps))); err != nil {
			return 0, err
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return step, ctx.Err()
		}
	}
	return steps, nil
}

// total reads the outputs of those that its task depended on.
func total(ctx context.Context, _ struct{}) (int, error) {
	attempt := cronoq.AttemptFrom(ctx)
	sum := 0
	for _, parent := range attempt.Parents() {
		var part int
		if err := attempt.Output(ctx, parent, &part); err != nil {
			return 0, err
		}
		sum += part
	}
	return sum, nil
}

func square(_ context.Context, number int) (int, error) { return number * number, nil }
