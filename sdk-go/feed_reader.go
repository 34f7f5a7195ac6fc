package cronoq

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// FeedEntry is what log lines and chunks of live output have in common.
type FeedEntry struct {
	// Attempt is the number of the attempt that wrote it.
	Attempt int
	// Number counts from 1 in each attempt.
	Number uint64
	// At is when it was written, by the worker's clock.
	At time.Time
	// Missed counts the entries just before it that were dropped.
	Missed uint64
}

// Position is where another read can resume, such as "2-17".
func (e FeedEntry) Position() string { return fmt.Sprintf("%d-%d", e.Attempt, e.Number) }

// LogLine is one line of a task's log.
type LogLine struct {
	FeedEntry
	Level slog.Level
	Text  string
}

// Chunk is one piece of a task's live output.
type Chunk[T any] struct {
	FeedEntry
	Value T
	// First means that the output starts over: discard the chunks before this one.
	First bool
}

// FollowOptions say where [Follow] begins.
type FollowOptions struct {
	// After is the position of the last chunk that was read.
	After string
}

// LogOptions say which lines [Client.Logs] reads.
type LogOptions struct {
	// After is the position of the last line that was read.
	After string
	// Follow waits for further lines until the task has ended.
	Follow bool
	// Attempt selects one attempt; 0 is all.
	Attempt int
	// Last skips to the last so many lines; 0 skips none.
	Last int
}

// Follow yields a task's live output until the task has ended, however it did. It continues through
// retries, waits and failovers. After an error, which is the last pair, it ends.
func Follow[T any](
	ctx context.Context, client *Client, task TaskRef, options ...FollowOptions,
) iter.Seq2[Chunk[T], error] {
	wanted := LogOptions{After: cell(options, 0).After, Follow: true}
	return readFeed(ctx, client.caller, task, pb.Feed_FEED_LIVE, wanted,
		func(raw Chunk[*pb.FeedEntry]) (Chunk[T], error) {
			chunk, codec := Chunk[T]{FeedEntry: raw.FeedEntry, First: raw.First}, client.caller.options.Codec
			if err := codec.Decode(raw.Value.GetContent(), raw.Value.GetContentType(), &chunk.Value); err != nil {
				return chunk, payloadError(err)
			}
			return chunk, nil
		})
}

// Logs yields the log lines of a task's attempts. After an error, which is the last pair, it ends.
func (c *Client) Logs(ctx context.Context, task TaskRef, options LogOptions) iter.Seq2[LogLine, error] {
	return readFeed(ctx, c.caller, task, pb.Feed_FEED_LOG, options,
		func(raw Chunk[*pb.FeedEntry]) (LogLine, error) {
			level := cell(slogLevels, int(raw.Value.GetLevel()))
			return LogLine{raw.FeedEntry, level, cleanText(string(raw.Value.GetContent()))}, nil
		})
}

func readFeed[T any](
	ctx context.Context, c *caller, task TaskRef, feed pb.Feed, options LogOptions,
	convert func(Chunk[*pb.FeedEntry]) (T, error),
) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		request := &pb.ReadFeedRequest{Task: writeRef(task), Feed: feed, WaitS: new(0.0)}
		reader := feedReader{caller: c, options: options, request: request}
		if feed == pb.Feed_FEED_LIVE {
			c.poller.followers.Add(1)
			defer c.poller.followers.Add(-1)
		}
		err := reader.seek()
		for err == nil && !reader.isOver {
			var entries []Chunk[*pb.FeedEntry]
			entries, err = reader.next(ctx)
			for _, raw := range entries {
				if item, err := convert(raw); !yield(item, err) || err != nil {
					return
				}
			}
		}
		if err != nil {
			var zero T
			yield(zero, err)
		}
	}
}

type feedReader struct {
	caller  *caller
	options LogOptions
	request *pb.ReadFeedRequest
	last    *pb.FeedPart
	end     *pb.FeedPart // The last entries to read, unless it follows.
	isOver  bool
}

// seek puts the options into the first request.
func (r *feedReader) seek() error {
	left, right, _ := strings.Cut(or(r.options.After, "0-0"), "-")
	attempt, badAttempt := strconv.ParseUint(left, 10, 32)
	number, badNumber := strconv.ParseUint(right, 10, 64)
	if badAttempt != nil || badNumber != nil {
		return invalidField("after", "%.64q is not a position such as 2-17", r.options.After)
	}
	only, badOnly := countOf("attempt", r.options.Attempt)
	last, badLast := countOf("last", r.options.Last)
	r.request.Attempt, r.request.After, r.request.Last = uint32(attempt), number, last
	if r.request.Attempt < only {
		r.request.Attempt, r.request.After = only, 0
	}
	return cmp.Or(badOnly, badLast)
}

