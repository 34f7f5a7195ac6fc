//! Copies `tracing` events to the log of the attempt that they occur in.

use std::fmt::{self, Write as _};
use std::sync::atomic::Ordering;

use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use crate::attempt::Attempt;
use crate::log::{IS_CAPTURING, LogLevel};

tokio::task_local! {
    /// The attempt whose handler is running.
    pub(crate) static CURRENT: Attempt;
}

/// A layer that copies the events of handlers to their attempts' logs, from the debug level up.
/// Narrow it with `with_filter`. Tasks that a handler spawns need [`Attempt::capture_logs`].
#[must_use]
pub fn log_layer<S: Subscriber>() -> impl Layer<S> {
    IS_CAPTURING.store(true, Ordering::Relaxed);
    LogLayer
}

impl Attempt {
    /// Makes [`log_layer`] treat a future as part of this attempt, for `tokio::spawn`.
    pub fn capture_logs<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), work)
    }
}

struct LogLayer;

impl<S: Subscriber> Layer<S> for LogLayer {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let level = match *event.metadata().level() {
            Level::TRACE => return,
            Level::DEBUG => LogLevel::Debug,
            Level::INFO => LogLevel::Info,
            Level::WARN => LogLevel::Warning,
            Level::ERROR => LogLevel::Error,
        };
        // Events outside an attempt are not taken.
        let _ = CURRENT.try_with(|attempt| attempt.log_at(level, line_of(event)));
    }
}

fn line_of(event: &Event<'_>) -> String {
    let (mut message, mut fields) = (String::new(), String::new());
    event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
        // A value that fails to format leaves what it has written.
        let _ = match field.name() {
            "message" => write!(message, "{value:?}"),
            // Added by the bridge from the `log` crate.
            name if name.starts_with("log.") => Ok(()),
            name => write!(fields, " {name}={value:?}"),
        };
    });
    message + &fields
}
