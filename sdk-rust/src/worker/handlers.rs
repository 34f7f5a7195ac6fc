//! Calls a handler, and maps its result or error to an outcome.
//!
//! A handler is `async fn(Attempt, In) -> Result<Out, E>`, or the same without `async` for code that
//! blocks its thread. The payload is decoded into an `In`, what it returns is encoded.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::task::Poll;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::attempt::Attempt;
use crate::attempt::outcome::{Outcome, clean_message};
use crate::attempt::running::{RunningAttempt, Stop};
use crate::errors::{Error, ErrorKind, Result};
use crate::handler_error::{Ending, HandlerError, text_of};
use crate::journal::entries::Entries;
use crate::kinds::KindSpec;
use crate::payload::{self, Encoded};
use crate::proto;
use crate::worker::leftovers::IN_SLOT;

/// A handler's result: an encoded value, a value that cannot be encoded, or another end.
type Ended = Result<Result<Encoded>, HandlerError>;

/// Decodes an attempt's payload and returns what is left to do with it.
pub(crate) type Handler = Arc<dyn Fn(&Attempt) -> Result<BoxFuture<'static, Ended>> + Send + Sync>;

/// Makes a handler of an async function with types of its own.
pub(crate) fn typed<In, Out, E, F, Fut>(function: F) -> Handler
where
    In: DeserializeOwned + Send + 'static,
    Out: Serialize + Send + 'static,
    E: Into<HandlerError>,
    F: Fn(Attempt, In) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Out, E>> + Send + 'static,
{
    let function = Arc::new(function);
    Arc::new(move |attempt| {
        let input: In = attempt.decode()?;
        let (function, attempt) = (Arc::clone(&function), attempt.clone());
        Ok(Box::pin(async move {
            let Attempt { run, host } = attempt.clone();
            let handler = pin!(function(attempt, input).map(|ended| ended.map_err(Into::into)));
            let output = until_suspended(&run, handler).await?;
            Ok(payload::encode(host.codec(), &output))
        }))
    })
}

/// Threads for blocking handlers. A runtime that is dropped waits for its blocking tasks, so on the
/// program's own a handler that ignores its stop would keep the process from ending.
static BLOCKING_POOL: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
    // The workers' slots bound the threads.
    Builder::new_current_thread()
        .thread_name("cronoq-handler")
        .max_blocking_threads(1 << 20)
        .thread_stack_size(BLOCKING_STACK_BYTES)
        .build()
});
/// As much as a main thread usually has, since the program cannot configure these threads.
const BLOCKING_STACK_BYTES: usize = 8 * 1024 * 1024;

/// Makes a handler of a function that blocks; it runs on a thread for such work.
pub(crate) fn typed_blocking<In, Out, E, F>(function: F) -> Handler
where
    In: DeserializeOwned + Send + 'static,
    Out: Serialize + Send + 'static,
    E: Into<HandlerError> + Send + 'static,
    F: Fn(Attempt, In) -> Result<Out, E> + Send + Sync + 'static,
{
    let function = Arc::new(function);
    typed(move |attempt: Attempt, input: In| {
        let function = Arc::clone(&function);
        async move {
            attempt.run.is_blocking.store(true, Ordering::Relaxed);
            let (runtime, span) = (Handle::current(), tracing::Span::current());
            #[cfg(feature = "otel")]
            let context = opentelemetry::Context::current();
            let in_slot = IN_SLOT.try_with(Arc::clone);
            let running = BLOCKING_POOL.as_ref()?.spawn_blocking(move || {
                let _entered = runtime.enter();
                let _default = span.with_subscriber(|(_, it)| tracing::dispatcher::set_default(it));
                let _span = span.entered();
                #[cfg(feature = "otel")]
                let _attached = context.attach();
                #[cfg(feature = "log-layer")]
                let function = |attempt: Attempt, input| {
                    crate::feeds::log_layer::CURRENT
                        .sync_scope(attempt.clone(), || function(attempt, input))
                };
                let ended = function(attempt, input);
                drop(in_slot);
                ended
            });
            match running.await {
                Ok(ended) => ended.map_err(Into::into),
                Err(error) => match error.try_into_panic() {
                    Ok(thrown) => std::panic::resume_unwind(thrown),
                    Err(error) => Err(HandlerError::from(error)),
                },
            }
        }
    })
}

