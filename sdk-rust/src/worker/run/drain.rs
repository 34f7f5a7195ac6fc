//! Graceful shutdown of a worker: drain, cancel what is left, and report.
//!
//! Rules WP-40 … WP-46 of docs/internals/worker-protocol.md. A stop goes through its phases in
//! order; a second one can only shorten the current phase.

use std::time::Duration;

use super::{Command, Phase, WorkerRun};
use crate::attempt::outcome::Outcome;
use crate::attempt::running::Stop;
use crate::clock::Moment;
use crate::outage::{Severity, announce};
use crate::worker::connection::ConnectionEvent;

/// What a handler that was told to stop gets before its attempt is reported anyway.
const STOP_GRACE: Duration = Duration::from_secs(1);
/// How long the server gets to end a stream that this side has half-closed.
const STREAM_END: Duration = Duration::from_secs(2);
const FEED_RECEIPT: Duration = Duration::from_secs(2);

impl WorkerRun {
    pub(super) fn on_command(&mut self, command: Command) {
        match command {
            Command::Stop(drain) => {
                let now = self.now();
                let ends_at = now.saturating_add(drain);
                let has_failed = self.state.borrow().failure.is_some();
                if drain < self.phase_left(now) && !self.session.is_settled() {
                    self.connection.end_wait(); // RR-23
                }
                if self.phase == Phase::Running {
                    self.session.drain(); // WP-40
                    self.slots.give_back_all();
                    self.phase = Phase::Draining(if has_failed { now } else { ends_at });
                }
                self.shorten(ends_at);
            }
            Command::Abandon => {
                self.session.stop_attempts(Stop::Stopped);
                self.connection.abandon();
                self.unclosed = None;
                self.phase = Phase::Over;
            }
        }
    }

    /// A second, shorter stop draws the end of the drain nearer.
    pub(super) fn shorten(&mut self, ends_at: Moment) {
        self.phase = match self.phase {
            Phase::Draining(until) => Phase::Draining(until.min(ends_at)),
            Phase::Cancelling(until) => Phase::Cancelling(until.min(ends_at)),
            Phase::Settling(until) => Phase::Settling(until.min(ends_at)),
            Phase::Flushing(until) => Phase::Flushing(until.min(ends_at)),
            other => other,
        };
    }

    /// RR-23: the time into which the delays between connections must fit.
    pub(super) fn phase_left(&self, now: Moment) -> Duration {
        match self.phase {
            Phase::Running => Duration::MAX,
            Phase::Draining(until) | Phase::Cancelling(until) | Phase::Settling(until) => {
                until.saturating_sub(now)
            }
            _ => Duration::ZERO,
        }
    }

    /// Goes from phase to phase as far as it can.
    pub(super) fn advance_stop(&mut self) {
        while self.phase != Phase::Running {
            let now = self.now();
            // An outcome is in the channel before its slot is free, so this order misses none.
            let is_idle = self.slots.are_free() && self.ends.is_empty();
            let next = match self.phase {
                Phase::Draining(until) if is_idle => Phase::Settling(until.max(now + STOP_GRACE)),
                Phase::Draining(until) if until <= now => {
                    let stopped = self.session.stop_attempts(Stop::Stopped);
                    self.told_to_stop(stopped);
                    Phase::Cancelling(now + STOP_GRACE)
                }
                Phase::Cancelling(until) if is_idle || until <= now => {
                    self.report_rest();
                    Phase::Settling(now + STOP_GRACE)
                }
                Phase::Settling(until)
                    if self.session.is_settled() || self.connection.is_over() || until <= now =>
                {
                    Phase::Flushing(now + FEED_RECEIPT)
                }
                Phase::Flushing(until)
                    if self.session.shared.feeds().is_settled()
                        || !self.session.is_registered
                        || until <= now =>
                {
                    Phase::Registering(now + STOP_GRACE)
                }
                Phase::Registering(until)
                    if self.session.is_registered
                        || !self.connection.is_active()
                        || until <= now =>
                {
                    self.close()
                }
                Phase::Closing(until) if until <= now => {
                    let was_registered = self.session.is_registered;
                    self.note_end(
                        &self.connection.endpoint(),
                        was_registered,
                        "the worker was stopped",
                    );
                    self.note_break();
                    self.connection.abandon();
                    Phase::Over
                }
                _ => return,
            };
            self.phase = next;
        }
    }

    /// WP-42: what does not end is reported without its handler, which is dropped where it waits.
    fn report_rest(&mut self) {
        let rest = self.session.open_attempts();
        if !rest.is_empty() {
            let tasks: Vec<u64> = rest.iter().map(|run| run.message.task_id).collect();
            announce(Severity::Warning, format_args!("handlers do not end: tasks {tasks:?}"));
            let ended = rest.into_iter().map(|run| (run, Outcome::LeftRunning));
            self.session.report(ended.collect(), self.now());
        }
        self.leftovers.add(self.slots.abort());
    }

    /// WP-43, WP-44
    fn close(&mut self) -> Phase {
        let tasks = self.session.unconfirmed_tasks();
        if !tasks.is_empty() {
            let text = "stopped before the server confirmed";
            announce(Severity::Warning, format_args!("{text} tasks {tasks:?}"));
        }
        if !self.connection.is_open() {
            if self.connection.is_active() {
                self.note_break();
            }
            self.connection.abandon();
            return Phase::Over; // RR-23
        }
        self.session.half_closed();
        self.connection.half_close();
        Phase::Closing(self.now() + STREAM_END)
    }

    /// WP-46: leases may follow a Register whose answer is lost.
    pub(super) fn note_break(&mut self) {
        if !self.session.is_registered && self.connection.has_dialed() && self.unclosed.is_none() {
            self.unclosed.clone_from(&self.target);
        }
    }

    /// WP-46: closes a session whose stream broke, if there is one.
    pub(super) async fn say_goodbye(&mut self) {
        let Some((endpoint, may_send_token)) = self.unclosed.take() else { return };
        if self.session.wants_goodbye() {
            self.connection.open(endpoint, may_send_token, self.session.goodbye(self.now()));
            self.connection.half_close();
            let end = async {
                while matches!(self.connection.next().await, ConnectionEvent::Message(_)) {}
            };
            let _ = tokio::time::timeout(STREAM_END, end).await; // Otherwise its leases expire.
            self.connection.abandon();
        }
    }
}
