//! Writes the log lines about attempts, in order, on a thread of its own.
//!
//! A subscriber may block, as while a handler holds the lock of stdout. On the worker's thread that
//! would stop the heartbeats, and on the program's runtime the timers that the handler waits for.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;

use tokio::sync::oneshot;

type Line = Box<dyn FnOnce() + Send>;

/// Its thread ends once it is dropped and all lines are written.
pub(crate) struct TaskLog(mpsc::Sender<Line>);

impl TaskLog {
    pub(crate) fn start() -> Self {
        let (sender, lines) = mpsc::channel::<Line>();
        // Without a thread, `write` finds the channel closed.
        let _ = std::thread::Builder::new().name("cronoq-log".to_owned()).spawn(move || {
            for line in lines {
                // A subscriber that cannot write may panic, and then nothing can be logged.
                let _ = catch_unwind(AssertUnwindSafe(line));
            }
        });
        Self(sender)
    }

    pub(crate) fn write(&self, line: impl FnOnce() + Send + 'static) {
        if let Err(unsent) = self.0.send(Box::new(line)) {
            (unsent.0)();
        }
    }

    /// Resolves when the lines so far are written.
    pub(crate) fn flushed(&self) -> oneshot::Receiver<()> {
        let (last, written) = oneshot::channel();
        self.write(move || drop(last));
        written
    }
}
