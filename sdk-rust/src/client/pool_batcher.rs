//! Sends the submits to one pool as batched requests.
//!
//! A submit goes out as soon as the scheduler comes to it, together with all that arrived by then
//! for its pool. Two requests of a pool may be in flight, more if they are full; what arrives
//! meanwhile forms the next ones, each bounded by count and by half a message. Every caller keeps
//! its own deadline, cancellation and outcome.
//!
//! Rules a change must keep: a caller that gave up before its request went out is not submitted; a
//! lost request is sent again only for tasks with a key, unless nothing was executed; a task for a
//! full pool is sent again alone, as a call that parks.
//!
//! Requests with sequenced tasks have a queue of their own. One of them is in flight per pool, until
//! each of its sequenced tasks is admitted, refused permanently or abandoned, so none is overtaken
//! within its sequence.

mod bypass;
mod parked;
mod request;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use prost::Message as _;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::client::submit_member::{Admitted, Member, SharedStage, Stage};
use crate::errors::{Error, ErrorKind, ErrorReason, Result};
use crate::options::{ClientOptions, MESSAGE_ROOM};
use crate::proto;
use crate::spec::NewTask;
use crate::transport::calls::{Caller, out_of_time};
use crate::transport::convert::{is_sequenced, write_task};

pub(crate) const SUBMITS_IN_FLIGHT: usize = 2;
/// Full requests gain nothing from waiting, and more of them keep a server busy during its commits.
const FULL_SUBMITS_IN_FLIGHT: usize = 5;
/// Calls that park for a full pool occupy the server each; the rest wait here in order.
const PARKED_MAX: usize = 64;
/// Bytes around one task in its request.
const TASK_ROOM: usize = 8;
const MAY_EXIST: &str = "the task may exist: only a submit with a key is safe to repeat";

/// A request that is being filled: tasks and whose they are, in order.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) entries: Vec<(Member, proto::TaskSpec)>,
    pub(super) size: usize,
}

impl Batch {
    pub(super) fn has_sequenced(&self) -> bool {
        self.entries.iter().any(|(member, _)| member.is_ordered)
    }

    async fn locate_gaps(&self, caller: &Caller) -> Result<()> {
        for (member, _) in &self.entries {
            member.locate_gap(caller).await?;
        }
        Ok(())
    }

    /// Marks the tasks that must stay in order, before they part.
    pub(super) async fn find_order(&mut self, caller: &Caller) {
        for (member, _) in &mut self.entries {
            if !member.is_ordered
                && let Some(place) = &member.place
            {
                member.is_ordered = place.may_have_sequence(caller, member.ends_at).await;
            }
        }
    }
}

pub(super) fn fits_request(options: &ClientOptions, count: usize, size: usize) -> bool {
    count <= options.max_tasks_per_batch && size <= options.max_message_bytes / 2
}

/// One caller's wait for its task to be admitted.
pub(crate) struct Waiting {
    pub(super) batcher: Arc<PoolBatcher>,
    answer: oneshot::Receiver<Result<Admitted>>,
    stage: SharedStage,
    /// The count of failures when this task joined: earlier ones did not hold it up.
    failures_before: u64,
    ends_at: Instant,
}

#[derive(Default)]
struct Lane {
    queue: VecDeque<Batch>,
    in_flight: usize,
    /// Requests in flight that wait in the order of a kind's sequence.
    set_aside: usize,
}

impl Lane {
    fn len(&self) -> usize {
        self.queue.len() + self.in_flight
    }

    /// Leaves out only so many requests that are set aside, since each parks a call.
    fn places_taken(&self) -> usize {
        self.in_flight - self.set_aside.min(PARKED_MAX)
    }
}

#[derive(Default)]
struct State {
    plain: Lane,
    sequenced: Lane,
    parked: VecDeque<(Member, proto::TaskSpec)>,
    parked_count: usize,
    bypass_at: Option<Instant>,
    /// The server has no `SubmitMany`.
    is_old: bool,
    /// Why the server is unavailable, if it is.
    last_error: Option<Error>,
    failures: u64,
}

impl State {
    fn lane(&mut self, is_sequenced: bool) -> &mut Lane {
        if is_sequenced { &mut self.sequenced } else { &mut self.plain }
    }

    fn record(&mut self, error: &Error) {
        if error.is_unavailable() {
            self.last_error = Some(error.clone());
            self.failures += 1;
        }
    }
}

