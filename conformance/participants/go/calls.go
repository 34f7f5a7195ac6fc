package main

import (
	"context"
	"encoding/json"
	"fmt"
	"sync"

	"github.com/cronoq/cronoq/sdk-go"
)

// Which call of the Go client each command of the participant protocol makes.

type request struct {
	Target         target   `json:"target"`
	Targets        []string `json:"targets"`
	Timeout        *seconds `json:"timeout"`
	CallDeadline   *seconds `json:"call_deadline"`
	Task           task     `json:"task"`
	Tasks          []task   `json:"tasks"`
	Count          int      `json:"count"`
	Action         string   `json:"action"`
	Filter         filter   `json:"filter"`
	Limit          int      `json:"limit"`
	DryRun         bool     `json:"dry_run"`
	PageSize       int      `json:"page_size"`
	NewestFirst    bool     `json:"newest_first"`
	Pools          []string `json:"pools"`
	IDs            []string `json:"ids"`
	Keys           []string `json:"keys"`
	AllTransitions bool     `json:"all_transitions"`
	Schedule       schedule `json:"schedule"`
	Name           string   `json:"name"`

	Payload  json.RawMessage `json:"payload"`
	SignalID string          `json:"signal_id"`
	After    string          `json:"after"`
	Follow   bool            `json:"follow"`

	Force     bool     `json:"force"`
	Release   bool     `json:"release"`
	FromEntry string   `json:"from_entry"`
	FromStart bool     `json:"from_start"`
	Delay     *seconds `json:"delay"`
	Priority  string   `json:"priority"`
	Starter   uint64   `json:"starter,string"`

	Sequence string  `json:"sequence"`
	Pool     string  `json:"pool"`
	Tenant   string  `json:"tenant"`
	HeldBy   *uint64 `json:"held_by,string"`

	Definitions  []string              `json:"definitions"`
	NewPools     []cronoq.PoolSpec     `json:"new_pools"`
	NewResources []cronoq.ResourceSpec `json:"new_resources"`
	KeepExisting bool                  `json:"keep_existing"`
}

type command func(context.Context, *cronoq.Client, request) (object, error)

var commands = map[string]command{
	"submit": submit, "submit_together": submitTogether, "submit_many": submitMany,
	"submit_batch": submitBatch, "get": get, "detail": detail, "wait": wait,
	"wait_many": waitMany, "result": result, "cancel": changed((*cronoq.Client).Cancel),
	"retry": changed((*cronoq.Client).Retry), "delete": changed((*cronoq.Client).Delete),
	"bulk": bulk, "list": list, "put_schedule": putSchedule, "get_schedule": getSchedule,
	"remove_schedule": removeSchedule, "signal": signal, "follow": follow, "logs": logs,
	"cancel_with": cancelWith, "redrive": redrive, "redrive_many": redriveMany,
	"reschedule": reschedule, "reschedule_many": rescheduleMany,
	"held_sequences": heldSequences, "release_sequence": releaseSequence, "put_schedule_back": putScheduleBack,
	"get_kind": getKind, "list_kinds": listKinds, "pause_kind": pauseKind, "resume_kind": resumeKind,
	"remove_kind": removeKind, "declare_kinds": declareKinds, "declare_capacity": declareCapacity,
}

func encodeHandle(handle *cronoq.TaskHandle) object {
	return object{"task_id": encodeID(handle.ID), "duplicate": handle.Duplicate}
}

func encodeOutcome(handle *cronoq.TaskHandle, err error) object {
	if err != nil {
		return encodeError(err)
	}
	return encodeHandle(handle)
}

func submit(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	handle, err := client.Submit(ctx, from.Task.spec())
	if err != nil {
		return nil, err
	}
	return encodeHandle(handle), nil
}

func submitTogether(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	tasks := from.Tasks
	for number := 1; number <= from.Count; number++ {
		each := from.Task
		if each.Key != "" {
			each.Key = fmt.Sprintf("%s-%d", each.Key, number)
		}
		tasks = append(tasks, each)
	}
	outcomes := make([]object, len(tasks))
	var all sync.WaitGroup
	for index, each := range tasks {
		all.Go(func() { outcomes[index] = encodeOutcome(client.Submit(ctx, each.spec())) })
	}
	all.Wait()
	return object{"outcomes": outcomes}, nil
}

func submitMany(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	var outcomes []object
	for _, each := range client.SubmitMany(ctx, specs(from.Tasks)) {
		outcomes = append(outcomes, encodeOutcome(each.Handle, each.Err))
	}
	return object{"outcomes": outcomes}, nil
}

func submitBatch(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	handles, err := client.SubmitBatch(ctx, specs(from.Tasks))
	var outcomes []object
	for _, each := range handles {
		outcomes = append(outcomes, encodeHandle(each))
	}
	return object{"outcomes": outcomes}, err
}

