package cronoq

import (
	"context"
	"errors"
	"io"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/metadata"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// How concurrent waits share streams. Waits that begin together go out as one WaitMany stream. Few
// streams are open at a time: when all are in use, new waits gather for a moment and then join the
// smallest one, which is reopened. Targets are ids, since answers carry ids only. Waits change
// nothing, so a stream that ends or breaks is opened again for what is still unanswered, in slices
// that the server allows.
//
// Reopening is a handover: the server registers the new stream and then ends the old ones, whose
// answers count first. So no end is missed, even if its task is deleted or redriven at once. A
// stream is also handed over when the server says that its slice is expiring. Joins wait for all
// handovers. On a server before protocol 8, a join cancels the old streams instead.
//
// A redrive can overtake an answer. So every wait is sent, even if its task is already awaited, and
// an end other than success answers only the waits that began before its request. A later wait
// falls back on that end if the task is gone by then: an earlier waiter may have deleted it.

const (
	waitStreamsMax   = 4
	targetsPerStream = 10_000
	// gatherTime is how long new waits gather while all streams are in use.
	gatherTime = 5 * time.Millisecond
	// Replaced streams are cancelled after this long, so that a silent shard cannot block other waits.
	handoverTime = 2 * time.Second
	// A handover needs all inherited targets in one request. This many fit any message size limit.
	inheritedMax = 20_000
	// The server ends a slice by itself; the call's own limit only guards against one that does not.
	sliceRoom = 30 * time.Second
	// singleWaitsMax bounds the calls toward a server that has no shared waits.
	singleWaitsMax = 256
)

// Steady new waits could reopen every stream before a distant server's answers arrive. So every nth
// join merges the streams younger than n joins into one, and pins that for n joins. Join 36, say,
// takes the streams of joins 1 to 35, and is not reopened before join 72. Thus every target gets
// ever longer turns, up to a second, while at most three streams are pinned.
var pinSpans = [...]uint64{216, 36, 6}

// waiter is one caller that waits for a task.
type waiter struct {
	number   uint64
	done     chan struct{}
	result   TaskResult
	err      error
	fallback *TaskResult
}

// waitStream is one open stream and what it still owes.
type waitStream struct {
	targets     map[uint64]struct{}
	id          uint64
	cancel      context.CancelFunc // Nil between calls.
	ended       chan struct{}
	handover    *handover // Nil if it replaces no stream.
	isReplaced  bool
	openedAt    uint64 // Time is counted in joins.
	pinnedUntil uint64
}

// handover is the replacement of some streams; done closes once they have ended or are cancelled.
type handover struct {
	replaces []uint64
	done     <-chan struct{}
	abort    context.CancelFunc
}

// sharedWaits joins the waits of one client into streams.
type sharedWaits struct {
	caller  *caller
	life    context.Context // Ends the streams, and has their credential.
	singles chan struct{}

	mu            sync.Mutex
	waiting       map[uint64][]*waiter
	fresh         map[uint64]struct{}
	streams       map[*waitStream]struct{}
	joins         uint64
	begun         uint64
	isScheduled   bool
	gathering     *time.Timer
	isOld         bool // The server has no WaitMany.
	lacksHandover bool
	handovers     int // How many are in progress.
}

func newSharedWaits(life context.Context, c *caller) *sharedWaits {
	return &sharedWaits{
		caller: c, life: life, singles: make(chan struct{}, singleWaitsMax),
		waiting: map[uint64][]*waiter{}, fresh: map[uint64]struct{}{},
		streams: map[*waitStream]struct{}{},
	}
}

// begin starts a wait for a task id.
func (w *sharedWaits) begin(target uint64) *waiter {
	made := &waiter{done: make(chan struct{})}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.begun++
	made.number = w.begun
	already := w.waiting[target]
	w.waiting[target] = append(already, made)
	if len(already) > 0 && w.isOld {
		return made
	}
	w.fresh[target] = struct{}{}
	if !w.isScheduled && !w.caller.isClosed() {
		w.isScheduled = true
		w.caller.spawn(w.openFresh)
	}
	return made
}

// forget ends one wait that its caller abandoned.
func (w *sharedWaits) forget(target uint64, gone *waiter) {
	w.mu.Lock()
	defer w.mu.Unlock()
	rest := slices.DeleteFunc(w.waiting[target], func(each *waiter) bool { return each == gone })
	if len(rest) == 0 {
		delete(w.waiting, target)
	} else {
		w.waiting[target] = rest
	}
}

// result waits for the end of a wait.
func (w *sharedWaits) result(ctx context.Context, target uint64, waiting *waiter) (TaskResult, error) {
	select {
	case <-waiting.done:
		return waiting.result, waiting.err
	case <-w.life.Done():
		return TaskResult{}, failure(ErrClosed, "the client is closed")
	case <-ctx.Done():
		if errors.Is(ctx.Err(), context.Canceled) {
			return TaskResult{}, outOfTime(ctx, "wait", nil)
		}
		select {
		case <-waiting.done: // It ended in time, while the caller waited for another task.
			return waiting.result, waiting.err
		default:
			return TaskResult{}, failure(ErrWaitTimeout, "task %d was not seen to end before the deadline", target)
		}
	}
}

func (w *sharedWaits) openFresh() {
	runtime.Gosched() // Yield, so that concurrent waits can join this stream.
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case w.isOld:
		w.isScheduled = false
		w.waitSingly(w.takeFresh())
	case len(w.streams) < waitStreamsMax:
		w.isScheduled = false
		w.open(slices.Collect(maps.Keys(w.takeFresh())), 0)
	default:
		w.gathering = time.AfterFunc(gatherTime, w.joinSmallest)
	}
}

