//! The error of steps and waits.

use std::error::Error as StdError;
use std::fmt;

use crate::errors::TaskFailure;
use crate::failure_info::{Coding, StepError};
use crate::handler_error::{Ending, report_wrapped};

/// Why a step or wait has no value.
///
/// The first three are recorded results, which a handler may handle; passed on with `?` they fail the
/// task permanently, with their code and details.
///
/// After the others the attempt's end is decided, whatever the handler does.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JournalError {
    /// The step's function returned [`HandlerError::permanent`](crate::HandlerError::permanent), or
    /// its last try failed, with this message. [`step_error_type`](crate::Attempt::step_error_type)
    /// names the error's type, and [`step_failure`](crate::Attempt::step_failure) gives its code and
    /// details.
    StepFailed(String),
    /// The signal of this name did not come in time.
    ReceiveTimeout(String),
    /// The subtask did not succeed.
    SubtaskFailed(TaskFailure),
    /// The server is too old for this call, or its store keeps no journals.
    Unsupported,
    /// The attempt has failed or was told to stop, for this reason.
    AttemptEnded(String),
    /// The task goes on in a later attempt. Only blocking code and spawned tasks see this: the future
    /// of an async handler is dropped instead.
    Suspended,
}

impl JournalError {
    fn coding(&self) -> Coding {
        match self {
            Self::StepFailed(message) => Coding::OfStep(Box::new(StepError::of(message)), None),
            Self::SubtaskFailed(TaskFailure { failure: Some(info), .. }) => {
                Coding::Given(Box::new(info.clone()))
            }
            _ => Coding::None,
        }
    }

    /// True for a recorded result, which no retry can change.
    pub(crate) const fn is_recorded(&self) -> bool {
        matches!(self, Self::StepFailed(_) | Self::ReceiveTimeout(_) | Self::SubtaskFailed(_))
    }
}

impl fmt::Display for JournalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_recorded() {
            report_wrapped(|| Ending::Permanent(String::new(), self.coding()));
        }
        match self {
            Self::StepFailed(message) | Self::AttemptEnded(message) => f.write_str(message),
            Self::ReceiveTimeout(signal) => write!(f, "the wait for signal {signal:?} timed out"),
            Self::SubtaskFailed(TaskFailure { task_id, status, message, .. }) => {
                let colon = if message.is_empty() { "" } else { ": " };
                write!(f, "subtask {task_id} {status}{colon}{message}")
            }
            Self::Unsupported => f.write_str("unsupported by this server or its store"),
            Self::Suspended => f.write_str("the attempt is suspended"),
        }
    }
}

impl StdError for JournalError {}
