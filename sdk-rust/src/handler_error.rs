//! The error that a handler returns, and its conversion from and to other errors.

use std::any::{Any, type_name};
use std::cell::RefCell;
use std::error::Error as StdError;
use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::errors::Error;
use crate::failure_info::{Coding, FailureInfo, Part};
use crate::payload::Encoded;
use crate::proto;

/// How a handler ends its attempt without a value.
///
/// `?` converts into a retryable failure: any `Send + Sync` error, `anyhow::Error`,
/// `Box<dyn Error + Send + Sync>`, `String` and `&str`. An error that wraps a `HandlerError` or a
/// recorded [`JournalError`](crate::JournalError) keeps its meaning, as long as it displays the
/// wrapped error or gives it as its source. `?` also converts this error into `anyhow::Error`.
pub struct HandlerError(pub(crate) Ending);

#[derive(Clone)]
pub(crate) enum Ending {
    Retryable {
        message: String,
        retry_after: Option<Duration>,
        error_type: &'static str,
        coding: Coding,
    },
    Permanent(String, Coding),
    Cancel(String),
    Reject(String),
    Snooze(String, Duration),
    /// The handler ended because it was told to stop.
    Stopped,
    Suspended(proto::Suspend),
    Restarted(Encoded),
}

/// The error type of a failure that was made by a function of [`HandlerError`].
const OWN_TYPE: &str = "cronoq::HandlerError";

impl HandlerError {
    /// The attempt failed; another may succeed.
    pub fn retryable(message: impl Into<String>) -> Self {
        Self(Ending::Retryable {
            message: message.into(),
            retry_after: None,
            error_type: OWN_TYPE,
            coding: Coding::None,
        })
    }

    /// The same, with a wait before the next attempt that replaces the backoff.
    pub fn retry_after(wait: Duration, message: impl Into<String>) -> Self {
        Self(Ending::Retryable {
            message: message.into(),
            retry_after: Some(wait),
            error_type: OWN_TYPE,
            coding: Coding::None,
        })
    }

    /// Puts the task off without using an attempt, as after an HTTP 429. The handler runs again after
    /// the delay, or after 24 hours if that is sooner.
    ///
    /// After 1000 snoozes in a row, the next counts as a failed attempt. A server before protocol
    /// version 8 counts each, and the task's message says so.
    pub fn snooze(delay: Duration, reason: impl Into<String>) -> Self {
        Self(Ending::Snooze(reason.into(), delay))
    }

    /// The task failed permanently; no further attempt.
    pub fn permanent(message: impl Into<String>) -> Self {
        Self(Ending::permanent(message.into()))
    }

    /// Names the kind of a permanent or retryable failure for programs, such as `out_of_stock`. The
    /// code is kept if this failure ends the task or the step. A cancel drops it, and says so.
    #[must_use]
    pub fn with_code(mut self, code: impl AsRef<str>) -> Self {
        self.0.change_failure(Part::Code, |info| {
            info.set_code(code.as_ref());
            Ok(())
        });
        self
    }

    /// Adds a value for programs to such a failure, as JSON whatever the worker's codec. If it
    /// cannot be encoded or takes more than 4096 bytes, it is dropped and the message says so.
    #[must_use]
    pub fn with_details(mut self, details: impl Serialize) -> Self {
        self.0.change_failure(Part::Details, |info| info.set_details(&details));
        self
    }

    /// The handler cancels its task; the reason becomes the task's message.
    pub fn cancel(reason: impl Into<String>) -> Self {
        Self(Ending::Cancel(reason.into()))
    }

    /// The handler returns the attempt without running it, for another worker.
    pub fn reject(reason: impl Into<String>) -> Self {
        Self(Ending::Reject(reason.into()))
    }

    /// The handler ends because it was told to stop; see
    /// [`Attempt::cancelled`](crate::Attempt::cancelled).
    #[must_use]
    pub fn stopped() -> Self {
        Self(Ending::Stopped)
    }

    /// For interceptors: true if the attempt ended to wait or to restart, which is no failure.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.0.is_suspension()
    }
}

impl Ending {
    pub(crate) const fn permanent(message: String) -> Self {
        Self::Permanent(message, Coding::None)
    }

    pub(crate) const fn coding(&self) -> &Coding {
        match self {
            Self::Retryable { coding, .. } | Self::Permanent(_, coding) => coding,
            _ => &Coding::None,
        }
    }

    fn change_failure(
        &mut self,
        part: Part,
        change: impl FnOnce(&mut FailureInfo) -> Result<(), String>,
    ) {
        const DROPPED: &str = "\nits code and details were dropped: a cancel has none";
        if let Self::Cancel(reason) = self
            && !reason.ends_with(DROPPED)
        {
            reason.push_str(DROPPED);
        }
        if let Self::Retryable { message, coding, .. } | Self::Permanent(message, coding) = self
            && let Err(problem) = coding.change(part, change)
        {
            message.push_str("\nits details were dropped: ");
            message.push_str(&problem);
        }
    }

    pub(crate) fn message(&self) -> &str {
        match self {
            Self::Retryable { message, .. }
            | Self::Permanent(message, _)
            | Self::Cancel(message)
            | Self::Snooze(message, _)
            | Self::Reject(message) => message,
            Self::Stopped => "stopped",
            Self::Suspended(_) => "suspended",
            Self::Restarted(_) => "restarted",
        }
    }

