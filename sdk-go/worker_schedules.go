package cronoq

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// declaredSchedule is encoded when it is declared, since the caller may reuse its maps and pointers.
type declaredSchedule struct {
	name, pool       string
	skipKindDefaults bool
	request          *pb.RecurringRequest
	err              error // Reported when it is put, like the server's refusals.
}

func newDeclaredSchedule(spec ScheduleSpec, codec Codec) declaredSchedule {
	request, err := writeSchedule(&spec, codec)
	return declaredSchedule{spec.Name, spec.Template.Pool, spec.Template.SkipKindDefaults, request, err}
}

// Schedule declares a schedule that the worker puts each time it starts, so that the schedule ships
// with its handler. An empty Name is the template's kind, and an empty pool is the worker's.
//
// The declaration replaces the stored schedule, but a pause or a broken chain stays. The worker is
// not ready before that is done, and gives up if the server refuses it; its token needs the role admin.
// A schedule for another shard that is down is put when that returns; a refusal is then only logged.
// A schedule that is no longer declared is reported, and stays until [Client.RemoveSchedule].
//
// It panics when the name is declared already or the worker was started.
func (w *Worker) Schedule(spec ScheduleSpec) {
	w.handlers.check()
	spec.Name = or(spec.Name, or(spec.Template.Kind, "default"))
	spec.Template.Pool = or(spec.Template.Pool, w.options.Pool)
	if slices.Contains(w.handlers.schedules, spec.Name) {
		panic(fmt.Sprintf("cronoq: schedule %q is already declared; give it a Name", spec.Name))
	}
	declared := newDeclaredSchedule(spec, w.options.Codec)
	if declared.err == nil {
		request := proto.CloneOf(declared.request)
		request.KindDefaults = new(!declared.skipKindDefaults)
		w.handlers.scheduleDeclarations = append(w.handlers.scheduleDeclarations, request)
	}
	w.schedules = append(w.schedules, declared)
	w.handlers.schedules = append(w.handlers.schedules, spec.Name)
}

// HandleScheduled is [Kind.Handle] and [Worker.Schedule] in one call. Each occurrence has the kind's
// default options and this payload. It panics if the schedule has a Template; use [Worker.Schedule] for
// other options.
func (k Kind[In, Out]) HandleScheduled(
	worker *Worker, schedule ScheduleSpec, payload In, function func(context.Context, In) (Out, error),
) {
	if !reflect.ValueOf(schedule.Template).IsZero() {
		panic("cronoq: HandleScheduled takes no Template; use Handle and Worker.Schedule")
	}
	k.Handle(worker, function)
	schedule.Template = k.Spec(payload)
	worker.Schedule(schedule)
}

// declareSchedules puts the worker's schedules, and stops the run if one is refused.
func (w *Worker) declareSchedules(run *workerRun) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		select {
		case <-run.stopped:
			cancel()
		case <-ctx.Done():
		}
	}()
	err := w.putSchedules(ctx, func() {
		run.lacksSchedules.Store(false)
		run.changed()
	})
	if err == nil || ctx.Err() != nil {
		return
	}
	w.options.Logger.Error("cronoq: giving up", "message", err.Error())
	made := failure(ErrGaveUp, "%s", err)
	made.cause = err
	run.mu.Lock()
	run.failure = or[error](run.failure, made)
	run.mu.Unlock()
	run.beginDrain(w.options.DrainTimeout)
	run.changed()
}

// putSchedules calls ready once only the schedules of missing shards are left.
func (w *Worker) putSchedules(ctx context.Context, ready func()) error {
	o := w.options
	client, err := NewClient(ClientOptions{
		Endpoint: o.Endpoint, Token: o.Token, TLS: o.TLS, Backoff: o.Backoff, ConnectTimeout: o.ConnectTimeout,
		Keepalive: o.Keepalive, Codec: o.Codec, MaxMessageBytes: o.MaxMessageBytes, Logger: o.Logger,
	})
	if err != nil {
		return err
	}
	defer client.Close()
	put := func(spec declaredSchedule) error {
		return w.untilAvailable(ctx, func() error { return client.declareSchedule(ctx, spec, o.Pool) })
	}
	var late []declaredSchedule
	for _, spec := range w.schedules {
		if pool := spec.pool; pool != o.Pool && w.isCutOff(ctx, client, pool) {
			o.Logger.Warn("cronoq: a schedule is saved once its pool is available", "schedule", spec.name, "pool", pool)
			late = append(late, spec)
		} else if err := put(spec); err != nil {
			return fmt.Errorf("schedule %q: %w", spec.name, err)
		}
	}
	ready()
	var puts sync.WaitGroup
	for _, spec := range late {
		puts.Go(func() {
			if err := put(spec); err != nil && ctx.Err() == nil {
				o.Logger.Error("cronoq: a schedule is not saved", "schedule", spec.name, "message", err.Error())
			}
		})
	}
	puts.Wait()
	return nil
}

// isCutOff tells whether a shard is known to be down, and no other one has the pool.
func (w *Worker) isCutOff(ctx context.Context, client *Client, pool string) bool {
	var found Gathered[PoolSnapshot]
	err := w.untilAvailable(ctx, func() (err error) {
		found, err = client.Pools(ctx)
		return err
	})
	return err == nil && len(found.UnavailableShards) > 0 &&
		!slices.ContainsFunc(found.Items, func(one PoolSnapshot) bool { return one.Name == pool })
}

// untilAvailable waits for a server however long it takes, as the worker itself does.
func (w *Worker) untilAvailable(ctx context.Context, try func() error) error {
	for {
		if err := try(); !errors.Is(err, ErrUnavailable) && !errors.Is(err, ErrDeadline) {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(w.connection.backoff.Maximum):
		}
	}
}

func (w *workerRun) isReady() bool { return !w.lacksSchedules.Load() && w.session.isReady() }

func (w *workerRun) scheduleFailure() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.lacksSchedules.Load() {
		return nil
	}
	return w.failure
}
