package cronoq

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// Carries a session over streams, as the reconnect policy says. One goroutine opens streams and reads
// them, one writes, one keeps time: heartbeats and leases that run out. None depends on handlers.

const (
	// streamEndTime is how long the server gets to end a stream that this side has half-closed.
	streamEndTime = 2 * time.Second
	// RR-08: the wait for Registered doubles after each expiry, so that a slow server gets through.
	registerTimeout    = 20 * time.Second
	registerTimeoutMax = 320 * time.Second
)

// listener receives the connection's events; called on the connection's goroutines, and never
// blocks.
type listener interface {
	begin(runs []*runningAttempt)
	stopAttempts(runs []*runningAttempt)
	connected(endpoint string)
	disconnected(endpoint, reason string)
	redirected(endpoint, refused string)
	gaveUp(code codes.Code, message string)
	changed()
}

// workerConnection is one worker's way to its servers.
type workerConnection struct {
	declarations  declarations
	session       *session
	policy        *reconnectPolicy
	options       connectOptions
	listener      listener
	logger        *slog.Logger
	outage        outageLog
	cuts          cutCounter
	wantsPrefetch bool // False again once it has warned that a server does not prefetch.
	clock         func() instant

	expiry        *time.Timer   // Cancels a stream that gets no Registered.
	longerTimeout time.Duration // Replaces options.registerTimeout after an expiry.

	longerJournalTimeout atomic.Int64  // A duration that replaces journalTimeout likewise.
	outputTurns          chan struct{} // Holds a value for each output that is being fetched.

	slow       *time.Timer   // Logs a connection attempt that stays unanswered.
	wake       chan struct{} // The connection's goroutine has something to look at.
	resetTimer chan struct{} // The heartbeat timer may be due sooner.

	mu           sync.Mutex
	drainEndsAt  instant // Zero until a stop.
	isDelayStale bool    // The drain's end has changed since the last connection began.
	isClosing    bool
	isOver       bool
	isEnded      bool
	unclosed     *connect // Where a session may be open; see sayGoodbye.
	sendQueue    *queue[*pb.WorkerMessage]
	cancel       context.CancelFunc
	conn         *grpc.ClientConn
	token        string // What the present stream carries.
}

// processStart is the origin of the SDK's monotonic clock.
var processStart = time.Now()

func monotonic() instant { return time.Since(processStart) }

func notify(signal chan struct{}) {
	select {
	case signal <- struct{}{}:
	default:
	}
}

// start starts the goroutines; they end by themselves.
func (c *workerConnection) start() {
	c.wake, c.resetTimer = make(chan struct{}, 1), make(chan struct{}, 1)
	go c.run()
	go c.runHeartbeatTimer()
}

func (c *workerConnection) run() {
	defer func() {
		c.mu.Lock()
		c.isOver, c.isEnded = true, true
		c.mu.Unlock()
		notify(c.resetTimer)
		c.listener.changed()
	}()
	next := c.policy.decide(started{}, c.clock())
	for !c.mayEnd() {
		var what event
		switch next := next.(type) {
		case connect:
			c.mu.Lock()
			c.isDelayStale = false
			c.mu.Unlock()
			what = c.attempt(next)
		case wait:
			what = c.await(next.until)
		case giveUp:
			c.takeUnclosed()
			c.listener.gaveUp(next.code, next.message)
			return
		case stay:
			panic("cronoq: no stream to stay on")
		}
		next = c.decide(what)
	}
}

// mayEnd is RR-23.
func (c *workerConnection) mayEnd() bool {
	c.mu.Lock()
	isOver, isClosing := c.isOver, c.isClosing
	c.mu.Unlock()
	return isOver || (isClosing && c.session.isSettled())
}

