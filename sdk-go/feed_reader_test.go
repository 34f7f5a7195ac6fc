package cronoq

import (
	"context"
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
	return &pb.FeedPart{Ended: pb.TaskStatus_TASK_STATUS_SUCCEEDED}, nil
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