func get(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	info, err := client.Get(ctx, from.Target.ref())
	return object{"task": encodeInfo(info)}, err
}

func detail(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	found, err := client.Detail(ctx, from.Target.ref())
	if err != nil {
		return nil, err
	}
	var attempts, parents []object
	for _, each := range found.Attempts {
		encoded := encodeStruct(each)
		encoded["started_at"], encoded["ended_at"] = encodeInstant(each.StartedAt), encodeInstant(each.EndedAt)
		attempts = append(attempts, encoded)
	}
	for _, each := range found.Parents {
		encoded := with(encodeTarget(each.Target), "cond", wordOf(conditions, each.Cond))
		parents = append(parents, with(encoded, "status", each.Status.String()))
	}
	return object{
		"task": encodeInfo(found.Task), "spec": encodeSpec(found.Spec), "attempts": attempts,
		"parents": parents, "children": encodeIDs(found.Children), "entries": encodeEntries(found.Entries),
	}, nil
}

func wait(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	found, err := client.Wait(ctx, from.Target.ref())
	return object{"result": encodeResult(found)}, err
}

func waitMany(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	found, err := client.WaitMany(ctx, ids(from.Targets)...)
	var results []object
	for _, each := range found {
		results = append(results, encodeResult(each))
	}
	return object{"results": results}, err
}

func result(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	var output any
	if err := client.Result(ctx, from.Target.ref(), &output); err != nil {
		return nil, err
	}
	if raw, isBytes := output.([]byte); isBytes {
		return withSized(object{}, "output", raw), nil
	}
	return object{"output": output}, nil
}

func changed(call func(*cronoq.Client, context.Context, cronoq.TaskRef) (bool, error)) command {
	return func(ctx context.Context, client *cronoq.Client, from request) (object, error) {
		isChanged, err := call(client, ctx, from.Target.ref())
		return object{"changed": isChanged}, err
	}
}

func signal(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	payload, options := value{json: from.Payload}.get(), cronoq.SignalOptions{ID: from.SignalID}
	isNew, err := client.Signal(ctx, from.Target.ref(), from.Name, payload, options)
	return object{"duplicate": !isNew}, err
}

func follow(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	chunks, options := []object{}, cronoq.FollowOptions{After: from.After}
	for each, err := range cronoq.Follow[any](ctx, client, from.Target.ref(), options) {
		if err != nil {
			return nil, err
		}
		chunks = append(chunks, object{
			"value": each.Value, "position": each.Position(), "first": each.First, "missed": each.Missed,
		})
	}
	return object{"chunks": chunks}, nil
}

func logs(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	lines, options := []object{}, cronoq.LogOptions{After: from.After, Follow: from.Follow}
	for each, err := range client.Logs(ctx, from.Target.ref(), options) {
		if err != nil {
			return nil, err
		}
		lines = append(lines, object{
			"text": each.Text, "level": wordOf(levels, each.Level), "position": each.Position(),
			"missed": each.Missed,
		})
	}
	return object{"lines": lines}, nil
}

func bulk(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	options := cronoq.BulkOptions{Limit: from.Limit, DryRun: from.DryRun, Force: from.Force}
	return encodeBulk(client.Bulk(ctx, actions[from.Action], from.Filter.wanted(), options))
}

func encodeBulk(done cronoq.BulkOutcome, err error) (object, error) {
	return object{
		"matched": done.Matched, "changed": done.Changed, "next_after": encodeID(done.NextAfter),
		"skipped_subtasks": done.SkippedSubtasks, "refused": done.Refused,
	}, err
}

func cancelWith(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	if from.Release {
		done, err := client.CancelAndRelease(ctx, from.Target.ref())
		answer := encodeStruct(done.CancelOutcome)
		answer["released"] = done.Released
		return answer, err
	}
	done, err := client.CancelWith(ctx, from.Target.ref(), cronoq.CancelOptions{Force: from.Force})
	return encodeStruct(done), err
}

func redrive(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	options := cronoq.RedriveOptions{From: from.FromEntry, FromStart: from.FromStart, DryRun: from.DryRun}
	done, err := client.Redrive(ctx, from.Target.ref(), options)
	encoded := with(encodeStruct(done), "forgotten", encodeEntries(done.Forgotten))
	encoded["redriven_subtasks"] = encodeIDs(done.RedrivenSubtasks)
	encoded["cancelled_subtasks"] = encodeIDs(done.CancelledSubtasks)
	return encoded, err
}

func redriveMany(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	options := cronoq.RedriveManyOptions{
		From: from.FromEntry, FromStart: from.FromStart, DryRun: from.DryRun, Limit: from.Limit,
	}
	return encodeBulk(client.RedriveMany(ctx, from.Filter.wanted(), options))
}

func (from request) rescheduling() cronoq.RescheduleOptions {
	priority := number[cronoq.Priority](from.Priority)
	return cronoq.RescheduleOptions{Delay: from.Delay.pointer(), Priority: priority, DryRun: from.DryRun}
}

