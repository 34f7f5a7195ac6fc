//! One attempt's view of its task's journal.
//!
//! The first failed step, misuse or suspension becomes the attempt's verdict: every later call
//! repeats it, and it replaces whatever the handler returns (WP-53 to WP-55).

use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use prost::Message as _;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::attempt::Attempt;
use crate::handler_error::{Ending, HandlerError};
use crate::journal_error::JournalError;
use crate::payload;
use crate::proto::journal_wait::What;
use crate::proto::{self, EntryKind, EntryState, JournalEntry};
use crate::running_attempt::RunningAttempt;
use crate::running_steps::RunningSteps;

pub(crate) const NAME_RULE: &str = "a name has 1 to 256 characters and no control characters";

const BRANCH_ADVICE: &str = "to wait in concurrent branches, use a subtask for each branch";

pub(crate) fn is_name(name: &str) -> bool {
    (1..=256).contains(&name.chars().count()) && !name.contains(char::is_control)
}

/// What the session allows at the moment.
#[derive(Clone, Copy, Default)]
pub(crate) struct Limits {
    pub(crate) is_supported: bool,
    pub(crate) is_stopping: bool,
    pub(crate) max_bytes: usize,
}

tokio::task_local! {
    /// Serial number of the attempt and name of the step whose function is running.
    pub(crate) static INSIDE_STEP: (u64, String);
}

