package cronoq

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// TestOutput_ReportsACancelledContextAsSuch: gRPC's error does not wrap that of the context.
func TestOutput_ReportsACancelledContextAsSuch(t *testing.T) {
	server := newScriptedServer(t)
	worker := must(NewWorker(WorkerOptions{Endpoint: server.endpoint, Logger: quiet}))
	Handle(worker, "read", func(ctx context.Context, _ struct{}) (string, error) {
		ctx, cancel := context.WithCancel(ctx)
		cancel()
		err := AttemptFrom(ctx).Output(ctx, 7, new(int))
		if !errors.Is(err, context.Canceled) || errors.Is(err, ErrUnavailable) {
			t.Errorf("got %#v", err)
		}
		return "", nil
	})
	if err := worker.Start(); err != nil {
		t.Fatal(err)
	}
	defer worker.Stop(within(t))
	stream, _ := server.register(t, &pb.Registered{Slots: 1})
	stream.lease(lease(1, "read", ""))
	stream.nextReports()
	stream.receipt(1)
}

// TestFetch_ReportsACancellationWhileDisconnected: a cause, such as an errgroup's, does not hide it.
func TestFetch_ReportsACancellationWhileDisconnected(t *testing.T) {
	cause := errors.New("a sibling failed")
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(cause)
	_, err := new(workerConnection).fetchOutput(ctx, 1, 7)
	if !errors.Is(err, context.Canceled) || !errors.Is(err, cause) {
		t.Errorf("got %#v", err)
	}
}

// TestOutput_WaitsOutAnOutageUntilTheAttemptEnds: also with a context that is not the handler's.
func TestOutput_WaitsOutAnOutageUntilTheAttemptEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		run := newRunningAttempt(lease(1, "read", ""), monotonic(), time.Hour)
		attempt := &Attempt{run: run, host: &workerRun{connection: new(workerConnection)}}
		time.AfterFunc(time.Hour, func() { run.requestStop(stopExpired, "") })
		err := attempt.Output(context.Background(), 7, new(int))
		if !errors.Is(err, ErrTaskEnded) || !errors.Is(err, context.Canceled) {
			t.Errorf("got %#v", err)
		}
	})
}
