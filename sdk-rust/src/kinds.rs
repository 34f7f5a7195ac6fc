//! What a program declares about its kinds, and what the server knows of a kind.

use std::time::SystemTime;

use crate::errors::Result;
use crate::payload::JsonCodec;
use crate::proto;
use crate::spec::{NewTask, TaskSpec};
use crate::transport::convert::{maybe_instant, read_sequence, read_spec, write_spec};

/// JSON Schemas of a task's payload and output, as text; see [`Task::schemas`](crate::Task::schemas).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Schemas {
    /// Of the payload.
    pub payload: Option<String>,
    /// Of the output.
    pub output: Option<String>,
}

impl Schemas {
    /// Schemas that were written or derived elsewhere.
    #[must_use]
    pub fn new(payload: Option<String>, output: Option<String>) -> Self {
        Self { payload, output }
    }
}

/// What is declared for a [`Task`](crate::Task); see [`KindSpec::of`].
#[derive(Clone, Debug)]
pub struct KindSpec {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) defaults: TaskSpec,
    pub(crate) schemas: fn() -> Schemas,
}

impl KindSpec {
    /// A definition that names no pool belongs to each pool that handles it.
    pub(crate) fn is_of_pool(&self, pool: &str) -> bool {
        ["", if pool.is_empty() { "default" } else { pool }].contains(&self.defaults.pool.as_str())
    }

    pub(crate) fn write(&self) -> Result<proto::KindDeclaration> {
        let Schemas { payload, output } = (self.schemas)();
        let options = has_declarable(&self.defaults).then(|| declarable(self.defaults.clone()));
        Ok(proto::KindDeclaration {
            name: if self.name.is_empty() { "default" } else { self.name }.to_owned(),
            description: (!self.description.is_empty()).then(|| self.description.to_owned()),
            options: options.map(|options| write_spec(&options, &JsonCodec)).transpose()?,
            payload_schema: payload,
            result_schema: output,
        })
    }
}

/// True if a spec sets one of the options that a kind can declare.
pub(crate) fn has_declarable(spec: &TaskSpec) -> bool {
    let times = [spec.timeout, spec.duration_hint, spec.deadline_in, spec.expires_in, spec.delay];
    times.iter().any(Option::is_some)
        || spec.priority.is_some()
        || spec.retry.is_some()
        || !(spec.resources.is_empty() && spec.labels.is_empty() && spec.tags.is_empty())
}

fn declarable(spec: TaskSpec) -> TaskSpec {
    TaskSpec {
        priority: spec.priority,
        timeout: spec.timeout,
        duration_hint: spec.duration_hint,
        deadline_in: spec.deadline_in,
        expires_in: spec.expires_in,
        delay: spec.delay,
        retry: spec.retry,
        resources: spec.resources,
        labels: spec.labels,
        tags: spec.tags,
        ..TaskSpec::default()
    }
}

/// A kind of one pool: its declaration, if it has one, and its current state.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct KindInfo {
    /// Its pool.
    pub pool: String,
    /// Its name.
    pub name: String,
    /// Whether it has a declaration.
    pub declared: bool,
    /// What the task does.
    pub description: String,
    /// The defaults of its tasks.
    pub options: NewTask,
    /// Its schemas; in a listing only if they were asked for.
    pub schemas: Schemas,
    /// The worker or program that last changed the declaration.
    pub declared_by: String,
    /// Name and version of that one's SDK.
    pub sdk: String,
    /// When the declaration last changed.
    pub declared_at: Option<SystemTime>,
    /// Connected workers that take it.
    pub workers: u64,
    /// Its tasks that are ready and have not started.
    pub waiting: u64,
    /// Whether that is 0 only because the credential is bound to a tenant.
    pub waiting_hidden: bool,
    /// Whether it is paused.
    pub paused: bool,
    /// Set if it is neither declared nor served; names a similar kind, or another pool.
    pub warning: String,
}

pub(crate) fn read_kind(message: proto::KindInfo) -> KindInfo {
    let declared = message.declaration.is_some();
    let record = message.declaration.unwrap_or_default();
    let options = record.options.unwrap_or_default();
    let sequence = read_sequence(&options);
    let present = |schema: Option<String>| schema.filter(|text| !text.is_empty());
    KindInfo {
        pool: message.pool,
        name: message.name,
        declared,
        description: record.description.unwrap_or_default(),
        options: NewTask::new(read_spec(options), sequence),
        schemas: Schemas::new(present(record.payload_schema), present(record.result_schema)),
        declared_by: message.declared_by,
        sdk: message.sdk,
        declared_at: maybe_instant(message.declared_unix_ns),
        workers: message.workers,
        waiting: message.waiting,
        waiting_hidden: message.waiting_hidden,
        paused: message.paused,
        warning: message.warning,
    }
}
