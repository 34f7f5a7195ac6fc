package cronoq

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

func putIntervals(ctx context.Context, t *testing.T, client *Client) {
	start := time.Date(2200, 1, 1, 0, 0, 0, 0, time.UTC)
	spec := ScheduleSpec{Every: 90 * time.Minute, StartAt: start, EndAt: start.Add(2 * time.Hour)}
	at, err := client.PreviewScheduleSpec(ctx, withName(spec, "preview"), 5)
	if err != nil || !slices.Equal(at, []time.Time{start, start.Add(90 * time.Minute)}) {
		t.Fatalf("%v, %v", at, err)
	}
	spec.Jitter = 1001 * time.Millisecond
	for _, name := range []string{"poll-c", "poll-a", "other", "poll-b"} {
		if err := client.PutSchedule(ctx, withName(spec, name)); err != nil {
			t.Fatal(err)
		}
	}
	detail, err := client.Schedule(ctx, ScheduleRef{Name: "other"})
	if got := detail.Spec; err != nil || got.Every != spec.Every || got.Jitter != spec.Jitter ||
		!got.StartAt.Equal(spec.StartAt) || !got.EndAt.Equal(spec.EndAt) {
		t.Fatalf("%+v, %v", got, err)
	}
	var listed []string
	for schedule, err := range client.ListSchedules(PageQuery{Text: "POLL", PageSize: 2}).All(ctx) {
		if err != nil {
			t.Fatal(err)
		}
		listed = append(listed, fmt.Sprint(schedule.Name, " ", schedule.Every))
	}
	if want := []string{"poll-a 1h30m0s", "poll-b 1h30m0s", "poll-c 1h30m0s"}; !slices.Equal(listed, want) {
		t.Errorf("listed %v, want %v", listed, want)
	}
}

func withName(spec ScheduleSpec, name string) ScheduleSpec {
	spec.Name = name
	return spec
}

func warnOfSchedule(ctx context.Context, t *testing.T, endpoint string) {
	var log strings.Builder
	client, _ := NewClient(ClientOptions{Endpoint: endpoint, Logger: slog.New(slog.NewTextHandler(&log, nil))})
	defer client.Close()
	for _, bothDays := range []bool{true, false} {
		spec := ScheduleSpec{Name: "first-sunday", Cron: "1 1 1-7 * */7", BothDays: bothDays}
		if err := client.PutSchedule(ctx, spec); err != nil {
			t.Fatal(err)
		}
		detail, err := client.Schedule(ctx, ScheduleRef{Name: spec.Name})
		if err != nil || detail.Spec.BothDays != bothDays || (len(detail.Warnings) == 0) != bothDays {
			t.Fatalf("%+v, %v", detail, err)
		}
		if strings.Contains(log.String(), "schedule=first-sunday") == bothDays {
			t.Errorf("both days %v: logged %q", bothDays, log.String())
		}
	}
}

// cronOnlyAdmin is a server without PutRecurring.
type cronOnlyAdmin struct {
	pb.UnimplementedAdminServer
	added atomic.Int32
}

func (a *cronOnlyAdmin) AddRecurring(context.Context, *pb.RecurringRequest) (*pb.Empty, error) {
	a.added.Add(1)
	return &pb.Empty{}, nil
}

func TestPutSchedule_SendsNoFieldThatAnOlderServerWouldIgnore(t *testing.T) {
	admin := &cronOnlyAdmin{}
	client, _ := NewClient(ClientOptions{Endpoint: startScripted(t, nil, admin).endpoint})
	defer client.Close()
	for _, spec := range []ScheduleSpec{
		{Every: time.Hour}, {StartAt: time.Now()}, {EndAt: time.Now()}, {Jitter: time.Second}, {BothDays: true},
	} {
		if err := client.PutSchedule(within(t), spec); !errors.Is(err, ErrUnsupported) {
			t.Errorf("%+v: %v", spec, err)
		}
	}
	chained := ScheduleSpec{Cron: "@daily", Overlap: OverlapQueueOnSuccess}
	if err := client.declareSchedule(within(t), newDeclaredSchedule(chained, JSONCodec{}), ""); !errors.Is(err, ErrUnsupported) {
		t.Errorf("a declared chain: %v", err)
	}
	if err := client.PutSchedule(within(t), chained); err != nil || admin.added.Load() != 1 {
		t.Errorf("%d schedules added, %v", admin.added.Load(), err)
	}
}

// The options of such a template would be dropped.
func TestHandleScheduledRefusesATemplate(t *testing.T) {
	worker, err := NewWorker(WorkerOptions{})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if recover() == nil {
			t.Error("the template was accepted")
		}
	}()
	schedule := ScheduleSpec{Cron: "@daily", Template: TaskSpec{Tenant: "acme"}}
	NewKind[int, int]("report").HandleScheduled(worker, schedule, 1,
		func(context.Context, int) (int, error) { return 0, nil })
}

// outageAdmin lacks the shards of two pools: "gone" for good, and "far" until back is closed.
type outageAdmin struct {
	pb.UnimplementedAdminServer
	back  chan struct{}
	saved chan string
}

func (a *outageAdmin) ListPools(context.Context, *pb.Empty) (*pb.ListPoolsResponse, error) {
	return &pb.ListPoolsResponse{Pools: []*pb.PoolSnapshot{{Name: "near"}}, UnavailableShards: []string{"b", "c"}}, nil
}

