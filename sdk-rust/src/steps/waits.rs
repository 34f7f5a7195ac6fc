//! Waits that suspend an attempt: sleeps, signals and subtasks.

use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;

use crate::attempt::Attempt;
use crate::enums::{Numbered, TaskStatus};
use crate::errors::TaskFailure;
use crate::journal::error::JournalError;
use crate::journal::{NAME_RULE, is_name};
use crate::proto::journal_wait::What;
use crate::proto::{EntryKind, EntryState, JournalEntry, JournalWait};
use crate::spec::{NewTask, TaskSpec};
use crate::steps::delivery::Held;
use crate::transport::convert::{unix_ns, write_task};

/// Makes a result of entries, one for each wait.
type Read<T> = Box<dyn FnOnce(&Attempt, &[JournalEntry]) -> Result<T, JournalError> + Send>;

/// A sleep, receive or subtask, or several of them.
///
/// Awaiting one that is over gives its result. Awaiting any other suspends the attempt: the handler's
/// future is dropped, and the handler starts again from the top when the wait is over. Combine waits
/// with [`Attempt::all`], [`Attempt::all_settled`], [`Attempt::first`] or [`and`](Self::and); `join!`
/// and `select!` fail the task.
#[must_use = "a wait does nothing until it is awaited"]
pub struct Wait<T> {
    attempt: Attempt,
    parts: Vec<JournalWait>,
    /// The name of the `first` that the parts form; `None` waits for all.
    first: Option<String>,
    problem: Option<String>,
    read: Read<T>,
}

/// The wait that won a [`first`](Attempt::first).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Winner<T> {
    /// Its name.
    pub name: String,
    /// Its position among the arguments.
    pub index: usize,
    /// Its result.
    pub value: T,
}

impl<T> fmt::Debug for Wait<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.parts.iter().map(|part| &part.name)).finish()
    }
}

impl Attempt {
    /// Waits for up to a year, counted from the first attempt that awaits it.
    pub fn sleep(&self, name: impl Into<String>, duration: Duration) -> Wait<()> {
        let mut wait = self.wait(name.into(), None, Box::new(|_, _| Ok(())));
        wait.parts[0].limit_s = Some(duration.as_secs_f64());
        wait
    }

    /// Waits until an instant.
    pub fn sleep_until(&self, name: impl Into<String>, instant: SystemTime) -> Wait<()> {
        let mut wait = self.wait(name.into(), None, Box::new(|_, _| Ok(())));
        match unix_ns(instant) {
            Ok(limit) => wait.parts[0].limit_unix_ns = Some(limit),
            Err(error) => wait.problem = Some(error.to_string()),
        }
        wait
    }

