//! Multiplexes concurrent waits over a few streams.
//!
//! Waits that begin together go out as one `WaitMany` stream. Few streams are open at a time: when
//! all are in use, new waits gather for a moment and then join the smallest one, which is reopened.
//! Targets are ids, since answers carry ids only. Waits change nothing, so a stream that ends or
//! breaks is opened again for what is still unanswered, in slices that the server allows.
//!
//! Reopening is a handover: the server registers the new stream and then ends the old ones, whose
//! answers count first. So no end is missed, even if its task is deleted or redriven at once. A
//! stream is also handed over when the server says that its slice is expiring. Joins wait for all
//! handovers. On a server before protocol 8, a join cancels the old streams instead.
//!
//! A redrive can overtake an answer. So every wait is sent, even if its task is already awaited,
//! and an end other than success answers only the waits that began before its request. A later wait
//! falls back on that end if the task is gone by then: an earlier waiter may have deleted it.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clock::FOREVER;
use crate::enums::TaskStatus;
use crate::errors::{Error, ErrorReason, Result};
use crate::proto;
use crate::spec::TaskRef;
use crate::transport::calls::{Caller, Delays, SLICE_ROOM, rpc};
use crate::transport::columns::unpack_results;
use crate::transport::connection::status_error;
use crate::transport::convert::{read_result, write_ref};
use crate::views::TaskResult;

const STREAMS_MAX: usize = 4;
const TARGETS_PER_STREAM: usize = 10_000;
/// How long new waits gather while all streams are in use.
const GATHER: Duration = Duration::from_millis(5);
/// Replaced streams are cancelled after this long, so that a silent shard cannot block other waits.
const HANDOVER: Duration = Duration::from_secs(2);
/// A handover needs all inherited targets in one request. This many fit any message size limit.
const INHERITED_MAX: usize = 20_000;
/// Steady new waits could reopen every stream before a distant server's answers arrive. So every
/// nth join merges the streams younger than n joins into one, and pins that for n joins. Join 36,
/// say, takes the streams of joins 1 to 35, and is not reopened before join 72. Thus every target
/// gets ever longer turns, up to a second, while at most three streams are pinned.
const PIN_SPANS: [u64; 3] = [216, 36, 6];
/// Single waits at a time toward a server that has no shared ones.
const SINGLE_MAX: usize = 256;

/// Where the outcome of one wait goes.
struct Reply {
    sender: oneshot::Sender<Result<TaskResult>>,
    fallback: Option<Box<TaskResult>>,
}

/// One open stream and its unanswered waits.
struct Stream {
    targets: HashSet<u64>,
    is_open: bool,
    /// Cancelled to end the stream, or because it has ended.
    ended: CancellationToken,
    /// Time is counted in joins.
    opened_at: u64,
    pinned_until: u64,
}

/// The replacement of some streams; dropping it cancels them.
struct Handover {
    replaces: Vec<u64>,
    /// Cancelled to end those streams, or because they have ended.
    done: CancellationToken,
}

impl Drop for Handover {
    fn drop(&mut self) {
        self.done.cancel();
    }
}

#[derive(Default)]
struct State {
    waiting: HashMap<u64, Vec<(u64, Reply)>>,
    fresh: HashSet<u64>,
    streams: HashMap<u64, Stream>,
    /// Cut short when a stream becomes free.
    gathering: CancellationToken,
    numbers: u64,
    joins: u64,
    /// The server has no `WaitMany`.
    is_old: bool,
    lacks_handover: bool,
    /// `done` of the latest handovers.
    handovers: Vec<CancellationToken>,
}

impl State {
    /// Returns those younger than the span, or else the smallest that is not pinned.
    fn streams_to_reopen(&self, pin_span: u64) -> Vec<u64> {
        let unpinned = self.streams.iter().filter(|(_, stream)| stream.pinned_until <= self.joins);
        let (mut chosen, older): (Vec<_>, Vec<_>) =
            unpinned.partition(|(_, stream)| self.joins - stream.opened_at < pin_span);
        if chosen.is_empty() {
            chosen.extend(older.into_iter().min_by_key(|(_, stream)| stream.targets.len()));
        }
        chosen.into_iter().map(|(number, _)| *number).collect()
    }

