//! Client and worker for a cronoq server, a durable task queue.
//!
//! ```no_run
//! use cronoq::{Attempt, Client, ClientOptions, HandlerError, TaskSpec, Worker, WorkerOptions};
//!
//! async fn greet(_attempt: Attempt, name: String) -> Result<String, HandlerError> {
//!     Ok(format!("hello {name}"))
//! }
//!
//! # async fn program() -> cronoq::Result<()> {
//! let mut worker = Worker::new(WorkerOptions { slots: 4, ..Default::default() })?;
//! worker.handler("greet", greet)?;
//! worker.start()?;
//!
//! let client = Client::new(ClientOptions::default())?;
//! let task = client.submit_task(TaskSpec::new("greet", "world")).await?;
//! let greeting: String = task.result().await?;
//! # let _ = greeting;
//! worker.stop().await;
//! # Ok(())
//! # }
//! ```
//!
//! | for | see |
//! | --- | --- |
//! | one typed definition per kind of task | [`Task`] |
//! | submitting, waiting, listing, watching, schedules | [`Client`] |
//! | order per key, latest wins, debounce | [`TaskSpec::sequence`], [`NewTask`] |
//! | running handlers | [`Worker`], [`Attempt`], [`HandlerError`] |
//! | steps, sleeps, signals, subtasks | [`Attempt::step`], [`Wait`], [`Client::signal`] |
//! | compensation, restarts, repair | [`Attempt::compensate`], [`Attempt::restart`], [`Client::redrive`] |
//! | logs and live output | [`Attempt::log`], [`Attempt::emit`], [`Feed`] |
//! | submitting in a database transaction | [`outbox_text`] |
//! | errors | [`Error`], [`ErrorKind`], [`ErrorReason`] |
//! | other encodings, compression, encryption | [`Codec`], [`Transform`] |
//! | tests of handlers | `cronoq::testing`, feature `testing` |
//! | traces | `cronoq::otel`, feature `otel` |
//!
//! Everything needs a tokio runtime with I/O and timers, as from `enable_all`.

mod attempt;
mod client;
mod clock;
mod enums;
mod errors;
mod failure_details;
mod failure_info;
mod feeds;
#[cfg(test)]
mod fuzz_tests;
mod handler_error;
mod journal;
mod kinds;
mod options;
#[cfg(feature = "otel")]
pub mod otel;
mod outage;
mod payload;
mod random;
mod schedule;
#[cfg(feature = "schemars")]
mod schemas;
#[cfg(test)]
mod scripted;
mod sequence;
mod spec;
mod steps;
mod task;
#[cfg(feature = "testing")]
pub mod testing;
mod transport;
mod views;
mod worker;

/// The wire contract: messages, clients and servers of `cronoq.v1`. Generated; needs no protoc.
#[allow(
    clippy::all,
    clippy::pedantic,
    dead_code,
    deprecated,
    missing_docs,
    rustdoc::all,
    unreachable_pub,
    unused_imports
)]
mod proto {
    include!("gen/cronoq.v1.rs");
    include!("gen/needs.rs");
    include!("gen/task_json.rs");
}

pub use attempt::{Attempt, ParentResult};
pub use client::admin::{ResourceSize, SequenceRef};
pub use client::capacity::{Capacity, CapacityChanges, PoolSpec, ResourceSpec};
pub use client::kinds::KindRef;
pub use client::outbox::{outbox_text, outbox_text_with};
pub use client::pages::PageOptions;
pub use client::redrive::{RedriveFrom, RedriveOptions, RedriveOutcome};
pub use client::reschedule::{RescheduleOptions, RescheduleOutcome, Rescheduling};
pub use client::schedules::ScheduleRef;
pub use client::search::{BulkChange, TaskSearch};
pub use client::watch::{ListOptions, TaskPages, Watch, WatchOptions};
pub use client::{BulkOptions, CancelOptions, CancelOutcome, Client, TaskHandle};
pub use enums::{
    BulkAction, CatchUp, EdgeCond, Fold, Gap, MissPolicy, Overlap, Priority, Supersede, TaskStatus,
};
pub use errors::{Error, ErrorKind, ErrorReason, Result, TaskFailure};
pub use failure_info::FailureInfo;
pub use feeds::log::LogLevel;
#[cfg(feature = "log-layer")]
pub use feeds::log_layer::{log_layer, log_writer};
pub use feeds::reader::{Chunk, Feed, LogLine, Position};
pub use handler_error::HandlerError;
pub use journal::error::JournalError;
pub use kinds::{KindInfo, KindSpec, Schemas};
pub use options::{
    Backoff, ClientOptions, Keepalive, OnSubmit, OnSubmitted, Submission, TlsOptions, TraceContext,
};
pub use payload::read_typed::ReadTyped;
pub use payload::{
    Codec, Encoded, JsonCodec, MsgpackCodec, Payload, Slot, StrictCodec, Transform,
    TransformingCodec, Value, ZlibTransform, payload_error, transform_unavailable,
};
pub use schedule::NewSchedule;
pub use sequence::SequenceOptions;
pub use spec::{
    Dep, NewTask, RetryPolicy, ScheduleOptions, ScheduleSpec, TaskFilter, TaskRef, TaskSpec,
    new_key,
};
pub use steps::options::Step;
pub use steps::waits::{Wait, Winner};
pub use task::{AnyTask, IntoTask, Task, TypedHandle, TypedSpec};
pub use tokio_util::sync::CancellationToken;
pub use views::{
    AttemptRecord, BackfillOutcome, BulkOutcome, EntryKind, EntryState, Gathered, HeldSequence,
    JournalEntry, Page, ParentRecord, PoolSnapshot, Progress, QueuePosition, ResourceInfo,
    ScheduleDetail, ScheduleInfo, Snapshot, StatusEvent, TaskDetail, TaskInfo, TaskResult, Totals,
    WorkerGroup, WorkerInfo,
};
pub use worker::Worker;
pub use worker::handlers::{Interceptor, Next};
pub use worker::options::{OnAbort, OnConnect, OnDisconnect, OnRedirect, WorkerOptions};

#[doc(hidden)]
#[deprecated(note = "use `NewTask`")]
pub type SequencedSpec<T = ()> = NewTask<T>;

/// The version of this crate.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

// The README's program is compiled with the documentation's.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
