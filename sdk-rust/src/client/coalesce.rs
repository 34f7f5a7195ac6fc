//! Coalesces concurrent submits into batched requests.
//!
//! A submit goes out as soon as the scheduler comes to it, together with all that arrived by then
//! for its pool. Two requests of a pool may be in flight, more if they are full; what arrives
//! meanwhile forms the next ones, each bounded by count and by half a message. Every caller keeps
//! its own deadline, cancellation and outcome.
//!
//! Rules a change must keep: tasks of different pools share no request and do not wait for each
//! other, since they may be of different shards, one of which is slow or gone; a caller that gave
//! up before its request went out is not submitted; a lost request is sent again only for tasks
//! with a key, unless nothing was executed; a task for a full pool is sent again alone, as a call
//! that parks.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::client::submit_member::{Admitted, Member, SharedStage, Stage};
use crate::errors::{Error, ErrorReason, Result};
use crate::options::{ClientOptions, MESSAGE_ROOM};
use crate::proto;
use crate::proto::submit_outcome::Outcome as SubmitOutcome;
use crate::spec::TaskSpec;
use crate::transport::calls::{Caller, Delays, may_repeat, out_of_time, rpc};
use crate::transport::connection::status_error;
use crate::transport::convert::{missing, write_spec};

pub(crate) const SUBMITS_IN_FLIGHT: usize = 2;
/// Full requests gain nothing from waiting, and more of them keep a server busy during its commits.
const FULL_SUBMITS_IN_FLIGHT: usize = 5;
/// Calls that park for a full pool occupy the server each; the rest wait here in order.
const PARKED_MAX: usize = 64;
/// Pools beyond which those are forgotten for which nothing is in flight.
const BATCHERS_KEPT: usize = 64;
/// Bytes around one task in its request.
const TASK_ROOM: usize = 8;

/// A request that is being filled: tasks and whose they are, in order.
#[derive(Default)]
struct Batch {
    entries: Vec<(Member, proto::TaskSpec)>,
    size: usize,
}

fn fits_request(options: &ClientOptions, count: usize, size: usize) -> bool {
    count <= options.max_tasks_per_batch && size <= options.max_message_bytes / 2
}

/// Up to one request's worth of a call's tasks. Queued one by one, they could be split over two
/// concurrent requests and be admitted out of order.
#[derive(Default)]
pub(crate) struct TaskGroup {
    by_pool: Vec<(Arc<PoolBatcher>, Batch)>,
    count: usize,
    size: usize,
}

impl TaskGroup {
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    fn push(&mut self, batcher: &Arc<PoolBatcher>, entry: (Member, proto::TaskSpec), size: usize) {
        self.count += 1;
        self.size += size;
        match self.by_pool.iter_mut().find(|(known, _)| Arc::ptr_eq(known, batcher)) {
            Some((_, batch)) => {
                batch.entries.push(entry);
                batch.size += size;
            }
            None => self.by_pool.push((Arc::clone(batcher), Batch { entries: vec![entry], size })),
        }
    }

    /// Queues the tasks and empties the group.
    pub(crate) fn flush(&mut self) {
        for (batcher, batch) in std::mem::take(self).by_pool {
            batcher.enqueue(batch.entries.into_iter(), batch.size);
        }
    }
}

/// One caller's wait for its task to be admitted.
pub(crate) struct Waiting {
    batcher: Arc<PoolBatcher>,
    answer: oneshot::Receiver<Result<Admitted>>,
    stage: SharedStage,
    /// The count of failures when this task joined: earlier ones did not hold it up.
    failures_before: u64,
    ends_at: Instant,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Batch>,
    in_flight: usize,
    parked: VecDeque<(Member, proto::TaskSpec)>,
    parked_count: usize,
    /// The server has no `SubmitMany`.
    is_old: bool,
    /// Why the server is unavailable, if it is.
    last_error: Option<Error>,
    failures: u64,
}

impl State {
    fn record(&mut self, error: &Error) {
        if error.is_unavailable() {
            self.last_error = Some(error.clone());
            self.failures += 1;
        }
    }
}

/// Joins the submits of one client into requests, those to each pool by themselves.
pub(crate) struct Coalescer {
    caller: Arc<Caller>,
    batchers: Mutex<HashMap<String, Arc<PoolBatcher>>>,
}

impl Coalescer {
    pub(crate) fn new(caller: Arc<Caller>) -> Self {
        Self { caller, batchers: Mutex::default() }
    }

    fn batchers(&self) -> MutexGuard<'_, HashMap<String, Arc<PoolBatcher>>> {
        self.batchers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn batcher(&self, pool: &str) -> Arc<PoolBatcher> {
        let mut batchers = self.batchers();
        if let Some(found) = batchers.get(pool) {
            return Arc::clone(found);
        }
        if batchers.len() >= BATCHERS_KEPT {
            // A group may hold a batcher that has nothing queued yet.
            batchers.retain(|_, batcher| Arc::strong_count(batcher) > 1 || !batcher.is_idle());
        }
        let made = Arc::new(PoolBatcher {
            caller: Arc::clone(&self.caller),
            state: Mutex::default(),
            is_scheduled: AtomicBool::new(false),
        });
        batchers.insert(pool.to_owned(), Arc::clone(&made));
        made
    }