func (w *sharedWaits) takeFresh() map[uint64]struct{} {
	fresh := w.fresh
	w.fresh = map[uint64]struct{}{}
	w.dropAnswered(fresh)
	return fresh
}

func (w *sharedWaits) dropAnswered(targets map[uint64]struct{}) {
	maps.DeleteFunc(targets, func(target uint64, _ struct{}) bool {
		_, isWaiting := w.waiting[target]
		return !isWaiting
	})
}

func (w *sharedWaits) joinSmallest() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.gathering, w.isScheduled = nil, false
	if w.caller.isClosed() {
		return
	}
	if w.handovers > 0 {
		w.isScheduled = true
		w.caller.spawn(w.openFresh)
		return
	}
	w.joins++
	var pinSpan uint64
	for _, span := range pinSpans {
		if w.joins%span == 0 {
			pinSpan = span
			break
		}
	}
	var targets []uint64
	taken := map[uint64]struct{}{}
	take := func(some map[uint64]struct{}) (isOwed bool) {
		for target := range some {
			if _, isWaiting := w.waiting[target]; !isWaiting {
				continue
			}
			isOwed = true
			if _, isTaken := taken[target]; !isTaken {
				taken[target] = struct{}{}
				targets = append(targets, target)
			}
		}
		return isOwed
	}
	var replaced []*waitStream
	firstSize := targetsPerStream
	for _, stream := range w.streamsToReopen(pinSpan) {
		isOwed := take(stream.targets)
		stream.isReplaced = true
		delete(w.streams, stream)
		switch {
		case stream.cancel == nil:
		case isOwed && !w.lacksHandover && len(targets) <= inheritedMax:
			firstSize = max(firstSize, len(targets))
			replaced = append(replaced, stream)
		default:
			stream.cancel()
		}
	}
	take(w.takeFresh())
	if len(replaced) > 0 {
		firstSize = min(firstSize, len(targets))
		w.start(targets[:firstSize], pinSpan, w.drain(replaced))
		targets = targets[firstSize:]
	}
	w.open(targets, pinSpan)
}

