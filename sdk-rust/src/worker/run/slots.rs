//! A worker's slots: the handlers that run, and the leases that wait for a slot.
//!
//! Leases wait if they were prefetched (WP-100 to WP-105), or if their slot is still taken by a
//! handler that was told to stop (WP-11). The server bounds their number and their bytes.
//!
//! The worker's thread and the handlers' tasks share this state. With prefetch, a task whose handler
//! has ended starts the next lease itself, so that the slot does not wait for that thread. Every
//! outcome goes through one channel, also that of a lease that never starts, which keeps the reports
//! in the order that the server infers starts from.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::attempt::outcome::Outcome;
use crate::attempt::running::RunningAttempt;
use crate::attempt::{Attempt, Host};
use crate::clock::Moment;
use crate::worker::handlers::{Handlers, Interceptor, execute};
use crate::worker::leftovers::IN_SLOT;

/// How long a prefetched lease may wait for a slot.
const PREFETCH_WAIT_MAX: Duration = Duration::from_secs(1);
/// Tasks whose kind had no handler here, remembered so that the second time is the last.
const UNKNOWN_MAX: usize = 1024;

/// An attempt and how it ended, or a step that it recorded.
pub(super) type Ended = (Arc<RunningAttempt>, Outcome);

/// The slots of one start of a worker.
pub(super) struct Slots {
    pub(super) count: usize,
    pub(super) handlers: Handlers,
    pub(super) interceptors: Arc<[Arc<dyn Interceptor>]>,
    /// Where handlers run.
    pub(super) runtime: Handle,
    pub(super) host: Arc<dyn Host>,
    pub(super) epoch: Instant,
    pub(super) ends: UnboundedSender<Ended>,
    pub(super) occupancy: Mutex<Occupancy>,
}

/// What is in the slots and in front of them.
#[derive(Default)]
pub(super) struct Occupancy {
    backlog: VecDeque<Arc<RunningAttempt>>,
    /// Tasks of the handlers that run, by the serial number of their run.
    active: HashMap<u64, (AbortHandle, Weak<()>)>,
    /// Slots that handlers of earlier starts take.
    leftovers: usize,
    unknown: VecDeque<u64>,
}

impl Slots {
    fn lock(&self) -> MutexGuard<'_, Occupancy> {
        self.occupancy.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// True if no handler runs.
    pub(super) fn are_free(&self) -> bool {
        self.lock().active.is_empty()
    }

    /// Takes leases, and starts those that find a slot.
    pub(super) fn enqueue(self: &Arc<Self>, runs: Vec<Arc<RunningAttempt>>) {
        let mut occupancy = self.lock();
        occupancy.backlog.extend(runs);
        self.start_waiting(&mut occupancy);
    }

    /// Frees the slots that attempts still hold after their end, and fills them.
    pub(super) fn release(self: &Arc<Self>, ended: &[Ended]) {
        let mut occupancy = self.lock();
        for (run, _) in ended.iter().filter(|(_, outcome)| outcome.is_final()) {
            occupancy.active.remove(&run.serial);
        }
        self.start_waiting(&mut occupancy);
    }

    /// Starts leases in order while slots are free (WP-11, WP-101).
    fn start_waiting(self: &Arc<Self>, occupancy: &mut Occupancy) {
        while occupancy.active.len() + occupancy.leftovers < self.count
            && let Some(next) = occupancy.backlog.front()
        {
            if self.is_overdue(next) {
                // The worker's thread is late, as after a pause of the process.
                self.give_back_prefetched(occupancy);
            } else if let Some(run) = occupancy.backlog.pop_front() {
                self.start(run, occupancy);
            }
        }
    }

    fn start(self: &Arc<Self>, run: Arc<RunningAttempt>, occupancy: &mut Occupancy) {
        if run.stop().is_some() {
            let outcome = Outcome::unstarted("stopped before it began");
            self.report(run, outcome);
        } else if let Some(handler) = self.handlers.find(&run.message.kind) {
            let serial = run.serial;
            let attempt = Attempt { run: Arc::clone(&run), host: Arc::clone(&self.host) };
            let work = execute(Arc::clone(handler), attempt, Arc::clone(&self.interceptors));
            let slot = SlotGuard { slots: Arc::clone(self), run: Some(run) };
            let in_slot = Arc::new(());
            let handler = Arc::downgrade(&in_slot);
            let work = IN_SLOT.scope(in_slot, work);
            let task = self.runtime.spawn(async move { slot.end(work.await) });
            occupancy.active.insert(serial, (task.abort_handle(), handler));
        } else {
            let outcome = occupancy.unknown_kind(&run);
            self.report(run, outcome);
        }
    }

    fn report(&self, run: Arc<RunningAttempt>, outcome: Outcome) {
        // A stopped worker ignores further outcomes.
        let _ = self.ends.send((run, outcome));
    }

