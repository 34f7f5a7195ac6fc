package cronoq

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// scriptedTasks answers calls by functions of the test; what has none is not known to the server.
type scriptedTasks struct {
	pb.UnimplementedTasksServer
	submit     func(context.Context, *pb.SubmitRequest) (*pb.SubmitResponse, error)
	submitMany func(context.Context, *pb.SubmitManyRequest) (*pb.SubmitManyResponse, error)
	get        func(context.Context, *pb.GetRequest) (*pb.TaskInfo, error)
	list       func(context.Context, *pb.ListTasksRequest) (*pb.ListTasksResponse, error)
	wait       func(context.Context, *pb.WaitRequest) (*pb.TaskResult, error)
	waitMany   func(*pb.WaitManyRequest, func(*pb.TaskResults) error, context.Context) error
	batches    func(*pb.WatchRequest, func(*pb.StatusEvents) error) error
	watch      func(*pb.WatchRequest, func(*pb.StatusEvent) error) error
}

var errUnknownCall = status.Error(codes.Unimplemented, "unknown call")

func (s *scriptedTasks) Submit(ctx context.Context, asked *pb.SubmitRequest) (*pb.SubmitResponse, error) {
	if s.submit == nil {
		return nil, errUnknownCall
	}
	return s.submit(ctx, asked)
}

func (s *scriptedTasks) SubmitMany(
	ctx context.Context, asked *pb.SubmitManyRequest,
) (*pb.SubmitManyResponse, error) {
	if s.submitMany == nil {
		return nil, errUnknownCall
	}
	return s.submitMany(ctx, asked)
}

func (s *scriptedTasks) Get(ctx context.Context, asked *pb.GetRequest) (*pb.TaskInfo, error) {
	if s.get == nil {
		return nil, errUnknownCall
	}
	return s.get(ctx, asked)
}

func (s *scriptedTasks) ListTasks(
	ctx context.Context, asked *pb.ListTasksRequest,
) (*pb.ListTasksResponse, error) {
	if s.list == nil {
		return nil, errUnknownCall
	}
	return s.list(ctx, asked)
}

func (s *scriptedTasks) Wait(ctx context.Context, asked *pb.WaitRequest) (*pb.TaskResult, error) {
	if s.wait == nil {
		return nil, errUnknownCall
	}
	return s.wait(ctx, asked)
}

func (s *scriptedTasks) WaitMany(
	asked *pb.WaitManyRequest, stream grpc.ServerStreamingServer[pb.TaskResults],
) error {
	if s.waitMany == nil {
		return errUnknownCall
	}
	return s.waitMany(asked, stream.Send, stream.Context())
}

func (s *scriptedTasks) WatchBatches(
	asked *pb.WatchRequest, stream grpc.ServerStreamingServer[pb.StatusEvents],
) error {
	if s.batches == nil {
		return errUnknownCall
	}
	return s.batches(asked, stream.Send)
}

func (s *scriptedTasks) Watch(
	asked *pb.WatchRequest, stream grpc.ServerStreamingServer[pb.StatusEvent],
) error {
	if s.watch == nil {
		return errUnknownCall
	}
	return s.watch(asked, stream.Send)
}