    /// Takes out the streams to reopen; returns their targets, and those that are to be drained.
    fn retire(&mut self, pin_span: u64) -> (HashSet<u64>, Vec<(u64, CancellationToken)>) {
        let (mut inherited, mut replaced) = (HashSet::new(), Vec::new());
        for number in self.streams_to_reopen(pin_span) {
            let Some(mut stream) = self.streams.remove(&number) else { continue };
            stream.targets.retain(|target| self.waiting.contains_key(target));
            inherited.extend(&stream.targets);
            if stream.is_open && !stream.targets.is_empty() && !self.lacks_handover {
                replaced.push((number, stream.ended));
            } else {
                stream.ended.cancel();
            }
        }
        if inherited.len() > INHERITED_MAX {
            for (_, ended) in replaced.drain(..) {
                ended.cancel();
            }
        }
        (inherited, replaced)
    }

    /// Returns `done` of a handover that new waits must wait for.
    fn blocking_handover(&self) -> Option<CancellationToken> {
        let running = self.handovers.iter().find(|done| !done.is_cancelled());
        running.filter(|_| self.streams.len() >= STREAMS_MAX).cloned()
    }

    /// Notes whether a stream has a call in flight; false if it has been replaced.
    fn set_open(&mut self, number: u64, is_open: bool) -> bool {
        self.streams.get_mut(&number).map(|stream| stream.is_open = is_open).is_some()
    }

    fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    fn take_fresh(&mut self) -> HashSet<u64> {
        let mut fresh = std::mem::take(&mut self.fresh);
        fresh.retain(|target| self.waiting.contains_key(target));
        fresh
    }

    /// Hands out an answer to a request that was sent when `asked_at` was the latest number.
    fn answer(&mut self, target: u64, outcome: &Result<TaskResult>, asked_at: u64) {
        let mut later = Vec::new();
        if outcome.as_ref().is_ok_and(|result| result.status != TaskStatus::Succeeded)
            && let Some(replies) = self.waiting.get_mut(&target)
        {
            later = replies.split_off(replies.partition_point(|(number, _)| *number <= asked_at));
            for (_, reply) in &mut later {
                reply.fallback = outcome.clone().ok().map(Box::new);
            }
        }
        self.settle(target, outcome);
        if !later.is_empty() {
            self.waiting.insert(target, later);
        }
    }

    /// Notifies all waiters of a task.
    fn settle(&mut self, target: u64, outcome: &Result<TaskResult>) {
        let reason = outcome.as_ref().err().and_then(Error::reason);
        for (_, reply) in self.waiting.remove(&target).unwrap_or_default() {
            let own = match reply.fallback {
                Some(end) if reason == Some(ErrorReason::TaskUnknown) => Ok(*end),
                _ => outcome.clone(),
            };
            // The caller may have given up.
            let _ = reply.sender.send(own);
        }
    }
}

/// Joins the waits of one client into streams.
pub(crate) struct SharedWaits {
    caller: Arc<Caller>,
    singles: Semaphore,
    /// Makes random stream ids of stream numbers.
    stream_ids: RandomState,
    state: Mutex<State>,
    is_scheduled: AtomicBool,
    /// Work has ended with its runtime, and waits on other runtimes may depend on it.
    is_orphaned: AtomicBool,
    orphaned: Notify,
}

/// Alerts the waits if it is dropped while it still has them.
struct Unfinished(Option<Arc<SharedWaits>>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        // Must not lock the state, like `Scheduled`.
        if let Some(waits) = &self.0 {
            waits.is_orphaned.store(true, Ordering::Release);
            waits.orphaned.notify_waiters();
        }
    }
}

/// A scheduled flush of the new waits. If its runtime ends first, another can be scheduled.
struct Scheduled(Arc<SharedWaits>);

impl Drop for Scheduled {
    fn drop(&mut self) {
        // Must not lock: a runtime that is shutting down drops this while the spawner has the lock.
        self.0.is_scheduled.store(false, Ordering::Release);
    }
}

/// One wait; dropping it ends it.
pub(crate) struct Wait {
    waits: Arc<SharedWaits>,
    target: u64,
    number: u64,
    answer: oneshot::Receiver<Result<TaskResult>>,
}

