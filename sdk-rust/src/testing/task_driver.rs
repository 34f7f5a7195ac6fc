//! Runs a task to its end in the test's process, with the server's rules for journals and budgets.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::attempt::Attempt;
use crate::attempt::outcome::Outcome;
use crate::enums::{Priority, TaskStatus};
use crate::errors::{Error, Result, TaskFailure};
use crate::failure_info::FailureInfo;
use crate::handler_error::HandlerError;
use crate::journal::entries::is_open_step;
use crate::payload::{self, Codec, Encoded};
use crate::proto::journal_wait::What;
use crate::proto::{self, EntryKind, EntryState, JournalEntry};
use crate::sequence::SequenceOptions;
use crate::spec::TaskSpec;
use crate::task::{IntoTask, Task};
use crate::testing::fake_attempt::{FakeAttempt, failed};
use crate::testing::fake_host::{
    Driven, JOURNAL_BYTES_MAX, JOURNAL_ROWS_MAX, play, report_bytes_max,
};
use crate::testing::fake_journal::entry_of;
use crate::testing::subtask_options::check_subtask;
use crate::testing::task_script::{TaskScript, seconds_left};
use crate::transport::convert::{read_progress, read_sequence, read_spec};
use crate::worker::handlers::{Handler, typed, typed_blocking};

const WAITS_MAX: usize = 1000;
const WAIT_SECONDS_MAX: f64 = 366.0 * 86_400.0;
const SNOOZES_MAX: u32 = 1000;
const RESTARTS_MAX: usize = 1000;
const REJECTIONS_MAX: u32 = 5;
/// Replaying after every step takes quadratic time, so longer journals are replayed at waits only.
const REPLAYED_ROWS_MAX: u32 = 500;

/// Runs a task to its end without a server.
///
/// Sleeps and backoffs pass at once. Signals and subtasks end as the script says, and a receive
/// without a signal times out. In a `first`, the earliest argument with a signal or no time left
/// wins, then a scripted subtask, and then the earliest limit. The handler is replayed after each of
/// its first 500 steps, which exposes code that breaks on replay. The server's default limits apply.
///
/// A task that fails is an outcome. An error means that the test is wrong: a wait can never end, or
/// something scripted was not used.
///
/// ```
/// # use cronoq::{Attempt, HandlerError};
/// use cronoq::testing::{TaskScript, run_task};
///
/// async fn order(attempt: Attempt, item: String) -> Result<String, HandlerError> {
///     let address: String = attempt.receive("address").await?;
///     Ok(format!("{item} to {address}"))
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> cronoq::Result<()> {
/// let outcome = run_task(order, TaskScript::with_payload("tea").signal("address", "dock 4")).await?;
/// assert_eq!(outcome.value::<String>()?, "tea to dock 4");
/// # Ok(())
/// # }
/// ```
pub async fn run_task<In, Out, E, F, Fut>(handler: F, script: TaskScript) -> Result<TaskOutcome>
where
    In: DeserializeOwned + Send + 'static,
    Out: Serialize + Send + 'static,
    E: Into<HandlerError>,
    F: Fn(Attempt, In) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Out, E>> + Send + 'static,
{
    Driver::new(script).run(typed(handler)).await
}

/// [`run_task`] for a [`Task`], which supplies the kind, payload, key, tags, priority and attempt
/// budget. Its pool, timeout, deadline and trace apply unless the script has its own.
pub async fn run_task_of<S, E, F, Fut>(
    handler: F,
    task: S,
    mut script: TaskScript,
) -> Result<TaskOutcome>
where
    S: IntoTask,
    E: Into<HandlerError>,
    F: Fn(Attempt, S::Task) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<<S::Task as Task>::Output, E>> + Send + 'static,
{
    let spec = task.into().spec;
    let from_now = spec.deadline_in.and_then(|left| SystemTime::now().checked_add(left));
    script.attempt.deadline = script.attempt.deadline.or(spec.deadline_at).or(from_now);
    if script.attempt.trace_context.is_empty() {
        script.attempt.trace_context = spec.trace_context;
    }
    let TaskSpec { kind, payload, key, tags, retry, pool, priority, timeout, .. } = spec;
    let timeout = script.attempt.timeout.or(timeout);
    script.attempt = FakeAttempt { payload, kind, key, tags, timeout, ..script.attempt };
    script.priority = priority;
    if !pool.is_empty() && script.attempt.pool == FakeAttempt::default().pool {
        script.attempt.pool = pool;
    }
    if let Some(policy) = retry.filter(|policy| policy.max_attempts > 0) {
        script.max_attempts = policy.max_attempts;
    }
    run_task(handler, script).await
}

/// [`run_task`] for a handler that blocks its thread.
pub async fn run_task_blocking<In, Out, E, F>(handler: F, script: TaskScript) -> Result<TaskOutcome>
where
    In: DeserializeOwned + Send + 'static,
    Out: Serialize + Send + 'static,
    E: Into<HandlerError> + Send + 'static,
    F: Fn(Attempt, In) -> Result<Out, E> + Send + Sync + 'static,
{
    Driver::new(script).run(typed_blocking(handler)).await
}

/// How a task under test ended, and what it did on the way.
#[derive(Clone)]
#[non_exhaustive]
pub struct TaskOutcome {
    /// Its last status.
    pub status: TaskStatus,
    /// Why it did not succeed.
    pub message: String,
    /// The code and details of its failure, if the handler gave any.
    pub failure: Option<FailureInfo>,
    /// Names of the steps that recorded a result or failure, in order.
    pub steps: Vec<String>,
    /// The subtasks that it waited for, in order, with the losers of a `first`.
    pub subtasks: Vec<Submitted>,
    /// The compensations that would run, in that order. None if it succeeded.
    pub compensations: Vec<Submitted>,
    /// The log lines of all attempts.
    pub lines: Vec<String>,
    /// The delay of each snooze.
    pub snoozes: Vec<Duration>,
    task_id: u64,
    output: Option<Encoded>,
    restarts: Vec<Encoded>,
    chunks: Vec<proto::FeedEntry>,
    codec: Arc<dyn Codec>,
}

impl fmt::Debug for TaskOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskOutcome")
            .field("status", &self.status)
            .field("message", &self.message)
            .field("steps", &self.steps)
            .field("subtasks", &self.subtasks)
            .field("compensations", &self.compensations)
            .finish_non_exhaustive()
    }
}

