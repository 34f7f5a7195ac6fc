//! Decides when the error of a step or wait reaches the handler.
//!
//! `try_join!` and `?` drop the other branches at the first error. So an error waits until no step
//! is running, and no step is dropped between its effect and its record.

use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

use crate::attempt::Attempt;
use crate::attempt::running::RunningAttempt;
use crate::journal::HeldStep;
use crate::journal::error::JournalError;
use crate::outage::{Severity, announce};

/// How often a held error checks that the steps it waits for are still being polled.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The same for a step that a stopping worker holds, which may be one of many in a loop.
const STOP_PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Lets tasks on other threads begin their steps, which the handler would abort at the error.
const SIBLING_GRACE: Duration = Duration::from_millis(2);
/// Lets a failure get from its task to a handler on another thread, and that abort the other tasks.
const ABORT_GRACE: Duration = Duration::from_millis(5);
/// A sibling could loop until it learns of the error.
const GRACE_ROUNDS_MAX: u32 = 16;
/// Ten minutes. Only time tells a slow reader of a stream of steps from one that has stopped.
const PATIENT_PROBES: u32 = 2400;
/// Five seconds.
const WARNING_PROBES: u32 = 20;
const LOOP_WARNING: &str = "its handler keeps calling steps or waits after the error that ends its \
    attempt, so none can succeed; return that error, and retry a step with Step::retry";

/// An error that the handler has not received yet.
pub(crate) struct Held<'a> {
    attempt: &'a Attempt,
    error: JournalError,
    /// The step, if the error is its recorded failure, and whether this attempt has recorded that
    /// or held it for other steps.
    step: Option<(&'a str, bool)>,
    /// The journal's count of delivered errors before this one arose.
    deliveries: u64,
}

impl<'a> Held<'a> {
    pub(crate) fn new(attempt: &'a Attempt, error: JournalError) -> Self {
        Self { attempt, error, step: None, deliveries: attempt.run.journal().deliveries() }
    }

    /// Marks the error as the result of a step that began after so many deliveries. A later count
    /// could include an error that the step's end has just released on another thread.
    pub(crate) fn of_step(mut self, name: &'a str, is_new: bool, deliveries: u64) -> Self {
        self.deliveries = deliveries;
        self.step = self.error.is_recorded().then_some((name, is_new));
        self
    }

    pub(crate) async fn deliver(mut self) -> JournalError {
        let run = &self.attempt.run;
        if run.journal().is_looping() {
            // Nothing below yields inside a step, or once a suspended handler was dropped.
            tokio::task::yield_now().await;
        }
        if self.error == JournalError::Suspended && !run.is_blocking.load(Ordering::Relaxed) {
            // Held until the handler was dropped, so that it cannot be taken for a failure.
            run.cancelled.run_until_cancelled(run.journal().park(self.attempt)).await;
        } else if self.attempt.current_step().is_none() {
            // A replayed failure is ready at once, before the branches after it have begun.
            tokio::task::yield_now().await;
            run.cancelled.run_until_cancelled(self.await_siblings()).await;
        }
        self.release()
    }

    /// On another thread, a sibling may be between two steps, or not have begun its first.
    async fn await_siblings(&mut self) {
        let run = &self.attempt.run;
        let has_parallel_siblings =
            self.step.is_some() && run.journal().is_called_from_spawned_task() && has_threads();
        let mut graces = if has_parallel_siblings { GRACE_ROUNDS_MAX } else { 0 };
        loop {
            if graces > 0 {
                graces -= 1;
                tokio::time::sleep(SIBLING_GRACE).await;
            }
            if run.journal().lets_through(&self.error) {
                return;
            }
            if let Some((_, is_delayed)) = &mut self.step {
                *is_delayed = true;
            }
            if !until_idle(run, 1).await {
                return;
            }
        }
    }

    /// A restart waits for the running steps, so it fails if nothing polls them.
    pub(crate) async fn deliver_restart(self) -> JournalError {
        let run = &self.attempt.run;
        let stalled = async {
            until_idle(run, PATIENT_PROBES).await;
            run.journal().abandon_restart()
        };
        tokio::select! {
            biased;
            error = self.deliver() => error,
            Some(error) = stalled => error,
        }
    }

    pub(crate) fn deliver_blocking(self) -> JournalError {
        let Attempt { run, host } = self.attempt;
        if !run.journal().is_idle() && self.attempt.current_step().is_none() {
            host.runtime().block_on(run.cancelled.run_until_cancelled(until_idle(run, 1)));
        }
        self.release()
    }

