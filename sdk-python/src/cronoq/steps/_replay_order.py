"""Gives the recorded results of concurrent steps to the handler in the order of the journal.

Say `slow` and `fast` race in two asyncio tasks, and the journal is `fast, slow`. A replay asks for
`slow` first, and would let it win. So that result is held until `fast` has been asked for, and a
few more turns of the loop, in which `asyncio.wait` reports `fast` alone. Results that the server
recorded at one instant had their receipts together, so they are delivered in one turn again.

Nothing tells whether a step will be asked for: the code may have changed, or its branch may be
awaiting something else. So the wait for it lasts only a few turns too. Steps that one task calls
in their recorded order are never held.
"""

from __future__ import annotations

import asyncio
import heapq
import weakref
from collections.abc import Callable, Sequence

from cronoq._proto.task_pb2 import JournalEntry

TURNS = 8
"""Turns of the loop in which a result passes through nested tasks, or a branch begins."""

SPACED_MAX = 32
"""Results in a row that get those turns. Later ones only keep their order, as turns can be slow."""


class ReplayOrder:
    """The order of one attempt. It applies on the first event loop that replays a step."""

    def __init__(self, results: Sequence[JournalEntry], is_suspended: Callable[[], bool]) -> None:
        """`results` are in recorded order. While `is_suspended` is true, nothing is held."""
        self._places = {entry.name: place for place, entry in enumerate(results)}
        self._instants = [entry.at_unix_ns for entry in results]  # 0 = unknown.
        self._is_suspended = is_suspended
        self._loop: asyncio.AbstractEventLoop | None = None
        self._receiver: weakref.ref[asyncio.Task[object]] | None = None  # Of the latest result.
        self._next = 0
        self._held: list[tuple[int, asyncio.Future[None]]] = []
        self._turns = self._in_a_row = 0

    @property
    def is_holding(self) -> bool:
        """Whether a result waits for its turn."""
        return bool(self._held)

    def hold(self, name: str) -> asyncio.Future[None] | None:
        """Returns what to await before a step's result is delivered; None if it is due."""
        place, loop = self._places.get(name), asyncio.get_running_loop()
        self._loop = self._loop or loop
        if place is None or place < self._next or loop is not self._loop:
            return None
        follows_itself = self._receiver is None or self._receiver() is asyncio.current_task()
        is_alone = follows_itself and not self._held and not self._are_together(place, place + 1)
        if self._is_suspended() or (place == self._next and is_alone):
            self._next = place + 1
            self.note_received()
            return None
        if not self._held:
            self._turns = self._in_a_row = 0
            loop.call_soon(self._turn, loop)
        turn: asyncio.Future[None] = loop.create_future()
        heapq.heappush(self._held, (place, turn))
        return turn

    def note_received(self) -> None:
        """The current asyncio task gets a result."""
        task = asyncio.current_task()
        self._receiver = None if task is None else weakref.ref(task)

    def _turn(self, loop: asyncio.AbstractEventLoop) -> None:
        self._turns += 1
        while self._held and self._is_due(self._held[0][0]):
            place, turn = heapq.heappop(self._held)
            self._next = max(self._next, place + 1)
            self._turns, self._in_a_row = 0, self._in_a_row + 1
            if not turn.done():
                turn.set_result(None)
        if self._held:
            loop.call_soon(self._turn, loop)

    def _is_due(self, place: int) -> bool:
        is_unspaced = self._in_a_row >= SPACED_MAX and place <= self._next
        is_along = self._turns == 0 and self._are_together(self._next - 1, place)
        return self._turns >= TURNS or is_unspaced or is_along or self._is_suspended()

    def _are_together(self, first: int, second: int) -> bool:
        instants = self._instants
        return second < len(instants) and instants[first] == instants[second] != 0
