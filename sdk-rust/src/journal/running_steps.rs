//! The steps of an attempt that have begun and have no receipt yet.

use std::collections::HashMap;
use std::task::Waker;
use std::thread::ThreadId;

use tokio_util::sync::CancellationToken;

/// What polls a future: a tokio task, or a thread in `block_on`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Poller {
    Task(tokio::task::Id),
    Thread(ThreadId),
}

impl Poller {
    fn current() -> Self {
        tokio::task::try_id().map_or_else(|| Self::Thread(std::thread::current().id()), Self::Task)
    }
}

#[derive(Default)]
struct Running {
    /// Cancelled by the step's receipt.
    durable: CancellationToken,
    /// `None` for a blocking step.
    polled_by: Option<(Poller, Waker)>,
}

#[derive(Default)]
pub(crate) struct RunningSteps {
    by_name: HashMap<String, Running>,
    /// How often any of them was polled.
    polls: u64,
}

impl RunningSteps {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// The name of one of them, for messages.
    pub(crate) fn any_name(&self) -> Option<&String> {
        self.by_name.keys().min()
    }

    /// Returns the token that the step's receipt cancels.
    pub(crate) fn begin(&mut self, name: &str) -> CancellationToken {
        self.by_name.entry(name.to_owned()).or_default().durable.clone()
    }

    pub(crate) fn confirm(&self, name: &str) {
        if let Some(step) = self.by_name.get(name) {
            step.durable.cancel();
        }
    }

    pub(crate) fn end(&mut self, name: &str) {
        self.by_name.remove(name);
    }

    pub(crate) fn note_poll(&mut self, name: &str, waker: &Waker) {
        self.polls += 1;
        if let Some(step) = self.by_name.get_mut(name) {
            step.polled_by = Some((Poller::current(), waker.clone()));
        }
    }

    /// If the caller's own task holds every step, wakes them and returns the count of polls so far.
    /// A count that has not changed by the next probe means that the task does not poll them, as in
    /// the body of a loop over a `buffered` stream.
    pub(crate) fn probe(&self) -> Option<u64> {
        let caller = Poller::current();
        for step in self.by_name.values() {
            let (_, waker) = step.polled_by.as_ref().filter(|(poller, _)| *poller == caller)?;
            waker.wake_by_ref();
        }
        Some(self.polls)
    }
}