    fn release(mut self) -> JournalError {
        let run = &self.attempt.run;
        run.journal().note_delivery();
        let is_refusal =
            matches!(self.error, JournalError::Suspended | JournalError::AttemptEnded(_));
        if is_refusal && run.journal().note_refusal(self.attempt) {
            let task = run.message.task_id;
            announce(Severity::Warning, format_args!("task {task}: {LOOP_WARNING}"));
            run.handler_waker.wake();
        }
        // The original moves on, since its address identifies a step's failure; see `StepError`.
        let copy = self.error.clone();
        std::mem::replace(&mut self.error, copy)
    }
}

impl Drop for Held<'_> {
    /// A timeout that takes the place of a step's failure must not be acted on: a replay would see
    /// the failure. Being dropped for the error of another branch is no such case.
    fn drop(&mut self) {
        let journal = self.attempt.run.journal();
        let Some((name, is_delayed)) = self.step else { return };
        journal.ledger().deliver_step(name);
        if journal.deliveries() == self.deliveries && is_delayed {
            journal.note_dropped(name);
        }
    }
}

/// Delays the function of a spawned task's step after a failure. A handler that drops its `JoinSet`
/// at that failure then aborts the task before the step has had an effect.
pub(crate) async fn give_way(failed_at: Instant) {
    if has_threads() && failed_at.elapsed() < ABORT_GRACE {
        tokio::time::sleep_until(failed_at + ABORT_GRACE).await;
    }
    // Also long afterwards: a task that was aborted in the middle of a poll ends only at an await.
    // Twice, since on one thread the failed task may need a turn before the handler's.
    tokio::task::yield_now().await;
    tokio::task::yield_now().await;
}

fn has_threads() -> bool {
    Handle::try_current().is_ok_and(|it| it.runtime_flavor() != RuntimeFlavor::CurrentThread)
}

/// Waits until no step is running, or returns false once nothing has polled them for so many probes.
/// Steps that another task holds always get [`PATIENT_PROBES`], since the caller need not be what
/// keeps it busy.
async fn until_idle(run: &RunningAttempt, probes: u32) -> bool {
    let (journal, mut earlier, mut unanswered) = (run.journal(), None, 0);
    loop {
        let idle = journal.became_idle.notified();
        if journal.is_idle() {
            return true;
        }
        if tokio::time::timeout(PROBE_INTERVAL, idle).await.is_err() {
            let probe = journal.probe_steps();
            run.handler_waker.wake();
            match probe.zip(earlier) {
                Some((now, then)) if now.has_same_polls(then) => {
                    unanswered += u32::from(now.has_had_turn_since(then));
                    if unanswered >= if now.is_of_own_task() { probes } else { PATIENT_PROBES } {
                        return false;
                    }
                    if unanswered == WARNING_PROBES {
                        tracing::warn!(
                            task = run.message.task_id,
                            "an error or a restart waits for a step that is not being polled"
                        );
                    }
                }
                _ => (earlier, unanswered) = (probe, 0),
            }
        }
    }
}

/// Holds a step on a stopping worker until the running ones have ended, or lets it run if they
/// cannot end before it does.
///
/// Example: a loop saves each page of a `buffered` stream of fetch steps. Nothing polls the stream
/// during the loop's body, so the `save` steps run, while the stream's next fetch is held. The bodies
/// of several such loops run together, in waves.
pub(crate) async fn hold_for_stop(run: &RunningAttempt) {
    let held = HeldStep(run.journal());
    run.cancelled.run_until_cancelled(until_idle_or_unpolled(run)).await;
    std::mem::forget(held);
}

/// Unlike [`until_idle`], it does not ask who holds the steps, since a mistake drops none.
async fn until_idle_or_unpolled(run: &RunningAttempt) {
    let (journal, mut earlier) = (run.journal(), None);
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    loop {
        let (idle, wave) = (journal.became_idle.notified(), journal.wave_began.notified());
        if journal.is_idle() {
            return;
        }
        tokio::select! {
            biased;
            () = idle => {}
            () = wave => {
                if journal.joins_wave(&waker) {
                    return;
                }
            }
            () = tokio::time::sleep(STOP_PROBE_INTERVAL) => {
                let polls = journal.wake_steps();
                if polls.is_some() && polls == earlier {
                    return journal.open_wave(&waker);
                }
                earlier = polls;
            }
        }
    }
}
