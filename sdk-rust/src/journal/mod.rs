//! One attempt's view of its task's journal.
//!
//! The first failed step, misuse or suspension becomes the attempt's verdict: every later call
//! repeats it, and it replaces whatever the handler returns (WP-53 to WP-55).

mod backoffs;
mod changes;
pub(crate) mod entries;
pub(crate) mod error;
mod key;
mod ledger;
mod limits;
mod running_steps;
mod waves;

use std::collections::HashSet;
use std::future::poll_fn;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use prost::Message as _;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::handler_error::{Ending, HandlerError};
use crate::journal::backoffs::{KEEPS_BACKOFF_SINCE, longest_backoff};
use crate::journal::changes::Changes;
use crate::journal::entries::{Entries, call_name, is_open_step};
use crate::journal::error::JournalError;
use crate::journal::key::{Key, Namespace};
use crate::journal::ledger::Ledger;
pub(crate) use crate::journal::limits::Limits;
use crate::journal::running_steps::{Probe, RunningSteps};
use crate::journal::waves::Waves;
use crate::payload::Encoded;
use crate::proto::Need;
use crate::proto::journal_wait::What;
use crate::proto::{self, EntryKind, EntryState, JournalEntry};
use crate::transport::versions::too_old_text;

/// The protocol version with steps and waits.
pub(crate) const JOURNALS_SINCE: u32 = 5;
/// The protocol version with step retries, `first`, compensations and restarts.
pub(crate) const WORKFLOWS_SINCE: u32 = 6;
pub(crate) const NAME_RULE: &str = "a name has 1 to 256 characters and no control characters";
/// How long a test driver waits for running steps, which may themselves wait for a later one.
const REPLAY_WAIT: Duration = Duration::from_secs(1);
/// Refused calls that a handler may ignore, even if the server allows a journal fewer rows.
const REFUSALS_MIN: u32 = 10_000;
const SKIPPED_NAMES_MAX: usize = 3;
const BRANCH_ADVICE: &str = "to wait in concurrent branches, use a subtask for each branch";

pub(crate) fn is_name(name: &str) -> bool {
    (1..=256).contains(&name.chars().count()) && !name.contains(char::is_control)
}

/// What a journal needs of the attempt that it belongs to.
pub(crate) trait Owner {
    fn journal(&self) -> &Journal;
    fn limits(&self) -> Limits;
    fn is_stopped(&self) -> bool;
    /// Cancelled when the attempt is told to stop.
    fn stop_token(&self) -> &CancellationToken;
    fn handler_waker(&self) -> &AtomicWaker;
    /// The name of the step whose function is the caller.
    fn enclosing_step(&self) -> Option<String>;
    fn record(&self, record: proto::StepRecord);
}

/// A call of the handler, for the checks that each begins with.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    /// What messages call it.
    pub(crate) what: &'static str,
    pub(crate) name: &'a str,
    /// The protocol version that it needs.
    pub(crate) since: u32,
}

