package cronoq

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// Buffers the log lines and live output of a worker's attempts, and sends them in blocks. One message
// is unread at a time, so reports and heartbeats never queue behind a backlog. Every buffer is bounded;
// dropped entries keep their numbers, which is how readers learn of the gap.

const (
	feedMessageBytes   = 256 << 10
	feedBlockRoom      = 64 // Bytes around the entries of a block.
	unsentLogBytes     = 1 << 20
	unsentLiveBytes    = 256 << 10
	unconfirmedBytes   = 8 << 20
	feedInterval       = 100 * time.Millisecond
	emitTimeout        = 5 * time.Second
	feedReceiptTimeout = 2 * time.Second
)

type feedKey struct {
	run  *runningAttempt
	kind pb.Feed
}

type feedBuffer struct {
	feedKey
	passed uint64 // Entries that were sent or dropped.
	unsent [][]byte
	size   int
	// Once a wait for room has run out, further chunks do not wait until the server takes some.
	isDropping bool
	room       chan struct{} // Closed when entries are taken.
	// A leader keeps live output in memory only, so its successor gets the newest again.
	recent blockQueue
}

func (f *feedBuffer) isFull() bool {
	return f.size >= unsentLogBytes || (f.kind == pb.Feed_FEED_LIVE && f.size >= unsentLiveBytes)
}

func (f *feedBuffer) pop() []byte {
	entry := f.unsent[0]
	f.unsent[0] = nil
	f.unsent, f.size, f.passed = f.unsent[1:], f.size-len(entry), f.passed+1
	return entry
}

// take returns the oldest unsent entries that fit, or nil.
func (f *feedBuffer) take(room int) *pb.FeedBlock {
	lease := f.run.message
	block := &pb.FeedBlock{
		TaskId: lease.GetTaskId(), Attempt: lease.GetAttempt(), Continues: lease.GetJournal() > 0,
		Feed: f.kind, First: f.passed + 1,
	}
	for len(f.unsent) > 0 && blockSize(block)+len(f.unsent[0]) <= room {
		block.Entries = append(block.Entries, f.pop()...)
		block.Count++
	}
	if block.Count == 0 {
		return nil
	}
	if f.kind == pb.Feed_FEED_LIVE {
		f.recent.push(sentBlock{block: block}, unsentLiveBytes)
	}
	close(f.room)
	f.room, f.isDropping = make(chan struct{}), false
	return block
}

func blockSize(block *pb.FeedBlock) int { return len(block.Entries) + feedBlockRoom }

type sentBlock struct {
	block   *pb.FeedBlock
	message uint64
}

// blockQueue keeps the newest blocks up to a size.
type blockQueue struct {
	items []sentBlock
	size  int
}

func (q *blockQueue) push(item sentBlock, limit int) {
	q.items, q.size = append(q.items, item), q.size+blockSize(item.block)
	for q.size > limit {
		q.pop()
	}
}

func (q *blockQueue) pop() {
	q.size -= blockSize(q.items[0].block)
	q.items[0] = sentBlock{}
	q.items = q.items[1:]
}

// feedWriter sends the feeds of one session. Its lock is taken after the session's.
type feedWriter struct {
	mu           sync.Mutex
	isEnabled    bool
	write        func(*pb.WorkerMessage)
	feeds        map[feedKey]*feedBuffer
	pending      []*feedBuffer // Those with unsent entries, in turn.
	unconfirmed  blockQueue
	number, read uint64
	addedBytes   int // Since the last message.
	isPausing    bool

	// Must be read before more is sent. Not those that precede reports, which may never pause.
	awaited uint64
	resent  uint64 // The number of the last message when the present stream had repeated what it must.
}

// isStalled reports whether the last stream ended before the server had read what it repeated.
func (w *feedWriter) isStalled() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.read < w.resent
}

// dropSent forgets the blocks that the next stream would repeat.
func (w *feedWriter) dropSent() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.unconfirmed = blockQueue{}
	for _, feed := range w.feeds {
		feed.recent = blockQueue{}
	}
}

// connected sends again what the server of a new stream may lack.
func (w *feedWriter) connected(write func(*pb.WorkerMessage), isEnabled bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	kept := w.unconfirmed.items
	w.isEnabled, w.unconfirmed, w.read, w.write = isEnabled, blockQueue{}, w.number, nil
	if !isEnabled {
		return
	}
	for _, feed := range w.feeds {
		kept = append(kept, feed.recent.items...)
	}
	unique := map[*pb.FeedBlock]bool{}
	for _, item := range kept {
		unique[item.block] = true
	}
	w.write = write
	w.send(slices.SortedFunc(maps.Keys(unique), func(a, b *pb.FeedBlock) int {
		return cmp.Or(cmp.Compare(a.Attempt, b.Attempt), cmp.Compare(a.First, b.First))
	}))
	w.awaited, w.resent = w.number, w.number
	w.pump()
}

