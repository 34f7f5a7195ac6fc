package cronoq

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// Steps under errgroup and contexts. The clock is synctest's, so waiting takes no time.

func inBubble(t *testing.T, fake FakeAttempt, body func(context.Context) error) (result HandlerOutcome) {
	synctest.Test(t, func(t *testing.T) { result = tryBody(t, fake, body) })
	return result
}

// work takes a second, unless it is cancelled.
func work(ctx context.Context) (int, error) {
	select {
	case <-time.After(time.Second):
		return 1, nil
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

func decline(context.Context) (int, error) { return 0, Permanent("declined") }

func stepError(ctx context.Context, name string, function func(context.Context) (int, error)) error {
	_, err := Step(ctx, name, function)
	return err
}

func TestErrgroup_AFailureCancelsNoStepAndAllowsAFallback(t *testing.T) {
	for name, fake := range map[string]FakeAttempt{"new": {}, "replayed": {Steps: map[string]any{"card": io.EOF}}} {
		for _, format := range []string{"paying: %w", "paying: %v"} {
			result := inBubble(t, fake, func(ctx context.Context) error {
				group, inner := errgroup.WithContext(ctx)
				group.Go(func() error { return fmt.Errorf(format, stepError(inner, "card", decline)) })
				group.Go(func() error {
					_ = stepError(inner, "pack", work)
					<-inner.Done()
					return stepError(inner, "label", work)
				})
				_ = group.Wait()
				return All(Subtask[int](ctx, TaskSpec{Kind: "refund"}))
			})
			if fmt.Sprint(result.WaitingFor) != "[refund]" || len(result.Steps) != 3 {
				t.Errorf("%s, %s: got %+v", name, format, result)
			}
		}
	}
}

func TestErrgroup_ALoopOfStepsLearnsOfAFailure(t *testing.T) {
	result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
		group, inner := errgroup.WithContext(ctx)
		group.Go(func() error { return stepError(inner, "card", decline) })
		group.Go(func() error {
			for index := 0; inner.Err() == nil; index++ {
				if err := stepError(inner, fmt.Sprint("poll-", index), work); err != nil {
					t.Error(err)
				}
			}
			return nil
		})
		return group.Wait()
	})
	if result.Failure != "declined" || !result.IsPermanent {
		t.Error(result)
	}
}

func TestErrgroup_AnErrorOutsideStepsCancelsThemAndIsTheOutcome(t *testing.T) {
	for _, isCaught := range []bool{false, true} {
		result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
			group, inner := errgroup.WithContext(ctx)
			group.Go(func() error {
				return stepError(inner, "pack", func(ctx context.Context) (int, error) {
					<-ctx.Done()
					return 0, context.Cause(ctx)
				})
			})
			group.Go(func() error { synctest.Wait(); return Permanent("bad address") })
			if err := group.Wait(); !isCaught {
				return err
			}
			return nil
		})
		if result.IsPermanent == isCaught || !strings.Contains(result.Failure, "bad address") || result.Steps != nil {
			t.Errorf("caught %v: got %+v", isCaught, result)
		}
	}
}

// An errgroup reports no error for a goroutine that exits.
func TestErrgroup_AStepThatEndsItsGoroutineFailsTheAttempt(t *testing.T) {
	result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
		var group errgroup.Group
		group.Go(func() error {
			return stepError(ctx, "pack", func(context.Context) (int, error) { runtime.Goexit(); return 0, nil })
		})
		return group.Wait()
	})
	if result.Failure != `step "pack" ended its goroutine` || result.IsPermanent {
		t.Error(result)
	}
}