impl TaskOutcome {
    /// What [`Client::result`](crate::Client::result) would return.
    pub fn value<T: DeserializeOwned + 'static>(&self) -> Result<T> {
        let (task_id, status, message) = (self.task_id, self.status, self.message.clone());
        let failure = || {
            Error::task_failed(TaskFailure {
                task_id,
                status,
                message,
                superseded_by: None,
                failure: self.failure.clone(),
            })
        };
        let output = self.output.as_ref().ok_or_else(failure)?;
        payload::decode(self.codec.as_ref(), &output.payload, &output.content_type)
    }

    /// The payloads of its restarts.
    pub fn restarts<T: DeserializeOwned + 'static>(&self) -> Result<Vec<T>> {
        let codec = self.codec.as_ref();
        self.restarts
            .iter()
            .map(|it| payload::decode(codec, &it.payload, &it.content_type))
            .collect()
    }

    /// The live output of all attempts.
    pub fn chunks<T: DeserializeOwned + 'static>(&self) -> Result<Vec<T>> {
        let codec = self.codec.as_ref();
        self.chunks.iter().map(|it| payload::decode(codec, &it.content, &it.content_type)).collect()
    }
}

/// A subtask or compensation of a task under test.
#[derive(Clone)]
#[non_exhaustive]
pub struct Submitted {
    /// The name of its wait or registration.
    pub name: String,
    /// What was asked for; the payload is its bytes.
    pub spec: TaskSpec,
    /// Its sequence options.
    pub sequence: SequenceOptions,
    codec: Arc<dyn Codec>,
}

impl fmt::Debug for Submitted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Submitted")
            .field("name", &self.name)
            .field("kind", &self.spec.kind)
            .finish_non_exhaustive()
    }
}

impl Submitted {
    /// Its payload, decoded.
    pub fn payload<T: DeserializeOwned + 'static>(&self) -> Result<T> {
        let bytes = self.spec.payload.as_bytes().unwrap_or_default();
        payload::decode(self.codec.as_ref(), bytes, &self.spec.content_type)
    }
}

/// A terminal status and its message.
type End = (TaskStatus, String);

