"""Takes the `Feeds` messages of one worker stream, and knows what its receipts say of them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from operator import attrgetter
from time import perf_counter
from typing import Final

from google.protobuf.message import DecodeError

from cronoq_server._proto import task_pb2, workers_pb2
from cronoq_server.feeds.blocks import LIVE, LOG, NUMBER_MAX, Received
from cronoq_server.feeds.pacing import slices
from cronoq_server.feeds.service import Feeds
from cronoq_server.feeds.throttle import Throttle

BLOCKS_PER_STEP: Final = 32

BLOCK_BYTES_MAX: Final = 512 * 1024
ENTRY_BYTES_MAX: Final = 128 * 1024
"""Twice what SDKs send."""

_FIELDS: Final = attrgetter("feed", "task_id", "attempt", "first", "count", "entries", "continues")

log = logging.getLogger(__name__)


class Intake:
    """The feeds of one worker stream.

    Attributes:
        enabled: Whether the worker may send any.
        read: Number of the last message that was read, once the worker may send the next.
        kept: Up to which message the worker need not send anything again.
    """

    def __init__(self, feeds: Feeds, pool: str, send_receipt: Callable[[], None]) -> None:
        self.enabled = feeds.enabled
        self.read = self.kept = 0
        self._feeds = feeds
        self._pool = pool
        self._send_receipt = send_receipt
        self._throttle = Throttle(feeds.budget)
        self._timer: asyncio.TimerHandle | None = None
        self._taken = self._last_to_store = self._stored = 0
        self._has_warned = False

    async def take(self, message: workers_pb2.Feeds) -> None:
        """Makes a message's entries readable.

        A malformed block is dropped: ending the stream would only make the worker send it again.
        """
        feeds, blocks, has_lines = self._feeds, message.blocks, False
        sizes: list[int] = []
        spent_s = 0.0
        async for some in slices(len(blocks), BLOCKS_PER_STEP, feeds.idle):
            if feeds.enabled:
                began = perf_counter()
                has_lines |= self._add(blocks[some], sizes)
                spent_s += perf_counter() - began
        if not feeds.enabled:
            return
        self._taken = max(self._taken, message.number)
        if has_lines and feeds.stores_logs:
            self._last_to_store = self._taken
            feeds.store_soon(self._confirm, self._taken)
        self._cancel_timer()
        loop = asyncio.get_running_loop()
        if delay := self._throttle.delay(sizes, spent_s, loop.time()):
            self._timer = loop.call_later(delay, self._ask_for_next)
        else:
            self._ask_for_next()

    def _add(self, blocks: Iterable[workers_pb2.FeedBlock], sizes: list[int]) -> bool:
        """Adds the valid blocks and notes their sizes; returns whether any has log lines."""
        by_feed: dict[int, list[Received]] = {LOG: [], LIVE: []}
        # Parsing all into one message takes half as long as into one each.
        scratch, pool, parsed = task_pb2.FeedEntries(), self._pool, 0
        parse, entries = scratch.MergeFromString, scratch.entries
        for feed, task_id, attempt, first, count, content, continues in map(_FIELDS, blocks):
            last, before = first + count - 1, parsed
            try:
                is_readable = len(content) <= BLOCK_BYTES_MAX and parse(content)
            except DecodeError:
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
        for feed, valid in by_feed.items():
            if valid:
                self._feeds.add(feed, valid)
        return bool(by_feed[LOG])

    def _warn(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            text = "a worker of pool %s sends malformed feed blocks; they are dropped"
            log.warning(text, self._pool, extra={"action": "feed_block_dropped"})

    def close(self) -> None:
        """The stream has ended."""
        self._cancel_timer()
        self._feeds.unconfirmed.pop(self._confirm, None)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _ask_for_next(self) -> None:
        self.read = self._taken
        self._confirm(self._stored)

    def _confirm(self, stored: int) -> None:
        self._stored = stored
        # Never ahead of `read`: workers take what is kept as read.
        kept = self.read if stored >= self._last_to_store else min(stored, self.read)
        self.kept = max(self.kept, kept)
        self._send_receipt()


def _are_small(entries: Iterable[task_pb2.FeedEntry]) -> bool:
    return all(one.ByteSize() <= ENTRY_BYTES_MAX for one in entries)
