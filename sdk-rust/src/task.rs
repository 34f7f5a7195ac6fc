//! Typed tasks: one type names a task's kind, payload, output and default options.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::attempt::Attempt;
use crate::attempt::running::PayloadOf;
use crate::client::{Client, TaskHandle};
use crate::enums::{MissPolicy, Priority};
use crate::errors::Result;
use crate::handler_error::HandlerError;
use crate::kinds::{KindSpec, Schemas, has_declarable};
use crate::payload::Payload;
use crate::sequence::SequenceOptions;
use crate::spec::{Dep, NewTask, RetryPolicy, TaskRef, TaskSpec};
use crate::steps::waits::Wait;
use crate::worker::Worker;

/// The payload of a kind of task, with its output type and default options.
///
/// [`Worker::task`], [`Client::submit_task`] and [`Attempt::subtask_of`] check payload and output at
/// compile time. Wherever a [`TaskSpec`] is wanted, as in an outbox, use `.into()`.
///
/// A worker that handles the task declares its description, options and schemas to the server, which
/// gives those options to the tasks that other programs submit.
///
/// ```
/// use cronoq::{Attempt, Client, HandlerError, Task, TaskSpec, Worker};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Invoice(u32);
///
/// impl Task for Invoice {
///     const KIND: &str = "invoice";
///     type Output = String;
///
///     fn defaults() -> TaskSpec {
///         TaskSpec::default().pool("billing").retries(5)
///     }
/// }
///
/// async fn program(worker: &mut Worker, client: Client) -> cronoq::Result<String> {
///     worker.task(async |_: Attempt, _: Invoice| Ok::<_, HandlerError>(String::new()))?;
///     client.submit_task(Invoice(7).spec().key("invoice-7")).await?.result().await
/// }
/// ```
///
/// A handler with another output does not compile:
///
/// ```compile_fail,E0271
/// # use cronoq::*;
/// # #[derive(serde::Serialize, serde::Deserialize)] struct Invoice(u32);
/// # impl Task for Invoice { const KIND: &str = "invoice"; type Output = String; }
/// async fn invoice(_: Attempt, _: Invoice) -> Result<u8, HandlerError> { Ok(1) }
/// # fn program(worker: &mut Worker) {
/// worker.task(invoice);
/// # }
/// ```
///
/// Nor does a result of another type:
///
/// ```compile_fail,E0308
/// # use cronoq::*;
/// # #[derive(serde::Serialize, serde::Deserialize)] struct Invoice(u32);
/// # impl Task for Invoice { const KIND: &str = "invoice"; type Output = String; }
/// # async fn program(client: Client) -> Result<u8> {
/// client.submit_task(Invoice(7)).await?.result().await
/// # }
/// ```
///
/// Nor a payload that is no task:
///
/// ```compile_fail,E0277
/// # fn program(attempt: cronoq::Attempt) {
/// attempt.subtask_of("invoice");
/// # }
/// ```
pub trait Task: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The name by which workers find the handler.
    const KIND: &'static str;

    /// What the task does, at most 4096 characters.
    const DESCRIPTION: &'static str = "";

    /// What the handler returns.
    type Output: Serialize + DeserializeOwned + Send + Sync + 'static;

    /// The options of every task of this kind; its kind and payload are ignored. With none but the
    /// pool, the tasks get those that the kind's workers have declared. A sequence is no part of
    /// them: give it to each task with [`TypedSpec::sequence`].
    #[must_use]
    fn defaults() -> TaskSpec {
        TaskSpec::default()
    }

    /// The schemas from which callers in other languages generate their types. With the feature
    /// `schemars`, derive `JsonSchema` and return `Schemas::of::<Self>()`.
    #[must_use]
    fn schemas() -> Schemas {
        Schemas::default()
    }

    /// What is sent for a task. Return [`Payload::bytes`] if its handler takes raw bytes.
    #[must_use]
    fn payload_of(task: Self) -> Payload {
        Payload::new(task)
    }

    /// A task with this payload, whose options can be changed.
    fn spec(self) -> TypedSpec<Self> {
        let (kind, payload) = (Self::KIND.to_owned(), Self::payload_of(self));
        let defaults = Self::defaults();
        let skip = has_declarable(&defaults) || !defaults.asks_for_kind_defaults();
        let spec = TaskSpec { kind, payload, ..defaults };
        TypedSpec { spec: spec.skip_kind_defaults(skip), task: PhantomData }
    }
}

impl KindSpec {
    /// The declaration of a task, for [`Client::declare_kinds`].
    #[must_use]
    pub fn of<T: Task>() -> Self {
        let (name, description) = (T::KIND, T::DESCRIPTION);
        Self { name, description, defaults: T::defaults(), schemas: T::schemas }
    }
}

/// A [`Task`] with options; see [`Task::spec`].
#[must_use]
pub struct TypedSpec<T> {
    spec: TaskSpec,
    task: PhantomData<T>,
}

impl<T> Clone for TypedSpec<T> {
    fn clone(&self) -> Self {
        Self { spec: self.spec.clone(), task: PhantomData }
    }
}

