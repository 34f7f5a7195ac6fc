//! One run of a step's function, from its start until the receipt for its record.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::time::Instant;

use futures_util::FutureExt;
use prost::Message as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use crate::attempt::outcome::clean_message;
use crate::attempt::{Attempt, CURRENT_STEP, CurrentStep, Returned};
use crate::failure_info::{Coding, FAILURE_INFO_SINCE};
use crate::handler_error::{Ending, HandlerError, text_of};
use crate::journal::error::JournalError;
use crate::journal::{NewStep, WORKFLOWS_SINCE};
use crate::payload::{self, Encoded};
use crate::proto;
use crate::steps::delivery::give_way;
use crate::steps::options::Step;
use crate::transport::convert::write_retry;

pub(crate) struct StepRun<'a> {
    attempt: &'a Attempt,
    step: &'a Step,
    begun: NewStep,
    began_at: Instant,
    /// The token that the step's timeout cancels, and the task that does so.
    timer: Option<(CancellationToken, AbortHandle)>,
    /// It waits for the handler's answer to a failure, and its function has not been called.
    is_giving_way: bool,
    has_ended: bool,
}

impl<'a> StepRun<'a> {
    pub(crate) fn new(attempt: &'a Attempt, step: &'a Step, begun: NewStep) -> Self {
        let began_at = Instant::now();
        Self { attempt, step, begun, began_at, timer: None, is_giving_way: false, has_ended: false }
    }

    fn start(&mut self) {
        if self.begun.follows_failure_at.is_some() {
            self.attempt.run.journal().ledger().note_handled();
        }
        // A task of its own, since the function may block its thread.
        self.timer = self.step.timeout.map(|limit| {
            let token = self.attempt.run.cancelled.child_token();
            let timed_out = token.clone();
            let task = self.attempt.host.runtime().spawn(async move {
                tokio::time::sleep(limit).await;
                timed_out.cancel();
            });
            (token, task.abort_handle())
        });
    }

    pub(crate) async fn call<T, Fut>(
        mut self,
        function: impl FnOnce() -> Fut,
    ) -> Result<T, JournalError>
    where
        T: Serialize + DeserializeOwned + 'static,
        Fut: Future<Output = Result<T, HandlerError>>,
    {
        if let Some(failed_at) = self.begun.follows_failure_at {
            self.is_giving_way = true;
            self.tracked(give_way(failed_at)).await;
            (self.is_giving_way, self.began_at) = (false, Instant::now());
        }
        self.start();
        let result = self
            .tracked(async {
                if let Some(returned) = self.attempt.host.replace_step(&self.step.name) {
                    if returned.is_err() {
                        tokio::task::yield_now().await; // Concurrent steps begin, as during I/O.
                    }
                    return self.finish(returned).await;
                }
                let work =
                    AssertUnwindSafe(async { function().await }).catch_unwind().map(unpanicked);
                #[cfg(feature = "otel")]
                let work = crate::steps::spans::step(self.attempt, &self.step.name, work);
                let returned = self.encode(CURRENT_STEP.scope(self.current(), work).await);
                self.finish(returned).await
            })
            .await;
        self.has_ended = true;
        result
    }

