//! Logs one warning when a server becomes unreachable and one when it is back.

use std::fmt::{Arguments, Display};
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing::subscriber::NoSubscriber;

/// How long a connection attempt may stay unanswered before that is logged.
pub(crate) const SLOW_CONNECT: Duration = Duration::from_secs(3);
pub(crate) const NO_ANSWER_YET: &str = "no answer yet";

#[derive(Default)]
pub(crate) struct OutageLog {
    is_down: AtomicBool,
}

impl OutageLog {
    pub(crate) fn failed(&self, endpoint: &dyn Display, cause: &str) {
        if !self.is_down.swap(true, Ordering::Relaxed) {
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

fn warn(message: Arguments<'_>) {
    tracing::warn!("{message}");
    print_if_unsubscribed(message);
}

/// Prints to stderr what even a program without a `tracing` subscriber must see.
pub(crate) fn print_if_unsubscribed(message: Arguments<'_>) {
    if tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>) {
        // Not `eprintln!`, which panics on a closed pipe.
        let _ = std::io::stderr().write_all(format!("cronoq: {message}\n").as_bytes());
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
