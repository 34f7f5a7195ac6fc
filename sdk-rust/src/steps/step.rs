//! Steps: functions whose result is recorded, so that later attempts do not run them again.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::attempt::Attempt;
use crate::handler_error::HandlerError;
use crate::journal::error::JournalError;
use crate::journal::{Begun, Call, JOURNALS_SINCE, NAME_RULE, WORKFLOWS_SINCE, is_name};
use crate::proto::{self, EntryKind};
use crate::spec::NewTask;
use crate::steps::delivery::{Held, hold_for_stop};
use crate::steps::options::Step;
use crate::steps::run::StepRun;
use crate::transport::convert::write_task;

impl Attempt {
    /// Returns the result recorded under a name. If there is none, runs the function, records its
    /// result and returns once that is durable. The result always goes through the worker's codec, so
    /// every attempt sees the same value.
    ///
    /// [`HandlerError::permanent`] is recorded too, and returned as [`JournalError::StepFailed`]. Any
    /// other error fails the attempt, even if the handler ignores it, and the next attempt runs the
    /// step again. Steps may be joined, but not nested, not even through a spawned task. A stopping
    /// worker suspends the attempt instead of beginning a step.
    ///
    /// An error is returned only once no other step is running, so `try_join!` drops none. A step
    /// that is dropped otherwise, as by `select!` or `tokio::time::timeout`, fails the attempt; use
    /// [`Step::timeout`]. `try_join_all` and `buffered` can pass an error on late and so drop
    /// steps; use `join_all` or `collect`, and check the results afterwards.
    pub async fn step<T, Fut>(
        &self,
        name: impl AsRef<str>,
        function: impl FnOnce() -> Fut,
    ) -> Result<T, JournalError>
    where
        T: Serialize + DeserializeOwned + 'static,
        Fut: Future<Output = Result<T, HandlerError>>,
    {
        self.step_with(Step::new(name.as_ref()), function).await
    }

    /// [`step`](Self::step) with a retry policy or a timeout.
    pub async fn step_with<T, Fut>(
        &self,
        step: Step,
        function: impl FnOnce() -> Fut,
    ) -> Result<T, JournalError>
    where
        T: Serialize + DeserializeOwned + 'static,
        Fut: Future<Output = Result<T, HandlerError>>,
    {
        self.host.note_step_called(&step.name);
        if self.run.journal().holds_for_replay(self, &step.name) {
            Box::pin(self.run.journal().await_replay()).await;
        }
        self.hold_if_stopping().await;
        let deliveries = self.run.journal().deliveries();
        let begun = self.begin_step(&step);
        let is_new = matches!(begun, Ok(Begun::New(_)));
        let running = async {
            match begun? {
                Begun::Recorded(entry) => self.replay(*entry),
                // On the heap, so that a handler's future does not hold a copy for each wrapper.
                Begun::New(new) => Box::pin(StepRun::new(self, &step, new).call(function)).await,
            }
        };
        let error = match running.await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        Err(Held::new(self, error).of_step(&step.name, is_new, deliveries).deliver().await)
    }

