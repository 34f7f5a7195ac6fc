//! Result types: tasks, results, events, pools, schedules, as plain values.
//!
//! `None` means not there (yet). Ids are 64 bits.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::time::{Duration, SystemTime};

use crate::enums::{CatchUp, EdgeCond, Fold, Gap, Overlap, Priority, TaskStatus, wire_enum};
use crate::failure_info::FailureInfo;
use crate::schedule::NewSchedule;
use crate::sequence::SequenceOptions;
use crate::spec::{ScheduleOptions, ScheduleSpec, TaskRef, TaskSpec};

/// The latest progress that a handler reported.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Progress {
    /// Arbitrary bytes, at most 1 KiB.
    pub data: Vec<u8>,
    /// Fraction completed, 0 to 1.
    pub fraction: Option<f64>,
}

/// A task as the server sees it.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct TaskInfo {
    /// The task's id.
    pub id: u64,
    /// Where it stands.
    pub status: TaskStatus,
    /// Pool it belongs to.
    pub pool: String,
    /// Name of its handler.
    pub kind: String,
    /// Its key, empty if it has none.
    pub key: String,
    /// Number of the last attempt, 0 before the first.
    pub attempt: u32,
    /// Attempts it may have in total.
    pub max_attempts: u32,
    /// When it was submitted.
    pub created_at: Option<SystemTime>,
    /// When the last attempt began.
    pub started_at: Option<SystemTime>,
    /// When it ended.
    pub finished_at: Option<SystemTime>,
    /// When it will be tried again or starts.
    pub next_run_at: Option<SystemTime>,
    /// Why it did not succeed.
    pub message: String,
    /// Whether the server has its output.
    pub output_available: bool,
    /// Whom it belongs to.
    pub tenant: String,
    /// Its class.
    pub priority: Priority,
    /// Its tags.
    pub tags: BTreeMap<String, String>,
    /// Labels that its worker must have.
    pub labels: BTreeMap<String, String>,
    /// Its handler's latest progress.
    pub progress: Option<Progress>,
    /// Human-readable reasons why it waits.
    pub waiting_for: Vec<String>,
    /// The schedule that made it, empty if none did.
    pub schedule: String,
    /// The task that started it as a subtask.
    pub starter: Option<u64>,
    /// Rows in its journal.
    pub journal_rows: u32,
    /// Name of the worker that runs it; empty if it is not running.
    pub worker: String,
    /// Whether it will not succeed, and stays live until its compensations have ended.
    pub compensating: bool,
    /// Its sequence; empty if it has none.
    pub sequence: String,
    /// The head of its sequence, if it waits for that.
    pub sequence_head: Option<u64>,
    /// The task that cancelled it by superseding it.
    pub superseded_by: Option<u64>,
    /// The code and details of its failure, if the handler gave any.
    pub failure: Option<FailureInfo>,
}

/// How a task ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskResult {
    /// The task.
    pub id: u64,
    /// Terminal status.
    pub status: TaskStatus,
    /// Bytes of a successful task's output; `None` when not kept.
    pub output: Option<Vec<u8>>,
    /// Of the output; empty when the server does not say.
    pub content_type: String,
    /// Why it did not succeed.
    pub message: String,
    /// Whether the server has the output.
    pub output_available: bool,
    /// The task that cancelled it by superseding it.
    pub superseded_by: Option<u64>,
    /// The code and details of its failure, if the handler gave any.
    pub failure: Option<FailureInfo>,
}

/// One attempt that did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AttemptRecord {
    /// Number, from 1.
    pub number: u32,
    /// Name of the worker.
    pub worker: String,
    /// When it began.
    pub started_at: SystemTime,
    /// When it ended.
    pub ended_at: Option<SystemTime>,
    /// How it ended, in one word.
    pub outcome: String,
    /// Why, for people.
    pub message: String,
}

/// One dependency of a task and its status.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ParentRecord {
    /// The task depended on.
    pub target: TaskRef,
    /// How it must end.
    pub cond: EdgeCond,
    /// Where it stands, if it is known.
    pub status: Option<TaskStatus>,
}

/// All that the server knows about a task. The payload in `spec` is its bytes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TaskDetail {
    /// Where it stands.
    pub task: TaskInfo,
    /// What was asked for.
    pub spec: TaskSpec,
    /// Its sequence options.
    pub sequence: SequenceOptions,
    /// Attempts that did not succeed, the latest ones.
    pub attempts: Vec<AttemptRecord>,
    /// What it depends on.
    pub parents: Vec<ParentRecord>,
    /// Tasks that depend on it, the first ones.
    pub children: Vec<u64>,
    /// Its journal, oldest first, signals included.
    pub entries: Vec<JournalEntry>,
    /// How many of the oldest entries were left out for size.
    pub entries_omitted: u32,
    /// Its position in the queue, while it is ready.
    pub queue: Option<QueuePosition>,
    /// Its failure message without numbers and ids, for finding similar failures.
    pub signature: String,
}

