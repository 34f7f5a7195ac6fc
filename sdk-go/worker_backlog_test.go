package cronoq

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// prefetcher is a worker of one slot without a network, in a bubble with a fake clock. Its events are
// starts of handlers, calls of OnAbort, and reports, which the test takes apart from each other.
type prefetcher struct {
	*workerRun
	t       *testing.T
	sent    *queue[*pb.WorkerMessage]
	events  *queue[string]
	proceed chan struct{}
	log     strings.Builder
}

func withPrefetcher(t *testing.T, granted uint32, scenario func(*prefetcher)) {
	synctest.Test(t, func(t *testing.T) {
		p := &prefetcher{t: t, sent: newQueue[*pb.WorkerMessage](), events: newQueue[string](), proceed: make(chan struct{})}
		worker, err := NewWorker(WorkerOptions{
			Prefetch: 8, Logger: slog.New(slog.NewTextHandler(&p.log, nil)),
			OnAbort: func(attempt *Attempt, _ string) { p.events.put(fmt.Sprint("abort ", attempt.TaskID()-100)) },
		})
		if err != nil {
			t.Fatal(err)
		}
		Handle(worker, "k", func(ctx context.Context, _ struct{}) (int, error) {
			p.events.put(fmt.Sprint("start ", AttemptFrom(ctx).TaskID()-100))
			<-p.proceed
			return 0, nil
		})
		p.workerRun = newWorkerRun(worker.options, worker.connection, worker.handlers)
		p.connection.slow = time.NewTimer(time.Hour)
		p.connection.isOver, p.connection.isEnded = true, true // A stop has no stream to close.
		go p.reportEnds()
		go p.callHooks()
		defer func() {
			close(p.proceed)
			p.stop(context.Background(), time.Minute)
		}()
		p.register(granted)
		scenario(p)
	})
}

func (p *prefetcher) register(granted uint32, adopted ...uint64) {
	if asked := p.session.opening(monotonic()).GetRegister().GetPrefetch(); asked != 8 {
		p.t.Errorf("asks for %d", asked)
	}
	answer := &pb.Registered{ProtocolVersion: protocolVersion, Prefetch: granted, Adopted: adopted}
	p.connection.accepted(answer, p.sent, "server")
}

func (p *prefetcher) finish() { p.proceed <- struct{}{} }

// expect compares what has happened since its last call: the events, and then the reports.
func (p *prefetcher) expect(want string) {
	p.t.Helper()
	synctest.Wait()
	got := p.events.rest()
	for _, message := range p.sent.rest() {
		for _, report := range message.GetReports().GetReports() {
			got = append(got, describeReport(report))
		}
		p.connection.take(receiptOf(message.GetReports().GetNumber(), 0))
	}
	if text := strings.Join(got, ", "); text != want {
		p.t.Errorf("got %q, want %q", text, want)
	}
}

func describeReport(report *pb.Report) string {
	switch {
	case report.GetComplete() != nil:
		return fmt.Sprint("complete ", report.GetComplete().GetLease())
	case report.GetCancelled() != nil:
		return fmt.Sprint("cancelled ", report.GetCancelled().GetLease())
	case report.GetNack().GetUnstarted():
		return fmt.Sprint("unstarted ", report.GetNack().GetLease())
	}
	return report.String()
}

func TestPrefetch_StartsLeasesInOrderWithinTheSlots(t *testing.T) {
	withPrefetcher(t, 8, func(p *prefetcher) {
		p.connection.take(leaseOf(1, 2))
		p.connection.take(leaseOf(3))
		p.expect("start 1")
		p.finish()
		p.expect("start 2, complete 1")
		p.finish()
		p.expect("start 3, complete 2")
	})
}

func TestPrefetch_GivesLeasesBackWhenTheOldestHasWaitedForASecond(t *testing.T) {
	withPrefetcher(t, 8, func(p *prefetcher) {
		p.connection.take(leaseOf(1, 2))
		time.Sleep(600 * time.Millisecond)
		p.connection.take(leaseOf(3, 4))
		p.finish()
		time.Sleep(999 * time.Millisecond)
		p.connection.take(leaseOf(5))
		p.expect("start 1, start 2, complete 1")
		time.Sleep(time.Millisecond)
		p.expect("unstarted 3, unstarted 4, unstarted 5")
		p.finish()
		p.expect("complete 2")
	})
}

