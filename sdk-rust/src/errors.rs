//! The SDK's error type, with its kinds and reasons.
//!
//! ```text
//! ErrorKind              gRPC status             reasons
//! InvalidRequest         INVALID_ARGUMENT        InvalidField FieldConflict TooLarge Cycle …
//! Unauthenticated        UNAUTHENTICATED         Unauthenticated
//! PermissionDenied       PERMISSION_DENIED       RoleNotAllowed PoolNotAllowed …
//! NotFound               NOT_FOUND               TaskUnknown PoolUnknown ScheduleUnknown …
//! Conflict               FAILED_PRECONDITION     KeyInUse NotTerminal ReservationConflict …
//! Exhausted              RESOURCE_EXHAUSTED      QueueFull RateLimited TooManyRequests …
//! Unavailable            UNAVAILABLE             NotLeader Stopping StoreUnavailable …
//! Deadline               DEADLINE_EXCEEDED       WaitTimeout
//! WatchLost              DATA_LOSS               WatchTooSlow CursorUnknown
//! Unsupported            UNIMPLEMENTED           Unsupported
//! Internal               INTERNAL, all others    IdsExhausted Internal
//! TaskFailed             of `result`: the task ended without success
//! OutputUnavailable      of `result`: the output is no longer kept
//! Payload                bytes and value do not match
//! GaveUp                 a worker got a non-retryable error
//! Closed                 the client or worker is closed
//! InvalidOption          an option or endpoint cannot be used
//! ```

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use tonic::Code;

use crate::enums::TaskStatus;
use crate::failure_info::FailureInfo;

/// What every fallible call of this crate returns.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The family of an [`Error`]: what a caller can do about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The request can never succeed as it is.
    InvalidRequest,
    /// The server does not accept the credential.
    Unauthenticated,
    /// The credential does not allow this.
    PermissionDenied,
    /// There is no such thing.
    NotFound,
    /// The present state does not allow this.
    Conflict,
    /// A limit is reached; the same call may pass later.
    Exhausted,
    /// No server could answer; whether the call took effect may be unknown.
    Unavailable,
    /// The call did not finish in time; whether it took effect may be unknown.
    Deadline,
    /// The watch cannot continue without a gap.
    WatchLost,
    /// The server does not know this call.
    Unsupported,
    /// The server failed.
    Internal,
    /// The task ended without success; see [`Error::task_failure`].
    TaskFailed,
    /// The task succeeded but its output is no longer kept.
    OutputUnavailable,
    /// The bytes and the wanted value do not match.
    Payload,
    /// The worker got a non-retryable error.
    GaveUp,
    /// The client or worker is closed.
    Closed,
    /// An option is out of its range, or an endpoint cannot be used.
    InvalidOption,
}