/// A namespace, "step" or "wait", and a name.
type Key = (&'static str, String);

#[derive(Default)]
pub(crate) struct Journal {
    state: Mutex<State>,
    /// Cancelled once the handler has returned or will not be polled again.
    closed: CancellationToken,
    /// Notified when the last running step ends.
    pub(crate) became_idle: Notify,
}

#[derive(Default)]
struct State {
    entries: HashMap<Key, JournalEntry>,
    used: HashSet<Key>,
    running: RunningSteps,
    verdict: Option<Ending>,
    /// A step was dropped unfinished. This becomes the verdict unless the handler fails by itself.
    dropped: Option<Ending>,
    /// Errors that the handler has received.
    deliveries: u64,
    /// A wait is pending until the handler is dropped.
    is_parked: bool,
}

impl State {
    fn decide(&mut self, verdict: Ending) -> JournalError {
        match self.verdict.get_or_insert(verdict) {
            Ending::Suspended(_) => JournalError::Suspended,
            other => JournalError::AttemptEnded(HandlerError(other.clone()).to_string()),
        }
    }

    fn fail(&mut self, message: String) -> JournalError {
        self.decide(Ending::Permanent(message))
    }

    /// The checks that every call begins with. Returns the recorded entry.
    fn claim(
        &mut self,
        attempt: &Attempt,
        what: &'static str,
        name: &str,
    ) -> Result<Option<JournalEntry>, JournalError> {
        let (run, key) = (&attempt.run, (what, name.to_owned()));
        let outer = INSIDE_STEP.try_with(Clone::clone).ok().filter(|step| step.0 == run.serial);
        if let Some(dropped) = self.dropped.take() {
            self.verdict.get_or_insert(dropped);
        }
        let problem = if self.is_parked {
            // Otherwise `select!` over two waits would silently wait for the first alone.
            self.verdict = None;
            format!("began beside a wait: one wait at a time, or several in all(); {BRANCH_ADVICE}")
        } else if self.verdict.is_some() || run.stop().is_some() {
            return Err(self.decide(Ending::Stopped));
        } else if run.journal().closed.is_cancelled() {
            return Err(JournalError::AttemptEnded("the handler has returned".to_owned()));
        } else if !attempt.host.limits().is_supported {
            self.fail(format!("{what} {name:?}: {}", JournalError::Unsupported));
            return Err(JournalError::Unsupported);
        } else if !is_name(name) {
            format!("is invalid: {NAME_RULE}")
        } else if let Some((_, outer)) = outer {
            format!("is inside step {outer:?}: steps do not nest")
        } else if self.used.insert(key.clone()) {
            return Ok(self.entries.remove(&key));
        } else {
            "is used twice; in a loop, add the index to its name".to_owned()
        };
        Err(self.fail(format!("{what} {name:?} {problem}")))
    }
}

pub(crate) enum Begun {
    Recorded(JournalEntry),
    /// The caller runs the step, then calls [`Journal::end_step`].
    New {
        durable: CancellationToken,
    },
}

impl Journal {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn load(&self, entries: Vec<JournalEntry>) {
        let mut state = self.state();
        for entry in entries.into_iter().filter(|entry| entry.kind() != EntryKind::Signal) {
            let what = if entry.kind() == EntryKind::Step { "step" } else { "wait" };
            state.entries.insert((what, entry.name.clone()), entry);
        }
    }

    /// Sets the verdict unless there is one, and returns the error for the one that counts.
    pub(crate) fn decide(&self, verdict: Ending) -> JournalError {
        self.state().decide(verdict)
    }

    pub(crate) fn fail(&self, message: String) -> JournalError {
        self.state().fail(message)
    }

    /// What replaces the handler's own result, if anything does.
    pub(crate) fn verdict(&self, has_succeeded: bool) -> Option<HandlerError> {
        let state = self.state();
        let dropped = state.dropped.as_ref().filter(|_| has_succeeded);
        state.verdict.as_ref().or(dropped).cloned().map(HandlerError)
    }

    /// A step was dropped, so the handler has not seen what a replay would return.
    pub(crate) fn note_dropped(&self, name: &str) {
        let message = format!(
            "step {name:?} was dropped before it ended, as by select! or a timeout around it; to \
             limit its time, use the step timeout"
        );
        self.state().dropped.get_or_insert(HandlerError::retryable(message).0);
    }

    pub(crate) fn deliveries(&self) -> u64 {
        self.state().deliveries
    }

    pub(crate) fn note_delivery(&self) {
        self.state().deliveries += 1;
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.state().running.is_empty()
    }

    pub(crate) fn note_poll(&self, name: &str, waker: &Waker) {
        self.state().running.note_poll(name, waker);
    }

    /// See [`RunningSteps::probe`].
    pub(crate) fn probe_steps(&self) -> Option<u64> {
        self.state().running.probe()
    }

    pub(crate) fn begin_step(&self, attempt: &Attempt, name: &str) -> Result<Begun, JournalError> {
        let mut state = self.state();
        if let Some(entry) = state.claim(attempt, "step", name)? {
            return Ok(Begun::Recorded(entry));
        }
        if attempt.host.limits().is_stopping {
            return Err(state.decide(Ending::Suspended(Vec::new()))); // WP-57
        }
        Ok(Begun::New { durable: state.running.begin(name) })
    }

    /// The record of a step is durable.
    pub(crate) fn confirm(&self, report: &proto::Report) {
        if let Some(proto::report::Report::Record(step)) = &report.report {
            self.state().running.confirm(&step.name);
        }
    }

    pub(crate) fn end_step(&self, name: &str) {
        self.state().running.end(name);
        if self.is_idle() {
            self.became_idle.notify_waiters();
        }
    }

    /// Returns the entries if all waits are over, and otherwise suspends the attempt.
    pub(crate) fn begin_waits(
        &self,
        attempt: &Attempt,
        waits: Vec<proto::JournalWait>,
    ) -> Result<Vec<JournalEntry>, JournalError> {
        let mut state = self.state();
        let (mut over, mut open) = (Vec::new(), proto::Suspend::default());
        for wait in waits {
            match state.claim(attempt, "wait", &wait.name)? {
                // The entries of a fake journal have no kind.
                Some(entry) if entry.kind != 0 && entry.kind() != kind_of(&wait) => {
                    let text = format!("wait {:?} is recorded as another kind", wait.name);
                    return Err(state.fail(text + "; give it a new name"));
                }
                Some(entry) if entry.state() != EntryState::Open => over.push(entry),
                _ => open.waits.push(wait),
            }
        }
        let Some(first) = open.waits.first() else { return Ok(over) };
        let (size, limit) = (open.encoded_len(), attempt.host.limits().max_bytes);
        let verdict = if let Some(step) = state.running.any_name() {
            let name = &first.name;
            Ending::Permanent(format!(
                "wait {name:?} began while step {step:?} is running; {BRANCH_ADVICE}"
            ))
        } else if size > limit {
            Ending::Permanent(format!("waits too large ({size} > {limit})"))
        } else {
            Ending::Suspended(open.waits)
        };
        Err(state.decide(verdict))
    }

    /// Lets no further call begin, and waits for steps that outlive the handler, so that no retry
    /// runs beside them.
    pub(crate) async fn close(&self, run: &RunningAttempt) {
        self.state().is_parked = false;
        self.closed.cancel();
        let idle = poll_fn(|context| {
            run.handler_waker.register(context.waker());
            if self.state().running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        run.cancelled.run_until_cancelled(idle).await;
    }

    /// Waits until the handler of a suspended attempt was dropped.
    pub(crate) async fn park(&self, run: &RunningAttempt) {
        {
            let mut state = self.state();
            state.is_parked |= !self.closed.is_cancelled()
                && matches!(&state.verdict, Some(Ending::Suspended(waits)) if !waits.is_empty());
        }
        run.handler_waker.wake();
        self.closed.cancelled().await;
    }

    /// True if the handler is to be dropped now. Calls from its destructors are then no misuse.
    fn begins_unwinding(&self) -> bool {
        let mut state = self.state();
        let unwinds = std::mem::take(&mut state.is_parked)
            || (state.running.is_empty() && matches!(state.verdict, Some(Ending::Suspended(_))));
        if unwinds {
            self.closed.cancel();
        }
        unwinds
    }
}

fn kind_of(wait: &proto::JournalWait) -> EntryKind {
    match wait.what {
        Some(What::Signal(_)) => EntryKind::Receive,
        Some(What::Subtask(_)) => EntryKind::Subtask,
        None => EntryKind::Sleep,
    }
}

/// Polls a handler until it returns or the attempt is suspended; the caller then drops it.
pub(crate) async fn until_suspended<T>(
    run: &RunningAttempt,
    mut handler: Pin<&mut impl Future<Output = Result<T, HandlerError>>>,
) -> Result<T, HandlerError> {
    let ended = poll_fn(|context| {
        let polled = handler.as_mut().poll(context);
        if polled.is_ready() || run.is_blocking.load(Ordering::Relaxed) {
            return polled;
        }
        run.handler_waker.register(context.waker());
        match run.used_journal() {
            Some(journal) if journal.begins_unwinding() => {
                Poll::Ready(Err(HandlerError::stopped()))
            }
            _ => Poll::Pending,
        }
    })
    .await;
    run.used_journal().and_then(|journal| journal.verdict(ended.is_ok())).map_or(ended, Err)
}

impl Attempt {
    pub(crate) fn is_inside_step(&self) -> bool {
        INSIDE_STEP.try_with(|step| step.0 == self.run.serial).unwrap_or(false)
    }

    /// Decodes the content of an entry, or fails the task.
    pub(crate) fn decode_entry<T: DeserializeOwned + 'static>(
        &self,
        entry: &JournalEntry,
    ) -> Result<T, JournalError> {
        payload::decode(self.host.codec(), &entry.content, &entry.content_type).map_err(|error| {
            let name = &entry.name;
            // WP-54: a redrive recognizes the wording for a signal.
            let what = match entry.kind() {
                EntryKind::Receive => format!("the signal for '{name}'"),
                _ => format!("the result of {name:?}"),
            };
            self.run.journal().fail(format!("{what} is not decodable: {error}"))
        })
    }
}
