package cronoq

import (
	"context"
	"errors"
	"runtime"
	"testing"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
	"github.com/cronoq/cronoq/sdk-go/internal/inprocess"
)

// Otherwise a step could rely on a variable that an earlier step has set.
func TestDriver_ReplaysABranchBetweenItsStepsWhileAnotherRuns(t *testing.T) {
	hasGoneOn := make(chan struct{})
	body := func(ctx context.Context) (any, error) {
		j, began := AttemptFrom(ctx).journal(), make(chan struct{})
		isAwaited := func() bool { j.mu.Lock(); defer j.mu.Unlock(); return j.replay.ready != nil }
		go stepError(ctx, "slow", func(context.Context) (int, error) {
			for close(began); !isAwaited(); runtime.Gosched() {
				select {
				case <-hasGoneOn:
					return 0, errors.New("no replay has waited")
				default:
				}
			}
			return 0, nil
		})
		<-began
		err := stepError(ctx, "write", func(context.Context) (int, error) { return 0, nil })
		t.Error("the branch went on")
		close(hasGoneOn)
		return nil, err
	}
	report, _ := runInProcess(within(t), inprocess.Attempt{
		Task: FakeAttempt{}, SuspendsAfterRecord: true,
		Prepare: func(*pb.Lease) {}, Record: func(*pb.StepRecord) {}, Feed: func(pb.Feed, *pb.FeedEntry) {},
		Step:    func(_ string, given stepFunc) stepFunc { return given },
		Handler: func(func(any) error) (stepFunc, error) { return body, nil },
	})
	if report.GetSuspend() == nil {
		t.Error(report)
	}
}