func (c *workerConnection) decide(what event) decision {
	c.policy.timeLeft = c.session.timeLeft(c.clock())
	c.mu.Lock()
	if c.drainEndsAt != 0 {
		c.policy.timeLeft = min(c.policy.timeLeft, max(c.drainEndsAt-c.clock(), time.Nanosecond))
	}
	c.mu.Unlock()
	next := c.policy.decide(what, c.clock())
	if named, isRedirect := what.(redirected); isRedirect {
		refused := ""
		switch next := next.(type) {
		case connect:
			refused = next.refused
		case wait:
			refused = next.refused
		}
		c.listener.redirected(named.endpoint, refused)
	}
	return next
}

func (c *workerConnection) await(until instant) event {
	for left := until - c.clock(); left > 0; left = until - c.clock() {
		c.mu.Lock()
		isStale := c.isDelayStale // The stop may have begun just before this delay.
		c.mu.Unlock()
		if isStale && !c.session.isSettled() {
			break
		}
		timer := time.NewTimer(left)
		select {
		case <-timer.C:
		case <-c.wake:
			if c.mayEnd() {
				left = 0
			}
		}
		timer.Stop()
		if left == 0 {
			break
		}
	}
	return elapsed{}
}

// attempt opens one stream on a connection of its own and follows it to its end (RR-08).
func (c *workerConnection) attempt(target connect) event {
	to := target.endpoint
	c.slow = time.AfterFunc(slowConnect, func() { c.outage.failed(to.String(), noAnswerYet) })
	defer c.slow.Stop()
	conn, err := dial(c.options, to)
	if err != nil {
		return c.notConnected(to.String(), ended{code: codes.Unavailable, message: err.Error()})
	}
	defer conn.Close()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	token := c.tokenFor(target)
	sendQueue := newQueue[*pb.WorkerMessage]()
	defer sendQueue.close()
	c.mu.Lock()
	c.sendQueue, c.cancel, c.conn, c.token = sendQueue, cancel, conn, token
	if c.isOver {
		cancel()
	}
	c.mu.Unlock()
	defer func() {
		c.session.broken()
		c.mu.Lock()
		c.sendQueue, c.cancel, c.conn = nil, nil, nil
		c.mu.Unlock()
	}()
	timeout := max(c.options.registerTimeout, c.longerTimeout)
	// Work blocks while a name is being resolved or the peer allows no stream.
	opening := time.AfterFunc(c.options.connectTimeout+timeout, cancel)
	stream, err := pb.NewWorkersClient(conn).Work(withToken(ctx, token))
	if !opening.Stop() {
		c.longerTimeout = min(2*timeout, registerTimeoutMax)
		err = status.Error(codes.Unavailable, noAnswerYet)
	}
	if err != nil {
		failed := status.Convert(err)
		return c.notConnected(to.String(), ended{code: failed.Code(), message: failed.Message()})
	}
	register := c.session.opening(c.clock())
	if c.mayEnd() { // Checked after opening: either a stop waits for the answer or nothing is sent.
		return ended{code: codes.OK}
	}
	c.declarations.fill(register.GetRegister())
	sendQueue.put(register)
	writing := make(chan struct{})
	go func() {
		defer close(writing)
		writeAll(stream, sendQueue)
	}()
	c.expiry = time.AfterFunc(timeout, cancel)
	defer c.expiry.Stop()
	watched := watchSilence(stream, ctx.Done(), cancel)
	what, wasRegistered := c.follow(watched, sendQueue, to.String())
	c.noteUnclosed(target, what, wasRegistered)
	if ctx.Err() != nil && !watched.hasExpired {
		c.longerTimeout = min(2*timeout, registerTimeoutMax)
	}
	cancel()
	sendQueue.close()
	<-writing
	return what
}

func (c *workerConnection) tokenFor(target connect) string {
	if target.maySendToken {
		return c.options.token
	}
	return ""
}

