//! The attempt outcomes that a worker can report.

use std::borrow::Cow;
use std::time::Duration;

use crate::attempt::running::Stop;
use crate::payload::Encoded;
use crate::proto;
use crate::proto::report::Report;

pub(crate) const MESSAGE_BYTES_MAX: usize = 32 * 1024;
const CUT_MARK: &str = " … (cut)";

/// How an attempt ended, or a step that it recorded.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Outcome {
    /// The handler returned a value.
    Completed(Encoded),
    /// The attempt failed; `is_permanent` means that it is not retried.
    Failed {
        message: String,
        is_permanent: bool,
        retry_after: Option<Duration>,
        /// The failure's code and details, and what the journal adds to the report.
        details: Option<Box<proto::Fail>>,
    },
    /// The worker's own stop ended the attempt (WP-42).
    Interrupted,
    /// The same, but the handler did not stop.
    LeftRunning,
    /// The attempt was returned without being run.
    Nacked { reason: String },
    /// A lease was returned without having started, which is no rejection.
    GivenBack { reason: &'static str },
    /// The handler cancelled its task, or ended after the server cancelled it.
    Cancelled { reason: String },
    /// The attempt ended to wait.
    Suspended(proto::Suspend),
    /// The task continues with this payload and an empty journal.
    Restarted(Encoded),
    /// The attempt finished a step and goes on.
    Recorded(Box<proto::StepRecord>),
}

const SNOOZE_REASON_MAX: usize = 256;
const SNOOZE_COUNTS: &str = "snoozed, but this server is too old for that, so the attempt counts";

impl Outcome {
    /// WP-94: only a server that does not know snoozes shows the message.
    pub(crate) fn snoozed(reason: &str, delay: Duration) -> Self {
        let reason: String = clean_message(reason).chars().take(SNOOZE_REASON_MAX).collect();
        let colon = if reason.is_empty() { "" } else { ": " };
        let message = format!("{SNOOZE_COUNTS}{colon}{reason}");
        let snooze = Some(proto::Snooze { reason });
        let details = Some(Box::new(proto::Fail { snooze, ..Default::default() }));
        Self::Failed { message, is_permanent: false, retry_after: Some(delay), details }
    }

    /// The reason and the delay, if the handler put its task off.
    pub(crate) fn snooze(&self) -> Option<(&str, Duration)> {
        let Self::Failed { retry_after, details, .. } = self else { return None };
        Some((&details.as_ref()?.snooze.as_ref()?.reason, (*retry_after)?))
    }

    pub(crate) fn retryable(message: impl Into<String>) -> Self {
        Self::Failed {
            message: message.into(),
            is_permanent: false,
            retry_after: None,
            details: None,
        }
    }

    pub(crate) fn permanent(message: impl Into<String>) -> Self {
        Self::Failed {
            message: message.into(),
            is_permanent: true,
            retry_after: None,
            details: None,
        }
    }

    pub(crate) fn nacked(reason: impl Into<String>) -> Self {
        Self::Nacked { reason: reason.into() }
    }

    /// The outcome of a lease whose handler is never called.
    pub(crate) fn unstarted(reason: &'static str) -> Self {
        Self::GivenBack { reason }
    }

    pub(crate) fn is_final(&self) -> bool {
        !matches!(self, Self::Recorded(_))
    }

    /// The report of this outcome for a lease.
    pub(crate) fn into_report(self, lease: u64) -> proto::Report {
        let report = match self {
            Self::Completed(Encoded { payload, content_type }) => {
                Report::Complete(proto::Complete { lease, output: payload.into(), content_type })
            }
            Self::Failed { message, is_permanent, retry_after, details } => {
                Report::Fail(proto::Fail {
                    lease,
                    message: clean_message(&message).into_owned(),
                    permanent: is_permanent,
                    retry_after_s: retry_after.map(|wait| wait.as_secs_f64()),
                    ..details.map_or_default(|details| *details)
                })
            }
            Self::Interrupted | Self::LeftRunning => Report::Fail(proto::Fail {
                lease,
                message: Stop::Stopped.text().to_owned(),
                interrupted: true,
                still_running: self == Self::LeftRunning,
                ..proto::Fail::default()
            }),
            Self::Nacked { reason } => Report::Nack(proto::Nack {
                lease,
                reason: clean_message(&reason).into_owned(),
                ..Default::default()
            }),
            Self::GivenBack { reason } => Report::Nack(proto::Nack {
                lease,
                reason: reason.to_owned(),
                unstarted: true,
                ..Default::default()
            }),
            Self::Cancelled { reason } => Report::Cancelled(proto::Cancelled {
                lease,
                reason: clean_message(&reason).into_owned(),
                ..Default::default()
            }),
            Self::Suspended(open) => Report::Suspend(proto::Suspend { lease, ..open }),
            Self::Restarted(Encoded { payload, content_type }) => {
                Report::Restart(proto::Restart { lease, payload: payload.into(), content_type })
            }
            Self::Recorded(record) => Report::Record(*record),
        };
        proto::Report { report: Some(report) }
    }
}

/// Text that every store can hold: no NUL, of bounded length (WP-19).
pub(crate) fn clean_message(text: &str) -> Cow<'_, str> {
    let text = if text.contains('\0') {
        Cow::Owned(text.replace('\0', "\u{fffd}"))
    } else {
        Cow::Borrowed(text)
    };
    if text.len() <= MESSAGE_BYTES_MAX {
        return text;
    }
    let most = MESSAGE_BYTES_MAX - CUT_MARK.len();
    let room = (0..=most).rev().find(|place| text.is_char_boundary(*place)).unwrap_or(0);
    Cow::Owned(format!("{}{CUT_MARK}", &text[..room]))
}

/// A report as the message that old servers know.
pub(crate) fn single_message(report: proto::Report) -> Option<proto::WorkerMessage> {
    use proto::worker_message::Message;

    let message = match report.report? {
        Report::Complete(complete) => Message::Complete(complete),
        Report::Fail(fail) => Message::Fail(fail),
        Report::Nack(nack) => Message::Nack(nack),
        Report::Cancelled(cancelled) => Message::Cancelled(cancelled),
        Report::Record(_) | Report::Suspend(_) | Report::Restart(_) | Report::Completes(_) => {
            return None;
        }
    };
    Some(proto::WorkerMessage { message: Some(message) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// NUL becomes the replacement character, length is bounded and marked (WP-19, R17).
    #[test]
    fn messages_are_cleaned_and_cut() {
        assert_eq!(clean_message("a\0b"), "a\u{fffd}b");
        assert!(matches!(clean_message("plain"), Cow::Borrowed("plain")));
        let long = clean_message(&"é".repeat(MESSAGE_BYTES_MAX)).into_owned();
        assert!(long.len() <= MESSAGE_BYTES_MAX && long.ends_with(CUT_MARK));
    }
}
