//! The client and its calls.
//!
//! Every call has a deadline (60 s by default) that includes its retries; waits have none unless
//! given. All of them may be dropped at any time.

pub(crate) mod admin;
pub(crate) mod capacity;
mod coalesce;
mod deprecated;
mod feeds;
pub(crate) mod kinds;
pub(crate) mod outbox;
pub(crate) mod pages;
pub(crate) mod pool_batcher;
pub(crate) mod redrive;
pub(crate) mod reschedule;
pub(crate) mod schedules;
pub(crate) mod search;
mod submit_calls;
mod submit_member;
pub(crate) mod waits;
pub(crate) mod watch;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::client::coalesce::Coalescer;
use crate::client::waits::SharedWaits;
use crate::client::watch::{Watch, WatchOptions};
use crate::clock::{FOREVER, end_of};
use crate::enums::TaskStatus;
#[cfg(doc)]
use crate::errors::ErrorKind;
use crate::errors::{Error, ErrorReason, Result, TaskFailure};
use crate::feeds::poller::Poller;
use crate::options::{ClientOptions, OnSubmitted, Submission};
use crate::payload::{self, Payload};
use crate::proto;
use crate::spec::{NewTask, TaskRef, TaskSpec, new_key};
use crate::transport::calls::{Answered, Caller, rpc};
use crate::transport::convert::{missing, read_detail, read_info, write_ref, write_task};
use crate::views::{TaskDetail, TaskInfo, TaskResult};

/// The pause between look-ups of a key whose row still waits in an outbox.
const OUTBOX_POLL: Duration = Duration::from_millis(100);

/// A client of one cronoq server, or of the balancer in front of several.
///
/// Cheap to clone; clones share the connection and its requests. It belongs to the tokio runtime in
/// which it makes its first call.
#[derive(Clone)]
pub struct Client {
    pub(crate) caller: Arc<Caller>,
    submits: Arc<Coalescer>,
    waits: Arc<SharedWaits>,
    poller: Arc<Poller>,
    pub(crate) deadline: Duration,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("options", &self.caller.options).finish_non_exhaustive()
    }
}

/// A submitted task.
#[derive(Clone)]
pub struct TaskHandle {
    client: Client,
    id: u64,
    key: String,
    duplicate: bool,
}

impl fmt::Debug for TaskHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskHandle")
            .field("id", &self.id)
            .field("key", &self.key)
            .field("duplicate", &self.duplicate)
            .finish_non_exhaustive()
    }
}

impl From<&TaskHandle> for TaskRef {
    fn from(handle: &TaskHandle) -> Self {
        Self::Id(handle.id)
    }
}

impl TaskHandle {
    /// The task's id.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Its key, empty if it has none.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// True if the key was known and this submission changed nothing.
    #[must_use]
    pub fn duplicate(&self) -> bool {
        self.duplicate
    }

    /// Waits for success and returns the decoded output; see [`Client::result`].
    pub async fn result<T: DeserializeOwned + 'static>(&self) -> Result<T> {
        self.client.result(self).await
    }

    /// Waits until the task has ended with any status; see [`Client::wait`].
    pub async fn wait(&self) -> Result<TaskResult> {
        self.client.wait(self).await
    }

    /// Cancels the task; true if it is cancelled now.
    pub async fn cancel(&self) -> Result<bool> {
        self.client.cancel(self).await
    }
}

/// A submission that was reported to the program's hook.
struct HookedSubmission {
    submission: Submission,
    ended: OnSubmitted,
}

impl HookedSubmission {
    fn end(mut self, ids: Vec<u64>, error: Option<&Error>) {
        self.submission.task_ids = ids;
        (self.ended)(&self.submission, error);
    }
}

/// Bounds of one bulk call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BulkOptions {
    /// Most tasks to change; 0 is all that match.
    pub limit: u32,
    /// Only tasks with a higher id.
    pub after: u64,
    /// Count, but change nothing.
    pub dry_run: bool,
}

impl Client {
    /// Makes a client; nothing is sent before its first call. Fails with
    /// [`ErrorKind::InvalidOption`] when an option is out of its range.
    pub fn new(options: ClientOptions) -> Result<Self> {
        let deadline = options.deadline;
        let caller = Arc::new(Caller::new(options)?);
        Ok(Self {
            submits: Arc::new(Coalescer::new(Arc::clone(&caller))),
            waits: Arc::new(SharedWaits::new(Arc::clone(&caller))),
            poller: Arc::default(),
            caller,
            deadline,
        })
    }

