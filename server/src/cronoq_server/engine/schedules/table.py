"""The tables of recurring schedules and of fixed starts."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Reversible, Set
from typing import Final, TypeAlias

from cronoq_server.engine.core.records import Pool, Task
from cronoq_server.engine.model import Instant
from cronoq_server.engine.mutations import StoredSchedule
from cronoq_server.engine.schedules.key_checks import KeyChecks
from cronoq_server.engine.schedules.timetable import Timetable
from cronoq_server.engine.schedules.versions import Versions
from cronoq_server.engine.sequences.options import SequenceId, sequence_of

Stretch: TypeAlias = tuple[Instant, Instant]
"""An interval of wall time: start included, end not."""


class Schedule:
    """A schedule at work: its stored state, and its timetable.

    `timetable` is None when the stored expression or zone can't be read (any more): it is kept,
    shown, and never due. `resumed_at` is when this leader last resumed it, or 0.
    """

    __slots__ = ("resumed_at", "stored", "timetable")

    def __init__(self, stored: StoredSchedule, timetable: Timetable | None) -> None:
        self.stored = stored
        self.timetable = timetable
        self.resumed_at: Instant = 0

    @property
    def due_at(self) -> Instant | None:
        """When it creates its next occurrence; None = none is planned."""
        stored = self.stored
        return None if stored.paused or self.timetable is None else stored.next_at


class Schedules:
    """Schedules, their live occurrences, and those that are due.

    Attributes:
        by_name: All schedules.
        occurrences: The ids of each schedule's live tasks, in order of creation or redrive.
        live: The ids of all of those.
        redriven: The ids of the redriven ones among them.
        held: Names of those that are due, and wait for memory.
        versions: What the connected workers declare.
        key_checks: What the store knows of their keys.
    """

    def __init__(self) -> None:
        self._by_name: dict[str, Schedule] = {}
        self._template_keys: Counter[str] = Counter()
        self._occurrences: dict[str, dict[int, None]] = {}
        self._live: dict[int, None] = {}
        self._in_sequence: Counter[tuple[str, SequenceId]] = Counter()
        self._redriven: set[int] = set()
        self._due: deque[tuple[str, Instant]] = deque()
        self._checked: deque[str] = deque()
        self._late: deque[str] = deque()
        self._held: dict[str, None] = {}
        self.versions: Final = Versions()
        self.key_checks: Final = KeyChecks()
        self.held: Final[Mapping[str, None]] = self._held
        self.by_name: Final[Mapping[str, Schedule]] = self._by_name
        self.occurrences: Final[Mapping[str, Reversible[int]]] = self._occurrences
        self.live: Final[Mapping[int, None]] = self._live
        self.redriven: Final[Set[int]] = self._redriven

    def put(self, schedule: Schedule) -> None:
        """Adds or replaces a schedule."""
        name = schedule.stored.spec.name
        self._count_key(schedule, 1)
        if name in self._by_name:
            self._count_key(self._by_name[name], -1)
        self._by_name[name] = schedule

    def remove(self, name: str) -> None:
        """Removes a schedule; its occurrences stay."""
        self._count_key(self._by_name.pop(name), -1)
        self._held.pop(name, None)
        self.key_checks.remove(name)

    def _count_key(self, schedule: Schedule, change: int) -> None:
        if key := schedule.stored.spec.template.key:
            self._template_keys[key] += change
            if not self._template_keys[key]:
                del self._template_keys[key]

    def is_shared(self, key_base: str) -> bool:
        """Whether several schedules make their keys from this template key or name."""
        named = self._by_name.get(key_base)
        uses_name = named is not None and not named.stored.spec.template.key
        return self._template_keys[key_base] + uses_name > 1

    def add_occurrence(self, task: Task) -> None:
        """Notes a live task of the schedule that it names."""
        self._occurrences.setdefault(task.schedule, {})[task.id] = self._live[task.id] = None
        self._count_in_sequence(task, 1)
        if task.put_back and not task.spec.starter:  # a subtask may have its starter's tags
            self._redriven.add(task.id)

    def restore_order(self, live: Mapping[int, Task]) -> None:
        """Moves recovered occurrences to the places that their redrives gave them."""
        tasks = sorted((live[each] for each in self._live), key=lambda t: t.put_back or t.id)
        self._occurrences.clear()
        self._in_sequence.clear()
        for task in tasks:
            self.add_occurrence(task)

    def remove_occurrence(self, task: Task) -> None:
        """Notes that an occurrence has ended."""
        alive = self._occurrences[task.schedule]
        del alive[task.id], self._live[task.id]
        self._redriven.discard(task.id)
        self._count_in_sequence(task, -1)
        if not alive:
            del self._occurrences[task.schedule]

    def _count_in_sequence(self, task: Task, change: int) -> None:
        if task.spec.sequence:
            key = task.schedule, sequence_of(task.spec)
            self._in_sequence[key] += change
            if not self._in_sequence[key]:
                del self._in_sequence[key]

    def has_all_in(self, name: str, sequence: SequenceId) -> bool:
        """Whether all live occurrences of a schedule are members of this sequence."""
        return self._in_sequence[name, sequence] == len(self._occurrences.get(name, ()))

    def enqueue(self, name: str, wall: Instant, *, is_late: bool) -> None:
        """Queues a schedule that was found due at this instant."""
        if is_late:
            self._late.append(name)
        else:
            self._due.append((name, wall))

    def enqueue_checked(self, name: str) -> None:
        """Queues a schedule that has waited for a lookup, ahead of the late ones."""
        self._checked.append(name)

    def hold(self, name: str) -> None:
        """Sets aside a due schedule until `release_held`."""
        self._held[name] = None
        self.key_checks.remove(name)

    def release_held(self) -> None:
        """Queues the schedules that were set aside."""
        self._late.extend(self._held)
        self._held.clear()

    @property
    def has_due(self) -> bool:
        """Whether any queued schedule can be taken up."""
        return bool(self._due or self._checked or (self._late and not self.key_checks.is_full))

    def take_due(self, wall: Instant) -> tuple[str, Instant]:
        """The next queued schedule, punctual ones first, and the instant to decide it as of.

        Waiting for its turn does not make a punctual schedule late.
        """
        if self._due:
            return self._due.popleft()
        return (self._checked or self._late).popleft(), wall


class Starts:
    """Fixed starts; kept beside the tasks, so that others take no memory for them.

    Attributes:
        booked: The interval that each task has booked in its pool.
        held: The tasks for which a slot is kept free.
    """

    def __init__(self) -> None:
        self._booked: dict[int, Stretch] = {}
        self._held: set[int] = set()
        self.booked: Final[Mapping[int, Stretch]] = self._booked
        self.held: Final[Set[int]] = self._held

    def assign(self, task: Task, stretch: Stretch) -> None:
        """Gives a task an interval that has been added to its pool's bookings."""
        self._booked[task.id] = stretch

    def unbook(self, task: Task, pool: Pool) -> None:
        """Releases a task's interval."""
        pool.bookings.remove(*self._booked.pop(task.id))

    def hold(self, task: Task) -> None:
        """Notes that a slot is kept for a task."""
        self._held.add(task.id)

    def unhold(self, task: Task) -> None:
        """Notes that no slot is kept for a task."""
        self._held.discard(task.id)