#[derive(Default)]
pub(crate) struct Journal {
    state: Mutex<State>,
    /// May be locked while `state` is, not the other way round.
    ledger: Mutex<Ledger>,
    /// Held while a record is counted and queued, so that both have the same order.
    sending: Mutex<()>,
    /// Cancelled once the handler has returned or will not be polled again.
    closed: CancellationToken,
    /// Notified when the last running step ends.
    pub(crate) became_idle: Notify,
    /// Notified when a stopping worker lets a held step run.
    pub(crate) wave_began: Notify,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct State {
    entries: Entries,
    used: HashSet<Key>,
    running: RunningSteps,
    waves: Waves,
    verdict: Option<Ending>,
    /// A step was dropped unfinished. This becomes the verdict unless the handler fails by itself.
    dropped: Option<Ending>,
    /// Steps that ended the attempt, by any error.
    step_errors: u32,
    /// The longest delay that one of them asked for.
    delay: Duration,
    /// Of the failed tries that asked for no delay.
    backoffs: Vec<proto::StepRetry>,
    /// Any step has failed without asking for a delay.
    wants_backoff: bool,
    /// Errors that the handler has received.
    deliveries: u64,
    /// Those of them that end the attempt.
    refusals: u64,
    /// When the last recorded failure was let through to its caller.
    failed_at: Option<Instant>,
    /// They outnumber the rows that a journal may have, so the handler may never return.
    is_looping: bool,
    /// The verdict refuses a wait beside a step, and the handler has not received it yet.
    is_refusing_wait: bool,
    /// A wait is pending until the handler is dropped.
    is_parked: bool,
    /// Some call waits for the handler to be dropped, whatever the verdict has become since.
    has_parked_calls: bool,
    /// A test driver waits no more for running steps.
    is_replay_overdue: bool,
    has_checked_signals: bool,
}

impl State {
    fn decide(&mut self, verdict: Ending) -> JournalError {
        match self.verdict.get_or_insert(verdict) {
            Ending::Suspended(_) | Ending::Restarted(_) => JournalError::Suspended,
            other => JournalError::AttemptEnded(HandlerError(other.clone()).to_string()),
        }
    }

    fn refuse(&mut self, call: Call<'_>, problem: &str) -> JournalError {
        self.decide(Ending::permanent(format!("{} {:?} {problem}", call.what, call.name)))
    }

    fn admit(&mut self, attempt: &impl Owner, call: Call<'_>) -> Result<(), JournalError> {
        if let Some(dropped) = self.dropped.take() {
            self.verdict.take_if(|verdict| verdict.uses_no_attempt());
            self.verdict.get_or_insert(dropped);
        }
        let problem = if self.is_parked {
            // Otherwise `select!` over two waits would silently wait for the first alone.
            self.verdict = None;
            format!(
                "began beside a wait: one wait at a time, or several in all() or first(); {BRANCH_ADVICE}"
            )
        } else if self.verdict.is_some() || attempt.is_stopped() {
            return Err(self.decide(Ending::Stopped));
        } else if attempt.journal().closed.is_cancelled() {
            return Err(JournalError::AttemptEnded("the handler has returned".to_owned()));
        } else if attempt.limits().version < call.since {
            self.refuse(call, &format!("is {}", JournalError::Unsupported));
            return Err(JournalError::Unsupported);
        } else if !is_name(call.name) {
            format!("is invalid: {NAME_RULE}")
        } else if let Some(outer) = attempt.enclosing_step() {
            format!("is inside step {outer:?}: steps do not nest")
        } else {
            return Ok(());
        };
        Err(self.refuse(call, &problem))
    }

    /// Begins a call that has an entry, and returns that if it is recorded. A step that
    /// `may_give_way` handles no failure until its function runs.
    fn claim(
        &mut self,
        attempt: &impl Owner,
        namespace: Namespace,
        call: Call<'_>,
        may_give_way: bool,
    ) -> Result<Option<JournalEntry>, JournalError> {
        self.admit(attempt, call)?;
        let key = (namespace, call.name.to_owned());
        let entry = self.entries.take(&key);
        if let Some(change) = self.entries.changes.visit(&key, entry.is_some()) {
            let reason = format!("this code predates the change '{change}'");
            return Err(self.decide(Ending::Reject(reason)));
        }
        if !self.used.insert(key) {
            return Err(self.refuse(call, "is used twice; in a loop, add the index to its name"));
        }
        let mut ledger = attempt.journal().ledger();
        ledger.calls += 1;
        if !(may_give_way && entry.as_ref().is_none_or(is_open_step)) {
            ledger.note_handled();
        }
        Ok(entry)
    }

    fn refuse_option(&mut self, call: Call<'_>, problem: &str) -> JournalError {
        self.refuse(call, &format!("is {problem}"));
        JournalError::Unsupported
    }

    fn refuse_other_kind(&mut self, call: Call<'_>) -> JournalError {
        self.refuse(call, "is recorded as another kind; give it a new name")
    }