func newTestClient(t *testing.T, tasks *scriptedTasks, options ClientOptions) *Client {
	t.Helper()
	options.Endpoint = startScripted(t, tasks, nil).endpoint
	options.Backoff = swift
	client, err := NewClient(options)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

// admitAll admits every task; the id is the length of its kind.
func admitAll(asked *pb.SubmitManyRequest) *pb.SubmitManyResponse {
	answer := &pb.SubmitManyResponse{}
	for _, task := range asked.GetTasks() {
		admitted := &pb.SubmitResponse{Id: uint64(len(task.GetKind()))}
		answer.Outcomes = append(answer.Outcomes, &pb.SubmitOutcome{
			Outcome: &pb.SubmitOutcome_Response{Response: admitted},
		})
	}
	return answer
}

func refusedOutcome(from *status.Status) *pb.SubmitOutcome {
	return &pb.SubmitOutcome{Outcome: &pb.SubmitOutcome_Error{Error: from.Proto()}}
}

// TestClient_ConcurrentSubmitsShareRequests holds the first two requests while others gather.
// They do not fill a request, which would leave at once.
func TestClient_ConcurrentSubmitsShareRequests(t *testing.T) {
	var requests, inFlight, most atomic.Int32
	held, release := make(chan struct{}, 100), make(chan struct{})
	tasks := &scriptedTasks{submitMany: func(
		_ context.Context, asked *pb.SubmitManyRequest,
	) (*pb.SubmitManyResponse, error) {
		requests.Add(1)
		most.Store(max(most.Load(), inFlight.Add(1)))
		defer inFlight.Add(-1)
		held <- struct{}{}
		<-release
		return admitAll(asked), nil
	}}
	client := newTestClient(t, tasks, ClientOptions{})
	var callers sync.WaitGroup
	submit := func() {
		if _, err := client.Submit(within(t), TaskSpec{Kind: "k"}); err != nil {
			t.Error(err)
		}
	}
	callers.Go(submit)
	<-held
	callers.Go(submit)
	<-held
	for range 100 {
		callers.Go(submit)
	}
	for {
		batcher := client.submits.of(lane{pool: "default"})
		batcher.mu.Lock()
		waiting := 0
		for _, each := range batcher.queue {
			waiting += len(each.members)
		}
		batcher.mu.Unlock()
		if waiting == 100 {
			break
		}
		runtime.Gosched()
	}
	close(release)
	callers.Wait()
	if requests.Load() != 3 || most.Load() != submitsInFlight {
		t.Errorf("%d requests, %d at a time", requests.Load(), most.Load())
	}
}

// TestClient_RepeatsOnlyWhatIsSafe loses a request with a keyed and an unkeyed task.
func TestClient_RepeatsOnlyWhatIsSafe(t *testing.T) {
	sent := map[string]*atomic.Int32{"k": {}, "keyed": {}}
	tasks := &scriptedTasks{submitMany: func(
		_ context.Context, asked *pb.SubmitManyRequest,
	) (*pb.SubmitManyResponse, error) {
		var times int32
		for _, task := range asked.GetTasks() {
			times = sent[task.GetKind()].Add(1)
		}
		switch times {
		case 1:
			return nil, refusal(t, codes.Unavailable, "NOT_LEADER", "standby", nil)
		case 2:
			return nil, status.Error(codes.Unavailable, "lost")
		}
		return admitAll(asked), nil
	}}
	client := newTestClient(t, tasks, ClientOptions{})
	outcomes := client.SubmitMany(within(t), []TaskSpec{{Kind: "k"}, {Kind: "keyed", Key: "a"}})
	if !errors.Is(outcomes[0].Err, ErrUnavailable) || sent["k"].Load() != 2 {
		t.Errorf("got %v after %d requests", outcomes[0].Err, sent["k"].Load())
	}
	if outcomes[1].Err != nil || outcomes[1].Handle.ID != 5 || sent["keyed"].Load() != 3 {
		t.Errorf("got %+v after %d requests", outcomes[1], sent["keyed"].Load())
	}
}

// TestClient_ParksForAFullPoolAndTypesRefusals gives each task of a request its own outcome.
func TestClient_ParksForAFullPoolAndTypesRefusals(t *testing.T) {
	tasks := &scriptedTasks{
		submitMany: func(_ context.Context, asked *pb.SubmitManyRequest) (*pb.SubmitManyResponse, error) {
			answer := admitAll(asked)
			for index, task := range asked.GetTasks() {
				details := map[string]string{"field": fmt.Sprintf("tasks[%d].kind", index), "index": "1"}
				switch task.GetKind() {
				case "full":
					answer.Outcomes[index] = refusedOutcome(
						refusalStatus(t, codes.ResourceExhausted, "QUEUE_FULL", "full", nil))
				case "bad":
					answer.Outcomes[index] = refusedOutcome(refusalStatus(t, codes.InvalidArgument,
						"INVALID_FIELD", fmt.Sprintf("tasks[%d].kind: bad", index), details))
				}
			}
			return answer, nil
		},
		submit: func(_ context.Context, asked *pb.SubmitRequest) (*pb.SubmitResponse, error) {
			return &pb.SubmitResponse{Id: 77, Duplicate: true}, nil
		},
	}
	client := newTestClient(t, tasks, ClientOptions{})
	outcomes := client.SubmitMany(within(t), []TaskSpec{{Kind: "k"}, {Kind: "full"}, {Kind: "bad"},
		{Kind: "k", Payload: make(chan int)}, {Kind: "k", Payload: make([]byte, 5_000_000)}})
	if outcomes[0].Err != nil || outcomes[1].Err != nil || outcomes[1].Handle.ID != 77 {
		t.Errorf("got %+v", outcomes)
	}
	var refused *Error
	if !errors.As(outcomes[2].Err, &refused) || !errors.Is(refused, ErrInvalidField) ||
		!errors.Is(refused, ErrInvalidRequest) || errors.Is(refused, ErrNotFound) ||
		refused.Reason != ReasonInvalidField || refused.Details["field"] != "kind" ||
		refused.Message != "kind: bad" {
		t.Errorf("got %+v", refused)
	}
	if !errors.Is(outcomes[3].Err, ErrPayload) || !errors.Is(outcomes[4].Err, ErrTooLarge) {
		t.Errorf("got %v, %v", outcomes[3].Err, outcomes[4].Err)
	}
}

// TestClient_WorksWithOldServers falls back on single calls.
func TestClient_WorksWithOldServers(t *testing.T) {
	tasks := &scriptedTasks{
		submit: func(_ context.Context, asked *pb.SubmitRequest) (*pb.SubmitResponse, error) {
			return &pb.SubmitResponse{Id: 8}, nil
		},
		wait: func(_ context.Context, asked *pb.WaitRequest) (*pb.TaskResult, error) {
			return &pb.TaskResult{Id: asked.GetTask().GetId(), Status: pb.TaskStatus_TASK_STATUS_SUCCEEDED,
				Output: []byte(`"done"`), ContentType: jsonType}, nil
		},
		watch: func(_ *pb.WatchRequest, send func(*pb.StatusEvent) error) error {
			return send(&pb.StatusEvent{Id: 8, Status: pb.TaskStatus_TASK_STATUS_SUCCEEDED})
		},
	}
	client := newTestClient(t, tasks, ClientOptions{})
	for range 2 {
		handle, err := client.Submit(within(t), TaskSpec{Kind: "k"})
		if err != nil {
			t.Fatal(err)
		}
		if text, err := Result[string](within(t), handle); err != nil || text != "done" {
			t.Errorf("got %q, %v", text, err)
		}
	}
	for event, err := range client.Watch(within(t), WatchOptions{}) {
		if err != nil || event.ID != 8 {
			t.Errorf("got %+v, %v", event, err)
		}
		break
	}
	if _, err := client.Detail(within(t), ByID(8)); !errors.Is(err, ErrUnsupported) {
		t.Errorf("got %v", err)
	}
}

// TestClient_SteadyWaitsLeaveAStreamOpen gives a distant server the time to answer, within four
// streams.
func TestClient_SteadyWaitsLeaveAStreamOpen(t *testing.T) {
	requests := make(chan []uint64, 70)
	tasks := &scriptedTasks{waitMany: func(
		asked *pb.WaitManyRequest, _ func(*pb.TaskResults) error, ctx context.Context,
	) error {
		requests <- asked.GetIds()
		<-ctx.Done()
		return nil
	}}
	client := newTestClient(t, tasks, ClientOptions{})
	var lastAsked []uint64
	for id := uint64(1); id <= 70; id++ {
		client.waits.begin(id)
		lastAsked = append(lastAsked, id)
		for _, target := range <-requests {
			lastAsked[target-1] = id
		}
		if open := slices.Compact(slices.Sorted(slices.Values(lastAsked))); len(open) > 4 {
			t.Fatalf("the streams of waits %v are open", open)
		}
	}
	if last := slices.Max(lastAsked[:40]); last > 55 {
		t.Fatalf("wait %d reopened the pinned stream", last)
	}
}

// TestClient_WaitGetsTheEndOfADeletedTask covers a delete by an earlier waiter.
func TestClient_WaitGetsTheEndOfADeletedTask(t *testing.T) {
	for _, end := range []TaskStatus{Succeeded, Failed} {
		late := &waiter{number: 2, done: make(chan struct{})}
		waits := &sharedWaits{waiting: map[uint64][]*waiter{1: {late}}}
		waits.answer(1, TaskResult{ID: 1, Status: end}, 1)
		waits.settle(1, TaskResult{}, ErrTaskUnknown)
		if late.result.Status != end || late.err != nil {
			t.Errorf("got %v, %v instead of %v", late.result.Status, late.err, end)
		}
	}
}

// TestClient_WaitIgnoresAFailureAskedForEarlier covers a redrive while that answer is in flight.
func TestClient_WaitIgnoresAFailureAskedForEarlier(t *testing.T) {
	answers := make(chan chan pb.TaskStatus, 2)
	first, second := make(chan pb.TaskStatus, 1), make(chan pb.TaskStatus, 1)
	answers <- first
	answers <- second
	opened := make(chan struct{}, 2)
	tasks := &scriptedTasks{waitMany: func(
		_ *pb.WaitManyRequest, send func(*pb.TaskResults) error, _ context.Context,
	) error {
		answer := <-answers
		opened <- struct{}{}
		return send(&pb.TaskResults{Results: []*pb.TaskResult{{Id: 1, Status: <-answer}}})
	}}
	waits := newTestClient(t, tasks, ClientOptions{}).waits
	early := waits.begin(1)
	<-opened
	late := waits.begin(1)
	first <- pb.TaskStatus_TASK_STATUS_FAILED
	if got, err := waits.result(within(t), 1, early); got.Status != Failed {
		t.Errorf("the early wait got %v, %v", got.Status, err)
	}
	second <- pb.TaskStatus_TASK_STATUS_SUCCEEDED
	if got, err := waits.result(within(t), 1, late); got.Status != Succeeded {
		t.Errorf("the late wait got %v, %v", got.Status, err)
	}
}

// TestClient_WaitsShareStreamsAndSurviveBreaks answers over a second stream what the first left.
func TestClient_WaitsShareStreamsAndSurviveBreaks(t *testing.T) {
	var opened atomic.Int32
	tasks := &scriptedTasks{waitMany: func(
		asked *pb.WaitManyRequest, send func(*pb.TaskResults) error, _ context.Context,
	) error {
		isFirst := opened.Add(1) == 1
		answer := &pb.TaskResults{}
		for _, id := range asked.GetIds() {
			if id == 3 {
				refused := refusalStatus(t, codes.NotFound, "TASK_UNKNOWN", "unknown", nil)
				answer.Errors = append(answer.Errors, &pb.WaitError{
					Task: writeRef(ByID(id)), Status: refused.Proto(),
				})
			} else if !isFirst || id == 1 {
				answer.Results = append(answer.Results, &pb.TaskResult{
					Id: id, Status: pb.TaskStatus_TASK_STATUS_FAILED, Message: "why",
				})
			}
		}
		if err := send(answer); err != nil {
			return err
		}
		return status.Error(codes.Unavailable, "leader gone")
	}}
	client := newTestClient(t, tasks, ClientOptions{})
	results, err := client.WaitMany(within(t), 1, 2, 1)
	if err != nil || len(results) != 3 || results[1].ID != 2 || results[2].ID != 1 {
		t.Errorf("got %+v, %v", results, err)
	}
	if _, err := client.Wait(within(t), ByID(3)); !errors.Is(err, ErrTaskUnknown) {
		t.Errorf("got %v", err)
	}
	var ended *TaskFailedError
	err = client.Result(within(t), ByID(4), nil)
	if !errors.As(err, &ended) || !errors.Is(err, ErrTaskFailed) || ended.Message != "why" {
		t.Errorf("got %v", err)
	}
}

// TestClient_WaitEndsWithItsContext waits for a task that does not end.
func TestClient_WaitEndsWithItsContext(t *testing.T) {
	begun := make(chan struct{}, 10)
	tasks := &scriptedTasks{waitMany: func(
		_ *pb.WaitManyRequest, _ func(*pb.TaskResults) error, ctx context.Context,
	) error {
		begun <- struct{}{}
		<-ctx.Done()
		return ctx.Err()
	}}
	client := newTestClient(t, tasks, ClientOptions{})
	short, cancel := context.WithTimeout(within(t), time.Millisecond)
	defer cancel()
	_, err := client.Wait(short, ByID(1))
	if !errors.Is(err, ErrWaitTimeout) || !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v", err)
	}
	long, stop := context.WithCancel(within(t))
	result := make(chan error, 1)
	go func() {
		_, err := client.Wait(long, ByID(2))
		result <- err
	}()
	<-begun
	stop()
	if err := <-result; !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
}

