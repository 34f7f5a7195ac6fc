//! Lets many followers of live output share `PollLive` calls. Polling only continues or ends
//! an output. Whatever else happens, a failed call included, is left to `ReadFeed`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::proto::{FeedPart, PollLiveRequest};
use crate::transport::calls::{Caller, rpc};

const FOLLOWERS_MIN: usize = 8;
const PART_BYTES_MAX: usize = 16 * 1024;
const POSITIONS_MAX: usize = 1000;
const POLL_EVERY: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(15);

struct Waiting {
    task_id: u64,
    attempt: u32,
    after: u64,
    part: oneshot::Sender<FeedPart>,
}

/// The way to a client's polling task.
#[derive(Default)]
pub(crate) struct Poller {
    queue: Mutex<Option<mpsc::UnboundedSender<Waiting>>>,
    followers: AtomicUsize,
}

impl Poller {
    pub(crate) fn follower(self: &Arc<Self>) -> Follower {
        self.followers.fetch_add(1, Ordering::Relaxed);
        Follower(Arc::clone(self))
    }

    fn queue(&self) -> MutexGuard<'_, Option<mpsc::UnboundedSender<Waiting>>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One reader of live output, which counts until it is dropped.
pub(crate) struct Follower(Arc<Poller>);

impl Drop for Follower {
    fn drop(&mut self) {
        self.0.followers.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Follower {
    /// The part that directly follows another, whose last entry is `after`. Without one, or if its
    /// sender is dropped, use `ReadFeed`.
    pub(crate) fn next(
        &self,
        caller: &Arc<Caller>,
        last: &FeedPart,
        after: u64,
    ) -> Option<oneshot::Receiver<FeedPart>> {
        let followers = self.0.followers.load(Ordering::Relaxed);
        if followers < FOLLOWERS_MIN || !(1..=PART_BYTES_MAX).contains(&last.entries.len()) {
            return None;
        }
        let (part, polled) = oneshot::channel();
        let mut queue = self.0.queue();
        if queue.as_ref().is_none_or(mpsc::UnboundedSender::is_closed) {
            let (sender, receiver) = mpsc::unbounded_channel();
            caller.spawn(run(Arc::clone(caller), Arc::clone(&self.0), receiver));
            *queue = Some(sender);
        }
        let waiting = Waiting { task_id: last.task_id, attempt: last.attempt, after, part };
        queue.as_ref()?.send(waiting).ok().map(|()| polled)
    }
}

async fn run(
    caller: Arc<Caller>,
    poller: Arc<Poller>,
    mut queue: mpsc::UnboundedReceiver<Waiting>,
) {
    // Oldest first, because a full answer leaves out the last positions.
    let mut waiting: Vec<Option<Waiting>> = Vec::new();
    loop {
        tokio::time::sleep(POLL_EVERY).await;
        {
            let mut sender = poller.queue();
            waiting.extend(std::iter::from_fn(|| queue.try_recv().ok()).map(Some));
            waiting.retain(|one| one.as_ref().is_some_and(|one| !one.part.is_closed()));
            if waiting.is_empty() {
                *sender = None;
                return;
            }
        }
        for some in waiting.chunks_mut(POSITIONS_MAX) {
            poll(&caller, some).await;
        }
    }
}

/// Makes one call, and takes out the positions that it answers.
async fn poll(caller: &Caller, waiting: &mut [Option<Waiting>]) {
    let mut request = PollLiveRequest::default();
    for one in waiting.iter().flatten() {
        request.task_ids.push(one.task_id);
        request.attempts.push(one.attempt);
        request.afters.push(one.after);
    }
    let Ok(answer) = caller.try_once(rpc!(tasks, poll_live), request, TIMEOUT).await else {
        waiting.fill_with(|| None);
        return;
    };
    let mut take = |index: u32| waiting.get_mut(index as usize).and_then(Option::take);
    for index in answer.declined {
        take(index);
    }
    let mut parts: BTreeMap<u32, FeedPart> = BTreeMap::new();
    for ((index, count), entries) in
        answer.indexes.into_iter().zip(answer.counts).zip(answer.entries)
    {
        parts.insert(index, FeedPart { count, entries, ..Default::default() });
    }
    for (index, status) in answer.ended.into_iter().zip(answer.statuses) {
        parts.entry(index).or_default().ended = status;
    }
    for (index, found) in parts {
        if let Some(Waiting { task_id, attempt, after, part }) = take(index) {
            let next = FeedPart { task_id, attempt, first: after.saturating_add(1), ..found };
            let _ = part.send(next); // Its follower may have left.
        }
    }
}