/// The attempts that a task has used.
#[derive(Default)]
struct Budget {
    failures: u32,
    /// Rejections of the current attempt.
    rejections: u32,
    /// Snoozes in a row.
    snoozes: u32,
    /// A step was recorded since the last failure.
    has_progress: bool,
    last_place: String,
}

#[derive(Default)]
struct Journal {
    entries: Vec<JournalEntry>,
    tried: Vec<String>,
    rows: u32,
    /// The rows that the registered compensations will write if they run.
    reserved_rows: u32,
    bytes: u64,
}

impl Journal {
    fn grow(&mut self, rows: u32, bytes: usize) -> Result<(), End> {
        self.rows += rows;
        self.bytes += bytes as u64;
        if self.rows + self.reserved_rows > JOURNAL_ROWS_MAX {
            return refuse(format!("the journal is full: more than {JOURNAL_ROWS_MAX} rows"));
        }
        if self.bytes > JOURNAL_BYTES_MAX {
            return refuse(format!("the journal is full: more than {JOURNAL_BYTES_MAX} bytes"));
        }
        Ok(())
    }

    fn add(&mut self, rows: u32, entry: JournalEntry) -> Result<(), End> {
        self.grow(rows, entry.content.len() + entry.message.len())?;
        if entry.kind() == EntryKind::Step {
            self.entries.retain(|old| !is_open_step(old) || old.name != entry.name);
        }
        self.entries.push(entry);
        Ok(())
    }
}

fn refuse<T>(message: String) -> Result<T, End> {
    Err((TaskStatus::Failed, message))
}

fn admit(name: &str, spec: &proto::TaskSpec, kind_defaults: bool) -> Result<(), End> {
    check_subtask(spec, kind_defaults).or_else(|why| refuse(format!("subtask {name:?}: {why}")))
}

struct Driver {
    script: TaskScript,
    journal: Journal,
    budget: Budget,
    /// Reported, and not yet passed on: the replay after a step does not see it.
    progress: Option<proto::Progress>,
    is_repeat: bool,
    outcome: TaskOutcome,
}

impl Driver {
    fn new(script: TaskScript) -> Self {
        let outcome = TaskOutcome {
            status: TaskStatus::Ready,
            message: String::new(),
            steps: Vec::new(),
            failure: None,
            subtasks: Vec::new(),
            compensations: Vec::new(),
            lines: Vec::new(),
            snoozes: Vec::new(),
            task_id: script.attempt.task_id,
            output: None,
            restarts: Vec::new(),
            chunks: Vec::new(),
            codec: Arc::clone(&script.attempt.codec),
        };
        Self {
            script,
            journal: Journal::default(),
            budget: Budget::default(),
            progress: None,
            is_repeat: false,
            outcome,
        }
    }

    async fn run(mut self, handler: Handler) -> Result<TaskOutcome> {
        let (status, message) = loop {
            let rejections = self.budget.rejections;
            if let Some(end) = self.run_attempt(Arc::clone(&handler)).await? {
                break end;
            }
            if self.budget.rejections <= rejections {
                self.script.attempt.number += 1;
            }
        };
        let unused = self.script.unused();
        if !unused.is_empty() {
            let (unused, colon) = (unused.join(", "), if message.is_empty() { "" } else { ": " });
            return Err(failed(format!(
                "scripted but not used: {unused} (task {status}{colon}{message})"
            )));
        }
        if status == TaskStatus::Succeeded {
            self.outcome.compensations.clear();
        }
        self.outcome.compensations.reverse();
        Ok(TaskOutcome { status, message, ..self.outcome })
    }

