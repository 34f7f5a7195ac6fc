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
    /// It is in the middle of a poll, which lasts if its function blocks.
    is_busy: bool,
}

#[derive(Default)]
pub(crate) struct RunningSteps {
    by_name: HashMap<String, Running>,
    /// How often any of them was polled.
    polls: u64,
    /// What polls an async handler, and how often it has done so while steps ran.
    handler: Option<Poller>,
    handler_polls: u64,
}

/// The counts of polls at a moment when all steps were woken.
#[derive(Clone, Copy)]
pub(crate) struct Probe {
    polls: u64,
    /// `None` if the caller's own task holds every step.
    handler_polls: Option<u64>,
}

impl Probe {
    pub(crate) const fn is_of_own_task(self) -> bool {
        self.handler_polls.is_none()
    }

    pub(crate) const fn has_same_polls(self, earlier: Self) -> bool {
        self.polls == earlier.polls
    }

    /// Whether the tasks that hold the steps have had a turn since. The handler's first poll may
    /// have begun before the earlier probe.
    pub(crate) fn has_had_turn_since(self, earlier: Self) -> bool {
        self.handler_polls.zip(earlier.handler_polls).is_none_or(|(now, then)| now > then + 1)
    }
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
            step.is_busy = true;
        }
    }

    pub(crate) fn note_pending(&mut self, name: &str) {
        if let Some(step) = self.by_name.get_mut(name) {
            step.is_busy = false;
        }
    }

    pub(crate) fn note_handler_poll(&mut self) {
        self.handler = Some(Poller::current());
        self.handler_polls += u64::from(!self.is_empty());
    }

    /// Whether the caller is a tokio task, and not known to be the handler's.
    pub(crate) fn is_other_than_handler(&self) -> bool {
        tokio::task::try_id().is_some_and(|id| self.handler != Some(Poller::Task(id)))
    }

    /// Wakes the steps, and returns their count of polls so far; `None` if one blocks its thread.
    pub(crate) fn wake_all(&self) -> Option<u64> {
        for step in self.by_name.values() {
            step.polled_by.as_ref().filter(|_| !step.is_busy)?.1.wake_by_ref();
        }
        Some(self.polls)
    }

    /// If the caller's task and the handler's hold every step, wakes the steps. A count of polls that
    /// has not changed after those tasks' turn means that they do not poll them, as in the body of a
    /// loop over a `buffered` stream.
    pub(crate) fn probe(&self) -> Option<Probe> {
        let (caller, mut handler_polls) = (Poller::current(), None);
        for step in self.by_name.values() {
            let (poller, waker) = step.polled_by.as_ref()?;
            if *poller != caller {
                if self.handler != Some(*poller) {
                    return None;
                }
                handler_polls = Some(self.handler_polls);
            }
            waker.wake_by_ref();
        }
        Some(Probe { polls: self.polls, handler_polls })
    }
}
