package cronoq

import (
	"bytes"
	"context"
	"errors"
	"io"
	"iter"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// watchSilenceTimeout is three intervals of an idle watch's bookmarks (RR-26).
const watchSilenceTimeout = 30 * time.Second

// WatchOptions say which changes to watch. With neither pools, ids nor keys: all tasks.
// The slices are read when a loop over the watch begins.
type WatchOptions struct {
	// Pools: tasks of these pools.
	Pools []string
	// IDs: these tasks.
	IDs []uint64
	// Keys: tasks with these keys.
	Keys []string
	// AllTransitions reports every status change, not only terminal ones.
	AllTransitions bool
	// AfterCursor resumes after an event seen before.
	AfterCursor []byte
}

// Watch watches status changes; it reconnects and resumes by itself, until its context ends or the
// reader stops. Terminal events are delivered at least once; other transitions may be missed across
// a reconnection. With an older server that has no cursors, the watch restarts instead of resuming.
// The last pair holds an error: ErrCursorUnknown when the server cannot resume from the cursor, the
// context's, or why the watch was refused.
func (c *Client) Watch(ctx context.Context, options WatchOptions) iter.Seq2[StatusEvent, error] {
	return func(yield func(StatusEvent, error) bool) {
		request := &pb.WatchRequest{
			Pools: options.Pools, Ids: options.IDs, Keys: options.Keys,
			AllTransitions: options.AllTransitions, AfterCursor: options.AfterCursor,
			Bookmarks: true,
		}
		request = proto.CloneOf(request) // The loop may reuse the options' slices.
		reader := &watchReader{caller: c.caller, request: request, yield: yield, timeout: watchSilenceTimeout}
		if err := reader.run(ctx); err != nil && !reader.isStopped {
			yield(StatusEvent{}, err)
		}
	}
}

// watchReader continues one watch across breaks, from the cursor of the last event or bookmark.
type watchReader struct {
	caller    *caller
	request   *pb.WatchRequest
	yield     func(StatusEvent, error) bool
	timeout   time.Duration // The longest wait for a message.
	isStopped bool          // The reader has stopped.
}

func (w *watchReader) run(ctx context.Context) error {
	if err := validateStrings(w.request); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(w.caller.life, cancel)()
	series := w.caller.newDelays()
	read := w.readBatches
	isSingle := false
	began := time.Now()
	for {
		err := read(withToken(ctx, w.caller.connection.token), series)
		switch {
		case w.isStopped:
			return nil
		case w.caller.isClosed():
			return failure(ErrClosed, "the client is closed")
		case ctx.Err() != nil:
			return outOfTime(ctx, "watch", nil)
		case errors.Is(err, ErrDeadline) && isPastDeadline(ctx):
			w.caller.pause(ctx, time.Second) // gRPC's timer came first, and callers look at ctx.Err.
			return outOfTime(ctx, "watch", nil)
		case errors.Is(err, ErrUnsupported) && !isSingle:
			read, isSingle = w.readSingles, true
			continue
		case err != nil && !w.isResumable(err):
			return err
		}
		// A stream that ends without an error ends for its server's reasons: go on likewise.
		w.caller.pause(ctx, series.next(err))
		w.request.FirstTryUnixNs = began.UnixNano()
		w.request.AgeMs = 0
		if len(w.request.AfterCursor) == 0 {
			w.request.AgeMs = uint64(time.Since(began).Milliseconds()) + 1 // Rounded up.
		}
	}
}

// isResumable: when the reader was too slow the stream is gone, but the cursor says where it stands.
func (w *watchReader) isResumable(err error) bool {
	isSlow := errors.Is(err, ErrWatchTooSlow) && len(w.request.AfterCursor) > 0
	return isSlow || errors.Is(err, ErrUnavailable)
}

func (w *watchReader) readBatches(ctx context.Context, series *delays) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silence := time.AfterFunc(w.timeout, cancel)
	defer silence.Stop()
	cursor := w.request.AfterCursor
	err := readStream(ctx, w.caller.tasks.WatchBatches, w.request,
		func(message *pb.StatusEvents) bool {
			silence.Stop() // The reader's time is no silence.
			defer silence.Reset(w.timeout)
			events := message.GetEvents()
			for index, event := range events {
				// Older servers send only the batch's cursor, which is valid after its last event.
				if len(event.Cursor) == 0 {
					event.Cursor = w.request.AfterCursor
					if index == len(events)-1 {
						event.Cursor = message.GetCursor()
					}
				}
				if !w.emit(event, series) {
					return false
				}
			}
			w.moveTo(message.GetCursor())
			return true
		})
	if ctx.Err() != nil { // By the timer, or else run ends the watch.
		err = nil
		w.timeout *= 2 // A long replay from the store is silent too.
	}
	if !bytes.Equal(w.request.AfterCursor, cursor) {
		w.timeout = watchSilenceTimeout
	}
	return err
}

func (w *watchReader) readSingles(ctx context.Context, series *delays) error {
	return readStream(ctx, w.caller.tasks.Watch, w.request,
		func(event *pb.StatusEvent) bool { return w.emit(event, series) })
}

// readStream reads a stream until it ends, breaks or its consumer stops.
func readStream[Message any](
	ctx context.Context,
	open func(context.Context, *pb.WatchRequest, ...grpc.CallOption) (
		grpc.ServerStreamingClient[Message], error),
	request *pb.WatchRequest, take func(*Message) bool,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := open(ctx, request)
	if err != nil {
		return callError(err)
	}
	for {
		message, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return callError(err, headerOf(stream), stream.Trailer())
		}
		if !take(message) {
			return nil
		}
	}
}

func (w *watchReader) emit(message *pb.StatusEvent, series *delays) bool {
	series.reset()
	event := readEvent(message)
	event.Cursor = bytes.Clone(event.Cursor) // The reader may change it.
	if !w.yield(event, nil) {
		w.isStopped = true
		return false
	}
	// Moved only after the reader took the event: a break resumes before it.
	w.moveTo(message.GetCursor())
	return true
}

func (w *watchReader) moveTo(cursor []byte) {
	if len(cursor) > 0 {
		w.request.AfterCursor = cursor
	}
}

func isPastDeadline(ctx context.Context) bool {
	deadline, hasOne := ctx.Deadline()
	return hasOne && !time.Now().Before(deadline)
}
