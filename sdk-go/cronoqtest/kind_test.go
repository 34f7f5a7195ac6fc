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