    /// Waits for the oldest unread [signal](crate::Client::signal) of a name, and gives its payload.
    /// The wait is named after the signal.
    pub fn receive<T: DeserializeOwned + 'static>(&self, signal: impl Into<String>) -> Wait<T> {
        let signal = signal.into();
        let problem = (!is_name(&signal)).then(|| format!("signal {signal:?}: {NAME_RULE}"));
        let (name, what) = (signal.clone(), What::Signal(signal.clone()));
        let read: Read<T> = Box::new(|attempt, entries| match entries[0].state() {
            // The waits of a `FakeJournal` have no kind.
            EntryState::Done => attempt.decode_entry(&JournalEntry {
                kind: EntryKind::Receive.into(),
                ..entries[0].clone()
            }),
            _ => Err(JournalError::ReceiveTimeout(signal)),
        });
        Wait { problem, ..self.wait(name, Some(what), read) }
    }

    /// Submits a task, once, and waits for its output. The subtask has no key and no dependencies,
    /// inherits pool, priority, tenant and trace context, and is cancelled when this task ends. The
    /// wait is named after its kind.
    pub fn subtask<T: DeserializeOwned + 'static>(&self, spec: TaskSpec) -> Wait<T> {
        self.subtask_from(spec)
    }

    /// [`subtask`](Self::subtask) for a task with any options. Its sequence must not be that of
    /// this task, or of one that started it.
    pub fn subtask_from<T: DeserializeOwned + 'static>(&self, task: impl Into<NewTask>) -> Wait<T> {
        let task: NewTask = task.into();
        let (written, spec) = (write_task(&task, self.host.codec()), task.spec);
        let kind_defaults = spec.asks_for_kind_defaults();
        let name = if spec.kind.is_empty() { "default".to_owned() } else { spec.kind };
        if let Err(outage) = &written
            && outage.is_unavailable()
        {
            // This verdict comes before that of the problem, which the wait gives when it is awaited.
            let _ = self.run.journal().fail_encoding(&format!("subtask {name:?}"), outage);
        }
        let problem = written.as_ref().err().map(|error| format!("subtask {name:?}: {error}"));
        let read: Read<T> = Box::new(|attempt, entries| match &entries[0] {
            entry if entry.state() == EntryState::Done => attempt.decode_entry(entry),
            entry => Err(JournalError::SubtaskFailed(TaskFailure {
                task_id: entry.task_id,
                status: TaskStatus::from_number(entry.status).unwrap_or(TaskStatus::Failed),
                message: entry.message.clone(),
                superseded_by: Some(entry.superseded_by).filter(|id| *id != 0),
                failure: entry.failure.clone().map(Into::into),
            })),
        });
        let mut wait = self.wait(name, written.ok().map(What::Subtask), read);
        wait.parts[0].kind_defaults = kind_defaults;
        Wait { problem, ..wait }
    }

    /// Waits until all are over, and gives their results in order or the first of their errors.
    pub fn all<T: 'static>(&self, waits: impl IntoIterator<Item = Wait<T>>) -> Wait<Vec<T>> {
        let (mut parts, mut problem, mut readers) = (Vec::new(), None, Vec::new());
        for wait in waits.into_iter().map(Wait::into_part) {
            readers.push((parts.len(), wait.read));
            parts.extend(wait.parts);
            problem = problem.or(wait.problem);
        }
        let read: Read<Vec<T>> = Box::new(|attempt, entries| {
            readers.into_iter().map(|(start, read)| read(attempt, &entries[start..])).collect()
        });
        Wait { attempt: self.clone(), parts, first: None, problem, read }
    }

    /// Waits until all are over, and gives each one's result or failure, in order.
    pub fn all_settled<T: 'static>(
        &self,
        waits: impl IntoIterator<Item = Wait<T>>,
    ) -> Wait<Vec<Result<T, JournalError>>> {
        let settle = |result: Result<T, JournalError>| match result {
            Err(error) if !error.is_recorded() => Err(error),
            settled => Ok(settled),
        };
        self.all(waits.into_iter().map(|wait| wait.map_result(settle)))
    }

    /// Waits until one of several sleeps, receives and subtasks is over, and records it as the
    /// winner. A losing receive takes no signal, and a losing subtask is cancelled. If several are
    /// over from the start, the earliest argument wins. A receive that times out or a subtask that
    /// fails wins too, and gives its error.
    ///
    /// `name` must be unique among the task's waits; the parts' names only among each other. Give
    /// the parts one result type with [`Wait::map`]:
    ///
    /// ```
    /// # async fn handler(attempt: cronoq::Attempt) -> Result<(), cronoq::HandlerError> {
    /// let answer = attempt.receive::<bool>("answer").map(Some);
    /// let expiry = attempt.sleep("expiry", std::time::Duration::from_secs(3600)).map(|()| None);
    /// let approved: Option<bool> = attempt.first("approval", [answer, expiry]).await?.value;
    /// # Ok(())
    /// # }
    /// ```
    pub fn first<T: 'static>(
        &self,
        name: impl Into<String>,
        waits: impl IntoIterator<Item = Wait<T>>,
    ) -> Wait<Winner<T>> {
        let name = name.into();
        let (mut parts, mut problem, mut readers) = (Vec::new(), None, HashMap::new());
        let invalid = |text: &str| Some(format!("first {name:?} {text}"));
        for (index, wait) in waits.into_iter().map(Wait::into_part).enumerate() {
            let own = match wait.parts.as_slice() {
                [part] if !is_name(&part.name) => {
                    invalid(&format!("has a wait {:?}: {NAME_RULE}", part.name))
                }
                [part] if readers.insert(part.name.clone(), (index, wait.read)).is_some() => {
                    invalid(&format!("has two waits named {:?}", part.name))
                }
                [_] => None,
                _ => invalid("takes single waits; use a subtask for a group"),
            };
            problem = problem.or(wait.problem).or(own);
            parts.extend(wait.parts);
        }
        if parts.is_empty() {
            problem = problem.or(invalid("has no waits"));
        }
        let read: Read<Winner<T>> = Box::new(move |attempt, entries| {
            let name = entries[0].name.clone();
            let unknown = || attempt.run.journal().fail(format!("no wait is named {name:?}"));
            let (index, read) = readers.remove(&name).ok_or_else(unknown)?;
            Ok(Winner { name, index, value: read(attempt, entries)? })
        });
        Wait { attempt: self.clone(), parts, first: Some(name), problem, read }
    }

    fn wait<T>(&self, name: String, what: Option<What>, read: Read<T>) -> Wait<T> {
        let parts = vec![JournalWait { name, what, ..Default::default() }];
        Wait { attempt: self.clone(), parts, first: None, problem: None, read }
    }
}

