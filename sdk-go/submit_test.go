package cronoq

import (
	"context"
	"errors"
	"io"
	"math"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

func admitting() *scriptedTasks {
	return &scriptedTasks{
		submitMany: func(_ context.Context, asked *pb.SubmitManyRequest) (*pb.SubmitManyResponse, error) {
			return admitAll(asked), nil
		},
		submit: func(context.Context, *pb.SubmitRequest) (*pb.SubmitResponse, error) {
			return &pb.SubmitResponse{Id: 1}, nil
		},
	}
}

func TestSubmit_CopiesWhatTheCallerMayReuse(t *testing.T) {
	for _, codec := range []Codec{JSONCodec{}, TransformingCodec{Inner: JSONCodec{}}} {
		payload, pairs, amounts := []byte("a"), map[string]string{"a": "b"}, map[string]uint32{"a": 1}
		task := must(writeSpec(&TaskSpec{
			Payload: payload, Tags: pairs, Labels: pairs, TraceContext: pairs, Resources: amounts,
		}, codec))
		before := task.String()
		payload[0], pairs["a"], amounts["a"] = 'z', "z", 2
		if task.String() != before {
			t.Errorf("%s became %s", before, task)
		}
	}
}

func TestSubmit_AnInvalidTaskFailsAlone(t *testing.T) {
	client := newTestClient(t, admitting(), ClientOptions{})
	const bad = "caf\xe9"
	pairs := map[string]string{"a": bad}
	for field, task := range map[string]TaskSpec{
		"kind": {Kind: bad}, "pool": {Pool: bad}, "key": {Key: bad}, "tenant": {Tenant: bad},
		"content_type": {ContentType: bad}, "tags": {Tags: pairs}, "labels": {Labels: pairs},
		"trace_context": {TraceContext: pairs}, "resources": {Resources: map[string]uint32{bad: 1}},
		"deps": {Deps: []Dep{{Target: ByKey(bad)}}}, "deps[0]": {Deps: []Dep{{}}},
		"timeout_s": {Timeout: new(time.Duration)},
	} {
		outcomes := client.SubmitMany(within(t), []TaskSpec{{Kind: "a"}, task, {Kind: "bb"}})
		expectField(t, outcomes[1].Err, field)
		if outcomes[0].Err != nil || outcomes[2].Err != nil || outcomes[2].Handle.ID != 2 {
			t.Errorf("%s: got %+v", field, outcomes)
		}
	}
	_, err := client.SubmitBatch(within(t), []TaskSpec{{}, {Kind: bad}})
	if !errors.Is(err, ErrInvalidField) || !strings.Contains(err.Error(), "tasks[1]") {
		t.Errorf("got %v", err)
	}
}

func expectField(t *testing.T, err error, field string) {
	t.Helper()
	if refused, isOurs := errors.AsType[*Error](err); !isOurs || refused.Details["field"] != field {
		t.Errorf("%s: got %v", field, err)
	}
}

func TestInvalidArguments_AreRefusedByName(t *testing.T) {
	client := newTestClient(t, admitting(), ClientOptions{})
	_, err := client.Get(within(t), ByKey("\xff"))
	expectField(t, err, "key")
	_, err = client.Wait(within(t), ByID(0))
	expectField(t, err, "id")
	for _, err := range client.Watch(within(t), WatchOptions{Pools: []string{"\xff"}}) {
		expectField(t, err, "pools")
	}
	for field, options := range map[string]WorkerOptions{
		"Slots": {Slots: 1 << 32}, "Name": {Name: "\xff"}, "Pool": {Pool: "\xff"},
		"Labels": {Labels: map[string]string{"\xff": ""}}, "DrainTimeout": {DrainTimeout: -1},
	} {
		_, err := NewWorker(options)
		expectField(t, err, field)
	}
	worker := must(NewWorker(WorkerOptions{Endpoint: newScriptedServer(t).endpoint}))
	Handle(worker, "\xff", newGate().handle)
	expectField(t, worker.Start(), "kind")
}

func TestSubmit_IsNotRepeatedBecauseOfAnErrorsText(t *testing.T) {
	const dialFailed = `connection error: desc = "transport: Error while dialing`
	for _, failure := range []error{
		refusal(t, codes.Unavailable, "STORE_UNAVAILABLE", dialFailed, nil),
		status.Error(codes.Unavailable, dialFailed),
	} {
		var requests atomic.Int32
		client := newTestClient(t, &scriptedTasks{submitMany: func(
			_ context.Context, asked *pb.SubmitManyRequest,
		) (*pb.SubmitManyResponse, error) {
			if requests.Add(1) == 1 {
				return nil, failure
			}
			return admitAll(asked), nil
		}}, ClientOptions{})
		if _, err := client.Submit(within(t), TaskSpec{}); !errors.Is(err, ErrUnavailable) {
			t.Errorf("got %v after %d requests", err, requests.Load())
		}
	}
}

// lastWords accepts one HTTP/2 connection, and answers its first DATA frame with these bytes.
func lastWords(listener net.Listener, words string) {
	conn := must(listener.Accept())
	defer func() { _ = conn.Close() }()
	_ = listener.Close()
	must(io.WriteString(conn, "\x00\x00\x00\x04\x00\x00\x00\x00\x00")) // SETTINGS
	must(io.CopyN(io.Discard, conn, 24))                               // the client's preface
	for isData := false; !isData; {
		var head [9]byte
		must(io.ReadFull(conn, head[:]))
		must(io.CopyN(io.Discard, conn, int64(head[1])<<8|int64(head[2])))
		isData = head[3] == 0
	}
	if must(io.WriteString(conn, words)) > 0 {
		_, _ = io.Copy(io.Discard, conn)
	}
}

// gRPC gives ENHANCE_YOUR_CALM and INADEQUATE_SECURITY the codes of refusals.
func TestCall_AResetStreamIsNoRefusal(t *testing.T) {
	for _, code := range []string{"\x0b", "\x0c"} {
		listener := must(new(net.ListenConfig).Listen(within(t), "tcp", "127.0.0.1:0"))
		go lastWords(listener, "\x00\x00\x04\x03\x00\x00\x00\x00\x01\x00\x00\x00"+code)
		client := must(NewClient(ClientOptions{Endpoint: listener.Addr().String()}))
		if _, err := client.Submit(within(t), TaskSpec{}); !errors.Is(err, ErrUnavailable) {
			t.Errorf("after %q: got %v", code, err)
		}
		_ = client.Close()
	}
}

// A standby's refusal says nothing about an earlier try whose answer was lost.
func TestCall_ARefusedRetryLeavesTheOutcomeUnknown(t *testing.T) {
	client := newTestClient(t, admitting(), ClientOptions{})
	ctx := &lateContext{within(t), time.Now().Add(time.Hour)}
	tries := 0
	method := func(context.Context, *int, ...grpc.CallOption) (*int, error) {
		if tries++; tries == 1 {
			return nil, status.Error(codes.Unavailable, "lost")
		}
		ctx.deadline = time.Now()
		return nil, refusal(t, codes.Unavailable, "NOT_LEADER", "standby", nil)
	}
	_, err := call(ctx, client.caller, "Cancel", method, nil, true)
	if failed, isOurs := errors.AsType[*Error](err); !isOurs || failed.NotExecuted {
		t.Errorf("got %#v, want an unknown outcome", err)
	}
}

// The task may exist, unless the earlier try was refused too.
func TestSubmit_AFinalRefusalReportsALostTry(t *testing.T) {
	for reason, want := range map[string]string{"STORE_UNAVAILABLE": "unknown", "NOT_LEADER": ""} {
		var requests atomic.Int32
		client := newTestClient(t, &scriptedTasks{submitMany: func(
			context.Context, *pb.SubmitManyRequest,
		) (*pb.SubmitManyResponse, error) {
			if requests.Add(1)%2 == 1 {
				return nil, refusal(t, codes.Unavailable, reason, "first", nil)
			}
			return nil, status.Error(codes.Unauthenticated, "revoked")
		}}, ClientOptions{})
		_, batched := client.Submit(within(t), TaskSpec{Key: "k"})
		_, single := call(within(t), client.caller, "submit", client.caller.submitMany, &pb.SubmitManyRequest{}, true)
		for _, err := range []error{batched, single} {
			failed, _ := errors.AsType[*Error](err)
			if !errors.Is(err, ErrUnauthenticated) || failed.Details["executed"] != want {
				t.Errorf("after %s: got %#v", reason, err)
			}
		}
	}
}

// A gateway that cannot parse a token may use the words of a cut answer.
func TestCall_ARefusalKeepsItsKind(t *testing.T) {
	if err := callError(status.Error(codes.Unauthenticated, "unexpected EOF")); !errors.Is(err, ErrUnauthenticated) {
		t.Errorf("got %#v", err)
	}
}

// The key would otherwise be logged as the name of a missing file.
func TestClient_RefusesPEMContents(t *testing.T) {
	_, err := NewClient(ClientOptions{TLS: &TLSOptions{Cert: "c.pem", Key: "-----BEGIN secret"}})
	if err == nil || strings.Contains(err.Error(), "secret") {
		t.Errorf("got %v", err)
	}
}

// A call on a connection that broke may have been executed, unless the server has disowned it.
func TestCall_IsUnsentOnlyIfItsStreamWasUnprocessed(t *testing.T) {
	goAway := "\x00\x00\x08\x07" + strings.Repeat("\x00", 13)
	for words, isUnsent := range map[string]bool{"": false, goAway: true} {
		for _, size := range []int{0, 1 << 20} { // gRPC keeps 256 KiB for a retry by default.
			listener := must(new(net.ListenConfig).Listen(within(t), "tcp", "127.0.0.1:0"))
			go lastWords(listener, words)
			client := must(NewClient(ClientOptions{Endpoint: listener.Addr().String()}))
			request := &pb.SubmitManyRequest{Tasks: []*pb.TaskSpec{{Payload: make([]byte, size)}}}
			_, err := pb.NewTasksClient(client.caller.channel).SubmitMany(within(t), request)
			if callError(err).NotExecuted != isUnsent {
				t.Errorf("%d bytes, after %q: got %v", size, words, err)
			}
			_ = client.Close()
		}
	}
}

func TestSubmit_IsNotBlamedForAnEarlierFailure(t *testing.T) {
	for _, code := range []codes.Code{codes.DeadlineExceeded, codes.Unavailable} {
		client := newTestClient(t, &scriptedTasks{submitMany: func(
			context.Context, *pb.SubmitManyRequest,
		) (*pb.SubmitManyResponse, error) {
			return nil, status.Error(code, "earlier")
		}}, ClientOptions{})
		client.Submit(within(t), TaskSpec{})
		late, cancel := context.WithTimeout(within(t), 0)
		defer cancel()
		if _, err := client.Submit(late, TaskSpec{}); !errors.Is(err, ErrDeadline) || errors.Is(err, ErrUnavailable) {
			t.Errorf("got %v", err)
		}
	}
}

func TestSubmit_OverTheServersLimitIsTooLargeAlone(t *testing.T) {
	server := startScripted(t, admitting(), nil, grpc.MaxRecvMsgSize(1000))
	client := must(NewClient(ClientOptions{Endpoint: server.endpoint}))
	defer client.Close()
	outcomes := client.SubmitMany(within(t), []TaskSpec{{}, {Payload: make([]byte, 2000)}, {}})
	if outcomes[0].Err != nil || !errors.Is(outcomes[1].Err, ErrTooLarge) || outcomes[2].Err != nil {
		t.Errorf("got %+v", outcomes)
	}
}

func TestClient_TakesTheLargestDurations(t *testing.T) {
	tasks := &scriptedTasks{waitMany: func(
		_ *pb.WaitManyRequest, send func(*pb.TaskResults) error, _ context.Context,
	) error {
		return send(&pb.TaskResults{Results: []*pb.TaskResult{{Id: 1, Output: []byte("a")}}})
	}}
	client := newTestClient(t, tasks, ClientOptions{
		MaxWait: math.MaxInt64, Deadline: math.MaxInt64, ConnectTimeout: math.MaxInt64,
	})
	if _, err := client.Wait(within(t), ByID(1)); err != nil {
		t.Error(err)
	}
}

func TestSubmitMany_SendsWhatFitsOneRequestTogether(t *testing.T) {
	// A task's id is its place in its request.
	tasks := &scriptedTasks{submitMany: func(
		_ context.Context, asked *pb.SubmitManyRequest,
	) (*pb.SubmitManyResponse, error) {
		answer := admitAll(asked)
		for index, outcome := range answer.Outcomes {
			outcome.GetResponse().Id = uint64(index + 1)
		}
		return answer, nil
	}}
	var client *Client
	// Between any two tasks, another submit takes along whatever is queued.
	interfere := func(ctx context.Context) map[string]string {
		must(client.Submit(ctx, TaskSpec{TraceContext: map[string]string{}}))
		return nil
	}
	client = newTestClient(t, tasks, ClientOptions{MaxTasksPerBatch: 3, TraceContext: interfere})
	for index, outcome := range client.SubmitMany(within(t), make([]TaskSpec, 8)) {
		if outcome.Err != nil || outcome.Handle.ID != uint64(index%3+1) {
			t.Errorf("task %d: got %+v, %v", index, outcome.Handle, outcome.Err)
		}
	}
}

// lateContext has a deadline whose timer has not fired yet, as on a busy machine.
type lateContext struct {
	context.Context
	deadline time.Time
}

func (c lateContext) Deadline() (time.Time, bool) { return c.deadline, true }

func TestSubmit_PastItsDeadlineIsNotExecutedEvenIfTheTimerIsLate(t *testing.T) {
	client := newTestClient(t, admitting(), ClientOptions{})
	ctx, fire := context.WithCancel(within(t))
	task, _ := client.submits.encode(lateContext{ctx, time.Now()}, &TaskSpec{})
	batcher := client.submits.of(lane{})
	task.member.batcher = batcher
	batcher.try(&batch{tasks: []*pb.TaskSpec{task.task}, members: []*member{task.member}})
	fire()
	_, _, err := batcher.admitted(task.member)
	if failed, _ := errors.AsType[*Error](err); failed == nil || !failed.NotExecuted {
		t.Errorf("got %#v", err)
	}
}