func reschedule(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	done, err := client.Reschedule(ctx, from.Target.ref(), from.rescheduling())
	return encodeStruct(done), err
}

func rescheduleMany(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	options := cronoq.RescheduleManyOptions{RescheduleOptions: from.rescheduling()}
	done, err := client.RescheduleMany(ctx, from.Filter.wanted(), options)
	encoded, err := encodeBulk(done, err)
	return with(with(encoded, "unchanged", done.Unchanged), "refused_by_cause", done.RefusedByCause), err
}

func list(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	options := cronoq.ListOptions{
		PageSize: from.PageSize, NewestFirst: from.NewestFirst, Starter: from.Starter, Sequence: from.Sequence,
	}
	pages := client.List(from.Filter.wanted(), options)
	tasks := []object{}
	for each, err := range pages.All(ctx) {
		if err != nil {
			return nil, err
		}
		tasks = append(tasks, encodeInfo(each))
	}
	return object{"tasks": tasks, "unavailable_shards": pages.UnavailableShards()}, nil
}

func (p *participant) watch(ctx context.Context, client *cronoq.Client, from request) error {
	options := cronoq.WatchOptions{
		Pools: from.Pools, IDs: ids(from.IDs), Keys: from.Keys,
		AllTransitions: from.AllTransitions,
	}
	for event, err := range client.Watch(ctx, options) {
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		p.emit("event", object{
			"task_id": encodeID(event.ID), "pool": event.Pool, "key": event.Key,
			"status": event.Status.String(), "attempt": event.Attempt,
			"at": encodeInstant(event.At), "message": event.Message, "cursor_b64": event.Cursor,
			"progress": encodeProgress(event.Progress), "superseded_by": encodeID(event.SupersededBy),
			"failure": encodeFailure(event.Failure),
		})
	}
	return nil
}

func putSchedule(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	return object{}, client.PutSchedule(ctx, from.Schedule.spec())
}

func putScheduleBack(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	found, err := client.Schedule(ctx, cronoq.ScheduleRef{Name: from.Name})
	if err != nil {
		return nil, err
	}
	return object{}, client.PutSchedule(ctx, found.Spec)
}

func getSchedule(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	found, err := client.Schedule(ctx, cronoq.ScheduleRef{Name: from.Name})
	encoded := encodeStruct(found.Schedule)
	encoded["overlap"] = wordOf(overlaps, found.Schedule.Overlap)
	encoded["gap"] = wordOf(gaps, found.Schedule.Gap)
	encoded["fold"] = wordOf(folds, found.Schedule.Fold)
	encoded["catch_up"] = wordOf(catchUps, found.Schedule.CatchUp)
	encoded["next_at"] = encodeInstant(found.Schedule.NextAt)
	encoded["tz"], encoded["last_task_id"] = found.Schedule.TZ, encodeID(found.Schedule.LastTaskID)
	encoded["every"] = found.Schedule.Every.Seconds()
	spec := found.Spec
	return object{"schedule": encoded, "spec": object{
		"name": spec.Name, "cron": spec.Cron, "template": encodeSpec(spec.Template),
		"every": spec.Every.Seconds(), "jitter": spec.Jitter.Seconds(), "both_days": spec.BothDays,
		"start_at": encodeInstant(spec.StartAt), "end_at": encodeInstant(spec.EndAt),
	}}, err
}

func removeSchedule(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	isRemoved, err := client.RemoveSchedule(ctx, cronoq.ScheduleRef{Name: from.Name})
	return object{"changed": isRemoved}, err
}

func heldSequences(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	sequences, query := []object{}, cronoq.PageQuery{Pool: from.Pool, PageSize: from.PageSize}
	for each, err := range client.ListHeldSequences(query).All(ctx) {
		if err != nil {
			return nil, err
		}
		sequences = append(sequences, object{
			"sequence": each.Name, "pool": each.Pool, "tenant": each.Tenant, "task_id": encodeID(each.TaskID),
			"since": encodeInstant(each.Since), "waiting": each.Waiting,
		})
	}
	return object{"sequences": sequences}, nil
}

func releaseSequence(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	target := cronoq.SequenceRef{Name: from.Sequence, Pool: from.Pool, Tenant: from.Tenant}
	if from.HeldBy != nil {
		wasHeld, err := client.ReleaseSequenceHeldBy(ctx, target, *from.HeldBy)
		return object{"changed": wasHeld}, err
	}
	wasHeld, err := client.ReleaseSequence(ctx, target)
	return object{"changed": wasHeld}, err
}

func ids(texts []string) []uint64 {
	found := make([]uint64, len(texts))
	for index, text := range texts {
		if err := json.Unmarshal([]byte(text), &found[index]); err != nil {
			panic(err) // The runner's mistake.
		}
	}
	return found
}
