package cronoq

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// TestClient_ListKeepsItsFilter lets the loop reuse the filter's collections between pages.
func TestClient_ListKeepsItsFilter(t *testing.T) {
	tasks := &scriptedTasks{list: func(
		_ context.Context, asked *pb.ListTasksRequest,
	) (*pb.ListTasksResponse, error) {
		found := []*pb.TaskInfo{{Key: asked.GetKeys()[0] + asked.GetTags()["lane"]}}
		return &pb.ListTasksResponse{Tasks: found, NextAfter: 1 - asked.GetAfter()}, nil
	}}
	wanted := TaskFilter{Keys: []string{"a"}, Tags: map[string]string{"lane": "b"}}
	for task, err := range newTestClient(t, tasks, ClientOptions{}).List(wanted, ListOptions{}).All(t.Context()) {
		if err != nil || task.Key != "ab" {
			t.Fatalf("got %q, %v", task.Key, err)
		}
		clear(wanted.Keys)
		clear(wanted.Tags)
	}
}

// TestClient_WatchKeepsItsFilter lets the loop reuse the slice of keys before a reconnection.
func TestClient_WatchKeepsItsFilter(t *testing.T) {
	tasks := &scriptedTasks{batches: func(asked *pb.WatchRequest, send func(*pb.StatusEvents) error) error {
		event := &pb.StatusEvent{Id: 1, Key: asked.GetKeys()[0], Cursor: append(asked.GetAfterCursor(), 1)}
		if err := send(&pb.StatusEvents{Events: []*pb.StatusEvent{event}}); err != nil {
			return err
		}
		return status.Error(codes.Unavailable, "leader gone")
	}}
	keys := []string{"a"}
	for event, err := range newTestClient(t, tasks, ClientOptions{}).Watch(t.Context(), WatchOptions{Keys: keys}) {
		if err != nil || event.Key != "a" {
			t.Fatalf("got %q, %v", event.Key, err)
		}
		if len(event.Cursor) > 1 {
			break
		}
		keys[0] = "b"
	}
}

func TestClient_RescheduleManyRefusesAnEmptySlice(t *testing.T) {
	client := newTestClient(t, &scriptedTasks{}, ClientOptions{})
	for _, wanted := range []TaskFilter{{Keys: []string{}}, {Tenants: []string{}}} {
		if _, err := client.RescheduleMany(t.Context(), wanted, RescheduleManyOptions{}); !errors.Is(err, ErrInvalidField) {
			t.Errorf("%+v: got %v, want ErrInvalidField", wanted, err)
		}
	}
}

// TestClient_BulkChangesWarnOfAnEmptySlice covers an emptied slice, which selects all tasks.
func TestClient_BulkChangesWarnOfAnEmptySlice(t *testing.T) {
	var log strings.Builder
	client := newTestClient(t, &scriptedTasks{}, ClientOptions{Logger: slog.New(slog.NewTextHandler(&log, nil))})
	// The server implements none of these calls; the warning precedes the request.
	_, _ = client.Bulk(t.Context(), BulkDelete, TaskFilter{Pools: []string{"mail"}, Keys: []string{}}, BulkOptions{})
	_, _ = client.RedriveMany(t.Context(), TaskFilter{Tenants: []string{}}, RedriveManyOptions{})
	_, _ = client.RescheduleMany(t.Context(), TaskFilter{Kinds: []string{}}, RescheduleManyOptions{})
	for field, want := range map[string]int{"Keys": 1, "Tenants": 1, "Kinds": 1, "Pools": 0, "Statuses": 0} {
		if got := strings.Count(log.String(), "field="+field); got != want {
			t.Errorf("%s: got %d warnings, want %d", field, got, want)
		}
	}
}

// TestClient_BulkChangesWarnOfAnEmptyFilter covers a cutoff that was never set.
func TestClient_BulkChangesWarnOfAnEmptyFilter(t *testing.T) {
	for cutoff, want := range map[time.Time]bool{{}: true, time.Unix(1, 0): false} {
		var log strings.Builder
		client := newTestClient(t, &scriptedTasks{}, ClientOptions{Logger: slog.New(slog.NewTextHandler(&log, nil))})
		_, _ = client.Bulk(t.Context(), BulkDelete, TaskFilter{EndedBefore: cutoff}, BulkOptions{})
		if got := strings.Contains(log.String(), "selects every task"); got != want {
			t.Errorf("%v: warned is %t, want %t", cutoff, got, want)
		}
	}
}
