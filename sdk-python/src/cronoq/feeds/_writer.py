"""Buffers the log lines and live output of a worker's attempts, and sends them in blocks.

One Feeds message is unread at a time, so reports and heartbeats never queue behind a backlog. Every
buffer is bounded; dropped entries keep their numbers, which is how readers learn of the gap.
"""

from __future__ import annotations

import collections
import logging
import threading
import time
from collections.abc import Callable, Iterable
from typing import Protocol

import msgspec
from msgspec.structs import asdict, replace

from cronoq._proto import task_pb2, workers_pb2
from cronoq.transport._reported import clean_utf8

KIB = 1024
LINE_BYTES_MAX = 16 * KIB
CHUNK_BYTES_MAX = 64 * KIB
MESSAGE_BYTES_MAX = 256 * KIB
BLOCK_ROOM = 64  # Bytes around the entries of a block.
UNSENT_LOG_MAX = 1024 * KIB
UNSENT_LIVE_MAX = 256 * KIB
UNCONFIRMED_MAX = 8 * 1024 * KIB
SEND_EVERY_S = 0.1
EMIT_WAIT_S = 5.0
EMIT_POLL_S = 0.01
EMIT_TURN_S = 0.01  # How long a loop that awaits only `emit` may keep the event loop.
_CUT_MARK = " … (cut) … ".encode()


class _Block(msgspec.Struct, frozen=True, gc=False):
    """A `FeedBlock`; a message would be slower to make, and to keep for sending again."""

    task_id: int
    attempt: int
    feed: task_pb2.Feed.ValueType
    continues: bool
    first: int = 0
    count: int = 0
    entries: bytes = b""


class AttemptFeeds(Protocol):
    """Where one attempt writes; callable from any thread."""

    has_logged: bool

    def log(self, text: str, level: int) -> None:
        """Adds a line, at a level of the `logging` module."""

    def emit(self, content: bytes, content_type: str) -> None:
        """Adds a chunk."""

    def is_full(self) -> bool:
        """Whether a writer of chunks should wait."""

    def hurry(self) -> None:
        """A step has ended: its entries must not be lost once it is recorded."""

    def close(self) -> None:
        """The attempt has ended: later entries are dropped."""


class _Feed:
    def __init__(self, header: _Block, limit: int) -> None:
        self.header = header
        self.limit = limit
        self.first = 1  # Number of the oldest unsent entry.
        self.unsent: collections.deque[bytes] = collections.deque()
        self.size = 0
        self.is_dropping = self.is_closed = False
        # A leader keeps live output in memory only, so its successor gets the newest again.
        self.recent = _Blocks(UNSENT_LIVE_MAX)

    def add(self, entry: bytes) -> None:
        while self.size >= self.limit:
            self.size -= len(self.unsent.popleft())
            self.first += 1
            self.is_dropping = True
        self.unsent.append(entry)
        self.size += len(entry)

    def take(self, room: int) -> _Block | None:
        """The oldest unsent entries that fit."""
        if self.size + BLOCK_ROOM <= room:
            entries = list(self.unsent)
            self.unsent.clear()
        else:
            entries = []
            while self.unsent and (room := room - len(self.unsent[0])) >= BLOCK_ROOM:
                entries.append(self.unsent.popleft())
        if not entries:
            return None
        joined = b"".join(entries)
        block = replace(self.header, first=self.first, count=len(entries), entries=joined)
        self.first += len(entries)
        self.size -= len(joined)
        self.is_dropping = False
        return block


class _Blocks:
    """The newest blocks up to a size, each with the number of its message."""

    def __init__(self, limit: int) -> None:
        self.items: collections.deque[tuple[int, _Block]] = collections.deque()
        self._room = limit

    def add(self, block: _Block, number: int = 0) -> None:
        self.items.append((number, block))
        self._room -= len(block.entries) + BLOCK_ROOM
        while self._room < 0:
            self._forget_oldest()

    def forget_up_to(self, number: int) -> None:
        while self.items and self.items[0][0] <= number:
            self._forget_oldest()

    def _forget_oldest(self) -> None:
        self._room += len(self.items.popleft()[1].entries) + BLOCK_ROOM


