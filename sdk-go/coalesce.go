package cronoq

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// How concurrent submits share requests. A submit goes out as soon as the scheduler comes to it,
// together with all that arrived by then for its pool. Two requests of a pool may be in flight,
// more if they are full; what arrives meanwhile forms the next ones, each bounded by count and by
// half a message. Every caller keeps its own deadline, cancellation and outcome.
//
// Rules a change must keep: tasks of different pools share no request and do not wait for each other,
// since they may be of different shards, one of which is slow or gone; a caller that gave up before its request went out is not submitted; a
// lost request is sent again only for tasks with a key, unless nothing was executed; a task for a
// full pool is sent again alone, as a call that parks. Requests with sequenced tasks have a lane of
// their own in each pool; see coalesce_ordered.go.

const (
	submitsInFlight = 2
	// Full requests gain nothing from waiting, and more of them keep a server busy during its commits.
	fullSubmitsInFlight = 5
	// Calls that park for a full pool occupy the server each; the rest wait here in order.
	parkedMax = 64
	// With less time left the answer may come too late, and a known refusal would become unknown.
	parkMin = 100 * time.Millisecond
	// fillAhead is how many requests SubmitMany fills ahead of those in flight.
	fillAhead = 2
	// batchersKept is how many pools there may be before those are forgotten that have nothing in
	// flight.
	batchersKept = 64
)

// member is one caller's place in a request.
type member struct {
	batcher      *poolBatcher
	ctx          context.Context
	isKeyed      bool
	kindDefaults bool
	done         chan struct{}
	isSettled    bool
	id           uint64
	duplicate    bool
	err          error

	failuresBefore int    // The batcher's count of failures when this member joined.
	queueFull      *Error // Set while that refusal is the last word on the task.
	mayExist       bool   // A request with the task is unanswered, or was lost.
	wasLost        bool   // An earlier try may have admitted the task.
	place          *sequencePlace
	isOrdered      bool // It has a sequence, or may get one from its kind.
	foundNoRoom    bool // It was refused itself, and not for a task before it.
	hasOwnCall     bool // It is being sent alone, by a call that ends with its context.
}

// batch is a request that is being filled, and whose tasks they are, in order.
type batch struct {
	tasks   []*pb.TaskSpec
	members []*member
	size    int
}

// keep drops the members that are not wanted.
func (b *batch) keep(isWanted func(index int) bool) {
	kept := 0
	for index := range b.members {
		if isWanted(index) {
			b.members[kept], b.tasks[kept] = b.members[index], b.tasks[index]
			kept++
		}
	}
	b.members, b.tasks = b.members[:kept], b.tasks[:kept]
}

type parkedTask struct {
	member *member
	task   *pb.TaskSpec
}

// coalescer joins the submits of one client into requests, those to each pool by themselves.
type coalescer struct {
	caller *caller

	mu     sync.Mutex
	byLane map[lane]*poolBatcher
}

// lane names a queue of requests.
type lane struct {
	pool       string
	credential string // See credentialOf.
	isOrdered  bool   // Its requests have sequenced tasks, and are sent one at a time.
}

// enqueue puts tasks of one pool and one call into one request.
func (c *coalescer) enqueue(pool string, tasks ...encodedTask) {
	isOrdered := slices.ContainsFunc(tasks, func(each encodedTask) bool { return each.member.isOrdered })
	credential := c.caller.credentialOf(tasks[0].member.ctx)
	// The lock keeps the batcher from being forgotten meanwhile; a second one would break the order.
	c.mu.Lock()
	defer c.mu.Unlock()
	c.of(lane{pool, credential, isOrdered}).enqueue(tasks...)
}

