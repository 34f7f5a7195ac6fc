package cronoq

import (
	"context"
	"maps"
	"slices"
	"time"
)

// Kind defines a task once: its name, its payload type In, its result type Out and its default options.
// Clients and workers that share it cannot disagree about those types. It is immutable, and usually a
// package-level variable:
//
//	var Invoice = cronoq.NewKind[Order, Receipt]("invoice", cronoq.TaskOptions{Pool: "billing"})
//
// Use struct{} for a task without a payload or without a result.
//
// A worker that handles a kind declares its description, options and schemas to the server, which gives
// those options to the tasks that other programs submit.
type Kind[In, Out any] struct {
	name          string
	description   string
	defaults      TaskOptions
	hasOwnOptions bool
	omitsSchemas  bool
}

// NewKind defines a kind of task. An empty name is "default". If it is given no options but the pool,
// its tasks get those that the kind's workers have declared.
func NewKind[In, Out any](name string, defaults ...TaskOptions) Kind[In, Out] {
	kind := Kind[In, Out]{name: name}.With(defaults...)
	kind.hasOwnOptions = kind.defaults.declarable() != nil
	return kind
}

// Describe returns the same kind with a description of what its tasks do, at most 4096 characters.
func (k Kind[In, Out]) Describe(description string) Kind[In, Out] {
	k.description = description
	return k
}

// NoDeclareSchemas returns the same kind, for which a worker declares no schemas. Generated definitions
// use it, to keep the schemas that they were made from.
func (k Kind[In, Out]) NoDeclareSchemas() Kind[In, Out] {
	k.omitsSchemas = true
	return k
}

// Name returns the name under which tasks are submitted and handled.
func (k Kind[In, Out]) Name() string { return or(k.name, "default") }

// With returns the same kind with further default options.
func (k Kind[In, Out]) With(options ...TaskOptions) Kind[In, Out] {
	for _, each := range options {
		k.defaults = each.over(k.defaults)
	}
	k.defaults = k.defaults.clone()
	return k
}

// Handle makes a function the worker's handler of this kind, which the worker then declares; see [Handle].
func (k Kind[In, Out]) Handle(worker *Worker, function func(context.Context, In) (Out, error)) {
	Handle(worker, k.Name(), function)
	worker.handlers.typedKinds = append(worker.handlers.typedKinds, k)
}

// Spec returns a task of this kind for [Client.SubmitMany], [Client.SubmitBatch], [OutboxText] or the
// Template of a [ScheduleSpec].
func (k Kind[In, Out]) Spec(payload In, options ...TaskOptions) TaskSpec {
	spec := k.With(options...).defaults.spec()
	spec.Kind, spec.Payload, spec.SkipKindDefaults = k.Name(), nilIfEmpty(payload), k.hasOwnOptions
	return spec
}

func (o TaskOptions) spec() TaskSpec {
	return TaskSpec{
		ContentType: o.ContentType, Pool: o.Pool, Priority: o.Priority, Key: o.Key, Tenant: o.Tenant,
		DeadlineIn: o.DeadlineIn, DeadlineAt: o.DeadlineAt, StartIn: o.StartIn, StartAt: o.StartAt,
		Tolerance: o.Tolerance, OnMiss: o.OnMiss, Delay: o.Delay, NotBefore: o.NotBefore, ExpiresIn: o.ExpiresIn,
		DurationHint: o.DurationHint, Timeout: o.Timeout, Retry: o.Retry, Deps: o.Deps,
		Resources: o.Resources, Tags: o.Tags, Labels: o.Labels, TraceContext: o.TraceContext,
		Sequence: o.Sequence, Supersede: o.Supersede, MaxDelay: o.MaxDelay, HoldOnFailure: o.HoldOnFailure,
	}
}

// Submit submits a task of this kind; see [Client.Submit].
func (k Kind[In, Out]) Submit(
	ctx context.Context, client *Client, payload In, options ...TaskOptions,
) (*Task[Out], error) {
	handle, err := client.Submit(ctx, k.Spec(payload, options...))
	if err != nil {
		return nil, err
	}
	return &Task[Out]{handle}, nil
}

// Result waits for a task to succeed and returns its output; see [Client.Result]. The caller must
// know that the task is of this kind.
func (k Kind[In, Out]) Result(ctx context.Context, client *Client, target TaskRef) (Out, error) {
	var output Out
	err := client.Result(ctx, target, &output)
	return output, err
}

// Subtask returns a wait that runs a task of this kind from a handler; see [Subtask].
func (k Kind[In, Out]) Subtask(ctx context.Context, payload In, options ...TaskOptions) *Wait[Out] {
	return Subtask[Out](ctx, k.Spec(payload, options...))
}

