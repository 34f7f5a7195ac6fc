package cronoq

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// busyTasks refuses the first read, then reports the task's end.
type busyTasks struct {
	pb.TasksClient
	busy  error
	reads int
}

func (b *busyTasks) ReadFeed(context.Context, *pb.ReadFeedRequest, ...grpc.CallOption) (*pb.FeedPart, error) {
	if b.reads++; b.reads == 1 {
		return nil, b.busy
	}
	return &pb.FeedPart{Ended: pb.TaskStatus_TASK_STATUS_SUCCEEDED, IncompleteAttempts: []uint32{1, 2}}, nil
}

func TestFollowing_OutlastsABusyServer(t *testing.T) {
	client := newTestClient(t, &scriptedTasks{}, ClientOptions{})
	tasks := &busyTasks{busy: refusal(t, codes.ResourceExhausted, "too_many_requests", "busy", nil)}
	client.caller.tasks = tasks
	for _, err := range client.Logs(within(t), ByID(1), LogOptions{Follow: true}) {
		t.Errorf("got %v", err)
	}
	if tasks.reads != 2 {
		t.Errorf("got %d reads", tasks.reads)
	}
}

// A follower that is ended between two tries reports that, and not the server's last refusal.
func TestFollowing_EndsForItsOwnReasonAtABusyServer(t *testing.T) {
	for _, want := range []error{context.Canceled, ErrClosed} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			life, end := context.WithCancel(t.Context())
			defer end()
			options, connection, _ := ClientOptions{}.filled()
			tasks := &busyTasks{busy: refusal(t, codes.ResourceExhausted, "too_many_requests", "busy", nil)}
			client := &Client{caller: &caller{options: options, connection: connection, tasks: tasks, life: life}}
			go func() {
				synctest.Wait()
				map[error]func(){context.Canceled: cancel, ErrClosed: end}[want]()
			}()
			var last error
			for _, err := range client.Logs(ctx, ByID(1), LogOptions{Follow: true}) {
				last = err
			}
			if !errors.Is(last, want) {
				t.Errorf("got %v, want %v", last, want)
			}
		})
	}
}

func TestLogs_WarnOfTheLostEndOfTheirAttempt(t *testing.T) {
	var logged strings.Builder
	client := newTestClient(t, &scriptedTasks{}, ClientOptions{})
	client.caller.tasks, client.caller.options.Logger = &busyTasks{reads: 1}, slog.New(slog.NewTextHandler(&logged, nil))
	for _, err := range client.Logs(within(t), ByID(1), LogOptions{Attempt: 1}) {
		t.Errorf("got %v", err)
	}
	if !strings.HasSuffix(logged.String(), "attempt=1\n") {
		t.Errorf("got %q", logged.String())
	}
}

// growingLog has two more lines at each read. Asked for its last ones, it ends at line 3.
type growingLog struct{ pb.TasksClient }

func (growingLog) ReadFeed(_ context.Context, request *pb.ReadFeedRequest, _ ...grpc.CallOption) (*pb.FeedPart, error) {
	if request.GetLast() > 0 {
		return &pb.FeedPart{Attempt: 1, First: 3, Count: 1}, nil
	}
	entries, err := proto.Marshal(&pb.FeedEntries{Entries: []*pb.FeedEntry{{}, {}}})
	return &pb.FeedPart{Attempt: 1, First: request.GetAfter() + 1, Count: 2, Entries: entries}, err
}

// Otherwise a reader that is slower than the handler would never finish.
func TestLogs_WithoutFollowLeaveOutLaterLines(t *testing.T) {
	client := newTestClient(t, &scriptedTasks{}, ClientOptions{})
	client.caller.tasks = growingLog{}
	count := 0
	for line, err := range client.Logs(within(t), ByID(1), LogOptions{}) {
		if count++; err != nil || line.Number > 3 {
			t.Fatalf("got line %d, %v", line.Number, err)
		}
	}
	if count != 3 {
		t.Errorf("got %d lines", count)
	}
}
