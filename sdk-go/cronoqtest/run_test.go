package cronoqtest

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
)

func runBody(t *testing.T, script Script, body func(context.Context) (any, error)) (Run[any], error) {
	t.Helper()
	return RunTask(t.Context(), func(ctx context.Context, _ struct{}) (any, error) { return body(ctx) }, nil, script)
}

func expect(t *testing.T, err error, want string, got ...any) {
	t.Helper()
	if text := strings.TrimSpace(fmt.Sprintln(got...)); err != nil || text != want {
		t.Errorf("got %s, %v; want %s", text, err, want)
	}
}

func expectError(t *testing.T, err error, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if err == nil || !strings.Contains(err.Error(), part) {
			t.Errorf("got %v; want %s", err, part)
		}
	}
}

func one(context.Context) (int, error) { return 1, nil }

func TestRunTask_ReplaysAfterEveryStep(t *testing.T) {
	run, err := runBody(t, Script{}, func(ctx context.Context) (any, error) {
		attempt, leaked := cronoq.AttemptFrom(ctx), 0
		attempt.Log("before")
		_, _ = cronoq.Step(ctx, "a", func(context.Context) (int, error) { leaked = 7; return 1, nil })
		attempt.Log("between")
		_, _ = cronoq.Step(ctx, "b", one)
		return fmt.Sprint(leaked, attempt.Number()), attempt.Emit("after")
	})
	expect(t, err, "0 1 [a b] [before between] 1", run.Output, run.Steps, run.Lines, len(run.Chunks))
}

func TestRunTask_ReportsNamesThatChangeOnReplay(t *testing.T) {
	replays := 0
	_, err := runBody(t, Script{}, func(ctx context.Context) (any, error) {
		replays++
		return cronoq.Step(ctx, fmt.Sprint("charge-", replays), one)
	})
	expectError(t, err, "did not reach", "charge-1")
}

func TestRunTask_ReportsFaultsOfTheScript(t *testing.T) {
	waits := func(ctx context.Context) (any, error) { return cronoq.Receive[int](ctx, "approval").Get() }
	run, err := runBody(t, Script{
		Steps: map[string]any{"chrage": 1}, Signals: map[string][]any{"aproval": {1}},
		Subtasks: map[string]any{"shp": 1}, CancelAt: "nap",
	}, waits)
	expectError(t, err, `no further signal "approval"`, "chrage", "aproval", "shp", "nap")
	expect(t, nil, "blocked", run.Status)
	_, err = runBody(t, Script{Steps: map[string]any{"a": func() int { return 1 }}}, waits)
	expectError(t, err, `step "a" needs`)
}

func TestRunTask_DecidesAFirstByTime(t *testing.T) {
	race := func(ctx context.Context) (any, error) {
		winner, err := cronoq.First(ctx, "race", cronoq.Subtask[int](ctx, cronoq.TaskSpec{Kind: "quote"}),
			cronoq.Receive[int](ctx, "stop"), cronoq.Sleep(ctx, "late", 72*time.Hour))
		if err != nil {
			return nil, err
		}
		return winner.Name(), nil
	}
	for want, script := range map[string]Script{
		"late 72h0m0s [quote]": {Signals: map[string][]any{"stop": {After(73*time.Hour, 1)}}},
		"stop 0s []":           {Signals: map[string][]any{"stop": {1}}, Subtasks: map[string]any{"quote": 1}},
		"quote 1h0m0s [quote]": {
			Signals: map[string][]any{"stop": {After(2*time.Hour, 1)}}, Subtasks: map[string]any{"quote": After(time.Hour, 1)},
		},
	} {
		run, err := runBody(t, script, race)
		expect(t, err, want, run.Output, run.Elapsed, run.Subtasks)
	}
}

func TestRunTask_RunsScriptedSubtasks(t *testing.T) {
	script := Script{Subtasks: map[string]any{
		"square": func(_ context.Context, number int) (int, error) { return number * number, nil },
		"part-3": errors.New("sunk"),
	}}
	run, err := runBody(t, script, func(ctx context.Context) (any, error) {
		var parts []*cronoq.Wait[int]
		for _, number := range []int{2, 3} {
			spec := cronoq.TaskSpec{Kind: "square", Payload: number}
			parts = append(parts, cronoq.Subtask[int](ctx, spec).Named(fmt.Sprint("part-", number)))
		}
		if err := cronoq.AllSettled(parts...); err != nil {
			return nil, err
		}
		square, _ := parts[0].Get()
		_, err := parts[1].Get()
		return fmt.Sprint(square, " ", err), nil
	})
	expect(t, err, "4 subtask 3 dead_lettered: sunk", run.Output)
}

