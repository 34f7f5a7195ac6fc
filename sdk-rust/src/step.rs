//! Steps: functions whose result is recorded, so that later attempts do not run them again.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};

use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use crate::attempt::Attempt;
use crate::delivery::Held;
use crate::handler_error::{Ending, HandlerError};
use crate::handlers::text_of;
use crate::journal::{Begun, INSIDE_STEP};
use crate::journal_error::JournalError;
use crate::outcome::clean_message;
use crate::{payload, proto};

impl Attempt {
    /// Returns the result recorded under a name. If there is none, runs the function, records its
    /// result and returns once that is durable. The result always goes through the worker's codec, so
    /// every attempt sees the same value.
    ///
    /// [`HandlerError::permanent`] is recorded too, and returned as [`JournalError::StepFailed`]. Any
    /// other error fails the attempt, even if the handler ignores it, and the next attempt runs the
    /// step again. Steps may be joined, but not nested. A stopping worker suspends the attempt instead
    /// of beginning a step.
    ///
    /// An error is returned only once no other step is running, so `try_join!` drops none. A step
    /// that is dropped otherwise, as by `select!` or `tokio::time::timeout`, fails the attempt.
    pub async fn step<T, Fut>(
        &self,
        name: impl AsRef<str>,
        function: impl FnOnce() -> Fut,
    ) -> Result<T, JournalError>
    where
        T: Serialize + DeserializeOwned + 'static,
        Fut: Future<Output = Result<T, HandlerError>>,
    {
        let name = name.as_ref();
        let (result, is_new) = match self.run.journal().begin_step(self, name) {
            Ok(Begun::Recorded(entry)) => (self.replay(entry), false),
            Ok(Begun::New { durable }) => {
                (RunningStep::new(self, name, durable).run(function).await, true)
            }
            Err(error) => (Err(error), false),
        };
        let held = match result {
            Ok(value) => return Ok(value),
            Err(error) => Held::new(self, error).of_step(name, is_new),
        };
        Err(held.deliver().await)
    }

    /// [`step`](Self::step) for handlers that block their thread.
    pub fn step_blocking<T: Serialize + DeserializeOwned + 'static>(
        &self,
        name: impl AsRef<str>,
        function: impl FnOnce() -> Result<T, HandlerError>,
    ) -> Result<T, JournalError> {
        let name = name.as_ref();
        let result = self.run.journal().begin_step(self, name).and_then(|begun| match begun {
            Begun::Recorded(entry) => self.replay(entry),
            Begun::New { durable } => RunningStep::new(self, name, durable).run_blocking(function),
        });
        result.map_err(|error| Held::new(self, error).deliver_blocking())
    }

    fn replay<T: DeserializeOwned + 'static>(
        &self,
        entry: proto::JournalEntry,
    ) -> Result<T, JournalError> {
        if entry.state() == proto::EntryState::Failed {
            return Err(JournalError::StepFailed(entry.message));
        }
        self.decode_entry(&entry)
    }
}

fn unpanicked<T>(result: std::thread::Result<Result<T, HandlerError>>) -> Result<T, HandlerError> {
    result.map_err(|thrown| format!("panic: {}", text_of(thrown.as_ref())))?
}

/// A step from its start until its receipt, or until its future is dropped.
struct RunningStep<'a> {
    attempt: &'a Attempt,
    name: &'a str,
    durable: CancellationToken,
    has_ended: bool,
}

impl<'a> RunningStep<'a> {
    fn new(attempt: &'a Attempt, name: &'a str, durable: CancellationToken) -> Self {
        Self { attempt, name, durable, has_ended: false }
    }

    async fn run<T, Fut>(mut self, function: impl FnOnce() -> Fut) -> Result<T, JournalError>
    where
        T: Serialize + DeserializeOwned + 'static,
        Fut: Future<Output = Result<T, HandlerError>>,
    {
        let (run, name) = (&self.attempt.run, self.name);
        // On the heap, so that a handler's future does not hold a copy for each wrapper.
        let mut work = Box::pin(async {
            let work = async {
                unpanicked(AssertUnwindSafe(async { function().await }).catch_unwind().await)
            };
            #[cfg(feature = "otel")]
            let work = crate::otel::step(self.attempt, name, work);
            let result = INSIDE_STEP.scope((run.serial, name.to_owned()), work).await;
            self.record(result).await
        });
        let result = poll_fn(move |context| {
            run.journal().note_poll(name, context.waker());
            work.as_mut().poll(context)
        })
        .await;
        self.has_ended = true;
        result
    }

    fn run_blocking<T: Serialize + DeserializeOwned + 'static>(
        mut self,
        function: impl FnOnce() -> Result<T, HandlerError>,
    ) -> Result<T, JournalError> {
        let Attempt { run, host } = self.attempt;
        let work = || unpanicked(catch_unwind(AssertUnwindSafe(function)));
        #[cfg(feature = "otel")]
        let work = || crate::otel::step_blocking(self.attempt, self.name, work);
        let result = INSIDE_STEP.sync_scope((run.serial, self.name.to_owned()), work);
        self.has_ended = true;
        host.runtime().block_on(self.record(result))
    }

    async fn record<T: Serialize + DeserializeOwned + 'static>(
        &self,
        result: Result<T, HandlerError>,
    ) -> Result<T, JournalError> {
        let Attempt { run, host } = self.attempt;
        let name = self.name.to_owned();
        let mut record = proto::StepRecord { lease: run.lease(), name, ..Default::default() };
        let result = match result {
            Ok(value) => {
                let entry = self.encode(&value)?;
                let decoded = self.attempt.decode_entry(&entry)?;
                (record.output, record.content_type) = (entry.content, entry.content_type);
                Ok(decoded)
            }
            Err(HandlerError(Ending::Permanent(message))) => {
                let message = clean_message(if message.is_empty() { "failed" } else { &message });
                Err(JournalError::StepFailed(record.failure.insert(message.into_owned()).clone()))
            }
            Err(other) => return Err(run.journal().decide(other.0)),
        };
        host.record(run, record);
        run.cancelled.run_until_cancelled(self.durable.cancelled()).await;
        // WP-52: after an abort, a receipt does not mean that the record was taken.
        if run.stop().is_some() { Err(run.journal().decide(Ending::Stopped)) } else { result }
    }

    fn encode<T: Serialize + 'static>(
        &self,
        value: &T,
    ) -> Result<proto::JournalEntry, JournalError> {
        let Attempt { run, host } = self.attempt;
        let limit = host.limits().max_bytes;
        let problem = match payload::encode(host.codec(), value) {
            Ok(encoded) if encoded.payload.len() <= limit => {
                return Ok(proto::JournalEntry {
                    name: self.name.to_owned(),
                    content: encoded.payload.into(),
                    content_type: encoded.content_type,
                    ..Default::default()
                });
            }
            Ok(encoded) => format!("too large ({} > {limit})", encoded.payload.len()),
            Err(error) => format!("not encodable: {error}"),
        };
        Err(run.journal().fail(format!("step {:?}: result {problem}", self.name)))
    }
}

impl Drop for RunningStep<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.attempt.run.journal().note_dropped(self.name);
        }
        self.attempt.run.journal().end_step(self.name);
        self.attempt.run.handler_waker.wake();
    }
}
