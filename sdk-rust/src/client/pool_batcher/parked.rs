//! Sends tasks one per call, so that each can wait for room in a full pool.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::time::Instant;

use super::{PARKED_MAX, PoolBatcher};
use crate::client::submit_member::Member;
use crate::proto;
use crate::transport::calls::{Delays, out_of_time};

impl PoolBatcher {
    /// Has a task sent alone, by a call that waits for room.
    pub(super) fn park(self: &Arc<Self>, member: Member, task: proto::TaskSpec) {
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
    pub(super) async fn send_alone(&self, alone: &mut VecDeque<(Member, proto::TaskSpec)>) {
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
