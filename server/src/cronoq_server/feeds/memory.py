"""Blocks in memory, for one kind of feed."""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final

from cronoq_server.feeds.blocks import Block, Extent, Key, Position, joined

BLOCK_OVERHEAD: Final = 170
FEED_OVERHEAD: Final = 450
"""Approximate bytes that Python needs beside the entries; they count against the limit."""

POLL_BYTES_MAX: Final = 16 * 1024
"""A longer backlog is worth a read of its own."""

ACTIVE_S = 5.0
"""A feed counts as active for this long after a write."""

_ATTEMPT: Final = attrgetter("attempt")
_LAST: Final = attrgetter("last")


class _Feed:
    """One attempt's blocks in order, and the bytes of their entries; never empty."""

    __slots__ = ("attempt", "blocks", "created_at", "size", "written_at")

    def __init__(self, attempt: int) -> None:
        self.attempt = attempt
        self.created_at = time.time_ns()
        self.written_at = 0.0  # monotonic
        self.blocks: list[Block] = []
        self.size = 0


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
        self._tasks: OrderedDict[Key, list[_Feed]] = OrderedDict()  # least recently written first

    def add(self, new: Iterable[tuple[Key, Block]]) -> None:
        """Appends the entries that come after those already here."""
        tasks, now = self._tasks, time.monotonic()
        for key, block in new:
            size = len(block.entries)
            self.received += block.last - block.first + 1
            self.received_bytes += size
            feeds = tasks.get(key)
            if feeds and (feed := feeds[-1]).attempt == block.attempt:
                tasks.move_to_end(key)
            else:
                feed = self._feed(key, block.attempt)
            blocks = feed.blocks
            if blocks and block.first <= (known := blocks[-1].last):
                if block.last <= known:
                    continue
                block = block.after(known)
                size = len(block.entries)
            blocks.append(block)
            feed.written_at = now
            feed.size += size
            self.size += size + BLOCK_OVERHEAD
            if feed.size > self._feed_bytes:
                while feed.size - len(blocks[0].entries) >= self._feed_bytes:
                    self._drop_oldest(key, feed, 1)

    def _feed(self, key: Key, attempt: int) -> _Feed:
        """The feed to write to, created if needed."""
        feeds = self._tasks.setdefault(key, [])
        self._tasks.move_to_end(key)
        index = bisect_left(feeds, attempt, key=_ATTEMPT)
        if index == len(feeds) or feeds[index].attempt != attempt:
            feeds.insert(index, _Feed(attempt))
            self.size += FEED_OVERHEAD
        return feeds[index]

    def poll(self, key: Key, attempt: int, after: int, active_since: float) -> Block | bool:
        """All entries after a position near the end of a task's newest feed.

        True if there are none yet and the feed was written since a monotonic time. False if the
        position needs `read`.
        """
        feeds = self._tasks.get(key)
        if not feeds or (feed := feeds[-1]).attempt != attempt:
            return False
        block = newest = feed.blocks[-1]
        if newest.last <= after:
            return feed.written_at >= active_since
        if newest.first != after + 1:
            block = self.read(key, Position(attempt, after), POLL_BYTES_MAX) or newest
            if block.first != after + 1 or block.last != newest.last:
                return False
        return len(block.entries) <= POLL_BYTES_MAX and block

    def read(self, key: Key, position: Position, max_bytes: int) -> Block | None:
        """The next consecutive entries after a position, if there are any."""
        feeds = self._tasks.get(key, ())
        start = bisect_left(feeds, position.attempt, key=_ATTEMPT)
        for feed in feeds[start : start + 2]:
            blocks = feed.blocks
            after = position.number if feed.attempt == position.attempt else 0
            if blocks[-1].last > after:
                indexes = range(bisect_right(blocks, after, key=_LAST), len(blocks))
                return next(joined(map(blocks.__getitem__, indexes), after, max_bytes))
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
            for block in feed.blocks:
                yield Extent(block.attempt, block.first, block.last, len(block.entries))

    def tasks(self) -> list[Key]:
        """The tasks that have entries here."""
        return list(self._tasks)

    def blocks(self, key: Key, max_bytes: int) -> Iterator[Block]:
        """All entries of a task, in few blocks."""
        for feed in self._tasks.get(key, ()):
            yield from joined(feed.blocks, 0, max_bytes)

    def release(self, key: Key, stored: Block) -> None:
        """Frees the entries up to the end of a block that was stored."""
        for feed in self._tasks.get(key, ()):
            if feed.attempt == stored.attempt:
                self._remove(key, feed, bisect_right(feed.blocks, stored.last, key=_LAST))
                return

    def evict(self) -> None:
        """Drops the oldest eighth of a feed of the task that has been silent for longest.

        If all are active they take turns, and small ones are spared: their readers may not have the
        newest entries yet.
        """
        tasks, active_since = self._tasks, time.monotonic() - ACTIVE_S
        while True:
            key, feeds = next(iter(tasks.items()))
            if feeds[-1].written_at < active_since:
                break
            tasks.move_to_end(key)
            size = sum([FEED_OVERHEAD + f.size + BLOCK_OVERHEAD * len(f.blocks) for f in feeds])
            if 2 * size * len(tasks) >= self.size:  # at least half the mean
                break
        self._drop_oldest(key, feeds[0], max(1, len(feeds[0].blocks) // 8))

    def _drop_oldest(self, key: Key, feed: _Feed, count: int) -> None:
        self.dropped += sum([block.last - block.first + 1 for block in feed.blocks[:count]])
        self._remove(key, feed, count)
        if not feed.blocks:
            self._complete_since = max(self._complete_since, feed.created_at)

    def _remove(self, key: Key, feed: _Feed, count: int) -> None:
        size = sum([len(block.entries) for block in feed.blocks[:count]])
        del feed.blocks[:count]
        feed.size -= size
        self.size -= size + count * BLOCK_OVERHEAD
        if not feed.blocks:
            self.size -= FEED_OVERHEAD
            self._tasks[key].remove(feed)
            if not self._tasks[key]:
                del self._tasks[key]