// noteUnclosed is WP-46: leases may have been lost with a stream, unless the server itself ended it.
func (c *workerConnection) noteUnclosed(target connect, what event, wasRegistered bool) {
	end, isEnd := what.(ended)
	isBreak := isEnd && end.code != codes.OK && !end.notLeader
	if wasRegistered {
		c.takeUnclosed()
		isBreak = isBreak && !c.session.sawShutdown()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if isBreak && c.unclosed == nil {
		c.unclosed = &target
	}
}

func (c *workerConnection) takeUnclosed() *connect {
	c.mu.Lock()
	defer c.mu.Unlock()
	target := c.unclosed
	c.unclosed = nil
	return target
}

// sayGoodbye is WP-46: it closes a session whose stream broke, if there is one.
func (c *workerConnection) sayGoodbye() {
	target := c.takeUnclosed()
	if target == nil || !c.session.wantsGoodbye() {
		return
	}
	conn, err := dial(c.options, target.endpoint)
	if err != nil {
		return
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), streamEndTime)
	defer cancel()
	stream, err := pb.NewWorkersClient(conn).Work(withToken(ctx, c.tokenFor(*target)))
	if err != nil || stream.Send(c.session.goodbye(c.clock())) != nil {
		return
	}
	for err = stream.CloseSend(); err == nil; {
		_, err = stream.Recv()
	}
}

// notConnected logs an attempt that ended before registration, and returns its event.
func (c *workerConnection) notConnected(at string, what event) event {
	if end, isEnd := what.(ended); isEnd && !isFatal(end.code) && !c.mayEnd() {
		c.logger.Debug("cronoq: no session", "endpoint", at, "reason", end.message)
		c.outage.failed(at, or(end.message, "the server ended the stream"))
	}
	return what
}

type workStream = grpc.BidiStreamingClient[pb.WorkerMessage, pb.ServerMessage]

// writeAll writes what the send queue holds, in order, and then ends this side of the stream.
func writeAll(stream workStream, sendQueue *queue[*pb.WorkerMessage]) {
	for {
		messages, isOpen := sendQueue.take()
		if !isOpen {
			// An error means that the stream has ended, which its reader sees too.
			_ = stream.CloseSend()
			return
		}
		for _, message := range messages {
			if stream.Send(message) != nil {
				return // The reader learns why.
			}
		}
	}
}

func (c *workerConnection) follow(
	stream workStream, sendQueue *queue[*pb.WorkerMessage], at string,
) (end event, isRegistered bool) {
	for {
		message, err := stream.Recv()
		if err != nil {
			what, reason := c.endOf(stream, err)
			if !isRegistered {
				if !c.expiry.Stop() {
					what = ended{code: codes.Unavailable, message: noAnswerYet}
				}
				c.declarations.notRegistered(err)
				return c.notConnected(at, what), false
			}
			c.session.broken()
			if c.session.wasCut() && c.cuts.add(c.clock()) {
				c.logger.Warn(cutsWarning(at, reason))
			}
			c.listener.disconnected(at, reason)
			return what, true
		}
		if isRegistered {
			c.take(message)
			continue
		}
		if message.GetShutdown() != nil {
			c.session.receive(message, c.clock())
		}
		if answer := message.GetRegistered(); answer != nil {
			isRegistered = true
			c.expiry.Stop()
			c.longerTimeout = 0
			c.accepted(answer, sendQueue, at)
		}
	}
}

func (c *workerConnection) accepted(answer *pb.Registered, sendQueue *queue[*pb.WorkerMessage], at string) {
	c.policy.decide(registered{}, c.clock())
	c.declarations.registered(answer, c.logger)
	if c.wantsPrefetch && answer.GetPrefetch() == 0 { // WP-100
		c.wantsPrefetch = false
		c.logger.Warn("cronoq: this server does not prefetch, so the option Prefetch has no effect; upgrade the server")
	}
	lost, undelivered := c.session.accepted(answer, sendQueue.put, c.clock())
	for _, row := range undelivered {
		c.logger.Error("cronoq: task failed", "task", row.task, "message", row.report.GetFail().GetMessage())
	}
	notify(c.resetTimer)
	c.slow.Stop()
	if !c.outage.connected(at) {
		c.logger.Info("cronoq: connected", "endpoint", at)
	}
	c.listener.connected(at)
	if len(lost) > 0 {
		c.listener.stopAttempts(lost)
	}
	c.listener.changed()
}

