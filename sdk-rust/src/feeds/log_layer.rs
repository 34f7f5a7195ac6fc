//! Copies `tracing` events to the log of the attempt that they occur in.

use std::cell::RefCell;
use std::collections::HashMap;
use std::error::Error;
use std::fmt::{self, Write as _};
use std::io;
use std::iter::successors;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::{Context, Layer};

use crate::attempt::Attempt;
use crate::feeds::log::LogLevel;
use crate::outage::IS_CAPTURING;

/// An error may be its own source.
const SOURCES_MAX: usize = 32;

tokio::task_local! {
    /// The attempt whose handler is running.
    pub(crate) static CURRENT: Attempt;
}

/// A writer that copies what a `fmt` subscriber or layer prints inside a handler to the attempt's
/// log. The log gets the line as it was formatted, without colours, so the subscriber's filters and
/// redaction apply to it. Tasks that a handler spawns need [`Attempt::capture_logs`].
///
/// ```
/// use tracing_subscriber::fmt::writer::MakeWriterExt;
///
/// tracing_subscriber::fmt().with_writer(std::io::stderr.and(cronoq::log_writer())).init();
/// ```
#[must_use]
pub fn log_writer() -> impl for<'a> MakeWriter<'a> + Send + Sync + 'static {
    IS_CAPTURING.store(true, Ordering::Relaxed);
    LogWriter
}

/// A layer that copies the events of handlers to their attempts' logs, from the debug level up.
/// Lines include the fields of spans that the handler has entered. Narrow it with `with_filter`.
///
/// It formats fields itself, so it stores in clear what another layer redacts. [`log_writer`] does
/// not.
#[must_use]
pub fn log_layer<S: Subscriber>() -> impl Layer<S> {
    IS_CAPTURING.store(true, Ordering::Relaxed);
    LogLayer::default()
}

impl Attempt {
    /// Makes [`log_writer`] and [`log_layer`] treat a future as part of this attempt, for `tokio::spawn`.
    pub fn capture_logs<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), work)
    }
}

struct LogWriter;

impl MakeWriter<'_> for LogWriter {
    type Writer = Line;

    fn make_writer(&self) -> Line {
        Line::new(LogLevel::Info)
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Line {
        Line::new(level_of(*metadata.level()))
    }
}

/// Collects one event, and logs it when dropped.
struct Line {
    attempt: Option<Attempt>,
    level: LogLevel,
    bytes: Vec<u8>,
}

impl Line {
    fn new(level: LogLevel) -> Self {
        Self { attempt: CURRENT.try_with(Clone::clone).ok(), level, bytes: Vec::new() }
    }
}

impl io::Write for Line {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.attempt.is_some() {
            self.bytes.extend_from_slice(bytes);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        if let Some(attempt) = self.attempt.as_ref().filter(|_| !self.bytes.is_empty()) {
            let text = without_colours(&String::from_utf8_lossy(&self.bytes));
            attempt.log_at(self.level, text.trim());
        }
    }
}

/// Removes ANSI sequences of the form `ESC [ digits m`.
fn without_colours(text: &str) -> String {
    let is_parameter = |it: char| it.is_ascii_digit() || it == ';';
    let mut parts = text.split("\x1b[");
    let first = parts.next();
    let rest = parts.map(|it| it.trim_start_matches(is_parameter).strip_prefix('m').unwrap_or(it));
    first.into_iter().chain(rest).collect()
}

fn level_of(level: Level) -> LogLevel {
    match level {
        Level::TRACE | Level::DEBUG => LogLevel::Debug,
        Level::INFO => LogLevel::Info,
        Level::WARN => LogLevel::Warning,
        Level::ERROR => LogLevel::Error,
    }
}

thread_local! {
    /// The spans that this thread has entered, outermost first.
    static ENTERED: RefCell<Vec<Id>> = const { RefCell::new(Vec::new()) };
}

/// Keeps span fields itself, since its subscriber need not be a registry.
#[derive(Default)]
struct LogLayer {
    /// The fields of the open spans that were made inside attempts.
    spans: Mutex<HashMap<Id, String>>,
}

impl LogLayer {
    fn spans(&self) -> MutexGuard<'_, HashMap<Id, String>> {
        self.spans.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn line_of(&self, event: &Event<'_>) -> String {
        let mut line = text_of(event, true);
        let spans = self.spans();
        let _ = ENTERED.try_with(|ids| {
            line.extend(ids.borrow().iter().filter_map(|id| spans.get(id)).map(String::as_str));
        });
        line
    }
}

