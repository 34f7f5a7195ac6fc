"""Gives the recorded results of concurrent steps to the handler in the order of the journal.

Say `slow` and `fast` race in two asyncio tasks, and the journal is `fast, slow`. A replay calls
`slow` first, and would let it win. So that call is held until `fast` has been called, and for a
few more turns of the loop, in which `asyncio.wait` reports `fast` alone; see `_spacing`. Calls
without a result come after all that are held.

Nothing tells whether a step will be called: the code may have changed, or its branch may be
awaiting something else. So the wait for it lasts only a few turns too. A task that has had a
result and calls the next one is not held, unless it has started or woken another task.

Holding a winner lets a loser begin that it would otherwise have cancelled before its first turn.
Such a loser is preempted: it gets its recorded results, but begins no step that would be cut off.
"""

from __future__ import annotations

import asyncio
import functools
import heapq
import itertools
import weakref
from collections.abc import Callable, Container, Sequence

from cronoq._proto.task_pb2 import JournalEntry

from . import _deferred_cancel
from ._lease import LeaseState
from ._running_steps import WatchedFuture
from ._spacing import Spacing

TURNS = 8
"""Turns of the loop for which a result waits for an earlier one that has not been called."""

Task = asyncio.Task[object]


class ReplayOrder:
    """The order of one attempt. It applies on the first event loop that calls a step.

    Attributes:
        unyielding_steps: Those that let no other task run, which only a test driver has.
    """

    def __init__(
        self,
        results: Sequence[JournalEntry],
        is_suspended: Callable[[], bool],
        timeout_s: float = 0.0,
    ) -> None:
        """`results` are in recorded order. While `is_suspended` is true, nothing is held."""
        self._places = {entry.name: place for place, entry in enumerate(results)}
        # How long the first run waited for each result, which a replay may do too.
        self._gaps_s = [0.0, *itertools.starmap(_gap_s, itertools.pairwise(results))]
        self._timeout_s = timeout_s
        self._places_after = itertools.count(len(results))
        self.unyielding_steps: Container[str] = ()
        self._is_suspended = is_suspended
        self._is_turning = self._is_releasing_rest = False
        self._spacing: Spacing | None = None
        self._receiver: weakref.ref[Task] | None = None  # Of the latest result.
        self._next = 0  # It can go back: a step that new code adds is recorded late.
        self._held: list[tuple[int, asyncio.Future[None]]] = []
        self._waiting = 0  # Held, or released and yet to resume.
        self._free_turns = 0
        # Tasks in the order in which they were first held.
        self._arrivals: weakref.WeakKeyDictionary[Task, int] = weakref.WeakKeyDictionary()
        self._arrival_numbers = itertools.count()
        self._preempted: weakref.WeakSet[Task] = weakref.WeakSet()

    @property
    def is_holding(self) -> bool:
        """Whether a call waits for its turn."""
        return bool(self._held)

    def release(self) -> None:
        """Lets all held branches run through their results; callable from any thread."""
        if self._held:
            self._free_turns = TURNS

    def skip(self, name: str) -> None:
        """A call takes its result out of turn."""
        if self._places.pop(name, None) == self._next:
            self._next += 1

    def hold(self, name: str) -> asyncio.Future[None] | None:
        """Returns what a call has to pass to `await_turn` first; None if it is due."""
        place, loop = self._places.pop(name, None), asyncio.get_running_loop()
        spacing = self._spacing = self._spacing or Spacing(self._timeout_s)
        is_over = place is None and not self._places and not self._waiting
        if is_over or loop is not spacing.loop or self._is_off():
            return None
        if place is None:
            place = next(self._places_after)
        elif place == self._next and not self._waiting and self._follows_at_once(name, spacing):
            self._next += 1
            return None
        if not self._held:
            spacing.turns = 0
            spacing.lap_s()  # The time in which nothing was held is free.
            self._keep_turning()
        task, turn = asyncio.current_task(), WatchedFuture()
        assert task is not None
        self._arrivals.setdefault(task, next(self._arrival_numbers))
        # Weakly: a cycle would keep the task's exception, and so the handler's variables.
        turn.on_cancel = functools.partial(self._note_cancel, weakref.ref(task))
        heapq.heappush(self._held, (place, turn))
        self._waiting += 1
        return turn

    async def await_turn(self, turn: asyncio.Future[None], run: LeaseState) -> None:
        """Waits for a call's turn. The handler's own cancellation ends that, and is deferred."""
        task = asyncio.current_task()
        assert task is not None
        try:
            await turn
        except asyncio.CancelledError as error:
            if run.stop is not None:
                raise
            _deferred_cancel.defer(error)
        finally:
            self._waiting -= 1
        self._receiver = weakref.ref(task)

    async def catch_up(self, run: LeaseState) -> None:
        """Lets the held calls go first, since a wait or the handler's end would cut them off."""
        for _ in range(2):  # The second is for new steps that follow a held result.
            if self._waiting and (turn := self.hold("")) is not None:
                await self.await_turn(turn, run)

    def take_preemption(self) -> bool:
        """Whether the current task's deferred cancellation has to arrive before its next step."""
        if (task := asyncio.current_task()) is None or task not in self._preempted:
            return False
        self._preempted.discard(task)
        return True

    def _note_cancel(self, held: weakref.ref[Task]) -> None:
        loser, winner = held(), None if self._receiver is None else self._receiver()
        if loser is None or winner is None:
            return
        is_earlier = self._arrivals[winner] < self._arrivals[loser]
        if is_earlier and asyncio.current_task(loser.get_loop()) is winner:
            self._preempted.add(loser)

    def _is_off(self) -> bool:
        return self._free_turns > 0 or self._is_suspended()

    def _follows_at_once(self, name: str, spacing: Spacing) -> bool:
        if name in self.unyielding_steps:
            return True
        if self._receiver is None or self._receiver() is not asyncio.current_task():
            return False
        return not spacing.is_handler_busy() or spacing.is_spent(self._gaps_s[self._next])

    def _keep_turning(self) -> None:
        if not self._is_turning and self._spacing is not None:
            self._is_turning = True
            self._spacing.next_turn(self._turn)

    def _turn(self) -> None:
        spacing = self._spacing
        assert spacing is not None
        self._is_turning = False
        spacing.turns += 1
        spacing.charge()
        while self._held and self._is_due(self._held[0][0], spacing):
            place, turn = heapq.heappop(self._held)
            self._is_releasing_rest = place >= len(self._gaps_s)
            if not self._is_releasing_rest:
                self._next = place + 1
                spacing.refill(self._gaps_s[place])
            spacing.turns = 0
            if not turn.done():
                turn.set_result(None)
        if self._free_turns:
            self._free_turns -= 1
        if self._held or self._free_turns:
            self._keep_turning()

    def _is_due(self, place: int, spacing: Spacing) -> bool:
        if self._is_off():
            return True
        if place >= len(self._gaps_s):  # All together, once the last result has arrived.
            return spacing.turns > 0 or self._is_releasing_rest
        if place != self._next and spacing.turns < TURNS:
            return False
        return spacing.is_over or spacing.is_spent(self._gaps_s[place])


def _gap_s(before: JournalEntry, entry: JournalEntry) -> float:
    is_same_run = before.attempt == entry.attempt
    return max(entry.at_unix_ns - before.at_unix_ns, 0) / 1e9 if is_same_run else 0.0
