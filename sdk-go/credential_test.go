package cronoq

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// TestClient_SharesNoCallBetweenCredentials has a server whose answers name the credential that it got.
func TestClient_SharesNoCallBetweenCredentials(t *testing.T) {
	seen := func(ctx context.Context) string {
		return cell(metadata.ValueFromIncomingContext(ctx, "authorization"), 0)
	}
	tasks := &scriptedTasks{
		submitMany: func(ctx context.Context, asked *pb.SubmitManyRequest) (*pb.SubmitManyResponse, error) {
			number, _ := strconv.ParseUint(seen(ctx), 10, 64)
			admitted := &pb.SubmitOutcome_Response{Response: &pb.SubmitResponse{Id: number + 1}}
			outcomes := slices.Repeat([]*pb.SubmitOutcome{{Outcome: admitted}}, len(asked.GetTasks()))
			return &pb.SubmitManyResponse{Outcomes: outcomes}, nil
		},
		waitMany: func(_ *pb.WaitManyRequest, send func(*pb.TaskResults) error, ctx context.Context) error {
			result := &pb.TaskResult{Id: 1, Status: pb.TaskStatus_TASK_STATUS_FAILED, Message: seen(ctx)}
			return send(&pb.TaskResults{Results: []*pb.TaskResult{result}})
		},
	}
	client := newTestClient(t, tasks, ClientOptions{})
	var calls sync.WaitGroup
	for index := range uint64(40) {
		number, credential, ctx := index%4, "", within(t)
		if number > 0 {
			credential = strconv.FormatUint(number, 10)
			ctx = metadata.AppendToOutgoingContext(ctx, "authorization", credential)
		}
		calls.Go(func() {
			if handle, err := client.Submit(ctx, TaskSpec{}); err != nil || handle.ID != number+1 {
				t.Errorf("the submit of %q got %+v, %v", credential, handle, err)
			}
			if result, err := client.Wait(ctx, ByID(1)); err != nil || result.Message != credential {
				t.Errorf("the wait of %q got %+v, %v", credential, result, err)
			}
			if results, err := client.WaitMany(ctx, 1); err != nil || results[0].Message != credential {
				t.Errorf("the waits of %q got %+v, %v", credential, results, err)
			}
		})
	}
	calls.Wait()
	if kept := len(client.borrowed.byCredential); kept > 0 {
		t.Errorf("the waits of %d credentials are kept", kept)
	}
}

// A submit to a full pool and a wait by key make calls of their own.
func TestClient_SendsOnlyTheCredentialWithSubmitsAndWaits(t *testing.T) {
	check := func(ctx context.Context) {
		got, _ := metadata.FromIncomingContext(ctx)
		if !slices.Equal(got["authorization"], []string{"Bearer a"}) || got["user"] != nil {
			t.Errorf("got %v", got)
		}
	}
	full := refusedOutcome(refusalStatus(t, codes.ResourceExhausted, "QUEUE_FULL", "full", nil))
	tasks := &scriptedTasks{
		submitMany: func(ctx context.Context, _ *pb.SubmitManyRequest) (*pb.SubmitManyResponse, error) {
			check(ctx)
			return &pb.SubmitManyResponse{Outcomes: []*pb.SubmitOutcome{full}}, nil
		},
		submit: func(ctx context.Context, _ *pb.SubmitRequest) (*pb.SubmitResponse, error) {
			check(ctx)
			return &pb.SubmitResponse{Id: 1}, nil
		},
		get: func(ctx context.Context, _ *pb.GetRequest) (*pb.TaskInfo, error) {
			check(ctx)
			return &pb.TaskInfo{Id: 1}, nil
		},
		waitMany: func(_ *pb.WaitManyRequest, send func(*pb.TaskResults) error, ctx context.Context) error {
			check(ctx)
			return send(&pb.TaskResults{Results: []*pb.TaskResult{{Id: 1}}})
		},
	}
	client := newTestClient(t, tasks, ClientOptions{})
	ctx := metadata.AppendToOutgoingContext(within(t), "authorization", "Bearer a", "user", "Jörg")
	if _, err := client.Submit(ctx, TaskSpec{}); err != nil {
		t.Error(err)
	}
	if _, err := client.Wait(ctx, ByKey("k")); err != nil {
		t.Error(err)
	}
}

// TestOutOfTime_DoesNotMatchAnotherCallsError: an errgroup makes a sibling's error the context's cause.
func TestOutOfTime_DoesNotMatchAnotherCallsError(t *testing.T) {
	own := errors.New("the user left")
	for _, cause := range []error{own, &TaskFailedError{TaskID: 1}, failure(ErrTaskUnknown, "no task")} {
		ctx, cancel := context.WithCancelCause(t.Context())
		cancel(cause)
		err := outOfTime(ctx, "wait", nil)
		if !errors.Is(err, context.Canceled) || errors.Is(err, cause) != (cause == own) {
			t.Errorf("got %v for %v", err, cause)
		}
	}
}
