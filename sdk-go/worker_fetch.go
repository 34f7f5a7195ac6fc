package cronoq

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// The calls that a worker makes beside its stream.

const (
	fetchTimeout   = 30 * time.Second // For one try.
	journalTimeout = 20 * time.Second // For all tries.
)

// fetchPauses lie between tries, about 20 s together.
var fetchPauses = []time.Duration{
	50 * time.Millisecond, 100 * time.Millisecond, 200 * time.Millisecond, 400 * time.Millisecond,
	800 * time.Millisecond, 1600 * time.Millisecond, 3 * time.Second, 5 * time.Second,
	5 * time.Second, 5 * time.Second,
}

func (c *workerConnection) fetchOutput(ctx context.Context, lease, taskID uint64) (*pb.Output, error) {
	what := fmt.Sprintf("the output of task %d", taskID)
	return fetch(ctx, c, what, func(ctx context.Context, client pb.WorkersClient) (*pb.Output, error) {
		return client.GetOutput(ctx, &pb.GetOutputRequest{Lease: lease, TaskId: taskID})
	})
}

func (c *workerConnection) fetchJournal(ctx context.Context, lease uint64) ([]*pb.JournalEntry, error) {
	ctx, cancel := context.WithTimeout(ctx, journalTimeout)
	defer cancel()
	read := func(ctx context.Context, client pb.WorkersClient) (entries []*pb.JournalEntry, err error) {
		stream, err := client.GetJournal(ctx, &pb.GetJournalRequest{Lease: lease})
		for err == nil {
			var part *pb.Journal
			if part, err = stream.Recv(); errors.Is(err, io.EOF) {
				return entries, nil
			}
			entries = append(entries, part.GetEntries()...)
		}
		return nil, err
	}
	return fetch(ctx, c, "the journal", read)
}

// fetch makes a call on the present stream's connection, and waits out a broken one.
func fetch[T any](
	ctx context.Context, c *workerConnection, what string,
	once func(context.Context, pb.WorkersClient) (T, error),
) (T, error) {
	var zero T
	for _, pause := range fetchPauses {
		c.mu.Lock()
		conn, token := c.conn, c.token
		c.mu.Unlock()
		if conn != nil {
			bounded, cancel := context.WithTimeout(withToken(ctx, token), fetchTimeout)
			answer, err := once(bounded, pb.NewWorkersClient(conn))
			cancel()
			if err == nil {
				return answer, nil
			}
			if err = callError(err); !errors.Is(err, ErrUnavailable) || ctx.Err() != nil {
				return zero, err
			}
			c.logger.Debug("cronoq: fetch failed", "what", what, "error", err)
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return zero, context.Cause(ctx)
		}
	}
	return zero, failure(ErrUnavailable, "no server answered for %s", what)
}