/// Where a ready task stands in its pool's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueuePosition {
    /// Time since it became ready.
    pub waited: Duration,
    /// Estimated number of tasks that start before it.
    pub ahead: Option<u64>,
    /// Estimated time until it starts.
    pub start_in: Option<Duration>,
}

wire_enum! {
    /// What a journal entry records.
    #[non_exhaustive]
    EntryKind {
        /// The result of a step.
        Step = 1, "step";
        /// A wait for time.
        Sleep = 2, "sleep";
        /// A wait for a signal.
        Receive = 3, "receive";
        /// A wait for another task.
        Subtask = 4, "subtask";
        /// A signal that was sent to the task.
        Signal = 5, "signal";
        /// A subtask that is registered to run if the task does not succeed.
        Compensation = 6, "compensation";
        /// The last restart; its content replaces the task's payload.
        Restart = 7, "restart";
    }
}

wire_enum! {
    /// The state of a journal entry.
    #[non_exhaustive]
    EntryState {
        /// A wait or compensation that is not over, an unread signal, or a step with tries left.
        Open = 1, "open";
        /// It has its result.
        Done = 2, "done";
        /// The wait reached its limit.
        TimedOut = 3, "timed_out";
        /// The step failed permanently, or the subtask did not succeed.
        Failed = 4, "failed";
        /// Another wait of its `first` won.
        Lost = 5, "lost";
    }
}

/// One step, wait or signal of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalEntry {
    /// Its name.
    pub name: String,
    /// What it records.
    pub kind: EntryKind,
    /// Its latest state.
    pub state: EntryState,
    /// The encoded result, payload or output; `None` if it was left out for its size.
    pub content: Option<Vec<u8>>,
    /// Content type of the content.
    pub content_type: String,
    /// When it reached this state.
    pub at: SystemTime,
    /// The attempt that wrote it.
    pub attempt: u32,
    /// When the wait ends at the latest.
    pub limit_at: Option<SystemTime>,
    /// The subtask.
    pub task_id: Option<u64>,
    /// How the subtask ended.
    pub status: Option<TaskStatus>,
    /// Why it failed.
    pub message: String,
    /// The signal that a receive waits for.
    pub signal: String,
    /// When the step's function was called, the wait opened or the compensation was submitted.
    pub began_at: Option<SystemTime>,
    /// The `first` that the wait is part of; empty if none.
    pub first: String,
    /// Tries of a step with its own retry policy.
    pub tries: u32,
    /// Type of the error that failed the step or its last try.
    pub error_type: String,
    /// The generation in the step's [idempotency key](crate::Attempt::idempotency_key).
    pub generation: u32,
    /// The task that cancelled the subtask by superseding it.
    pub superseded_by: Option<u64>,
    /// The code and details of its failure, if the handler gave any.
    pub failure: Option<FailureInfo>,
}

/// One change of a task's status.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct StatusEvent {
    /// The task.
    pub id: u64,
    /// Its pool.
    pub pool: String,
    /// Its key, empty if it has none.
    pub key: String,
    /// The new status.
    pub status: TaskStatus,
    /// Number of the last attempt.
    pub attempt: u32,
    /// When it changed.
    pub at: SystemTime,
    /// Why, for people.
    pub message: String,
    /// Where a watch can resume after this event; empty on old servers.
    pub cursor: Vec<u8>,
    /// Its handler's latest progress.
    pub progress: Option<Progress>,
    /// The task that cancelled it by superseding it.
    pub superseded_by: Option<u64>,
    /// The code and details of its failure, if the handler gave any.
    pub failure: Option<FailureInfo>,
}

/// What a bulk call did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BulkOutcome {
    /// Tasks that the filter found.
    pub matched: u64,
    /// Tasks that were changed.
    pub changed: u64,
    /// Subtasks that a redrive found and skipped; `matched` leaves them out.
    pub skipped_subtasks: u64,
    /// Matched tasks that could not be changed.
    pub refused: u64,
    /// Matched tasks that were already as a reschedule wants them.
    pub unchanged: u64,
    /// The refused tasks of a reschedule or cancel, by cause.
    pub refused_by_cause: BTreeMap<String, u64>,
    /// In the dry run of a redrive, the finished steps that would run again.
    pub repeated_steps: u64,
    /// Each warning that applies to any task or waiting outbox row.
    pub warnings: Vec<String>,
    /// Pass it as `after` to continue; 0 when there is no more.
    pub next_after: u64,
    /// Shards that did not answer.
    pub unavailable_shards: Vec<String>,
}