    /// Puts a task into the next request.
    pub(crate) fn enqueue(&self, spec: &TaskSpec, ends_at: Instant) -> Result<Waiting> {
        let (waiting, entry, size) = self.batcher(&spec.pool).encode(spec, ends_at)?;
        waiting.batcher.enqueue(std::iter::once(entry), size);
        Ok(waiting)
    }

    /// Adds a task to a group, which is flushed first if the task does not fit.
    pub(crate) fn add(
        &self,
        group: &mut TaskGroup,
        spec: &TaskSpec,
        ends_at: Instant,
    ) -> Result<Waiting> {
        let (waiting, entry, size) = self.batcher(&spec.pool).encode(spec, ends_at)?;
        if !fits_request(&self.caller.options, group.count + 1, group.size + size) {
            group.flush();
        }
        group.push(&waiting.batcher, entry, size);
        Ok(waiting)
    }

    /// True while enough requests wait for an answer to earlier ones. Those that only wait for the
    /// scheduler do not count.
    pub(crate) fn has_backlog(&self) -> bool {
        let backlog = |batcher: &Arc<PoolBatcher>| {
            let state = batcher.state();
            (state.in_flight + state.queue.len()).saturating_sub(FULL_SUBMITS_IN_FLIGHT)
        };
        self.batchers().values().map(backlog).sum::<usize>() > SUBMITS_IN_FLIGHT
    }
}

impl Waiting {
    /// Waits for a task's outcome, at most until its deadline.
    pub(crate) async fn admitted(&mut self) -> Result<Admitted> {
        match tokio::time::timeout_at(self.ends_at, &mut self.answer).await {
            Ok(Ok(Err(error))) if error.is_deadline() => Err(self.expire()),
            Ok(Ok(outcome)) => outcome,
            // Its request was dropped: only the end of the client or of its runtime does that.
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
struct PoolBatcher {
    caller: Arc<Caller>,
    state: Mutex<State>,
    is_scheduled: AtomicBool,
}

impl PoolBatcher {
    fn is_idle(&self) -> bool {
        let state = self.state();
        state.queue.is_empty()
            && state.in_flight == 0
            && state.parked_count == 0
            && !self.is_scheduled.load(Ordering::Acquire)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the caller's wait, the entry to queue, and its size.
    fn encode(
        self: Arc<Self>,
        spec: &TaskSpec,
        ends_at: Instant,
    ) -> Result<(Waiting, (Member, proto::TaskSpec), usize)> {
        if self.caller.is_closed() {
            return Err(Error::closed());
        }
        let options = &self.caller.options;
        let task = write_spec(spec, options.codec.as_ref())?;
        let size = task.encoded_len() + TASK_ROOM;
        let limit = options.max_message_bytes - MESSAGE_ROOM;
        if size > limit {
            let text = format!("task too large ({size} > {limit} bytes)");
            return Err(Error::of(ErrorReason::TooLarge, text));
        }
        let (reply, answer) = oneshot::channel();
        let stage = SharedStage::default();
        let member =
            Member { reply, stage: stage.clone(), ends_at, is_keyed: !spec.key.is_empty() };
        let failures_before = self.state().failures;
        let waiting = Waiting { batcher: self, answer, stage, failures_before, ends_at };
        Ok((waiting, (member, task), size))
    }

    /// Puts tasks into one request: the open one if they all fit, or else a new one.
    fn enqueue(
        self: &Arc<Self>,
        entries: impl ExactSizeIterator<Item = (Member, proto::TaskSpec)>,
        size: usize,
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
        if !state.queue.back().is_some_and(has_room) {
            state.queue.push_back(Batch::default());
        }
        if let Some(batch) = state.queue.back_mut() {
            batch.entries.extend(entries);
            batch.size += size;
        }
        self.schedule(&state);
    }

    fn may_send(&self, state: &State) -> bool {
        state.queue.front().is_some_and(|next| {
            let is_full = next.entries.len() >= self.caller.options.max_tasks_per_batch;
            state.in_flight < if is_full { FULL_SUBMITS_IN_FLIGHT } else { SUBMITS_IN_FLIGHT }
        })
    }

    fn schedule(self: &Arc<Self>, state: &State) {
        if self.may_send(state) && !self.is_scheduled.swap(true, Ordering::AcqRel) {
            let scheduled = Scheduled(Arc::clone(self));
            self.caller.spawn(async move {
                // Whoever is about to submit gets a random to come along.
                tokio::task::yield_now().await;
                let batcher = Arc::clone(&scheduled.0);
                drop(scheduled);
                batcher.pump();
            });
        }
    }

    fn pump(self: &Arc<Self>) {
        // Flights begin without the lock: one whose runtime is ending is over at once.
        let flights = self.next_flights();
        for (flight, batch) in flights {
            self.caller.spawn(async move { flight.0.send(batch).await });
        }
    }

    fn next_flights(self: &Arc<Self>) -> Vec<(Flight, Batch)> {
        let mut state = self.state();
        let mut flights = Vec::new();
        while self.may_send(&state)
            && let Some(mut batch) = state.queue.pop_front()
        {
            batch.entries.retain(|(member, _)| !member.is_gone());
            if !batch.entries.is_empty() {
                state.in_flight += 1;
                flights.push((Flight(Arc::clone(self)), batch));
            }
        }
        flights
    }

    /// Makes a request until none of its members is left.
    async fn send(self: &Arc<Self>, mut batch: Batch) {
        let mut delays = Delays::new(&self.caller.options);
        loop {
            if self.state().is_old {
                batch.entries.into_iter().for_each(|(member, task)| self.park(member, task));
                return;
            }
            let is_unsupported = self.try_send(&mut batch).await;
            if batch.entries.is_empty() {
                return;
            }
            if !is_unsupported {
                let last_error = self.state().last_error.clone();
                tokio::time::sleep(delays.next(last_error.as_ref())).await;
            }
        }
    }

    /// Sends once and leaves in the batch what has to be sent again. True if the server cannot.
    async fn try_send(self: &Arc<Self>, batch: &mut Batch) -> bool {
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
        let answer = self.caller.submit_many(tasks, left).await;
        let entries = std::mem::take(&mut batch.entries);
        let mut state = self.state();
        match answer {
            Ok(answer) => {
                state.last_error = None;
                drop(state);
                batch.entries = self.take(entries, answer.outcomes);
                false
            }
            Err(error) if error.is_unsupported() => {
                state.is_old = true;
                batch.entries = entries;
                true
            }
            Err(error) if error.reason() == Some(ErrorReason::TooLarge) && entries.len() > 1 => {
                // The server's limit is below ours: only the tasks that exceed it shall fail.
                drop(state);
                for (member, task) in entries {
                    self.park(member, task);
                }
                false
            }
            Err(error) => {
                state.record(&error);
                drop(state);
                batch.entries = fail(entries, &error);
                false
            }
        }
    }

    /// Gives each member its outcome and returns those that have to be sent again.
    fn take(
        self: &Arc<Self>,
        entries: Vec<(Member, proto::TaskSpec)>,
        outcomes: Vec<proto::SubmitOutcome>,
    ) -> Vec<(Member, proto::TaskSpec)> {
        let mut again = Vec::new();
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
                        self.park(member, task);
                    } else if may_repeat(&error, member.is_keyed) {
                        again.push((member, task));
                        self.state().record(&error);
                    } else {
                        member.settle(Err(error));
                    }
                }
                None => member.settle(Err(missing("an outcome"))),
            }
        }
        again
    }

