//! Sends one batched request, and sends again what its answer leaves open.

use std::sync::Arc;

use tokio::time::Instant;

use super::{Batch, Flight, MAY_EXIST, PoolBatcher, Unsettled};
use crate::client::submit_member::{Member, Stage};
use crate::errors::{Error, ErrorReason, Result};
use crate::proto;
use crate::proto::submit_outcome::Outcome as SubmitOutcome;
use crate::transport::calls::{Delays, may_repeat};
use crate::transport::connection::status_error;
use crate::transport::convert::{is_sequenced, missing};
use crate::transport::versions::refused_version;

/// Tasks in the first request after a refusal in a sequence; it doubles while all are admitted.
/// Resending all of them each time would take quadratic time at a full pool.
const RESEND_WINDOW: usize = 32;

impl PoolBatcher {
    /// Makes a request until none of its members is left.
    pub(super) async fn send(self: &Arc<Self>, flight: &mut Flight) {
        let unsettled = &mut flight.unsettled;
        let mut delays = Delays::new(&self.caller.options);
        let mut window = RESEND_WINDOW;
        loop {
            let Unsettled { alone, batch, later } = unsettled;
            if self.state().is_old
                && later.is_empty()
                && !batch.entries.iter().any(|(_, task)| is_sequenced(task))
            {
                batch.entries.drain(..).for_each(|(member, task)| self.park(member, task));
                return;
            }
            let needs_pause = self.try_send(batch).await;
            alone.extend(batch.entries.extract_if(.., |(member, _)| member.goes_alone));
            if alone.front().is_some_and(|(member, _)| member.met_full_pool()) {
                if !flight.is_sequenced && !flight.is_set_aside {
                    // It may wait long for room, so it gives up its place in the lane.
                    flight.is_set_aside = true;
                    let mut state = self.state();
                    state.plain.set_aside += 1;
                    self.schedule(&state);
                }
                Box::pin(self.send_with_bypass(unsettled, flight.is_sequenced)).await;
            } else {
                self.send_alone(alone).await;
            }
            let Unsettled { batch, later, .. } = unsettled;
            if batch.entries.is_empty() && later.is_empty() {
                return;
            }
            if !later.is_empty() || (batch.has_sequenced() && !needs_pause) {
                window = if batch.entries.is_empty() { window * 2 } else { RESEND_WINDOW };
                batch.entries.append(later);
                *later = batch.entries.split_off(window.min(batch.entries.len()));
            }
            if needs_pause {
                let last_error = self.state().last_error.clone();
                tokio::time::sleep(delays.next(last_error.as_ref())).await;
            }
        }
    }

    /// Sends once and leaves in the batch what has to be sent again. True if that must wait.
    pub(super) async fn try_send(self: &Arc<Self>, batch: &mut Batch) -> bool {
        if let Err(error) = batch.locate_gaps(&self.caller).await {
            self.state().record(&error);
            for (member, _) in batch.entries.extract_if(.., |(one, _)| one.fails_with(&error)) {
                member.settle(Err(error.clone()));
            }
            if batch.entries.iter().any(|(member, _)| member.needs_lookup()) {
                return true;
            }
        }
        let now = Instant::now();
        batch.entries = std::mem::take(&mut batch.entries)
            .into_iter()
            .filter_map(|(member, task)| Some((member.about_to_send(now)?, task)))
            .collect();
        let Some(last) = batch.entries.iter().map(|(member, _)| member.ends_at).max() else {
            return false;
        };
        let tasks = batch.entries.iter().map(|(_, task)| task).collect();
        let left = last.saturating_duration_since(Instant::now());
        let kind_defaults = batch.entries.iter().map(|(member, _)| member.kind_defaults).collect();
        let answer = self.caller.submit_many(tasks, kind_defaults, left).await;
        if parts_tasks(&answer) {
            batch.find_order(&self.caller).await;
        }
        let entries = std::mem::take(&mut batch.entries);
        let mut state = self.state();
        match answer {
            Ok(answer) => {
                state.last_error = None;
                drop(state);
                self.take(entries, answer.outcomes, &mut batch.entries)
            }
            Err(error) if error.is_unsupported() => {
                // A server that lacks a call without a version in its path is older than 7.
                let version = refused_version(&error).unwrap_or(7);
                let (newer, plain): (Vec<_>, Vec<_>) =
                    entries.into_iter().partition(|(_, task)| task.need().version >= version);
                state.is_old |= newer.is_empty();
                for (member, _) in newer {
                    member.settle(Err(error.clone()));
                }
                batch.entries = plain;
                false
            }
            Err(error) if is_too_large(&error) && entries.len() > 1 => {
                // The server's limit is below ours: only the tasks that exceed it shall fail.
                drop(state);
                for (member, task) in entries {
                    if member.is_ordered {
                        batch.entries.push((Member { goes_alone: true, ..member }, task));
                    } else {
                        self.park(member, task);
                    }
                }
                false
            }
            Err(error) => {
                state.record(&error);
                drop(state);
                batch.entries = fail(entries, &error);
                true
            }
        }
    }