func TestPrefetch_StartsNoLeaseWhoseTimerIsLate(t *testing.T) {
	withPrefetcher(t, 8, func(p *prefetcher) {
		p.connection.take(leaseOf(1, 2))
		p.giveBackTimer.Stop()
		time.Sleep(time.Second)
		p.finish()
		p.expect("start 1, complete 1, unstarted 2")
	})
}

func TestPrefetch_DropsAnAbortedLeaseWithoutItsHandler(t *testing.T) {
	withPrefetcher(t, 8, func(p *prefetcher) {
		p.connection.take(leaseOf(1, 2, 3))
		p.connection.take(&pb.ServerMessage{Message: &pb.ServerMessage_Abort{Abort: &pb.Abort{Lease: 2}}})
		p.expect("start 1, cancelled 2")
		p.finish()
		p.expect("start 3, complete 1")
	})
}

func TestStop_KeepsTheGraceIfItsContextEndsWithTheDrain(t *testing.T) {
	withPrefetcher(t, 8, func(p *prefetcher) {
		p.connection.take(leaseOf(1))
		p.expect("start 1")
		ctx, cancel := context.WithTimeout(context.Background(), time.Second+time.Millisecond)
		defer cancel()
		go p.stop(ctx, time.Second)
		time.Sleep(time.Second + stopGrace/2) // On the bubble's clock.
		p.expect("abort 1")
		p.finish()
		<-p.stopped
		if got := fmt.Sprint(p.report.Finished, p.report.StillRunning); got != "[101] []" {
			t.Errorf("got %s", got)
		}
	})
}

func TestStop_KeepsTheGraceIfRepeated(t *testing.T) {
	withPrefetcher(t, 8, func(p *prefetcher) {
		p.connection.take(leaseOf(1))
		p.expect("start 1")
		go p.stop(context.Background(), 0)
		p.expect("abort 1")
		go p.stop(context.Background(), 0)
		p.expect("")
		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()
		signals := make(chan os.Signal)
		go p.drainAtSignals(ctx, signals, 0)
		signals <- os.Interrupt
		p.expect("")
		p.finish()
		<-p.stopped
		if got := fmt.Sprint(p.report.Finished, p.report.StillRunning); got != "[101] []" {
			t.Errorf("got %s", got)
		}
	})
}

func TestPrefetch_GivesEverythingBackAtADrain(t *testing.T) {
	withPrefetcher(t, 8, func(p *prefetcher) {
		p.connection.take(leaseOf(1, 2, 3))
		p.shorten(time.Minute)
		p.expect("start 1, unstarted 2, unstarted 3")
		p.connection.take(leaseOf(4))
		p.expect("unstarted 4")
		p.finish()
		<-p.stopped
		if got := fmt.Sprint(p.report.Finished, p.report.Returned); got != "[101] [102 103 104]" {
			p.t.Error(got)
		}
	})
}

func TestPrefetch_KeepsAdoptedLeasesAndTheTimeThatTheyWaited(t *testing.T) {
	withPrefetcher(t, 8, func(p *prefetcher) {
		p.connection.take(leaseOf(1, 2, 3, 4))
		p.session.broken()
		time.Sleep(900 * time.Millisecond)
		p.register(8, 1, 3, 4)
		p.finish()
		p.expect("start 1, start 3, complete 1")
		time.Sleep(100 * time.Millisecond)
		p.expect("unstarted 4")
	})
}

func TestPrefetch_WarnsOnceOfAServerWithoutIt(t *testing.T) {
	withPrefetcher(t, 0, func(p *prefetcher) {
		p.session.broken()
		p.register(0)
		p.connection.take(leaseOf(1, 2))
		time.Sleep(2 * time.Second)
		p.finish()
		p.expect("start 1, start 2, complete 1")
		if log := p.log.String(); strings.Count(log, "does not prefetch") != 1 {
			p.t.Error(log)
		}
	})
}
