//! The code and details by which programs tell failures apart.

use crate::proto;
use crate::proto::report::Report;

pub(crate) const FAILURE_INFO_SINCE: u32 = 8;
// The server's limit applies here too, so that a step's failure is the same before and on replay.
const CODE_MAX: usize = 256;

/// The code and details that a handler gave its failure, with
/// [`HandlerError::with_code`](crate::HandlerError::with_code) and
/// [`with_details`](crate::HandlerError::with_details).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailureInfo {
    /// Names the kind of failure, such as `out_of_stock`; empty if there are only details.
    pub code: String,
    /// The details as JSON; empty if there are none.
    pub details_json: Vec<u8>,
}

impl FailureInfo {
    pub(crate) fn set_code(&mut self, code: &str) {
        self.code = code.chars().take(CODE_MAX).collect::<String>().replace('\0', "\u{fffd}");
    }
}

impl From<proto::FailureInfo> for FailureInfo {
    fn from(message: proto::FailureInfo) -> Self {
        Self { code: message.code, details_json: message.details.into() }
    }
}

/// Where a handler's error has its code and details from.
#[derive(Clone, Default)]
pub(crate) enum Coding {
    #[default]
    None,
    Given(Box<FailureInfo>),
    /// From the step that returned this error, which the attempt's ledger knows, except for a part
    /// that was given since.
    OfStep(Box<StepError>, Option<Box<(Part, FailureInfo)>>),
}

/// The part of a failure that a handler sets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Code,
    Details,
}

impl Coding {
    /// What was given, as it is reported.
    pub(crate) fn given(&self) -> Option<proto::FailureInfo> {
        self.applied_to(proto::FailureInfo::default())
    }

    /// The same, with the step's own value for each part that was not given.
    pub(crate) fn applied_to(&self, step: proto::FailureInfo) -> Option<proto::FailureInfo> {
        let step = FailureInfo::from(step);
        let FailureInfo { code, details_json } = match self {
            Self::None => return None,
            Self::Given(info) => info.as_ref().clone(),
            Self::OfStep(_, changed) => match changed.as_deref().cloned() {
                None => step,
                Some((Part::Code, info)) => FailureInfo { code: info.code, ..step },
                Some((Part::Details, info)) => FailureInfo { code: step.code, ..info },
            },
        };
        (!code.is_empty() || !details_json.is_empty())
            .then(|| proto::FailureInfo { code, details: details_json.into() })
    }

    pub(crate) fn change<R>(
        &mut self,
        part: Part,
        change: impl FnOnce(&mut FailureInfo) -> R,
    ) -> R {
        let mut info = match self {
            Self::None => FailureInfo::default(),
            Self::Given(info) => return change(info),
            Self::OfStep(_, changed) => {
                let (first, info) =
                    &mut **changed.get_or_insert_with(|| Box::new((part, FailureInfo::default())));
                if *first == part {
                    return change(info);
                }
                // With both parts given, nothing is left of the step's.
                std::mem::take(info)
            }
        };
        let result = change(&mut info);
        *self = Self::Given(Box::new(info));
        result
    }
}

/// Identifies a `JournalError::StepFailed`, which holds only a string and cannot gain a field.
///
/// The string's address survives moves, so it tells two steps with one message apart. For a clone
/// only the message is left.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct StepError {
    pub(crate) message: String,
    address: usize,
}

impl StepError {
    pub(crate) fn of(message: &str) -> Self {
        Self { message: message.to_owned(), address: message.as_ptr().addr() }
    }
}

/// Whether a report has a failure's code or details.
pub(crate) const fn has_failure_info(report: &proto::Report) -> bool {
    match &report.report {
        Some(Report::Fail(fail)) => fail.failure.is_some(),
        Some(Report::Record(record)) => record.failure_info.is_some(),
        _ => false,
    }
}