    fn suspend(
        &mut self,
        attempt: &impl Owner,
        call: Call<'_>,
        open: proto::Suspend,
    ) -> JournalError {
        let (size, limit) = (open.encoded_len(), attempt.limits().max_bytes);
        if let Some(step) = self.running.any_name() {
            let problem = format!("began while step {step:?} is running; {BRANCH_ADVICE}");
            self.is_refusing_wait = true;
            self.refuse(call, &problem)
        } else if let Some(problem) =
            unsupported(subtasks_need(&open), attempt.limits().subtask_version)
        {
            self.refuse_option(call, &problem)
        } else if size > limit {
            self.decide(Ending::permanent(format!("waits too large ({size} > {limit})")))
        } else {
            self.decide(Ending::Suspended(open))
        }
    }
}

/// Replays the handler if it drops a step that is being held: the hold may have timed it out.
pub(crate) struct HeldStep<'a>(pub(crate) &'a Journal);

impl Drop for HeldStep<'_> {
    fn drop(&mut self) {
        self.0.decide(Ending::Suspended(proto::Suspend::default()));
    }
}

pub(crate) enum Begun {
    Recorded(Box<JournalEntry>),
    /// The caller runs the step, then calls [`Journal::end_step`].
    New(NewStep),
}

pub(crate) struct NewStep {
    /// Cancelled by the step's receipt.
    pub(crate) durable: CancellationToken,
    /// Receipts that the attempt had when the step began.
    pub(crate) receipts: u32,
    pub(crate) failed_tries: u32,
    /// The time of the last failure, if the step is in a task that the handler may abort for it.
    pub(crate) follows_failure_at: Option<Instant>,
}

