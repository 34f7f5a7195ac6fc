//! What an attempt reports about its own course: the order of its records, where it failed, and
//! which failures its handler has not acted on (WP-80 to WP-84).

use std::collections::HashMap;

use prost::Message as _;

use crate::failure_info::{Coding, StepError};
use crate::journal::error::JournalError;
use crate::proto;

/// A server keeps no more.
const SIBLING_BYTES_MAX: usize = 8 * 1024;

#[derive(Default)]
pub(crate) struct Ledger {
    /// Steps, compensations and waits that have begun.
    pub(crate) calls: u32,
    pub(crate) records: u32,
    pub(crate) record_bytes: u64,
    receipts: u32,
    /// A step's outcome or a compensation has its receipt.
    has_progress: bool,
    /// Steps that have begun and that no record has named.
    siblings: Vec<String>,
    /// Failed steps that the handler has not received yet.
    withheld: Vec<String>,
    /// Failures that the handler has received since the last call began.
    unhandled_steps: Vec<String>,
    unhandled_waits: Vec<String>,
    undecodable_signal: String,
    /// The first step whose failure counts against the task.
    failed_step: Option<String>,
    /// The first step whose failure counts against its own tries.
    failed_try: Option<String>,
    /// Set while every failure of the attempt was a try of a step with its own policy.
    pub(crate) step_retry: Option<proto::StepRetry>,
    error_types: HashMap<String, String>,
    /// The errors of failed steps, oldest first.
    step_errors: Vec<(String, StepError, Option<proto::FailureInfo>)>,
}

impl Ledger {
    /// The handler has gone on after the failures that it received, so a redrive keeps them.
    pub(crate) fn note_handled(&mut self) {
        self.unhandled_steps.clear();
        self.unhandled_waits.clear();
    }

    /// A step's function is about to run. Returns the number of receipts so far.
    pub(crate) fn begin_step(&mut self, step: &str) -> u32 {
        self.siblings.push(step.to_owned());
        self.receipts
    }

    /// Removes a step, and as many others as its record can name.
    fn take_siblings(&mut self, step: &str) -> Vec<String> {
        self.siblings.retain(|name| name != step);
        let mut bytes = 0;
        let fits = |name: &&String| {
            bytes += name.len() + 1;
            bytes <= SIBLING_BYTES_MAX
        };
        let count = self.siblings.iter().take_while(fits).count();
        self.siblings.drain(..count).collect()
    }

    /// Counts a record that is about to be sent, and fills in its order (WP-81).
    pub(crate) fn add_record(&mut self, record: &mut proto::StepRecord, receipts_before: u32) {
        record.overlaps = self.records - receipts_before;
        record.withheld = u32::try_from(self.withheld.len()).unwrap_or(u32::MAX);
        record.siblings = self.take_siblings(&record.name);
        self.records += 1;
        let bytes = record.output.len()
            + record.failure.as_ref().map_or(0, String::len)
            + record.compensation.as_ref().map_or(0, proto::TaskSpec::encoded_len);
        self.record_bytes += bytes as u64;
        if record.failure.is_some() && !record.will_retry {
            self.withhold(&record.name, &record.error_type);
        }
    }

    pub(crate) fn confirm(&mut self, record: &proto::StepRecord) {
        self.receipts += 1;
        self.has_progress |= !record.will_retry;
    }

    pub(crate) fn withhold(&mut self, step: &str, error_type: &str) {
        self.withheld.push(step.to_owned());
        self.error_types.insert(step.to_owned(), error_type.to_owned());
    }

    pub(crate) fn deliver_step(&mut self, step: &str) {
        if let Some(index) = self.withheld.iter().position(|name| name == step) {
            self.unhandled_steps.push(self.withheld.remove(index));
        }
    }

    pub(crate) fn deliver_wait(&mut self, wait: &str) {
        self.unhandled_waits.push(wait.to_owned());
    }

    pub(crate) fn error_type(&self, step: &str) -> Option<&String> {
        self.error_types.get(step)
    }

    /// Makes the error of a failed step, and keeps its code and details.
    pub(crate) fn step_error(
        &mut self,
        step: &str,
        message: String,
        failure: Option<proto::FailureInfo>,
    ) -> JournalError {
        self.step_errors.push((step.to_owned(), StepError::of(&message), failure));
        JournalError::StepFailed(message)
    }

    pub(crate) fn step_failure(&self, step: &str) -> Option<proto::FailureInfo> {
        self.step_errors.iter().find(|(name, ..)| name == step)?.2.clone()
    }

    /// The code and details to report for an error.
    pub(crate) fn failure_of(&self, coding: &Coding) -> Option<proto::FailureInfo> {
        let Coding::OfStep(error, _) = coding else { return coding.given() };
        coding.applied_to(self.recorded_failure(error).unwrap_or_default())
    }

    fn recorded_failure(&self, wanted: &StepError) -> Option<proto::FailureInfo> {
        let mut alike =
            self.step_errors.iter().rev().filter(|(_, error, _)| error.message == wanted.message);
        if let Some((.., failure)) = alike.clone().find(|(_, error, _)| error == wanted) {
            return failure.clone();
        }
        // A clone that several steps may have returned gets no code, rather than a wrong one.
        let (.., failure) = alike.next()?;
        failure.clone().filter(|_| alike.all(|(.., other)| other == failure))
    }

    pub(crate) fn note_undecodable_signal(&mut self, wait: &str) {
        if self.undecodable_signal.is_empty() {
            wait.clone_into(&mut self.undecodable_signal);
        }
    }

    /// A step has failed the attempt; `retry` is set if that counts against the step only.
    pub(crate) fn note_failed_step(&mut self, step: &str, retry: Option<proto::StepRetry>) {
        if retry.is_none() {
            self.failed_step.get_or_insert_with(|| step.to_owned());
            self.step_retry = None;
        } else if self.failed_step.is_none() && self.failed_try.is_none() {
            (self.failed_try, self.step_retry) = (Some(step.to_owned()), retry);
        }
    }

    /// Where the attempt would fail now, inside this step or none (WP-82).
    fn place(&self, inside: Option<&str>) -> String {
        match self.failed_step.as_deref().or(inside).or(self.failed_try.as_deref()) {
            Some(step) => format!("step:{step}"),
            None if self.calls > 0 => format!("call:{}", self.calls),
            None => String::new(),
        }
    }

    /// Whether a retryable failure now would end a task that is in its last attempt (WP-83).
    pub(crate) fn is_last(&self, last: &proto::LastAttempt, inside: Option<&str>) -> bool {
        let is_renewed = last.renewable && self.has_progress && self.place(inside) != last.place;
        !is_renewed && (inside.is_some() || self.step_retry.is_none())
    }

    /// The fields of a Fail that only the journal knows. The names take at most `room` bytes.
    pub(crate) fn describe_failure(&self, is_permanent: bool, mut room: usize) -> proto::Fail {
        if !is_permanent {
            let (place, step_retry) = (self.place(None), self.step_retry);
            return proto::Fail { place, step_retry, ..Default::default() };
        }
        let mut fits = |name: &&String| {
            room = room.saturating_sub(name.len() + 3);
            room > 0
        };
        let steps = self.unhandled_steps.iter().chain(&self.withheld);
        proto::Fail {
            unhandled_steps: steps.take_while(&mut fits).cloned().collect(),
            unhandled_waits: self.unhandled_waits.iter().take_while(&mut fits).cloned().collect(),
            undecodable_signal: self.undecodable_signal.clone(),
            ..Default::default()
        }
    }
}