    pub(crate) fn call_blocking<T: Serialize + DeserializeOwned + 'static>(
        mut self,
        function: impl FnOnce() -> Result<T, HandlerError>,
    ) -> Result<T, JournalError> {
        let _pace = self.step.timeout.and_then(|limit| self.attempt.host.pace_clock(limit));
        self.start();
        let work = || unpanicked(catch_unwind(AssertUnwindSafe(function)));
        #[cfg(feature = "otel")]
        let work = || crate::steps::spans::step_blocking(self.attempt, &self.step.name, work);
        let replaced = self.attempt.host.replace_step(&self.step.name);
        let returned =
            replaced.unwrap_or_else(|| self.encode(CURRENT_STEP.sync_scope(self.current(), work)));
        self.has_ended = true;
        self.attempt.host.runtime().block_on(self.finish(returned))
    }

    /// Records what needs no function.
    pub(crate) async fn record_only(
        mut self,
        record: Result<proto::StepRecord, JournalError>,
    ) -> Result<(), JournalError> {
        let result = self
            .tracked(async {
                let record = record?;
                self.check_size("subtask", record.encoded_len())?;
                self.record(record).await
            })
            .await;
        self.has_ended = true;
        result
    }

    /// Lets an error that waits for this step see that the step is being polled.
    async fn tracked<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            self.attempt.run.journal().note_poll(&self.step.name, context.waker());
            let polled = work.as_mut().poll(context);
            if polled.is_pending() {
                self.attempt.run.journal().note_pending(&self.step.name);
            }
            polled
        })
        .await
    }

    /// Number of this try; 0 without a retry policy.
    fn tries(&self) -> u32 {
        self.step.retry.map_or(0, |_| self.begun.failed_tries.saturating_add(1))
    }

    fn is_last_try(&self) -> Option<bool> {
        self.step.retry.map(|policy| self.tries() >= policy.max_attempts)
    }

    fn current(&self) -> CurrentStep {
        CurrentStep {
            serial: self.attempt.run.serial,
            name: self.step.name.clone(),
            stop: self.timer.as_ref().map(|(stop, _)| stop.clone()),
            is_last_try: self.is_last_try(),
        }
    }

    fn encode<T: Serialize + 'static>(&self, result: Result<T, HandlerError>) -> Returned {
        result.map(|value| payload::encode_step_result(self.attempt.host.codec(), &value))
    }

    async fn finish<T: DeserializeOwned + 'static>(
        &self,
        returned: Returned,
    ) -> Result<T, JournalError> {
        let Encoded { payload, content_type } = match returned {
            Ok(Ok(encoded)) => encoded,
            Ok(Err(error)) => return Err(self.refuse(&format!("result not encodable: {error}"))),
            Err(error) => return Err(self.fail(error.0).await),
        };
        self.check_size("result", payload.len())?;
        let decoded = payload::decode(self.attempt.host.codec(), &payload, &content_type);
        let value = decoded.map_err(|error| {
            let name = &self.step.name;
            let message = format!("the result of {name:?} is not decodable: {error}");
            self.attempt.run.journal().fail_step(name, Ending::permanent(message), None)
        })?;
        let output = payload.into();
        self.record(proto::StepRecord { output, content_type, ..Default::default() }).await?;
        Ok(value)
    }

    /// WP-53, WP-84
    async fn fail(&self, ending: Ending) -> JournalError {
        let (run, name) = (&self.attempt.run, &self.step.name);
        // An error after the attempt was told to stop is no try.
        let is_try =
            matches!(ending, Ending::Retryable { .. } | Ending::Stopped) && run.stop().is_none();
        let ending = if is_try { self.naming_timeout(ending) } else { ending };
        let will_retry = match self.is_last_try() {
            _ if matches!(ending, Ending::Permanent(..)) => false,
            Some(is_last) if is_try => !is_last,
            _ => return run.journal().fail_step(name, ending, None),
        };
        let message = Some(ending.message()).filter(|text| !text.is_empty()).unwrap_or("failed");
        let message = clean_message(message).into_owned();
        // An older server would not return the type on replay.
        let has_types = self.attempt.host.limits().version >= WORKFLOWS_SINCE;
        let is_kept = self.attempt.host.limits().version >= FAILURE_INFO_SINCE;
        let failure = run.journal().ledger().failure_of(ending.coding());
        let record = proto::StepRecord {
            failure: Some(message.clone()),
            error_type: if has_types { ending.error_type().to_owned() } else { String::new() },
            // WP-93: the record may reach an upgraded server. An empty one still causes the warning.
            failure_info: failure
                .map(|it| if is_kept { it } else { proto::FailureInfo::default() }),
            will_retry,
            ..Default::default()
        };
        let error = if will_retry {
            let retry =
                proto::StepRetry { policy: self.step.retry.map(write_retry), tries: self.tries() };
            run.journal().fail_step(name, ending, Some(retry))
        } else {
            let failure = record.failure_info.clone().filter(|_| is_kept);
            run.journal().ledger().step_error(name, message, failure)
        };
        self.record(record).await.err().unwrap_or(error)
    }

    fn naming_timeout(&self, ending: Ending) -> Ending {
        let has_timed_out = self.timer.as_ref().is_some_and(|(stop, _)| stop.is_cancelled());
        let Some(limit) = self.step.timeout.filter(|_| has_timed_out) else { return ending };
        let text = format!("step {:?} exceeded its step timeout of {limit:?}", self.step.name);
        match ending {
            Ending::Retryable { message, retry_after, error_type, coding } => Ending::Retryable {
                message: format!("{text}: {message}"),
                retry_after,
                error_type,
                coding,
            },
            _ => HandlerError::retryable(text).0,
        }
    }

    async fn record(&self, record: proto::StepRecord) -> Result<(), JournalError> {
        let run = &self.attempt.run;
        let record = proto::StepRecord {
            lease: run.lease(),
            name: self.step.name.clone(),
            tries: self.tries(),
            duration_s: record
                .compensation
                .is_none()
                .then(|| self.began_at.elapsed().as_secs_f64()),
            ..record
        };
        let is_outcome = !record.will_retry;
        run.journal().send(self.attempt, &self.begun, record);
        run.cancelled.run_until_cancelled(self.begun.durable.cancelled()).await;
        // WP-52: after an abort, a receipt does not mean that the record was taken.
        if run.stop().is_some() {
            return Err(run.journal().decide(Ending::Stopped));
        }
        if is_outcome {
            run.journal().with_entries(|entries| entries.changes.note_recorded(&self.step.name));
        }
        Ok(())
    }

    fn check_size(&self, what: &str, size: usize) -> Result<(), JournalError> {
        let limit = self.attempt.host.limits().max_bytes;
        if size > limit {
            return Err(self.refuse(&format!("{what} too large ({size} > {limit})")));
        }
        Ok(())
    }

    fn refuse(&self, problem: &str) -> JournalError {
        let message = format!("step {:?}: {problem}", self.step.name);
        self.attempt.run.journal().fail_step(&self.step.name, Ending::permanent(message), None)
    }
}

impl Drop for StepRun<'_> {
    fn drop(&mut self) {
        let run = &self.attempt.run;
        if let Some((_, task)) = &self.timer {
            task.abort();
        }
        // A step that gave way has had no effect, so the handler may go on without it.
        let is_withdrawn = self.is_giving_way && run.journal().withdraw_step(&self.step.name);
        if !(self.has_ended || is_withdrawn) {
            run.journal().note_dropped(&self.step.name);
        }
        run.journal().end_step(&self.step.name);
        run.handler_waker.wake();
    }
}

fn unpanicked<T>(result: std::thread::Result<Result<T, HandlerError>>) -> Result<T, HandlerError> {
    result.map_err(|thrown| {
        let message = format!("panic: {}", text_of(thrown.as_ref()));
        HandlerError(Ending::Retryable {
            message,
            retry_after: None,
            error_type: "panic",
            coding: Coding::None,
        })
    })?
}