// drain lets replaced streams be read to their end; the lock is held.
func (w *sharedWaits) drain(replaced []*waitStream) *handover {
	ctx, abort := context.WithTimeout(w.life, handoverTime)
	made := &handover{done: ctx.Done(), abort: abort}
	for _, stream := range replaced {
		made.replaces = append(made.replaces, stream.id)
		context.AfterFunc(ctx, stream.cancel)
	}
	w.handovers++
	w.caller.spawn(func() {
		defer abort()
		for _, stream := range replaced {
			<-stream.ended
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		w.handovers--
	})
	return made
}

// streamsToReopen returns those younger than the span, or else the smallest that is not pinned; the
// lock is held.
func (w *sharedWaits) streamsToReopen(pinSpan uint64) []*waitStream {
	var young []*waitStream
	var smallest *waitStream
	for stream := range w.streams {
		switch {
		case stream.pinnedUntil > w.joins:
		case w.joins-stream.openedAt < pinSpan:
			young = append(young, stream)
		case smallest == nil || len(stream.targets) < len(smallest.targets):
			smallest = stream
		}
	}
	if len(young) > 0 || len(w.streams) < waitStreamsMax || smallest == nil {
		return young
	}
	return []*waitStream{smallest}
}

// open follows new streams for these targets; the lock is held.
func (w *sharedWaits) open(targets []uint64, pinSpan uint64) {
	for ids := range slices.Chunk(targets, targetsPerStream) {
		w.start(ids, pinSpan, nil)
	}
}

func (w *sharedWaits) start(ids []uint64, pinSpan uint64, from *handover) *waitStream {
	stream := &waitStream{
		id: rand.Uint64() | 1, targets: map[uint64]struct{}{}, ended: make(chan struct{}),
		handover: from, openedAt: w.joins, pinnedUntil: w.joins + pinSpan,
	}
	for _, id := range ids {
		stream.targets[id] = struct{}{}
	}
	w.streams[stream] = struct{}{}
	w.caller.spawn(func() { w.follow(stream) })
	return stream
}

// renew replaces an expiring stream with one of the same age and pin.
func (w *sharedWaits) renew(stream *waitStream) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.dropAnswered(stream.targets)
	if stream.isReplaced || len(stream.targets) == 0 || w.lacksHandover || w.caller.isClosed() {
		return
	}
	stream.isReplaced = true
	delete(w.streams, stream)
	successor := w.start(slices.Collect(maps.Keys(stream.targets)), 0, w.drain([]*waitStream{stream}))
	successor.openedAt, successor.pinnedUntil = stream.openedAt, stream.pinnedUntil
}

// follow keeps a stream open until it owes nothing.
func (w *sharedWaits) follow(stream *waitStream) {
	defer w.release(stream)
	series := w.caller.newDelays()
	for w.stillOwed(stream) {
		needsPause, err := w.read(stream, series)
		switch {
		case err == nil:
		case errors.Is(err, ErrUnsupported) && stream.handover != nil:
			w.mu.Lock()
			w.lacksHandover = true
			w.mu.Unlock()
			stream.handover.abort()
			stream.handover = nil
		case errors.Is(err, ErrUnsupported):
			w.mu.Lock()
			w.isOld = true
			w.waitSingly(stream.targets)
			w.mu.Unlock()
			return
		case errors.Is(err, ErrDeadline) || errors.Is(err, ErrUnavailable):
			needsPause = true
		default:
			if w.stillOwed(stream) {
				w.fail(slices.Collect(maps.Keys(stream.targets)), err)
			}
			return
		}
		if needsPause && w.stillOwed(stream) &&
			!w.caller.pause(w.life, series.next(err)) {
			return
		}
	}
}

func (w *sharedWaits) release(stream *waitStream) {
	close(stream.ended)
	if stream.handover != nil {
		stream.handover.abort()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.streams, stream)
	if w.gathering != nil && w.gathering.Stop() {
		// A stream is free: stop gathering.
		w.gathering = nil
		if !w.caller.isClosed() {
			w.caller.spawn(w.openFresh)
		}
	}
}

func (w *sharedWaits) stillOwed(stream *waitStream) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if stream.isReplaced || w.caller.isClosed() {
		return false
	}
	w.dropAnswered(stream.targets)
	return len(stream.targets) > 0
}

// read reads one stream to its end; true if the next should back off.
func (w *sharedWaits) read(stream *waitStream, series *delays) (bool, error) {
	slice := w.caller.options.MaxWait
	ctx, cancel := context.WithTimeout(w.life, slice+sliceRoom)
	defer cancel()
	w.mu.Lock()
	if stream.isReplaced {
		w.mu.Unlock()
		return false, nil
	}
	stream.cancel = cancel
	defer func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		stream.cancel = nil
	}()
	begun := w.begun
	ids := slices.Collect(maps.Keys(stream.targets))
	w.mu.Unlock()
	began := time.Now()
	request := &pb.WaitManyRequest{Ids: ids, Columns: true, TimeoutS: new(slice.Seconds()), StreamId: stream.id}
	if stream.handover != nil {
		request.Replaces = stream.handover.replaces
	}
	answers, err := w.caller.tasks.WaitMany(withToken(ctx, w.caller.connection.token), request)
	if err != nil {
		return false, callError(err)
	}
	hasFailedPart := false
	for {
		message, err := answers.Recv()
		if errors.Is(err, io.EOF) {
			// A server that ends slices at once must not be asked again without a pause.
			return hasFailedPart || time.Since(began) < slice/2, nil
		}
		if err != nil {
			return false, callError(err, headerOf(answers), answers.Trailer())
		}
		if stream.handover != nil {
			<-stream.handover.done
		}
		results := unpackResults(message)
		if len(results) > 0 {
			series.reset()
		}
		w.deliver(stream, results, begun)
		hasFailedPart = w.noteErrors(message.GetErrors()) || hasFailedPart
		if message.GetExpiring() {
			w.renew(stream)
		}
	}
}

