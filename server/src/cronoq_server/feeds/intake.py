"""Reads the `Feeds` messages of one worker stream, and tracks their receipts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from operator import attrgetter
from time import perf_counter
from typing import Final, TypeAlias

from google.protobuf.message import DecodeError

from cronoq_server._proto import task_pb2, workers_pb2
from cronoq_server.feeds.blocks import LIVE, LOG, NUMBER_MAX, Received
from cronoq_server.feeds.losses import Quarantine
from cronoq_server.feeds.service import Feeds
from cronoq_server.feeds.throttle import Throttle, slices
from cronoq_server.runtime.allocation import OUT_OF_MEMORY, has_memory_to_parse
from cronoq_server.runtime.refusals import Refused
from cronoq_server.safe_logger import SafeLogger

Written: TypeAlias = set[tuple[int, int]]
"""Task ids with attempt numbers."""

BLOCKS_PER_STEP: Final = 32

BLOCK_BYTES_MAX: Final = 512 * 1024
ENTRY_BYTES_MAX: Final = 128 * 1024
"""Twice what SDKs send."""

KEEP_LIVE_S = 5.0
"""Workers keep chunks for one to two times this long, so a new leader gets those that readers may
still lack, also of attempts that have ended."""

_FIELDS: Final = attrgetter("feed", "task_id", "attempt", "first", "count", "entries", "continues")

log = SafeLogger(__name__)


class Intake:
    """The feeds of one worker stream.

    Attributes:
        enabled: Whether the worker may send any.
        read: Number of the last message that was read, once the worker may send the next.
        kept: Up to which message the worker need not send anything again.
    """

    def __init__(
        self,
        feeds: Feeds,
        pool: str,
        send_receipt: Callable[[], None],
        tell_written: Callable[[Written, Written], None] | None = None,
        quarantine: Quarantine | None = None,
    ) -> None:
        """`tell_written` gets the attempts whose blocks were taken, and those that are lost."""
        self.enabled = feeds.enabled
        self.read = self.kept = 0
        self._feeds = feeds
        self._pool = pool
        self._send_receipt = send_receipt
        self._tell_written = tell_written
        self._quarantine = quarantine
        self._throttle = Throttle(feeds.budget)
        self._timer: asyncio.TimerHandle | None = None
        self._taken = self._last_to_store = self._stored = 0
        self._last_live = self._aged = 0
        self._aging: asyncio.TimerHandle | None = None
        self._is_draining = self._has_warned = False

    async def take(self, message: workers_pb2.Feeds) -> None:
        """Makes a message's entries readable.

        A malformed block is dropped: ending the stream would only make the worker send it again.

        Raises:
            Refused: There is no memory to parse a block.
        """
        feeds, blocks = self._feeds, message.blocks
        kinds: set[int] = set()
        sizes: list[int] = []
        spent_s = 0.0
        async for some in slices(len(blocks), BLOCKS_PER_STEP):
            if feeds.enabled:
                began = perf_counter()
                kinds |= self._add(blocks[some], sizes)
                spent_s += perf_counter() - began
        if not feeds.enabled:
            return
        self._taken = max(self._taken, message.number)
        if LOG in kinds and feeds.stores_logs:
            self._last_to_store = self._taken
            feeds.store_soon(self._confirm, self._taken)
        loop = asyncio.get_running_loop()
        if LIVE in kinds:
            self._last_live = self._taken
            self._aging = self._aging or loop.call_later(KEEP_LIVE_S, self._age, self._taken)
        self._cancel_timer()
        if delay := self._throttle.delay(sizes, spent_s, loop.time()):
            self._timer = loop.call_later(delay, self._ask_for_next)
        else:
            self._ask_for_next()

    def _add(self, blocks: Iterable[workers_pb2.FeedBlock], sizes: list[int]) -> set[int]:
        """Adds the valid blocks and notes their sizes; returns the kinds of feed among them."""
        by_feed: dict[int, list[Received]] = {LOG: [], LIVE: []}
        # Parsing all into one message takes half as long as into one each.
        scratch, pool, parsed = task_pb2.FeedEntries(), self._pool, 0
        parse, entries = scratch.MergeFromString, scratch.entries
        for feed, task_id, attempt, first, count, content, continues in map(_FIELDS, blocks):
            last, before = first + count - 1, parsed
            try:
                is_readable = len(content) <= BLOCK_BYTES_MAX and parse(content)
            except DecodeError:
                if not has_memory_to_parse(len(content)):
                    raise Refused(OUT_OF_MEMORY) from None
                is_readable, scratch = False, task_pb2.FeedEntries()  # the old one is half parsed
                parse, entries = scratch.MergeFromString, scratch.entries
            parsed = len(entries)
            if (
                is_readable
                and parsed - before == count
                and feed in by_feed
                and attempt
                and 0 < first <= last < NUMBER_MAX
                and (len(content) <= ENTRY_BYTES_MAX or _are_small(entries[before:]))
            ):
                sizes.append(len(content))
                by_feed[feed].append(((task_id, pool), attempt, first, count, content, continues))
            else:
                self._warn()
        written: Written = set()
        lost: Written = set()
        if self._quarantine is not None:
            by_feed = {feed: self._quarantine.screen(one, lost) for feed, one in by_feed.items()}
        for feed, valid in by_feed.items():
            if valid:
                self._feeds.add(feed, valid)
                written.update([(block[0][0], block[1]) for block in valid])
        if self._tell_written is not None and (written or lost):
            self._tell_written(written, lost)
        return {feed for feed, valid in by_feed.items() if valid}

    def _warn(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            text = "a worker of pool %s sends malformed feed blocks; they are dropped"
            log.warning(text, self._pool, extra={"action": "feed_block_dropped"})

    def set_draining(self, is_draining: bool) -> None:
        """A worker that stops waits for its receipts, so it is not asked to keep chunks."""
        self._is_draining = is_draining
        if self._aged < self._last_live:
            self._confirm(self._stored)

    def close(self) -> None:
        """The stream has ended."""
        if self._aging is not None:
            self._aging.cancel()
        self._cancel_timer()
        self._feeds.unconfirmed.pop(self._confirm, None)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _age(self, number: int) -> None:
        self._aged, self._aging = number, None
        if number < self._last_live:
            loop = asyncio.get_running_loop()
            self._aging = loop.call_later(KEEP_LIVE_S, self._age, self._taken)
        self._confirm(self._stored)

    def _ask_for_next(self) -> None:
        self.read = self._taken
        self._confirm(self._stored)

    def _confirm(self, stored: int) -> None:
        self._stored = stored
        # Never ahead of `read`: workers take what is kept as read.
        kept = self.read if stored >= self._last_to_store else min(stored, self.read)
        if self._aged < self._last_live and not self._is_draining:
            kept = min(kept, self._aged)
        self.kept = max(self.kept, kept)
        self._send_receipt()


def _are_small(entries: Iterable[task_pb2.FeedEntry]) -> bool:
    return all(one.ByteSize() <= ENTRY_BYTES_MAX for one in entries)
