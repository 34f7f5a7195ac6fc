//! Task specs, schedule specs and filters.
//!
//! These are plain values: `convert` serializes them and the server validates them. An absent value
//! means the server's or the pool's default, never a zero.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::time::{Duration, SystemTime};

use serde::Serialize;

use crate::enums::{
    CatchUp, EdgeCond, Fold, Gap, MissPolicy, Overlap, Priority, Supersede, TaskStatus,
};
use crate::payload::Payload;
use crate::random;
use crate::sequence::SequenceOptions;

/// When a failed attempt is followed by another. Zero takes the pool's value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RetryPolicy {
    /// Attempts in total.
    pub max_attempts: u32,
    /// Backoff after the first.
    pub initial_backoff: Duration,
    /// Growth per attempt.
    pub multiplier: f64,
    /// Upper bound.
    pub max_backoff: Duration,
    /// `true`, the default, takes the kind's setting, or else the pool's: the delay is drawn from
    /// [0, backoff] unless that has jitter turned off. `false` turns it off for this task.
    pub jitter: bool,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            max_attempts: 0,
            initial_backoff: Duration::ZERO,
            multiplier: 0.0,
            max_backoff: Duration::ZERO,
            jitter: true,
        }
    }
}

/// Names one task, by id or key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TaskRef {
    /// By the server's id.
    Id(u64),
    /// By the submitter's key.
    Key(String),
}

impl From<u64> for TaskRef {
    fn from(id: u64) -> Self {
        Self::Id(id)
    }
}

impl From<&str> for TaskRef {
    fn from(key: &str) -> Self {
        Self::Key(key.to_owned())
    }
}

impl From<String> for TaskRef {
    fn from(key: String) -> Self {
        Self::Key(key)
    }
}

impl fmt::Display for TaskRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => write!(f, "{id}"),
            Self::Key(key) => write!(f, "{key:?}"),
        }
    }
}

/// A task that must end first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dep {
    /// Which one.
    pub target: TaskRef,
    /// How it must end.
    pub cond: EdgeCond,
}

impl<T: Into<TaskRef>> From<T> for Dep {
    fn from(target: T) -> Self {
        Self { target: target.into(), cond: EdgeCond::OnSuccess }
    }
}

/// A task to submit.
#[derive(Clone, Debug, Default)]
pub struct TaskSpec {
    /// Name of the handler; empty is `default`.
    pub kind: String,
    /// Value for the handler.
    pub payload: Payload,
    /// Overrides the codec's, for payloads that are bytes already.
    pub content_type: String,
    /// Pool to run in; empty is the server's default.
    pub pool: String,
    /// Priority class; `None` is the kind's, or else normal.
    pub priority: Option<Priority>,
    /// Idempotency key: submitting it again returns the same task.
    pub key: String,
    /// Time within which the task should be done; it raises urgency but is not enforced.
    pub deadline_in: Option<Duration>,
    /// The same as an instant.
    pub deadline_at: Option<SystemTime>,
    /// Fixed start, from now.
    pub start_in: Option<Duration>,
    /// Fixed start as an instant.
    pub start_at: Option<SystemTime>,
    /// How late a fixed start may be.
    pub tolerance: Option<Duration>,
    /// What happens when it is later.
    pub on_miss: Option<MissPolicy>,
    /// Expected run time.
    pub duration_hint: Option<Duration>,
    /// Longest time for one attempt.
    pub timeout: Option<Duration>,
    /// Retry policy; `None` is the kind's, or else the pool's.
    pub retry: Option<RetryPolicy>,
    /// Tasks that must end first.
    pub deps: Vec<Dep>,
    /// Amounts of named resources, held while an attempt runs.
    pub resources: BTreeMap<String, u32>,
    /// Arbitrary key-value pairs, for listings and filters.
    pub tags: BTreeMap<String, String>,
    /// Labels that the worker must have.
    pub labels: BTreeMap<String, String>,
    /// Whom the task belongs to.
    pub tenant: String,
    /// W3C trace context of the submitter.
    pub trace_context: BTreeMap<String, String>,
    /// Not to run before this time has passed.
    pub delay: Option<Duration>,
    /// Not to run before this instant.
    pub not_before: Option<SystemTime>,
    /// Ends as missed when not started by then.
    pub expires_in: Option<Duration>,
}