impl Wait {
    /// The task's result, once it has ended.
    pub(crate) async fn result(mut self) -> Result<TaskResult> {
        let (answer, waits) = (&mut self.answer, &self.waits);
        let answered = async {
            loop {
                let orphaned = waits.orphaned.notified();
                waits.adopt_orphans();
                tokio::select! {
                    biased;
                    found = &mut *answer => return found.unwrap_or_else(|_| Err(Error::closed())),
                    // This runtime may be the one that is ending.
                    () = orphaned => tokio::task::yield_now().await,
                }
            }
        };
        waits.caller.while_open(answered).await
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        let mut state = self.waits.state();
        if let Some(replies) = state.waiting.get_mut(&self.target) {
            replies.retain(|(number, _)| *number != self.number);
            if replies.is_empty() {
                state.waiting.remove(&self.target);
            }
        }
    }
}

impl SharedWaits {
    pub(crate) fn new(caller: Arc<Caller>) -> Self {
        Self {
            caller,
            singles: Semaphore::new(SINGLE_MAX),
            stream_ids: RandomState::new(),
            state: Mutex::default(),
            is_scheduled: AtomicBool::new(false),
            is_orphaned: AtomicBool::new(false),
            orphaned: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How long one call waits: no longer than can be added to an instant.
    fn slice(&self) -> Duration {
        self.caller.options.max_wait.min(FOREVER)
    }

    /// Starts a wait for a task id.
    pub(crate) fn begin(self: &Arc<Self>, target: u64) -> Result<Wait> {
        if target == 0 {
            // Older servers would refuse the whole shared request.
            return Err(Error::invalid_field("id", "0 is not a task id"));
        }
        // Adopting later would cancel the stream that this wait is about to open.
        self.adopt_orphans();
        let (sender, answer) = oneshot::channel();
        let mut state = self.state();
        let number = state.number();
        let replies = state.waiting.entry(target).or_default();
        replies.push((number, Reply { sender, fallback: None }));
        if replies.len() == 1 || !state.is_old {
            state.fresh.insert(target);
            self.schedule();
        }
        drop(state);
        Ok(Wait { waits: Arc::clone(self), target, number, answer })
    }

    fn spawn(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) {
        // One value, so that the work is dropped before the waits are alerted.
        let guarded = (Box::pin(work), Unfinished(Some(Arc::clone(self))));
        self.caller.spawn(async move {
            let mut guarded = guarded;
            guarded.0.as_mut().await;
            guarded.1.0.take();
        });
    }

    /// Asks again for all that is unanswered, if a runtime has taken some work with it.
    fn adopt_orphans(self: &Arc<Self>) {
        if self.is_orphaned.swap(false, Ordering::AcqRel) {
            let mut state = self.state();
            for (_, stream) in state.streams.drain() {
                stream.ended.cancel();
            }
            state.fresh = state.waiting.keys().copied().collect();
            self.schedule();
        }
    }

    fn schedule(self: &Arc<Self>) {
        if !self.caller.is_closed() && !self.is_scheduled.swap(true, Ordering::AcqRel) {
            let scheduled = Scheduled(Arc::clone(self));
            self.spawn(async move {
                let waits = Arc::clone(&scheduled.0);
                waits.open_fresh(scheduled).await;
            });
        }
    }

    async fn open_fresh(self: Arc<Self>, scheduled: Scheduled) {
        // Yield, so that concurrent waits can join the stream.
        tokio::task::yield_now().await;
        let gathering = {
            let state = self.state();
            let is_full = !state.is_old && state.streams.len() >= STREAMS_MAX;
            is_full.then(|| state.gathering.clone())
        };
        if let Some(gathering) = gathering {
            gathering.run_until_cancelled(tokio::time::sleep(GATHER)).await;
        }
        let mut state = loop {
            let handover = {
                let state = self.state();
                let Some(handover) = state.blocking_handover() else { break state };
                handover
            };
            // The limit is for a handover on another runtime, which may be idle.
            let _ = tokio::time::timeout(HANDOVER, handover.cancelled()).await;
            handover.cancel();
        };
        drop(scheduled);
        state.gathering = CancellationToken::new();
        let targets = state.take_fresh();
        if state.is_old {
            self.wait_singly(targets);
            return;
        }
        let mut pin_span = 0;
        let (mut inherited, mut replaced) = (HashSet::new(), Vec::new());
        if state.streams.len() >= STREAMS_MAX {
            state.joins += 1;
            let joins = state.joins;
            pin_span = PIN_SPANS.into_iter().find(|span| joins.is_multiple_of(*span)).unwrap_or(0);
            (inherited, replaced) = state.retire(pin_span);
        }
        let targets: Vec<u64> =
            inherited.iter().chain(targets.difference(&inherited)).copied().collect();
        let pin = state.joins..state.joins + pin_span;
        let mut first_size = 0;
        if let Some(handover) = self.drain(&mut state, replaced) {
            first_size = inherited.len().max(TARGETS_PER_STREAM).min(targets.len());
            self.open(&mut state, &targets[..first_size], &pin, Some(handover));
        }
        for part in targets[first_size..].chunks(TARGETS_PER_STREAM) {
            self.open(&mut state, part, &pin, None);
        }
    }

    /// Replaces an expiring stream with one of the same age and pin.
    fn renew(self: &Arc<Self>, number: u64) {
        let owed = self.still_owed(number);
        let mut state = self.state();
        if !owed.is_empty()
            && !state.lacks_handover
            && let Some(old) = state.streams.remove(&number)
        {
            let handover = self.drain(&mut state, vec![(number, old.ended)]);
            self.open(&mut state, &owed, &(old.opened_at..old.pinned_until), handover);
        }
    }

    /// Lets replaced streams be read to their end.
    fn drain(
        self: &Arc<Self>,
        state: &mut State,
        replaced: Vec<(u64, CancellationToken)>,
    ) -> Option<Handover> {
        if replaced.is_empty() {
            return None;
        }
        let ids = replaced.iter().map(|(number, _)| self.stream_ids.hash_one(number)).collect();
        let done = CancellationToken::new();
        state.handovers.retain(|earlier| !earlier.is_cancelled());
        state.handovers.push(done.clone());
        let handover = Handover { replaces: ids, done: done.clone() };
        let tokens = replaced.iter().map(|(_, ended)| ended).chain([&done]);
        let guards: Vec<_> = tokens.cloned().map(CancellationToken::drop_guard).collect();
        self.spawn(async move {
            let all_ended = async {
                for (_, ended) in &replaced {
                    ended.cancelled().await;
                }
            };
            done.run_until_cancelled(tokio::time::timeout(HANDOVER, all_ended)).await;
            drop(guards);
        });
        Some(handover)
    }

    fn open(
        self: &Arc<Self>,
        state: &mut State,
        targets: &[u64],
        pin: &Range<u64>,
        handover: Option<Handover>,
    ) {
        let number = state.number();
        let ended = CancellationToken::new();
        let stream = Stream {
            targets: targets.iter().copied().collect(),
            is_open: false,
            ended: ended.clone(),
            opened_at: pin.start,
            pinned_until: pin.end,
        };
        state.streams.insert(number, stream);
        let this = Arc::clone(self);
        self.spawn(async move {
            ended.run_until_cancelled(this.follow(number, handover)).await;
            ended.cancel();
            this.release(number);
        });
    }

    /// Keeps a stream open until all its waits are answered.
    async fn follow(self: &Arc<Self>, number: u64, mut handover: Option<Handover>) {
        let mut delays = Delays::new(&self.caller.options);
        loop {
            let owed = self.still_owed(number);
            if owed.is_empty() || !self.state().set_open(number, true) {
                return;
            }
            let mut last_error = None;
            let outcome = self.read(number, owed, handover.as_ref(), &mut delays).await;
            if !self.state().set_open(number, false) {
                return;
            }
            let needs_pause = match outcome {
                Ok(needs_pause) => needs_pause,
                Err(error) if error.is_unsupported() && handover.is_some() => {
                    self.state().lacks_handover = true;
                    handover = None;
                    false
                }
                Err(error) if error.is_unsupported() => {
                    self.state().is_old = true;
                    self.wait_singly(self.still_owed(number).into_iter().collect());
                    return;
                }
                Err(error) if error.is_unavailable() || error.is_deadline() => {
                    last_error = Some(error);
                    true
                }
                Err(error) => {
                    let owed = self.still_owed(number);
                    let mut state = self.state();
                    for target in owed {
                        state.settle(target, &Err(error.clone()));
                    }
                    return;
                }
            };
            if needs_pause {
                tokio::time::sleep(delays.next(last_error.as_ref())).await;
            }
        }
    }

    fn release(self: &Arc<Self>, number: u64) {
        let mut state = self.state();
        if state.streams.remove(&number).is_some() {
            // A stream is free: nothing to gather for any more.
            state.gathering.cancel();
        }
    }

    fn still_owed(&self, number: u64) -> Vec<u64> {
        let mut state = self.state();
        let State { waiting, streams, .. } = &mut *state;
        let Some(stream) = streams.get_mut(&number) else { return Vec::new() };
        stream.targets.retain(|target| waiting.contains_key(target));
        stream.targets.iter().copied().collect()
    }

    /// Reads one stream to its end; true if the next should back off.
    async fn read(
        self: &Arc<Self>,
        number: u64,
        ids: Vec<u64>,
        handover: Option<&Handover>,
        delays: &mut Delays,
    ) -> Result<bool> {
        let slice = self.slice();
        let asked_at = self.state().numbers;
        let began_at = Instant::now();
        let request = proto::WaitManyRequest {
            ids,
            columns: true,
            stream_id: self.stream_ids.hash_one(number),
            replaces: handover.map_or_default(|handover| handover.replaces.clone()),
            timeout_s: Some(slice.as_secs_f64()),
            ..Default::default()
        };
        let ends_at = began_at + slice + SLICE_ROOM;
        // A stream is open only once its first answer has come.
        let opening = self.caller.open(rpc!(tasks, wait_many), request);
        let Ok(opened) = tokio::time::timeout_at(ends_at, opening).await else { return Ok(false) };
        let mut answers = opened?;
        let mut has_failed_part = false;
        while let Ok(next) = tokio::time::timeout_at(ends_at, answers.next()).await {
            let Some(mut message) = next? else { break };
            if let Some(handover) = handover {
                handover.done.cancelled().await;
            }
            message.results.extend(message.succeeded.into_iter().flat_map(unpack_results));
            if !message.results.is_empty() {
                delays.reset();
            }
            self.deliver(number, message.results, asked_at);
            has_failed_part |= self.note_errors(message.errors);
            if message.expiring {
                self.renew(number);
            }
        }
        // A server that ends slices at once must not be asked again and again without a pause.
        Ok(has_failed_part || began_at.elapsed() < slice / 2)
    }

    fn deliver(&self, number: u64, results: Vec<proto::TaskResult>, asked_at: u64) {
        let mut state = self.state();
        for message in results {
            let target = message.id;
            state.answer(target, &read_result(message), asked_at);
            if let Some(stream) = state.streams.get_mut(&number) {
                stream.targets.remove(&target);
            }
        }
    }

    fn note_errors(&self, failed: Vec<proto::WaitError>) -> bool {
        let mut has_retryable = false;
        for each in failed {
            let error = status_error(&each.status.unwrap_or_default(), "");
            if error.is_unavailable() {
                has_retryable = true;
            } else if !error.is_deadline()
                && let Some(proto::task_ref::Ref::Id(target)) =
                    each.task.and_then(|task| task.r#ref)
            {
                self.state().settle(target, &Err(error));
            }
        }
        has_retryable
    }

    /// Waits by single calls, on a server that has no shared waits.
    fn wait_singly(self: &Arc<Self>, targets: HashSet<u64>) {
        for target in targets {
            let this = Arc::clone(self);
            self.spawn(async move { this.wait_single(target).await });
        }
    }

    async fn wait_single(self: &Arc<Self>, target: u64) {
        let Ok(_permit) = self.singles.acquire().await else { return };
        let mut delays = Delays::new(&self.caller.options);
        let slice = self.slice();
        while self.state().waiting.contains_key(&target) {
            let request = proto::WaitRequest {
                task: Some(write_ref(TaskRef::Id(target))),
                timeout_s: Some(slice.as_secs_f64()),
            };
            let ends_at = Instant::now() + slice + SLICE_ROOM;
            let asked_at = self.state().numbers;
            let call = self.caller.call("wait", rpc!(tasks, wait), request, true, ends_at);
            match call.await {
                Ok(answer) => self.state().answer(target, &read_result(answer), asked_at),
                Err(error) if error.is_deadline() || error.is_unavailable() => {
                    tokio::time::sleep(delays.next(Some(&error))).await;
                }
                Err(error) => self.state().settle(target, &Err(error)),
            }
        }
    }
}
