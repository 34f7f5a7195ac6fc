package cronoqtest_test

import (
	"context"
	"errors"
	"testing"

	"github.com/cronoq/cronoq/sdk-go"
	"github.com/cronoq/cronoq/sdk-go/cronoqtest"
)

func TestRunTask_PassesOnTheCodeOfAStepOrSubtask(t *testing.T) {
	handler := func(ctx context.Context, _ struct{}) (int, error) {
		if _, err := cronoq.Step(ctx, "card", func(context.Context) (int, error) { return 1, nil }); err != nil {
			return 0, err
		}
		return cronoq.Subtask[int](ctx, cronoq.TaskSpec{Kind: "ship"}).Get()
	}
	declined := cronoq.WithCode(cronoq.Permanent("no"), "declined", []int{1})
	for _, script := range []cronoqtest.Script{
		{Steps: map[string]any{"card": declined}}, {Subtasks: map[string]any{"ship": declined}},
	} {
		run, err := cronoqtest.RunTask(t.Context(), handler, struct{}{}, script)
		if err != nil || run.Failure.Code != "declined" || string(run.Failure.Details) != "[1]" {
			t.Errorf("the run gave %+v, %v", run, err)
		}
	}
}

// Progress outlasts an attempt that reports none, and the replay after a step does not see it.
func TestRunTask_PassesProgressToLaterAttempts(t *testing.T) {
	resume := func(ctx context.Context, _ struct{}) (done string, err error) {
		attempt := cronoq.AttemptFrom(ctx)
		if last := attempt.LastProgress(); last != nil {
			done = string(last.Data)
		}
		if attempt.Number() == 1 {
			_ = attempt.Progress([]byte("a"), nil)
		}
		if attempt.Number() < 3 {
			return "", cronoq.RetryAfter(0, "again")
		}
		_, err = cronoq.Step(ctx, "rest", func(context.Context) (int, error) {
			return 0, attempt.Progress([]byte("b"), nil)
		})
		return done, err
	}
	if run, err := cronoqtest.RunTask(t.Context(), resume, nil, cronoqtest.Script{}); err != nil || run.Output != "a" {
		t.Errorf("the run gave %+v, %v", run, err)
	}
}

func TestRunTask_ReplayDoesNotReportEarlierProgressAgain(t *testing.T) {
	resume := func(ctx context.Context, _ struct{}) (string, error) {
		attempt := cronoq.AttemptFrom(ctx)
		_ = attempt.Progress([]byte("start"), nil)
		if _, err := cronoq.Step(ctx, "work", func(context.Context) (int, error) {
			return 0, attempt.Progress([]byte("done"), nil)
		}); err != nil {
			return "", err
		}
		if _, err := cronoq.Sleep(ctx, "pause", 1).Get(); err != nil {
			return "", err
		}
		return string(attempt.LastProgress().Data), nil
	}
	if run, err := cronoqtest.RunTask(t.Context(), resume, nil, cronoqtest.Script{}); err != nil || run.Output != "done" {
		t.Errorf("the run gave %+v, %v", run, err)
	}
}

// A scripted end keeps its status when it is given a code and details.
func TestRunTask_PassesOnTheCodeOfAScriptedEnd(t *testing.T) {
	end := cronoq.WithCode(&cronoq.SubtaskFailedError{Status: cronoq.DeadLettered}, "quota", []int{1})
	var seen *cronoq.SubtaskFailedError
	run, err := cronoqtest.RunTask(t.Context(), func(ctx context.Context, _ struct{}) (int, error) {
		_, err := cronoq.Subtask[int](ctx, cronoq.TaskSpec{Kind: "ship"}).Get()
		if errors.As(err, &seen) && seen.Status != cronoq.DeadLettered {
			t.Error(seen)
		}
		return 0, err
	}, nil, cronoqtest.Script{Subtasks: map[string]any{"ship": end}})
	if err != nil || run.Failure.Code != "quota" || string(run.Failure.Details) != "[1]" {
		t.Error(run.Failure, err)
	}
}

// A store that takes only higher tokens accepts the write of a retry.
func TestRunTask_RaisesTheFencingToken(t *testing.T) {
	var tokens []uint64
	_, err := cronoqtest.RunTask(t.Context(), func(ctx context.Context, _ struct{}) (int, error) {
		tokens = append(tokens, cronoq.AttemptFrom(ctx).FencingToken())
		return 0, cronoq.RetryAfter(0, "again")
	}, nil, cronoqtest.Script{MaxAttempts: 2})
	if err != nil || len(tokens) != 2 || tokens[1] <= tokens[0] {
		t.Error(tokens, err)
	}
}