impl TaskSpec {
    /// A task of a kind with a payload, and defaults for all else.
    pub fn new<T: Serialize + Send + Sync + 'static>(kind: impl Into<String>, payload: T) -> Self {
        Self { kind: kind.into(), payload: Payload::new(payload), ..Self::default() }
    }

    /// A task of a kind without payload, and defaults for all else.
    pub fn of(kind: impl Into<String>) -> Self {
        Self { kind: kind.into(), ..Self::default() }
    }

    /// Gives the task a key: submitting it again returns the same task.
    #[must_use]
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.key = key.into();
        self
    }

    /// Runs the task after the earlier ones of its pool and tenant with this sequence, one at a time.
    pub fn sequence(self, name: impl Into<String>) -> NewTask {
        NewTask::new(self, SequenceOptions::new(name))
    }

    /// Leaves unset options so, instead of giving them the defaults that the kind has declared. A
    /// [`Task`](crate::Task) with options of its own does this. Assigning to `payload` undoes it.
    #[must_use]
    pub fn skip_kind_defaults(mut self, skip: bool) -> Self {
        self.payload.1.skips_kind_defaults = skip;
        self
    }

    pub(crate) fn asks_for_kind_defaults(&self) -> bool {
        !self.payload.1.skips_kind_defaults
    }
}

/// A task with any of the options, including those that [`TaskSpec`] has no field for. `T` is its
/// [`Task`](crate::Task), if it is typed.
///
/// Every other spec converts into it, so a list may mix them, and setting such an option returns it.
/// There is no conversion back, which would lose options:
///
/// ```compile_fail,E0277
/// let plain: cronoq::TaskSpec = cronoq::TaskSpec::of("reply").sequence("chat-7").into();
/// ```
#[must_use]
pub struct NewTask<T = ()> {
    // New options become fields here. `TaskSpec` cannot gain any: programs name all in literals.
    pub(crate) spec: TaskSpec,
    pub(crate) options: SequenceOptions,
    pub(crate) task: PhantomData<T>,
}

impl NewTask {
    /// A task with options that were made or read elsewhere.
    pub fn new(spec: TaskSpec, options: SequenceOptions) -> Self {
        Self { spec, options, task: PhantomData }
    }

    /// Replaces the payload, and with it the content type.
    pub fn payload<P: Serialize + Send + Sync + 'static>(mut self, payload: P) -> Self {
        (self.spec.payload.0, self.spec.content_type) = (Payload::new(payload).0, String::new());
        self
    }
}

impl<T> NewTask<T> {
    /// Its kind, its payload, and the options that a [`TaskSpec`] holds.
    #[must_use]
    pub fn basics(&self) -> &TaskSpec {
        &self.spec
    }

    /// Runs the task after the earlier ones of its pool and tenant with this sequence, one at a time.
    pub fn sequence(mut self, name: impl Into<String>) -> Self {
        self.options.sequence = name.into();
        self
    }

    /// Gives the task a key: submitting it again returns the same task, and supersedes nothing.
    pub fn key(self, key: impl Into<String>) -> Self {
        Self { spec: self.spec.key(key), ..self }
    }

    /// Cancels earlier tasks of its sequence. With a delay, this debounces.
    pub fn supersede(self, which: Supersede) -> Self {
        Self { options: self.options.supersede(which), ..self }
    }

    /// Bounds the delay, counted from the oldest submit among the tasks that it supersedes.
    pub fn max_delay(self, limit: Duration) -> Self {
        Self { options: self.options.max_delay(limit), ..self }
    }

    /// Sets whether its failure stops its sequence until a redrive or a release.
    pub fn hold_on_failure(self, hold: bool) -> Self {
        Self { options: self.options.hold_on_failure(hold), ..self }
    }

    /// Its sequence and its rules there.
    #[must_use]
    pub fn sequence_options(&self) -> &SequenceOptions {
        &self.options
    }
}

impl<T> Clone for NewTask<T> {
    fn clone(&self) -> Self {
        Self { spec: self.spec.clone(), options: self.options.clone(), task: PhantomData }
    }
}

