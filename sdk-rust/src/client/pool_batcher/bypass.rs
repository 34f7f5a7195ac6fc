//! Lets queued tasks of other sequences pass a request that waits for room (SR-09 of
//! `docs/internals/worker-protocol.md`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::{Batch, PoolBatcher, Unsettled};
use crate::client::submit_member::Member;
use crate::proto;
use crate::transport::calls::out_of_time;

/// The pause after a bypass is this multiple of its duration, so that a long queue stays cheap.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

type Entry = (Member, proto::TaskSpec);

/// By the name of a sequence, the tenants with a task that waits.
#[derive(Default)]
struct Held(HashMap<String, HashSet<String>>);

impl Held {
    fn extend(&mut self, sequences: impl IntoIterator<Item = [String; 2]>) {
        for [tenant, name] in sequences {
            self.0.entry(name).or_default().insert(tenant);
        }
    }

    /// An empty tenant matches every tenant, since the server may fill in the credential's.
    fn contains(&self, [tenant, name]: &[String; 2]) -> bool {
        self.0
            .get(name)
            .is_some_and(|all| tenant.is_empty() || all.contains(tenant) || all.contains(""))
    }
}

/// An abandoned task counts only in a list, whose later tasks must see the gap.
fn sequence_of((member, task): &Entry) -> Option<[String; 2]> {
    match &member.place {
        Some(place) => place.sequence(),
        None if member.is_gone() => None,
        None => (!task.sequence.is_empty()).then(|| [task.tenant.clone(), task.sequence.clone()]),
    }
}

/// Removes the tasks that may bypass, and holds the sequences of the others.
fn take_free(kept: &mut Vec<Entry>, held: &mut Held) -> Vec<Entry> {
    let (mut staying, mut has_dependent) = (Vec::new(), false);
    for entry @ (member, task) in kept.iter().rev() {
        let has_deps = !task.deps.is_empty();
        has_dependent |= has_deps;
        let stays = member.met_full_pool() || has_deps || (has_dependent && member.is_keyed);
        if stays {
            held.extend(sequence_of(entry));
        }
        staying.push(stays);
    }
    kept.extract_if(.., |entry| {
        staying.pop() == Some(false) && sequence_of(entry).is_none_or(|one| !held.contains(&one))
    })
    .collect()
}

/// The tasks of a queued request during a bypass. Those that are left return when this is dropped.
struct Taken<'a> {
    batcher: &'a PoolBatcher,
    /// The request's index in the queue, and afterwards that of the next one.
    index: &'a mut usize,
    kept: Vec<Entry>,
    free: Batch,
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        let mut entries = std::mem::take(&mut self.kept);
        if self.batcher.caller.is_closed() {
            return;
        }
        entries.append(&mut super::resendable(std::mem::take(&mut self.free.entries)).entries);
        let queue = &mut self.batcher.state().sequenced.queue;
        let queued = &mut queue[*self.index];
        let count = entries.len() + queued.entries.len();
        if count > self.batcher.caller.options.max_tasks_per_batch {
            let size = queued.size;
            queue.insert(*self.index, Batch { entries, size });
            *self.index += 2;
        } else if count > 0 {
            queued.entries.splice(..0, entries);
            *self.index += 1;
        } else {
            queue.remove(*self.index);
        }
    }
}

impl PoolBatcher {
    /// Sends the tasks that go alone, and lets other sequences pass while they wait.
    /// Only a request of the sequenced lane `has_queue` that waits for it.
    pub(super) async fn send_with_bypass(
        self: &Arc<Self>,
        unsettled: &mut Unsettled,
        has_queue: bool,
    ) {
        let Unsettled { alone, batch, later } = unsettled;
        let known: Vec<_> = alone.iter().filter_map(sequence_of).collect();
        let places: Vec<_> = alone
            .iter()
            .filter_map(|(member, _)| Some((member.place.clone()?, member.ends_at)))
            .collect();
        let ended = Notify::new();
        let parked = async {
            self.send_alone(alone).await;
            ended.notify_one();
        };
        let bypasses = async {
            let mut next = if has_queue {
                self.state().bypass_at.unwrap_or_else(Instant::now)
            } else {
                Instant::now() + PAUSE_MIN
            };
            while timeout_at(next, ended.notified()).await.is_err() {
                let began = Instant::now();
                let (mut held, mut is_known) = (Held::default(), true);
                held.extend(known.iter().cloned());
                for (place, ends_at) in &places {
                    is_known = is_known && place.find_sequence(&self.caller, *ends_at).await;
                    held.extend(place.sequence());
                }
                let is_decided =
                    is_known && self.bypass(held, batch, later, has_queue).await == Some(true);
                let pause = if is_decided { began.elapsed() * PAUSE_FACTOR } else { PAUSE_MAX };
                next = Instant::now() + pause.clamp(PAUSE_MIN, PAUSE_MAX);
                if has_queue {
                    self.state().bypass_at = Some(next);
                }
            }
        };
        tokio::join!(parked, bypasses);
    }

    /// Calls `try_free` for the rest of a request, and then for the queued ones.
    async fn bypass(
        self: &Arc<Self>,
        mut held: Held,
        batch: &mut Batch,
        later: &mut Vec<Entry>,
        has_queue: bool,
    ) -> Option<bool> {
        // Both parts stay in the flight, which requeues them if its runtime ends.
        later.splice(..0, batch.entries.drain(..));
        let own = self.try_free(later, batch, &mut held).await;
        std::mem::swap(&mut batch.entries, later);
        let count = if has_queue { self.state().sequenced.queue.len() } else { 0 };
        let (mut index, mut is_decided) = (0, own?);
        for _ in 0..count {
            let kept = std::mem::take(&mut self.state().sequenced.queue[index].entries);
            let mut taken =
                Taken { batcher: self, index: &mut index, kept, free: Batch::default() };
            is_decided &= self.try_free(&mut taken.kept, &mut taken.free, &mut held).await?;
        }
        Some(is_decided)
    }

    /// Tries the tasks that are first in their sequences, which are in `free` meanwhile.
    /// Returns false after a failure, and `None` if the sequence of a task stays unknown.
    async fn try_free(
        self: &Arc<Self>,
        kept: &mut Vec<Entry>,
        free: &mut Batch,
        held: &mut Held,
    ) -> Option<bool> {
        for (member, _) in kept.extract_if(.., |(member, _)| member.is_gone()) {
            member.settle(Err(out_of_time("submit", None)));
        }
        for (member, _) in kept.iter() {
            if let Some(place) = &member.place
                && !place.find_sequence(&self.caller, member.ends_at).await
            {
                return None;
            }
        }
        free.entries = take_free(kept, held);
        self.try_send(free).await;
        let left = &mut free.entries;
        let is_decided = left.first().is_none_or(|(member, _)| member.met_full_pool());
        held.extend(left.iter().filter_map(sequence_of));
        for (member, task) in left.drain(..) {
            if member.may_exist() {
                member.will_resend();
            }
            kept.push((Member { goes_alone: false, ..member }, task));
        }
        Some(is_decided)
    }
}
