"""Blocks in memory, for one kind of feed."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import product
from operator import attrgetter
from typing import Final

from cronoq_server.feeds.blocks import Block, Extent, Key, Position, Received
from cronoq_server.feeds.buffer import FeedBuffer

ACTIVE_S = 5.0
"""A feed counts as active for this long after a write."""

EVICT_BYTES_MIN: Final = 4096
"""A silent feed loses at least this much at a time."""

REMNANTS_SHARE: Final = 0.25
"""The part of the memory that is kept for last entries."""

_ATTEMPT: Final = attrgetter("attempt")


class Memory:
    """The newest `feed_bytes` of each attempt, rounded up to a whole block.

    Eviction leaves a task's last entry as a remnant, whose `missed` tells readers of the loss.

    Attributes:
        size: Bytes in use.
        dropped: Entries that were dropped for a limit.
        dropped_feeds: Feeds of which not even the last entry was kept.
        received: Entries that were added, repeated ones included.
        received_bytes: Their size.
    """

    def __init__(
        self,
        feed_bytes: int,
        *,
        detects_mixing: bool = False,
        now: Callable[[], int] = time.time_ns,
    ) -> None:
        self.size = 0
        self.dropped = self.dropped_feeds = self.received = self.received_bytes = 0
        self._feed_bytes = feed_bytes
        self._detects_mixing = detects_mixing
        self._now = now
        self._complete_since = now() - 1  # no feed that began later was dropped whole
        self._tasks: OrderedDict[Key, list[FeedBuffer]] = OrderedDict()  # longest silent first
        self._remnants: OrderedDict[Key, FeedBuffer] = OrderedDict()  # oldest first
        self._remnants_size = 0
        self._pools: set[str] = set()

    def add(self, new: Iterable[Received]) -> None:
        """Appends the entries that come after those already here."""
        tasks, now, limit = self._tasks, time.monotonic(), self._feed_bytes
        for key, attempt, first, count, entries, continues in new:
            self.received += count
            self.received_bytes += len(entries)
            feeds, after = tasks.get(key), first - 1
            if not feeds or (feed := feeds[-1]).attempt != attempt:
                feed = FeedBuffer(attempt, after, self._now(), continues=continues)
                feed = self._register(key, feed)
            tasks.move_to_end(key)
            if after > feed.last:
                self.size += feed.append(after, b"")
            elif after < feed.last:
                sent = Block(attempt, first, after + count, entries)
                if self._detects_mixing and feed.contradicts(sent):
                    feed.is_mixed = True
                if sent.last <= feed.last:
                    continue
                entries = sent.after(feed.last).entries
            self.size += feed.append(after + count, entries)
            feed.written_at = now
            if feed.length > limit:
                self.dropped += self._remove(key, feed, feed.blocks_within(feed.length - limit))

    def _register(self, key: Key, new: FeedBuffer) -> FeedBuffer:
        """The feed to write to: the new one, unless its attempt has one already."""
        feeds = self._active(key)
        self._pools.add(key[1])
        index = bisect_left(feeds, new.attempt, key=_ATTEMPT)
        if index == len(feeds) or feeds[index].attempt != new.attempt:
            if feeds:
                feeds[-1].is_newest = False
            feeds.insert(index, new)
            feeds[-1].is_newest = True
            self.size += new.size
        return feeds[index]

    def _active(self, key: Key) -> list[FeedBuffer]:
        """A task's feeds, to be changed: a remnant becomes an ordinary feed again."""
        feeds = self._tasks.setdefault(key, [])
        if (remnant := self._remnants.pop(key, None)) is not None:
            self._remnants_size -= remnant.size
            feeds.append(remnant)
        return feeds

    def _feeds(self, key: Key) -> Sequence[FeedBuffer]:
        remnant = self._remnants.get(key)
        return self._tasks.get(key, ()) if remnant is None else (remnant,)

    def newest(self, key: Key) -> FeedBuffer | None:
        """The feed of a task's latest attempt that has one."""
        feeds = self._feeds(key)
        return feeds[-1] if feeds else None

    def is_mixed(self, key: Key, attempt: int) -> bool:
        """Whether this attempt of a task, or a later one, has the entries of two attempts.

        That takes a loss of commits that no server knows of; see `losses`. If the first run wrote
        "abc" and the second writes "VWXYZ", the feed is "abcYZ". Blocks carry no lease and may be
        resent, so the server can see that they differ, but not which of them to keep.
        """
        for feed in reversed(self._feeds(key)):
            if feed.attempt < attempt:
                break
            if feed.is_mixed:
                return True
        return False

    def read(self, key: Key, position: Position, max_bytes: int) -> Block | None:
        """The next consecutive entries after a position, if there are any."""
        feeds = self._feeds(key)
        start = bisect_left(feeds, position.attempt, key=_ATTEMPT)
        for feed in feeds[start : start + 2]:
            after = position.number if feed.attempt == position.attempt else 0
            if (block := feed.read(after, max_bytes)) is not None:
                return block
        return None

    def lost_between(self, key: Key, submitted_at: int, position: Position, attempt: int) -> int:
        """How many entries between a position and a later attempt are gone.

        What may be gone without a trace, by eviction or with another leader, counts as one.
        """
        feeds = self._feeds(key)
        if not feeds or feeds[0].attempt <= position.attempt:
            return 0  # the oldest go first
        if (end := feeds[0].follows) is not None and end.attempt >= position.attempt:
            if end.attempt == position.attempt:
                return max(0, end.number - position.number)
            return end.number
        return int(attempt > max(position.attempt, 1) and submitted_at <= self._complete_since)

    def may_lack_end(self, key: Key, attempt: int, started_at: int) -> bool:
        """Whether an attempt's feed may be gone without a trace, evicted or with another leader.

        One that is here has its end: the oldest entries go first, and workers resend the newest.
        """
        feed = self.newest(key)
        return self.may_have_dropped(started_at) and (feed is None or feed.attempt < attempt)

    def may_have_dropped(self, since: int) -> bool:
        """Whether any feed that began at this instant or later may be gone whole."""
        return since <= self._complete_since

    def extents(self, key: Key) -> Iterator[Extent]:
        """What is here of a task."""
        for feed in self._feeds(key):
            yield from feed.extents()

    def tasks(self) -> list[Key]:
        """The tasks that have entries here."""
        return [*self._remnants, *self._tasks]

    def blocks(self, key: Key, max_bytes: int) -> Iterator[Block]:
        """All entries of a task, in few blocks."""
        for feed in self._feeds(key):
            after = 0
            while (block := feed.read(after, max_bytes)) is not None:
                yield block
                after = block.last

    def release(self, key: Key, stored: Block) -> None:
        """Frees the entries up to the end of a block that was stored."""
        for feed in self._feeds(key):
            if feed.attempt == stored.attempt:
                self._remove(key, feed, feed.blocks_up_to(stored.last))
                return

    def forget(self, ids: Iterable[int]) -> None:
        """Drops all entries of these tasks."""
        for key in product(ids, self._pools):
            for feed in list(self._feeds(key)):
                self._remove(key, feed, len(feed.blocks))

    def evict(self) -> None:
        """Drops the oldest remnant if they have their share, or else some of a feed."""
        if self._remnants_size > self.size * REMNANTS_SHARE:
            self._drop(*next(iter(self._remnants.items())))
            return
        key, feeds, size = self._victim()
        feed = feeds[0]
        count = max(1, feed.blocks_within(size))
        if count < len(feed.blocks):
            self.dropped += self._remove(key, feed, count)
        elif len(feeds) > 1:
            feeds[1].follows = Position(feed.attempt, feed.last)
            self._drop(key, feed)
        else:
            self.size -= feed.size
            self.dropped += feed.keep_last_entry()
            self.size += feed.size
            self._remnants_size += feed.size
            self._remnants[key] = self._tasks.pop(key)[0]

    def _victim(self) -> tuple[Key, list[FeedBuffer], int]:
        """The task that has been silent for longest, its feeds, and the bytes to take: an eighth.

        If all are active they take turns, and small ones are spared: their readers may not have the
        newest entries yet.
        """
        tasks, active_since = self._tasks, time.monotonic() - ACTIVE_S
        half_the_mean = (self.size - self._remnants_size) / len(tasks) / 2
        while True:
            key, feeds = next(iter(tasks.items()))
            size = feeds[0].length // 8
            if feeds[-1].written_at < active_since:
                return key, feeds, max(size, EVICT_BYTES_MIN)
            tasks.move_to_end(key)
            if sum([feed.size for feed in feeds]) >= half_the_mean:
                return key, feeds, size

    def _drop(self, key: Key, feed: FeedBuffer) -> None:
        self.dropped += self._remove(key, feed, len(feed.blocks))
        self.dropped_feeds += 1
        self._complete_since = max(self._complete_since, feed.created_at)

    def _remove(self, key: Key, feed: FeedBuffer, count: int) -> int:
        feeds = self._active(key)
        self.size -= feed.size
        removed = feed.remove(count)
        if feed.blocks:
            self.size += feed.size
        else:
            feed.is_newest = False
            feeds.remove(feed)
            if not feeds:
                del self._tasks[key]
        return removed