// Compensate registers a task of this kind as a compensation; see [Compensate].
func (k Kind[In, Out]) Compensate(ctx context.Context, name string, payload In, options ...TaskOptions) error {
	return Compensate(ctx, name, k.Spec(payload, options...))
}

// Task is a submitted task with a result of type Out.
type Task[Out any] struct{ *TaskHandle }

// Result waits for the task to succeed and returns its output; see [Client.Result].
func (t *Task[Out]) Result(ctx context.Context) (Out, error) { return Result[Out](ctx, t.TaskHandle) }

// TaskOptions are the fields of [TaskSpec], which documents them, except the kind, the payload and
// SkipKindDefaults.
//
// A field that is set replaces the kind's default as a whole. DeadlineIn and DeadlineAt count as one
// field, as do StartIn and StartAt, and Delay and NotBefore. A default of HoldOnFailure cannot be unset.
type TaskOptions struct {
	ContentType   string
	Pool          string
	Priority      Priority
	Key           string
	DeadlineIn    *time.Duration
	DeadlineAt    time.Time
	StartIn       *time.Duration
	StartAt       time.Time
	Tolerance     *time.Duration
	OnMiss        MissPolicy
	DurationHint  *time.Duration
	Timeout       *time.Duration
	Retry         *RetryPolicy
	Deps          []Dep
	Resources     map[string]uint32
	Tags          map[string]string
	Labels        map[string]string
	Tenant        string
	TraceContext  map[string]string
	Delay         *time.Duration
	NotBefore     time.Time
	ExpiresIn     *time.Duration
	Sequence      string
	Supersede     Supersede
	MaxDelay      *time.Duration
	HoldOnFailure bool
}

// over fills the unset fields from the defaults.
func (o TaskOptions) over(d TaskOptions) TaskOptions {
	o.ContentType, o.Pool = or(o.ContentType, d.ContentType), or(o.Pool, d.Pool)
	o.Key, o.Tenant = or(o.Key, d.Key), or(o.Tenant, d.Tenant)
	o.Priority, o.OnMiss = or(o.Priority, d.Priority), or(o.OnMiss, d.OnMiss)
	o.Tolerance, o.ExpiresIn = or(o.Tolerance, d.Tolerance), or(o.ExpiresIn, d.ExpiresIn)
	o.DurationHint, o.Timeout = or(o.DurationHint, d.DurationHint), or(o.Timeout, d.Timeout)
	o.Retry = or(o.Retry, d.Retry)
	o.Sequence, o.Supersede = or(o.Sequence, d.Sequence), or(o.Supersede, d.Supersede)
	o.MaxDelay, o.HoldOnFailure = or(o.MaxDelay, d.MaxDelay), o.HoldOnFailure || d.HoldOnFailure
	o.Resources, o.Tags = orMap(o.Resources, d.Resources), orMap(o.Tags, d.Tags)
	o.Labels, o.TraceContext = orMap(o.Labels, d.Labels), orMap(o.TraceContext, d.TraceContext)
	if o.Deps == nil {
		o.Deps = d.Deps
	}
	if o.DeadlineIn == nil && o.DeadlineAt.IsZero() {
		o.DeadlineIn, o.DeadlineAt = d.DeadlineIn, d.DeadlineAt
	}
	if o.StartIn == nil && o.StartAt.IsZero() {
		o.StartIn, o.StartAt = d.StartIn, d.StartAt
	}
	if o.Delay == nil && o.NotBefore.IsZero() {
		o.Delay, o.NotBefore = d.Delay, d.NotBefore
	}
	return o
}

// clone copies deeply, so that changing a spec cannot change its kind.
func (o TaskOptions) clone() TaskOptions {
	o.Resources, o.Tags, o.Deps = maps.Clone(o.Resources), maps.Clone(o.Tags), slices.Clone(o.Deps)
	o.Labels, o.TraceContext = maps.Clone(o.Labels), maps.Clone(o.TraceContext)
	o.DeadlineIn, o.StartIn, o.Delay = clonePtr(o.DeadlineIn), clonePtr(o.StartIn), clonePtr(o.Delay)
	o.Tolerance, o.ExpiresIn, o.MaxDelay = clonePtr(o.Tolerance), clonePtr(o.ExpiresIn), clonePtr(o.MaxDelay)
	o.DurationHint, o.Timeout = clonePtr(o.DurationHint), clonePtr(o.Timeout)
	if o.Retry = clonePtr(o.Retry); o.Retry != nil {
		o.Retry.Jitter = clonePtr(o.Retry.Jitter)
	}
	return o
}

func orMap[V any](given, fallback map[string]V) map[string]V {
	if given == nil {
		return fallback
	}
	return given
}

func clonePtr[T any](pointer *T) *T {
	if pointer == nil {
		return nil
	}
	return new(*pointer)
}