/// The rest of the interceptor chain, ending in the handler; see [`Interceptor`].
pub struct Next(Box<dyn FnOnce() -> BoxFuture<'static, Result<(), HandlerError>> + Send>);

impl Next {
    /// Runs the next interceptor, or the handler.
    pub async fn run(self) -> Result<(), HandlerError> {
        (self.0)().await
    }
}

/// Called around every handler: for traces, metrics, checks. What it returns is how the attempt
/// ends; `Ok` without having run the rest is an error of its own.
///
/// A blocking handler cannot be dropped. If an interceptor stops waiting for one, it runs on outside
/// the worker's slots, with a warning. Use the task's `timeout`, which cancels it and keeps its slot.
///
/// A closure `|attempt, next| async move { next.run().await }` is one.
pub trait Interceptor: Send + Sync + 'static {
    /// Wraps the rest of the chain, which `next` runs.
    fn around(&self, attempt: Attempt, next: Next) -> BoxFuture<'static, Result<(), HandlerError>>;
}

impl<F, Fut> Interceptor for F
where
    F: Fn(Attempt, Next) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    fn around(&self, attempt: Attempt, next: Next) -> BoxFuture<'static, Result<(), HandlerError>> {
        Box::pin(self(attempt, next))
    }
}

/// The handlers of a worker, by kind.
#[derive(Clone, Default)]
pub(crate) struct Handlers {
    by_kind: BTreeMap<String, Handler>,
    fallback: Option<Handler>,
    /// Of those handlers that are typed.
    pub(crate) definitions: Vec<KindSpec>,
    /// The names of the declared schedules.
    pub(crate) schedules: Vec<String>,
    /// Their definitions, for the server to restore.
    pub(crate) schedule_declarations: Vec<crate::proto::RecurringRequest>,
}

impl Handlers {
    pub(crate) fn add(&mut self, kind: String, handler: Handler) -> Result<()> {
        if self.by_kind.contains_key(&kind) {
            let text = format!("kind {kind:?} has a handler already");
            return Err(Error::new(ErrorKind::InvalidOption, text));
        }
        self.by_kind.insert(kind, handler);
        Ok(())
    }

    pub(crate) fn add_default(&mut self, handler: Handler) -> Result<()> {
        if self.fallback.is_some() {
            let text = "there is a default handler already";
            return Err(Error::new(ErrorKind::InvalidOption, text));
        }
        self.fallback = Some(handler);
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_kind.is_empty() && self.fallback.is_none()
    }

    pub(crate) fn find(&self, kind: &str) -> Option<&Handler> {
        self.by_kind.get(kind).or(self.fallback.as_ref())
    }

    /// What the server may send; none means any (WP-01).
    pub(crate) fn kinds(&self) -> Vec<String> {
        if self.fallback.is_some() { Vec::new() } else { self.by_kind.keys().cloned().collect() }
    }
}

/// Runs a handler to its end, whatever that is, and says what it means (WP-17).
pub(crate) async fn execute(
    handler: Handler,
    attempt: Attempt,
    interceptors: Arc<[Arc<dyn Interceptor>]>,
) -> Outcome {
    let run = &attempt.run;
    if run.message.journal > 0 {
        // WP-50
        match run.cancelled.run_until_cancelled(attempt.host.fetch_journal(run)).await {
            Some(Ok(entries)) => run.load_journal(entries),
            Some(Err(error)) => {
                tracing::warn!(task = attempt.task_id(), %error, "cannot fetch a journal");
                return Outcome::nacked(format!("cannot fetch the journal: {error}"));
            }
            None => return Outcome::nacked("stopped before it began"),
        }
    }
    let mut outcome = call(&handler, &attempt, &interceptors).await;
    if let Some(journal) = run.used_journal() {
        journal.close(&attempt).await;
        let verdict =
            journal.verdict(matches!(outcome, Outcome::Completed(_)), outcome.snooze().is_some());
        outcome = verdict.map_or(outcome, |verdict| meaning_of(run, Err(verdict)));
        if let Outcome::Failed { is_permanent, retry_after, details, .. } = &mut outcome
            && (*is_permanent || run.stop().is_none())
        {
            let room = attempt.host.limits().max_bytes;
            let proto::Fail { failure, snooze, .. } = *details.take().unwrap_or_default();
            let mut described = journal.ledger().describe_failure(*is_permanent, room);
            // WP-17: the next attempt repeats all failed steps, and none may come early.
            let version = attempt.host.limits().version;
            let (delay, is_retried) = (journal.delay(version), !*is_permanent && snooze.is_none());
            described.keeps_backoff =
                is_retried && retry_after.is_some() && journal.keeps_backoff(version);
            if is_retried && delay > retry_after.unwrap_or_default() {
                described.keeps_backoff |= retry_after.is_none();
                *retry_after = Some(delay);
            }
            *details = Some(Box::new(proto::Fail { failure, snooze, ..described }));
        }
        journal.with_entries(Entries::end_replay);
    }
    attempt.log_failure(&outcome);
    outcome
}