    /// Gives each member its outcome, or adds it to `again`. True if sending those must wait.
    fn take(
        self: &Arc<Self>,
        entries: Vec<(Member, proto::TaskSpec)>,
        outcomes: Vec<proto::SubmitOutcome>,
        again: &mut Vec<(Member, proto::TaskSpec)>,
    ) -> bool {
        let (count, mut is_unavailable, mut is_full) = (entries.len(), false, false);
        let mut outcomes = outcomes.into_iter();
        for (index, (mut member, task)) in entries.into_iter().enumerate() {
            match outcomes.next().and_then(|outcome| outcome.outcome) {
                Some(SubmitOutcome::Response(admitted)) => {
                    member.settle(Ok((admitted.id, admitted.duplicate)));
                }
                Some(SubmitOutcome::Error(status)) => {
                    let error = status_error(&status, &format!("tasks[{index}]."));
                    if error.reason() == Some(ErrorReason::QueueFull) {
                        member.is_ordered |= error.details().contains_key("has_children");
                        if !member.is_ordered && error.details().contains_key("no_wait") {
                            member.settle(Err(error));
                            continue;
                        }
                        member.reached(Stage::Refused(member.explain(error)));
                        if member.is_ordered {
                            // The first waits for room, and then the others try again together.
                            again.push((Member { goes_alone: !is_full, ..member }, task));
                            is_full = true;
                        } else {
                            self.park(member, task);
                        }
                    } else if error.reason() == Some(ErrorReason::PredecessorRefused) {
                        member.will_resend();
                        again.push((Member { is_ordered: true, ..member }, task));
                    } else if may_repeat(&error, member.is_keyed) {
                        member.was_lost |= error.is_lost();
                        again.push((member, task));
                        self.state().record(&error);
                        is_unavailable = true;
                    } else {
                        member.settle(Err(error));
                    }
                }
                None => member.settle(Err(missing("an outcome"))),
            }
        }
        is_unavailable || (again.len() == count && !is_full)
    }
}

fn is_too_large(error: &Error) -> bool {
    matches!(error.reason(), Some(ErrorReason::TooLarge | ErrorReason::BatchTooLarge))
}

/// Whether tasks without a sequence go on alone after this answer.
fn parts_tasks(answer: &Result<proto::SubmitManyResponse>) -> bool {
    let is_full = |row: &proto::SubmitOutcome| match &row.outcome {
        Some(SubmitOutcome::Error(status)) => {
            status_error(status, "").reason() == Some(ErrorReason::QueueFull)
        }
        _ => false,
    };
    match answer {
        Ok(answer) => answer.outcomes.iter().any(is_full),
        Err(error) => is_too_large(error),
    }
}

/// Settles the members of a failed request, and returns those that are sent again.
fn fail(entries: Vec<(Member, proto::TaskSpec)>, error: &Error) -> Vec<(Member, proto::TaskSpec)> {
    let mut last = error.clone();
    if error.is_unavailable() {
        last = last.with_advice(MAY_EXIST);
    }
    let mut again = Vec::new();
    for (mut member, task) in entries {
        if !may_repeat(error, member.is_keyed) {
            member.settle(Err(last.clone()));
            continue;
        }
        member.was_lost |= error.is_lost();
        member.will_resend();
        again.push((member, task));
    }
    again
}
