package cronoq

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"reflect"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

func TestDrain_ReportsWhatBecameOfEachAttempt(t *testing.T) {
	server, gate := newScriptedServer(t), newGate()
	worker := must(NewWorker(WorkerOptions{
		Endpoint: server.endpoint, Slots: 2, Logger: quiet, DrainTimeout: math.MaxInt64,
	}))
	Handle(worker, "gate", gate.handle)
	Handle(worker, "query", func(ctx context.Context, _ struct{}) (string, error) {
		<-ctx.Done()
		return "", errors.New("a driver's own word for a cancelled query")
	})
	if err := worker.Start(); err != nil {
		t.Fatal(err)
	}
	stream, _ := server.register(t, &pb.Registered{Slots: 2})
	stream.lease(lease(1, "gate", ""), lease(2, "query", ""), lease(3, "gate", ""))
	gate.wait(t)
	ctx, endDrain := context.WithCancel(within(t))
	defer endDrain()
	report := make(chan DrainReport)
	go func() { report <- worker.Drain(ctx) }()
	stream.nextReports()
	gate.let <- "done"
	stream.nextReports()
	endDrain()
	if last := stream.nextReports(); !last.GetReports()[0].GetFail().GetInterrupted() {
		t.Errorf("got %v", last)
	}
	stream.receipt(3)
	expected := DrainReport{Finished: []uint64{101}, Interrupted: []uint64{102}, Returned: []uint64{103}}
	if got := <-report; !reflect.DeepEqual(got, expected) {
		t.Errorf("got %+v", got)
	}
}