    /// Has a task sent alone, by a call that waits for room.
    fn park(self: &Arc<Self>, member: Member, task: proto::TaskSpec) {
        let mut state = self.state();
        state.parked.push_back((member, task));
        if state.parked_count < PARKED_MAX {
            state.parked_count += 1;
            let this = Arc::clone(self);
            self.caller.spawn(async move { this.submit_parked().await });
        }
    }

    /// Sends parked tasks one after the other until none is left.
    async fn submit_parked(self: &Arc<Self>) {
        while let Some((member, task)) = self.next_parked() {
            let Some(mut member) = member.about_to_send(Instant::now()) else { continue };
            let request = proto::SubmitRequest { task: Some(task), ..Default::default() };
            let call = self.caller.call(
                "submit",
                rpc!(tasks, submit),
                request,
                member.is_keyed,
                member.ends_at,
            );
            // A caller that gives up takes its parked call with it.
            let answer = tokio::select! {
                answer = call => answer,
                () = member.reply.closed() => continue,
            };
            member.settle(answer.map(|admitted| (admitted.id, admitted.duplicate)));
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

/// Settles the members of a failed request, and returns those that are sent again.
fn fail(entries: Vec<(Member, proto::TaskSpec)>, error: &Error) -> Vec<(Member, proto::TaskSpec)> {
    let mut last = error.clone();
    if error.is_unavailable() {
        last = last.with_advice("the task may exist: only a submit with a key is safe to repeat");
    }
    let mut again = Vec::new();
    for (member, task) in entries {
        if !may_repeat(error, member.is_keyed) {
            member.settle(Err(last.clone()));
            continue;
        }
        if !member.is_keyed {
            member.reached(Stage::Unsent); // Without a key, only the unexecuted is repeated.
        }
        again.push((member, task));
    }
    again
}

/// The next look at the queue. One that never comes, since its runtime has ended, bars no other.
struct Scheduled(Arc<PoolBatcher>);

impl Drop for Scheduled {
    fn drop(&mut self) {
        // Without the lock, which who schedules holds: a runtime that is ending drops this at once.
        self.0.is_scheduled.store(false, Ordering::Release);
    }
}

/// A request in flight; its end, however it comes, makes room for the next.
struct Flight(Arc<PoolBatcher>);

impl Drop for Flight {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.in_flight -= 1;
        if !self.0.caller.is_closed() && tokio::runtime::Handle::try_current().is_ok() {
            self.0.schedule(&state);
        }
    }
}
