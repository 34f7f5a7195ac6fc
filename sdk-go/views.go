package cronoq

import (
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// What a caller receives: tasks, results, events, as plain values. A zero instant means that it is not
// there (yet).

// Progress is what a running handler said last.
type Progress struct {
	// Data is the handler's own, at most 1 KiB.
	Data []byte
	// Fraction is the completed share, 0 to 1; nil if unknown.
	Fraction *float64
}

// TaskInfo is a task as the server sees it.
type TaskInfo struct {
	ID              uint64
	Status          TaskStatus
	Pool            string
	Kind            string
	Key             string
	Attempt         int
	MaxAttempts     int
	CreatedAt       time.Time
	StartedAt       time.Time // Of its last attempt.
	FinishedAt      time.Time
	NextRunAt       time.Time
	Message         string
	OutputAvailable bool
	Tenant          string
	Priority        Priority
	Tags            map[string]string
	Labels          map[string]string
	Progress        *Progress
	WaitingFor      []string
	Schedule        string
	// Starter is the task that started this one as a subtask; 0 if none did.
	Starter uint64
	// JournalRows counts the rows in its journal.
	JournalRows int
	// Worker is the name of the worker that runs it.
	Worker string
	// Compensating says that it will not succeed, and stays live until its compensations have ended.
	Compensating bool
	// Sequence is empty if it is in none.
	Sequence string
	// SequenceHead is the task at the head of its sequence, which it waits for; 0 if it waits for none.
	SequenceHead uint64
	// SupersededBy is the task that cancelled this one by superseding it; 0 if none did.
	SupersededBy uint64
	// Failure is the code and details of its failure, if the handler gave any.
	Failure FailureInfo
}

// TaskResult is how a task ended.
type TaskResult struct {
	// ID is the task's.
	ID uint64
	// Status is terminal.
	Status TaskStatus
	// Output holds the bytes of a successful task's output; nil when not kept.
	Output []byte
	// ContentType is the output's; empty when the server does not say.
	ContentType string
	// Message says why it did not succeed.
	Message string
	// OutputAvailable says whether the server has the output.
	OutputAvailable bool
	// SupersededBy is the task that cancelled this one by superseding it; 0 if none did.
	SupersededBy uint64
	// Failure is the code and details of its failure, if the handler gave any.
	Failure FailureInfo
}

// AttemptRecord is one attempt that did not succeed.
type AttemptRecord struct {
	Number    int
	Worker    string
	StartedAt time.Time
	EndedAt   time.Time
	Outcome   string
	Message   string
}

// ParentRecord is one dependency of a task and its status.
type ParentRecord struct {
	Target TaskRef
	Cond   EdgeCond
	// Status is zero when the parent is no longer known.
	Status TaskStatus
}

// TaskDetail is all that the server knows about a task. The payload in Spec is its bytes.
type TaskDetail struct {
	Task     TaskInfo
	Spec     TaskSpec
	Attempts []AttemptRecord
	Parents  []ParentRecord
	Children []uint64
	// Entries is its journal, oldest first, signals included.
	Entries []JournalEntry
	// EntriesOmitted counts the oldest entries that were left out for size.
	EntriesOmitted int
	// Queue is nil unless the task is ready.
	Queue *QueuePosition
	// Signature is its failure message without numbers and ids, for finding similar failures.
	Signature string
}

// QueuePosition is where a ready task stands in its pool's queue.
type QueuePosition struct {
	// Waited is the time since it became ready.
	Waited time.Duration
	// Ahead estimates how many tasks start before it; nil if unknown.
	Ahead *uint64
	// StartIn estimates the time until it starts; nil if unknown.
	StartIn *time.Duration
}

// EntryKind is what a journal entry records.
type EntryKind int32

// The kinds.
const (
	EntryStep         EntryKind = 1
	EntrySleep        EntryKind = 2
	EntryReceive      EntryKind = 3
	EntrySubtask      EntryKind = 4
	EntrySignal       EntryKind = 5
	EntryCompensation EntryKind = 6
	EntryRestart      EntryKind = 7
)

// String returns the name in lower case.
func (k EntryKind) String() string { return word(pb.EntryKind(k).String(), "ENTRY_KIND_") }

// EntryState is the state of a journal entry.
type EntryState int32

// The states.
const (
	EntryOpen     EntryState = 1
	EntryDone     EntryState = 2
	EntryTimedOut EntryState = 3
	EntryFailed   EntryState = 4
	// EntryLost means that another wait of its First won.
	EntryLost EntryState = 5
)

// String returns the name in lower case.
func (s EntryState) String() string { return word(pb.EntryState(s).String(), "ENTRY_STATE_") }

// JournalEntry is one step, wait, signal, compensation or restart of a task.
type JournalEntry struct {
	Name  string
	Kind  EntryKind
	State EntryState
	// Content is the encoded result, payload or output, unless it was omitted for its size.
	Content        []byte
	ContentType    string
	ContentOmitted bool
	At             time.Time
	Attempt        int
	// LimitAt is when the wait ends at the latest.
	LimitAt time.Time
	// TaskID and Status are those of a subtask.
	TaskID  uint64
	Status  TaskStatus
	Message string
	// Signal is what a receive waits for.
	Signal string
	// BeganAt is when the step's function was called, the wait opened or the compensation was submitted.
	BeganAt time.Time
	// First is the name of the First that this wait is part of.
	First string
	// Tries counts the tries of a step with its own retry policy.
	Tries int
	// ErrorType is the type of the error that failed a step or its last try.
	ErrorType string
	// Generation is the one in a step's idempotency key.
	Generation int
	// SupersededBy is the task that cancelled the subtask by superseding it; 0 if none did.
	SupersededBy uint64
	// Failure is the code and details of its failure, if the handler gave any.
	Failure FailureInfo
}

// StatusEvent is one change of a task's status.
type StatusEvent struct {
	ID      uint64
	Pool    string
	Key     string
	Status  TaskStatus
	Attempt int
	At      time.Time
	Message string
	// Cursor is where a watch can resume after this event; empty on old servers.
	Cursor   []byte
	Progress *Progress
	// SupersededBy is the task that cancelled this one by superseding it; 0 if none did.
	SupersededBy uint64
	// Failure is the code and details of its failure, if the handler gave any.
	Failure FailureInfo
}

// BulkOutcome is what a bulk call did.
type BulkOutcome struct {
	// Matched counts the tasks that the filter found.
	Matched uint64
	// Changed counts those that were changed.
	Changed uint64
	// NextAfter is passed as After to continue; 0 when there is no more.
	NextAfter uint64
	// UnavailableShards names shards that did not answer.
	UnavailableShards []string
	// SkippedSubtasks counts the subtasks that a redrive left to their starters; Matched leaves them out.
	SkippedSubtasks uint64
	// Refused counts the matched tasks that could not be changed.
	Refused uint64
	// Unchanged counts the matched tasks that were already as a reschedule wants them.
	Unchanged uint64
	// RefusedByCause counts the refused tasks of a reschedule or cancel by cause.
	RefusedByCause map[string]uint64
	// RepeatedSteps counts, in the dry run of a redrive, the finished steps that would run again.
	RepeatedSteps uint64
	// Warnings has each warning that applies to any task or waiting outbox row.
	Warnings []string
}

// Gathered is a list gathered from all shards that answered.
type Gathered[T any] struct {
	// Items are what they have.
	Items []T
	// UnavailableShards names the shards that the list lacks.
	UnavailableShards []string
	// Omitted counts the items that were left out: the least busy values of resources.
	Omitted uint64
}

// WorkerGroup is the workers with the same labels.
type WorkerGroup struct {
	Labels   map[string]string
	Capacity int
	Busy     int
}

// PoolSnapshot is a pool at one moment.
type PoolSnapshot struct {
	Name     string
	Capacity int
	Busy     int
	// Held counts slots kept free for fixed starts.
	Held int
	// Desired counts slots that the autoscaler wants.
	Desired int
	// PendingByClass counts waiting tasks from the highest class to the lowest.
	PendingByClass     []uint64
	Reservations       uint64
	Dispatched         uint64
	Succeeded          uint64
	Failed             uint64
	PriorityAdherence  float64
	FixedStartHitRate  float64
	Utilization        float64
	ScheduleEfficiency float64
	WaitP50            time.Duration
	WaitP90            time.Duration
	WaitP99            time.Duration
	// Cost counts slot seconds used by attempts.
	Cost             float64
	WorkersConnected uint64
	Groups           []WorkerGroup
	Paused           bool
	// OldestReady is how long the longest waiting ready task has waited.
	OldestReady time.Duration
	Ready       uint64
	Retrying    uint64
	// WaitingFor is what the longest waiting ready task waits for.
	WaitingFor []string
	// GroupsOmitted counts the smallest groups, which were left out.
	GroupsOmitted uint64
}

// Totals is what has happened since the leader began.
type Totals struct {
	Submitted        uint64
	Dispatched       uint64
	Succeeded        uint64
	Failed           uint64
	DeadLettered     uint64
	Cancelled        uint64
	Skipped          uint64
	Missed           uint64
	Shed             uint64
	Retries          uint64
	Timeouts         uint64
	LeaseExpiries    uint64
	StaleCompletions uint64
}

// ResourceInfo is a resource at one moment.
type ResourceInfo struct {
	Name string
	// Kind is "semaphore" or "token_bucket".
	Kind    string
	Permits uint32
	// Rate is in tokens per second.
	Rate    float64
	Burst   uint32
	Held    uint64
	Tokens  float64
	Waiting uint64
	// Overridden says whether its size was changed at run time.
	Overridden bool
	// PerValue says whether each value counts alone.
	PerValue bool
	// Values counts the values in use, if each counts alone.
	Values uint64
}

// Snapshot is everything at one moment.
type Snapshot struct {
	Pools             []PoolSnapshot
	LiveTasks         uint64
	Running           uint64
	Pending           uint64
	Totals            Totals
	WorkersConnected  uint64
	UnavailableShards []string
	Resources         []ResourceInfo
	// ValuesOmitted counts the least busy values of resources, which were left out.
	ValuesOmitted uint64
}

// WorkerInfo is a connected worker.
type WorkerInfo struct {
	ID          uint64
	Name        string
	Pool        string
	Labels      map[string]string
	Slots       int
	Busy        int
	ConnectedAt time.Time
	SDK         string
	// Kinds is what it handles; empty means anything.
	Kinds []string
	// Unresponsive is whether its heartbeat is overdue.
	Unresponsive bool
	// KnownKinds are the kinds that it knows if it handles anything, such as a Celery app's tasks.
	KnownKinds []string
	// Outage is why the endpoint of a pool's webhook is down; empty while it is up, and for other workers.
	Outage string
	// Prefetch is the most leases that it may hold beyond its slots; zero if it does not prefetch.
	Prefetch int
	// Ahead counts the leases that wait in it for a slot; they are not part of Busy.
	Ahead int
	// Hung counts the handlers that still run a lease TTL after they were aborted; they are part of Busy.
	Hung int
}

// ScheduleInfo is a schedule and when it is due next.
type ScheduleInfo struct {
	Name    string
	Cron    string
	TZ      string
	Pool    string
	Kind    string
	Overlap Overlap
	// NextAt is zero when there is no next occurrence.
	NextAt time.Time
	// LastTaskID is zero before the first occurrence.
	LastTaskID uint64
	Paused     bool
	Gap        Gap
	Fold       Fold
	CatchUp    CatchUp
	// SkippedAt and SkipReason describe the last skipped occurrence.
	SkippedAt  time.Time
	SkipReason string
	// Quarantined says that its stored row is damaged. It does not fire until it is put again.
	Quarantined bool
	// Every is its interval; zero if it has a cron expression.
	Every time.Duration
}

// ScheduleDetail is all that is known about a schedule. The payload in its template is bytes.
type ScheduleDetail struct {
	Schedule ScheduleInfo
	Spec     ScheduleSpec
	// Skipped counts occurrences that were left out.
	Skipped uint64
	// ChainBroken says whether a chain waits for a repair or a put.
	ChainBroken bool
	// Warnings are notes on an expression that probably does not do what was meant.
	Warnings []string
}

// Backfill is what a backfill did.
type Backfill struct {
	// Created counts tasks made (or that would be made).
	Created uint64
	// NextAt is where to continue if the bound was reached; else zero.
	NextAt time.Time
}