// TestClient_WatchResumesFromItsCursor breaks a watch after two events.
func TestClient_WatchResumesFromItsCursor(t *testing.T) {
	asked := make(chan string, 10)
	tasks := &scriptedTasks{batches: func(
		request *pb.WatchRequest, send func(*pb.StatusEvents) error,
	) error {
		cursor := string(request.GetAfterCursor())
		asked <- cursor
		if cursor == "gone" {
			return refusal(t, codes.DataLoss, "CURSOR_UNKNOWN", "too old", nil)
		}
		var number uint64
		fmt.Sscan(cursor, &number)
		for _, id := range []uint64{number + 1, number + 2} {
			event := &pb.StatusEvent{Id: id, Cursor: fmt.Append(nil, id)}
			if err := send(&pb.StatusEvents{Events: []*pb.StatusEvent{event}}); err != nil {
				return err
			}
		}
		return status.Error(codes.Unavailable, "leader gone")
	}}
	client := newTestClient(t, tasks, ClientOptions{})
	var seen []uint64
	for event, err := range client.Watch(within(t), WatchOptions{}) {
		if err != nil {
			t.Fatal(err)
		}
		if seen = append(seen, event.ID); len(seen) == 5 {
			break
		}
	}
	if fmt.Sprint(seen) != "[1 2 3 4 5]" || <-asked != "" || <-asked != "2" {
		t.Errorf("saw %v", seen)
	}
	for _, err := range client.Watch(within(t), WatchOptions{AfterCursor: []byte("gone")}) {
		if !errors.Is(err, ErrCursorUnknown) || !errors.Is(err, ErrWatchLost) {
			t.Errorf("got %v", err)
		}
	}
}

