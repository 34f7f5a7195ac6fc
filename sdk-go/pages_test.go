package cronoq

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// pagedAdmin has two pages of workers and of schedules.
type pagedAdmin struct{ pb.UnimplementedAdminServer }

func (pagedAdmin) ListWorkersPage(_ context.Context, asked *pb.PageRequest) (*pb.ListWorkersResponse, error) {
	if asked.After == "" {
		return &pb.ListWorkersResponse{Workers: []*pb.WorkerInfo{{Name: "a"}}, NextAfter: "b", UnavailableShards: []string{"x"}}, nil
	}
	last := &pb.WorkerInfo{Name: asked.After, KnownKinds: []string{"k"}, Outage: "status 503", Prefetch: 8, Ahead: 3}
	return &pb.ListWorkersResponse{Workers: []*pb.WorkerInfo{last}, UnavailableShards: []string{"x", "y"}}, nil
}

func (pagedAdmin) ListRecurringPage(_ context.Context, asked *pb.PageRequest) (*pb.ListRecurringResponse, error) {
	if asked.After == "" {
		return &pb.ListRecurringResponse{NextAfter: "c"}, nil
	}
	return &pb.ListRecurringResponse{Schedules: []*pb.RecurringInfo{{Name: asked.After, Quarantined: true}}}, nil
}

func TestClient_ListsAllPagesOfWorkersAndSchedules(t *testing.T) {
	client, _ := NewClient(ClientOptions{Endpoint: startScripted(t, nil, pagedAdmin{}).endpoint})
	defer client.Close()
	workers, err := client.Workers(within(t))
	names := each(workers.Items, func(worker WorkerInfo) string { return worker.Name })
	if got := fmt.Sprint(names, workers.UnavailableShards); err != nil || got != "[a b] [x y]" {
		t.Fatal(got, err)
	}
	if last := workers.Items[1]; fmt.Sprint(last.Outage, last.KnownKinds, last.Prefetch, last.Ahead) != "status 503[k] 8 3" {
		t.Errorf("got %+v", last)
	}
	schedules, err := client.Schedules(within(t))
	if err != nil || len(schedules.Items) != 1 || schedules.Items[0].Name != "c" || !schedules.Items[0].Quarantined {
		t.Error(schedules, err)
	}
}

// TestClient_WarnsOfAnIncompleteListing logs a shard once, however many pages lack it.
func TestClient_WarnsOfAnIncompleteListing(t *testing.T) {
	tasks := &scriptedTasks{list: func(_ context.Context, asked *pb.ListTasksRequest) (*pb.ListTasksResponse, error) {
		return &pb.ListTasksResponse{NextAfter: 1 - asked.GetAfter(), UnavailableShards: []string{"b"}}, nil
	}}
	var logged strings.Builder
	client := newTestClient(t, tasks, ClientOptions{Logger: slog.New(slog.NewTextHandler(&logged, nil))})
	for task, err := range client.List(TaskFilter{}, ListOptions{}).All(within(t)) {
		t.Fatal(task, err)
	}
	if strings.Count(logged.String(), "shard=b") != 1 {
		t.Errorf("logged %q", logged.String())
	}
}