func TestWaitReady_MayPrecedeTheStartOfRun(t *testing.T) {
	server := newScriptedServer(t)
	worker, err := NewWorker(WorkerOptions{Endpoint: server.endpoint, ConnectTimeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	Handle(worker, "k", func(context.Context, int) (int, error) { return 0, nil })
	ctx, cancel := context.WithCancel(within(t))
	defer cancel()
	ready := make(chan error, 1)
	go func() {
		go func() { _ = worker.Run(ctx) }()
		ready <- worker.WaitReady(ctx)
	}()
	stream := server.next(t)
	stream.next()
	answer := &pb.Registered{Slots: 1, ProtocolVersion: protocolVersion}
	stream.send(&pb.ServerMessage{Message: &pb.ServerMessage_Registered{Registered: answer}})
	if err := <-ready; err != nil {
		t.Error(err)
	}
}

func TestStop_DuringRegistrationEndsWaitReadyAndStillDrains(t *testing.T) {
	server := newScriptedServer(t)
	worker := startWorker(t, WorkerOptions{Endpoint: server.endpoint}, nil)
	stream := server.next(t)
	stream.next()
	go worker.Stop(within(t))
	if err := worker.WaitReady(within(t)); !errors.Is(err, ErrClosed) {
		t.Fatalf("got %v", err)
	}
	answer := &pb.Registered{Slots: 1, ProtocolVersion: protocolVersion}
	stream.send(&pb.ServerMessage{Message: &pb.ServerMessage_Registered{Registered: answer}})
	if message := stream.next(); message.GetSetSlots() == nil {
		t.Errorf("got %v", message)
	}
}

func TestStop_DrainsAlthoughTheRegistrationIsNotAnswered(t *testing.T) {
	server := newScriptedServer(t)
	worker := startWorker(t, WorkerOptions{Endpoint: server.endpoint}, nil)
	stream := server.next(t)
	stream.next()
	go worker.Stop(within(t))
	if message := stream.next(); message.GetSetSlots() == nil {
		t.Errorf("got %v", message)
	}
}

func TestWorker_CancelsHandlersWhenItGivesUp(t *testing.T) {
	server, gate := newScriptedServer(t), newGate()
	isCancelled := make(chan bool, 1)
	startWorker(t, WorkerOptions{
		Endpoint: server.endpoint,
		OnAbort:  func(attempt *Attempt, _ string) { isCancelled <- attempt.IsCancelled() },
	}, gate)
	stream, _ := server.register(t, &pb.Registered{Slots: 1})
	stream.lease(lease(1, "gate", ""))
	gate.wait(t)
	stream.finish <- status.Error(codes.Unauthenticated, "revoked")
	select {
	case got := <-isCancelled:
		if !got {
			t.Error("the handler's context has not ended")
		}
	case <-within(t).Done():
		t.Error("the handler was not asked to stop")
	}
}

func TestOnAbort_IsCalledForAHandlerThatHasAlreadyObeyed(t *testing.T) {
	var reasons []string
	worker := &workerRun{hooks: newQueue[func()](), options: WorkerOptions{
		Logger: quiet, OnAbort: func(_ *Attempt, reason string) { reasons = append(reasons, reason) },
	}}
	ended := newRunningAttempt(lease(1, "gate", ""), 0, 0)
	ended.requestStop(stopAborted, "cancelled")
	worker.stopAttempts([]*runningAttempt{ended})
	worker.hooks.close()
	worker.callHooks()
	if !reflect.DeepEqual(reasons, []string{"cancelled"}) {
		t.Errorf("got %q", reasons)
	}
}

// TestRun_WarnsOfAStopBeforeTheFirstStart: a repeated Stop before a restart is no cause for it.
func TestRun_WarnsOfAStopBeforeTheFirstStart(t *testing.T) {
	var log strings.Builder
	worker := must(NewWorker(WorkerOptions{
		Endpoint: newScriptedServer(t).endpoint, Logger: slog.New(slog.NewTextHandler(&log, nil)),
	}))
	Handle(worker, "k", func(context.Context, int) (int, error) { return 0, nil })
	ended, cancel := context.WithCancel(within(t))
	cancel()
	for range 2 {
		worker.Stop(ended)
		if err := worker.Run(ended); err != nil {
			t.Fatal(err)
		}
	}
	if strings.Count(log.String(), "Stop was called before") != 1 {
		t.Error(log.String())
	}
}

func TestRun_DoesNotStopTheNextRun(t *testing.T) {
	worker := startWorker(t, WorkerOptions{Endpoint: newScriptedServer(t).endpoint}, nil)
	ended, cancel := context.WithCancel(within(t))
	cancel()
	first := must(worker.current())
	worker.Stop(ended)
	if err := worker.Start(); err != nil {
		t.Fatal(err)
	}
	defer worker.Stop(ended)
	// The goroutine of the first Run wakes only now.
	if err := worker.runPresent(within(t), first); err != nil {
		t.Fatal(err)
	}
	if _, err := worker.current(); err != nil {
		t.Error(err)
	}
}

func TestCancellation_OfAGRPCCallCountsAsThatOfItsContext(t *testing.T) {
	stopped := newRunningAttempt(lease(1, "call", ""), 0, 0)
	stopped.requestStop(stopStopped, "")
	for code, want := range map[codes.Code]bool{codes.Canceled: true, codes.NotFound: false} {
		err := status.Error(code, "from another service")
		how := afterStop(stopped, failed{isPermanent: true}, Permanent("call: %w", err))
		if reflect.DeepEqual(how, interrupted) != want {
			t.Errorf("%v in a drain: got %+v", code, how)
		}
		if IsSnooze(errors.Join(&SnoozeError{}, err)) != want {
			t.Errorf("%v beside a snooze: want %v", code, want)
		}
	}
}

func TestRun_DoesNotReturnTheErrorOfAnotherWorker(t *testing.T) {
	options := WorkerOptions{Endpoint: newScriptedServer(t).endpoint, Logger: quiet, DrainTimeout: 1}
	worker := must(NewWorker(options))
	Handle(worker, "gate", newGate().handle)
	ctx, cancel := context.WithCancelCause(within(t))
	cancel(ErrGaveUp)
	if err := worker.Run(ctx); err != nil {
		t.Errorf("got %v", err)
	}
}

// TestStart_LeavesASlotToAHandlerThatOutlastedTheStop is WP-11.
func TestStart_LeavesASlotToAHandlerThatOutlastedTheStop(t *testing.T) {
	server, gate := newScriptedServer(t), newGate()
	worker := must(NewWorker(WorkerOptions{Endpoint: server.endpoint, Slots: 2, Logger: quiet}))
	Handle(worker, "gate", func(ctx context.Context, _ struct{}) (string, error) {
		return gate.handle(context.WithoutCancel(ctx), struct{}{})
	})
	now, cancel := context.WithCancel(within(t))
	cancel()
	if err := worker.Start(); err != nil {
		t.Fatal(err)
	}
	first, _ := server.register(t, &pb.Registered{Slots: 2})
	first.lease(lease(1, "gate", ""))
	gate.wait(t)
	worker.Stop(now)
	if err := worker.Start(); err != nil {
		t.Fatal(err)
	}
	defer worker.Stop(now)
	second, asked := server.register(t, &pb.Registered{Slots: 1})
	gate.let <- "done"
	if asked.GetSlots() != 1 || asked.GetMaxSlots() != 2 {
		t.Fatalf("got %v", asked)
	}
	if got := second.next(); got.GetSetSlots().GetSlots() != 2 {
		t.Errorf("got %v", got)
	}
}
