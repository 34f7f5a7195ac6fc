"""Has large gRPC messages take turns under a memory cap.

gRPC tells a request's size only once it has read all of it, and cannot take back an answer. So a
message waits for a turn before it is read or built, while flow control holds its sender back.

Rules a change must keep:

1. A turn ends after `TURN_S` at the latest, so that no stalled call blocks others or deadlocks.
2. Turns only spread a burst out. The budget bounds the messages that outlast theirs, by refusing.
3. The messages of one connection get their turns in order.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, Final

import grpc

from cronoq_server import process_memory
from cronoq_server.api.budget import BODY_COPIES, EXHAUSTED, SMALL_BYTES_MAX, Budget, Reservation
from cronoq_server.api.grpc.report_gate import ReportGate
from cronoq_server.api.messages import validators
from cronoq_server.config import MIB
from cronoq_server.runtime.refusals import Refused

TURN_S: Final = 1.0

READ_TIMEOUT_S: Final = 60.0
"""How often a request that is still arriving is checked, and refused if the budget is full."""

LIGHT_PEERS_MAX: Final = 4096

WINDOW_BYTES_MAX: Final = 4 * MIB

WINDOWS_PER_CAP: Final = 8192
"""2000 unread requests then take a quarter of the cap."""


def memory_cap() -> int | None:
    """What the process may use, if that is less than the machine has."""
    available = process_memory.available_bytes()
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return available if available < machine else None


class Turns:
    """A semaphore of bytes, of which one connection takes about half at most.

    Waiting connections are served from both ends in turn: none starves, and a call that arrives
    behind a burst does not wait for all of it. An idle connection whose last message was small
    skips the line, within half as many bytes again.
    """

    def __init__(self, bytes_max: int) -> None:
        self.used_bytes = 0
        self._bytes_max = bytes_max
        self._held: Counter[str] = Counter()
        self._waiting: dict[str, deque[tuple[int, asyncio.Future[None]]]] = {}
        self._is_newest_next = False
        self._light: set[str] = set()

    def note_size(self, peer: str, size: int) -> None:
        """Remembers whether a connection's last message was small."""
        if len(self._light) >= LIGHT_PEERS_MAX:
            self._light.clear()
        if size <= SMALL_BYTES_MAX:
            self._light.add(peer)
        else:
            self._light.discard(peer)

    async def acquire(self, peer: str, size: int) -> None:
        """Waits until any room is left, and takes `size` bytes."""
        skips = peer in self._light and peer not in self._held and peer not in self._waiting
        if self.used_bytes <= self._bytes_max * (1.5 if skips else 1) and self._has_share(peer):
            self._count(peer, size)
            return
        granted = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(peer, deque()).append((size, granted))
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled():
                self.adjust(peer, -size)
            raise

    def adjust(self, peer: str, growth: int) -> None:
        """Changes what a connection holds, and passes on any room."""
        self._count(peer, growth)
        while self._waiting and self.used_bytes <= self._bytes_max:
            peers = reversed(self._waiting) if self._is_newest_next else iter(self._waiting)
            if (chosen := next(filter(self._has_share, peers), None)) is None:
                return
            line = self._waiting.pop(chosen)
            size, granted = line.popleft()
            if line:
                self._waiting[chosen] = line
            if not granted.cancelled():
                self._is_newest_next = not self._is_newest_next
                self._count(chosen, size)
                granted.set_result(None)

    def _has_share(self, peer: str) -> bool:
        return self._held[peer] <= self._bytes_max // 2

    def _count(self, peer: str, growth: int) -> None:
        self.used_bytes += growth
        _add(self._held, peer, growth)


def _add(counts: Counter[str], peer: str, growth: int) -> None:
    counts[peer] += growth
    if not counts[peer]:
        del counts[peer]


