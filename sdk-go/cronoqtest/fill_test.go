package cronoqtest

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
)

// Each wake takes 12 % of the rows or of the bytes, so the fill would go from 0.96 to 1.08.
func TestJournalFill_ShowsAtTheTopBeforeALargeWakeOverflows(t *testing.T) {
	for _, each := range []struct{ sleeps, bytes int }{{600, 0}, {1, 2_013_000}} {
		seen := 0.0
		run, err := runBody(t, Script{}, func(ctx context.Context) (any, error) {
			if seen = cronoq.AttemptFrom(ctx).JournalFill(); seen > 0 {
				return nil, cronoq.Permanent("time to restart")
			}
			for wake := 0; ; wake++ {
				fetch := func(context.Context) ([]byte, error) { return make([]byte, each.bytes), nil }
				if _, err := cronoq.Step(ctx, fmt.Sprint(wake), fetch); err != nil {
					return nil, err
				}
				var sleeps []*cronoq.Wait[struct{}]
				for index := range each.sleeps {
					sleeps = append(sleeps, cronoq.Sleep(ctx, fmt.Sprint(wake, index), time.Hour))
				}
				if err := cronoq.All(sleeps...); err != nil {
					return nil, err
				}
			}
		})
		if err != nil || run.Message != "time to restart" || seen < 0.95 {
			t.Error(each, err, run.Message, seen)
		}
	}
}
