"""The account of the memory that tasks and calls take, and of what only the store has.

A record is weighed when it comes and again when it goes, so its payload and history change only
here. What changes in other places is weighed at the end of a step; see `upkeep`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from cronoq_server.engine.core.records import Finished, Task
from cronoq_server.engine.memory.held import Held
from cronoq_server.engine.memory.histories import Abridger
from cronoq_server.engine.memory.pressure import Pressure
from cronoq_server.engine.memory.weights import (
    ENTRY,
    FINISHED,
    JOURNAL,
    weigh_failure,
    weigh_finished,
    weigh_history,
    weigh_journal,
    weigh_tasks,
)
from cronoq_server.engine.memory.weights import weigh_specs as weigh_specs
from cronoq_server.engine.model import FIRST_TERMINAL, SECOND, Instant, PastAttempt, TaskSpec
from cronoq_server.engine.mutations import SMALL_PAYLOAD_BYTES
from cronoq_server.engine.steps.table import Steps
from cronoq_server.engine.tasks.calls import Calls

FAR_FUTURE: Final = 3600 * SECOND
"""A task that starts more than this much later is a far-future task."""


class Memory:
    """What the engine holds, in bytes.

    Attributes:
        evicted: The length of each payload that only the store has, by the id of its live task.
        extras: Bytes of the waits, signals and progress of those live tasks that have any.
        shared: Bytes of what tasks share, such as the state per resource value, as last counted.
        unweighed: Tasks that have come or changed since then.
        is_half_full: Whether half of the limit was used then.
        sweep_after: The id up to which live tasks were stripped under pressure; None = all were.
        reserve_used: Bytes of the new schedules that were admitted beyond the ceiling.
        pressure: What the process's real memory allows.
        held: Tasks that wait for memory.
        abridger: Shortens the histories that are left to the store.
    """

    def __init__(self, calls: Calls, steps: Steps) -> None:
        self._calls = calls
        self._steps = steps
        self._live = 0
        self._subtasks = 0
        self._histories = 0
        self._finished = 0
        self._parked = 0
        self._extra = 0
        self._extras: dict[int, int] = {}
        self._evicted: dict[int, int] = {}
        self._arrived: list[Task] = []  # with large payloads, since the last `evict`
        self._failed: list[Task] = []  # with a new history, since the last `evict_histories`
        self.evicted: Final[Mapping[int, int]] = self._evicted
        self.extras: Final[Mapping[int, int]] = self._extras
        self.shared = 0
        self.unweighed = 0
        self.is_half_full = False
        self.sweep_after: int | None = None
        self.reserve_used = 0
        self.pressure: Final = Pressure()
        self.held: Final = Held()
        self.abridger: Final = Abridger()

    @property
    def used(self) -> int:
        """Bytes that count against the limit."""
        return (
            self._live
            + self._histories
            + self._finished
            + self._parked
            + self._extra
            + self.shared
            + ENTRY * (len(self._evicted) + len(self._calls.waiters))
            + JOURNAL * len(self._steps.journals)
        )

    @property
    def live(self) -> int:
        """Bytes of live tasks, with the payloads that they hold."""
        return self._live

    @property
    def subtasks(self) -> int:
        """The part of `live` that subtasks and compensations take."""
        return self._subtasks

    @property
    def histories(self) -> int:
        """Bytes of the past attempts of live tasks."""
        return self._histories

    @property
    def finished(self) -> int:
        """Bytes of the records of finished tasks."""
        return self._finished

    @property
    def has_news(self) -> bool:
        """Whether a large payload or a history has come that may have to be evicted."""
        return bool(self._arrived or self._failed)

    def add_tasks(self, tasks: Sequence[Task]) -> None:
        """Counts tasks that live from now on."""
        self._live += weigh_tasks(tasks, self._arrived)
        if subtasks := [task for task in tasks if task.spec.starter]:
            self._subtasks += weigh_tasks(subtasks, [])

    def add_history(self, task: Task) -> None:
        """Counts the past attempts with which a redriven task has come back."""
        if task.history:
            self._histories += weigh_history(task.history)
            self._failed.append(task)

    def remove_tasks(self, tasks: Sequence[Task]) -> None:
        """Stops counting tasks that have ended."""
        self._live -= weigh_tasks(tasks, [])
        if subtasks := [task for task in tasks if task.spec.starter]:
            self._subtasks -= weigh_tasks(subtasks, [])
        held = self.held
        if not (self._histories or self._evicted or self._extras or held.tasks or held.promised):
            return
        for task in tasks:
            if task.history:
                self._histories -= weigh_history(task.history)
            self._evicted.pop(task.id, None)
            self._extra -= self._extras.pop(task.id, 0)
        if held.tasks or held.promised:
            for task in tasks:
                held.remove(task.id)

    def set_history(self, task: Task, history: tuple[PastAttempt, ...]) -> None:
        """Replaces the past attempts of a live task."""
        if history or task.history:
            self._histories += weigh_history(history) - weigh_history(task.history)
            task.history = history
            self._failed.append(task)

    def reweigh(self, task: Task) -> None:
        """Weighs the journal and the progress of a live task."""
        journal = self._steps.journals.get(task.id)
        size = 0 if journal is None else weigh_journal(journal)
        if task.progress is not None:
            size += ENTRY + len(task.progress.content)
        self._extra -= self._extras.pop(task.id, 0)
        if size:
            self._extras[task.id] = size + ENTRY
            self._extra += size + ENTRY

    def add_finished(self, records: Sequence[Finished]) -> None:
        """Counts the records of finished tasks."""
        self._finished += weigh_finished(records)

    def remove_finished(self, ended: Finished) -> None:
        """Stops counting a record that was forgotten, or whose task was redriven."""
        self._finished -= FINISHED + len(ended.key)
        if ended.message:
            self._finished -= weigh_failure(ended)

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

    def evict_histories(self, budget: int | None, live: Mapping[int, Task]) -> None:
        """Drops the histories that grew last, until all fit the budget. They must be written."""
        failed = self._failed
        while failed:
            task = failed.pop()
            if live.get(task.id) is task:
                if task.progress is not None:
                    self.reweigh(task)
                if budget is not None and self._histories > budget:
                    self._drop_history(task)

    def evict_far_future(self, wall: Instant, tasks: Iterable[Task] | None = None) -> None:
        """Drops the large payloads of far-future tasks; by default, of those that just arrived."""
        horizon = wall + FAR_FUTURE
        for task in self._arrived if tasks is None else tasks:
            if task.due_at is not None and task.due_at > horizon and task.status < FIRST_TERMINAL:
                self._drop_payload(task)

    def strip(self, task: Task) -> None:
        """Drops all of a live task that the store can give back."""
        self._drop_payload(task)
        if task.history:
            self._drop_history(task)

    def note_evicted(self, task_id: int, length: int) -> None:
        """Notes that a task was recovered without its payload."""
        self._evicted[task_id] = length

    def _drop_payload(self, task: Task) -> None:
        length = len(task.spec.payload)
        if length > SMALL_PAYLOAD_BYTES:
            task.spec = replace(task.spec, payload=b"")
            self._evicted[task.id] = length
            self._live -= length
            if task.spec.starter:
                self._subtasks -= length

    def _drop_history(self, task: Task) -> None:
        before = task.history
        task.history = self.abridger.history(before)
        self._histories += weigh_history(task.history) - weigh_history(before)
        if task.message == before[-1].message:
            task.message = self.abridger.message(task.message)