class BufferedFeeds:
    """The `AttemptFeeds` of an attempt that a worker runs."""

    def __init__(self, sender: FeedSender, task_id: int, attempt: int, continues: bool) -> None:
        self.has_logged = False
        self._sender = sender
        self._log = _Feed(_Block(task_id, attempt, task_pb2.FEED_LOG, continues), UNSENT_LOG_MAX)
        self._live = _Feed(_Block(task_id, attempt, task_pb2.FEED_LIVE, continues), UNSENT_LIVE_MAX)

    def log(self, text: str, level: int) -> None:
        self.has_logged = True
        entries = task_pb2.FeedEntries()
        entries.entries.add(at_unix_ns=time.time_ns(), level=_level(level), content=_line(text))
        self._sender.add(self._log, entries.SerializeToString())

    def emit(self, content: bytes, content_type: str) -> None:
        entries = task_pb2.FeedEntries()
        entries.entries.add(at_unix_ns=time.time_ns(), content=content, content_type=content_type)
        self._sender.add(self._live, entries.SerializeToString())

    def is_full(self) -> bool:
        return self.room() <= 0

    def room(self) -> int:
        """The bytes of chunks that may be written before the writer should wait."""
        live = self._live
        # Once a wait has run out, further chunks do not wait until the server takes some.
        is_waiting = not live.is_dropping and self._sender.is_enabled
        return live.limit - live.size if is_waiting else live.limit

    def hurry(self) -> None:
        self._sender.hurry((self._log, self._live), close=False)

    def close(self) -> None:
        self._sender.hurry((self._log, self._live), close=True)