    /// [`step`](Self::step) for handlers that block their thread.
    pub fn step_blocking<T: Serialize + DeserializeOwned + 'static>(
        &self,
        name: impl AsRef<str>,
        function: impl FnOnce() -> Result<T, HandlerError>,
    ) -> Result<T, JournalError> {
        self.step_with_blocking(Step::new(name.as_ref()), function)
    }

    /// [`step_with`](Self::step_with) for handlers that block their thread.
    #[expect(clippy::needless_pass_by_value, reason = "the signature of step_with")]
    pub fn step_with_blocking<T: Serialize + DeserializeOwned + 'static>(
        &self,
        step: Step,
        function: impl FnOnce() -> Result<T, HandlerError>,
    ) -> Result<T, JournalError> {
        self.host.note_step_called(&step.name);
        if self.run.journal().holds_for_replay(self, &step.name) {
            self.host.runtime().block_on(self.run.journal().await_replay());
        }
        if self.run.journal().holds_for_stop(self) {
            self.host.runtime().block_on(hold_for_stop(&self.run));
        }
        let deliveries = self.run.journal().deliveries();
        let result = self.begin_step(&step).and_then(|begun| match begun {
            Begun::Recorded(entry) => self.replay(*entry),
            Begun::New(new) => StepRun::new(self, &step, new).call_blocking(function),
        });
        result.map_err(|error| {
            Held::new(self, error).of_step(&step.name, false, deliveries).deliver_blocking()
        })
    }

    /// Registers a subtask that runs if this task does not succeed: if it fails, uses up its
    /// attempts or is cancelled. Returns once the registration is durable, without suspending.
    ///
    /// Call it before the step whose effect it undoes, and write the subtask so that it does nothing
    /// if that effect never happened. Compensations run one at a time, the last registered first.
    /// They share the names of steps, and their specs follow the rules of a
    /// [`subtask`](Self::subtask).
    pub async fn compensate(
        &self,
        name: impl AsRef<str>,
        spec: impl Into<NewTask>,
    ) -> Result<(), JournalError> {
        let (step, spec): (_, NewTask) = (Step::new(name.as_ref()), spec.into());
        let call = Call { what: "compensation", name: &step.name, since: WORKFLOWS_SINCE };
        let (journal, kind_defaults) = (self.run.journal(), spec.spec.asks_for_kind_defaults());
        if self.run.journal().holds_for_replay(self, &step.name) {
            Box::pin(self.run.journal().await_replay()).await;
        }
        self.hold_if_stopping().await;
        let registering = async {
            let Begun::New(new) = journal.begin_step(self, call, EntryKind::Compensation)? else {
                return Ok(());
            };
            let record = write_task(&spec, self.host.codec())
                .map_err(|error| {
                    journal.fail_encoding(&format!("compensation {:?}", step.name), &error)
                })
                .and_then(|spec| {
                    let version = self.host.limits().subtask_version;
                    if let Some(problem) = crate::journal::unsupported(spec.need(), version) {
                        return Err(journal.refuse_option(call, &problem));
                    }
                    Ok(proto::StepRecord {
                        compensation: Some(spec),
                        kind_defaults,
                        ..Default::default()
                    })
                });
            StepRun::new(self, &step, new).record_only(record).await
        };
        self.delivered(registering.await).await
    }

    /// [`compensate`](Self::compensate) for handlers that block their thread.
    pub fn compensate_blocking(
        &self,
        name: impl AsRef<str>,
        spec: impl Into<NewTask>,
    ) -> Result<(), JournalError> {
        self.host.runtime().block_on(self.compensate(name, spec))
    }

    /// Guards new code: returns false if the task had already recorded or tried the step or wait
    /// `before` when it first came here, and true otherwise. The answer is recorded as a step.
    ///
    /// ```
    /// # async fn handler(attempt: cronoq::Attempt) -> Result<(), cronoq::HandlerError> {
    /// if attempt.changed("audit-added", "ship").await? {
    ///     attempt.step("audit", || async { Ok(()) }).await?;
    /// }
    /// attempt.step("ship", || async { Ok(()) }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn changed(
        &self,
        name: impl AsRef<str>,
        before: impl AsRef<str>,
    ) -> Result<bool, JournalError> {
        let step = Step::new(name.as_ref());
        let journal = self.run.journal();
        let before = before.as_ref();
        self.hold_if_stopping().await;
        let is_new = !journal.with_entries(|entries| entries.has_reached(before));
        // WP-89: the answer bypasses the codec.
        let deciding = async {
            if !is_name(before) {
                return Err(journal.fail(format!("changed {:?}: before: {NAME_RULE}", step.name)));
            }
            match self.begin_step(&step)? {
                Begun::Recorded(entry) => serde_json::from_slice(&entry.content).map_err(|_| {
                    journal.fail(format!(
                        "{:?} is recorded as another step; give it a new name",
                        step.name
                    ))
                }),
                Begun::New(new) => {
                    let record = proto::StepRecord {
                        output: is_new.to_string().into(),
                        content_type: "application/json".to_owned(),
                        before: if is_new { before.to_owned() } else { String::new() },
                        ..Default::default()
                    };
                    StepRun::new(self, &step, new).record_only(Ok(record)).await.map(|()| is_new)
                }
            }
        };
        self.delivered(deciding.await).await
    }

    /// [`changed`](Self::changed) for handlers that block their thread.
    pub fn changed_blocking(
        &self,
        name: impl AsRef<str>,
        before: impl AsRef<str>,
    ) -> Result<bool, JournalError> {
        self.host.runtime().block_on(self.changed(name, before))
    }

    async fn hold_if_stopping(&self) {
        if self.run.journal().holds_for_stop(self) {
            Box::pin(hold_for_stop(&self.run)).await;
        }
    }

    async fn delivered<T>(&self, result: Result<T, JournalError>) -> Result<T, JournalError> {
        match result {
            Ok(value) => Ok(value),
            Err(error) => Err(Held::new(self, error).deliver().await),
        }
    }

    fn begin_step(&self, step: &Step) -> Result<Begun, JournalError> {
        let (journal, name) = (self.run.journal(), step.name.as_str());
        if let Some(problem) = step.problem() {
            return Err(journal.fail(format!("step {name:?} is invalid: {problem}")));
        }
        let call = match step.retry {
            Some(_) => Call { what: "retried step", name, since: WORKFLOWS_SINCE },
            None => Call { what: "step", name, since: JOURNALS_SINCE },
        };
        journal.begin_step(self, call, EntryKind::Step)
    }

    fn replay<T: DeserializeOwned + 'static>(
        &self,
        entry: proto::JournalEntry,
    ) -> Result<T, JournalError> {
        if entry.state() == proto::EntryState::Failed {
            let mut ledger = self.run.journal().ledger();
            return Err(ledger.step_error(&entry.name, entry.message, entry.failure));
        }
        self.decode_entry(&entry)
    }
}
