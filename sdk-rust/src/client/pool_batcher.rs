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
use crate::proto::submit_outcome::Outcome as SubmitOutcome;
use crate::spec::NewTask;
use crate::transport::calls::{Caller, Delays, may_repeat, out_of_time};
use crate::transport::connection::status_error;
use crate::transport::convert::{is_sequenced, missing, write_task};
use crate::transport::versions::refused_version;

pub(crate) const SUBMITS_IN_FLIGHT: usize = 2;
/// Full requests gain nothing from waiting, and more of them keep a server busy during its commits.
const FULL_SUBMITS_IN_FLIGHT: usize = 5;
/// Calls that park for a full pool occupy the server each; the rest wait here in order.
const PARKED_MAX: usize = 64;
/// Tasks in the first request after a refusal in a sequence; it doubles while all are admitted.
/// Resending all of them each time would take quadratic time at a full pool.
const RESEND_WINDOW: usize = 32;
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

    /// Makes a request until none of its members is left.
    async fn send(self: &Arc<Self>, flight: &mut Flight) {
        let unsettled = &mut flight.unsettled;
        let mut delays = Delays::new(&self.caller.options);
        let mut window = RESEND_WINDOW;
        loop {
            let Unsettled { alone, batch, later } = unsettled;
            if self.state().is_old
                && later.is_empty()
                && !batch.entries.iter().any(|(_, task)| is_sequenced(task))
            {
                batch.entries.drain(..).for_each(|(member, task)| self.park(member, task));
                return;
            }
            let needs_pause = self.try_send(batch).await;
            alone.extend(batch.entries.extract_if(.., |(member, _)| member.goes_alone));
            if alone.front().is_some_and(|(member, _)| member.met_full_pool()) {
                if !flight.is_sequenced && !flight.is_set_aside {
                    // It may wait long for room, so it gives up its place in the lane.
                    flight.is_set_aside = true;
                    let mut state = self.state();
                    state.plain.set_aside += 1;
                    self.schedule(&state);
                }
                Box::pin(self.send_with_bypass(unsettled, flight.is_sequenced)).await;
            } else {
                self.send_alone(alone).await;
            }
            let Unsettled { batch, later, .. } = unsettled;
            if batch.entries.is_empty() && later.is_empty() {
                return;
            }
            if !later.is_empty() || (batch.has_sequenced() && !needs_pause) {
                window = if batch.entries.is_empty() { window * 2 } else { RESEND_WINDOW };
                batch.entries.append(later);
                *later = batch.entries.split_off(window.min(batch.entries.len()));
            }
            if needs_pause {
                let last_error = self.state().last_error.clone();
                tokio::time::sleep(delays.next(last_error.as_ref())).await;
            }
        }
    }

    /// Sends once and leaves in the batch what has to be sent again. True if that must wait.
    async fn try_send(self: &Arc<Self>, batch: &mut Batch) -> bool {
        if let Err(error) = batch.locate_gaps(&self.caller).await {
            self.state().record(&error);
            for (member, _) in batch.entries.extract_if(.., |(one, _)| one.fails_with(&error)) {
                member.settle(Err(error.clone()));
            }
            if batch.entries.iter().any(|(member, _)| member.needs_lookup()) {
                return true;
            }
        }
        let now = Instant::now();
        batch.entries = std::mem::take(&mut batch.entries)
            .into_iter()
            .filter_map(|(member, task)| Some((member.about_to_send(now)?, task)))
            .collect();
        let Some(last) = batch.entries.iter().map(|(member, _)| member.ends_at).max() else {
            return false;
        };
        let tasks = batch.entries.iter().map(|(_, task)| task).collect();
        let left = last.saturating_duration_since(Instant::now());
        let kind_defaults = batch.entries.iter().map(|(member, _)| member.kind_defaults).collect();
        let answer = self.caller.submit_many(tasks, kind_defaults, left).await;
        if parts_tasks(&answer) {
            batch.find_order(&self.caller).await;
        }
        let entries = std::mem::take(&mut batch.entries);
        let mut state = self.state();
        match answer {
            Ok(answer) => {
                state.last_error = None;
                drop(state);
                self.take(entries, answer.outcomes, &mut batch.entries)
            }
            Err(error) if error.is_unsupported() => {
                // A server that lacks a call without a version in its path is older than 7.
                let version = refused_version(&error).unwrap_or(7);
                let (newer, plain): (Vec<_>, Vec<_>) =
                    entries.into_iter().partition(|(_, task)| task.need().version >= version);
                state.is_old |= newer.is_empty();
                for (member, _) in newer {
                    member.settle(Err(error.clone()));
                }
                batch.entries = plain;
                false
            }
            Err(error) if is_too_large(&error) && entries.len() > 1 => {
                // The server's limit is below ours: only the tasks that exceed it shall fail.
                drop(state);
                for (member, task) in entries {
                    if member.is_ordered {
                        batch.entries.push((Member { goes_alone: true, ..member }, task));
                    } else {
                        self.park(member, task);
                    }
                }
                false
            }
            Err(error) => {
                state.record(&error);
                drop(state);
                batch.entries = fail(entries, &error);
                true
            }
        }
    }

    /// Gives each member its outcome, or adds it to `again`. True if sending those must wait.
    fn take(
        self: &Arc<Self>,
        entries: Vec<(Member, proto::TaskSpec)>,
        outcomes: Vec<proto::SubmitOutcome>,
        again: &mut Vec<(Member, proto::TaskSpec)>,
    ) -> bool {
        let (count, mut is_unavailable, mut is_full) = (entries.len(), false, false);
        let mut outcomes = outcomes.into_iter();
        for (index, (member, task)) in entries.into_iter().enumerate() {
            match outcomes.next().and_then(|outcome| outcome.outcome) {
                Some(SubmitOutcome::Response(admitted)) => {
                    member.settle(Ok((admitted.id, admitted.duplicate)));
                }
                Some(SubmitOutcome::Error(status)) => {
                    let error = status_error(&status, &format!("tasks[{index}]."));
                    if error.reason() == Some(ErrorReason::QueueFull) {
                        member.reached(Stage::Refused(error));
                        if member.is_ordered {
                            // The first waits for room, and then the others try again together.
                            again.push((Member { goes_alone: !is_full, ..member }, task));
                            is_full = true;
                        } else {
                            self.park(member, task);
                        }
                    } else if error.reason() == Some(ErrorReason::PredecessorRefused) {
                        member.will_resend();
                        again.push((Member { is_ordered: true, ..member }, task));
                    } else if may_repeat(&error, member.is_keyed) {
                        again.push((member, task));
                        self.state().record(&error);
                        is_unavailable = true;
                    } else {
                        member.settle(Err(error));
                    }
                }
                None => member.settle(Err(missing("an outcome"))),
            }
        }
        is_unavailable || (again.len() == count && !is_full)
    }

    /// Has a task sent alone, by a call that waits for room.
    fn park(self: &Arc<Self>, member: Member, task: proto::TaskSpec) {
        let mut state = self.state();
        state.parked.push_back((member, task));
        if state.parked_count < PARKED_MAX {
            state.parked_count += 1;
            drop(state);
            let batcher = Arc::clone(self);
            let sender = ParkedSender { batcher, alone: VecDeque::new(), is_done: false };
            self.caller.spawn(sender.send());
        }
    }

    /// Sends tasks one by one. Each stays in the queue during its call, which may be dropped.
    async fn send_alone(&self, alone: &mut VecDeque<(Member, proto::TaskSpec)>) {
        let mut delays = Delays::new(&self.caller.options);
        while let Some((next, _)) = alone.front() {
            if let Err(error) = next.locate_gap(&self.caller).await {
                if !next.fails_with(&error) {
                    tokio::time::sleep(delays.next(Some(&error))).await;
                } else if let Some((member, _)) = alone.pop_front() {
                    member.settle(Err(error));
                }
                continue;
            }
            let Some((member, task)) = alone.pop_front() else { break };
            let Some(member) = member.about_to_send(Instant::now()) else { continue };
            let call = self.caller.submit_alone(task.clone(), member.kind_defaults, member.ends_at);
            alone.push_front((member, task));
            // A caller that gives up takes its parked call with it.
            let answer = tokio::select! {
                answer = call => answer,
                () = alone[0].0.reply.closed() => Err(out_of_time("submit", None)),
            };
            if let Some((member, _)) = alone.pop_front() {
                member.settle(answer.map(|admitted| (admitted.id, admitted.duplicate)));
            }
        }
    }

    fn next_parked(&self) -> Option<(Member, proto::TaskSpec)> {
        let mut state = self.state();
        loop {
            match state.parked.pop_front() {
                Some((member, _)) if member.is_gone() => {}
                Some(entry) => return Some(entry),
                None => {
                    state.parked_count -= 1;
                    return None;
                }
            }
        }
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
            batch.entries.push((Member { goes_alone: false, ..member }, task));
        }
    }
    batch
}

