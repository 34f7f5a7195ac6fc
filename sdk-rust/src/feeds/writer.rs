//! Buffers the log lines and live output of a worker's attempts, and packs them into messages.
//!
//! One message is unread at a time, so reports and heartbeats never queue behind a backlog. Every
//! buffer is bounded; dropped entries keep their numbers, which is how readers learn of the gap.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message as _;

use crate::attempt::running::RunningAttempt;
use crate::clock::Moment;
use crate::proto::{self, Feed, FeedBlock};

const MESSAGE_BYTES: usize = 256 << 10;
/// Bytes around the entries of a block.
const BLOCK_ROOM: usize = 64;
const UNSENT_LOG_BYTES: usize = 1 << 20;
const UNSENT_LIVE_BYTES: usize = 256 << 10;
const UNCONFIRMED_BYTES: usize = 8 << 20;
const INTERVAL: Duration = Duration::from_millis(100);

/// An attempt's serial number and one of its feeds.
type Key = (u64, Feed);

#[derive(Default)]
struct Buffer {
    /// The next block, without entries.
    header: FeedBlock,
    unsent: VecDeque<Vec<u8>>,
    size: usize,
    /// Once a wait for room has run out, further chunks do not wait until the server takes some.
    is_dropping: bool,
    /// A leader keeps live output in memory only, so its successor gets the newest again.
    recent: Blocks,
}

impl Buffer {
    fn new(lease: &proto::Lease, feed: Feed) -> Self {
        let header = FeedBlock {
            task_id: lease.task_id,
            attempt: lease.attempt,
            feed: feed.into(),
            first: 1,
            continues: lease.journal > 0,
            ..FeedBlock::default()
        };
        Self { header, ..Self::default() }
    }

    fn is_full(&self) -> bool {
        let is_log = self.header.feed() == Feed::Log;
        self.size >= if is_log { UNSENT_LOG_BYTES } else { UNSENT_LIVE_BYTES }
    }

    fn pop(&mut self) -> Vec<u8> {
        let entry = self.unsent.pop_front().unwrap_or_default();
        self.size -= entry.len();
        self.header.first += 1;
        entry
    }

    /// The oldest unsent entries that fit.
    fn take(&mut self, room: usize) -> Option<FeedBlock> {
        let (mut block, mut joined) = (self.header.clone(), Vec::new());
        while self.unsent.front().is_some_and(|next| BLOCK_ROOM + joined.len() + next.len() <= room)
        {
            joined.extend(self.pop());
            block.count += 1;
            self.is_dropping = false;
        }
        block.entries = joined.into();
        (block.count > 0).then_some(block)
    }
}

fn block_size(block: &FeedBlock) -> usize {
    block.entries.len() + BLOCK_ROOM
}

/// The newest blocks up to a size, each with the number of its message.
#[derive(Default)]
struct Blocks {
    items: VecDeque<(u64, FeedBlock)>,
    size: usize,
}

impl Blocks {
    fn push(&mut self, number: u64, block: &FeedBlock, limit: usize) {
        self.size += block_size(block);
        self.items.push_back((number, block.clone()));
        while self.size > limit {
            self.pop();
        }
    }

    fn pop(&mut self) {
        self.size -= self.items.pop_front().map_or(0, |(_, block)| block_size(&block));
    }
}

/// The feeds of one session. Does no IO: methods return the messages to write.
#[derive(Default)]
pub(crate) struct FeedWriter {
    is_enabled: bool,
    buffers: BTreeMap<Key, Buffer>,
    /// Those with unsent entries, in turn.
    pending: VecDeque<Key>,
    unconfirmed: Blocks,
    number: u64,
    read: u64,
    /// Must be read before more is sent. Not those that precede reports, which may never pause.
    awaited: u64,
    /// The last message that the present stream resent.
    resent: u64,
    /// Since the last message.
    added_bytes: usize,
    paused_until: Moment,
}

impl FeedWriter {
    /// Returns what the server of a new stream may lack (WP-63).
    pub(crate) fn connected(&mut self, is_enabled: bool) -> Vec<proto::Feeds> {
        (self.is_enabled, self.read) = (is_enabled, self.number);
        let recent = self.buffers.values().flat_map(|buffer| buffer.recent.items.clone());
        let kept = std::mem::take(&mut self.unconfirmed).items.into_iter().chain(recent);
        let ordered: BTreeMap<_, _> =
            kept.map(|(_, it)| ((it.task_id, it.attempt, it.feed, it.first), it)).collect();
        let messages = self.pack_awaited(ordered.into_values().collect());
        self.resent = self.number;
        messages
    }

    /// True if no receipt says that the server read all that was resent on the last stream.
    pub(crate) fn is_resend_unread(&self) -> bool {
        self.read < self.resent
    }

    /// Drops the blocks that a new stream would resend.
    pub(crate) fn forget_sent(&mut self) {
        self.unconfirmed = Blocks::default();
        self.buffers.values_mut().for_each(|buffer| buffer.recent = Blocks::default());
    }