func (r *feedReader) next(ctx context.Context) ([]Chunk[*pb.FeedEntry], error) {
	part, err := r.fetch(ctx)
	if err != nil {
		return nil, err
	}
	for _, attempt := range part.GetIncompleteAttempts() {
		if r.options.Attempt == 0 || r.options.Attempt == int(attempt) {
			r.caller.options.Logger.WarnContext(ctx, "cronoq: the end of an attempt's feed may be missing",
				"task", part.GetTaskId(), "attempt", attempt)
		}
	}
	var list pb.FeedEntries
	if err := proto.Unmarshal(part.GetEntries(), &list); err != nil {
		return nil, failure(ErrInternal, "the server sent unreadable entries: %s", err)
	}
	if r.options.Attempt > 0 && int(part.GetAttempt()) > r.options.Attempt {
		r.isOver = true
		return nil, nil
	}
	r.isOver = part.GetEnded() != 0 || (len(list.Entries) == 0 && !r.options.Follow)
	r.last, r.request.Last = part, 0
	if 0 < r.request.Attempt && r.request.Attempt < part.GetAttempt() {
		r.last = nil // Later attempts may be waiting too, and each would cost a polling interval.
	}
	if part.GetTaskId() != 0 { // Keys can be reused.
		r.request.Task = writeRef(ByID(part.GetTaskId()))
	}
	if !r.options.Follow && !r.isOver && r.end.GetCount() == 0 {
		if r.end, err = r.findEnd(ctx); err != nil {
			return nil, err
		}
	}
	entries := make([]Chunk[*pb.FeedEntry], len(list.Entries))
	missed := part.GetMissed()
	for index, entry := range list.Entries {
		if r.isAtEnd() {
			r.isOver = true
			return entries[:index], nil
		}
		number := part.GetFirst() + uint64(index)
		entries[index] = Chunk[*pb.FeedEntry]{
			FeedEntry: FeedEntry{int(part.GetAttempt()), number, instantOf(entry.GetAtUnixNs()), missed},
			Value:     entry,
			First:     !part.GetContinues() && (part.GetAttempt() != r.request.Attempt || r.request.After == 0),
		}
		r.request.Attempt, r.request.After, missed = part.GetAttempt(), number, 0
	}
	return entries, nil
}

// findEnd reads the newest entry. A reader that is slower than the handler never gets an empty part.
func (r *feedReader) findEnd(ctx context.Context) (*pb.FeedPart, error) {
	only, err := countOf("attempt", r.options.Attempt)
	if err != nil {
		return nil, err
	}
	tail := &pb.ReadFeedRequest{Task: r.request.Task, Feed: r.request.Feed, Attempt: only, Last: 1, WaitS: new(0.0)}
	return call(ctx, r.caller, "read feed", r.caller.tasks.ReadFeed, tail, true)
}

func (r *feedReader) isAtEnd() bool {
	if r.end.GetCount() == 0 {
		return false
	}
	last := r.end.GetFirst() + uint64(r.end.GetCount()) - 1
	return cmp.Or(cmp.Compare(r.request.Attempt, r.end.GetAttempt()), cmp.Compare(r.request.After, last)) >= 0
}

// fetch has no deadline but the context's when following.
func (r *feedReader) fetch(ctx context.Context) (*pb.FeedPart, error) {
	c := r.caller
	if !r.options.Follow {
		return call(ctx, c, "read feed", c.tasks.ReadFeed, r.request, true)
	}
	if r.request.GetFeed() == pb.Feed_FEED_LIVE {
		if part := c.poller.next(ctx, c, r.last); part != nil {
			return part, nil
		}
	}
	r.request.WaitS = new(c.options.MaxWait.Seconds())
	const doublingBelow = 5 * time.Minute
	timeout := c.options.MaxWait + sliceRoom
	for series := c.newDelays(); ; {
		slice, cancel := context.WithTimeout(ctx, timeout)
		part, err := call(slice, c, "read feed", c.tasks.ReadFeed, r.request, true)
		cancel()
		// Parts that share a slow link would time out together again.
		if errors.Is(err, ErrDeadline) && timeout < doublingBelow {
			timeout *= 2
		}
		isTransient := errors.Is(err, ErrUnavailable) || errors.Is(err, ErrDeadline) || errors.Is(err, ErrTooManyRequests)
		switch {
		case !isTransient:
			return part, err
		case c.pause(ctx, series.next(err)):
		case c.isClosed():
			return nil, failure(ErrClosed, "the client is closed")
		case errors.Is(ctx.Err(), context.Canceled):
			return nil, outOfTime(ctx, "read feed", nil)
		default:
			return nil, err // At a deadline, calls report what stood in the way.
		}
	}
}
