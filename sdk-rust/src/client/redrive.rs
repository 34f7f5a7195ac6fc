//! The client's calls that repair tasks with journals.

use crate::client::Client;
use crate::errors::{Error, Result};
#[cfg(doc)]
use crate::errors::{ErrorKind, ErrorReason};
use crate::proto;
use crate::spec::TaskRef;
use crate::transport::calls::rpc;
use crate::transport::convert::{read_entry, write_ref};
use crate::views::JournalEntry;

/// Where a redriven handler continues. Forgetting an entry undoes nothing: its step runs again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum RedriveFrom {
    /// Forgets only the failures that the handler has not acted on, as [`Client::retry`] does.
    #[default]
    Failure,
    /// Also forgets the entry of this name, and all that began after the handler received it.
    Entry(String),
    /// Forgets every entry since the last restart.
    Start,
    /// As [`Entry`](Self::Entry), and confirms that the compensations registered before it undo
    /// only steps that are kept. `Entry` is refused if it would keep one.
    EntryKeepingCompensations(String),
}

impl RedriveFrom {
    /// The wire's `from_entry`, `from_start` and `keep_compensations`.
    pub(super) fn into_fields(self) -> Result<(String, bool, bool)> {
        match self {
            Self::Entry(name) | Self::EntryKeepingCompensations(name) if name.is_empty() => {
                Err(Error::invalid_field("from_entry", "must not be empty"))
            }
            Self::Entry(name) => Ok((name, false, false)),
            Self::EntryKeepingCompensations(name) => Ok((name, false, true)),
            other => Ok((String::new(), other == Self::Start, false)),
        }
    }
}

/// Options of [`Client::redrive`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedriveOptions {
    /// Where the handler continues.
    pub from: RedriveFrom,
    /// Answer, but change nothing.
    pub dry_run: bool,
}

/// What a redrive did, or would do. Each list holds at most its first 1000 members.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RedriveOutcome {
    /// Whether the task was requeued; false if it has succeeded.
    pub redriven: bool,
    /// The entries that are forgotten, oldest first, without contents and messages.
    pub forgotten: Vec<JournalEntry>,
    /// How many entries are forgotten.
    pub forgotten_count: u32,
    /// The successful steps and subtasks among them, which will run again.
    pub repeated_steps: Vec<String>,
    /// Received signals that are dropped, and must be sent again.
    pub dropped_signals: Vec<String>,
    /// Unread signals, which are kept.
    pub unread_signals: Vec<String>,
    /// Subtasks at any depth that are redriven with the task, under their own ids.
    pub redriven_subtasks: Vec<u64>,
    /// Live subtasks that are forgotten, and so cancelled.
    pub cancelled_subtasks: Vec<u64>,
    /// Whether the handler will replay to the same recorded failure unless its code has changed.
    pub repeats_failure: bool,
    /// Whether the task is a subtask whose starter will get its new outcome.
    pub starter_waits: bool,
    /// For a person to read, such as that a starter will not see the result.
    pub warnings: Vec<String>,
}

impl Client {
    /// [`retry`](Self::retry) with a choice of where the handler continues, a dry run, and an
    /// account of what is forgotten. It also fails with [`ErrorReason::NotRedrivable`], for example
    /// after compensation, and with [`ErrorKind::Unsupported`] on servers before 0.4.
    pub async fn redrive(
        &self,
        target: impl Into<TaskRef>,
        options: RedriveOptions,
    ) -> Result<RedriveOutcome> {
        let RedriveOptions { from, dry_run } = options;
        let (from_entry, from_start, keep_compensations) = from.into_fields()?;
        let task = Some(write_ref(target.into()));
        let request =
            proto::RedriveRequest { task, from_entry, from_start, dry_run, keep_compensations };
        let answer = self.ask("redrive", rpc!(tasks, redrive), request, dry_run).await?;
        Ok(RedriveOutcome {
            redriven: answer.redriven,
            forgotten: answer.forgotten.into_iter().filter_map(read_entry).collect(),
            forgotten_count: answer.forgotten_count,
            repeated_steps: answer.repeated_steps,
            dropped_signals: answer.dropped_signals,
            unread_signals: answer.unread_signals,
            redriven_subtasks: answer.redriven_subtasks,
            cancelled_subtasks: answer.cancelled_subtasks,
            repeats_failure: answer.repeats_failure,
            starter_waits: answer.starter_waits,
            warnings: answer.warnings,
        })
    }
}