class Pacing:
    """What the calls of one server share.

    Attributes:
        window_bytes: How much of a request may arrive before it is read.
        reserved: Bytes of the unread requests and unsent answers in the budget, by connection.
        share_bytes: What the turns of one direction add up to.
        late_bytes: What a request counts as if it has not arrived within its turn.
    """

    def __init__(self, cap_bytes: int, message_bytes_max: int, budget: Budget) -> None:
        self.cap_bytes = cap_bytes
        self.budget = budget
        self.reserved: Counter[str] = Counter()
        self.message_bytes_max = message_bytes_max
        self.window_bytes = min(
            WINDOW_BYTES_MAX, max(SMALL_BYTES_MAX, cap_bytes // WINDOWS_PER_CAP)
        )
        self.share_bytes = share = budget.allowance_bytes // BODY_COPIES // 2
        self.late_bytes = min(message_bytes_max, max(share, MIB))
        self.requests, self.answers = Turns(share), Turns(share)
        self.reports = ReportGate(budget, share, self.window_bytes)


class Room:
    """One call's turn and reservation in one direction, until `release` or the call's end."""

    __slots__ = (
        "_call",
        "_expiry",
        "_pacing",
        "_peer",
        "_reservation",
        "_size",
        "_turn_bytes",
        "_turns",
    )

    def __init__(self, pacing: Pacing, turns: Turns, peer: str) -> None:
        self._pacing = pacing
        self._turns = turns
        self._peer = peer
        self._reservation = Reservation(pacing.budget)
        self._size = self._turn_bytes = 0
        self._expiry: asyncio.TimerHandle | None = None
        call = asyncio.current_task()  # gRPC's task, which ends once the answer is sent
        assert call is not None
        self._call = weakref.ref(call)  # its context refers to this room

    async def read(self, context: grpc.aio.ServicerContext[Any, Any]) -> bytes:
        """Reads a call's only request.

        Raises:
            Refused: It does not fit, or does not arrive.
        """
        pacing, is_reading = self._pacing, True

        def on_expiry() -> None:
            self._end_turn()
            if is_reading:
                try:
                    self._charge(pacing.late_bytes)
                except Refused:
                    timeout.reschedule(0)
                else:
                    self._check_later(timeout)

        await self._begin_turn(pacing.message_bytes_max, on_expiry)
        try:
            async with asyncio.timeout(None) as timeout:
                content = await context.read()
        except TimeoutError:
            raise Refused(EXHAUSTED) from None
        finally:
            is_reading = False
            if self._expiry is not None and not self._turn_bytes:
                self._expiry.cancel()
        if not isinstance(content, bytes):
            raise validators.invalid("message", "is missing")
        self._resize(len(content), is_in_transit=False)
        # The call may now wait for long, which need not delay others while half the cap is free.
        if self._turn_bytes and pacing.budget.has_room(pacing.cap_bytes // 2):
            self._end_turn()
        return content

    def _check_later(self, timeout: asyncio.Timeout) -> None:
        """Ends a slow read once others need its part of the budget."""

        def check() -> None:
            if self._pacing.budget.has_room(self._pacing.late_bytes * BODY_COPIES):
                self._check_later(timeout)
            else:
                timeout.reschedule(0)

        self._expiry = asyncio.get_running_loop().call_later(READ_TIMEOUT_S, check)

    async def reserve(self, size: int | None) -> None:
        """See `AnswerRoom`."""
        if size is None:
            if not self._turn_bytes:
                await self._begin_turn(self._pacing.message_bytes_max, self._end_turn)
            return
        # An answer that was loaded during a turn is in memory, so it never waits for another.
        if size > SMALL_BYTES_MAX and self._expiry is None:
            await self._begin_turn(size, self._end_turn)
        self._resize(size)

    def release(self, _call: object = None) -> None:
        """Returns what was taken."""
        if self._expiry is not None:
            if (call := self._call()) is not None:
                call.remove_done_callback(self.release)
            self._expiry.cancel()
            self._expiry = None
            self._reservation.release()
            self._set_in_transit(0)
            self._end_turn()

    def _charge(self, size: int) -> None:
        """A connection must leave as much free as it holds, so a stalled one never takes all."""
        reserved = self._pacing.reserved
        self._reservation.resize(size, copies=BODY_COPIES, spare=reserved[self._peer] - self._size)
        self._set_in_transit(size)

    def _set_in_transit(self, size: int) -> None:
        if size != self._size:
            _add(self._pacing.reserved, self._peer, size - self._size)
            self._size = size

    def _resize(self, size: int, *, is_in_transit: bool = True) -> None:
        self._turns.note_size(self._peer, size)
        if size <= SMALL_BYTES_MAX:
            self.release()
            return
        if is_in_transit:
            self._charge(size)
        else:  # it leaves room for answers
            self._reservation.resize(size, copies=BODY_COPIES, spare=self._pacing.share_bytes)
            self._set_in_transit(0)
        if self._turn_bytes:
            self._turns.adjust(self._peer, size - self._turn_bytes)
            self._turn_bytes = size

    async def _begin_turn(self, size: int, on_expiry: Callable[[], None]) -> None:
        await self._turns.acquire(self._peer, size)
        self.release()
        self._turn_bytes = size
        self._expiry = asyncio.get_running_loop().call_later(TURN_S, on_expiry)
        if (call := self._call()) is not None:
            call.add_done_callback(self.release)

    def _end_turn(self) -> None:
        self._turns.adjust(self._peer, -self._turn_bytes)
        self._turn_bytes = 0
