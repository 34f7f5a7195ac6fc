//! The context that a handler receives with its payload.

pub(crate) mod outcome;
pub(crate) mod running;

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::attempt::running::RunningAttempt;
use crate::enums::{Numbered, Priority, TaskStatus};
use crate::errors::{Error, ErrorKind, Result, TaskFailure};
use crate::failure_info::FailureInfo;
use crate::handler_error::HandlerError;
use crate::journal::entries::call_name;
use crate::journal::error::JournalError;
use crate::journal::{Journal, Limits, Owner};
use crate::payload::{self, Codec, Encoded};
use crate::proto::{self, EntryKind, JournalEntry};
use crate::transport::convert::{duration_of, maybe_instant, read_progress, read_status};
use crate::views::Progress;

pub(crate) const PROGRESS_BYTES_MAX: usize = 1024;

/// What an attempt needs of the worker that runs it.
pub(crate) trait Host: Send + Sync {
    fn codec(&self) -> &dyn Codec;
    fn note_progress(&self, run: &RunningAttempt, progress: &proto::Progress);
    fn fetch_output(
        &self,
        run: &RunningAttempt,
        task_id: u64,
    ) -> BoxFuture<'_, Result<proto::Output>>;
    fn fetch_journal<'a>(
        &'a self,
        run: &'a RunningAttempt,
    ) -> BoxFuture<'a, Result<Vec<proto::JournalEntry>>>;
    /// Where handlers run.
    fn runtime(&self) -> Handle;
    fn limits(&self) -> Limits;
    /// Reports a step, and confirms it to the attempt's journal at the receipt.
    fn record(&self, run: &Arc<RunningAttempt>, record: proto::StepRecord);
    fn write_feed(&self, run: &RunningAttempt, feed: proto::Feed, entry: proto::FeedEntry);
    /// Waits until the attempt's live output has room for a chunk.
    fn live_room<'a>(&'a self, run: &'a RunningAttempt) -> BoxFuture<'a, ()>;
    /// For tests: the handler has called this step, which may never begin.
    fn note_step_called(&self, _name: &str) {}
    /// For tests: a blocking step with this timeout begins, and lasts until the result is dropped.
    fn pace_clock(&self, _timeout: Duration) -> Option<DropGuard> {
        None
    }
    /// For tests: what a step returns instead of calling its function.
    fn replace_step(&self, _name: &str) -> Option<Returned> {
        None
    }
}

/// One execution of a task, while its handler runs. Cheap to clone.
///
/// Use [`fencing_token`](Self::fencing_token) to fence writes to other systems: of two attempts of
/// a task, the one with the higher token is the newer.
#[derive(Clone)]
pub struct Attempt {
    pub(crate) run: Arc<RunningAttempt>,
    pub(crate) host: Arc<dyn Host>,
}

impl fmt::Debug for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Attempt")
            .field("task_id", &self.task_id())
            .field("number", &self.number())
            .field("kind", &self.kind())
            .finish_non_exhaustive()
    }
}

impl Attempt {
    /// Id of the task.
    #[must_use]
    pub fn task_id(&self) -> u64 {
        self.run.message.task_id
    }

    /// Number of this attempt, from 1, rising.
    #[must_use]
    pub fn number(&self) -> u32 {
        self.run.message.attempt
    }

