//! The warnings and errors that every program must see, such as an unreachable server.

use std::cell::Cell;
use std::collections::VecDeque;
use std::fmt::{self, Arguments, Display};
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing::Level;
use tracing::subscriber::NoSubscriber;

use crate::clock::Moment;

/// How long a connection attempt may stay unanswered before that is logged.
pub(crate) const SLOW_CONNECT: Duration = Duration::from_secs(3);
pub(crate) const NO_ANSWER_YET: &str = "no answer yet";
const CUTS_TO_WARN: usize = 3;
const CUTS_WINDOW: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(crate) struct OutageLog {
    is_down: AtomicBool,
}

impl OutageLog {
    pub(crate) fn failed(&self, endpoint: &dyn Display, cause: &str) {
        if !is_runtime_ending() && !self.is_down.swap(true, Ordering::Relaxed) {
            let repeated = format!("cannot connect to {endpoint}: ");
            let cause = cause.strip_prefix(&repeated).unwrap_or(cause);
            warn(format_args!("cannot reach {endpoint}: {cause}; retrying"));
        }
    }

    /// Ends an outage; true if there was one.
    pub(crate) fn connected(&self, endpoint: &dyn Display) -> bool {
        let was_down = self.is_down.swap(false, Ordering::Relaxed);
        if was_down {
            warn(format_args!("connected to {endpoint}"));
        }
        was_down
    }
}

/// Whether the runtime is shutting down, as after `main` has returned. It may drop a connection's
/// task before that of a stream, which then sees a broken connection although the server is up.
fn is_runtime_ending() -> bool {
    tokio::runtime::Handle::try_current().is_ok_and(|runtime| {
        // Tokio has no call for this, but such a runtime cancels a new task at once.
        let probe = runtime.spawn(std::future::pending::<()>());
        let is_cancelled = probe.is_finished();
        probe.abort();
        is_cancelled
    })
}

/// Warns when streams keep ending unannounced (WP-35).
#[derive(Default)]
pub(crate) struct CutLog {
    cuts: VecDeque<Moment>,
    warned_at: Option<Moment>,
}

impl CutLog {
    /// Counts a cut; true if it is time to warn.
    fn add(&mut self, now: Moment) -> bool {
        let is_recent = |moment: &Moment| now.saturating_sub(*moment) < CUTS_WINDOW;
        self.cuts.retain(is_recent);
        self.cuts.push_back(now);
        let is_due = self.cuts.len() >= CUTS_TO_WARN && !self.warned_at.iter().any(is_recent);
        if is_due {
            self.warned_at = Some(now);
        }
        is_due
    }

    pub(crate) fn cut(&mut self, endpoint: &str, reason: &str, now: Moment) {
        if self.add(now) {
            warn(format_args!(
                "the stream to {endpoint} was cut {CUTS_TO_WARN} times in 10 minutes ({reason}); \
                 unless the server restarted, a proxy may limit the size or duration of a \
                 request (nginx: set client_max_body_size 0 and raise grpc_read_timeout)"
            ));
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Severity {
    Warning,
    Error,
}

fn warn(message: Arguments<'_>) {
    announce(Severity::Warning, message);
}

/// Logs what every program must see: through `tracing`, or to stderr if nothing there prints it.
pub(crate) fn announce(severity: Severity, message: Arguments<'_>) {
    let text = Tracked::new(message);
    match severity {
        Severity::Warning => tracing::warn!("{text}"),
        Severity::Error => tracing::error!("{text}"),
    }
    text.print_if_unread(severity, message);
}

/// A field of an event that knows whether a subscriber formatted it.
pub(crate) struct Tracked<T> {
    value: T,
    was_read: Cell<bool>,
}

impl<T: Display> Display for Tracked<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.was_read.set(true);
        self.value.fmt(f)
    }
}

impl<T> Tracked<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value, was_read: Cell::new(false) }
    }

    /// Prints to stderr if the program has no subscriber, or one that only captures attempts' logs.
    pub(crate) fn print_if_unread(&self, severity: Severity, message: Arguments<'_>) {
        let is_enabled = || match severity {
            Severity::Warning => tracing::enabled!(Level::WARN),
            Severity::Error => tracing::enabled!(Level::ERROR),
        };
        if tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>)
            || (IS_CAPTURING.load(Ordering::Relaxed) && !self.was_read.get() && is_enabled())
        {
            // Not `eprintln!`, which panics on a closed pipe.
            let _ = std::io::stderr().write_all(format!("cronoq: {message}\n").as_bytes());
        }
    }
}

/// Awaits `work`, and calls `notify` if it takes longer than `limit`.
pub(crate) async fn if_slow<T>(
    work: impl Future<Output = T>,
    limit: Duration,
    notify: impl FnOnce(),
) -> T {
    let mut work = Box::pin(work);
    if let Ok(done) = tokio::time::timeout(limit, &mut work).await {
        return done;
    }
    notify();
    work.await
}

/// Whether the program has made a log layer.
pub(crate) static IS_CAPTURING: AtomicBool = AtomicBool::new(false);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_the_runtime_is_no_outage() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let handle = runtime.handle().clone();
        let is_logged = || {
            let _entered = handle.enter();
            let log = OutageLog::default();
            log.failed(&"server", "broken pipe");
            log.connected(&"server")
        };
        assert!(is_logged());
        drop(runtime);
        assert!(!is_logged());
    }

    #[test]
    fn three_cuts_in_ten_minutes_warn_once() {
        let mut log = CutLog::default();
        let minutes = [0, 6, 12, 13, 14, 22, 23];
        let warned = minutes.into_iter().filter(|it| log.add(Duration::from_secs(it * 60)));
        assert_eq!(warned.collect::<Vec<_>>(), [13, 23]);
    }
}