func (a *outageAdmin) SaveRecurring(ctx context.Context, request *pb.RecurringRequest) (*pb.PutRecurringResponse, error) {
	if back, isDown := map[string]chan struct{}{"gone": nil, "far": a.back}[request.GetName()]; isDown {
		select {
		case <-back:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	a.saved <- request.GetName()
	return &pb.PutRecurringResponse{}, nil
}

// They are put when it returns, even if another shard stays away.
func TestAMissingShardHoldsUpOnlyItsOwnSchedules(t *testing.T) {
	admin := &outageAdmin{back: make(chan struct{}), saved: make(chan string, 4)}
	server := startScripted(t, nil, admin)
	worker, _ := NewWorker(WorkerOptions{Endpoint: server.endpoint, Logger: quiet})
	Handle(worker, "echo", func(_ context.Context, text string) (string, error) { return text, nil })
	for _, pool := range []string{"gone", "far", "near", ""} {
		worker.Schedule(ScheduleSpec{Name: pool, Cron: "@daily", Template: TaskSpec{Pool: pool}})
	}
	if err := worker.Start(); err != nil {
		t.Fatal(err)
	}
	defer worker.Stop(within(t))
	defer server.server.Stop()
	server.register(t, &pb.Registered{WorkerId: 1})
	if err := worker.WaitReady(within(t)); err != nil || len(admin.saved) != 2 {
		t.Fatalf("%d saved, %v", len(admin.saved), err)
	}
	close(admin.back)
	if got := []string{<-admin.saved, <-admin.saved, <-admin.saved}; !slices.Equal(got, []string{"near", "default", "far"}) {
		t.Errorf("saved %v", got)
	}
}

type recordingAdmin struct {
	pb.UnimplementedAdminServer
	saved chan *pb.RecurringRequest
}

func (a *recordingAdmin) SaveRecurring(_ context.Context, request *pb.RecurringRequest) (*pb.PutRecurringResponse, error) {
	a.saved <- request
	return &pb.PutRecurringResponse{}, nil
}

// A loop may reuse one map for all its declarations.
func TestADeclaredScheduleIsCopied(t *testing.T) {
	admin := &recordingAdmin{saved: make(chan *pb.RecurringRequest, 1)}
	worker, _ := NewWorker(WorkerOptions{Endpoint: startScripted(t, nil, admin).endpoint, Logger: quiet})
	values := map[string]string{"host": "a"}
	worker.Schedule(ScheduleSpec{Cron: "@daily", Template: TaskSpec{Payload: values, Tags: values}})
	values["host"] = "b"
	if err := worker.putSchedules(t.Context(), func() {}); err != nil {
		t.Fatal(err)
	}
	if got := (<-admin.saved).GetTemplate(); string(got.GetPayload()) != `{"host":"a"}` || got.GetTags()["host"] != "a" {
		t.Errorf("saved %v", got)
	}
}

// The server restores a schedule from the Register, so that must say what the put says.
func TestAWorkerRegistersWithTheSchedulesThatItPuts(t *testing.T) {
	admin := &recordingAdmin{saved: make(chan *pb.RecurringRequest, 1)}
	worker, _ := NewWorker(WorkerOptions{Endpoint: startScripted(t, nil, admin).endpoint, Logger: quiet})
	worker.Schedule(ScheduleSpec{Cron: "@daily", Paused: true})
	if err := worker.putSchedules(t.Context(), func() {}); err != nil {
		t.Fatal(err)
	}
	var register pb.Register
	newWorkerRun(worker.options, worker.connection, worker.handlers).connection.declarations.fill(&register)
	want := register.GetScheduleDeclarations()[0]
	got := <-admin.saved
	got.KindDefaults = new(true) // This server is too old for the flag, and for a worker's marks.
	if !proto.Equal(got, want) {
		t.Errorf("saved %v, want %v", got, want)
	}
}

// Without them, the server takes a worker's put for an operator's edit.
func TestACurrentServerGetsTheMarksOfADeclaredSchedule(t *testing.T) {
	saved := make(chan *pb.RecurringRequest, 1)
	server := newScriptedServer(t, grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); method != pb.Admin_SaveRecurring_FullMethodName+"_v8" {
			return fmt.Errorf("unexpected call %s", method)
		}
		var request pb.RecurringRequest
		if err := stream.RecvMsg(&request); err != nil {
			return err
		}
		saved <- &request
		return stream.SendMsg(&pb.PutRecurringResponse{})
	}))
	for _, spec := range []ScheduleSpec{
		{Cron: "@daily"},
		{Cron: "@daily", Paused: true, Template: TaskSpec{SkipKindDefaults: true}},
	} {
		worker, _ := NewWorker(WorkerOptions{Endpoint: server.endpoint, Logger: quiet})
		worker.Schedule(spec)
		if err := worker.putSchedules(within(t), func() {}); err != nil {
			t.Fatal(err)
		}
		got := <-saved
		if !got.GetDeclared() || got.PausedInCode == nil || got.GetPausedInCode() != spec.Paused ||
			got.GetKindDefaults() == spec.Template.SkipKindDefaults {
			t.Errorf("saved %v for %+v", got, spec)
		}
	}
}