impl<T> fmt::Debug for NewTask<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NewTask").field(&self.spec).field(&self.options).finish()
    }
}

impl<S: Into<TaskSpec>> From<S> for NewTask {
    fn from(spec: S) -> Self {
        Self::new(spec.into(), SequenceOptions::default())
    }
}

/// Selects tasks for a listing or bulk call: all non-empty conditions must match.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskFilter {
    /// Any of these pools.
    pub pools: Vec<String>,
    /// Any of these statuses.
    pub statuses: Vec<TaskStatus>,
    /// Any of these kinds.
    pub kinds: Vec<String>,
    /// Any of these keys.
    pub keys: Vec<String>,
    /// All of these pairs.
    pub tags: BTreeMap<String, String>,
    /// Any of these tenants.
    pub tenants: Vec<String>,
    /// Made by this schedule.
    pub schedule: String,
}

/// A cron schedule as a struct literal. It converts into a [`NewSchedule`](crate::NewSchedule), which
/// has all options.
#[derive(Clone, Debug)]
pub struct ScheduleSpec {
    /// Unique within a shard.
    pub name: String,
    /// Five fields, or six with leading seconds, or `@hourly` and the like.
    pub cron: String,
    /// The task of each occurrence; without dependencies and fixed times.
    pub template: TaskSpec,
    /// IANA time zone.
    pub tz: String,
    /// What happens if the previous occurrence has not ended; `None` is `Skip`.
    pub overlap: Option<Overlap>,
    /// Local times that do not exist; `None` is `RunAfter`.
    pub gap: Option<Gap>,
    /// Local times that come twice; `None` is `First`.
    pub fold: Option<Fold>,
    /// Occurrences that were missed; `None` is `Latest`.
    pub catch_up: Option<CatchUp>,
    /// Whether it is paused.
    pub paused: bool,
}

impl Default for ScheduleSpec {
    fn default() -> Self {
        Self {
            name: String::new(),
            cron: String::new(),
            template: TaskSpec::default(),
            tz: "UTC".to_owned(),
            overlap: None,
            gap: None,
            fold: None,
            catch_up: None,
            paused: false,
        }
    }
}

/// What a [`ScheduleSpec`] cannot hold; only the deprecated calls take it.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct ScheduleOptions {
    /// Interval between occurrences instead of `cron`, at least a second.
    pub every: Option<Duration>,
    /// No occurrence is before this instant; with `every`, the first is at it.
    pub start_at: Option<SystemTime>,
    /// No occurrence is after this instant.
    pub end_at: Option<SystemTime>,
    /// Each occurrence is delayed by up to this time, less than the interval.
    pub jitter: Option<Duration>,
    /// Whether a day must match both day fields of `cron`, instead of either.
    pub both_days: bool,
    /// The sequence of its tasks.
    pub sequence: SequenceOptions,
}

impl ScheduleOptions {
    /// Sets the interval; leave the spec's `cron` empty.
    pub fn every(self, interval: Duration) -> Self {
        Self { every: Some(interval), ..self }
    }

    /// Sets the start.
    pub fn start_at(self, instant: SystemTime) -> Self {
        Self { start_at: Some(instant), ..self }
    }

    /// Sets the end.
    pub fn end_at(self, instant: SystemTime) -> Self {
        Self { end_at: Some(instant), ..self }
    }

    /// Delays each occurrence by up to this time.
    pub fn jitter(self, limit: Duration) -> Self {
        Self { jitter: Some(limit), ..self }
    }

    /// Sets whether a day must match both day fields.
    pub fn both_days(self, both_days: bool) -> Self {
        Self { both_days, ..self }
    }

    /// Puts its tasks in a sequence.
    pub fn sequence(self, sequence: SequenceOptions) -> Self {
        Self { sequence, ..self }
    }
}

/// Returns a unique idempotency key, which makes a submit safe to retry.
#[must_use]
pub fn new_key() -> String {
    format!("{:016x}{:016x}", random::bits(), random::bits())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two keys are never the same.
    #[test]
    fn keys_are_new_each_time() {
        let keys: std::collections::BTreeSet<String> = (0..1000).map(|_| new_key()).collect();
        assert_eq!(keys.len(), 1000);
        assert!(keys.iter().all(|key| key.len() == 32));
    }
}