impl<T: 'static> Wait<T> {
    /// Renames a single wait. Each wait of a task needs a name of its own.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        match self.parts.as_mut_slice() {
            _ if self.first.is_some() => self.first = Some(name.into()),
            [part] => part.name = name.into(),
            _ => self.problem = Some("only a single wait can be named".to_owned()),
        }
        self
    }

    /// Limits a [`receive`](Attempt::receive); then it gives [`JournalError::ReceiveTimeout`].
    pub fn timeout(mut self, limit: Duration) -> Self {
        match self.parts.as_mut_slice() {
            [JournalWait { what: Some(What::Signal(_)), limit_s, .. }] if self.first.is_none() => {
                *limit_s = Some(limit.as_secs_f64());
            }
            _ => {
                self.problem = Some(
                    "only a receive can have a timeout; give a subtask one in its spec".to_owned(),
                );
            }
        }
        self
    }

    /// [`Attempt::all`] for two waits with different result types.
    pub fn and<U: 'static>(self, other: Wait<U>) -> Wait<(T, U)> {
        let Self { attempt, mut parts, problem, read, .. } = self.into_part();
        let other = other.into_part();
        let (start, read_other) = (parts.len(), other.read);
        parts.extend(other.parts);
        let read: Read<(T, U)> = Box::new(move |attempt, entries| {
            Ok((read(attempt, entries)?, read_other(attempt, &entries[start..])?))
        });
        Wait { attempt, parts, first: None, problem: problem.or(other.problem), read }
    }

    /// Converts the value, for example to give the parts of a [`first`](Attempt::first) one type.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U + Send + 'static) -> Wait<U> {
        self.map_result(|result| result.map(convert))
    }

    /// Converts the result, for example to tolerate the failure of one subtask among many.
    pub fn map_result<U>(
        self,
        convert: impl FnOnce(Result<T, JournalError>) -> Result<U, JournalError> + Send + 'static,
    ) -> Wait<U> {
        let Self { attempt, parts, first, problem, read } = self;
        let read: Read<U> = Box::new(|attempt, entries| convert(read(attempt, entries)));
        Wait { attempt, parts, first, problem, read }
    }

    /// Takes the place of `.await` in handlers that block their thread. A wait that is not over gives
    /// [`JournalError::Suspended`]: pass it on with `?`.
    pub fn blocking(self) -> Result<T, JournalError> {
        let attempt = self.attempt.clone();
        self.begin().map_err(|error| Held::new(&attempt, error).deliver_blocking())
    }

    fn begin(self) -> Result<T, JournalError> {
        let journal = self.attempt.run.journal();
        if let Some(problem) = self.problem {
            return Err(journal.fail(problem));
        }
        let entries = match &self.first {
            Some(name) => journal.begin_first(&self.attempt, name, self.parts),
            None => journal.begin_waits(&self.attempt, self.parts),
        }
        .inspect_err(|_| journal.warn_of_skipped_signals(self.attempt.run.message.task_id))?;
        (self.read)(&self.attempt, &entries)
    }

    /// Prepares to be combined with other waits, which a `first` cannot be.
    fn into_part(mut self) -> Self {
        if let Some(name) = self.first.take() {
            self.problem =
                Some(format!("first {name:?} cannot be combined with other waits; use a subtask"));
        }
        self
    }
}

impl<T: 'static> IntoFuture for Wait<T> {
    type Output = Result<T, JournalError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let attempt = self.attempt.clone();
            let error = match self.begin() {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            Err(Held::new(&attempt, error).deliver().await)
        })
    }
}
