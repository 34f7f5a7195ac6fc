package cronoq

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

const (
	pollFollowersMin = 8
	pollPartBytesMax = 16 << 10
	pollPositionsMax = 1000
	pollEvery        = 50 * time.Millisecond
	pollTimeout      = 15 * time.Second
)

// feedPoller lets many followers of live output share PollLive calls. Polling only continues or
// ends an output. Whatever else happens, a failed call included, is left to ReadFeed.
type feedPoller struct {
	followers atomic.Int64

	mu        sync.Mutex
	waiting   []*polledPosition
	isRunning bool
}

type polledPosition struct {
	taskID, after uint64
	attempt       uint32
	part          chan *pb.FeedPart
}

// next returns the part that directly follows last; nil means to use ReadFeed.
func (p *feedPoller) next(ctx context.Context, c *caller, last *pb.FeedPart) *pb.FeedPart {
	size := len(last.GetEntries())
	if p.followers.Load() < pollFollowersMin || size == 0 || size > pollPartBytesMax || c.credentialOf(ctx) != "" {
		return nil
	}
	position := &polledPosition{
		taskID: last.GetTaskId(), attempt: last.GetAttempt(),
		after: last.GetFirst() + uint64(last.GetCount()) - 1, part: make(chan *pb.FeedPart, 1),
	}
	p.mu.Lock()
	p.waiting = append(p.waiting, position)
	if !p.isRunning {
		p.isRunning = true
		c.spawn(func() { p.run(c) })
	}
	p.mu.Unlock()
	select {
	case part := <-position.part:
		return part
	case <-ctx.Done():
	case <-c.life.Done():
	}
	return nil
}

func (p *feedPoller) run(c *caller) {
	var unanswered []*polledPosition
	for c.pause(c.life, pollEvery) {
		p.mu.Lock()
		// The unanswered go first, because a full answer leaves out the last positions.
		waiting := slices.Concat(unanswered, p.waiting)
		unanswered, p.waiting, p.isRunning = nil, nil, len(waiting) > 0
		p.mu.Unlock()
		if len(waiting) == 0 {
			return
		}
		for some := range slices.Chunk(waiting, pollPositionsMax) {
			unanswered = append(unanswered, pollLive(c, some)...)
		}
	}
}

// pollLive makes one call and returns the positions that have nothing new.
func pollLive(c *caller, waiting []*polledPosition) (unanswered []*polledPosition) {
	request := &pb.PollLiveRequest{}
	for _, position := range waiting {
		request.TaskIds = append(request.TaskIds, position.taskID)
		request.Attempts = append(request.Attempts, position.attempt)
		request.Afters = append(request.Afters, position.after)
	}
	ctx, cancel := context.WithTimeout(c.life, pollTimeout)
	defer cancel()
	answer, err := try(ctx, c, c.tasks.PollLive, request)
	parts := map[int]*pb.FeedPart{}
	for row, index := range answer.GetIndexes() {
		parts[int(index)] = &pb.FeedPart{Count: cell(answer.GetCounts(), row), Entries: cell(answer.GetEntries(), row)}
	}
	for row, index := range answer.GetEnded() {
		part := cmp.Or(parts[int(index)], &pb.FeedPart{})
		part.Ended, parts[int(index)] = cell(answer.GetStatuses(), row), part
	}
	for _, index := range answer.GetDeclined() {
		parts[int(index)] = nil
	}
	for index, position := range waiting {
		part, isAnswered := parts[index]
		if part != nil {
			part.TaskId, part.Attempt, part.First = position.taskID, position.attempt, position.after+1
		}
		if isAnswered || err != nil {
			position.part <- part
		} else {
			unanswered = append(unanswered, position)
		}
	}
	return unanswered
}