class FeedSender:
    """Sends the feeds of one session, from a thread that runs only while there is work."""

    def __init__(self) -> None:
        self.is_enabled = False
        self._changed = threading.Condition()
        self._write: Callable[[workers_pb2.WorkerMessage], None] | None = None
        self._pending: collections.OrderedDict[_Feed, None] = collections.OrderedDict()
        self._live: set[_Feed] = set()
        self._hurried: list[_Feed] = []
        self._unconfirmed = _Blocks(UNCONFIRMED_MAX)
        self._number = self._read = self._added_bytes = 0
        # Must be read before more is sent. Not those that precede reports, which may never pause.
        self._awaited = 0
        self._last_resent = 0
        self._has_thread = False

    @property
    def is_settled(self) -> bool:
        """True when no receipt is worth waiting for."""
        return self._write is None or not self._unconfirmed.items

    @property
    def has_unread_resend(self) -> bool:
        """Whether the server has yet to read what was resent on the latest stream."""
        return self._read < self._last_resent

    def connected(
        self,
        write: Callable[[workers_pb2.WorkerMessage], None],
        enabled: bool,
        *,
        resend: bool = True,
    ) -> None:
        """A new stream: sends again what its server may lack, or else drops it."""
        with self._changed:
            self.is_enabled = enabled
            self._write = write if enabled else None
            kept = (self._unconfirmed, *(feed.recent for feed in self._live))
            again = {block for blocks in kept for _, block in blocks.items if resend}
            self._unconfirmed.forget_up_to(self._number)
            self._read = self._number
            if enabled:
                self._send(sorted(again, key=lambda block: (block.attempt, block.first)))
                self._awaited = self._last_resent = self._number
                self._wake()

    def broken(self) -> None:
        """The stream is gone."""
        with self._changed:
            self._write = None

    def confirm(self, receipt: workers_pb2.Receipt) -> None:
        """Takes a receipt."""
        with self._changed:
            self._unconfirmed.forget_up_to(receipt.feeds)
            self._read = max(self._read, receipt.feeds_read, receipt.feeds)
            self._wake()

    def add(self, feed: _Feed, entry: bytes) -> None:
        """Buffers one serialized entry; never waits for the server."""
        with self._changed:
            if self.is_enabled and not feed.is_closed:
                feed.add(entry)
                self._pending[feed] = None
                self._added_bytes += len(entry)
                self._wake()

    def hurry(self, feeds: Iterable[_Feed], *, close: bool) -> None:
        """The rest of these feeds goes out with the next `flush`."""
        with self._changed:
            for feed in feeds:
                feed.is_closed |= close
                self._hurried.append(feed)

    def flush(self) -> None:
        """Sends the rest of hurried feeds now, ahead of their attempts' reports."""
        if self._hurried:
            with self._changed:
                blocks = []
                for feed in self._hurried:
                    self._pending.pop(feed, None)
                    while (block := self._take(feed, MESSAGE_BYTES_MAX)) is not None:
                        blocks.append(block)
                    if feed.is_closed:
                        self._live.discard(feed)
                self._hurried.clear()
                self._send(blocks)

    def _take(self, feed: _Feed, room: int) -> _Block | None:
        block = feed.take(room)
        if block is not None and block.feed == task_pb2.FEED_LIVE:
            feed.recent.add(block)
            self._live.add(feed)
        return block

    def _may_send(self) -> bool:
        return bool(self._pending) and self._write is not None and self._read >= self._awaited

    def _is_urgent(self) -> bool:
        return self._added_bytes >= MESSAGE_BYTES_MAX and self._may_send()

    def _wake(self) -> None:
        if self._has_thread:
            if self._is_urgent():
                self._changed.notify()
        elif self._may_send():
            threading.Thread(target=self._run, name="cronoq-feeds", daemon=True).start()
            self._has_thread = True

    def _run(self) -> None:
        with self._changed:
            try:
                while self._may_send():
                    self._send(self._take_pending())
                    self._awaited = self._number
                    self._changed.wait_for(self._is_urgent, SEND_EVERY_S)
            finally:
                self._has_thread = False

    def _take_pending(self) -> list[_Block]:
        """One message's worth, from the feeds in turn."""
        blocks, room = [], MESSAGE_BYTES_MAX
        while self._pending and (block := self._take(feed := next(iter(self._pending)), room)):
            blocks.append(block)
            room -= len(block.entries) + BLOCK_ROOM
            del self._pending[feed]
            if feed.unsent:
                self._pending[feed] = None
        self._added_bytes = MESSAGE_BYTES_MAX if self._pending else 0
        return blocks

    def _send(self, blocks: Iterable[_Block]) -> None:
        messages: list[workers_pb2.WorkerMessage] = []
        room = 0
        for block in blocks:
            size = len(block.entries) + BLOCK_ROOM
            if size > room:
                self._number += 1
                feeds = workers_pb2.Feeds(number=self._number)
                messages.append(workers_pb2.WorkerMessage(feeds=feeds))
                add = messages[-1].feeds.blocks.add
                room = MESSAGE_BYTES_MAX
            room -= size
            add(**asdict(block))
            self._unconfirmed.add(block, self._number)
        if self._write is not None:
            for message in messages:
                self._write(message)


def _level(level: int) -> task_pb2.LogLevel.ValueType:
    if level >= logging.WARNING:
        return task_pb2.LOG_LEVEL_ERROR if level >= logging.ERROR else task_pb2.LOG_LEVEL_WARNING
    return task_pb2.LOG_LEVEL_INFO if level >= logging.INFO else task_pb2.LOG_LEVEL_DEBUG


def _line(text: str) -> bytes:
    """Cuts a long line in the middle: a traceback has its point at the end."""
    if len(text) > 2 * LINE_BYTES_MAX:
        text = text[:LINE_BYTES_MAX] + text[-LINE_BYTES_MAX:]
    raw = clean_utf8(text)
    if len(raw) <= LINE_BYTES_MAX:
        return raw
    half = (LINE_BYTES_MAX - len(_CUT_MARK)) // 2
    return (raw[:half] + _CUT_MARK + raw[-half:]).decode("utf-8", "ignore").encode()