    /// Ends every call that is in flight and closes the connection, for all clones.
    pub fn close(&self) {
        self.caller.close();
    }

    /// The same client with another deadline for its calls.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline, ..self.clone() }
    }

    fn ends_at(&self) -> Instant {
        end_of(self.deadline)
    }

    pub(crate) async fn ask<Q: Clone, A>(
        &self,
        name: &str,
        rpc: impl Fn(tonic::transport::Channel, tonic::Request<Q>) -> Answered<A>,
        message: Q,
        is_idempotent: bool,
    ) -> Result<A> {
        self.caller.call(name, rpc, message, is_idempotent, self.ends_at()).await
    }

    // --- submitting --------------------------------------------------------------------------------

    pub(crate) async fn submit_hooked(&self, task: NewTask) -> Result<TaskHandle> {
        let hooked = self.hooked("submit", || vec![task.spec.clone()]);
        let outcome = self.submit_one(self.traced(task, hooked.as_ref())).await;
        if let Some(hooked) = hooked {
            let ids = outcome.iter().map(TaskHandle::id).collect();
            hooked.end(ids, outcome.as_ref().err());
        }
        outcome
    }

    async fn submit_one(&self, task: NewTask) -> Result<TaskHandle> {
        let mut waiting = self.submits.enqueue(&task, self.ends_at())?;
        let admitted = waiting.admitted().await?;
        Ok(self.handle(task.spec.key, admitted))
    }

    /// Calls the program's hook, if there is one, at the start of a submission.
    fn hooked(
        &self,
        operation: &'static str,
        tasks: impl FnOnce() -> Vec<TaskSpec>,
    ) -> Option<HookedSubmission> {
        let hook = self.caller.options.on_submit.as_ref()?;
        let mut submission = Submission { operation, tasks: tasks(), ..Submission::default() };
        let ended = hook(&mut submission);
        Some(HookedSubmission { submission, ended })
    }

    /// The task with the trace context of its submission, or else the present one, if it names none
    /// and the program wants it.
    fn traced(&self, mut task: NewTask, hooked: Option<&HookedSubmission>) -> NewTask {
        if !task.spec.trace_context.is_empty() {
            return task;
        }
        if let Some(context) = hooked.and_then(|one| one.submission.trace_context.as_ref()) {
            task.spec.trace_context.clone_from(context);
        } else if let Some(ask) = &self.caller.options.trace_context {
            task.spec.trace_context = ask();
        }
        task
    }

    fn handle(&self, key: String, (id, duplicate): (u64, bool)) -> TaskHandle {
        TaskHandle { client: self.clone(), id, key, duplicate }
    }

    /// Submits many tasks, independently: some may be refused while others are admitted. Returns
    /// the outcomes in the order of the tasks.
    ///
    /// If the tasks fit one request, those for the same pool are sent together, in order. The
    /// deadline covers the whole list, and a full pool can hold up the rest of it.
    ///
    /// The tasks of one sequence are admitted in order, however long the list is. After a refusal,
    /// the later ones with `hold_on_failure` fail with [`ErrorReason::PredecessorRefused`].
    pub async fn submit_tasks(
        &self,
        tasks: impl IntoIterator<Item = impl Into<NewTask>>,
    ) -> Vec<Result<TaskHandle>> {
        let ends_at = self.ends_at();
        let mut hooked = self.hooked("submit_many", Vec::new);
        let mut outcomes: Vec<Result<TaskHandle>> = Vec::new();
        let mut waiting = std::collections::VecDeque::new();
        let mut group = crate::client::coalesce::TaskGroup::default();
        for task in tasks {
            // A task is large, and would be part of the caller's future if it lived across an await.
            let place = {
                let task: NewTask = task.into();
                if let Some(hooked) = &mut hooked {
                    hooked.submission.tasks.push(task.spec.clone());
                }
                let task = self.traced(task, hooked.as_ref());
                self.submits.add(&mut group, &task, ends_at).map(|place| (task.spec.key, place))
            };
            group.flush().await;
            // A task that starts a group is the only one that is not queued yet.
            let starts_group = place.is_ok() && group.len() == 1;
            // Requests leave in order, so the oldest open task tells when there is room.
            while starts_group
                && self.submits.has_backlog()
                && let Some(oldest) = waiting.pop_front()
            {
                outcomes.push(self.admitted(oldest).await);
            }
            waiting.push_back(place);
        }
        group.seal();
        group.flush().await;
        for place in waiting {
            outcomes.push(self.admitted(place).await);
        }
        if let Some(hooked) = hooked {
            let ids =
                outcomes.iter().map(|outcome| outcome.as_ref().map_or(0, TaskHandle::id)).collect();
            hooked.end(ids, None);
        }
        outcomes
    }

    async fn admitted(
        &self,
        place: Result<(String, crate::client::pool_batcher::Waiting)>,
    ) -> Result<TaskHandle> {
        let (key, mut waiting) = place?;
        let admitted = waiting.admitted().await?;
        Ok(self.handle(key, admitted))
    }

    /// Submits tasks atomically: all are admitted, or none and the error names the index. Tasks may
    /// depend on each other's keys in any order.
    pub async fn submit_tasks_atomically(
        &self,
        tasks: impl IntoIterator<Item = impl Into<NewTask>>,
    ) -> Result<Vec<TaskHandle>> {
        let tasks: Vec<NewTask> = tasks.into_iter().map(Into::into).collect();
        let hooked =
            self.hooked("submit_batch", || tasks.iter().map(|it| it.spec.clone()).collect());
        let traced = tasks.into_iter().map(|task| self.traced(task, hooked.as_ref())).collect();
        let outcome = self.submit_all(traced).await;
        if let Some(hooked) = hooked {
            let ids = outcome.iter().flatten().map(TaskHandle::id).collect();
            hooked.end(ids, outcome.as_ref().err());
        }
        outcome
    }

    async fn submit_all(&self, tasks: Vec<NewTask>) -> Result<Vec<TaskHandle>> {
        let codec = self.caller.options.codec.as_ref();
        let write = |(index, task)| write_task(task, codec).map_err(|error| error.at_index(index));
        let written = tasks.iter().enumerate().map(write).collect::<Result<_>>()?;
        let kind_defaults = tasks.iter().map(|task| task.spec.asks_for_kind_defaults()).collect();
        let answer = self.caller.submit_batch(written, kind_defaults, self.ends_at()).await?;
        if answer.tasks.len() != tasks.len() {
            return Err(missing("an outcome"));
        }
        let pairs = tasks.into_iter().zip(answer.tasks);
        Ok(pairs
            .map(|(task, outcome)| self.handle(task.spec.key, (outcome.id, outcome.duplicate)))
            .collect())
    }

    // --- looking -----------------------------------------------------------------------------------

    /// Returns a task's current state.
    pub async fn get(&self, target: impl Into<TaskRef>) -> Result<TaskInfo> {
        let request = proto::GetRequest { task: Some(write_ref(target.into())), entry_index: None };
        read_info(self.ask("get", rpc!(tasks, get), request, true).await?)
    }

    /// Returns all that is known about a task: spec, payload, attempts, parents, children.
    /// [`ErrorKind::Unsupported`] means that the server is too old for it.
    pub async fn detail(&self, target: impl Into<TaskRef>) -> Result<TaskDetail> {
        let request = proto::GetRequest { task: Some(write_ref(target.into())), entry_index: None };
        read_detail(self.ask("detail", rpc!(tasks, describe), request, true).await?)
    }

    /// Watches status changes; reconnects and resumes by itself, forever.
    #[must_use]
    pub fn watch(&self, options: WatchOptions) -> Watch {
        Watch::new(Arc::clone(&self.caller), options)
    }

    // --- waiting -----------------------------------------------------------------------------------

    /// Waits until a task has ended with any status; concurrent waits share streams. It has no
    /// deadline: drop it, or use [`wait_within`](Self::wait_within).
    pub async fn wait(&self, target: impl Into<TaskRef>) -> Result<TaskResult> {
        let id = match target.into() {
            TaskRef::Id(id) => id,
            // Shared streams answer by id.
            TaskRef::Key(key) => self.id_of(key).await?,
        };
        if self.caller.is_closed() {
            return Err(Error::closed());
        }
        self.waits.begin(id)?.result().await
    }

    /// The same, at most for `timeout`: then [`ErrorReason::WaitTimeout`]. Zero polls: it waits
    /// only for the server's answer, up to a second.
    pub async fn wait_within(
        &self,
        target: impl Into<TaskRef>,
        timeout: Duration,
    ) -> Result<TaskResult> {
        let target = target.into();
        let text = format!("task {target} has not ended");
        self.within(timeout, [target.clone()], self.wait(target), text).await
    }

    /// Bounds a wait; a timeout of zero expires when one of the tasks is found to be live.
    async fn within<T>(
        &self,
        timeout: Duration,
        targets: impl IntoIterator<Item = impl Into<TaskRef>>,
        wait: impl Future<Output = Result<T>>,
        text: String,
    ) -> Result<T> {
        const POLL_LIMIT: Duration = Duration::from_secs(1);
        let find_live = async {
            for target in targets {
                // The wait itself reports errors.
                if self.get(target).await.is_ok_and(|task| !task.status.is_terminal()) {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        let limit = if timeout.is_zero() { POLL_LIMIT } else { timeout };
        let outcome = tokio::select! {
            biased;
            outcome = tokio::time::timeout(limit, wait) => outcome.ok(),
            () = find_live, if timeout.is_zero() => None,
        };
        outcome.unwrap_or_else(|| Err(Error::of(ErrorReason::WaitTimeout, text)))
    }

    /// Finds the id of a key, however long it takes.
    async fn id_of(&self, key: String) -> Result<u64> {
        let patient = self.with_deadline(FOREVER);
        loop {
            match patient.get(key.as_str()).await?.id {
                0 => tokio::time::sleep(OUTBOX_POLL).await,
                id => return Ok(id),
            }
        }
    }

    /// Waits until all of the tasks have ended and returns their results in order.
    pub async fn wait_many(&self, ids: impl IntoIterator<Item = u64>) -> Result<Vec<TaskResult>> {
        if self.caller.is_closed() {
            return Err(Error::closed());
        }
        let waits: Vec<_> =
            ids.into_iter().map(|id| self.waits.begin(id)).collect::<Result<_>>()?;
        let mut results = Vec::with_capacity(waits.len());
        for wait in waits {
            results.push(wait.result().await?);
        }
        Ok(results)
    }

    /// The same, at most for `timeout`: then [`ErrorReason::WaitTimeout`].
    pub async fn wait_many_within(
        &self,
        ids: impl IntoIterator<Item = u64>,
        timeout: Duration,
    ) -> Result<Vec<TaskResult>> {
        let ids: Vec<_> = ids.into_iter().collect();
        let text = "some tasks have not ended".to_owned();
        self.within(timeout, ids.clone(), self.wait_many(ids), text).await
    }

    /// Waits for a task to succeed and returns its output. Fails with [`ErrorKind::TaskFailed`] when
    /// it ended otherwise, [`ErrorKind::OutputUnavailable`] when the output is no longer kept,
    /// [`ErrorKind::Payload`] when the output is no `T`.
    pub async fn result<T: DeserializeOwned + 'static>(
        &self,
        target: impl Into<TaskRef>,
    ) -> Result<T> {
        self.decode(&self.wait(target).await?)
    }

    /// The same, at most for `timeout`: then [`ErrorReason::WaitTimeout`].
    pub async fn result_within<T: DeserializeOwned + 'static>(
        &self,
        target: impl Into<TaskRef>,
        timeout: Duration,
    ) -> Result<T> {
        self.decode(&self.wait_within(target, timeout).await?)
    }

    /// Returns the output in a result, as [`result`](Self::result) does.
    pub fn decode<T: DeserializeOwned + 'static>(&self, result: &TaskResult) -> Result<T> {
        if result.status != TaskStatus::Succeeded {
            return Err(Error::task_failed(TaskFailure {
                task_id: result.id,
                status: result.status,
                message: result.message.clone(),
                superseded_by: result.superseded_by,
                failure: result.failure.clone(),
            }));
        }
        let codec = self.caller.options.codec.as_ref();
        match &result.output {
            Some(output) => payload::decode(codec, output, &result.content_type),
            None if result.output_available => payload::decode(codec, &[], ""),
            None => Err(Error::output_unavailable(result.id)),
        }
    }

    // --- changing ----------------------------------------------------------------------------------

    /// Cancels a task; true if it is cancelled, by whichever call, or will be after its
    /// compensations. See also [`cancel_with`](Self::cancel_with).
    pub async fn cancel(&self, target: impl Into<TaskRef>) -> Result<bool> {
        Ok(self.cancel_with(target, CancelOptions::default()).await?.cancelled)
    }

    /// [`cancel`](Self::cancel) that can skip compensations, and says whether any are pending.
    pub async fn cancel_with(
        &self,
        target: impl Into<TaskRef>,
        options: CancelOptions,
    ) -> Result<CancelOutcome> {
        let task = Some(write_ref(target.into()));
        let request = proto::CancelRequest { task, force: options.force, ..Default::default() };
        self.send_cancel(request).await
    }

    /// Ends a task like a forced cancel, if it has not ended, and lets what follows it go on without
    /// waiting for its subtasks and aborted handlers. Fails with [`ErrorKind::Unsupported`] on a
    /// server that is too old for that.
    pub async fn cancel_and_release(&self, target: impl Into<TaskRef>) -> Result<CancelOutcome> {
        let task = Some(write_ref(target.into()));
        self.send_cancel(proto::CancelRequest { task, release: true, ..Default::default() }).await
    }

    async fn send_cancel(&self, request: proto::CancelRequest) -> Result<CancelOutcome> {
        let answer = self.ask("cancel", rpc!(tasks, cancel), request, true).await?;
        Ok(CancelOutcome {
            cancelled: answer.cancelled,
            compensating: answer.compensating,
            released: answer.released,
        })
    }

    /// Sends a signal for a [`receive`](crate::Attempt::receive) of a task, and returns once it is
    /// durable. Fails with [`ErrorReason::TaskUnknown`], [`ErrorReason::TaskEnded`] or
    /// [`ErrorReason::MailboxFull`].
    pub async fn signal<T: Serialize + Send + Sync + 'static>(
        &self,
        target: impl Into<TaskRef>,
        name: impl Into<String>,
        payload: T,
    ) -> Result<()> {
        // With an id, the call is safe to repeat.
        self.signal_with_id(target, name, payload, new_key()).await.map(drop)
    }

    /// The same with an id of your own. Returns false, and changes nothing, if the id is among the
    /// task's last 100.
    pub async fn signal_with_id<T: Serialize + Send + Sync + 'static>(
        &self,
        target: impl Into<TaskRef>,
        name: impl Into<String>,
        payload: T,
        id: impl Into<String>,
    ) -> Result<bool> {
        let encoded = Payload::new(payload).encode(self.caller.options.codec.as_ref())?;
        let (payload, content_type) =
            encoded.map_or_default(|made| (made.payload.into(), made.content_type));
        let (task, name, id) = (Some(write_ref(target.into())), name.into(), id.into());
        let has_id = !id.is_empty();
        let request = proto::SignalRequest { task, name, payload, content_type, id, wait: None };
        Ok(!self.ask("signal", rpc!(tasks, signal), request, has_id).await?.duplicate)
    }

    /// Requeues a task that ended without success, with fresh attempts. Its journal loses only the
    /// failures that its handler has not acted on; see [`redrive`](Self::redrive). Fails with
    /// [`ErrorReason::KeyInUse`] when another live task has its key,
    /// [`ErrorReason::DependencyImpossible`] or [`ErrorReason::NotTerminal`].
    pub async fn retry(&self, target: impl Into<TaskRef>) -> Result<bool> {
        let request = proto::RetryRequest { task: Some(write_ref(target.into())) };
        let answer = self.ask("retry", rpc!(tasks, retry), request, false).await?;
        Ok(answer.retried)
    }

    /// Deletes a finished task and returns true. [`ErrorReason::NotTerminal`] means that it has
    /// not ended, a live task depends on it, or its outbox row may remain.
    ///
    /// [`ErrorReason::TaskUnknown`] means that there is no such task. If the detail `executed` is
    /// `unknown`, an earlier try, whose answer was lost, may have deleted it.
    pub async fn delete(&self, target: impl Into<TaskRef>) -> Result<bool> {
        let request = proto::DeleteRequest { task: Some(write_ref(target.into())) };
        let answer = self.ask("delete", rpc!(tasks, delete), request, true).await?;
        Ok(answer.deleted)
    }
}

/// Options of [`Client::cancel_with`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CancelOptions {
    /// End the task at once, skipping its compensations and those of its subtasks. If the task has
    /// ended in another way than by a forced cancel, this also acts like
    /// [`Client::cancel_and_release`].
    pub force: bool,
}

/// What a cancellation did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CancelOutcome {
    /// Whether the task is cancelled, or will be after its compensations.
    pub cancelled: bool,
    /// Whether the task stays live until its compensations have ended.
    pub compensating: bool,
    /// Whether this call released what still waited for the task's subtasks or aborted handlers.
    pub released: bool,
}

#[cfg(test)]
mod tests;
