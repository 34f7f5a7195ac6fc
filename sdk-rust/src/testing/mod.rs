//! Test helpers: run a handler without a server, or start a server with a manual clock.
//!
//! [`run_task`] runs a task to its end, through its steps and waits. [`run_handler`] runs one attempt.
//!
//! ```
//! # use cronoq::{Attempt, HandlerError};
//! use cronoq::testing::{FakeAttempt, run_handler};
//!
//! async fn greet(_attempt: Attempt, name: String) -> Result<String, HandlerError> {
//!     Ok(format!("hello {name}"))
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> cronoq::Result<()> {
//! let outcome = run_handler(greet, FakeAttempt::with_payload("world")).await?;
//! assert_eq!(outcome.value::<String>()?, "hello world");
//! # Ok(())
//! # }
//! ```

use std::future::Future;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::attempt::Attempt;
use crate::errors::Result;
use crate::handler_error::HandlerError;

mod fake_attempt;
mod fake_host;
mod fake_journal;
mod handler_outcome;
mod paused_clock;
mod server;
mod subtask_options;
mod task_driver;
mod task_script;

pub use fake_attempt::FakeAttempt;
pub use fake_journal::FakeJournal;
pub use handler_outcome::HandlerOutcome;
pub use server::TestServer;
pub use task_driver::{Submitted, TaskOutcome, run_task, run_task_blocking, run_task_of};
pub use task_script::TaskScript;

/// Runs an async handler just as a worker would, and returns how it ended.
pub async fn run_handler<In, Out, E, F, Fut>(
    handler: F,
    fake: FakeAttempt,
) -> Result<HandlerOutcome>
where
    In: DeserializeOwned + Send + 'static,
    Out: Serialize + Send + 'static,
    E: Into<HandlerError>,
    F: Fn(Attempt, In) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Out, E>> + Send + 'static,
{
    FakeJournal::default().run(handler, fake).await
}

/// Runs a handler that blocks its thread just as a worker would, and returns how it ended.
pub async fn run_handler_blocking<In, Out, E, F>(
    handler: F,
    fake: FakeAttempt,
) -> Result<HandlerOutcome>
where
    In: DeserializeOwned + Send + 'static,
    Out: Serialize + Send + 'static,
    E: Into<HandlerError> + Send + 'static,
    F: Fn(Attempt, In) -> Result<Out, E> + Send + Sync + 'static,
{
    FakeJournal::default().run_blocking(handler, fake).await
}

#[cfg(test)]
mod tests;