macro_rules! reasons {
    ($($name:ident, $word:literal, $kind:ident, $text:literal, $doc:literal;)*) => {
        /// Why a server refused, the same in every SDK.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ErrorReason {
            $(#[doc = $doc] $name,)*
        }

        impl ErrorReason {
            /// All reasons that this version knows.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The wire name, such as `queue_full`.
            #[must_use]
            pub const fn word(self) -> &'static str {
                match self { $(Self::$name => $word,)* }
            }

            /// The family of errors that this reason comes with.
            #[must_use]
            pub const fn kind(self) -> ErrorKind {
                match self { $(Self::$name => ErrorKind::$kind,)* }
            }

            /// The default message, if the server gives none.
            pub(crate) const fn text(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

include!("gen/reasons.rs");

impl ErrorReason {
    /// The reason that a server named, `None` for one that this version does not know.
    #[must_use]
    pub fn from_wire(word: &str) -> Option<Self> {
        let word = word.to_ascii_lowercase();
        let word = word.strip_prefix("error_reason_").unwrap_or(&word);
        Self::ALL.iter().copied().find(|reason| reason.word() == word)
    }

    /// With these the server has done nothing, whatever the call was.
    pub(crate) const fn means_not_executed(self) -> bool {
        matches!(self, Self::NotLeader | Self::Stopping)
    }
}

impl fmt::Display for ErrorReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

/// How a task ended that did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskFailure {
    /// The task.
    pub task_id: u64,
    /// Its terminal status.
    pub status: TaskStatus,
    /// Why, in the words of its worker or server.
    pub message: String,
    /// The task that superseded it.
    pub superseded_by: Option<u64>,
    /// The code and details of its failure, if the handler gave any.
    pub failure: Option<FailureInfo>,
}

/// A call that failed. Cheap to clone: callers that shared a request share its error.
#[derive(Clone)]
pub struct Error(Arc<Inner>);

#[derive(Clone)]
struct Inner {
    kind: ErrorKind,
    reason: Option<ErrorReason>,
    message: String,
    details: BTreeMap<String, String>,
    executed: Option<bool>,
    failure: Option<TaskFailure>,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self(Arc::new(Inner {
            kind,
            reason: None,
            message: message.into(),
            details: BTreeMap::new(),
            executed: None,
            failure: None,
            source: None,
        }))
    }

    /// An error of a reason: its kind follows, unless the gRPC status says another.
    pub(crate) fn of(reason: ErrorReason, message: impl Into<String>) -> Self {
        Self::new(reason.kind(), message).with_reason(Some(reason))
    }

    /// The error for a gRPC status.
    pub(crate) fn from_code(code: Code, reason: Option<ErrorReason>, message: &str) -> Self {
        let kind = reason.map_or_else(|| kind_of(code), ErrorReason::kind);
        let text = match (message, reason) {
            ("", Some(reason)) => reason.text().to_owned(),
            ("", None) => code_name(code).to_ascii_lowercase(),
            (text, _) => text.to_owned(),
        };
        // A server's own refusals have a reason.
        let text = if code == Code::Unimplemented && reason.is_none() {
            format!("this server is too old for this call; upgrade it ({text})")
        } else {
            text
        };
        Self::new(kind, text).with_reason(reason)
    }

    pub(crate) fn task_failed(failure: TaskFailure) -> Self {
        let TaskFailure { task_id, status, message, .. } = &failure;
        let text = if message.is_empty() {
            format!("task {task_id} {status}")
        } else {
            format!("task {task_id} {status}: {message}")
        };
        Self::new(ErrorKind::TaskFailed, text).changed(|inner| inner.failure = Some(failure))
    }

    /// A refusal before sending that names the field, as the server's do.
    pub(crate) fn invalid_field(field: &str, problem: &str) -> Self {
        Self::of(ErrorReason::InvalidField, format!("{field}: {problem}"))
            .with_details([("field".to_owned(), field.to_owned())].into())
            .never_executed()
    }

    /// Adds which task of a batch caused the error.
    pub(crate) fn at_index(self, index: usize) -> Self {
        self.changed(|inner| {
            inner.message = format!("tasks[{index}]: {}", inner.message);
            inner.details.insert("index".to_owned(), index.to_string());
        })
    }

    pub(crate) fn output_unavailable(task_id: u64) -> Self {
        let text = format!("the output of task {task_id} is no longer kept");
        Self::new(ErrorKind::OutputUnavailable, text)
    }

    pub(crate) fn closed() -> Self {
        Self::new(ErrorKind::Closed, "the client is closed")
    }

    fn changed(mut self, change: impl FnOnce(&mut Inner)) -> Self {
        change(Arc::make_mut(&mut self.0));
        self
    }

    pub(crate) fn with_reason(self, reason: Option<ErrorReason>) -> Self {
        self.changed(|inner| {
            inner.reason = reason;
            if reason.is_some_and(ErrorReason::means_not_executed) {
                inner.executed = Some(false);
            }
        })
    }

    pub(crate) fn with_advice(self, advice: &str) -> Self {
        self.changed(|inner| inner.message = format!("{}; {advice}", inner.message))
    }

    /// Explains why a server lacks a call that only sequences need.
    pub(crate) fn for_sequences(self) -> Self {
        if self.is_unsupported() && self.reason().is_none() {
            let text = "sequences need server 0.5 or newer";
            let was_lost = self.executed_detail() == Some("unknown");
            let error = Self::of(ErrorReason::Unsupported, text).never_executed().caused_by(self);
            return if was_lost { error.after_lost_try() } else { error };
        }
        self
    }

    /// Whether the call got no verdict, and so may have been executed.
    pub(crate) fn is_lost(&self) -> bool {
        (self.is_unavailable() || self.is_deadline())
            && self.executed().is_none()
            && self.executed_detail() != Some("false")
    }

    /// Adds to the refusal of a retry that an earlier try may have been executed.
    pub(crate) fn after_lost_try(self) -> Self {
        if self.is_lost() || self.executed_detail() == Some("unknown") {
            return self;
        }
        self.with_advice("an earlier try may have been executed").changed(|inner| {
            inner.executed = None;
            inner.details.insert("executed".to_owned(), "unknown".to_owned());
        })
    }

    fn executed_detail(&self) -> Option<&str> {
        self.details().get("executed").map(String::as_str)
    }

    /// Says that the server may have done it, whatever the reason suggests.
    pub(crate) fn maybe_executed(self) -> Self {
        self.changed(|inner| inner.executed = None)
    }

    pub(crate) fn with_details(self, details: BTreeMap<String, String>) -> Self {
        self.changed(|inner| inner.details = details)
    }

    /// Says that the server certainly did nothing.
    pub(crate) fn never_executed(self) -> Self {
        self.changed(|inner| inner.executed = Some(false))
    }

    pub(crate) fn caused_by(self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.changed(|inner| inner.source = Some(Arc::from(source.into())))
    }

    /// The family of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// The server's reason, if it gave one.
    #[must_use]
    pub fn reason(&self) -> Option<ErrorReason> {
        self.0.reason
    }

    /// The human-readable description.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// What the server added: field, limit, shard, endpoint, index and the like.
    #[must_use]
    pub fn details(&self) -> &BTreeMap<String, String> {
        &self.0.details
    }

    /// `Some(false)` when the server certainly did nothing, `None` when that is unknown.
    #[must_use]
    pub fn executed(&self) -> Option<bool> {
        self.0.executed
    }

    /// How the task ended, for [`ErrorKind::TaskFailed`].
    #[must_use]
    pub fn task_failure(&self) -> Option<&TaskFailure> {
        self.0.failure.as_ref()
    }

    /// True when the same call may succeed at another time or server.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.0.kind == ErrorKind::Unavailable
    }

    /// True if the call timed out.
    #[must_use]
    pub fn is_deadline(&self) -> bool {
        self.0.kind == ErrorKind::Deadline
    }

    pub(crate) fn is_unsupported(&self) -> bool {
        self.0.kind == ErrorKind::Unsupported
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Error")
            .field("kind", &self.0.kind)
            .field("reason", &self.0.reason)
            .field("message", &self.0.message)
            .field("details", &self.0.details)
            .field("executed", &self.0.executed)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.message)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.source.as_deref().map(|source| source as &(dyn StdError + 'static))
    }
}

/// The family of a status without a reason.
fn kind_of(code: Code) -> ErrorKind {
    match code {
        Code::InvalidArgument | Code::OutOfRange => ErrorKind::InvalidRequest,
        Code::Unauthenticated => ErrorKind::Unauthenticated,
        Code::PermissionDenied => ErrorKind::PermissionDenied,
        Code::NotFound => ErrorKind::NotFound,
        Code::FailedPrecondition | Code::AlreadyExists => ErrorKind::Conflict,
        Code::Aborted | Code::Cancelled | Code::Unavailable => ErrorKind::Unavailable,
        Code::ResourceExhausted => ErrorKind::Exhausted,
        Code::DeadlineExceeded => ErrorKind::Deadline,
        Code::DataLoss => ErrorKind::WatchLost,
        Code::Unimplemented => ErrorKind::Unsupported,
        Code::Ok | Code::Unknown | Code::Internal => ErrorKind::Internal,
    }
}

/// The name that gRPC gives a status code, such as `NOT_FOUND`.
pub(crate) fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_lacks_a_call_is_said_to_be_too_old() {
        let error = Error::from_code(Code::Unimplemented, None, "Method not found!");
        let expected = "this server is too old for this call; upgrade it (Method not found!)";
        assert_eq!((error.kind(), error.message()), (ErrorKind::Unsupported, expected));
    }

    /// Every reason of the contract has its variant, and the other way round.
    #[test]
    fn reasons_are_those_of_the_contract() {
        let mut wire: Vec<&str> = Vec::new();
        for number in 1.. {
            let Ok(reason) = crate::proto::ErrorReason::try_from(number) else { break };
            wire.push(reason.as_str_name());
        }
        assert_eq!(wire.len(), ErrorReason::ALL.len());
        for name in wire {
            assert!(ErrorReason::from_wire(name).is_some(), "{name}");
        }
    }

    /// A reason decides the kind; without one the status does.
    #[test]
    fn kind_follows_from_reason_or_status() {
        let known = Error::from_code(Code::NotFound, Some(ErrorReason::PoolUnknown), "");
        assert_eq!(known.kind(), ErrorKind::NotFound);
        assert_eq!(known.message(), "No such pool.");
        let denied = Error::from_code(Code::PermissionDenied, Some(ErrorReason::KeyInUse), "");
        assert_eq!(denied.kind(), ErrorKind::Conflict);
        assert_eq!(Error::from_code(Code::Aborted, None, "x").kind(), ErrorKind::Unavailable);
        assert!(ErrorReason::from_wire("a_reason_of_tomorrow").is_none());
    }

    /// A standby and a stopping server say that nothing was executed.
    #[test]
    fn refusals_by_standbys_executed_nothing() {
        let refused = Error::from_code(Code::Unavailable, Some(ErrorReason::NotLeader), "");
        assert_eq!(refused.executed(), Some(false));
        assert_eq!(Error::from_code(Code::Unavailable, None, "").executed(), None);
    }
}
