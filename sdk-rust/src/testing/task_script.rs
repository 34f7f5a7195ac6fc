//! What the outside world does while [`run_task`](super::run_task) runs a handler.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use serde::Serialize;

use crate::attempt::Returned;
use crate::enums::{Priority, TaskStatus};
use crate::errors::Result;
use crate::handler_error::{Ending, HandlerError};
use crate::journal::kind_of;
use crate::payload::{self, Codec, Payload};
use crate::proto::journal_wait::What;
use crate::proto::{self, EntryState, JournalEntry, JournalWait};
use crate::task::Task;
use crate::testing::fake_attempt::{FakeAttempt, failed};
use crate::transport::convert::unix_ns;

/// The server's default.
const MAX_ATTEMPTS: u32 = 3;

/// Results by name. They are used in order, and the last one repeats.
struct Scripts<T>(BTreeMap<String, Script<T>>);

struct Script<T> {
    results: Vec<T>,
    used: usize,
    /// A step that a sibling's failure cuts off is called, but takes no result.
    is_called: bool,
}

impl<T> Default for Scripts<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Clone> Scripts<T> {
    fn add(&mut self, name: &str, result: T) {
        let empty = Script { results: Vec::new(), used: 0, is_called: false };
        self.0.entry(name.to_owned()).or_insert(empty).results.push(result);
    }

    fn next(&mut self, name: &str) -> Option<T> {
        let Script { results, used, .. } = self.0.get_mut(name)?;
        *used += 1;
        results.get(*used - 1).or(results.last()).cloned()
    }

    fn unused<'a>(&'a self, what: &'a str) -> impl Iterator<Item = String> + 'a {
        let unused =
            self.0.iter().filter(|(_, it)| it.used.max(it.is_called.into()) < it.results.len());
        unused.map(move |(name, _)| format!("{what} {name:?}"))
    }
}

#[derive(Default)]
pub(super) struct StepScripts(Mutex<Scripts<Result<Payload, Ending>>>);

impl StepScripts {
    fn scripts(&self) -> MutexGuard<'_, Scripts<Result<Payload, Ending>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note_called(&self, name: &str) {
        if let Some(script) = self.scripts().0.get_mut(name) {
            script.is_called = true;
        }
    }

    pub(super) fn next(&self, name: &str, codec: &dyn Codec) -> Option<Returned> {
        let result = self.scripts().next(name)?;
        Some(result.map(|value| payload::encode_step_result(codec, &value)).map_err(HandlerError))
    }
}

/// A task under test, with the signals that it gets and the results of its subtasks.
///
/// Several results for one step or subtask are used in order, and the last one repeats. Whatever is
/// scripted must be used, so a misspelt name fails the test.
#[must_use]
pub struct TaskScript {
    pub(super) attempt: FakeAttempt,
    pub(super) max_attempts: u32,
    pub(super) priority: Option<Priority>,
    pub(super) stop_at_restart: Option<usize>,
    pub(super) steps: Arc<StepScripts>,
    signals: BTreeMap<String, VecDeque<Payload>>,
    subtasks: Scripts<Result<Payload, SubtaskEnd>>,
    time_outs: Scripts<()>,
    /// The time that the waits so far would have taken.
    skipped_s: f64,
    /// `skipped_s` at the first wait for each instant. Earlier waits do not bring it nearer, since
    /// the handler may have just computed it from the real clock.
    first_seen_s: BTreeMap<i64, f64>,
}

impl fmt::Debug for TaskScript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskScript").field("attempt", &self.attempt).finish_non_exhaustive()
    }
}

impl Default for TaskScript {
    fn default() -> Self {
        FakeAttempt::default().into()
    }
}

impl From<FakeAttempt> for TaskScript {
    fn from(attempt: FakeAttempt) -> Self {
        Self {
            attempt,
            max_attempts: MAX_ATTEMPTS,
            priority: None,
            stop_at_restart: None,
            steps: Arc::default(),
            signals: BTreeMap::new(),
            subtasks: Scripts::default(),
            time_outs: Scripts::default(),
            skipped_s: 0.0,
            first_seen_s: BTreeMap::new(),
        }
    }
}