// of returns where the submits of a lane are joined; the lock is held.
func (c *coalescer) of(name lane) *poolBatcher {
	found := c.byLane[name]
	if found == nil {
		if len(c.byLane) >= batchersKept {
			maps.DeleteFunc(c.byLane, func(_ lane, batcher *poolBatcher) bool { return batcher.isIdle() })
		}
		found = &poolBatcher{caller: c.caller, credential: name.credential, isOrdered: name.isOrdered}
		if c.byLane == nil {
			c.byLane = map[lane]*poolBatcher{}
		}
		c.byLane[name] = found
	}
	return found
}

// encodedTask is a task that is ready to be queued.
type encodedTask struct {
	member *member
	task   *pb.TaskSpec
	size   int
}

func (c *coalescer) encode(ctx context.Context, spec *TaskSpec) (encodedTask, error) {
	task, err := writeSpec(spec, c.caller.options.Codec)
	if err != nil {
		return encodedTask{}, err
	}
	size, limit := proto.Size(task), c.caller.options.MaxMessageBytes-messageRoom
	if size > limit {
		return encodedTask{}, failure(ErrTooLarge, "task too large (%d > %d bytes)", size, limit)
	}
	waiting := &member{ctx: ctx, isKeyed: spec.Key != "", kindDefaults: !spec.SkipKindDefaults, done: make(chan struct{})}
	waiting.isOrdered = isSequenced(task)
	return encodedTask{waiting, task, size}, nil
}

func (c *caller) fitsRequest(count, size int) bool {
	return count <= c.options.MaxTasksPerBatch && size <= c.options.MaxMessageBytes/2
}

// taskGroup holds up to one request's worth of a call's tasks. Queued one by one, they could be split
// over two concurrent requests and be admitted out of order.
type taskGroup struct {
	byPool      map[string][]encodedTask
	count, size int
	isSplit     bool // The list has other groups, so the server alone cannot keep its order.
}

func (g *taskGroup) add(pool string, task encodedTask) {
	if g.byPool == nil {
		g.byPool = map[string][]encodedTask{}
	}
	g.byPool[pool] = append(g.byPool[pool], task)
	g.count++
	g.size += task.size
}

// flush queues a group's tasks and empties it.
func (c *coalescer) flush(group *taskGroup) {
	for pool, tasks := range group.byPool {
		if group.isSplit {
			for _, each := range tasks {
				c.caller.findOrder(each.member)
			}
		}
		c.enqueue(pool, tasks...)
	}
	*group = taskGroup{isSplit: group.isSplit}
}

// admitted waits for a member's outcome, at most as long as its context and the client live.
func (c *coalescer) admitted(waiting *member) (uint64, bool, error) {
	return waiting.batcher.admitted(waiting)
}

// hasBacklog is true while enough requests wait for an answer to earlier ones.
func (c *coalescer) hasBacklog() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	backlog := 0
	for _, batcher := range c.byLane {
		backlog += batcher.backlog()
	}
	return backlog > fillAhead
}

// poolBatcher joins the submits of one client to one pool into requests.
type poolBatcher struct {
	caller     *caller
	credential string
	isOrdered  bool

	mu          sync.Mutex
	queue       []*batch
	open        *batch
	isScheduled bool
	inFlight    int
	setAside    int // Requests that wait in the order of a kind's sequence; they are part of inFlight.
	parked      []parkedTask
	parkedCount int
	bypassAt    time.Time
	isOld       bool   // The server has no SubmitMany.
	lastError   *Error // Why the server is unavailable, if it is.
	failures    int
}