// The deadline also holds after a sibling's failure has ended the context, which then has no cause for it.
func TestWithTimeoutCause_ReachesTheStep(t *testing.T) {
	for _, limit := range []time.Duration{0, time.Second} {
		for _, hasSiblingFailed := range []bool{false, true} {
			var err, cause error
			inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
				ctx, cancel := context.WithCancelCause(ctx)
				defer cancel(nil)
				if hasSiblingFailed {
					cancel(stepError(ctx, "card", decline))
				}
				ctx, release := context.WithTimeoutCause(ctx, limit, io.EOF)
				defer release()
				return stepError(ctx, "slow", func(ctx context.Context) (int, error) {
					<-ctx.Done()
					err, cause = ctx.Err(), context.Cause(ctx)
					return 0, cause
				})
			})
			want := io.EOF
			if hasSiblingFailed {
				want = context.DeadlineExceeded
			}
			if err != context.DeadlineExceeded || cause != want {
				t.Errorf("limit %s, sibling failed %v: got %v, %v", limit, hasSiblingFailed, err, cause)
			}
		}
	}
}

func TestWithTimeout_FailsTheAttemptEvenIfCaught(t *testing.T) {
	var seen error
	result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
		bounded, cancel := context.WithTimeout(ctx, time.Millisecond)
		defer cancel()
		seen = stepError(bounded, "slow", work)
		return nil
	})
	if !errors.Is(seen, context.DeadlineExceeded) || result.IsPermanent || !strings.Contains(result.Failure, "step timeout") {
		t.Error(seen, result)
	}
}

func TestWithTimeout_ALateValueCountsUnlessTheHandlerCouldHaveMovedOn(t *testing.T) {
	late := func(context.Context) (int, error) { return work(context.Background()) }
	for _, isDetached := range []bool{false, true} {
		result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
			bounded, cancel := context.WithTimeout(ctx, time.Millisecond)
			defer cancel()
			if !isDetached {
				return stepError(bounded, "slow", late)
			}
			go stepError(bounded, "slow", late)
			<-bounded.Done()
			return nil
		})
		if result.Succeeded == isDetached || len(result.Steps) != 1 {
			t.Errorf("detached %v: got %+v", isDetached, result)
		}
	}
}

func TestStep_AFailureInsideAnotherStepDoesNotWaitForIt(t *testing.T) {
	result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
		return stepError(ctx, "outer", func(context.Context) (int, error) { return Step(ctx, "inner", decline) })
	})
	if result.Failure != "declined" {
		t.Error(result)
	}
}

func TestStep_TheGravestErrorOfConcurrentStepsCounts(t *testing.T) {
	result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
		var both sync.WaitGroup
		for index, err := range []error{io.EOF, errors.Join(io.ErrClosedPipe, Cancel("withdrawn"))} {
			both.Go(func() {
				_ = stepError(ctx, fmt.Sprint(index), func(context.Context) (int, error) {
					time.Sleep(time.Duration(index+1) * time.Second)
					return 0, err
				})
			})
		}
		both.Wait()
		return nil
	})
	if !result.IsCancelled {
		t.Error(result)
	}
}

func TestStep_RefusesBadTypesAndOptionsBeforeItsFunctionRuns(t *testing.T) {
	type withCallback struct{ Done func() }
	type withOptionals struct {
		Err  error
		Done func() `json:"-"`
		At   time.Time
	}
	runs := 0
	with := func(options StepOptions) func(context.Context) error {
		return func(ctx context.Context) error {
			_, err := StepWith(ctx, "a", options, func(context.Context) (int, error) { runs++; return 0, nil })
			return err
		}
	}
	for index, body := range []func(context.Context) error{
		typedStep[io.Reader](&runs), typedStep[[]fmt.Stringer](&runs), typedStep[*withCallback](&runs),
		func(ctx context.Context) error { return All(Subtask[chan int](ctx, TaskSpec{})) },
		with(StepOptions{Timeout: -1}), with(StepOptions{Retry: &RetryPolicy{}}),
		with(StepOptions{Retry: &RetryPolicy{MaxAttempts: 2, Multiplier: 0.5}}),
	} {
		if result := tryBody(t, FakeAttempt{}, body); !result.IsPermanent || runs > 0 {
			t.Errorf("%d: got %+v", index, result)
		}
	}
	if result := tryBody(t, FakeAttempt{}, typedStep[withOptionals](&runs)); !result.Succeeded {
		t.Error(result)
	}
}