    /// Higher in each later attempt of the task, even after the store has lost commits.
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.run.message.lease
    }

    /// Kind of the task.
    #[must_use]
    pub fn kind(&self) -> &str {
        &self.run.message.kind
    }

    /// Key of the task, empty if it has none.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.run.message.key
    }

    /// Pool the task belongs to.
    #[must_use]
    pub fn pool(&self) -> &str {
        &self.run.message.pool
    }

    /// Priority of the task.
    #[must_use]
    pub fn priority(&self) -> Priority {
        Priority::from_number(self.run.message.priority).unwrap_or(Priority::Normal)
    }

    /// The raw payload; after a [`restart`](Self::restart), the one given to it.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        self.run.payload().0
    }

    /// Content type of the payload.
    #[must_use]
    pub fn content_type(&self) -> &str {
        self.run.payload().1
    }

    /// The payload, decoded.
    pub fn decode<T: DeserializeOwned + 'static>(&self) -> Result<T> {
        payload::decode(self.host.codec(), self.payload(), self.content_type())
    }

    /// Tags of the task.
    #[must_use]
    pub fn tags(&self) -> BTreeMap<&str, &str> {
        borrowed(&self.run.message.tags)
    }

    /// When the task should be done; it is not enforced.
    #[must_use]
    pub fn deadline(&self) -> Option<SystemTime> {
        maybe_instant(self.run.message.deadline_unix_ns)
    }

    /// Longest time of this attempt; the server ends it then.
    #[must_use]
    pub fn timeout(&self) -> Option<Duration> {
        self.run.message.timeout_s.map(duration_of)
    }

    /// W3C trace context of the submitter.
    #[must_use]
    pub fn trace_context(&self) -> BTreeMap<&str, &str> {
        borrowed(&self.run.message.trace_context)
    }

    /// The last progress that the previous attempt reported.
    #[must_use]
    pub fn last_progress(&self) -> Option<Progress> {
        self.run.message.last_progress.clone().map(read_progress)
    }

    /// Ids of the tasks this one depended on, each once, in the order of its dependencies.
    ///
    /// 0 stands for one that was named by key and is not stored; reading its output fails.
    #[must_use]
    pub fn parents(&self) -> &[u64] {
        &self.run.message.parents
    }

    /// True once the handler should stop.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.stop_token().is_cancelled()
    }

    /// Why the handler should stop, empty while it need not.
    #[must_use]
    pub fn cancel_reason(&self) -> String {
        match self.run.stop() {
            None if self.is_cancelled() => "the step timed out".to_owned(),
            _ => self.run.stop_reason(),
        }
    }

    /// Cancelled once the handler should stop: the task was cancelled or timed out, the lease was
    /// lost, or the worker stops. A handler that ignores it keeps its slot until it ends.
    ///
    /// Inside a step's function it is also cancelled by [`Step::timeout`](crate::Step::timeout). The
    /// other methods on cancellation follow the same events. Cancelling it affects only its clones.
    #[must_use]
    pub fn cancellation_token(&self) -> CancellationToken {
        self.stop_token().child_token()
    }

    fn stop_token(&self) -> CancellationToken {
        self.current_step().and_then(|step| step.stop).unwrap_or_else(|| self.run.cancelled.clone())
    }

    /// Waits until the handler should stop.
    pub async fn cancelled(&self) {
        self.stop_token().cancelled().await;
    }

    /// Runs `work` until it ends or the handler should stop, which drops it:
    /// `attempt.until_cancelled(work).await?`.
    pub async fn until_cancelled<F: Future>(&self, work: F) -> Result<F::Output, HandlerError> {
        let cancelled = self.stop_token().run_until_cancelled(work).await;
        cancelled.ok_or_else(HandlerError::stopped)
    }

    /// Waits until the handler should stop, at most so long; for handlers that block their thread.
    /// Returns whether it should stop.
    #[must_use]
    pub fn wait_cancelled(&self, timeout: Duration) -> bool {
        // The timer must be created inside the runtime, which this thread may not have entered.
        let waiting = async { tokio::time::timeout(timeout, self.cancelled()).await.is_ok() };
        self.block_on(waiting) || self.is_cancelled()
    }

    /// Reports progress. Updates are coalesced, so only the latest is sent.
    ///
    /// `data` is anything, at most 1024 bytes, and is handed to the next attempt; `fraction` is the
    /// completed share, 0 to 1.
    pub fn progress(&self, data: impl AsRef<[u8]>, fraction: impl Into<Option<f64>>) -> Result<()> {
        let (data, fraction) = (data.as_ref(), fraction.into());
        if data.len() > PROGRESS_BYTES_MAX {
            let text = format!("progress: {} bytes, at most {PROGRESS_BYTES_MAX}", data.len());
            return Err(Error::new(ErrorKind::InvalidRequest, text));
        }
        if let Some(part) = fraction
            && !(0.0..=1.0).contains(&part)
        {
            let text = format!("progress: fraction {part} is outside 0 to 1");
            return Err(Error::new(ErrorKind::InvalidRequest, text));
        }
        let progress = proto::Progress { data: data.to_vec().into(), fraction };
        self.run.set_progress(progress.clone());
        self.host.note_progress(&self.run, &progress);
        Ok(())
    }

    /// The output of a parent, decoded; see [`parents`](Self::parents). Fails with
    /// [`ErrorKind::OutputUnavailable`] if it is no longer kept.
    pub async fn output<T: DeserializeOwned + 'static>(&self, parent: u64) -> Result<T> {
        let answer = self.host.fetch_output(&self.run, parent).await?;
        if answer.output.is_none() && read_status(answer.status)? == TaskStatus::Succeeded {
            return Err(Error::output_unavailable(parent));
        }
        let output = answer.output.as_deref().unwrap_or_default();
        match payload::decode(self.host.codec(), output, &answer.content_type) {
            Err(error) if answer.output.is_none() => {
                let status = read_status(answer.status)?;
                let text = format!(
                    "parent {parent} ended as {status} and has no output; use parent_result"
                );
                Err(Error::new(error.kind(), text))
            }
            decoded => decoded,
        }
    }

    /// The same, for handlers that block their thread.
    pub fn output_blocking<T: DeserializeOwned + 'static>(&self, parent: u64) -> Result<T> {
        self.block_on(self.output(parent))
    }

    /// Status and output of a parent. A task that depends on others with
    /// [`EdgeCond::OnComplete`](crate::EdgeCond::OnComplete) uses it to see which of them failed.
    pub async fn parent_result(&self, parent: u64) -> Result<ParentResult> {
        let answer = self.host.fetch_output(&self.run, parent).await?;
        Ok(ParentResult {
            id: parent,
            status: read_status(answer.status)?,
            output: answer.output.map(Vec::from),
            content_type: answer.content_type,
            failure: answer.failure.map(Into::into),
            host: Arc::clone(&self.host),
        })
    }

    /// The same, for handlers that block their thread.
    pub fn parent_result_blocking(&self, parent: u64) -> Result<ParentResult> {
        self.block_on(self.parent_result(parent))
    }

    /// Threads that a handler has started are outside any runtime.
    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        Handle::try_current().unwrap_or_else(|_| self.host.runtime()).block_on(work)
    }

    pub(crate) fn current_step(&self) -> Option<CurrentStep> {
        let own = |step: &CurrentStep| (step.serial == self.run.serial).then(|| step.clone());
        CURRENT_STEP.try_with(own).ok().flatten()
    }

    /// Decodes the content of an entry, or fails the task.
    pub(crate) fn decode_entry<T: DeserializeOwned + 'static>(
        &self,
        entry: &JournalEntry,
    ) -> Result<T, JournalError> {
        payload::decode(self.host.codec(), &entry.content, &entry.content_type).map_err(|error| {
            let (journal, name) = (self.run.journal(), &entry.name);
            if error.is_unavailable() {
                let message = format!("the result of {name:?} cannot be unwrapped: {error}");
                return journal.decide(HandlerError::retryable(message).0);
            }
            let what = if entry.kind() == EntryKind::Receive {
                if payload::is_sealed(self.host.codec(), &entry.content, &entry.content_type) {
                    return journal.fail(format!(
                        "the signal for '{name}' cannot be unwrapped: {error}; \
                         a redrive keeps it, unless it goes back to this wait"
                    ));
                }
                journal.ledger().note_undecodable_signal(call_name(entry));
                // WP-54: servers below version 6 recognize this wording.
                format!("the signal for '{name}'")
            } else {
                format!("the result of {name:?}")
            };
            journal.fail(format!("{what} is not decodable: {error}"))
        })
    }
}

