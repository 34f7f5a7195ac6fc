"""Takes the `Feeds` messages of one worker stream, and knows what its receipts say of them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Final

from google.protobuf.message import DecodeError

from cronoq_server._proto import task_pb2, workers_pb2
from cronoq_server.feeds.blocks import LIVE, LOG, NUMBER_MAX, Block
from cronoq_server.feeds.pacing import slices
from cronoq_server.feeds.service import Feeds

BLOCKS_PER_STEP: Final = 16

BLOCK_BYTES_MAX: Final = 512 * 1024
ENTRY_BYTES_MAX: Final = 128 * 1024
"""Twice what SDKs send."""

_parse_entries: Final = task_pb2.FeedEntries.FromString

log = logging.getLogger(__name__)


class Intake:
    """The feeds of one worker stream.

    Attributes:
        enabled: Whether the worker may send any.
        read: Number of the last message that was read.
        kept: Up to which message the worker need not send anything again.
    """

    def __init__(self, feeds: Feeds, pool: str, send_receipt: Callable[[], None]) -> None:
        self.enabled = feeds.enabled
        self.read = self.kept = 0
        self._feeds = feeds
        self._pool = pool
        self._send_receipt = send_receipt
        self._last_to_store = 0
        self._has_warned = False

    async def take(self, message: workers_pb2.Feeds) -> None:
        """Makes a message's entries readable.

        A malformed block is dropped: ending the stream would only make the worker send it again.
        """
        feeds, blocks, has_lines = self._feeds, message.blocks, False
        async for some in slices(len(blocks), BLOCKS_PER_STEP, feeds.is_busy):
            if feeds.enabled:
                has_lines |= self._add(blocks[some])
        if not feeds.enabled:
            return
        self.read = max(self.read, message.number)
        if has_lines and feeds.stores_logs:
            self._last_to_store = self.read
            feeds.store_soon(self._confirm, self.read)
        self._confirm(self.kept)

    def _add(self, blocks: Iterable[workers_pb2.FeedBlock]) -> bool:
        """Adds the valid blocks; returns whether any has log lines."""
        add, pool, has_lines = self._feeds.add, self._pool, False
        for sent in blocks:
            feed, first = sent.feed, sent.first
            block = Block(sent.attempt, first, first + sent.count - 1, sent.entries, sent.continues)
            if feed in (LOG, LIVE) and _is_valid(block):
                add(feed, (sent.task_id, pool), block)
                has_lines = has_lines or feed == LOG
            elif not self._has_warned:
                self._has_warned = True
                text = "a worker of pool %s sends malformed feed blocks; they are dropped"
                log.warning(text, pool, extra={"action": "feed_block_dropped"})
        return has_lines

    def close(self) -> None:
        """The stream has ended."""
        self._feeds.unconfirmed.pop(self._confirm, None)

    def _confirm(self, stored: int) -> None:
        self.kept = self.read if stored >= self._last_to_store else stored
        self._send_receipt()


def _is_valid(block: Block) -> bool:
    size = len(block.entries)
    if not (block.attempt and 0 < block.first <= block.last < NUMBER_MAX):
        return False
    if size > BLOCK_BYTES_MAX:
        return False
    try:
        entries = _parse_entries(block.entries).entries
    except DecodeError:
        return False
    if len(entries) != block.last - block.first + 1:
        return False
    return size <= ENTRY_BYTES_MAX or all(one.ByteSize() <= ENTRY_BYTES_MAX for one in entries)