// slowWatches takes 100 seconds for each event, whose id is the number of its stream.
type slowWatches struct {
	pb.TasksClient
	streams uint64
}

type slowWatch struct {
	grpc.ClientStream
	done   <-chan struct{}
	number uint64
}

func (s *slowWatches) WatchBatches(
	ctx context.Context, _ *pb.WatchRequest, _ ...grpc.CallOption,
) (grpc.ServerStreamingClient[pb.StatusEvents], error) {
	s.streams++
	return slowWatch{done: ctx.Done(), number: s.streams}, nil
}

func (slowWatch) Header() (metadata.MD, error) { return metadata.MD{}, nil }
func (slowWatch) Trailer() metadata.MD         { return nil }

func (s slowWatch) Recv() (*pb.StatusEvents, error) {
	select {
	case <-s.done:
		return nil, status.Error(codes.Canceled, "cancelled")
	case <-time.After(100 * time.Second):
		return &pb.StatusEvents{Events: []*pb.StatusEvent{{Id: s.number}}}, nil
	}
}

// TestClient_WatchReopensASilentStream doubles its timeout, and does not count the reader's time.
func TestClient_WatchReopensASilentStream(t *testing.T) {
	client := newTestClient(t, &scriptedTasks{}, ClientOptions{})
	client.caller.tasks, client.caller.life = &slowWatches{}, context.Background()
	synctest.Test(t, func(t *testing.T) {
		count := 0
		for event, err := range client.Watch(t.Context(), WatchOptions{}) {
			if err != nil || event.ID != 3 {
				t.Fatalf("got stream %d, %v", event.ID, err)
			}
			if count++; count == 2 {
				break
			}
			<-time.After(time.Hour) // On the fake clock.
		}
	})
}