impl<T> fmt::Debug for TypedSpec<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.spec.fmt(f)
    }
}

impl<T> TypedSpec<T> {
    /// Gives the task a key: submitting it again returns the same task.
    pub fn key(self, key: impl Into<String>) -> Self {
        Self { spec: self.spec.key(key), ..self }
    }

    /// Runs the task after the earlier ones of its pool and tenant with this sequence, one at a time.
    pub fn sequence(self, name: impl Into<String>) -> NewTask<T> {
        NewTask { spec: self.spec, options: SequenceOptions::new(name), task: PhantomData }
    }
}

impl<T: Task> From<NewTask<T>> for NewTask {
    fn from(typed: NewTask<T>) -> Self {
        Self::new(typed.spec, typed.options)
    }
}

impl<T: Task> From<T> for TaskSpec {
    fn from(task: T) -> Self {
        task.spec().spec
    }
}

impl<T> From<TypedSpec<T>> for TaskSpec {
    fn from(typed: TypedSpec<T>) -> Self {
        typed.spec
    }
}

/// A [`Task`] or a [`TypedSpec`], with or without a sequence.
pub trait IntoTask: Into<NewTask> {
    /// The task's definition.
    type Task: Task;
}

impl<T: Task> IntoTask for T {
    type Task = T;
}

impl<T: Task> IntoTask for TypedSpec<T> {
    type Task = T;
}

impl<T: Task> IntoTask for NewTask<T> {
    type Task = T;
}

/// What [`Client::submit_task`] takes: a [`Task`], or a spec of any type.
pub trait AnyTask: Into<NewTask> {
    /// A [`TypedHandle`] if the task is typed, else a [`TaskHandle`].
    type Handle;

    #[doc(hidden)]
    fn handle(untyped: TaskHandle) -> Self::Handle;
}

impl<S: IntoTask> AnyTask for S {
    type Handle = TypedHandle<S::Task>;

    fn handle(handle: TaskHandle) -> Self::Handle {
        TypedHandle { handle, task: PhantomData }
    }
}

impl AnyTask for TaskSpec {
    type Handle = TaskHandle;

    fn handle(untyped: TaskHandle) -> TaskHandle {
        untyped
    }
}

impl AnyTask for NewTask {
    type Handle = TaskHandle;

    fn handle(untyped: TaskHandle) -> TaskHandle {
        untyped
    }
}

/// Gives `TaskSpec`, `TypedSpec` and `NewTask` the same builder methods.
macro_rules! options {
    ($spec:ident; $($doc:literal $name:ident($($argument:ident: $type:ty),*) $change:block)*) => {
        impl TaskSpec {
            $(#[doc = $doc]
            #[must_use]
            pub fn $name(self, $($argument: $type),*) -> Self {
                let mut $spec = self;
                $change
                $spec
            })*
        }

        impl<T> TypedSpec<T> {
            $(#[doc = $doc]
            pub fn $name(self, $($argument: $type),*) -> Self {
                Self { spec: self.spec.$name($($argument),*), ..self }
            })*
        }

        impl<T> NewTask<T> {
            $(#[doc = $doc]
            pub fn $name(self, $($argument: $type),*) -> Self {
                Self { spec: self.spec.$name($($argument),*), ..self }
            })*
        }
    };
}

options! {
    spec;
    "Sets the pool." pool(pool: impl Into<String>) { spec.pool = pool.into(); }
    "Sets the tenant." tenant(tenant: impl Into<String>) { spec.tenant = tenant.into(); }
    "Sets the priority class." priority(priority: Priority) { spec.priority = Some(priority); }
    "Overrides the codec's content type."
    content_type(name: impl Into<String>) { spec.content_type = name.into(); }
    "Limits the time of one attempt." timeout(limit: Duration) { spec.timeout = Some(limit); }
    "Sets the retry policy." retry(policy: RetryPolicy) {
        (spec.retry, spec.payload.1.has_own_jitter) = (Some(policy), false);
    }
    "Allows this many attempts after the first." retries(count: u32) {
        spec.retry.get_or_insert_default().max_attempts = count.saturating_add(1);
    }
    "Starts no sooner than after this time." delay(delay: Duration) {
        (spec.delay, spec.not_before) = (Some(delay), None);
    }
    "Starts no sooner than at this instant." not_before(instant: SystemTime) {
        (spec.delay, spec.not_before) = (None, Some(instant));
    }
    "Expires the task after this time." expires_in(time: Duration) { spec.expires_in = Some(time); }
    "Sets the deadline, from the submit." deadline_in(time: Duration) {
        (spec.deadline_in, spec.deadline_at) = (Some(time), None);
    }
    "Sets the deadline." deadline_at(instant: SystemTime) {
        (spec.deadline_in, spec.deadline_at) = (None, Some(instant));
    }
    "Fixes the start, from the submit." start_in(time: Duration) {
        (spec.start_in, spec.start_at) = (Some(time), None);
    }
    "Fixes the start." start_at(instant: SystemTime) {
        (spec.start_in, spec.start_at) = (None, Some(instant));
    }
    "Sets how late a fixed start may be." tolerance(time: Duration) { spec.tolerance = Some(time); }
    "Sets what a missed start leads to." on_miss(policy: MissPolicy) { spec.on_miss = Some(policy); }
    "Sets the expected run time." duration_hint(time: Duration) { spec.duration_hint = Some(time); }
    "Adds a dependency." after(dep: impl Into<Dep>) { spec.deps.push(dep.into()); }
    "Adds a resource that each attempt needs." resource(name: impl Into<String>, amount: u32) {
        spec.resources.insert(name.into(), amount);
    }
    "Adds a tag." tag(name: impl Into<String>, value: impl Into<String>) {
        spec.tags.insert(name.into(), value.into());
    }
    "Adds a label that the worker must have."
    label(name: impl Into<String>, value: impl Into<String>) {
        spec.labels.insert(name.into(), value.into());
    }
    "Adds a field of the W3C trace context."
    trace_context(name: impl Into<String>, value: impl Into<String>) {
        spec.trace_context.insert(name.into(), value.into());
    }
}

