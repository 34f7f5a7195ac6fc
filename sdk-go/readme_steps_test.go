package cronoq_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
)

// docs: steps
var Ship = cronoq.NewKind[string, string]("ship")

func order(ctx context.Context, item string) (string, error) {
	receipt, err := cronoq.Step(ctx, "charge", func(context.Context) (string, error) {
		return "paid " + item, nil // No retry repeats it once it is recorded.
	})
	if err != nil {
		return "", err
	}
	address, err := cronoq.Receive[string](ctx, "address").Timeout(72 * time.Hour).Get()
	if errors.Is(err, cronoq.ErrReceiveTimeout) {
		return "no address", nil
	} else if err != nil {
		return "", err
	}
	return Ship.Subtask(ctx, receipt+" to "+address).Get()
}

// docs: end

func check(t *testing.T, err error, got any, want string) {
	t.Helper()
	if err != nil || fmt.Sprint(got) != want {
		t.Fatalf("got %v, %v; want %s", got, err, want)
	}
}

func TestReadme_StepsAndFeedsOnAServer(t *testing.T) {
	endpoint, output := cronoq.StartServer(t), io.Discard
	ctx := cronoq.Within(t)
	worker, _ := cronoq.NewWorker(cronoq.WorkerOptions{Endpoint: endpoint})
	cronoq.Handle(worker, "order", order)
	Ship.Handle(worker, func(_ context.Context, label string) (string, error) { return label, nil })
	// docs: emit
	logger := slog.New(cronoq.LogHandler(slog.NewTextHandler(output, nil)))
	cronoq.Handle(worker, "spell", func(ctx context.Context, word string) (string, error) {
		logger.InfoContext(ctx, "spelling", "word", word) // Also goes to the attempt's log.
		for _, letter := range word {
			if err := cronoq.AttemptFrom(ctx).Emit(string(letter)); err != nil {
				return "", err
			}
		}
		return word, nil
	})
	// docs: end
	if err := worker.Start(); err != nil {
		t.Fatal(err)
	}
	defer worker.Stop(ctx)
	client, _ := cronoq.NewClient(cronoq.ClientOptions{Endpoint: endpoint})
	defer client.Close()

	tasks, err := client.SubmitBatch(ctx, []cronoq.TaskSpec{
		{Kind: "order", Payload: "tea"}, {Kind: "spell", Payload: "tea"},
	})
	check(t, err, len(tasks), "2")
	isNew, err := client.Signal(ctx, tasks[0].Ref(), "address", "dock 4")
	check(t, err, isNew, "true")
	label, err := cronoq.Result[string](ctx, tasks[0])
	check(t, err, label, "paid tea to dock 4")
	detail, err := client.Detail(ctx, tasks[0].Ref())
	check(t, err, len(detail.Entries), "4")
	subtask, err := client.Get(ctx, cronoq.ByID(detail.Entries[3].TaskID))
	check(t, err, subtask.Starter, fmt.Sprint(tasks[0].ID))

	text, err := followed(ctx, client, tasks[1])
	check(t, err, text, "tea")
	var lines []string
	for line, err := range client.Logs(ctx, tasks[1].Ref(), cronoq.LogOptions{Attempt: 1, Last: 1}) {
		check(t, err, line.Position(), "1-1")
		lines = append(lines, line.Text)
	}
	check(t, nil, lines, "[spelling word=tea]")
	deleted, err := client.Bulk(ctx, cronoq.BulkDelete, cronoq.TaskFilter{Text: "SPEL"}, cronoq.BulkOptions{})
	check(t, err, deleted.Changed, "1")
}

func followed(ctx context.Context, client *cronoq.Client, task *cronoq.TaskHandle) (string, error) {
	// docs: follow
	var text strings.Builder
	for chunk, err := range cronoq.Follow[string](ctx, client, task.Ref()) {
		if err != nil {
			return "", err
		}
		if chunk.First { // A retry starts over.
			text.Reset()
		}
		text.WriteString(chunk.Value)
	}
	// docs: end
	return text.String(), nil
}

func TestReadme_AJournalIsGiven(t *testing.T) {
	ctx := t.Context()
	// docs: journal
	first, _ := cronoq.TryHandler(ctx, order, "tea", cronoq.FakeAttempt{}) // WaitingFor: address
	second, _ := cronoq.TryHandler(ctx, order, "tea", cronoq.FakeAttempt{
		Steps: first.Steps,
		Waits: map[string]any{"address": cronoq.ErrReceiveTimeout},
	})
	// docs: end
	check(t, nil, first.WaitingFor, "[address]")
	check(t, nil, string(second.Output), `"no address"`)
}