    fn is_overdue(&self, run: &RunningAttempt) -> bool {
        run.is_prefetched() && self.epoch.elapsed() >= run.arrived_at + PREFETCH_WAIT_MAX
    }

    /// When `give_back_overdue` is to be called next.
    pub(super) fn give_back_at(&self) -> Moment {
        self.lock().oldest_prefetched().map_or(Moment::MAX, |it| it.arrived_at + PREFETCH_WAIT_MAX)
    }

    /// Gives the prefetched leases back if the oldest has waited for too long (WP-102).
    pub(super) fn give_back_overdue(&self) {
        let mut occupancy = self.lock();
        if occupancy.oldest_prefetched().is_some_and(|run| self.is_overdue(run)) {
            self.give_back_prefetched(&mut occupancy);
        }
    }

    /// The younger leases go back too, or they would overtake the oldest.
    fn give_back_prefetched(&self, occupancy: &mut Occupancy) {
        self.give_back(occupancy, "no slot became free", RunningAttempt::is_prefetched);
    }

    /// WP-41, WP-103
    pub(super) fn give_back_all(&self) {
        self.give_back(&mut self.lock(), "worker is stopping", |_| true);
    }

    /// Gives back those of the stopped leases that wait (WP-104). Returns the attempts whose stop the
    /// user hears of: not those that have just ended, nor prefetched ones that never started.
    pub(super) fn give_back_stopped(
        &self,
        mut stopped: Vec<Arc<RunningAttempt>>,
    ) -> Vec<Arc<RunningAttempt>> {
        if stopped.is_empty() {
            return stopped;
        }
        let mut occupancy = self.lock();
        let unprefetched = occupancy.backlog.iter().filter(|run| !run.is_prefetched());
        let waiting: HashSet<u64> = unprefetched.map(|run| run.serial).collect();
        self.give_back(&mut occupancy, "stopped before it began", |run| run.stop().is_some());
        stopped
            .retain(|it| occupancy.active.contains_key(&it.serial) || waiting.contains(&it.serial));
        stopped
    }

    /// Takes some leases out of the backlog, and has them reported in order.
    fn give_back(
        &self,
        occupancy: &mut Occupancy,
        reason: &'static str,
        is_chosen: impl Fn(&RunningAttempt) -> bool,
    ) {
        occupancy.backlog.retain(|run| {
            let is_given_back = is_chosen(run);
            if is_given_back {
                self.report(Arc::clone(run), Outcome::unstarted(reason));
            }
            !is_given_back
        });
    }

    /// Drops the handlers where they wait, and starts no others. Returns them, for `Leftovers`.
    pub(super) fn abort(&self) -> Vec<Weak<()>> {
        let mut occupancy = self.lock();
        occupancy.backlog.clear();
        occupancy.active.values().for_each(|(task, _)| task.abort());
        occupancy.active.values().map(|(_, handler)| Weak::clone(handler)).collect()
    }

    /// Leaves so many slots to handlers of earlier starts, and fills the others.
    pub(super) fn set_leftovers(self: &Arc<Self>, count: usize) {
        let mut occupancy = self.lock();
        occupancy.leftovers = count;
        self.start_waiting(&mut occupancy);
    }
}

impl Occupancy {
    fn oldest_prefetched(&self) -> Option<&RunningAttempt> {
        self.backlog.iter().map(Arc::as_ref).find(|run| run.is_prefetched())
    }

    /// WP-13: nacked the first time, since another worker may know it; permanent the second.
    fn unknown_kind(&mut self, run: &RunningAttempt) -> Outcome {
        let text = format!("no handler for kind {:?}", run.message.kind);
        let task = run.message.task_id;
        if self.unknown.contains(&task) {
            return Outcome::permanent(text);
        }
        self.unknown.push_back(task);
        if self.unknown.len() > UNKNOWN_MAX {
            self.unknown.pop_front();
        }
        Outcome::nacked(text)
    }
}

/// Occupies a slot for a handler, and reports its end however its task ends.
struct SlotGuard {
    slots: Arc<Slots>,
    run: Option<Arc<RunningAttempt>>,
}

impl SlotGuard {
    fn end(mut self, outcome: Outcome) {
        let Some(run) = self.run.take() else { return };
        if !run.is_prefetched() {
            // The next lease comes only after this report, so the worker's thread frees the slot.
            return self.slots.report(run, outcome);
        }
        let mut occupancy = self.slots.lock();
        occupancy.active.remove(&run.serial);
        self.slots.report(run, outcome);
        self.slots.start_waiting(&mut occupancy);
    }
}

impl Drop for SlotGuard {
    // This must not lock: a runtime that is gone drops the task inside `spawn`, under the lock.
    fn drop(&mut self) {
        if let Some(run) = self.run.take() {
            self.slots.report(run, Outcome::retryable("the handler was dropped before it ended"));
        }
    }
}