async fn call(
    handler: &Handler,
    attempt: &Attempt,
    interceptors: &[Arc<dyn Interceptor>],
) -> Outcome {
    let run = &attempt.run;
    let called = async move {
        match handler(attempt) {
            Ok(work) if interceptors.is_empty() => Ok(work.await),
            Ok(work) => Ok(intercepted(work, attempt, interceptors).await),
            Err(unreadable) => Err(unreadable),
        }
    };
    #[cfg(feature = "log-layer")]
    let called = attempt.capture_logs(called);
    match AssertUnwindSafe(called).catch_unwind().await {
        Ok(Ok(ended)) => meaning_of(run, ended),
        Ok(Err(outage)) if outage.is_unavailable() => Outcome::retryable(outage.message()),
        Ok(Err(unreadable)) => Outcome::permanent(unreadable.message()), // WP-14
        Err(thrown) => {
            let text = format!("panic: {}", text_of(thrown.as_ref()));
            let task = run.message.task_id;
            tracing::error!(task, why = &*clean_message(&text), "handler panicked");
            if run.stop() == Some(Stop::Stopped) {
                return Outcome::Interrupted; // It may have unwrapped its cancellation.
            }
            after_stop(run, Outcome::retryable(text))
        }
    }
}

async fn intercepted(
    work: BoxFuture<'static, Ended>,
    attempt: &Attempt,
    interceptors: &[Arc<dyn Interceptor>],
) -> Ended {
    let made: Arc<Mutex<Option<Result<Encoded>>>> = Arc::default();
    let place = Arc::clone(&made);
    let mut next = Next(Box::new(move || {
        Box::pin(async move {
            let value = work.await?;
            *place.lock().unwrap_or_else(PoisonError::into_inner) = Some(value);
            Ok(())
        })
    }));
    for interceptor in interceptors.iter().rev() {
        let (interceptor, attempt, inner) = (Arc::clone(interceptor), attempt.clone(), next);
        next = Next(Box::new(move || interceptor.around(attempt, inner)));
    }
    let ended = next.run().await;
    if IN_SLOT.try_with(|in_slot| Arc::strong_count(in_slot) > 1).unwrap_or(false) {
        attempt.run.outlives_interceptor.store(true, Ordering::Relaxed);
    }
    ended?;
    let made = made.lock().unwrap_or_else(PoisonError::into_inner).take();
    made.ok_or_else(|| HandlerError::retryable("an interceptor did not run the handler"))
}

fn meaning_of(run: &RunningAttempt, ended: Ended) -> Outcome {
    let error = match ended {
        Ok(Ok(encoded)) => return Outcome::Completed(encoded),
        Ok(Err(error)) => return Outcome::permanent(format!("output not encodable: {error}")), // WP-18
        Err(error) => error,
    };
    let coding = error.0.coding();
    let failure =
        run.used_journal().map_or_else(|| coding.given(), |it| it.ledger().failure_of(coding));
    let details =
        failure.is_some().then(|| Box::new(proto::Fail { failure, ..Default::default() }));
    let outcome = match error.0 {
        // Libraries report a cancellation by errors of their own.
        Ending::Stopped | Ending::Retryable { .. } if run.stop() == Some(Stop::Stopped) => {
            Outcome::Interrupted
        }
        Ending::Retryable { message, retry_after, .. } => {
            Outcome::Failed { message, is_permanent: false, retry_after, details }
        }
        Ending::Permanent(message, _) => {
            Outcome::Failed { message, is_permanent: true, retry_after: None, details }
        }
        Ending::Suspended(open) => Outcome::Suspended(open),
        Ending::Restarted(payload) => Outcome::Restarted(payload),
        Ending::Cancel(reason) => Outcome::Cancelled { reason },
        Ending::Reject(reason) => Outcome::nacked(reason),
        Ending::Snooze(reason, delay) => Outcome::snoozed(&reason, delay),
        Ending::Stopped => {
            let text = run.stop().map_or("the handler stopped by itself", Stop::text);
            Outcome::retryable(text)
        }
    };
    after_stop(run, outcome)
}

/// Makes any failure retryable if the lease had expired (WP-24).
fn after_stop(run: &RunningAttempt, outcome: Outcome) -> Outcome {
    match run.stop() {
        Some(Stop::Expired) => Outcome::retryable(Stop::Expired.text()),
        _ => outcome,
    }
}

/// Polls a handler until it returns or the attempt is suspended; the caller then drops it.
async fn until_suspended<T>(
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
    let has_snoozed = matches!(ended, Err(HandlerError(Ending::Snooze(..))));
    run.used_journal()
        .and_then(|journal| journal.verdict(ended.is_ok(), has_snoozed))
        .map_or(ended, Err)
}