// headerOf returns what came first on a stream that has ended.
func headerOf(stream interface{ Header() (metadata.MD, error) }) metadata.MD {
	header, err := stream.Header()
	if err != nil {
		return nil
	}
	return header
}

func (w *sharedWaits) deliver(stream *waitStream, results []*pb.TaskResult, begun uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, message := range results {
		result := readResult(message)
		w.answer(result.ID, result, begun)
		delete(stream.targets, result.ID)
	}
}

// answer hands out the result of a request that was sent after begun waits; the lock is held.
func (w *sharedWaits) answer(target uint64, result TaskResult, begun uint64) {
	waiters := w.waiting[target]
	later := slices.IndexFunc(waiters, func(each *waiter) bool { return each.number > begun })
	if later < 0 || result.Status == Succeeded {
		w.settle(target, result, nil)
		return
	}
	for _, waiting := range waiters[later:] {
		own := copyOfResult(result)
		waiting.fallback = &own
	}
	w.waiting[target] = waiters[:later]
	w.settle(target, result, nil)
	w.waiting[target] = waiters[later:]
}

// settle completes all waits for a task; the lock is held.
func (w *sharedWaits) settle(target uint64, result TaskResult, err error) {
	waiters := w.waiting[target]
	for index, waiting := range waiters {
		waiting.result, waiting.err = result, err
		if waiting.fallback != nil && errors.Is(err, ErrTaskUnknown) {
			waiting.result, waiting.err = *waiting.fallback, nil
		} else if index < len(waiters)-1 {
			waiting.result = copyOfResult(result)
		}
		close(waiting.done)
	}
	delete(w.waiting, target)
}

// copyOfResult lets each caller own its bytes.
func copyOfResult(result TaskResult) TaskResult {
	result.Output = slices.Clone(result.Output)
	result.Failure.Details = slices.Clone(result.Failure.Details)
	return result
}

func (w *sharedWaits) noteErrors(failed []*pb.WaitError) bool {
	hasRetryable := false
	for _, each := range failed {
		err := statusError(each.GetStatus(), "")
		switch {
		case errors.Is(err, ErrDeadline):
		case errors.Is(err, ErrUnavailable):
			hasRetryable = true
		default:
			w.fail([]uint64{each.GetTask().GetId()}, err)
		}
	}
	return hasRetryable
}

func (w *sharedWaits) fail(targets []uint64, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, target := range targets {
		w.settle(target, TaskResult{}, err)
	}
}

// waitSingly is for a server that has no shared waits; the lock is held.
func (w *sharedWaits) waitSingly(targets map[uint64]struct{}) {
	for target := range targets {
		w.caller.spawn(func() { w.waitSingle(target) })
	}
}

func (w *sharedWaits) isWaiting(target uint64) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	_, isWaiting := w.waiting[target]
	return isWaiting && !w.caller.isClosed()
}

func (w *sharedWaits) waitSingle(target uint64) {
	select {
	case w.singles <- struct{}{}:
	case <-w.life.Done():
		return
	}
	defer func() { <-w.singles }()
	series := w.caller.newDelays()
	slice := w.caller.options.MaxWait
	for w.isWaiting(target) {
		w.mu.Lock()
		begun := w.begun
		w.mu.Unlock()
		ctx, cancel := context.WithTimeout(w.life, slice+sliceRoom)
		request := &pb.WaitRequest{Task: writeRef(ByID(target)), TimeoutS: new(slice.Seconds())}
		answer, err := call(ctx, w.caller, "wait", w.caller.tasks.Wait, request, true)
		cancel()
		switch {
		case err == nil:
			w.mu.Lock()
			w.answer(target, readResult(answer), begun)
			w.mu.Unlock()
		case errors.Is(err, ErrDeadline) || errors.Is(err, ErrUnavailable):
			w.caller.pause(w.life, series.next(err))
		default:
			w.fail([]uint64{target}, err)
		}
	}
}