func TestRunTask_CountsTriesAndAttemptsAsTheServerDoes(t *testing.T) {
	busy := errors.New("busy")
	run, err := runBody(t, Script{MaxAttempts: 1, Steps: map[string]any{"card": busy}}, func(ctx context.Context) (any, error) {
		_, err := cronoq.StepWith(ctx, "card", cronoq.StepOptions{Retry: &cronoq.RetryPolicy{MaxAttempts: 3}}, one)
		if !errors.As(err, new(*cronoq.StepFailedError)) {
			return nil, err
		}
		return cronoq.Step(ctx, "invoice", one)
	})
	expect(t, err, "succeeded [card card card invoice]", run.Status, run.Steps)

	var wasLast []bool
	tries := map[string]int{}
	run, err = runBody(t, Script{MaxAttempts: 2}, func(ctx context.Context) (any, error) {
		for _, name := range []string{"a", "b", "broken"} {
			if _, err := cronoq.Step(ctx, name, func(ctx context.Context) (int, error) {
				if tries[name]++; tries[name] == 1 || name == "broken" {
					wasLast = append(wasLast, cronoq.AttemptFrom(ctx).IsLast(ctx))
					return 0, busy
				}
				return 1, nil
			}); err != nil {
				return nil, err
			}
		}
		return nil, nil
	})
	expect(t, err, "dead_lettered [a a b b broken broken] [false false false true]", run.Status, run.Steps, wasLast)
}

func TestRunTask_ListsCompensationsUnlessTheTaskSucceeds(t *testing.T) {
	book := func(ctx context.Context) (any, error) {
		for _, name := range []string{"seat", "room"} {
			if err := cronoq.Compensate(ctx, name, cronoq.TaskSpec{Kind: "release", Payload: name}); err != nil {
				return nil, err
			}
		}
		return cronoq.Sleep(ctx, "nap", time.Hour).Get()
	}
	run, err := runBody(t, Script{}, book)
	expect(t, err, "succeeded []", run.Status, run.Compensations)
	run, err = runBody(t, Script{CancelAt: "nap"}, book)
	var payload string
	err = errors.Join(err, run.Compensations[0].Payload.Decode(&payload))
	expect(t, err, "cancelled [room seat] room", run.Status, run.Compensations, payload)
}

func TestRunTask_RestartsWithUnreadSignalsAndNewKeys(t *testing.T) {
	keys := map[string]bool{}
	add := func(ctx context.Context, sum int) (int, error) {
		keys[cronoq.AttemptFrom(ctx).IdempotencyKey("a")] = true
		more, err := cronoq.Receive[int](ctx, "add").Get()
		if err != nil {
			return 0, err
		}
		return 0, cronoq.Restart(ctx, sum+more)
	}
	run, err := RunTask(t.Context(), add, 10, Script{Signals: map[string][]any{"add": {1, 2, 3}}, Restarts: 3})
	expect(t, err, "ready 16 3", run.Status, string(run.Restarts[2].Content), len(keys))
	_, err = runBody(t, Script{}, func(ctx context.Context) (any, error) { return nil, cronoq.Restart(ctx, nil) })
	expectError(t, err, "Script.Restarts")
}

// A handler may ignore its payload, or unwrap the spec itself.
func TestRunKind_WarnsOnceOfARestartWithItsOwnSpec(t *testing.T) {
	var logged strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&logged)
	type account struct{ Payload *account }
	kind := cronoq.NewKind[account, int](cronoq.NewKey())
	spec := kind.Spec(account{})
	for _, next := range []any{spec, &spec} {
		restart := func(ctx context.Context, given account) (int, error) {
			if given.Payload != nil {
				return 0, nil
			}
			return 0, cronoq.Restart(ctx, next)
		}
		run, err := RunKind(t.Context(), kind, restart, account{}, Script{})
		expect(t, err, "succeeded 1 1", run.Status, len(run.Restarts), strings.Count(logged.String(), kind.Name()))
	}
}

