package cronoq

import (
	"context"
	"errors"
	"runtime"
	"testing"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
	"github.com/cronoq/cronoq/sdk-go/internal/inprocess"
)

func failAtLastAttempt(t *testing.T, last *pb.LastAttempt, body stepFunc) *pb.Fail {
	report, _ := runInProcess(within(t), inprocess.Attempt{
		Task: FakeAttempt{}, Prepare: func(lease *pb.Lease) { lease.LastAttempt = last },
		Record: func(*pb.StepRecord) {}, Feed: func(pb.Feed, *pb.FeedEntry) {},
		Step:    func(_ string, given stepFunc) stepFunc { return given },
		Handler: func(func(any) error) (stepFunc, error) { return body, nil },
	})
	return report.GetFail()
}

func failOwnTry(ctx context.Context) error {
	options := StepOptions{Retry: &RetryPolicy{MaxAttempts: 5}}
	_, err := StepWith(ctx, "own", options, func(context.Context) (int, error) { return 0, errors.New("busy") })
	return err
}

// Otherwise the sibling's later success would move the place, and renew the budget.
func TestPlace_IsTheStepThatCostsTheTaskAnAttempt(t *testing.T) {
	isLast := false
	fail := failAtLastAttempt(t, &pb.LastAttempt{Renewable: true, Place: "step:plain"}, func(ctx context.Context) (any, error) {
		attempt := AttemptFrom(ctx)
		_ = stepError(ctx, "progress", func(context.Context) (int, error) { return 0, nil })
		return nil, stepError(ctx, "plain", func(inner context.Context) (int, error) {
			go failOwnTry(ctx)
			for attempt.journal().decide(nil) == nil {
				runtime.Gosched()
			}
			isLast = attempt.IsLast(inner)
			return 0, errors.New("down")
		})
	})
	if fail.GetPlace() != "step:plain" || fail.GetStepRetry() != nil || !isLast {
		t.Fatal(fail, isLast)
	}
}

func TestIsLast_IsFalseAfterATryThatWillBeRetried(t *testing.T) {
	for _, last := range []*pb.LastAttempt{{}, {Renewable: true}} {
		isLast := true
		fail := failAtLastAttempt(t, last, func(ctx context.Context) (any, error) {
			err := failOwnTry(ctx)
			isLast = AttemptFrom(ctx).IsLast(ctx)
			return nil, err
		})
		if fail.GetPlace() != "step:own" || fail.GetStepRetry() == nil || isLast {
			t.Error(fail, isLast)
		}
	}
}