impl Journal {
    /// `tried` is that of the lease.
    pub(crate) fn new(tried: &[String]) -> Self {
        let journal = Self::default();
        journal.state().entries.changes = Changes::new(tried);
        journal
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn with_entries<T>(&self, read: impl FnOnce(&mut Entries) -> T) -> T {
        read(&mut self.state().entries)
    }

    // --- the verdict -------------------------------------------------------------------------------

    /// Sets the verdict unless there is one, and returns the error for the one that counts.
    pub(crate) fn decide(&self, verdict: Ending) -> JournalError {
        self.state().decide(verdict)
    }

    pub(crate) fn fail(&self, message: String) -> JournalError {
        self.decide(Ending::permanent(message))
    }

    /// Fails the task for a codec's error, but only the attempt for a transform's outage.
    pub(crate) fn fail_encoding(&self, what: &str, error: &crate::errors::Error) -> JournalError {
        let message = format!("{what}: {error}");
        if error.is_unavailable() {
            return self.decide(HandlerError::retryable(message).0);
        }
        self.fail(message)
    }

    pub(crate) fn refuse_option(&self, call: Call<'_>, problem: &str) -> JournalError {
        self.state().refuse_option(call, problem)
    }

    /// A step's function has failed the attempt. That replaces a restart or a stop's suspension
    /// that was waiting for the step, and a milder error of another step (WP-53).
    pub(crate) fn fail_step(
        &self,
        name: &str,
        ending: Ending,
        retry: Option<proto::StepRetry>,
    ) -> JournalError {
        let mut state = self.state();
        state.step_errors += 1;
        if let Ending::Snooze(_, delay) | Ending::Retryable { retry_after: Some(delay), .. } =
            ending
        {
            state.delay = state.delay.max(delay);
        } else {
            state.backoffs.extend(retry);
            state.wants_backoff |= matches!(ending, Ending::Retryable { .. });
        }
        // A snooze or a rejection is none of the step's tries, and hides no failure of another step.
        if let Ending::Snooze(_, delay) = ending {
            state.verdict.take_if(|it| matches!(it, Ending::Snooze(_, other) if *other < delay));
            state.verdict.take_if(|it| matches!(it, Ending::Reject(_)));
        } else if !matches!(ending, Ending::Reject(_)) {
            self.ledger().note_failed_step(name, retry);
            state.verdict.take_if(|it| it.uses_no_attempt() && !matches!(ending, Ending::Stopped));
        }
        if matches!(ending, Ending::Cancel(_) | Ending::Permanent(..)) {
            state.verdict.take_if(|it| !matches!(it, Ending::Cancel(_) | Ending::Permanent(..)));
        }
        state
            .verdict
            .take_if(|verdict| verdict.is_suspension() && !matches!(ending, Ending::Stopped));
        state.decide(ending)
    }

    /// A step was dropped, so the handler has not seen what a replay would return.
    pub(crate) fn note_dropped(&self, name: &str) {
        let message = format!(
            "step {name:?} was dropped before it ended, as by select! or a timeout around it; to \
             limit its time, use the step timeout (Step::timeout). try_join_all and buffered can \
             also drop steps, after another branch has failed; use join_all or collect, and check \
             the results afterwards. Likewise, drain a JoinSet before you drop it"
        );
        let (mut state, ending) = (self.state(), HandlerError::retryable(message).0);
        // Tokio drops an aborted task later, so the handler may have ended the step before its wait.
        if std::mem::take(&mut state.is_refusing_wait) {
            state.verdict = Some(ending.clone());
        }
        state.dropped.get_or_insert(ending);
        self.ledger().note_failed_step(name, None);
    }

    /// What replaces the handler's own result, if anything does.
    pub(crate) fn verdict(&self, has_succeeded: bool, has_snoozed: bool) -> Option<HandlerError> {
        let state = self.state();
        if state.dropped.is_some() && state.verdict.as_ref().is_some_and(Ending::uses_no_attempt) {
            return state.dropped.clone().map(HandlerError); // The step gets no free try.
        }
        let is_only_step_error =
            state.step_errors == 1 && matches!(state.verdict, Some(Ending::Retryable { .. }));
        if has_snoozed && is_only_step_error {
            return None; // WP-94
        }
        let dropped = state.dropped.as_ref().filter(|_| has_succeeded);
        state.verdict.as_ref().or(dropped).cloned().map(HandlerError)
    }

    /// How long a retry must wait for the sake of the steps that have ended the attempt.
    pub(crate) fn delay(&self, version: u32) -> Duration {
        let state = self.state();
        if version < KEEPS_BACKOFF_SINCE {
            return state.delay;
        }
        let is_replaced =
            matches!(state.verdict, Some(Ending::Retryable { retry_after: Some(_), .. }));
        let applied = self.ledger().step_retry.filter(|_| !is_replaced);
        state.delay.max(longest_backoff(&state.backoffs, applied.as_ref()))
    }

    /// Whether the task's backoff applies to one step, even if another has asked for a delay.
    pub(crate) fn keeps_backoff(&self, version: u32) -> bool {
        let wants_backoff = self.state().wants_backoff;
        wants_backoff && version >= KEEPS_BACKOFF_SINCE && self.ledger().step_retry.is_none()
    }

    pub(crate) fn deliveries(&self) -> u64 {
        self.state().deliveries
    }

    /// Whether an error may reach its caller. Under one lock, so that each step either holds a
    /// recorded failure back or knows that it follows one.
    pub(crate) fn lets_through(&self, error: &JournalError) -> bool {
        let mut state = self.state();
        if state.running.is_empty() && error.is_recorded() {
            state.failed_at = Some(Instant::now());
        }
        state.running.is_empty()
    }

    pub(crate) fn note_delivery(&self) {
        let mut state = self.state();
        state.deliveries += 1;
        state.is_refusing_wait = false;
    }

    /// Counts a refused call. True for the first that is one too many.
    pub(crate) fn note_refusal(&self, attempt: &impl Owner) -> bool {
        let limit = attempt.limits().journal_rows.max(REFUSALS_MIN);
        let mut state = self.state();
        state.refusals += 1;
        state.refusals > limit.into() && !std::mem::replace(&mut state.is_looping, true)
    }

    pub(crate) fn is_looping(&self) -> bool {
        self.state().is_looping
    }

    // --- steps -------------------------------------------------------------------------------------

    /// Begins a step or a compensation.
    pub(crate) fn begin_step(
        &self,
        attempt: &impl Owner,
        call: Call<'_>,
        kind: EntryKind,
    ) -> Result<Begun, JournalError> {
        let mut state = self.state();
        let follows_failure_at = state.failed_at.filter(|_| state.running.is_other_than_handler());
        let may_give_way = follows_failure_at.is_some() && kind == EntryKind::Step;
        let failed_tries = match state.claim(attempt, Namespace::Step, call, may_give_way)? {
            Some(entry) if entry.kind() != kind => return Err(state.refuse_other_kind(call)),
            Some(entry) if is_open_step(&entry) => entry.tries,
            Some(entry) => {
                if kind == EntryKind::Step && entry.state() == EntryState::Failed {
                    self.ledger().withhold(call.name, &entry.error_type);
                }
                return Ok(Begun::Recorded(Box::new(entry)));
            }
            None => 0,
        };
        let limits = attempt.limits();
        // While others run, the caller has held this step for as long as it could.
        if (limits.is_stopping || limits.is_replay_due) && state.running.is_empty() {
            return Err(state.decide(Ending::Suspended(proto::Suspend::default()))); // WP-57
        }
        state.entries.changes.note_begun(call.name);
        let receipts = self.ledger().begin_step(call.name);
        let durable = state.running.begin(call.name);
        Ok(Begun::New(NewStep { durable, receipts, failed_tries, follows_failure_at }))
    }

    /// Whether a test driver holds this step, to replay the handler once the others have ended.
    pub(crate) fn holds_for_replay(&self, attempt: &impl Owner, name: &str) -> bool {
        let state = self.state();
        !(state.running.is_empty() || state.is_replay_overdue)
            && attempt.limits().is_replay_due
            && !state.entries.has_reached(name)
            && attempt.enclosing_step().is_none()
    }

    /// Whether a stopping worker has running steps to finish before it hands the task back.
    pub(crate) fn holds_for_stop(&self, attempt: &impl Owner) -> bool {
        let state = self.state();
        !state.running.is_empty()
            && state.verdict.is_none()
            && attempt.limits().is_stopping
            && attempt.enclosing_step().is_none()
    }

    /// See [`Waves::open`].
    pub(crate) fn open_wave(&self, waker: &Waker) {
        self.state().waves.open(waker);
        self.wave_began.notify_waiters();
    }

    /// See [`Waves::admit`].
    pub(crate) fn joins_wave(&self, waker: &Waker) -> bool {
        self.state().waves.admit(waker)
    }

    /// Returns when the running steps have ended, or have taken too long.
    pub(crate) async fn await_replay(&self) {
        let held = HeldStep(self);
        let idle = self.became_idle.notified();
        let is_idle = self.state().running.is_empty();
        if !is_idle && tokio::time::timeout(REPLAY_WAIT, idle).await.is_err() {
            self.state().is_replay_overdue = true;
        }
        std::mem::forget(held);
    }

    pub(crate) fn send(&self, attempt: &impl Owner, step: &NewStep, mut record: proto::StepRecord) {
        let _in_order = self.sending.lock().unwrap_or_else(PoisonError::into_inner);
        self.ledger().add_record(&mut record, step.receipts);
        attempt.record(record);
    }

    /// A record is durable.
    pub(crate) fn confirm(&self, record: &proto::StepRecord) {
        self.ledger().confirm(record);
        self.state().running.confirm(&record.name);
    }

    /// Takes back a step whose function was not called, unless a wait was refused because of it.
    pub(crate) fn withdraw_step(&self, name: &str) -> bool {
        let mut state = self.state();
        if !state.is_refusing_wait {
            state.running.end(name);
        }
        !state.is_refusing_wait
    }

    pub(crate) fn end_step(&self, name: &str) {
        self.state().waves.close();
        self.state().running.end(name);
        if self.is_idle() {
            self.became_idle.notify_waiters();
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.state().running.is_empty()
    }

    pub(crate) fn note_poll(&self, name: &str, waker: &Waker) {
        self.state().running.note_poll(name, waker);
    }

    pub(crate) fn note_pending(&self, name: &str) {
        self.state().running.note_pending(name);
    }

    pub(crate) fn is_called_from_spawned_task(&self) -> bool {
        self.state().running.is_other_than_handler()
    }

    /// See [`RunningSteps::wake_all`].
    pub(crate) fn wake_steps(&self) -> Option<u64> {
        self.state().running.wake_all()
    }

    /// See [`RunningSteps::probe`].
    pub(crate) fn probe_steps(&self) -> Option<Probe> {
        self.state().running.probe()
    }

    // --- waits -------------------------------------------------------------------------------------

    /// Returns the entries if all waits are over, and otherwise suspends the attempt.
    pub(crate) fn begin_waits(
        &self,
        attempt: &impl Owner,
        waits: Vec<proto::JournalWait>,
    ) -> Result<Vec<JournalEntry>, JournalError> {
        let mut state = self.state();
        let (mut over, mut open) = (Vec::new(), proto::Suspend::default());
        for wait in waits {
            let call = Call { what: "wait", name: &wait.name, since: JOURNALS_SINCE };
            match state.claim(attempt, Namespace::Wait, call, false)? {
                Some(entry) if !entry.first.is_empty() || !is_entry_of(&entry, &wait) => {
                    return Err(state.refuse_other_kind(call));
                }
                Some(entry) if entry.state() != EntryState::Open => over.push(entry),
                _ => open.waits.push(wait),
            }
        }
        let Some(name) = open.waits.first().map(|wait| wait.name.clone()) else {
            self.deliver_waits(&over);
            return Ok(over);
        };
        Err(state.suspend(attempt, Call { what: "wait", name: &name, since: JOURNALS_SINCE }, open))
    }

    /// Returns the winner's entry if there is one, and otherwise suspends the attempt (WP-85).
    pub(crate) fn begin_first(
        &self,
        attempt: &impl Owner,
        name: &str,
        waits: Vec<proto::JournalWait>,
    ) -> Result<Vec<JournalEntry>, JournalError> {
        let mut state = self.state();
        let call = Call { what: "first", name, since: WORKFLOWS_SINCE };
        let entry = state.claim(attempt, Namespace::Wait, call, false)?;
        let Some(winner) = entry.filter(|entry| entry.state() != EntryState::Open) else {
            let open = proto::Suspend { waits, first: name.to_owned(), lease: 0 };
            return Err(state.suspend(attempt, call, open));
        };
        if winner.first.is_empty() {
            return Err(state.refuse_other_kind(call));
        }
        if !waits.iter().any(|wait| is_entry_of(&winner, wait)) {
            let problem = format!("was won by {:?}, which is not among its waits", winner.name);
            return Err(state.refuse(call, &problem));
        }
        let over = vec![winner];
        self.deliver_waits(&over);
        Ok(over)
    }

    fn deliver_waits(&self, over: &[JournalEntry]) {
        for entry in over.iter().filter(|entry| entry.state() != EntryState::Done) {
            self.ledger().deliver_wait(call_name(entry));
        }
    }

    /// Ends the attempt with a restart, once no step is running (WP-87).
    pub(crate) fn restart(&self, attempt: &impl Owner, payload: Encoded) -> JournalError {
        let mut state = self.state();
        let call = Call { what: "call", name: "restart", since: WORKFLOWS_SINCE };
        match state.admit(attempt, call) {
            Ok(()) => state.decide(Ending::Restarted(payload)),
            Err(error) => error,
        }
    }

    /// Warns once if a restart or a wait passes by signals that the task has taken. It is no error,
    /// since a deploy may remove a receive on purpose.
    pub(crate) fn warn_of_skipped_signals(&self, task: u64) {
        let mut state = self.state();
        let (problem, names) = match &state.verdict {
            _ if state.has_checked_signals => return,
            Some(Ending::Restarted(_)) => (
                "a restart drops signals that were taken by receives which the replay has not reached",
                state.entries.unreplayed_receives(&state.used),
            ),
            Some(Ending::Suspended(open)) => (
                "a new wait will not get the signals of its name that were taken by receives which \
                 the handler has not called",
                state.entries.replaced_receives(&state.used, open),
            ),
            _ => return,
        };
        state.has_checked_signals = true;
        drop(state); // A subscriber may ask whether the attempt is replaying.
        if !names.is_empty() {
            tracing::warn!(
                task,
                count = names.len(),
                waits = ?&names[..names.len().min(SKIPPED_NAMES_MAX)],
                "{problem}; if the handler's code has changed, keep the old code for tasks under way \
                 with changed()"
            );
        }
    }

    /// Fails the attempt in place of a restart whose running steps cannot finish.
    pub(crate) fn abandon_restart(&self) -> Option<JournalError> {
        let mut state = self.state();
        let step = state.running.any_name()?.clone();
        state.verdict.take_if(|verdict| matches!(verdict, Ending::Restarted(_)));
        let message = format!(
            "cannot restart: step {step:?} has begun but is not being polled; await it first"
        );
        Some(state.decide(HandlerError::retryable(message).0))
    }

    // --- the end -----------------------------------------------------------------------------------

    /// Lets no further call begin, and waits for steps that outlive the handler, so that no retry
    /// runs beside them.
    pub(crate) async fn close(&self, attempt: &impl Owner) {
        self.state().is_parked = false;
        self.closed.cancel();
        let idle = poll_fn(|context| {
            attempt.handler_waker().register(context.waker());
            if self.is_idle() { Poll::Ready(()) } else { Poll::Pending }
        });
        attempt.stop_token().run_until_cancelled(idle).await;
    }

    /// Waits until the handler of a suspended attempt was dropped.
    pub(crate) async fn park(&self, attempt: &impl Owner) {
        {
            let mut state = self.state();
            state.has_parked_calls = true;
            state.is_parked |= !self.closed.is_cancelled()
                && matches!(&state.verdict, Some(Ending::Suspended(open)) if !open.waits.is_empty());
        }
        attempt.handler_waker().wake();
        self.closed.cancelled().await;
    }

    /// True if the handler is to be dropped now. Calls from its destructors are then no misuse.
    pub(crate) fn begins_unwinding(&self) -> bool {
        let mut state = self.state();
        state.running.note_handler_poll();
        let is_suspended = state.verdict.as_ref().is_some_and(Ending::is_suspension);
        let unwinds = std::mem::take(&mut state.is_parked)
            || (state.running.is_empty()
                && (is_suspended || state.has_parked_calls || state.is_looping));
        if unwinds {
            self.closed.cancel();
        }
        unwinds
    }
}

pub(crate) fn subtasks_need(open: &proto::Suspend) -> Need {
    open.waits.iter().fold(Need::default(), |need, wait| match &wait.what {
        Some(What::Subtask(task)) => need.or(task.need()),
        _ => need,
    })
}

/// WP-90: why a task cannot start in a session whose subtasks may need up to `version`.
pub(crate) fn unsupported(need: Need, version: u32) -> Option<String> {
    (need.version > version).then(|| format!("unsupported: {}", too_old_text(need)))
}

fn is_entry_of(entry: &JournalEntry, wait: &proto::JournalWait) -> bool {
    // The entries of a fake journal have no kind.
    entry.name == wait.name && (entry.kind == 0 || entry.kind() == kind_of(wait))
}

pub(crate) fn kind_of(wait: &proto::JournalWait) -> EntryKind {
    match wait.what {
        Some(What::Signal(_)) => EntryKind::Receive,
        Some(What::Subtask(_)) => EntryKind::Subtask,
        None => EntryKind::Sleep,
    }
}
