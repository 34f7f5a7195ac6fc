package cronoq

import (
	"context"
	"log/slog"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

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