impl<S: Subscriber> Layer<S> for LogLayer {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, _context: Context<'_, S>) {
        if CURRENT.try_with(|_| ()).is_ok() {
            let fields = text_of(attributes, false);
            self.spans().insert(id.clone(), fields);
        }
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, _context: Context<'_, S>) {
        if CURRENT.try_with(|_| ()).is_ok() {
            let added = text_of(values, false);
            self.spans().entry(id.clone()).and_modify(|fields| fields.push_str(&added));
        }
    }

    fn on_enter(&self, id: &Id, _context: Context<'_, S>) {
        let _ = ENTERED.try_with(|ids| ids.borrow_mut().push(id.clone()));
    }

    fn on_exit(&self, id: &Id, _context: Context<'_, S>) {
        let _ = ENTERED.try_with(|ids| {
            let mut ids = ids.borrow_mut();
            if let Some(index) = ids.iter().rposition(|entered| entered == id) {
                ids.remove(index);
            }
        });
    }

    fn on_close(&self, id: Id, _context: Context<'_, S>) {
        self.spans().remove(&id);
    }

    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let level = *event.metadata().level();
        // Formatting the SDK's own warnings would count as printing them.
        if level != Level::TRACE && event.metadata().target() != "cronoq::outage" {
            // Events outside an attempt are not taken.
            let _ =
                CURRENT.try_with(|attempt| attempt.log_at(level_of(level), self.line_of(event)));
        }
    }
}

fn text_of(values: &impl RecordFields, is_event: bool) -> String {
    let mut text = Text { is_event, ..Text::default() };
    values.record(&mut text);
    text.message + &text.fields
}

#[derive(Default)]
struct Text {
    is_event: bool,
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // A value that fails to format leaves what it has written.
        let _ = match field.name() {
            "message" if self.is_event => write!(self.message, "{value:?}"),
            // Added by the bridge from the `log` crate.
            "log.target" | "log.module_path" | "log.file" | "log.line" => Ok(()),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }

    fn record_error(&mut self, field: &Field, value: &(dyn Error + 'static)) {
        let mut chain = String::new();
        for error in successors(Some(value), |&error| error.source()).take(SOURCES_MAX) {
            let _ = write!(chain, "{}{error}", if chain.is_empty() { "" } else { ": " });
        }
        self.record_debug(field, &format_args!("{chain}"));
    }
}

#[cfg(test)]
#[cfg(feature = "testing")]
mod tests {
    use tracing_subscriber::prelude::*;

    use crate::testing::{FakeAttempt, run_handler};
    use crate::{Attempt, HandlerError};

    /// Only the fields of the bridge from the `log` crate are left out, and a span has no message.
    #[tokio::test]
    async fn the_layer_keeps_fields_whatever_their_names() -> crate::Result<()> {
        // Unlike `log_layer()`, this does not turn on capturing for the other tests.
        let _default =
            tracing_subscriber::registry().with(super::LogLayer::default()).set_default();
        let handler = async |_: Attempt, (): ()| {
            tracing::info!(log.offset = 7, log.target = "bridge", "read");
            let _span = tracing::info_span!("send", message = 42).entered();
            tracing::info!(bytes = 1, "sent");
            Ok::<_, HandlerError>(())
        };
        let outcome = run_handler(handler, FakeAttempt::default()).await?;
        assert_eq!(outcome.lines, ["read log.offset=7", "sent bytes=1 message=42"]);
        Ok(())
    }

    /// The outermost error rarely names the cause.
    #[tokio::test]
    async fn the_layer_keeps_the_sources_of_an_error() -> crate::Result<()> {
        #[derive(Debug)]
        struct Upload(std::fmt::Error);
        impl std::fmt::Display for Upload {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("upload")
            }
        }
        impl std::error::Error for Upload {
            fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
                Some(&self.0)
            }
        }
        let _default =
            tracing_subscriber::registry().with(super::LogLayer::default()).set_default();
        let handler = async |_: Attempt, (): ()| {
            tracing::warn!(error = &Upload(std::fmt::Error) as &dyn std::error::Error, "failed");
            Ok::<_, HandlerError>(())
        };
        let outcome = run_handler(handler, FakeAttempt::default()).await?;
        assert_eq!(outcome.lines, [format!("failed error=upload: {}", std::fmt::Error)]);
        Ok(())
    }
}