    /// Returns the task's end, or `None` if it needs another attempt.
    async fn run_attempt(&mut self, handler: Handler) -> Result<Option<End>> {
        let (fake, replays) = (self.script.attempt.clone(), self.journal.rows < REPLAYED_ROWS_MAX);
        let driven =
            Driven { steps: Arc::clone(&self.script.steps), replays, is_repeat: self.is_repeat };
        let entries = self.journal.entries.clone();
        let (outcome, mut written) =
            Box::pin(play(handler, fake, self.lease()?, entries, Some(driven))).await;
        // An attempt that goes on after a step is repeated, as if its worker had died before its report.
        let is_repeated = replays
            && !written.records.is_empty()
            && matches!(
                outcome,
                Outcome::Completed(_) | Outcome::Restarted(_) | Outcome::Suspended(_)
            );
        self.is_repeat = is_repeated;
        if is_repeated {
            // The replay writes again what followed the last step.
            written.lines.truncate(written.at_last_record.0);
            written.chunks.truncate(written.at_last_record.1);
        }
        self.journal.tried.extend(written.tried);
        self.outcome.lines.extend(written.lines);
        self.outcome.chunks.extend(written.chunks);
        if let Err(end) = written.records.into_iter().try_for_each(|it| self.record(it)) {
            return Ok(Some(end));
        }
        if self.script.attempt.cancelled.is_cancelled() {
            return Ok(Some((TaskStatus::Cancelled, String::new())));
        }
        self.progress = written.progress.or(self.progress.take());
        if is_repeated {
            return Ok(None);
        }
        if let Some(progress) = self.progress.take() {
            self.script.attempt.last_progress = Some(read_progress(progress));
        }
        if let Some((reason, delay)) = outcome.snooze() {
            return Ok(self.count_snooze(reason, delay));
        }
        Ok(match outcome {
            Outcome::Completed(output) => Some(self.complete(output)),
            Outcome::Failed { message, is_permanent: true, details, .. } => {
                self.outcome.failure = details.and_then(|it| it.failure).map(Into::into);
                Some((TaskStatus::Failed, message))
            }
            Outcome::Failed { message, details, .. } => {
                let end = self.count_failure(message, details.as_deref());
                if end.is_some() {
                    self.outcome.failure = details.and_then(|it| it.failure).map(Into::into);
                }
                end
            }
            Outcome::Cancelled { reason } => Some((TaskStatus::Cancelled, reason)),
            Outcome::Suspended(open) => self.suspend(open)?,
            Outcome::Restarted(payload) => self.restart(payload)?,
            Outcome::Nacked { reason } if !written.has_unknown_change => {
                self.count_rejection(&reason)
            }
            // A server would hold the task for newer code.
            Outcome::Nacked { reason } => {
                return Err(failed(format!("the handler rejected the task: {reason}")));
            }
            Outcome::Interrupted
            | Outcome::LeftRunning
            | Outcome::GivenBack { .. }
            | Outcome::Recorded(_) => None,
        })
    }

    fn lease(&self) -> Result<proto::Lease> {
        let (Budget { failures, has_progress, last_place, .. }, max) =
            (&self.budget, self.script.max_attempts);
        let renewable = max > 1;
        let is_last = failures + 1 >= max && !(renewable && *has_progress);
        Ok(proto::Lease {
            priority: self.script.priority.map_or(0, Priority::number),
            journal: self.journal.rows,
            tried: self.journal.tried.clone(),
            journal_bytes: self.journal.bytes,
            generation: self.generation(),
            last_attempt: is_last
                .then(|| proto::LastAttempt { renewable, place: last_place.clone() }),
            ..self.script.attempt.lease()?
        })
    }

    fn generation(&self) -> u32 {
        u32::try_from(self.outcome.restarts.len()).unwrap_or(u32::MAX)
    }

    fn submitted(&self, name: &str, spec: &proto::TaskSpec) -> Submitted {
        let codec = Arc::clone(&self.outcome.codec);
        Submitted {
            name: name.to_owned(),
            spec: read_spec(spec.clone()),
            sequence: read_sequence(spec),
            codec,
        }
    }

    fn record(&mut self, record: proto::StepRecord) -> Result<(), End> {
        self.budget.has_progress |= !record.will_retry;
        if let Some(spec) = &record.compensation {
            admit(&record.name, spec, record.kind_defaults)?;
            let submitted = self.submitted(&record.name, spec);
            self.journal.reserved_rows += 2;
            self.journal.grow(0, spec.payload.len())?;
            self.outcome.compensations.push(submitted);
        } else if !record.will_retry {
            self.outcome.steps.push(record.name.clone());
        }
        let (attempt, generation) = (self.script.attempt.number, self.generation());
        self.journal.add(1, JournalEntry { attempt, generation, ..entry_of(record) })
    }