// TestClient_ListsPageByPage reads short pages until the end, and names what they lack.
func TestClient_ListsPageByPage(t *testing.T) {
	tasks := &scriptedTasks{list: func(
		_ context.Context, asked *pb.ListTasksRequest,
	) (*pb.ListTasksResponse, error) {
		switch asked.GetAfter() {
		case 0:
			return &pb.ListTasksResponse{Tasks: []*pb.TaskInfo{{Id: 1}}, NextAfter: 5}, nil
		case 5:
			return &pb.ListTasksResponse{NextAfter: 9, UnavailableShards: []string{"b"}}, nil
		}
		return &pb.ListTasksResponse{Tasks: []*pb.TaskInfo{{Id: 10}}}, nil
	}}
	client := newTestClient(t, tasks, ClientOptions{})
	pages := client.List(TaskFilter{}, ListOptions{})
	var seen []uint64
	for task, err := range pages.All(within(t)) {
		if err != nil {
			t.Fatal(err)
		}
		seen = append(seen, task.ID)
	}
	if fmt.Sprint(seen, pages.UnavailableShards()) != "[1 10] [b]" {
		t.Errorf("got %v, %v", seen, pages.UnavailableShards())
	}
}

// unavailableTasks refuses without a network, so that a test can run on a fake clock.
type unavailableTasks struct {
	pb.TasksClient
	tries int
}

