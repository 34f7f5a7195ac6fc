"""Blocks in memory, for one kind of feed."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final

from cronoq_server.feeds.blocks import Block, Extent, Key, Position, Received
from cronoq_server.feeds.buffer import FeedBuffer

POLL_BYTES_MAX: Final = 16 * 1024
"""A longer backlog is worth a read of its own."""

ACTIVE_S = 5.0
"""A feed counts as active for this long after a write."""

EVICT_BYTES_MIN: Final = 4096
"""A silent feed loses at least this much at a time."""

_ATTEMPT: Final = attrgetter("attempt")


class Memory:
    """The newest `feed_bytes` of each attempt, rounded up to a whole block.

    Attributes:
        size: Bytes in use.
        dropped: Entries that were dropped for a limit.
        received: Entries that were added, repeated ones included.
        received_bytes: Their size.
    """

    def __init__(self, feed_bytes: int) -> None:
        self.size = 0
        self.dropped = self.received = self.received_bytes = 0
        self._feed_bytes = feed_bytes
        self._complete_since = time.time_ns()  # no feed that began later was dropped whole
        self._tasks: OrderedDict[Key, list[FeedBuffer]] = OrderedDict()  # longest silent first

    def add(self, new: Iterable[Received]) -> None:
        """Appends the entries that come after those already here."""
        tasks, now = self._tasks, time.monotonic()
        for key, attempt, first, count, entries, continues in new:
            self.received += count
            self.received_bytes += len(entries)
            feeds, after = tasks.get(key), first - 1
            if not feeds or (feed := feeds[-1]).attempt != attempt:
                feed = FeedBuffer(attempt, after, time.time_ns(), continues=continues)
                feed = self._register(key, feed)
            tasks.move_to_end(key)
            last, known = after + count, feed.numbers[-1]
            if after > known:
                self.size += feed.append(after, b"")
            elif after < known:
                if last <= known:
                    continue
                entries = Block(attempt, first, last, entries).after(known).entries
            self.size += feed.append(last, entries)
            feed.written_at = now
            if feed.length > self._feed_bytes:
                self._drop_oldest(key, feed, feed.blocks_within(feed.length - self._feed_bytes))

    def _register(self, key: Key, new: FeedBuffer) -> FeedBuffer:
        """The feed to write to: the new one, unless its attempt has one already."""
        feeds = self._tasks.setdefault(key, [])
        index = bisect_left(feeds, new.attempt, key=_ATTEMPT)
        if index == len(feeds) or feeds[index].attempt != new.attempt:
            feeds.insert(index, new)
            self.size += new.size
        return feeds[index]

    def poll(self, key: Key, attempt: int, after: int, active_since: float) -> Block | bool:
        """All entries after a position near the end of a task's newest feed.

        True if there are none yet and the feed was written since a monotonic time. False if the
        position needs `read`.
        """
        feeds = self._tasks.get(key)
        if not feeds or (feed := feeds[-1]).attempt != attempt:
            return False
        last = feed.numbers[-1]
        if last <= after:
            return feed.written_at >= active_since
        block = feed.read(after, POLL_BYTES_MAX)
        if block is None or block.first != after + 1 or block.last != last:
            return False
        return len(block.entries) <= POLL_BYTES_MAX and block

    def read(self, key: Key, position: Position, max_bytes: int) -> Block | None:
        """The next consecutive entries after a position, if there are any."""
        feeds = self._tasks.get(key, ())
        start = bisect_left(feeds, position.attempt, key=_ATTEMPT)
        for feed in feeds[start : start + 2]:
            after = position.number if feed.attempt == position.attempt else 0
            if (block := feed.read(after, max_bytes)) is not None:
                return block
        return None

    def may_have_lost(self, key: Key, submitted_at: int, after_attempt: int) -> bool:
        """Whether whole feeds after an attempt may be gone, by eviction or with another leader."""
        feeds = self._tasks.get(key)
        if feeds and feeds[0].attempt <= after_attempt:
            return False  # the oldest go first
        return submitted_at <= self._complete_since

    def extents(self, key: Key) -> Iterator[Extent]:
        """What is here of a task."""
        for feed in self._tasks.get(key, ()):
            yield from feed.extents()

    def tasks(self) -> list[Key]:
        """The tasks that have entries here."""
        return list(self._tasks)

    def blocks(self, key: Key, max_bytes: int) -> Iterator[Block]:
        """All entries of a task, in few blocks."""
        for feed in self._tasks.get(key, ()):
            after = 0
            while (block := feed.read(after, max_bytes)) is not None:
                yield block
                after = block.last

    def release(self, key: Key, stored: Block) -> None:
        """Frees the entries up to the end of a block that was stored."""
        for feed in self._tasks.get(key, ()):
            if feed.attempt == stored.attempt:
                self._remove(key, feed, feed.blocks_up_to(stored.last))
                return

    def evict(self) -> None:
        """Drops the oldest eighth of a feed of the task that has been silent for longest.

        If all are active they take turns, and small ones are spared: their readers may not have the
        newest entries yet.
        """
        tasks, active_since = self._tasks, time.monotonic() - ACTIVE_S
        while True:
            key, feeds = next(iter(tasks.items()))
            size = feeds[0].length // 8
            if feeds[-1].written_at < active_since:
                size = max(size, EVICT_BYTES_MIN)
                break
            tasks.move_to_end(key)
            if 2 * sum([feed.size for feed in feeds]) * len(tasks) >= self.size:  # half the mean
                break
        self._drop_oldest(key, feeds[0], max(1, feeds[0].blocks_within(size)))

    def _drop_oldest(self, key: Key, feed: FeedBuffer, count: int) -> None:
        self.dropped += self._remove(key, feed, count)
        if not feed.blocks:
            self._complete_since = max(self._complete_since, feed.created_at)

    def _remove(self, key: Key, feed: FeedBuffer, count: int) -> int:
        self.size -= feed.size
        removed = feed.remove(count)
        if feed.blocks:
            self.size += feed.size
        else:
            self._tasks[key].remove(feed)
            if not self._tasks[key]:
                del self._tasks[key]
        return removed