    fn suspend(&mut self, mut open: proto::Suspend) -> Result<Option<End>> {
        self.script.note_instants(&open.waits);
        if let Err(end) = self.open_waits(&mut open) {
            return Ok(Some(end));
        }
        Ok(self.script.end_waits(&open)?.into_iter().find_map(|entry| {
            // A signal has a row of its own.
            let is_signal = entry.kind() == EntryKind::Receive && entry.state() == EntryState::Done;
            let entry = JournalEntry { attempt: self.script.attempt.number, ..entry };
            self.journal.add(is_signal.into(), entry).err()
        }))
    }

    fn open_waits(&mut self, open: &mut proto::Suspend) -> Result<(), End> {
        if open.waits.len() > WAITS_MAX {
            return refuse(format!("{} waits at once, at most {WAITS_MAX}", open.waits.len()));
        }
        for wait in &open.waits {
            self.budget = Budget::default();
            if seconds_left(wait).is_some_and(|limit| limit > WAIT_SECONDS_MAX) {
                return refuse(format!("wait {:?} is longer than a year", wait.name));
            }
            if let Some(What::Subtask(spec)) = &wait.what {
                admit(&wait.name, spec, wait.kind_defaults)?;
            }
        }
        // If a wait of a `first` is over already, a server opens only that one.
        if let Some(winner) = self.script.winner_at_once(open) {
            open.waits = vec![winner];
        }
        for wait in &open.waits {
            self.journal.grow(2, 0)?;
            if let Some(What::Subtask(spec)) = &wait.what {
                let submitted = self.submitted(&wait.name, spec);
                self.outcome.subtasks.push(submitted);
            }
        }
        Ok(())
    }

    fn complete(&mut self, output: Encoded) -> End {
        let (size, limit) = (output.payload.len(), report_bytes_max());
        if size > limit {
            return (TaskStatus::Failed, format!("output too large ({size} > {limit})"));
        }
        self.outcome.output = Some(output);
        (TaskStatus::Succeeded, String::new())
    }

    /// The same attempt is offered again, unless it has been rejected too often.
    fn count_rejection(&mut self, reason: &str) -> Option<End> {
        self.budget.rejections += 1;
        if self.budget.rejections <= REJECTIONS_MAX {
            return None;
        }
        self.count_failure(format!("refused {} times: {reason}", self.budget.rejections), None)
    }

    fn count_failure(&mut self, message: String, details: Option<&proto::Fail>) -> Option<End> {
        (self.budget.rejections, self.budget.snoozes) = (0, 0);
        if details.is_some_and(|fail| fail.step_retry.is_some()) {
            return None;
        }
        let place = details.map(|fail| &fail.place).filter(|place| !place.is_empty());
        let is_renewed = self.budget.has_progress && place != Some(&self.budget.last_place);
        let failures = if is_renewed { 1 } else { self.budget.failures + 1 };
        let last_place = place.unwrap_or(&self.budget.last_place).clone();
        self.budget = Budget { failures, last_place, ..Budget::default() };
        (failures >= self.script.max_attempts).then_some((TaskStatus::DeadLettered, message))
    }

    /// A snooze counts as a failure only after too many in a row.
    fn count_snooze(&mut self, reason: &str, delay: Duration) -> Option<End> {
        self.outcome.snoozes.push(delay);
        let budget = &mut self.budget;
        if std::mem::take(&mut budget.has_progress) {
            (budget.failures, budget.snoozes) = (0, 0);
        }
        (budget.rejections, budget.snoozes) = (0, budget.snoozes + 1);
        if budget.snoozes > SNOOZES_MAX {
            self.count_failure(reason.to_owned(), None)
        } else {
            None
        }
    }

    fn restart(&mut self, payload: Encoded) -> Result<Option<End>> {
        let entry = JournalEntry {
            kind: EntryKind::Restart.into(),
            content: payload.payload.clone().into(),
            content_type: payload.content_type.clone(),
            ..Default::default()
        };
        (self.journal, self.budget) = Default::default();
        self.outcome.compensations.clear();
        self.outcome.restarts.push(payload);
        match (self.outcome.restarts.len(), self.script.stop_at_restart) {
            (count, Some(last)) if count >= last => Ok(Some((TaskStatus::Ready, String::new()))),
            (RESTARTS_MAX, None) => {
                Err(failed(format!("the task restarted {RESTARTS_MAX} times; set stop_at_restart")))
            }
            _ => Ok(self.journal.add(1, entry).err()),
        }
    }
}