impl TaskScript {
    /// A task with a payload. For its other fields, convert a [`FakeAttempt`].
    pub fn with_payload<T: Serialize + Send + Sync + 'static>(payload: T) -> Self {
        FakeAttempt::with_payload(payload).into()
    }

    /// Sends a signal, which the next receive of its name takes.
    pub fn signal<T: Serialize + Send + Sync + 'static>(mut self, name: &str, payload: T) -> Self {
        self.signals.entry(name.to_owned()).or_default().push_back(Payload::new(payload));
        self
    }

    /// Lets the wait or `first` of this name reach its time limit, although a signal or subtask is
    /// scripted that it could take.
    pub fn time_out(mut self, name: &str) -> Self {
        self.time_outs.add(name, ());
        self
    }

    /// Gives the output of the subtask with this name, or of all subtasks of this kind.
    pub fn subtask<T: Serialize + Send + Sync + 'static>(mut self, name: &str, output: T) -> Self {
        self.subtasks.add(name, Ok(Payload::new(output)));
        self
    }

    /// Gives the output of all subtasks of a [`Task`].
    pub fn subtask_of<T: Task>(self, output: T::Output) -> Self {
        self.subtask(T::KIND, output)
    }

    /// Lets the subtask with this name, or all of this kind, fail.
    pub fn fail_subtask(self, name: &str, message: &str) -> Self {
        self.fail_subtask_with(name, HandlerError::permanent(message))
    }

    /// Ends such a subtask as if every attempt returned this error, so a retryable one dead-letters
    /// it. The subtask has the error's message, code and details.
    pub fn fail_subtask_with(mut self, name: &str, error: HandlerError) -> Self {
        self.subtasks.add(name, Err(SubtaskEnd::Failed(error.0)));
        self
    }

    /// Lets the subtask with this name, or all of this kind, be superseded by the task `successor`.
    pub fn supersede_subtask(mut self, name: &str, successor: u64) -> Self {
        self.subtasks.add(name, Err(SubtaskEnd::SupersededBy(successor)));
        self
    }

    /// Makes a step return this value without calling its function.
    pub fn step<T: Serialize + Send + Sync + 'static>(self, name: &str, result: T) -> Self {
        self.steps.scripts().add(name, Ok(Payload::new(result)));
        self
    }

    /// Makes a step fail with this error without calling its function.
    pub fn fail_step(self, name: &str, error: HandlerError) -> Self {
        self.steps.scripts().add(name, Err(error.0));
        self
    }

    /// Sets the task's attempt budget; the default is 3, as on a server.
    pub fn max_attempts(self, max_attempts: u32) -> Self {
        Self { max_attempts, ..self }
    }

    /// Stops an endless task at its `count`th restart, with the status [`TaskStatus::Ready`].
    pub fn stop_at_restart(self, count: usize) -> Self {
        Self { stop_at_restart: Some(count), ..self }
    }

    pub(super) fn unused(&self) -> Vec<String> {
        let unread = self.signals.iter().filter(|(_, queue)| !queue.is_empty());
        let mut unused: Vec<String> = self.steps.scripts().unused("step").collect();
        unused.extend(unread.map(|(name, _)| format!("signal {name:?}")));
        unused.extend(self.subtasks.unused("subtask").chain(self.time_outs.unused("time-out")));
        unused
    }

    /// Notes the instants among the limits of waits that open now.
    pub(super) fn note_instants(&mut self, waits: &[JournalWait]) {
        for instant in waits.iter().filter_map(|wait| wait.limit_unix_ns) {
            self.first_seen_s.entry(instant).or_insert(self.skipped_s);
        }
    }

    /// The earliest wait of a `first` that has a signal or no time left.
    pub(super) fn winner_at_once(&self, open: &proto::Suspend) -> Option<JournalWait> {
        if open.first.is_empty() || self.time_outs.0.contains_key(&open.first) {
            return None;
        }
        let has_signal = |wait: &JournalWait| match &wait.what {
            Some(What::Signal(name)) => self.signals.get(name).is_some_and(|it| !it.is_empty()),
            _ => false,
        };
        let is_due = |wait| seconds_left(wait).is_some_and(|left| left <= 0.0);
        open.waits.iter().find(|wait| has_signal(wait) || is_due(wait)).cloned()
    }

    /// Ends all waits of a suspension, or the winner of its `first`.
    pub(super) fn end_waits(&mut self, open: &proto::Suspend) -> Result<Vec<JournalEntry>> {
        let began_s = self.skipped_s;
        if open.first.is_empty() {
            let each = |wait: &JournalWait| {
                self.end_first(&wait.name, std::slice::from_ref(wait), began_s)
            };
            return open.waits.iter().map(each).collect();
        }
        let winner = self.end_first(&open.first, &open.waits, began_s)?;
        Ok(vec![JournalEntry { first: open.first.clone(), ..winner }])
    }

    /// The first wait with a scripted result wins, or else the one with the earliest limit.
    fn end_first(
        &mut self,
        name: &str,
        waits: &[JournalWait],
        began_s: f64,
    ) -> Result<JournalEntry> {
        if self.time_outs.next(name).is_none() {
            for wait in waits {
                if let Some(result) = self.scripted_result(wait) {
                    return self.entry_with(wait, result);
                }
            }
        }
        let limits = waits.iter().filter_map(|wait| {
            let seen_s = wait.limit_unix_ns.and_then(|instant| self.first_seen_s.get(&instant));
            Some((began_s.max(seen_s.unwrap_or(&began_s) + seconds_left(wait)?), wait))
        });
        let (end_s, wait) =
            limits.min_by(|left, right| left.0.total_cmp(&right.0)).ok_or_else(|| {
                failed(format!("the task waits for ever at {name:?}: script its signal or subtask"))
            })?;
        self.skipped_s = self.skipped_s.max(end_s);
        Ok(entry_in(
            wait,
            if wait.what.is_some() { EntryState::TimedOut } else { EntryState::Done },
        ))
    }

    fn scripted_result(&mut self, wait: &JournalWait) -> Option<Result<Payload, SubtaskEnd>> {
        match wait.what.as_ref()? {
            What::Signal(signal) => self.signals.get_mut(signal)?.pop_front().map(Ok),
            What::Subtask(spec) => {
                self.subtasks.next(&wait.name).or_else(|| self.subtasks.next(&spec.kind))
            }
        }
    }

    fn entry_with(
        &self,
        wait: &JournalWait,
        result: Result<Payload, SubtaskEnd>,
    ) -> Result<JournalEntry> {
        Ok(match result {
            Ok(value) => {
                let encoded = payload::encode(self.attempt.codec.as_ref(), &value)?;
                let (content, content_type) = (encoded.payload.into(), encoded.content_type);
                JournalEntry { content, content_type, ..entry_in(wait, EntryState::Done) }
            }
            Err(SubtaskEnd::SupersededBy(superseded_by)) => {
                let status = TaskStatus::Cancelled.number();
                JournalEntry { superseded_by, status, ..entry_in(wait, EntryState::Failed) }
            }
            Err(SubtaskEnd::Failed(ending)) => {
                let (message, failure) = (ending.message().to_owned(), ending.coding().given());
                let status = match ending {
                    Ending::Permanent(..) => TaskStatus::Failed.number(),
                    Ending::Cancel(_) => TaskStatus::Cancelled.number(),
                    _ => TaskStatus::DeadLettered.number(),
                };
                JournalEntry { message, status, failure, ..entry_in(wait, EntryState::Failed) }
            }
        })
    }
}

/// How a scripted subtask ends without success.
#[derive(Clone)]
enum SubtaskEnd {
    Failed(Ending),
    SupersededBy(u64),
}

fn entry_in(wait: &JournalWait, state: EntryState) -> JournalEntry {
    let (name, kind) = (wait.name.clone(), kind_of(wait).into());
    JournalEntry { name, kind, state: state.into(), ..Default::default() }
}

/// Time until a wait's limit, if it has one.
#[expect(clippy::cast_precision_loss, reason = "only orders limits")]
pub(super) fn seconds_left(wait: &JournalWait) -> Option<f64> {
    let now = unix_ns(SystemTime::now()).unwrap_or_default();
    wait.limit_s.or(wait.limit_unix_ns.map(|limit| limit.saturating_sub(now) as f64 / 1e9))
}