func (w *feedWriter) broken() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.write = nil
}

func (w *feedWriter) confirm(receipt *pb.Receipt) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for len(w.unconfirmed.items) > 0 && w.unconfirmed.items[0].message <= receipt.GetFeeds() {
		w.unconfirmed.pop()
	}
	w.read = max(w.read, receipt.GetFeedsRead(), receipt.GetFeeds())
	w.pump()
}

// isSettled is true when no receipt is worth waiting for.
func (w *feedWriter) isSettled() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.write == nil || len(w.unconfirmed.items) == 0
}

// add buffers an entry. Only live output waits for room.
func (w *feedWriter) add(key feedKey, entry *pb.FeedEntry) {
	// Marshalling fails only for a content type that encodeOutput has refused.
	raw, _ := proto.Marshal(&pb.FeedEntries{Entries: []*pb.FeedEntry{entry}})
	w.mu.Lock()
	defer w.mu.Unlock()
	feed := w.feeds[key]
	if feed != nil && key.kind == pb.Feed_FEED_LIVE && feed.isFull() {
		w.awaitRoom(feed)
	}
	if !w.isEnabled || key.run.areFeedsClosed {
		return
	}
	if feed == nil {
		feed = &feedBuffer{feedKey: key, room: make(chan struct{})}
		w.feeds[key] = feed
	}
	if len(feed.unsent) == 0 {
		w.pending = append(w.pending, feed)
	}
	for feed.isFull() {
		feed.pop()
		feed.isDropping = true
	}
	feed.unsent, feed.size = append(feed.unsent, raw), feed.size+len(raw)
	w.addedBytes += len(raw)
	w.pump()
}

// awaitRoom releases the lock while it waits.
func (w *feedWriter) awaitRoom(feed *feedBuffer) {
	ctx, cancel := context.WithTimeout(feed.run.ctx, emitTimeout)
	defer cancel()
	for w.isEnabled && feed.isFull() && !feed.isDropping && ctx.Err() == nil {
		room := feed.room
		w.mu.Unlock()
		select {
		case <-room:
		case <-ctx.Done():
		}
		w.mu.Lock()
	}
}

// hurry sends the rest of these attempts' feeds ahead of their reports, and closes those that ended.
// A recorded step does not run again, so its entries would be lost with the worker.
func (w *feedWriter) hurry(ends []endedAttempt) {
	w.mu.Lock()
	defer w.mu.Unlock()
	var blocks []*pb.FeedBlock
	for _, end := range ends {
		for _, key := range [...]feedKey{{end.run, pb.Feed_FEED_LOG}, {end.run, pb.Feed_FEED_LIVE}} {
			for feed := w.feeds[key]; feed != nil && len(feed.unsent) > 0; {
				blocks = append(blocks, feed.take(feedMessageBytes))
			}
			if !end.isStep() {
				end.run.areFeedsClosed = true
				delete(w.feeds, key)
			}
		}
	}
	if len(blocks) > 0 {
		w.pending = slices.DeleteFunc(w.pending, func(feed *feedBuffer) bool { return feed.size == 0 })
		w.send(blocks)
	}
}

// pump sends one message if it is time to.
func (w *feedWriter) pump() {
	if len(w.pending) == 0 || w.write == nil || w.read < w.awaited ||
		(w.isPausing && w.addedBytes < feedMessageBytes) {
		return
	}
	w.send(w.takePending())
	w.awaited = w.number
	if !w.isPausing {
		w.isPausing = true
		time.AfterFunc(feedInterval, func() {
			w.mu.Lock()
			defer w.mu.Unlock()
			w.isPausing = false
			w.pump()
		})
	}
}

// takePending returns one message's worth, from the feeds in turn.
func (w *feedWriter) takePending() (blocks []*pb.FeedBlock) {
	for room := feedMessageBytes; len(w.pending) > 0; {
		feed := w.pending[0]
		block := feed.take(room)
		if block == nil {
			w.addedBytes = feedMessageBytes // A backlog does not pause.
			return blocks
		}
		blocks, room, w.pending = append(blocks, block), room-blockSize(block), w.pending[1:]
		if len(feed.unsent) > 0 {
			w.pending = append(w.pending, feed)
		}
	}
	w.pending, w.addedBytes = nil, 0
	return blocks
}

func (w *feedWriter) send(blocks []*pb.FeedBlock) {
	for len(blocks) > 0 {
		w.number++
		message := &pb.Feeds{Number: w.number}
		for room := feedMessageBytes; len(blocks) > 0 && blockSize(blocks[0]) <= room; blocks = blocks[1:] {
			room -= blockSize(blocks[0])
			message.Blocks = append(message.Blocks, blocks[0])
			w.unconfirmed.push(sentBlock{blocks[0], w.number}, unconfirmedBytes)
		}
		if w.write != nil {
			w.write(&pb.WorkerMessage{Message: &pb.WorkerMessage_Feeds{Feeds: message}})
		}
	}
}
