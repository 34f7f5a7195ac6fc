package cronoq

import (
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"strings"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// Task specs, schedule specs and filters. These are plain values: convert.go serializes them and
// the server validates them. An absent value means the server's or the pool's default.

// Priority is the priority class of a task; higher classes go first.
type Priority int32

// The classes. Zero in a TaskSpec is normal.
const (
	Critical Priority = 1
	High     Priority = 2
	Normal   Priority = 3
	Low      Priority = 4
)

// String returns the name in lower case.
func (p Priority) String() string { return word(pb.Priority(p).String(), "PRIORITY_") }

// TaskStatus is the status of a task. Only a redrive leaves a terminal status.
type TaskStatus int32

// The statuses; from Succeeded on they are terminal.
const (
	Blocked      TaskStatus = 1
	Scheduled    TaskStatus = 2
	Ready        TaskStatus = 3
	Running      TaskStatus = 4
	Retrying     TaskStatus = 5
	Succeeded    TaskStatus = 6
	Failed       TaskStatus = 7
	DeadLettered TaskStatus = 8
	Cancelled    TaskStatus = 9
	Skipped      TaskStatus = 10
	Missed       TaskStatus = 11
	Shed         TaskStatus = 12
)

// IsTerminal is true when the task has ended.
func (s TaskStatus) IsTerminal() bool { return s >= Succeeded }

// String returns the name in lower case.
func (s TaskStatus) String() string { return word(pb.TaskStatus(s).String(), "TASK_STATUS_") }

func word(name, prefix string) string { return strings.ToLower(strings.TrimPrefix(name, prefix)) }

// EdgeCond is how a parent must end before its child may run.
type EdgeCond int32

// The conditions. Zero in a Dep is OnSuccess.
const (
	OnSuccess  EdgeCond = 1
	OnComplete EdgeCond = 2
	OnFailure  EdgeCond = 3
)

// MissPolicy is what happens to a task that did not start in time.
type MissPolicy int32

// The policies. Zero in a TaskSpec is MissRunLate.
const (
	MissRunLate MissPolicy = 1
	MissSkip    MissPolicy = 2
	MissFail    MissPolicy = 3
)

// Supersede says which earlier tasks of its sequence a new task cancels.
type Supersede int32

// The choices. Zero in a TaskSpec cancels none.
const (
	// SupersedeWaiting cancels the task that has not started and was itself submitted with Supersede.
	SupersedeWaiting Supersede = 1
	// SupersedeAll also cancels the task that has started.
	SupersedeAll Supersede = 2
)

// String returns the name in lower case.
func (s Supersede) String() string { return word(pb.Supersede(s).String(), "SUPERSEDE_") }

// BulkAction is what Bulk does to the tasks it finds.
type BulkAction int32

// The actions.
const (
	BulkCancel BulkAction = 1
	BulkRetry  BulkAction = 2
	// BulkDelete deletes finished tasks, unless a live task depends on them or their outbox rows
	// may remain.
	BulkDelete BulkAction = 3
)

// Overlap is what happens to an occurrence if the previous one has not ended.
type Overlap int32

// The guards. Zero in a ScheduleSpec is OverlapSkip.
const (
	OverlapSkip           Overlap = 1
	OverlapAllow          Overlap = 2
	OverlapQueue          Overlap = 3
	OverlapQueueOnSuccess Overlap = 4
)

// Gap is when an occurrence runs whose local time does not exist that day.
type Gap int32

// The choices. Zero in a ScheduleSpec is GapRunAfter.
const (
	GapRunAfter Gap = 1
	GapSkip     Gap = 2
)

// Fold is when an occurrence runs whose local time comes twice that day.
type Fold int32

// The choices. Zero in a ScheduleSpec is FoldFirst.
const (
	FoldFirst Fold = 1
	FoldLast  Fold = 2
	FoldBoth  Fold = 3
)

// CatchUp is what happens to occurrences that could not be created in time.
type CatchUp int32

// The choices. Zero in a ScheduleSpec is CatchUpLatest.
const (
	CatchUpLatest CatchUp = 1
	CatchUpNone   CatchUp = 2
	CatchUpAll    CatchUp = 3
)

// RetryPolicy says when a failed attempt is followed by another. Zero takes the pool's value.
type RetryPolicy struct {
	// MaxAttempts is the number of attempts in total.
	MaxAttempts int
	// InitialBackoff is the backoff after the first.
	InitialBackoff time.Duration
	// Multiplier is its growth per attempt.
	Multiplier float64
	// MaxBackoff is its upper bound.
	MaxBackoff time.Duration
	// Jitter says whether the delay is drawn from [0, backoff]; nil takes the pool's setting.
	Jitter *bool
}

// TaskRef names a task by its id or by its key.
type TaskRef struct {
	// ID is the task's id; zero if Key names it.
	ID uint64
	// Key is the submitter's own key.
	Key string
}

// ByID names a task by its id.
func ByID(id uint64) TaskRef { return TaskRef{ID: id} }

// ByKey names a task by its key.
func ByKey(key string) TaskRef { return TaskRef{Key: key} }

// String returns the key in quotes, or the id.
func (r TaskRef) String() string {
	if r.Key != "" {
		return fmt.Sprintf("%q", r.Key)
	}
	return fmt.Sprint(r.ID)
}

// Dep is a task that must end first.
type Dep struct {
	// Target names the task; within a batch a key may name another member.
	Target TaskRef
	// Cond says how it must end; zero is OnSuccess.
	Cond EdgeCond
}

// TaskSpec is a task to submit. Nil pointers and zero times mean unset; write new(5*time.Second)
// for five seconds.
type TaskSpec struct {
	// Kind is the name of the handler; empty is "default".
	Kind string
	// Payload is the value for the handler, encoded by the client's codec; bytes stay bytes and nil
	// is a task without payload.
	Payload any
	// ContentType overrides the codec's, for payloads that are bytes already.
	ContentType string
	// Pool is the pool to run in; empty is the server's default.
	Pool string
	// Priority is the priority class; zero is the kind's, or else normal.
	Priority Priority
	// Key makes the submission idempotent: submitting it again returns the same task. See NewKey.
	Key string
	// DeadlineIn is the time within which the task should be done; it raises urgency but is not
	// enforced.
	DeadlineIn *time.Duration
	// DeadlineAt is the same as an instant.
	DeadlineAt time.Time
	// StartIn is a fixed start, from now.
	StartIn *time.Duration
	// StartAt is a fixed start as an instant.
	StartAt time.Time
	// Tolerance is how late a fixed start may be.
	Tolerance *time.Duration
	// OnMiss says what happens when it is later.
	OnMiss MissPolicy
	// DurationHint is the expected run time.
	DurationHint *time.Duration
	// Timeout is the longest time for one attempt.
	Timeout *time.Duration
	// Retry is the retry policy; nil is the kind's, or else the pool's.
	Retry *RetryPolicy
	// Deps are tasks that must end first.
	Deps []Dep
	// Resources are amounts of named resources, held while an attempt runs.
	Resources map[string]uint32
	// Tags are arbitrary key-value pairs, for listings and filters.
	Tags map[string]string
	// Labels are what the worker must have.
	Labels map[string]string
	// Tenant is whom the task belongs to.
	Tenant string
	// TraceContext is the W3C trace context of the submitter.
	TraceContext map[string]string
	// Delay is a time that must pass before it may run.
	Delay *time.Duration
	// NotBefore is an instant before which it may not run.
	NotBefore time.Time
	// ExpiresIn ends it as missed when not started by then.
	ExpiresIn *time.Duration
	// Sequence makes the tasks of one pool and tenant that name it run one at a time, in the order of
	// admission. A server older than 0.5 refuses such a task with ErrUnsupported.
	Sequence string
	// Supersede cancels earlier tasks of the sequence; it excludes Deps. With Delay, it debounces.
	Supersede Supersede
	// MaxDelay bounds Delay, counted from the oldest submit in the chain of tasks that this one supersedes.
	MaxDelay *time.Duration
	// HoldOnFailure stops the sequence if this task fails or is dead-lettered, until the task is redriven
	// or [Client.ReleaseSequence] is called.
	HoldOnFailure bool
	// SkipKindDefaults leaves unset options so, instead of giving them the defaults that the kind has
	// declared. A [Kind] with options of its own sets it.
	SkipKindDefaults bool
	// HadNoPayload is set in a spec that was read without a payload. Its nil bytes are then sent as no
	// payload again, and not as empty bytes.
	HadNoPayload bool
}

// TaskFilter selects tasks for a listing or bulk call. All non-empty conditions must match.
type TaskFilter struct {
	// Pools: any of these.
	Pools []string
	// Statuses: any of these.
	Statuses []TaskStatus
	// Kinds: any of these.
	Kinds []string
	// Keys: any of these.
	Keys []string
	// Tags: all of these pairs.
	Tags map[string]string
	// Tenants: any of these.
	Tenants []string
	// Schedule: made by the schedule of this name.
	Schedule string

	// A server that predates the following conditions fails the call rather than ignoring them.

	// Text: part of a key, kind, tag, tenant, sequence or message; ASCII letters match in any case.
	Text string
	// EndedSince: ended at or after this instant.
	EndedSince time.Time
	// EndedBefore: ended before this instant. The zero time is no condition.
	EndedBefore time.Time
	// Signature: failed with this TaskDetail.Signature.
	Signature string
	// Resource: needs this resource, or any value of it.
	Resource string
	// Sequence: in a sequence of this name.
	Sequence string
	// WithoutTenant: has no tenant; cannot be combined with Tenants.
	WithoutTenant bool
	// ExcludedShards are treated as unavailable, such as those that a dry run lacked.
	ExcludedShards []string
}

func (f TaskFilter) isSearch() bool {
	return f.Text+f.Signature+f.Resource != "" || !f.EndedSince.IsZero() || !f.EndedBefore.IsZero()
}

func (f TaskFilter) validate() error { return checkInstants("filter", f.EndedSince, f.EndedBefore) }

// ScheduleSpec is a schedule's definition; saving it again under the same name replaces it.
type ScheduleSpec struct {
	// Name is unique within a shard.
	Name string
	// Cron has five fields, or six with leading seconds, or is @hourly and the like. It is required
	// unless Every is set.
	Cron string
	// Template is the task of each occurrence; without dependencies and fixed times.
	Template TaskSpec
	// TZ is the IANA time zone; UTC when empty.
	TZ string
	// Overlap says what happens if the previous occurrence has not ended.
	Overlap Overlap
	// Gap is about local times that do not exist.
	Gap Gap
	// Fold is about local times that come twice.
	Fold Fold
	// CatchUp is about occurrences that were missed.
	CatchUp CatchUp
	// Paused says whether it is paused.
	Paused bool
	// Every is the interval between occurrences instead of Cron, at least a second.
	Every time.Duration
	// StartAt is the instant before which there is no occurrence; with Every, the first is at it.
	StartAt time.Time
	// EndAt is the instant after which there is no occurrence.
	EndAt time.Time
	// Jitter delays each occurrence by up to this time, which is less than the interval.
	Jitter time.Duration
	// BothDays requires a day to match both day fields of Cron, instead of either.
	BothDays bool
}

// ScheduleRef names a schedule; the pool tells apart schedules with the same name.
type ScheduleRef struct {
	// Name of the schedule.
	Name string
	// Pool of the schedule; empty if the name is enough.
	Pool string
}

// NewKey returns a unique idempotency key, which makes a submit safe to retry.
func NewKey() string {
	var random [16]byte
	rand.Read(random[:]) // Never fails; it ends the program where there is no randomness.
	return hex.EncodeToString(random[:])
}
