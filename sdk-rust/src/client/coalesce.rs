//! Coalesces concurrent submits: hands each task, or group of tasks, to the batcher of its pool.
//!
//! Tasks of different pools share no request and do not wait for each other, since they may be of
//! different shards, one of which is slow or gone.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

use crate::client::pool_batcher::{Batch, PoolBatcher, SUBMITS_IN_FLIGHT, Waiting, fits_request};
use crate::client::submit_member::Member;
use crate::errors::Result;
use crate::proto;
use crate::spec::NewTask;
use crate::transport::calls::Caller;
use crate::transport::convert::is_sequenced;
use crate::transport::gaps::SequencePlaces;

/// Above this many pools, those with nothing in flight are dropped.
const BATCHERS_KEPT: usize = 64;

/// Up to one request's worth of a call's tasks. Queued one by one, they could be split over two
/// concurrent requests and be admitted out of order.
#[derive(Default)]
pub(crate) struct TaskGroup {
    by_pool: Vec<(Arc<PoolBatcher>, Batch)>,
    count: usize,
    size: usize,
    /// The previous group, until it is queued.
    sealed: Vec<(Arc<PoolBatcher>, Batch)>,
    /// The list has other groups, so the server alone cannot keep its order.
    is_split: bool,
    /// Of the whole call.
    sequences: SequencePlaces,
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

    /// Sets the tasks aside for `flush`, and empties the group.
    pub(crate) fn seal(&mut self) {
        (self.count, self.size) = (0, 0);
        self.sealed.append(&mut self.by_pool);
    }

    /// Queues the sealed tasks.
    pub(crate) async fn flush(&mut self) {
        for (batcher, mut batch) in std::mem::take(&mut self.sealed) {
            if self.is_split {
                Box::pin(batch.find_order(&batcher.caller)).await;
            }
            let is_sequenced = batch.has_sequenced();
            batcher.enqueue(batch.entries.into_iter(), batch.size, is_sequenced);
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
        // Both names mean one pool, whose sequences need one queue.
        let pool = if pool.is_empty() { "default" } else { pool };
        let mut batchers = self.batchers();
        if let Some(found) = batchers.get(pool) {
            return Arc::clone(found);
        }
        if batchers.len() >= BATCHERS_KEPT {
            // A group may hold a batcher that has nothing queued yet.
            batchers.retain(|_, batcher| Arc::strong_count(batcher) > 1 || !batcher.is_idle());
        }
        let made = Arc::new(PoolBatcher::new(Arc::clone(&self.caller)));
        batchers.insert(pool.to_owned(), Arc::clone(&made));
        made
    }

    /// Puts a task into the next request.
    pub(crate) fn enqueue(&self, task: &NewTask, ends_at: Instant) -> Result<Waiting> {
        let (waiting, entry, size) = self.batcher(&task.spec.pool).encode(task, ends_at)?;
        let is_sequenced = is_sequenced(&entry.1);
        waiting.batcher.enqueue(std::iter::once(entry), size, is_sequenced);
        Ok(waiting)
    }

    /// Adds a task to a group, which is sealed first if the task does not fit.
    pub(crate) fn add(
        &self,
        group: &mut TaskGroup,
        task: &NewTask,
        ends_at: Instant,
    ) -> Result<Waiting> {
        let place = group.sequences.add(task);
        let encoded = self.batcher(&task.spec.pool).encode(task, ends_at);
        if let (Some(place), Err(error)) = (&place, &encoded) {
            place.note_failure(error);
        }
        let (waiting, mut entry, size) = encoded?;
        entry.0.place = place;
        if !fits_request(&self.caller.options, group.count + 1, group.size + size) {
            group.is_split = true;
            group.seal();
        }
        group.push(&waiting.batcher, entry, size);
        Ok(waiting)
    }

    /// True while enough requests wait for an answer to earlier ones.
    pub(crate) fn has_backlog(&self) -> bool {
        self.batchers().values().map(|batcher| batcher.backlog()).sum::<usize>() > SUBMITS_IN_FLIGHT
    }
}