/// A list gathered from all shards that answered.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Gathered<T> {
    /// The items of all shards that answered.
    pub items: Vec<T>,
    /// Items that were left out for the size of the answer.
    pub omitted: u64,
    /// Shards that the list lacks.
    pub unavailable_shards: Vec<String>,
}

/// One page of a list; see [`PageOptions`](crate::PageOptions).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page<T> {
    /// Its items. A page may be short or empty without being the last.
    pub items: Vec<T>,
    /// The `after` of the next page; `None` on the last.
    pub next_after: Option<String>,
    /// Shards that the page lacks.
    pub unavailable_shards: Vec<String>,
}

impl<T> Deref for Gathered<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.items
    }
}

impl<T> IntoIterator for Gathered<T> {
    type Item = T;
    type IntoIter = std::vec::IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        self.items.into_iter()
    }
}

/// Workers with the same labels.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerGroup {
    /// Their labels.
    pub labels: BTreeMap<String, String>,
    /// Their slots.
    pub capacity: u32,
    /// Slots in use.
    pub busy: u32,
}

/// A pool at one moment.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PoolSnapshot {
    /// Its name.
    pub name: String,
    /// Slots of its workers.
    pub capacity: u32,
    /// Slots in use.
    pub busy: u32,
    /// Slots kept free for fixed starts.
    pub held: u32,
    /// Slots that the autoscaler wants.
    pub desired: u32,
    /// Waiting tasks from the highest class to the lowest.
    pub pending_by_class: Vec<u64>,
    /// Fixed starts that are booked.
    pub reservations: u64,
    /// Attempts started since the leader began.
    pub dispatched: u64,
    /// Tasks that succeeded since then.
    pub succeeded: u64,
    /// Tasks that failed since then.
    pub failed: u64,
    /// Share of recent starts that overtook no task with a higher score.
    pub priority_adherence: f64,
    /// Part of the fixed starts that were met.
    pub fixed_start_hit_rate: f64,
    /// Part of the slots in use.
    pub utilization: f64,
    /// Busy slots divided by those that could be busy.
    pub schedule_efficiency: f64,
    /// Wait for a slot, median.
    pub wait_p50: Duration,
    /// Wait for a slot, 90th percentile.
    pub wait_p90: Duration,
    /// Wait for a slot, 99th percentile.
    pub wait_p99: Duration,
    /// Slot seconds used by attempts.
    pub cost: f64,
    /// Workers that are connected.
    pub workers_connected: u64,
    /// Its workers by labels; at most the 100 groups with the most slots.
    pub groups: Vec<WorkerGroup>,
    /// Groups that were left out.
    pub groups_omitted: u64,
    /// Whether the pool is paused.
    pub paused: bool,
    /// How long the longest waiting ready task has waited.
    pub oldest_ready: Duration,
    /// Tasks that are ready.
    pub ready: u64,
    /// Tasks that wait for their next attempt.
    pub retrying: u64,
    /// What the longest waiting ready task waits for.
    pub waiting_for: Vec<String>,
}

/// What has happened since the leader began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// Tasks submitted.
    pub submitted: u64,
    /// Attempts started.
    pub dispatched: u64,
    /// Tasks that succeeded.
    pub succeeded: u64,
    /// Tasks that failed.
    pub failed: u64,
    /// Tasks whose attempts were used up.
    pub dead_lettered: u64,
    /// Tasks cancelled.
    pub cancelled: u64,
    /// Tasks skipped.
    pub skipped: u64,
    /// Tasks missed.
    pub missed: u64,
    /// Tasks pushed out of full queues.
    pub shed: u64,
    /// Attempts after the first.
    pub retries: u64,
    /// Attempts that took too long.
    pub timeouts: u64,
    /// Leases that expired.
    pub lease_expiries: u64,
    /// Reports that came too late.
    pub stale_completions: u64,
}

/// A resource at one moment.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ResourceInfo {
    /// Its name.
    pub name: String,
    /// `semaphore` or `token_bucket`.
    pub kind: String,
    /// Permits of a semaphore.
    pub permits: u32,
    /// Tokens per second.
    pub rate: f64,
    /// Most tokens at once.
    pub burst: u32,
    /// Permits in use.
    pub held: u64,
    /// Tokens left.
    pub tokens: f64,
    /// Tasks that wait for it.
    pub waiting: u64,
    /// Whether its size was changed at run time.
    pub overridden: bool,
    /// Whether each value counts alone.
    pub per_value: bool,
    /// Values in use, if each counts alone.
    pub values: u64,
}