func TestRunTask_EnforcesTheServersLimits(t *testing.T) {
	steps := func(count, size int) func(context.Context) (any, error) {
		return func(ctx context.Context) (any, error) {
			for index := range count {
				large := func(context.Context) ([]byte, error) { return make([]byte, size), nil }
				if _, err := cronoq.Step(ctx, fmt.Sprint(index), large); err != nil {
					return nil, err
				}
			}
			return nil, nil
		}
	}
	for want, body := range map[string]func(context.Context) (any, error){
		"max_journal_rows":  steps(maxJournalRows+1, 0),
		"max_journal_bytes": steps(6, 3<<20),
		"output too large":  func(context.Context) (any, error) { return make([]byte, 4<<20), nil },
		"a year":            func(ctx context.Context) (any, error) { return cronoq.Sleep(ctx, "a", 2*maxLimit).Get() },
		"no key": func(ctx context.Context) (any, error) {
			return nil, cronoq.Compensate(ctx, "a", cronoq.TaskSpec{Key: "k"})
		},
		"max_waits": func(ctx context.Context) (any, error) {
			var naps []cronoq.AnyWait
			for index := range maxWaits + 1 {
				naps = append(naps, cronoq.Sleep(ctx, fmt.Sprint(index), 0))
			}
			return nil, cronoq.All(naps...)
		},
	} {
		run, err := runBody(t, Script{}, body)
		if err != nil || run.Status != cronoq.Failed || !strings.Contains(run.Message, want) {
			t.Errorf("%s: got %s, %q, %v", want, run.Status, run.Message, err)
		}
	}
}

// A replay in between would leave it waiting forever.
func TestARunningStepMayWaitForALaterStepOfAnotherBranch(t *testing.T) {
	t.Parallel()
	run, err := runBody(t, Script{}, func(ctx context.Context) (any, error) {
		step := func(name string, work func()) error {
			_, err := cronoq.Step(ctx, name, func(context.Context) (int, error) { work(); return 0, nil })
			return err
		}
		began, gate, ended := make(chan struct{}, 2), make(chan struct{}), make(chan error, 1)
		go func() {
			ended <- step("waits", func() { began <- struct{}{}; <-gate })
			began <- struct{}{}
		}()
		<-began
		return nil, errors.Join(step("first", func() {}), step("opens", func() { close(gate) }), <-ended)
	})
	expect(t, err, "true", run.Status == cronoq.Succeeded)
}

// A goroutine that waits for a mutex keeps the bubble's clock from advancing.
func TestRunTask_EndsUnderSynctestWhileAStepWaitsForAMutex(t *testing.T) {
	for _, failure := range []error{nil, cronoq.Permanent("declined")} {
		synctest.Test(t, func(t *testing.T) {
			run, err := runBody(t, Script{}, func(ctx context.Context) (any, error) {
				var shared sync.Mutex
				var branches sync.WaitGroup
				began := make(chan struct{})
				shared.Lock()
				branches.Go(func() {
					defer shared.Unlock()
					_, _ = cronoq.Step(ctx, "holds", func(context.Context) (int, error) { <-began; return 0, failure })
				})
				await := func(context.Context) (int, error) { close(began); shared.Lock(); shared.Unlock(); return 0, nil }
				if failure == nil {
					_, _ = cronoq.Step(ctx, "waits", await)
				} else { // A failure is withheld until no step runs.
					_, _ = await(ctx)
				}
				branches.Wait()
				return nil, nil
			})
			expect(t, err, "true", run.Status == cronoq.Succeeded)
		})
	}
}

// A scripted error comes at once, possibly before another goroutine has begun its step.
func TestAScriptedStepThatASiblingsFailureCutsOffCountsAsUsed(t *testing.T) {
	script := Script{Steps: map[string]any{"a": errors.New("down"), "b": 1}}
	run, err := runBody(t, script, func(ctx context.Context) (any, error) {
		step := func(name string) error {
			_, err := cronoq.Step(ctx, name, func(context.Context) (int, error) { return 0, nil })
			return err
		}
		ended := make(chan error)
		go func() { ended <- errors.Join(step("a"), step("b")) }()
		return nil, <-ended
	})
	expect(t, err, "true", run.Status == cronoq.DeadLettered)
}