func typedStep[T any](runs *int) func(context.Context) error {
	return func(ctx context.Context) error {
		_, err := Step(ctx, "a", func(context.Context) (zero T, _ error) { *runs++; return zero, nil })
		return err
	}
}

func TestStepFailedError_NamesTheWrappedType(t *testing.T) {
	result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		return stepError(ctx, "a", func(context.Context) (int, error) {
			return 0, Permanent("reading: %w", &fs.PathError{Err: io.EOF})
		})
	})
	if got := result.Steps["a"].(*StepFailedError).ErrorType; got != "*fs.PathError" {
		t.Error(got)
	}
}

func TestFirst_GivesEachWaitItsResultAndRefusesOneThatIsOver(t *testing.T) {
	result := tryBody(t, FakeAttempt{Waits: map[string]any{"race": Won{"go", 7}}}, func(ctx context.Context) error {
		nap, signal := Sleep(ctx, "nap", time.Hour), Receive[int](ctx, "go")
		winner, err := First(ctx, "race", nap, signal)
		if value, _ := signal.Get(); err != nil || winner != signal || value != 7 || All(nap) != ErrLost {
			t.Error(winner, err)
		}
		_, err = First(ctx, "again", nap)
		return err
	})
	if !result.IsPermanent || !strings.Contains(result.Failure, "make a new one") {
		t.Error(result)
	}
}

func TestWorker_LogsOnlyAFinalFailureAsAnError(t *testing.T) {
	var log strings.Builder
	options, connection, _ := WorkerOptions{Logger: slog.New(slog.NewTextHandler(&log, nil))}.filled()
	worker := newWorkerRun(options, connection, &handlerSet{})
	for _, each := range []struct {
		last *pb.LastAttempt
		how  outcome
		want string
	}{
		{nil, failed{}, "WARN"}, {nil, failed{isPermanent: true}, "ERROR"}, {&pb.LastAttempt{}, failed{}, "ERROR"},
		{&pb.LastAttempt{}, failed{detail: &failureDetail{stepRetry: &pb.StepRetry{}}}, "WARN"},
		{nil, completed{output: make([]byte, defaultMaxMessageBytes)}, "ERROR"},
	} {
		log.Reset()
		worker.ended(&Attempt{run: newRunningAttempt(&pb.Lease{LastAttempt: each.last}, 0, 0), host: worker}, each.how)
		if !strings.Contains(log.String(), "level="+each.want) {
			t.Errorf("want %s, got %s", each.want, log.String())
		}
	}
}

// Many libraries' errors do not wrap the cancellation.
func TestHandler_IsInterruptedByAnyRetryableFailureAfterTheWorkersStop(t *testing.T) {
	for _, fail := range []func() error{
		func() error { return RetryAfter(time.Minute, "query") },
		func() error { panic(io.EOF) },
		func() error { panic(context.Canceled) },
	} {
		result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
			AttemptFrom(ctx).run.requestStop(stopStopped, "")
			return fail()
		})
		if result.Failure != interrupted.message {
			t.Errorf("got %+v", result)
		}
	}
}

// A handler that returns the same error is interrupted, and runs again.
func TestStep_RecordsNoPermanentThatWrapsTheWorkersStop(t *testing.T) {
	result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
		return stepError(ctx, "query", func(inner context.Context) (int, error) {
			AttemptFrom(ctx).run.requestStop(stopStopped, "")
			<-inner.Done()
			return 0, Permanent("query: %w", inner.Err())
		})
	})
	if result.IsPermanent || result.Steps != nil {
		t.Errorf("got %+v", result)
	}
}