/// Everything at one moment.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Snapshot {
    /// The pools.
    pub pools: Vec<PoolSnapshot>,
    /// Tasks that have not ended.
    pub live_tasks: u64,
    /// Tasks that run.
    pub running: u64,
    /// Tasks that wait.
    pub pending: u64,
    /// What has happened so far.
    pub totals: Totals,
    /// Workers that are connected.
    pub workers_connected: u64,
    /// Shards that did not answer.
    pub unavailable_shards: Vec<String>,
    /// The resources, with their busiest values.
    pub resources: Vec<ResourceInfo>,
    /// Values of resources that were left out.
    pub values_omitted: u64,
}

/// A connected worker.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerInfo {
    /// Number of its session.
    pub id: u64,
    /// What it calls itself.
    pub name: String,
    /// Its pool.
    pub pool: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its slots.
    pub slots: u32,
    /// Slots in use.
    pub busy: u32,
    /// Since when it is connected.
    pub connected_at: SystemTime,
    /// Its SDK and version.
    pub sdk: String,
    /// What it handles; empty means anything.
    pub kinds: Vec<String>,
    /// Whether its heartbeat is overdue.
    pub unresponsive: bool,
    /// If it handles anything: the kinds that it knows, such as a Celery app's tasks.
    pub known_kinds: Vec<String>,
    /// Of a pool's webhook: why its endpoint is down; empty while it is up.
    pub outage: String,
    /// The most leases that it may hold beyond its slots; 0 if it does not prefetch.
    pub prefetch: u32,
    /// Leases that wait in it for a slot; they are not part of `busy`.
    pub ahead: u32,
    /// Handlers that still run a lease TTL after they were aborted; they are part of `busy`.
    pub hung: u32,
}

/// A schedule and when it is due next.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleInfo {
    /// Its name.
    pub name: String,
    /// Its cron expression.
    pub cron: String,
    /// Its time zone.
    pub tz: String,
    /// Pool of its tasks.
    pub pool: String,
    /// Kind of its tasks.
    pub kind: String,
    /// What happens if the previous occurrence has not ended.
    pub overlap: Overlap,
    /// When it is due next.
    pub next_at: Option<SystemTime>,
    /// The task of its last occurrence.
    pub last_task_id: Option<u64>,
    /// Whether it is paused.
    pub paused: bool,
    /// Local times that do not exist.
    pub gap: Gap,
    /// Local times that come twice.
    pub fold: Fold,
    /// Occurrences that were missed.
    pub catch_up: CatchUp,
    /// When an occurrence was last skipped.
    pub skipped_at: Option<SystemTime>,
    /// Why it was skipped.
    pub skip_reason: String,
    /// Whether its stored row cannot be read. It does not fire until it is put again.
    pub quarantined: bool,
    /// Time between occurrences, if it has an interval instead of a cron expression.
    pub every: Option<Duration>,
    /// Notes on an expression that probably does not do what was meant.
    pub warnings: Vec<String>,
}

/// All that is known about a schedule. The payload in its template is bytes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ScheduleDetail {
    /// Where it stands.
    pub schedule: ScheduleInfo,
    /// All that was saved; change it and pass it to [`save_schedule`](crate::Client::save_schedule).
    pub definition: NewSchedule,
    #[doc(hidden)]
    #[deprecated(
        note = "use `definition`, which also has the interval, bounds, jitter and sequence"
    )]
    pub spec: ScheduleSpec,
    #[doc(hidden)]
    #[deprecated(note = "use `definition`")]
    pub options: ScheduleOptions,
    /// Occurrences that were left out.
    pub skipped: u64,
    /// Whether a chain waits for a repair or a put.
    pub chain_broken: bool,
}

/// What a backfill did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackfillOutcome {
    /// Tasks made (or that would be made).
    pub created: u64,
    /// Where to continue if the bound was reached.
    pub next_at: Option<SystemTime>,
}

/// A sequence that has stopped because a task with `hold_on_failure` failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldSequence {
    /// Its pool.
    pub pool: String,
    /// Its tenant; empty if it has none.
    pub tenant: String,
    /// Its name.
    pub sequence: String,
    /// The task that holds it.
    pub task_id: u64,
    /// When that task ended.
    pub since: SystemTime,
    /// Live tasks that wait behind it.
    pub waiting: u64,
}