    pub(crate) fn error_type(&self) -> &str {
        let Self::Retryable { error_type, .. } = self else { return OWN_TYPE };
        // Generic parameters can be long, and only the outer type says what went wrong.
        error_type.split('<').next().unwrap_or(error_type)
    }

    pub(crate) const fn is_suspension(&self) -> bool {
        matches!(self, Self::Suspended(_) | Self::Restarted(_))
    }

    pub(crate) const fn uses_no_attempt(&self) -> bool {
        matches!(self, Self::Snooze(..) | Self::Reject(_))
    }

    fn with_message(mut self, text: String) -> Self {
        if let Self::Retryable { message, .. }
        | Self::Permanent(message, _)
        | Self::Cancel(message)
        | Self::Snooze(message, _)
        | Self::Reject(message) = &mut self
        {
            *message = text;
        }
        self
    }
}

thread_local! {
    /// The endings inside the error that is being converted, outermost first.
    ///
    /// A boxed `anyhow::Error` cannot be downcast to its content, and a `HandlerError` can be no
    /// source, since `From` for all errors rules out `impl Error`. But every wrapper displays what
    /// it holds, so our errors report themselves here when they are displayed.
    static WRAPPED: RefCell<Option<Vec<Ending>>> = const { RefCell::new(None) };
}

/// Ends a conversion, even if an error's `Display` panics.
struct RestoreWrapped(Option<Vec<Ending>>);

impl Drop for RestoreWrapped {
    fn drop(&mut self) {
        WRAPPED.set(self.0.take());
    }
}

/// Called from `Display`. Returns false unless an error is being converted.
pub(crate) fn report_wrapped(ending: impl FnOnce() -> Ending) -> bool {
    let report = |found: &RefCell<Option<Vec<Ending>>>| {
        found.borrow_mut().as_mut().map(|found| found.push(ending())).is_some()
    };
    WRAPPED.try_with(report).unwrap_or(false)
}

/// Ends the walk of a circular chain. Addresses cannot, since a wrapper may share its source's.
const SOURCES_MAX: usize = 10_000;

/// Joins the messages of an error and its sources.
fn describe(error: &(dyn StdError + 'static)) -> String {
    let mut message = error.to_string();
    // The message of our own errors is already complete.
    let cause = if error.is::<Error>() { None } else { error.source() };
    for inner in std::iter::successors(cause, |&inner| inner.source()).take(SOURCES_MAX) {
        let text = inner.to_string();
        // Many errors already include their cause.
        if !message.ends_with(&text) {
            message.push_str(": ");
            message.push_str(&text);
        }
    }
    message
}

impl<E: Into<Box<dyn StdError + Send + Sync>>> From<E> for HandlerError {
    fn from(error: E) -> Self {
        let error = error.into();
        let _restore = RestoreWrapped(WRAPPED.replace(Some(Vec::new())));
        let message = describe(error.as_ref());
        match WRAPPED.take().into_iter().flatten().next() {
            Some(ending) => Self(ending.with_message(message)),
            None => Self(Ending::Retryable {
                message,
                retry_after: None,
                error_type: type_name::<E>(),
                coding: Coding::None,
            }),
        }
    }
}

impl From<HandlerError> for anyhow::Error {
    fn from(error: HandlerError) -> Self {
        Self::msg(error)
    }
}

impl fmt::Debug for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if report_wrapped(|| self.0.clone()) {
            return f.write_str(self.0.message());
        }
        match &self.0 {
            Ending::Retryable { message, .. } => write!(f, "retryable: {message}"),
            Ending::Permanent(message, _) => write!(f, "permanent: {message}"),
            Ending::Cancel(reason) => write!(f, "cancel: {reason}"),
            Ending::Reject(reason) => write!(f, "reject: {reason}"),
            Ending::Snooze(reason, _) => write!(f, "snooze: {reason}"),
            other => f.write_str(other.message()),
        }
    }
}

/// The message of a panic.
pub(crate) fn text_of(thrown: &(dyn Any + Send)) -> &str {
    let borrowed = thrown.downcast_ref::<&'static str>().copied();
    borrowed.or_else(|| thrown.downcast_ref::<String>().map(String::as_str)).unwrap_or("no text")
}

#[cfg(test)]
mod tests {
    use std::error::Error;
    use std::fmt;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::{Ending, HandlerError};

    /// Is its own source, and counts how often that is asked for.
    #[derive(Debug, Default)]
    struct Circular(AtomicUsize);

    impl fmt::Display for Circular {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            HandlerError::permanent("declined").fmt(f)
        }
    }

    impl Error for Circular {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            assert!(self.0.fetch_add(1, Ordering::Relaxed) < 100_000, "the walk does not end");
            Some(self)
        }
    }

    /// Following it to its end would block a thread of the runtime for good.
    #[test]
    fn a_circular_error_keeps_its_meaning() {
        let error = HandlerError::from(Circular::default());
        assert!(matches!(error.0, Ending::Permanent(message, _) if message == "declined"));
    }

    /// A cancelled task has no failure that could hold them.
    #[test]
    fn a_cancel_says_once_that_its_code_and_details_are_dropped() {
        let error = HandlerError::cancel("no").with_code("gone").with_details(1);
        assert_eq!(error.0.message(), "no\nits code and details were dropped: a cancel has none");
    }
}