impl Waiting {
    /// Waits for a task's outcome, at most until its deadline.
    pub(crate) async fn admitted(&mut self) -> Result<Admitted> {
        let (answer, batcher) = (&mut self.answer, &self.batcher);
        let answered = async {
            loop {
                let orphaned = batcher.orphaned.notified();
                if batcher.is_orphaned.swap(false, Ordering::AcqRel) {
                    batcher.schedule(&batcher.state());
                }
                tokio::select! {
                    biased;
                    outcome = &mut *answer => return outcome,
                    // Closing drops the requests in flight, but not the queued ones.
                    closed = batcher.caller.while_open(std::future::pending()) => return Ok(closed),
                    // This runtime may be the one that is ending.
                    () = orphaned => tokio::task::yield_now().await,
                }
            }
        };
        match tokio::time::timeout_at(self.ends_at, answered).await {
            Ok(Ok(Err(error))) if error.is_deadline() => Err(self.expire()),
            Ok(Ok(outcome)) => outcome,
            // Its request was dropped: only the end of the client does that.
            Ok(Err(_)) => Err(Error::closed()),
            Err(_) => Err(self.expire()),
        }
    }

    /// The error of a task whose deadline has passed, with what held it up.
    fn expire(&self) -> Error {
        let reached = self.stage.expire();
        let state = self.batcher.state();
        let last_error =
            state.last_error.as_ref().filter(|_| state.failures > self.failures_before);
        match reached {
            Stage::Refused(full) => full,
            Stage::Unsent => out_of_time("submit", last_error).never_executed(),
            Stage::MayExist | Stage::Expired => out_of_time("submit", last_error),
        }
    }
}

/// Joins the submits of one client to one pool into requests.
pub(super) struct PoolBatcher {
    pub(super) caller: Arc<Caller>,
    state: Mutex<State>,
    is_scheduled: AtomicBool,
    /// A runtime has ended, so a caller on another one must schedule the queue.
    is_orphaned: AtomicBool,
    orphaned: Notify,
}

impl PoolBatcher {
    pub(super) fn new(caller: Arc<Caller>) -> Self {
        Self {
            caller,
            state: Mutex::default(),
            is_scheduled: AtomicBool::new(false),
            is_orphaned: AtomicBool::new(false),
            orphaned: Notify::new(),
        }
    }

    /// Counts the requests that wait for an answer to earlier ones, but not those that only wait for
    /// the scheduler or to keep their order.
    pub(super) fn backlog(&self) -> usize {
        let state = self.state();
        (state.plain.queue.len() + state.plain.places_taken())
            .saturating_sub(FULL_SUBMITS_IN_FLIGHT)
            + state.sequenced.len().saturating_sub(FULL_SUBMITS_IN_FLIGHT)
    }

    fn alert_callers(&self) {
        if !self.caller.is_closed() {
            self.is_orphaned.store(true, Ordering::Release);
            self.orphaned.notify_waiters();
        }
    }

    /// Takes back tasks whose runtime has ended. Those already sent count as a lost request.
    fn requeue(&self, entries: Vec<(Member, proto::TaskSpec)>, is_sequenced: bool) {
        if entries.is_empty() || self.caller.is_closed() {
            return;
        }
        let batch = resendable(entries);
        self.state().lane(is_sequenced).queue.push_front(batch);
    }

    pub(super) fn is_idle(&self) -> bool {
        let state = self.state();
        state.plain.len() + state.sequenced.len() == 0
            && state.parked_count == 0
            && !self.is_scheduled.load(Ordering::Acquire)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the caller's wait, the entry to queue, and its size.
    pub(super) fn encode(
        self: Arc<Self>,
        task: &NewTask,
        ends_at: Instant,
    ) -> Result<(Waiting, (Member, proto::TaskSpec), usize)> {
        if self.caller.is_closed() {
            return Err(Error::closed());
        }
        let options = &self.caller.options;
        let kind_defaults = task.spec.asks_for_kind_defaults();
        let task = write_task(task, options.codec.as_ref())?;
        let size = task.encoded_len() + TASK_ROOM;
        let limit = options.max_message_bytes - MESSAGE_ROOM;
        if size > limit {
            let text = format!("task too large ({size} > {limit} bytes)");
            return Err(Error::of(ErrorReason::TooLarge, text));
        }
        let (reply, answer) = oneshot::channel();
        let stage = SharedStage::default();
        let member = Member {
            reply,
            stage: stage.clone(),
            ends_at,
            is_keyed: !task.key.is_empty(),
            kind_defaults,
            is_ordered: is_sequenced(&task),
            goes_alone: false,
            was_lost: false,
            place: None,
        };
        let failures_before = self.state().failures;
        let waiting = Waiting { batcher: self, answer, stage, failures_before, ends_at };
        Ok((waiting, (member, task), size))
    }

    /// Puts tasks into one request: the open one if they all fit, or else a new one.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        entries: impl ExactSizeIterator<Item = (Member, proto::TaskSpec)>,
        size: usize,
        is_sequenced: bool,
    ) {
        if self.caller.is_closed() {
            return; // Dropping the entries tells their callers.
        }
        let mut state = self.state();
        let has_room = |batch: &Batch| {
            fits_request(
                &self.caller.options,
                batch.entries.len() + entries.len(),
                batch.size + size,
            )
        };
        // Requests leave from the front, so the last in the queue is the one being filled.
        let queue = &mut state.lane(is_sequenced).queue;
        if !queue.back().is_some_and(has_room) {
            queue.push_back(Batch::default());
        }
        if let Some(batch) = queue.back_mut() {
            batch.entries.extend(entries);
            batch.size += size;
        }
        self.schedule(&state);
    }

