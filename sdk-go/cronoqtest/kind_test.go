package cronoqtest_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
	"github.com/cronoq/cronoq/sdk-go/cronoqtest"
)

// A subtask inherits the priority, and has its own timeout.
func TestRunKind_PassesOnPriorityAndTimeout(t *testing.T) {
	whole := cronoq.NewKind[int, string]("whole", cronoq.TaskOptions{Priority: cronoq.High, Timeout: new(time.Hour)})
	part := cronoq.NewKind[int, string]("part", cronoq.TaskOptions{Timeout: new(time.Minute)})
	describe := func(ctx context.Context, _ int) (string, error) {
		attempt := cronoq.AttemptFrom(ctx)
		return fmt.Sprint(attempt.Priority(), attempt.Timeout()), nil
	}
	run, err := cronoqtest.RunKind(t.Context(), whole, func(ctx context.Context, _ int) (string, error) {
		outer, _ := describe(ctx, 0)
		inner, err := part.Subtask(ctx, 0).Get()
		return outer + ", " + inner, err
	}, 0, cronoqtest.WithSubtask(cronoqtest.Script{}, part, describe))
	if err != nil || run.Output != "high 1h0m0s, high 1m0s" {
		t.Error(run.Output, err)
	}
}

// As on a server, a subtask gets its handler's options where it leaves them unset, except the priority.
func TestWithSubtask_AppliesTheDefaultsOfTheKind(t *testing.T) {
	part := cronoq.NewKind[int, int]("part", cronoq.TaskOptions{
		Retry: &cronoq.RetryPolicy{MaxAttempts: 1}, Timeout: new(time.Hour),
		Tags: map[string]string{"a": "b"}, Priority: cronoq.High,
	})
	var last string
	script := cronoqtest.WithSubtask(cronoqtest.Script{}, part, func(ctx context.Context, _ int) (int, error) {
		attempt := cronoq.AttemptFrom(ctx)
		last = fmt.Sprint(attempt.Number(), attempt.Timeout(), attempt.Tags(), attempt.Priority())
		return 0, cronoq.RetryAfter(0, "again")
	})
	for want, spec := range map[string]cronoq.TaskSpec{
		"1 1h0m0s map[a:b] normal": {},
		"2 1h0m0s map[c:d] normal": {Retry: &cronoq.RetryPolicy{MaxAttempts: 2}, Tags: map[string]string{"c": "d"}},
		"3 2h0m0s map[] normal":    {SkipKindDefaults: true, Timeout: new(2 * time.Hour)},
	} {
		spec.Kind, spec.Payload = "part", 1
		_, err := cronoqtest.RunTask(t.Context(), func(ctx context.Context, _ struct{}) (int, error) {
			return cronoq.Subtask[int](ctx, spec).Get()
		}, nil, script)
		if err != nil || last != want {
			t.Errorf("got %q, %v; want %q", last, err, want)
		}
	}
}

// A subtask inherits the trace, but not the key or deadline. The script overrides the kind.
func TestRunKind_PassesOnKeyDeadlineAndTrace(t *testing.T) {
	const day = 24 * time.Hour
	whole := cronoq.NewKind[int, string]("whole", cronoq.TaskOptions{
		Key: "k", DeadlineIn: new(day), TraceContext: map[string]string{"a": "b"},
	})
	part := cronoq.NewKind[int, string]("part", cronoq.TaskOptions{DeadlineIn: new(2 * day)})
	describe := func(ctx context.Context, _ int) (string, error) {
		attempt := cronoq.AttemptFrom(ctx)
		days := int(max(0, time.Until(attempt.Deadline())).Round(day) / day)
		return fmt.Sprint(attempt.Key(), days, attempt.TraceContext()), nil
	}
	at, trace := time.Now().Add(3*day), map[string]string{"c": "d"}
	for want, given := range map[string]struct {
		task    cronoq.FakeAttempt
		subtask cronoq.TaskSpec
	}{
		"k1 map[a:b], 2 map[a:b]": {},
		"k1 map[a:b], 0 map[a:b]": {subtask: cronoq.TaskSpec{SkipKindDefaults: true}},
		"k1 map[a:b], 3 map[c:d]": {subtask: cronoq.TaskSpec{DeadlineAt: at, TraceContext: trace}},
		"m3 map[c:d], 2 map[c:d]": {task: cronoq.FakeAttempt{Key: "m", Deadline: at, TraceContext: trace}},
	} {
		given.subtask.Kind, given.subtask.Payload = "part", 1
		run, err := cronoqtest.RunKind(t.Context(), whole, func(ctx context.Context, _ int) (string, error) {
			outer, _ := describe(ctx, 0)
			inner, err := cronoq.Subtask[string](ctx, given.subtask).Get()
			return outer + ", " + inner, err
		}, 0, cronoqtest.WithSubtask(cronoqtest.Script{Task: given.task}, part, describe))
		if err != nil || run.Output != want {
			t.Errorf("got %q, %v; want %q", run.Output, err, want)
		}
	}
}
