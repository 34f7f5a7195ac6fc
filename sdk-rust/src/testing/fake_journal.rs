//! A journal for handlers under test.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::attempt::Attempt;
use crate::attempt::outcome::Outcome;
use crate::enums::TaskStatus;
use crate::errors::Result;
use crate::handler_error::HandlerError;
use crate::payload::{Codec, Encoded, Payload};
use crate::proto::{self, EntryKind, EntryState, JournalEntry};
use crate::testing::fake_attempt::FakeAttempt;
use crate::testing::fake_host::play;
use crate::testing::handler_outcome::HandlerOutcome;
use crate::worker::handlers::{Handler, typed, typed_blocking};

/// The journal of a task under test. Each [`run`](Self::run) is one attempt and adds the steps that
/// it recorded; between runs, the test ends waits.
#[derive(Clone, Debug, Default)]
pub struct FakeJournal {
    /// A payload is encoded, by the codec of the run, into the content of its entry.
    entries: BTreeMap<(EntryKind, String), (JournalEntry, Payload)>,
}

/// Matches a wait of any kind.
const WAIT: EntryKind = EntryKind::Unspecified;

impl FakeJournal {
    /// Records the result of a step.
    pub fn step<T: Serialize + Send + Sync + 'static>(
        &mut self,
        name: &str,
        result: T,
    ) -> &mut Self {
        self.put(EntryKind::Step, name, EntryState::Done, Payload::new(result));
        self
    }

    /// Records that a step failed permanently.
    pub fn fail_step(&mut self, name: &str, message: &str) -> &mut Self {
        let entry = self.put(EntryKind::Step, name, EntryState::Failed, Payload::nothing());
        entry.message = message.into();
        self
    }

    /// Records that a step failed with the message, code and details of this error.
    pub fn fail_step_with(&mut self, name: &str, error: &HandlerError) -> &mut Self {
        let entry = self.put(EntryKind::Step, name, EntryState::Failed, Payload::nothing());
        (entry.message, entry.failure) = (error.0.message().into(), error.0.coding().given());
        self
    }

    /// Ends a subtask as failed, with the message, code and details of this error.
    pub fn fail_subtask_with(&mut self, name: &str, error: &HandlerError) -> &mut Self {
        let entry = self.put(WAIT, name, EntryState::Failed, Payload::nothing());
        (entry.message, entry.failure) = (error.0.message().into(), error.0.coding().given());
        entry.status = TaskStatus::Failed.number();
        self
    }

    /// Ends a wait with a signal's payload, a subtask's output, or `()` for a sleep.
    pub fn end_wait<T: Serialize + Send + Sync + 'static>(
        &mut self,
        name: &str,
        result: T,
    ) -> &mut Self {
        self.put(WAIT, name, EntryState::Done, Payload::new(result));
        self
    }

    /// Makes a wait the winner of a [`first`](Attempt::first), with a result as for
    /// [`end_wait`](Self::end_wait).
    pub fn win_first<T: Serialize + Send + Sync + 'static>(
        &mut self,
        first: &str,
        winner: &str,
        result: T,
    ) -> &mut Self {
        let entry = self.put(WAIT, first, EntryState::Done, Payload::new(result));
        (entry.first, entry.name) = (first.to_owned(), winner.to_owned());
        self
    }

    /// Lets a receive time out.
    pub fn time_out(&mut self, name: &str) -> &mut Self {
        self.put(WAIT, name, EntryState::TimedOut, Payload::nothing());
        self
    }

    /// Ends a subtask without success.
    pub fn fail_subtask(&mut self, name: &str, status: TaskStatus, message: &str) -> &mut Self {
        let entry = self.put(WAIT, name, EntryState::Failed, Payload::nothing());
        (entry.status, entry.message) = (status.number(), message.into());
        self
    }

    /// [`run_handler`](super::run_handler) with this journal.
    pub async fn run<In, Out, E, F, Fut>(
        &mut self,
        handler: F,
        fake: FakeAttempt,
    ) -> Result<HandlerOutcome>
    where
        In: DeserializeOwned + Send + 'static,
        Out: Serialize + Send + 'static,
        E: Into<HandlerError>,
        F: Fn(Attempt, In) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Out, E>> + Send + 'static,
    {
        run(typed(handler), fake, self).await
    }

    /// [`run_handler_blocking`](super::run_handler_blocking) with this journal.
    pub async fn run_blocking<In, Out, E, F>(
        &mut self,
        handler: F,
        fake: FakeAttempt,
    ) -> Result<HandlerOutcome>
    where
        In: DeserializeOwned + Send + 'static,
        Out: Serialize + Send + 'static,
        E: Into<HandlerError> + Send + 'static,
        F: Fn(Attempt, In) -> Result<Out, E> + Send + Sync + 'static,
    {
        run(typed_blocking(handler), fake, self).await
    }

    fn put(
        &mut self,
        kind: EntryKind,
        name: &str,
        state: EntryState,
        value: Payload,
    ) -> &mut JournalEntry {
        let slot = self.entries.entry((kind, name.to_owned())).or_default();
        let (name, kind, state) = (name.to_owned(), kind.into(), state.into());
        *slot = (JournalEntry { name, kind, state, ..Default::default() }, value);
        &mut slot.0
    }

    pub(super) fn add(&mut self, record: proto::StepRecord) {
        let entry = entry_of(record);
        self.entries.insert((entry.kind(), entry.name.clone()), (entry, Payload::nothing()));
    }

    pub(super) fn restart(&mut self, payload: Encoded) {
        self.entries.clear();
        let entry = self.put(EntryKind::Restart, "", EntryState::Done, Payload::nothing());
        (entry.content, entry.content_type) = (payload.payload.into(), payload.content_type);
    }

    pub(super) fn encoded(&self, codec: &dyn Codec) -> Result<Vec<JournalEntry>> {
        let encode = |(mut entry, value): (JournalEntry, Payload)| {
            if let Some(made) = value.encode(codec)? {
                (entry.content, entry.content_type) = (made.payload.into(), made.content_type);
            }
            Ok(entry)
        };
        self.entries.values().cloned().map(encode).collect()
    }
}

/// The entry that a server makes of a record.
pub(super) fn entry_of(record: proto::StepRecord) -> JournalEntry {
    let (kind, state) = match record.failure {
        _ if record.compensation.is_some() => (EntryKind::Compensation, EntryState::Open),
        _ if record.will_retry => (EntryKind::Step, EntryState::Open),
        Some(_) => (EntryKind::Step, EntryState::Failed),
        None => (EntryKind::Step, EntryState::Done),
    };
    JournalEntry {
        name: record.name,
        kind: kind.into(),
        state: state.into(),
        content: record.output,
        content_type: record.content_type,
        message: record.failure.unwrap_or_default(),
        error_type: record.error_type,
        failure: record.failure_info,
        tries: record.tries,
        before: record.before,
        ..Default::default()
    }
}

async fn run(
    handler: Handler,
    fake: FakeAttempt,
    journal: &mut FakeJournal,
) -> Result<HandlerOutcome> {
    let entries = journal.encoded(fake.codec.as_ref())?;
    let lease = proto::Lease { journal: (!entries.is_empty()).into(), ..fake.lease()? };
    let codec = Arc::clone(&fake.codec);
    let (outcome, written) = play(handler, fake, lease, entries, None).await;
    for record in &written.records {
        journal.add(record.clone());
    }
    if let Outcome::Restarted(payload) = &outcome {
        journal.restart(payload.clone());
    }
    Ok(HandlerOutcome::new(outcome, codec, written))
}
