"""The table of open calls: parked submits, waits for results, and watches."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from cronoq_server.engine.events import Submit
from cronoq_server.engine.model import TaskRef, TaskSpec
from cronoq_server.engine.sequences.options import SequenceId, sequence_of


class WaitState:
    """A call that waits for the ends of tasks."""

    __slots__ = ("left", "tasks")

    def __init__(self, tasks: list[int]) -> None:
        self.tasks = tasks
        self.left = len(tasks)


class Calls:
    """The calls that the engine has not finished answering.

    Attributes:
        parked: Submits that wait for room, by call.
        reserved: The room that a parked submit keeps, by pool, where it has had its turn.
        named: How many parked submits name each key or parent; their store look-ups go stale.
        waits: Calls that wait for results.
        waiters: The calls that wait for each live task.
    """

    def __init__(self) -> None:
        self._parked: dict[int, Submit] = {}
        self._named: dict[TaskRef, int] = {}
        self._by_exemption: dict[str | SequenceId, set[int]] = {}
        self._matched: set[int] = set()
        self._lacking: dict[int, list[TaskSpec]] = {}
        self._reserved: dict[int, dict[str, int]] = {}
        self._waits: dict[int, WaitState] = {}
        self._waiters: dict[int, tuple[int, ...]] = {}
        self._watches = 0
        self.parked: Final[Mapping[int, Submit]] = self._parked
        self.reserved: Final[Mapping[int, Mapping[str, int]]] = self._reserved
        self.named: Final[Mapping[TaskRef, int]] = self._named
        self.waits: Final[Mapping[int, WaitState]] = self._waits
        self.waiters: Final[Mapping[int, Sequence[int]]] = self._waiters

    def park(self, event: Submit) -> None:
        """Parks a submit."""
        self._parked[event.call] = event
        for name in _names_in(event):
            self._named[name] = self._named.get(name, 0) + 1
        for exemption in _exemptions(event.specs):
            self._by_exemption.setdefault(exemption, set()).add(event.call)

    def reserve(self, call: int, pool_name: str, count: int) -> None:
        """Keeps room in a pool for a parked submit."""
        self._reserved.setdefault(call, {})[pool_name] = count

    def lacks_room(self, event: Submit, pool_name: str) -> None:
        """Notes the pool that a parked submit has found full."""
        self._lacking[event.call] = [spec for spec in event.specs if spec.pool == pool_name]

    def match_parked(self, specs: Sequence[TaskSpec]) -> bool:
        """Marks the parked submits that duplicate or supersede new tasks; True if any is marked.

        Each key or sequence marks a call only once, so a burst costs linear time.
        """
        for exemption in _exemptions(specs):
            self._matched.update(self._by_exemption.pop(exemption, ()))
        return bool(self._matched)

    def take_matched(self, needs_room: Callable[[Submit, TaskSpec], bool]) -> list[Submit]:
        """Clears the marks; returns the marked submits that need nothing of their full pool.

        They come oldest first. A task that needs no room is not checked again.
        """
        events = []
        for call in sorted(self._matched):
            event, lacking = self._parked[call], self._lacking[call]
            while lacking and not needs_room(event, lacking[-1]):
                lacking.pop()
                if not lacking:
                    events.append(event)
        self._matched.clear()
        return events

    def unpark(self, call: int) -> list[TaskRef]:
        """Removes a parked submit; returns the names that no other one has."""
        self._matched.discard(call)
        self._lacking.pop(call, None)
        self._reserved.pop(call, None)
        for exemption in _exemptions(self._parked[call].specs):
            calls = self._by_exemption.get(exemption, set())
            calls.discard(call)
            if not calls:
                self._by_exemption.pop(exemption, None)
        released = []
        for name in _names_in(self._parked.pop(call)):
            self._named[name] -= 1
            if not self._named[name]:
                del self._named[name]
                released.append(name)
        return released

    def wait(self, call: int, task_ids: list[int]) -> None:
        """Makes a call wait for these live tasks."""
        self._waits[call] = WaitState(task_ids)
        waiters, only = self._waiters, (call,)  # one tuple for all tasks that have no other waiter
        for task_id in task_ids:
            waiters[task_id] = waiters[task_id] + only if task_id in waiters else only

    def take_waiters(self, task_id: int) -> Sequence[int]:
        """Removes and returns the calls that wait for a task."""
        return self._waiters.pop(task_id, ())

    def answered(self, call: int, count: int) -> bool:
        """Counts results sent to a waiting call; returns whether they were its last."""
        wait = self._waits[call]
        wait.left -= count
        if not wait.left:
            del self._waits[call]
        return not wait.left

    def stop_waiting(self, call: int) -> None:
        """Takes a waiting call off its tasks."""
        for task_id in self._waits.pop(call).tasks:
            calls = self._waiters.pop(task_id, ())
            at = calls.index(call) if call in calls else len(calls)
            if others := calls[:at] + calls[at + 1 :]:
                self._waiters[task_id] = others

    @property
    def watches(self) -> int:
        """How many watches are open; without one, no status events are published."""
        return self._watches

    def count_watch(self, change: int) -> None:
        """Notes that a watch has opened (1) or closed (-1)."""
        self._watches += change
        assert self._watches >= 0

    def close(self) -> None:
        """Drops the parked specs."""
        self._parked.clear()
        self._lacking.clear()


def _exemptions(specs: Sequence[TaskSpec]) -> list[str | SequenceId]:
    """The distinct keys and superseding sequences, under which a second task needs no room."""
    keys = dict.fromkeys(spec.key for spec in specs if spec.key)
    return [*keys, *dict.fromkeys(sequence_of(spec) for spec in specs if spec.supersede)]


def _names_in(event: Submit) -> Iterator[TaskRef]:
    """The keys and parents of a call's tasks."""
    for spec in event.specs:
        if spec.key:
            yield spec.key
        for edge in spec.dependencies:
            yield edge.target