impl Owner for Attempt {
    fn journal(&self) -> &Journal {
        self.run.journal()
    }

    fn limits(&self) -> Limits {
        self.host.limits()
    }

    fn is_stopped(&self) -> bool {
        self.run.stop().is_some()
    }

    fn stop_token(&self) -> &CancellationToken {
        &self.run.cancelled
    }

    fn handler_waker(&self) -> &AtomicWaker {
        &self.run.handler_waker
    }

    fn enclosing_step(&self) -> Option<String> {
        self.current_step().map(|step| step.name)
    }

    fn record(&self, record: proto::StepRecord) {
        self.host.record(&self.run, record);
    }
}

/// How a parent of the running task ended.
#[derive(Clone)]
pub struct ParentResult {
    /// The parent's task id.
    pub id: u64,
    /// How it ended.
    pub status: TaskStatus,
    /// Its encoded output; `None` if it has none or that is no longer kept.
    pub output: Option<Vec<u8>>,
    /// Content type of the output.
    pub content_type: String,
    /// The code and details of its failure, if the handler gave any.
    pub failure: Option<FailureInfo>,
    host: Arc<dyn Host>,
}

impl ParentResult {
    /// The decoded output. Fails with [`ErrorKind::TaskFailed`] if the parent did not succeed and
    /// with [`ErrorKind::OutputUnavailable`] if the output is no longer kept.
    pub fn decode<T: DeserializeOwned + 'static>(&self) -> Result<T> {
        if self.status != TaskStatus::Succeeded {
            let failure = TaskFailure {
                task_id: self.id,
                status: self.status,
                message: String::new(),
                superseded_by: None,
                failure: self.failure.clone(),
            };
            return Err(Error::task_failed(failure));
        }
        let output = self.output.as_ref().ok_or_else(|| Error::output_unavailable(self.id))?;
        payload::decode(self.host.codec(), output, &self.content_type)
    }
}

impl fmt::Debug for ParentResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ParentResult")
            .field("id", &self.id)
            .field("status", &self.status)
            .finish_non_exhaustive()
    }
}

fn borrowed(pairs: &std::collections::HashMap<String, String>) -> BTreeMap<&str, &str> {
    pairs.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

/// A function's result: an encoded value, a value that cannot be encoded, or an error.
pub(crate) type Returned = Result<Result<Encoded>, HandlerError>;

/// The step whose function is running.
#[derive(Clone)]
pub(crate) struct CurrentStep {
    /// Of its attempt.
    pub(crate) serial: u64,
    pub(crate) name: String,
    /// Cancelled with the attempt, or by the step's timeout; `None` without a timeout.
    pub(crate) stop: Option<CancellationToken>,
    /// `None` without a retry policy.
    pub(crate) is_last_try: Option<bool>,
}

tokio::task_local! {
    pub(crate) static CURRENT_STEP: CurrentStep;
}