fn is_too_large(error: &Error) -> bool {
    matches!(error.reason(), Some(ErrorReason::TooLarge | ErrorReason::BatchTooLarge))
}

/// Whether tasks without a sequence go on alone after this answer.
fn parts_tasks(answer: &Result<proto::SubmitManyResponse>) -> bool {
    let is_full = |row: &proto::SubmitOutcome| match &row.outcome {
        Some(SubmitOutcome::Error(status)) => {
            status_error(status, "").reason() == Some(ErrorReason::QueueFull)
        }
        _ => false,
    };
    match answer {
        Ok(answer) => answer.outcomes.iter().any(is_full),
        Err(error) => is_too_large(error),
    }
}

/// Settles the members of a failed request, and returns those that are sent again.
fn fail(entries: Vec<(Member, proto::TaskSpec)>, error: &Error) -> Vec<(Member, proto::TaskSpec)> {
    let mut last = error.clone();
    if error.is_unavailable() {
        last = last.with_advice(MAY_EXIST);
    }
    let mut again = Vec::new();
    for (member, task) in entries {
        if !may_repeat(error, member.is_keyed) {
            member.settle(Err(last.clone()));
            continue;
        }
        member.will_resend();
        again.push((member, task));
    }
    again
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

/// Sends parked tasks one after the other until none is left.
struct ParkedSender {
    batcher: Arc<PoolBatcher>,
    alone: VecDeque<(Member, proto::TaskSpec)>,
    is_done: bool,
}

impl ParkedSender {
    async fn send(mut self) {
        while let Some(entry) = self.batcher.next_parked() {
            self.alone.push_back(entry);
            self.batcher.send_alone(&mut self.alone).await;
        }
        self.is_done = true;
    }
}

impl Drop for ParkedSender {
    fn drop(&mut self) {
        if self.is_done {
            return;
        }
        let mut state = self.batcher.state();
        state.parked_count -= 1;
        self.alone.append(&mut state.parked);
        drop(state);
        // One request each, since together they may exceed its bounds.
        for entry in self.alone.drain(..).rev() {
            self.batcher.requeue(vec![entry], false);
        }
        self.batcher.alert_callers();
    }
}