func (c *workerConnection) take(message *pb.ServerMessage) {
	got := c.session.receive(message, c.clock())
	if len(got.begun) > 0 {
		// Other leases bring no tick forward, and a tick visits every lease that the worker holds.
		if slices.ContainsFunc(got.begun, hasOwnTTL) {
			notify(c.resetTimer)
		}
		c.listener.begin(got.begun)
	}
	if len(got.stopped) > 0 {
		c.listener.stopAttempts(got.stopped)
	}
	if got.shutdown != nil {
		c.logger.Info("cronoq: server is shutting down", "reason", got.shutdown.GetReason())
	}
	c.mu.Lock()
	isClosing := c.isClosing
	c.mu.Unlock()
	if isClosing {
		c.listener.changed()
	}
}

func hasOwnTTL(run *runningAttempt) bool { return run.message.LeaseTtlS != nil }

// endOf returns what the end of a stream means, and a human-readable reason.
func (c *workerConnection) endOf(stream workStream, err error) (event, string) {
	if errors.Is(err, io.EOF) {
		return ended{code: codes.OK, notLeader: c.session.sawNotLeader()}, "the server ended the stream"
	}
	from := callError(err, headerOf(stream), stream.Trailer())
	code := status.Code(err)
	if named, isNamed := from.Details[shardEndpointKey]; isNamed && code == codes.FailedPrecondition {
		return redirected{named}, fmt.Sprintf("redirected to %s", named)
	}
	notLeader := from.Reason == ReasonNotLeader || c.session.sawNotLeader()
	return ended{code, notLeader, from.Message}, from.Message
}

func (c *workerConnection) runHeartbeatTimer() {
	for !c.over() {
		now := c.clock()
		timer := time.NewTimer(c.session.nextTick(now) - now)
		select {
		case <-timer.C:
		case <-c.resetTimer:
		}
		timer.Stop()
		if expired := c.session.tick(c.clock()); len(expired) > 0 {
			c.listener.stopAttempts(expired)
		}
	}
}

// over is true when the connection will not connect again.
func (c *workerConnection) over() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.isOver
}

// hasEnded is true when the last stream is gone as well.
func (c *workerConnection) hasEnded() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.isEnded
}

// limitDelays is RR-23: it ends a pending delay, and fits the later ones into the drain.
func (c *workerConnection) limitDelays(drainEndsAt instant) {
	c.mu.Lock()
	c.drainEndsAt, c.isDelayStale = drainEndsAt, true
	c.mu.Unlock()
	notify(c.wake)
}

// close lets the connection end once the session owes the server nothing.
func (c *workerConnection) close() {
	c.mu.Lock()
	c.isClosing = true
	c.mu.Unlock()
	notify(c.wake)
}

// halfClose ends this side of the stream permanently; the server ends the other.
func (c *workerConnection) halfClose() {
	isRegistering := c.session.awaitsRegistration()
	c.mu.Lock()
	c.isOver = true
	if c.sendQueue != nil {
		if isRegistering { // A slow server must not take this end for a break.
			c.sendQueue.put(&pb.WorkerMessage{Message: &pb.WorkerMessage_SetSlots{SetSlots: &pb.SetSlots{}}})
		}
		c.sendQueue.close()
	}
	c.mu.Unlock()
	notify(c.wake)
	notify(c.resetTimer)
}

// abandon ends everything now, whatever the session still owes.
func (c *workerConnection) abandon() {
	c.mu.Lock()
	c.isOver = true
	if c.cancel != nil {
		c.cancel()
	}
	c.mu.Unlock()
	notify(c.wake)
	notify(c.resetTimer)
}
