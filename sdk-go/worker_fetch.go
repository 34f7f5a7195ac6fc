package cronoq

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"sync"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// The calls that a worker makes beside its stream.

const (
	fetchTimeout      = 30 * time.Second // For one try at an output.
	journalTimeout    = 20 * time.Second // For all tries.
	journalTimeoutMax = 320 * time.Second
	journalsPerCall   = 100
	outputsAtOnce     = 16 // More could share a slow link until all of them time out.
)

// fetchPauses lie between tries, about 20 s together.
var fetchPauses = []time.Duration{
	50 * time.Millisecond, 100 * time.Millisecond, 200 * time.Millisecond, 400 * time.Millisecond,
	800 * time.Millisecond, 1600 * time.Millisecond, 3 * time.Second, 5 * time.Second,
	5 * time.Second, 5 * time.Second,
}

// pausesFor repeats the last pause until they outlast the lease, and so any outage that it survives.
func pausesFor(ttl time.Duration) iter.Seq[time.Duration] {
	return func(yield func(time.Duration) bool) {
		var pause, waited time.Duration
		// No try follows the final pause.
		for try := 0; try < len(fetchPauses) || waited-pause < ttl; try++ {
			pause = fetchPauses[min(try, len(fetchPauses)-1)]
			waited += pause
			if !yield(pause) {
				return
			}
		}
	}
}

func (c *workerConnection) fetchOutput(ctx context.Context, run *runningAttempt, taskID uint64) (*pb.Output, error) {
	what := fmt.Sprintf("the output of task %d", taskID)
	return fetch(ctx, c, what, fetchTimeout, run.ttl, c.outputTurns, func(ctx context.Context, client pb.WorkersClient) (*pb.Output, error) {
		return client.GetOutput(ctx, &pb.GetOutputRequest{Lease: run.message.GetLease(), TaskId: taskID})
	})
}

// journals are entries by lease.
type journals = map[uint64][]*pb.JournalEntry

// journalBatch lets leases that arrived together share one call, which the first to start makes.
type journalBatch struct {
	leases []uint64
	once   sync.Once
	done   chan struct{}
	found  journals
}

func batchJournals(runs []*runningAttempt) {
	var filling *journalBatch
	for _, run := range runs {
		if run.message.GetJournal() == 0 || len(run.message.GetEntries()) > 0 {
			continue
		}
		if filling == nil || len(filling.leases) == journalsPerCall {
			filling = &journalBatch{done: make(chan struct{})}
		}
		filling.leases, run.journalBatch = append(filling.leases, run.message.GetLease()), filling
	}
}

// fetchJournal is WP-50. A journal that its batch lacks is fetched alone.
func (c *workerConnection) fetchJournal(run *runningAttempt) ([]*pb.JournalEntry, error) {
	if entries := run.message.GetEntries(); len(entries) > 0 {
		return entries, nil
	}
	longer := c.longerJournalTimeout.Load()
	timeout := max(journalTimeout, time.Duration(longer))
	endsAt := time.Now().Add(timeout)
	ctx, cancel := context.WithDeadline(run.ctx, endsAt)
	defer cancel()
	lease, shared, isFirst := run.message.GetLease(), run.journalBatch, false
	run.journalBatch = nil
	if len(shared.leases) > 1 {
		if shared.once.Do(func() { isFirst = true }); isFirst {
			shared.found, _ = c.fetchJournals(ctx, shared.leases...)
			close(shared.done)
		}
		select {
		case <-shared.done:
			if entries, isFound := shared.found[lease]; isFound {
				return entries, nil
			}
		case <-ctx.Done():
		}
	}
	found, err := c.fetchJournals(ctx, lease)
	if err != nil && !time.Now().Before(endsAt) { // On a slow link, all would time out together again.
		c.longerJournalTimeout.CompareAndSwap(longer, int64(min(2*timeout, journalTimeoutMax)))
	}
	return found[lease], err
}

func (c *workerConnection) fetchJournals(ctx context.Context, leases ...uint64) (journals, error) {
	request := &pb.GetJournalRequest{Lease: leases[0], OtherLeases: leases[1:]}
	return fetch(ctx, c, "the journal", journalTimeoutMax, 0, nil, func(ctx context.Context, client pb.WorkersClient) (journals, error) {
		found := journals{}
		stream, err := client.GetJournal(ctx, request)
		for err == nil {
			var part *pb.Journal
			if part, err = stream.Recv(); errors.Is(err, io.EOF) {
				return found, nil
			}
			found[request.Lease] = append(found[request.Lease], part.GetEntries()...)
			for _, other := range part.GetOthers() {
				found[other.GetLease()] = other.GetEntries()
			}
		}
		return nil, err
	})
}

// fetch makes a call on the present stream's connection, and waits out a broken one.
func fetch[T any](
	ctx context.Context, c *workerConnection, what string, tryTimeout, ttl time.Duration, turns chan struct{},
	once func(context.Context, pb.WorkersClient) (T, error),
) (T, error) {
	var zero T
	for pause := range pausesFor(ttl) {
		endTurn := takeTurn(ctx, turns)
		c.mu.Lock()
		conn, token := c.conn, c.token
		c.mu.Unlock()
		if conn == nil {
			endTurn()
		} else {
			bounded, cancel := context.WithTimeout(withToken(ctx, token), tryTimeout)
			answer, err := once(bounded, pb.NewWorkersClient(conn))
			cancel()
			endTurn()
			if err == nil {
				return answer, nil
			}
			if errors.Is(ctx.Err(), context.Canceled) {
				return zero, outOfTime(ctx, "fetch "+what, nil)
			}
			if err = callError(err); !errors.Is(err, ErrUnavailable) || ctx.Err() != nil {
				return zero, err
			}
			c.logger.Debug("cronoq: fetch failed", "what", what, "error", err)
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			if errors.Is(ctx.Err(), context.Canceled) {
				return zero, outOfTime(ctx, "fetch "+what, nil)
			}
			return zero, context.Cause(ctx)
		}
	}
	return zero, failure(ErrUnavailable, "no server answered for %s", what)
}

// takeTurn waits for room in turns, if there are any. A try whose context has ended needs none.
func takeTurn(ctx context.Context, turns chan struct{}) (end func()) {
	if turns != nil {
		select {
		case turns <- struct{}{}:
			return func() { <-turns }
		case <-ctx.Done():
		}
	}
	return func() {}
}