    pub(crate) fn confirm(&mut self, receipt: proto::Receipt) {
        while self.unconfirmed.items.front().is_some_and(|(number, _)| *number <= receipt.feeds) {
            self.unconfirmed.pop();
        }
        self.read = self.read.max(receipt.feeds_read).max(receipt.feeds);
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.unconfirmed.items.is_empty()
    }

    /// Whether a writer of chunks should wait.
    pub(crate) fn is_full(&self, run: &RunningAttempt) -> bool {
        let live = self.buffers.get(&(run.serial, Feed::Live));
        self.is_enabled && live.is_some_and(|buffer| buffer.is_full() && !buffer.is_dropping)
    }

    /// Buffers an entry; true if the next message is due sooner now.
    pub(crate) fn add(
        &mut self,
        run: &RunningAttempt,
        feed: Feed,
        entry: proto::FeedEntry,
    ) -> bool {
        if !self.is_enabled || run.are_feeds_closed.load(Ordering::Relaxed) {
            return false;
        }
        let (key, was_due) = ((run.serial, feed), self.due());
        let buffer = self.buffers.entry(key).or_insert_with(|| Buffer::new(&run.message, feed));
        if buffer.unsent.is_empty() {
            self.pending.push_back(key);
        }
        while buffer.is_full() {
            buffer.pop();
            buffer.is_dropping = true;
        }
        let raw = proto::FeedEntries { entries: vec![entry] }.encode_to_vec();
        self.added_bytes = self.added_bytes.saturating_add(raw.len());
        buffer.size += raw.len();
        buffer.unsent.push_back(raw);
        self.due() < was_due
    }

    /// Returns the rest of these attempts' feeds, and closes those that have ended. A recorded step
    /// does not run again, so its entries would be lost with the worker.
    pub(crate) fn hurry<'a>(
        &mut self,
        runs: impl Iterator<Item = (&'a RunningAttempt, bool)>,
    ) -> Vec<proto::Feeds> {
        let mut blocks = Vec::new();
        for (run, has_ended) in runs {
            for key in [(run.serial, Feed::Log), (run.serial, Feed::Live)] {
                while let Some(block) = self.take(key, MESSAGE_BYTES) {
                    blocks.push(block);
                }
                if has_ended {
                    run.are_feeds_closed.store(true, Ordering::Relaxed);
                    self.buffers.remove(&key);
                }
            }
        }
        if !blocks.is_empty() {
            let buffers = &self.buffers;
            self.pending.retain(|key| buffers.get(key).is_some_and(|it| !it.unsent.is_empty()));
        }
        self.pack(blocks)
    }

    fn take(&mut self, key: Key, room: usize) -> Option<FeedBlock> {
        let buffer = self.buffers.get_mut(&key)?;
        let block = buffer.take(room)?;
        if key.1 == Feed::Live {
            buffer.recent.push(0, &block, UNSENT_LIVE_BYTES);
        }
        Some(block)
    }

    pub(crate) fn due(&self) -> Moment {
        if !self.is_enabled || self.pending.is_empty() || self.read < self.awaited {
            Moment::MAX
        } else if self.added_bytes >= MESSAGE_BYTES {
            Moment::ZERO
        } else {
            self.paused_until
        }
    }

    /// One message from the feeds in turn, if it is due.
    pub(crate) fn take_due(&mut self, now: Moment) -> Vec<proto::Feeds> {
        if now < self.due() {
            return Vec::new();
        }
        let (mut blocks, mut room) = (Vec::new(), MESSAGE_BYTES);
        while let Some(&key) = self.pending.front()
            && let Some(block) = self.take(key, room)
        {
            self.pending.pop_front();
            if self.buffers.get(&key).is_some_and(|buffer| !buffer.unsent.is_empty()) {
                self.pending.push_back(key);
            }
            room -= block_size(&block);
            blocks.push(block);
        }
        // A backlog does not pause.
        self.added_bytes = if self.pending.is_empty() { 0 } else { MESSAGE_BYTES };
        self.paused_until = now + INTERVAL;
        self.pack_awaited(blocks)
    }

    fn pack_awaited(&mut self, blocks: Vec<FeedBlock>) -> Vec<proto::Feeds> {
        let messages = self.pack(blocks);
        self.awaited = self.number;
        messages
    }

    fn pack(&mut self, blocks: Vec<FeedBlock>) -> Vec<proto::Feeds> {
        let (mut messages, mut blocks) = (Vec::new(), blocks.into_iter().peekable());
        while self.is_enabled && blocks.peek().is_some() {
            self.number += 1;
            let mut message = proto::Feeds { number: self.number, blocks: Vec::new() };
            let mut room = MESSAGE_BYTES;
            while let Some(block) = blocks.next_if(|block| block_size(block) <= room) {
                room -= block_size(&block);
                self.unconfirmed.push(self.number, &block, UNCONFIRMED_BYTES);
                message.blocks.push(block);
            }
            messages.push(message);
        }
        messages
    }
}
