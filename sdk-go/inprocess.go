package cronoq

import (
	"context"
	"slices"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
	"github.com/cronoq/cronoq/sdk-go/internal/inprocess"
)

// Runs attempts for cronoqtest.RunTask.

func init() {
	inprocess.Run = runInProcess
	inprocess.ReadDuration = durationOf
	inprocess.ReadSpec = func(spec *pb.TaskSpec) any { return readSpec(spec) }
}

func runInProcess(ctx context.Context, given inprocess.Attempt) (report *pb.Report, unreached []string) {
	fake := given.Task.(FakeAttempt)
	lease := fake.lease()
	given.Prepare(lease)
	host := drivenHost{&fakeHost{fake: fake, encoding: fake.codec()}, given}
	attempt := &Attempt{run: newRunningAttempt(lease, 0, leaseTTLDefault), host: host}
	j := newJournal(attempt, lease.Entries)
	attempt.run.journal.Store(j)
	found := func(attempt *Attempt) (stepFunc, error) { return given.Handler(attempt.Decode) }
	how := executeAlone(ctx, found, attempt, fake.Interceptors)
	j.mu.Lock()
	defer j.mu.Unlock()
	for key := range j.entries {
		if !j.used[key] {
			unreached = append(unreached, key.name)
		}
	}
	slices.Sort(unreached)
	return withChanges(writeReport(lease.Lease, limitOutput(how, host.journalLimits().maxBytes)), attempt.run), unreached
}

// drivenHost leaves the journal and the feeds to a test driver.
type drivenHost struct {
	*fakeHost
	driver inprocess.Attempt
}

func (h drivenHost) journalLimits() journalLimits {
	limits := h.fakeHost.journalLimits()
	limits.suspendsAfterRecord = h.driver.SuspendsAfterRecord
	return limits
}

func (h drivenHost) stepFunction(name string, given stepFunc) stepFunc {
	return h.driver.Step(name, given)
}

func (h drivenHost) record(_ *runningAttempt, report recorded) {
	h.driver.Record(report.step)
	close(report.durable)
}

func (h drivenHost) tellProgress(run *runningAttempt, progress *pb.Progress) {
	h.driver.Progress(readProgress(progress), run.journal.Load().isReplaying.Load())
	h.fakeHost.tellProgress(run, progress)
}

func (h drivenHost) writeFeed(key feedKey, entry *pb.FeedEntry) { h.driver.Feed(key.kind, entry) }