func TestStep_ALongLoopOfRefusedCallsIsWarnedOfOnceAndRunsToItsEnd(t *testing.T) {
	for _, test := range []struct {
		rows            uint32
		calls, warnings int
		usesGroup       bool
	}{{5, 10_000, 0, false}, {20_000, 20_000, 0, false}, {0, 50_000, 1, false}, {0, 50_000, 1, true}} {
		t.Run(fmt.Sprint(test), func(t *testing.T) {
			var logged strings.Builder
			server, errs := newScriptedServer(t), make(chan error, test.calls)
			worker, _ := NewWorker(WorkerOptions{
				Endpoint: server.endpoint, Logger: slog.New(slog.NewTextHandler(&logged, nil)),
			})
			Handle(worker, "k", func(ctx context.Context, _ struct{}) (any, error) {
				var group errgroup.Group
				group.SetLimit(8)
				for index := range test.calls {
					call := func() error {
						errs <- stepError(ctx, fmt.Sprint(index), func(context.Context) (int, error) { return 0, io.EOF })
						return nil
					}
					if test.usesGroup {
						group.Go(call)
					} else {
						_ = call()
					}
				}
				return nil, group.Wait()
			})
			_ = worker.Start()
			stream, _ := server.register(t, &pb.Registered{MaxJournalRows: test.rows})
			stream.lease(&pb.Lease{Lease: 1, Kind: "k"})
			message := stream.nextReports()
			stream.receipt(message.Number)
			worker.Stop(within(t))
			if message.Reports[0].GetFail().GetMessage() != "EOF" || len(errs) != test.calls ||
				strings.Count(logged.String(), "keeps calling") != test.warnings {
				t.Fatal(message, len(errs), logged.String())
			}
		})
	}
}

func TestSuspension_EndsTheContextOfAHandlerThatWaitsForItsGoroutine(t *testing.T) {
	result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
		go func() { _, _ = Sleep(ctx, "nap", time.Hour).Get() }()
		<-ctx.Done()
		return ctx.Err()
	})
	if len(result.WaitingFor) != 1 {
		t.Errorf("got %+v", result)
	}
}

func TestSuspension_EndsTheContextOfADeferredCallThatWaitsForIt(t *testing.T) {
	var atFirst, cause error
	result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
		defer func() {
			atFirst = ctx.Err()
			<-ctx.Done()
			cause = context.Cause(ctx)
		}()
		_, err := Sleep(ctx, "nap", time.Hour).Get()
		return err
	})
	if atFirst != nil || !errors.Is(cause, ErrSuspended) || len(result.WaitingFor) != 1 {
		t.Errorf("got %v, %v, %+v", atFirst, cause, result)
	}
}

func TestStep_AnErrorThatWaitsLongForASiblingIsWarnedOf(t *testing.T) {
	for took, want := range map[time.Duration]bool{stallAfter / 2: false, stallAfter * 2: true} {
		hasWarned := true
		inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
			go stepError(ctx, "produce", func(context.Context) (int, error) { <-time.After(took); return 0, nil })
			synctest.Wait()
			err := stepError(ctx, "consume", func(context.Context) (int, error) { return 0, io.EOF })
			AttemptFrom(ctx).run.journal.Load().stallWarning.Do(func() { hasWarned = false })
			return err
		})
		if hasWarned != want {
			t.Errorf("after %s: warned = %t", took, hasWarned)
		}
	}
}

// The consumer's error would cancel the group, but is withheld while the producer runs.
func TestErrgroup_AStepTimeoutFreesAStepThatWaitsForAFailedOne(t *testing.T) {
	result := inBubble(t, FakeAttempt{}, func(ctx context.Context) error {
		group, inner := errgroup.WithContext(ctx)
		group.Go(func() error {
			_, err := StepWith(inner, "produce", StepOptions{Timeout: time.Minute}, func(ctx context.Context) (int, error) {
				<-ctx.Done()
				return 0, ctx.Err()
			})
			return err
		})
		synctest.Wait()
		group.Go(func() error {
			return stepError(inner, "consume", func(context.Context) (int, error) { return 0, io.EOF })
		})
		return group.Wait()
	})
	if result.Failure != "EOF" {
		t.Error(result)
	}
}