// enqueue puts tasks into one request: the open one if they all fit, or else a new one.
func (c *poolBatcher) enqueue(tasks ...encodedTask) {
	size := 0
	for _, each := range tasks {
		size += each.size
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open == nil || !c.caller.fitsRequest(len(c.open.members)+len(tasks), c.open.size+size) {
		c.open = &batch{}
		c.queue = append(c.queue, c.open)
	}
	for _, each := range tasks {
		each.member.batcher, each.member.failuresBefore = c, c.failures
		c.open.tasks = append(c.open.tasks, each.task)
		c.open.members = append(c.open.members, each.member)
	}
	c.open.size += size
	c.schedule()
}

// admitted waits for a member's outcome, at most as long as its context and the client live.
func (c *poolBatcher) admitted(waiting *member) (uint64, bool, error) {
	select {
	case <-waiting.done:
	case <-waiting.ctx.Done():
		c.expire(waiting)
	case <-c.caller.life.Done():
		c.settle(waiting, 0, false, failure(ErrClosed, "the client is closed"))
	}
	<-waiting.done
	return waiting.id, waiting.duplicate, waiting.err
}

// expire fails a member whose context has ended, with what held it up.
func (c *poolBatcher) expire(waiting *member) {
	c.mu.Lock()
	var lastError *Error
	if c.failures > waiting.failuresBefore && waiting.queueFull == nil {
		lastError = c.lastError
	}
	late := outOfTime(waiting.ctx, "submit", lastError)
	late.NotExecuted = !waiting.mayExist
	err, hasOwnCall := waiting.explain(late), waiting.hasOwnCall
	c.mu.Unlock()
	if !hasOwnCall {
		c.settle(waiting, 0, false, err)
	}
}

// explain turns a deadline that passed while the pool was full into ErrQueueFull.
func (m *member) explain(err error) error {
	if m.queueFull == nil || !errors.Is(err, ErrDeadline) {
		return err
	}
	full := *m.queueFull
	full.cause = context.DeadlineExceeded
	return &full
}

// record remembers whether the latest request found the server unavailable.
func (c *poolBatcher) record(err *Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case err == nil:
		c.lastError = nil
	case errors.Is(err, ErrUnavailable):
		c.lastError = err
		c.failures++
	}
}

func (c *poolBatcher) settle(waiting *member, id uint64, duplicate bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if waiting.isSettled {
		return
	}
	waiting.isSettled = true
	waiting.place.noteFailure(err)
	if failed, isOurs := errors.AsType[*Error](err); isOurs && waiting.wasLost {
		err = failed.afterLostTry()
	}
	waiting.id, waiting.duplicate, waiting.err = id, duplicate, err
	close(waiting.done)
}

// schedule has the queue sent soon; the lock is held.
func (c *poolBatcher) schedule() {
	if !c.isScheduled && c.maySend() && !c.caller.isClosed() {
		c.isScheduled = true
		c.caller.spawn(c.pump)
	}
}

func (c *poolBatcher) maySend() bool {
	if len(c.queue) == 0 {
		return false
	}
	if c.isOrdered {
		return c.inFlight == 0
	}
	isFull := len(c.queue[0].members) >= c.caller.options.MaxTasksPerBatch
	return c.placesTaken() < submitsInFlight || (isFull && c.placesTaken() < fullSubmitsInFlight)
}

// placesTaken leaves out only so many requests that are set aside, since each parks a call.
func (c *poolBatcher) placesTaken() int { return c.inFlight - min(c.setAside, parkedMax) }

func (c *poolBatcher) pump() {
	// Yield, so that concurrent submits can join this request.
	runtime.Gosched()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.isScheduled = false
	for c.maySend() {
		next := c.queue[0]
		c.queue = slices.Delete(c.queue, 0, 1)
		if next == c.open {
			c.open = nil
		}
		c.dropSettled(next)
		if len(next.members) > 0 {
			c.inFlight++
			c.caller.spawn(func() { c.send(next) })
		}
	}
}

func (c *poolBatcher) dropSettled(sending *batch) {
	sending.keep(func(index int) bool {
		waiting := sending.members[index]
		return !waiting.isSettled && !hasEnded(waiting.ctx)
	})
}

// hasEnded also reads the clock. A request can fail at a shared deadline, and make room for the next,
// before the timer of the caller's context has fired.
func hasEnded(ctx context.Context) bool {
	deadline, hasDeadline := ctx.Deadline()
	return ctx.Err() != nil || (hasDeadline && time.Until(deadline) <= 0)
}