/// A [`TaskHandle`] that knows the type of its result.
pub struct TypedHandle<T> {
    handle: TaskHandle,
    task: PhantomData<T>,
}

impl<T: Task> TypedHandle<T> {
    /// Waits for success and returns the output; see [`Client::result`].
    pub async fn result(&self) -> Result<T::Output> {
        self.handle.result().await
    }
}

impl<T> Deref for TypedHandle<T> {
    type Target = TaskHandle;

    fn deref(&self) -> &TaskHandle {
        &self.handle
    }
}

impl<T> Clone for TypedHandle<T> {
    fn clone(&self) -> Self {
        Self { handle: self.handle.clone(), task: PhantomData }
    }
}

impl<T> fmt::Debug for TypedHandle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.handle.fmt(f)
    }
}

impl<T> From<&TypedHandle<T>> for TaskRef {
    fn from(handle: &TypedHandle<T>) -> Self {
        Self::Id(handle.id())
    }
}

impl Client {
    /// Submits one task and returns once it is acknowledged durably; concurrent submits share
    /// requests. The handle of a [`Task`] knows the type of its result.
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable) without a key means that the outcome
    /// may be unknown, and [`Unsupported`](crate::ErrorKind::Unsupported) that the server is too old
    /// for one of the options.
    pub async fn submit_task<S: AnyTask>(&self, task: S) -> Result<S::Handle> {
        self.submit_hooked(task.into()).await.map(S::handle)
    }

    /// [`result`](Self::result) for a [`Task`] that is known by id or key.
    pub async fn result_of<T: Task>(&self, target: impl Into<TaskRef>) -> Result<T::Output> {
        self.result(target).await
    }
}

impl Attempt {
    /// [`subtask`](Self::subtask) for a [`Task`].
    pub fn subtask_of<S: IntoTask>(&self, task: S) -> Wait<<S::Task as Task>::Output> {
        self.subtask_from(task)
    }

    /// Notes that its handler takes a `T`.
    pub(crate) fn typed<T: Task>(self) -> Self {
        let payload_of: PayloadOf =
            |any| any.downcast_mut::<Option<T>>()?.take().map(T::payload_of);
        self.run.payload_of.get_or_init(|| payload_of);
        self
    }
}

impl Worker {
    /// Registers the handler of a [`Task`], which its second parameter names; the worker declares it.
    pub fn task<T, E, F, Fut>(&mut self, function: F) -> Result<&mut Self>
    where
        T: Task,
        E: Into<HandlerError>,
        F: Fn(Attempt, T) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<T::Output, E>> + Send + 'static,
    {
        let function = move |attempt: Attempt, task| function(attempt.typed::<T>(), task);
        Ok(self.handler(T::KIND, function)?.declaring(KindSpec::of::<T>()))
    }

    /// [`task`](Self::task) for a handler that needs shared state, such as a connection pool. Each
    /// attempt gets a clone as its third argument.
    pub fn task_with<T, S, E, F, Fut>(&mut self, state: &S, function: F) -> Result<&mut Self>
    where
        T: Task,
        S: Clone + Send + Sync + 'static,
        E: Into<HandlerError>,
        F: Fn(Attempt, T, S) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<T::Output, E>> + Send + 'static,
    {
        let state = state.clone();
        self.task(move |attempt, task| function(attempt, task, state.clone()))
    }

    /// [`task`](Self::task) for a handler that blocks its thread. A closure can borrow the state
    /// that it captures.
    pub fn task_blocking<T, E, F>(&mut self, function: F) -> Result<&mut Self>
    where
        T: Task,
        E: Into<HandlerError> + Send + 'static,
        F: Fn(Attempt, T) -> Result<T::Output, E> + Send + Sync + 'static,
    {
        let function = move |attempt: Attempt, task| function(attempt.typed::<T>(), task);
        Ok(self.handler_blocking(T::KIND, function)?.declaring(KindSpec::of::<T>()))
    }
}
