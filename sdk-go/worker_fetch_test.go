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
	_, err := new(workerConnection).fetchOutput(ctx, new(runningAttempt), 7)
	if !errors.Is(err, context.Canceled) || !errors.Is(err, cause) {
		t.Errorf("got %#v", err)
	}
}

// TestFetch_IsRepeatedForAsLongAsTheLeaseLasts: an outage that the lease survives must not use an attempt.
func TestFetch_IsRepeatedForAsLongAsTheLeaseLasts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for ttl, want := range map[time.Duration]time.Duration{0: 21 * time.Second, 2 * time.Minute: 126 * time.Second} {
			start := time.Now()
			_, err := new(workerConnection).fetchOutput(t.Context(), &runningAttempt{ttl: ttl}, 7)
			if took := time.Since(start).Round(time.Second); !errors.Is(err, ErrUnavailable) || took != want {
				t.Errorf("with a TTL of %v: got %v after %v", ttl, err, took)
			}
		}
	})
}