    fn may_send(&self, state: &State, is_sequenced: bool) -> bool {
        if is_sequenced {
            return state.sequenced.in_flight == 0 && !state.sequenced.queue.is_empty();
        }
        state.plain.queue.front().is_some_and(|next| {
            let is_full = next.entries.len() >= self.caller.options.max_tasks_per_batch;
            state.plain.places_taken()
                < if is_full { FULL_SUBMITS_IN_FLIGHT } else { SUBMITS_IN_FLIGHT }
        })
    }

    fn schedule(self: &Arc<Self>, state: &State) {
        let has_work = self.may_send(state, false) || self.may_send(state, true);
        if has_work && !self.is_scheduled.swap(true, Ordering::AcqRel) {
            let scheduled = Scheduled(Some(Arc::clone(self)));
            self.caller.spawn(async move {
                // Yield, so that concurrent submits can join the request.
                tokio::task::yield_now().await;
                scheduled.flush();
            });
        }
    }

    fn pump(self: &Arc<Self>) {
        // Spawn without the lock: a runtime that is shutting down drops the task at once.
        let flights = self.next_flights();
        for flight in flights {
            self.caller.spawn(flight.send());
        }
    }

    fn next_flights(self: &Arc<Self>) -> Vec<Flight> {
        let mut state = self.state();
        let mut flights = Vec::new();
        for is_sequenced in [false, true] {
            while self.may_send(&state, is_sequenced)
                && let Some(mut batch) = state.lane(is_sequenced).queue.pop_front()
            {
                // A list that is being dropped may still have later tasks, which must see the gap.
                for (member, _) in batch.entries.extract_if(.., |(member, _)| member.is_gone()) {
                    member.settle(Err(out_of_time("submit", None)));
                }
                if !batch.entries.is_empty() {
                    state.lane(is_sequenced).in_flight += 1;
                    let unsettled = Unsettled { batch, ..Unsettled::default() };
                    flights.push(Flight {
                        batcher: Arc::clone(self),
                        is_sequenced,
                        is_set_aside: false,
                        unsettled,
                    });
                }
            }
        }
        flights
    }
}

/// Fails the tasks of a dropped request that are not safe to repeat, and returns the others.
fn resendable(entries: Vec<(Member, proto::TaskSpec)>) -> Batch {
    let lost = Error::new(ErrorKind::Unavailable, "the runtime of the request has ended");
    let mut batch = Batch::default();
    for (member, task) in entries {
        if member.may_exist() && !member.is_keyed {
            member.settle(Err(lost.clone().with_advice(MAY_EXIST)));
        } else {
            batch.size += task.encoded_len() + TASK_ROOM;
            let was_lost = member.was_lost || member.may_exist();
            batch.entries.push((Member { goes_alone: false, was_lost, ..member }, task));
        }
    }
    batch
}

/// A scheduled flush of the queue. If its runtime ends first, another can be scheduled.
struct Scheduled(Option<Arc<PoolBatcher>>);

impl Scheduled {
    fn flush(mut self) {
        if let Some(batcher) = self.0.take() {
            batcher.is_scheduled.store(false, Ordering::Release);
            batcher.pump();
        }
    }
}

impl Drop for Scheduled {
    fn drop(&mut self) {
        // Must not lock: a runtime that is shutting down drops this while the spawner has the lock.
        if let Some(batcher) = &self.0 {
            batcher.is_scheduled.store(false, Ordering::Release);
            batcher.alert_callers();
        }
    }
}

/// The tasks of a request that have no outcome yet, in the order in which they are sent.
#[derive(Default)]
struct Unsettled {
    alone: VecDeque<(Member, proto::TaskSpec)>,
    batch: Batch,
    later: Vec<(Member, proto::TaskSpec)>,
}

/// A request in flight; its end, however it comes, makes room for the next.
struct Flight {
    batcher: Arc<PoolBatcher>,
    is_sequenced: bool,
    is_set_aside: bool,
    unsettled: Unsettled,
}

impl Flight {
    async fn send(mut self) {
        Arc::clone(&self.batcher).send(&mut self).await;
    }
}

impl Drop for Flight {
    fn drop(&mut self) {
        let Unsettled { alone, batch, later } = std::mem::take(&mut self.unsettled);
        let entries = alone.into_iter().chain(batch.entries).chain(later).collect();
        self.batcher.requeue(entries, self.is_sequenced);
        let mut state = self.batcher.state();
        state.lane(self.is_sequenced).in_flight -= 1;
        state.plain.set_aside -= usize::from(self.is_set_aside);
        if !self.batcher.caller.is_closed() && tokio::runtime::Handle::try_current().is_ok() {
            self.batcher.schedule(&state);
        } else {
            self.batcher.alert_callers();
        }
    }
}