func (u *unavailableTasks) Get(context.Context, *pb.GetRequest, ...grpc.CallOption) (*pb.TaskInfo, error) {
	u.tries++
	return nil, status.Error(codes.Unavailable, "gone")
}

func TestClient_CallsEndAtTheirDeadline(t *testing.T) {
	client := newTestClient(t, &scriptedTasks{}, ClientOptions{Deadline: time.Second})
	tasks := &unavailableTasks{}
	// The fake clock stands still during a wait on a channel from outside, such as that of life.
	client.caller.tasks, client.caller.life = tasks, context.Background()
	synctest.Test(t, func(t *testing.T) {
		deadline := time.Now().Add(time.Second)
		_, err := client.Get(context.Background(), ByID(1))
		left := time.Until(deadline)
		if !errors.Is(err, ErrUnavailable) || tasks.tries < 2 || left < 0 || left > lastTry {
			t.Errorf("got %v after %d tries, with %s left", err, tasks.tries, left)
		}
	})
}

func TestClient_RetriesWithItsTokenAndRefusesCallsOnceClosed(t *testing.T) {
	var tries atomic.Int32
	tasks := &scriptedTasks{get: func(ctx context.Context, _ *pb.GetRequest) (*pb.TaskInfo, error) {
		if from, _ := metadata.FromIncomingContext(ctx); len(from.Get("authorization")) != 1 {
			return nil, status.Error(codes.Unauthenticated, "no token")
		}
		if tries.Add(1) < 3 {
			return nil, refusal(t, codes.Unavailable, "STORE_UNAVAILABLE", "store gone", nil)
		}
		return &pb.TaskInfo{Id: 1}, nil
	}}
	client := newTestClient(t, tasks, ClientOptions{Token: "secret"})
	if _, err := client.Get(within(t), ByID(1)); err != nil {
		t.Errorf("got %v after %d tries", err, tries.Load())
	}
	client.Close()
	if _, err := client.Get(context.Background(), ByID(1)); !errors.Is(err, ErrClosed) {
		t.Errorf("got %v", err)
	}
	if _, err := client.Submit(context.Background(), TaskSpec{}); !errors.Is(err, ErrClosed) {
		t.Errorf("got %v", err)
	}
}

// TestErrors_KnowEveryReasonOfTheWire compares the sentinels with the contract.
func TestErrors_KnowEveryReasonOfTheWire(t *testing.T) {
	for number, name := range pb.ErrorReason_name {
		reason := reasonOf(name)
		kind, isKnown := byReason[reason]
		if number == 0 {
			continue
		}
		if !isKnown {
			t.Errorf("no sentinel for %s", name)
			continue
		}
		if err := statusError(refusalStatus(t, codes.Unknown, name, "", nil).Proto(), ""); !errors.Is(err, kind) {
			t.Errorf("%s became %v", name, err)
		}
	}
	if len(byReason) != len(pb.ErrorReason_name)-1 {
		t.Errorf("%d sentinels for %d reasons", len(byReason), len(pb.ErrorReason_name)-1)
	}
}

