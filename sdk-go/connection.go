package cronoq

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
)

// A client's way to its server: one connection, and another one after an answer that another server
// leads. Behind a balancer the next connection may reach the leader; the same one never does.

// leaveAfter: a connection that is younger is kept, which bounds how often a client connects.
const leaveAfter = 100 * time.Millisecond

// streamAccepted is how long a stream must stay open to count as served: a wait may get no answer
// for minutes.
const streamAccepted = time.Second

// dialled is a connection with the calls on it. Its fields are guarded by that of the connection.
type dialled struct {
	conn   *grpc.ClientConn
	madeAt time.Time
	open   int
	isLeft bool
}

// connection makes the calls of a client; it is what the generated stubs call.
type connection struct {
	options connectOptions
	address string
	outage  outageLog

	mu       sync.Mutex
	current  *dialled
	all      map[*dialled]struct{}
	isClosed bool
}

func newConnection(options connectOptions, logger *slog.Logger) (*connection, error) {
	made := &connection{
		options: options, address: options.endpoint.String(), outage: outageLog{logger: logger},
		all: map[*dialled]struct{}{},
	}
	made.mu.Lock()
	defer made.mu.Unlock()
	return made, made.dial()
}

// dial makes a connection the current one; the lock is held.
func (c *connection) dial() error {
	conn, err := dial(c.options, c.options.endpoint, grpc.WithStatsHandler(sendTracker{}))
	if err != nil {
		return err
	}
	c.current = &dialled{conn: conn, madeAt: time.Now()}
	c.all[c.current] = struct{}{}
	return nil
}

// enter returns the connection for a call that begins now.
func (c *connection) enter() (*dialled, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.current.isLeft && !c.isClosed {
		if err := c.dial(); err != nil {
			return nil, err
		}
	}
	c.current.open++
	return c.current, nil
}

// leave ends a call; err is why it failed if it did.
func (c *connection) leave(on *dialled, err error, trailer metadata.MD) {
	if err != nil {
		c.logFailure(err, trailer)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	on.open--
	if err != nil && time.Since(on.madeAt) >= leaveAfter && indicatesOtherLeader(err, trailer) {
		on.isLeft = true
	}
	if on.isLeft && on.open == 0 { // Calls under way go on where they are.
		delete(c.all, on)
		_ = on.conn.Close() // It fails only if it is closed already.
	}
}

// logFailure updates the outage log after a call that ended with an error.
func (c *connection) logFailure(err error, trailer metadata.MD) {
	switch failed := callError(err, trailer); {
	case mayRepeat(failed, false):
		c.outage.failed(c.address, failed.Message)
	case len(trailer) > 0 && !errors.Is(failed, ErrUnavailable), errors.Is(err, io.EOF):
		c.outage.connected(c.address)
	}
}

// logIfSlow reports a connection that does not become ready soon, unless stop is called first.
func (c *connection) logIfSlow(on *dialled) (stop func()) {
	if on.conn.GetState() == connectivity.Ready {
		return func() {}
	}
	timer := time.AfterFunc(slowConnect, func() {
		if on.conn.GetState() != connectivity.Ready {
			c.outage.failed(c.address, noAnswerYet)
		}
	})
	return func() { timer.Stop() }
}

// sendTracker notes whether a call may have reached a server. It is also the key of that flag in the
// call's context.
type sendTracker struct{}

func (sendTracker) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (sendTracker) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (sendTracker) HandleConn(context.Context, stats.ConnStats)                       {}

func (sendTracker) HandleRPC(ctx context.Context, event stats.RPCStats) {
	isSent, isTracked := ctx.Value(sendTracker{}).(*atomic.Bool)
	if !isTracked {
		return
	}
	switch event := event.(type) {
	case *stats.OutHeader:
		isSent.Store(true)
	case *stats.Begin:
		if event.IsTransparentRetryAttempt { // The server left the previous stream unprocessed.
			isSent.Store(false)
		}
	}
}

// indicatesOtherLeader reports whether an answer means that another server leads, or will.
func indicatesOtherLeader(err error, trailer metadata.MD) bool {
	said := callError(err, trailer)
	return errors.Is(said, ErrNotLeader) || errors.Is(said, ErrStopping)
}

// Invoke makes a call with one answer.
func (c *connection) Invoke(
	ctx context.Context, method string, request, answer any, options ...grpc.CallOption,
) error {
	on, err := c.enter()
	if err != nil {
		return err
	}
	defer c.logIfSlow(on)()
	var trailer metadata.MD
	var isSent atomic.Bool
	ctx = context.WithValue(ctx, sendTracker{}, &isSent)
	// Only gRPC's transparent retry shows that a stream was unprocessed, and it needs the request.
	options = append(options, grpc.Trailer(&trailer), grpc.MaxRetryRPCBufferSize(math.MaxInt32))
	err = on.conn.Invoke(ctx, method, request, answer, options...)
	if err == nil {
		c.outage.connected(c.address)
	} else if status.Code(err) == codes.Unavailable && !isSent.Load() {
		err = unsentError{err}
	}
	c.leave(on, err, trailer)
	return err
}

// NewStream makes a call with many answers.
func (c *connection) NewStream(
	ctx context.Context, description *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	on, err := c.enter()
	if err != nil {
		return nil, err
	}
	defer c.logIfSlow(on)()
	stream, err := on.conn.NewStream(ctx, description, method, options...)
	if err != nil {
		if status.Code(err) == codes.Unavailable {
			err = unsentError{err}
		}
		c.leave(on, err, nil)
		return nil, err
	}
	counted := &countedStream{ClientStream: stream, connection: c, on: on}
	if c.outage.isDown.Load() {
		counted.accepted = time.AfterFunc(streamAccepted, func() { c.outage.connected(c.address) })
	}
	// The caller may abandon the stream without reading to its end.
	context.AfterFunc(ctx, func() { counted.ended(nil) })
	return counted, nil
}

// close ends all calls and connections.
func (c *connection) close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.isClosed = true
	var failed []error
	for each := range c.all {
		failed = append(failed, each.conn.Close())
	}
	clear(c.all)
	return errors.Join(failed...)
}

// countedStream notifies its connection, once, when it ends.
type countedStream struct {
	grpc.ClientStream
	connection *connection
	on         *dialled
	once       sync.Once
	accepted   *time.Timer // Set only during an outage.
}

// RecvMsg reads the next answer.
func (s *countedStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if err != nil {
		s.ended(err)
	} else if s.accepted != nil && s.accepted.Stop() {
		s.connection.outage.connected(s.connection.address)
	}
	return err
}

func (s *countedStream) ended(err error) {
	s.once.Do(func() {
		if s.accepted != nil {
			s.accepted.Stop()
		}
		var trailer metadata.MD
		if err != nil {
			trailer = s.Trailer()
		}
		s.connection.leave(s.on, err, trailer)
	})
}