// send makes a request until none of its members is left.
func (c *poolBatcher) send(sending *batch) {
	if c.isOrdered {
		c.sendInOrder(sending)
	} else {
		c.sendUnordered(sending)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.inFlight--
	c.schedule()
}

// addSetAside frees a request's place in the lane, since it may wait long for room, or takes it back.
func (c *poolBatcher) addSetAside(count int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.setAside += count
	c.schedule()
}

func (c *poolBatcher) sendUnordered(sending *batch) {
	series := c.caller.newDelays()
	for len(sending.members) > 0 && !c.caller.isClosed() {
		c.mu.Lock()
		isOld := c.isOld
		c.mu.Unlock()
		if isOld {
			c.sendSingly(sending)
			break
		}
		err := c.try(sending)
		if sending.hasOrdered() {
			c.addSetAside(1)
			c.sendInOrder(sending)
			c.addSetAside(-1)
			break
		}
		if len(sending.members) > 0 && !c.caller.pause(context.Background(), series.next(err)) {
			break
		}
	}
}

// try sends once, leaves in the batch what has to be sent again, and returns why.
func (c *poolBatcher) try(sending *batch) error {
	if err := c.stopAtGaps(sending.members...); err != nil {
		return err
	}
	c.mu.Lock()
	c.dropSettled(sending)
	for _, waiting := range sending.members {
		waiting.mayExist, waiting.queueFull = true, nil
	}
	c.mu.Unlock()
	if len(sending.members) == 0 {
		return nil
	}
	ctx, cancel := context.WithDeadline(c.caller.lifeAs(c.credential), lastDeadline(sending.members))
	defer cancel()
	request := &pb.SubmitManyRequest{Tasks: sending.tasks}
	request.KindDefaults = flagColumn(sending.members, func(each *member) bool { return each.kindDefaults })
	answer, err := try(ctx, c.caller, c.caller.submitMany, request)
	c.record(err)
	switch {
	case err == nil:
		return c.take(sending, answer)
	case errors.Is(err, ErrUnsupported) && slices.ContainsFunc(sending.tasks, func(task *pb.TaskSpec) bool { return isRefusedFor(err, task) }):
		c.failNewer(sending, err)
		return nil
	case errors.Is(err, ErrUnsupported):
		c.mu.Lock()
		c.isOld, c.lastError = true, nil
		c.mu.Unlock()
		c.sendSingly(sending)
		return nil
	case isTooLarge(err) && len(sending.members) > 1:
		// The server's limit is below ours: only the tasks that exceed it shall fail.
		c.caller.findOrder(sending.members...)
		if c.isOrdered || sending.hasOrdered() {
			return err
		}
		c.sendSingly(sending)
		return nil
	default:
		c.fail(sending, err)
		return err
	}
}

func isTooLarge(err error) bool {
	return errors.Is(err, ErrTooLarge) || errors.Is(err, ErrBatchTooLarge)
}

// fail settles the members of a failed request, except those that are sent again.
func (c *poolBatcher) fail(sending *batch, err *Error) {
	final := *err
	if errors.Is(err, ErrUnavailable) {
		final.Message += "; the task may exist: only a submit with a key is safe to repeat"
	}
	sending.keep(func(index int) bool {
		waiting := sending.members[index]
		if !mayRepeat(err, waiting.isKeyed) {
			c.settle(waiting, 0, false, &final)
			return false
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		waiting.mayExist = waiting.isKeyed // Without a key, only the unexecuted is repeated.
		waiting.wasLost = waiting.wasLost || err.isLost()
		return true
	})
}

func (c *poolBatcher) sendSingly(sending *batch) {
	for index, waiting := range sending.members {
		c.park(waiting, sending.tasks[index], nil)
	}
	*sending = batch{}
}

func lastDeadline(members []*member) time.Time {
	var last time.Time
	for _, waiting := range members {
		if deadline, hasDeadline := waiting.ctx.Deadline(); hasDeadline && deadline.After(last) {
			last = deadline
		}
	}
	return last
}

// take gives each member its outcome, keeps those that have to be sent again, and returns why one has.
func (c *poolBatcher) take(sending *batch, answer *pb.SubmitManyResponse) (again error) {
	outcomes := answer.GetOutcomes()
	sending.keep(func(index int) bool {
		waiting := sending.members[index]
		if index >= len(outcomes) {
			c.settle(waiting, 0, false, failure(ErrInternal, "the answer lacks an outcome"))
			return false
		}
		if admitted := outcomes[index].GetResponse(); admitted != nil {
			c.settle(waiting, admitted.GetId(), admitted.GetDuplicate(), nil)
			return false
		}
		err := statusError(outcomes[index].GetError(), fmt.Sprintf("tasks[%d].", index))
		if c.keepsPlace(waiting, index, err) {
			again = c.holdBack(waiting, err, again)
			return true
		}
		if errors.Is(err, ErrQueueFull) && err.Details["no_wait"] == "" {
			c.park(waiting, sending.tasks[index], err)
			return false
		}
		if mayRepeat(err, waiting.isKeyed) {
			again = err
			c.record(err)
			c.mu.Lock()
			defer c.mu.Unlock()
			waiting.wasLost = waiting.wasLost || err.isLost()
			return true
		}
		c.settle(waiting, 0, false, err)
		return false
	})
	return again
}

// park has a task sent alone, by a call that waits for room.
func (c *poolBatcher) park(waiting *member, task *pb.TaskSpec, queueFull *Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	waiting.queueFull = queueFull
	c.parked = append(c.parked, parkedTask{waiting, task})
	if c.parkedCount < parkedMax && !c.caller.isClosed() {
		c.parkedCount++
		c.caller.spawn(c.submitParked)
	}
}

// submitParked sends parked tasks one after the other until none is left.
func (c *poolBatcher) submitParked() {
	for {
		c.mu.Lock()
		if len(c.parked) == 0 {
			c.parkedCount--
			c.mu.Unlock()
			return
		}
		next := c.parked[0]
		// Not moved up: a full pool may have hundreds of thousands parked.
		c.parked[0] = parkedTask{}
		c.parked = c.parked[1:]
		c.mu.Unlock()
		c.submitAlone(next.member, next.task)
	}
}

// submitAlone sends a task in a call that waits for room, and reports whether it was admitted.
func (c *poolBatcher) submitAlone(waiting *member, task *pb.TaskSpec) bool {
	series := c.caller.newDelays()
	for err := c.stopAtGaps(waiting); err != nil; err = c.stopAtGaps(waiting) {
		c.caller.pause(waiting.ctx, series.next(err))
	}
	deadline, _ := waiting.ctx.Deadline()
	c.mu.Lock()
	// Such a task keeps its refusal, which its caller gets at the deadline.
	isTooLate := waiting.queueFull != nil && time.Until(deadline) < parkMin
	if isTooLate {
		waiting.place.noteFailure(waiting.queueFull)
	}
	if waiting.isSettled || isTooLate {
		c.mu.Unlock()
		return false
	}
	waiting.queueFull, waiting.hasOwnCall = nil, true
	c.mu.Unlock()
	request := &pb.SubmitRequest{Task: task, KindDefaults: waiting.kindDefaults}
	ctx := c.caller.asShared(waiting.ctx)
	answer, err := call(ctx, c.caller, "submit", c.caller.submitOne, request, waiting.isKeyed)
	c.settle(waiting, answer.GetId(), answer.GetDuplicate(), err)
	return err == nil
}

// backlog counts queued requests, except those that may only be waiting for the scheduler.
func (c *poolBatcher) backlog() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return max(0, c.placesTaken()+len(c.queue)-fullSubmitsInFlight)
}

// isIdle is true while nothing is in flight.
func (c *poolBatcher) isIdle() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.queue) == 0 && c.inFlight == 0 && c.parkedCount == 0 && !c.isScheduled
}
