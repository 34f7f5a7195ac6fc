"""The account of the memory that tasks and calls take, and the payloads that only the store has.

Sizes are estimates: a constant per record, plus what a caller or worker can make large. A record is
weighed when it comes and again when it goes, so its payload and history change only here.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from cronoq_server.engine.core.records import Finished, Task
from cronoq_server.engine.model import FIRST_TERMINAL, SECOND, Instant, PastAttempt, TaskSpec
from cronoq_server.engine.mutations import SMALL_PAYLOAD_BYTES
from cronoq_server.engine.steps.table import Steps
from cronoq_server.engine.tasks.calls import Calls

FAR_FUTURE: Final = 3600 * SECOND
"""A task that starts more than this much later is a far-future task."""

# What records take with their entries in the indexes, in bytes.
_TASK: Final = 700
_SPEC: Final = 300
_FINISHED: Final = 300
_JOURNAL: Final = 700
_PAST_ATTEMPT: Final = 250
_PAIR: Final = 160
_EDGE: Final = 350
_ENTRY: Final = 100


class Memory:
    """What the engine holds, in bytes.

    Attributes:
        evicted: The length of each payload that only the store has, by the id of its live task.
    """

    def __init__(self, calls: Calls, steps: Steps) -> None:
        self._calls = calls
        self._steps = steps
        self._live = 0
        self._finished = 0
        self._parked = 0
        self._evicted: dict[int, int] = {}
        self._arrived: list[Task] = []  # with large payloads, since the last `evict`
        self.evicted: Final[Mapping[int, int]] = self._evicted

    @property
    def used(self) -> int:
        """Bytes that count against the limit."""
        entries = len(self._evicted) + len(self._calls.waiters)
        journals = _JOURNAL * len(self._steps.journals)
        return self._live + self._finished + self._parked + _ENTRY * entries + journals

    @property
    def live(self) -> int:
        """Bytes of live tasks, with the payloads that they hold."""
        return self._live

    @property
    def finished(self) -> int:
        """Bytes of the records of finished tasks."""
        return self._finished

    def add_tasks(self, tasks: Sequence[Task]) -> None:
        """Counts tasks that live from now on."""
        self._live += _weigh_tasks(tasks, self._arrived)

    def remove_tasks(self, tasks: Sequence[Task]) -> None:
        """Stops counting tasks that have ended."""
        self._live -= _weigh_tasks(tasks, [])
        for task in tasks if self._evicted else ():
            self._evicted.pop(task.id, None)

    def set_history(self, task: Task, history: tuple[PastAttempt, ...]) -> None:
        """Replaces the past attempts of a live task."""
        self._live += _weigh_history(history) - _weigh_history(task.history)
        task.history = history

    def add_finished(self, records: Sequence[Finished]) -> None:
        """Counts the records of finished tasks."""
        self._finished += _weigh_finished(records)

    def remove_finished(self, ended: Finished) -> None:
        """Stops counting a record that was forgotten, or whose task was redriven."""
        self._finished -= _FINISHED + len(ended.key) + len(ended.message)

    def add_parked(self, specs: Sequence[TaskSpec]) -> None:
        """Counts the tasks of a parked call."""
        self._parked += weigh_specs(specs)

    def remove_parked(self, specs: Sequence[TaskSpec]) -> None:
        """Stops counting the tasks of a call that is no longer parked."""
        self._parked -= weigh_specs(specs)

    def evict(self, budget: int | None, live: Mapping[int, Task]) -> None:
        """Drops large payloads of the tasks that arrived last, until live tasks fit the budget."""
        arrived = self._arrived
        while arrived and budget is not None and self._live > budget:
            task = arrived.pop()
            if live.get(task.id) is task:
                self._drop_payload(task)
        arrived.clear()

    def evict_far_future(self, wall: Instant, tasks: Iterable[Task] | None = None) -> None:
        """Drops the large payloads of far-future tasks; by default, of those that just arrived."""
        horizon = wall + FAR_FUTURE
        for task in self._arrived if tasks is None else tasks:
            if task.due_at is not None and task.due_at > horizon and task.status < FIRST_TERMINAL:
                self._drop_payload(task)

    def note_evicted(self, task_id: int, length: int) -> None:
        """Notes that a task was recovered without its payload."""
        self._evicted[task_id] = length

    def _drop_payload(self, task: Task) -> None:
        length = len(task.spec.payload)
        if length > SMALL_PAYLOAD_BYTES:
            task.spec = replace(task.spec, payload=b"")
            self._evicted[task.id] = length
            self._live -= length


def weigh_specs(specs: Sequence[TaskSpec]) -> int:
    """Bytes of specs that are not tasks yet."""
    return sum([_SPEC + len(spec.payload) + len(spec.key) + _weigh_rest(spec) for spec in specs])


def _weigh_tasks(tasks: Sequence[Task], large: list[Task]) -> int:
    """Bytes of live tasks; adds those with a large payload to `large`."""
    size = _TASK * len(tasks)
    for task in tasks:
        spec = task.spec
        length = len(spec.payload)
        size += length + len(spec.key)
        if length > SMALL_PAYLOAD_BYTES:
            large.append(task)
        if spec.tags or spec.labels or spec.trace_context or spec.dependencies or spec.sequence:
            size += _weigh_rest(spec)
        if task.history:
            size += _weigh_history(task.history)
    return size


def _weigh_rest(spec: TaskSpec) -> int:
    size = _EDGE * len(spec.dependencies)
    if spec.sequence:
        size += _EDGE + len(spec.sequence)
    for name, value in spec.tags + spec.labels + spec.trace_context:
        size += _PAIR + len(name) + len(value)
    return size


def _weigh_history(history: tuple[PastAttempt, ...]) -> int:
    return sum([_PAST_ATTEMPT + len(past.message) for past in history])


def _weigh_finished(records: Sequence[Finished]) -> int:
    texts = sum([len(ended.key) + len(ended.message) for ended in records])
    return _FINISHED * len(records) + texts