// TestClient_ReportsSubmissionsAsTheyBeginAndEnd gives tasks the trace context that the hook sets, and
// tells it how each submission ended.
func TestClient_ReportsSubmissionsAsTheyBeginAndEnd(t *testing.T) {
	sent := make(chan string, 10)
	tasks := &scriptedTasks{submitMany: func(
		_ context.Context, asked *pb.SubmitManyRequest,
	) (*pb.SubmitManyResponse, error) {
		for _, task := range asked.GetTasks() {
			sent <- task.GetTraceContext()["traceparent"]
		}
		return admitAll(asked), nil
	}}
	var seen []string
	hook := func(_ context.Context, submission *Submission) func(error) {
		submission.TraceContext = map[string]string{"traceparent": "span"}
		return func(err error) {
			seen = append(seen, fmt.Sprintf("%s %v %t", submission.Operation, submission.TaskIDs, err != nil))
		}
	}
	client := newTestClient(t, tasks, ClientOptions{OnSubmit: hook})
	if _, err := client.Submit(within(t), TaskSpec{Kind: "four"}); err != nil {
		t.Fatal(err)
	}
	own := map[string]string{"traceparent": "own"}
	client.SubmitMany(within(t), []TaskSpec{{Kind: "a"}, {Kind: "bb", TraceContext: own}})
	if _, err := client.SubmitBatch(within(t), []TaskSpec{{Kind: "a"}}); err == nil {
		t.Error("a call that the server does not know has succeeded")
	}
	if got := []string{<-sent, <-sent, <-sent}; !slices.Equal(got, []string{"span", "span", "own"}) {
		t.Errorf("tasks carried %q", got)
	}
	expected := []string{"submit [4] false", "submit_many [1 2] false", "submit_batch [] true"}
	if !slices.Equal(seen, expected) {
		t.Errorf("the hook saw %q", seen)
	}
}

// TestClient_AsksAStandbyAgainSoon however often it says that it does not lead, or not for long.
func TestClient_AsksAStandbyAgainSoon(t *testing.T) {
	client := newTestClient(t, &scriptedTasks{}, ClientOptions{})
	bounds := Backoff{Initial: 100 * time.Millisecond, Maximum: 5 * time.Second}
	for _, kind := range []error{ErrNotLeader, ErrStopping} {
		series := client.caller.newDelays()
		series.bounds = bounds
		for range 100 {
			if delay := series.next(failure(kind, "no")); delay > 200*time.Millisecond {
				t.Fatalf("%v: waits %s", kind, delay)
			}
		}
		var longest time.Duration
		for range 100 {
			longest = max(longest, series.next(failure(ErrUnavailable, "gone")))
		}
		if longest <= 200*time.Millisecond {
			t.Errorf("a server in trouble is asked again after %s at most", longest)
		}
	}
}

func TestClient_WatchGivesEveryEventACursor(t *testing.T) {
	tasks := &scriptedTasks{batches: func(_ *pb.WatchRequest, send func(*pb.StatusEvents) error) error {
		return send(&pb.StatusEvents{Events: []*pb.StatusEvent{{Id: 1}, {Id: 2}}, Cursor: []byte("after")})
	}}
	client := newTestClient(t, tasks, ClientOptions{})
	var cursors []string
	for event := range client.Watch(within(t), WatchOptions{AfterCursor: []byte("before")}) {
		if cursors = append(cursors, string(event.Cursor)); len(cursors) == 2 {
			break
		}
	}
	if !slices.Equal(cursors, []string{"before", "after"}) {
		t.Errorf("got %q", cursors)
	}
}

func TestClient_WaitsOutAnOutboxAndNoticesAnIgnoredSearch(t *testing.T) {
	ids := make(chan uint64, 2)
	ids <- 0
	ids <- 7
	server := startScripted(t, &scriptedTasks{
		get: func(context.Context, *pb.GetRequest) (*pb.TaskInfo, error) { return &pb.TaskInfo{Id: <-ids}, nil },
		list: func(context.Context, *pb.ListTasksRequest) (*pb.ListTasksResponse, error) {
			return &pb.ListTasksResponse{Tasks: []*pb.TaskInfo{{Id: 1}}}, nil
		},
	}, nil)
	client, _ := NewClient(ClientOptions{Endpoint: server.endpoint})
	defer client.Close()
	if id, err := client.idOf(within(t), ByKey("k")); id != 7 {
		t.Fatal(id, err)
	}
	var last error
	for _, last = range client.List(TaskFilter{Text: "x"}, ListOptions{}).All(within(t)) {
	}
	if !errors.Is(last, ErrUnsupported) {
		t.Fatal(last)
	}
}

// TestWithToken_ReplacesTheCredentialOfTheContext: a gateway's context carries its caller's header.
func TestWithToken_ReplacesTheCredentialOfTheContext(t *testing.T) {
	ctx := metadata.AppendToOutgoingContext(t.Context(), "Authorization", "Bearer other", "route", "a")
	sent, _ := metadata.FromOutgoingContext(withToken(ctx, "own"))
	if !slices.Equal(sent.Get("authorization"), []string{"Bearer own"}) || len(sent.Get("route")) != 1 {
		t.Errorf("sent %v", sent)
	}
}
