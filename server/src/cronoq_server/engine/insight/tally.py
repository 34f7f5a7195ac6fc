"""Notes what happens to tasks, by minute, pool and kind, until the `figures` package takes it.

No decision reads it. It only appends and counts, so that a task costs a few dict lookups; sorting
into histograms and grouping errors happen outside the step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from enum import IntEnum
from typing import Final, TypeAlias

import msgspec

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.insight.signature import headline
from cronoq_server.engine.marks import marks_of
from cronoq_server.engine.model import SECOND, Duration, Instant, Outcome, PastAttempt, Status
from cronoq_server.engine.mutations import StatusChanged

_MINUTE: Final = 60 * SECOND
_REPAIRED_MAX: Final = 100_000
FAILURES: Final = frozenset({Status.FAILED, Status.DEAD_LETTERED, Status.MISSED, Status.SHED})
_HARMLESS: Final = frozenset(
    {Outcome.CANCELLED_BY_CLIENT, Outcome.CANCELLED_BY_WORKER, Outcome.INTERRUPTED, Outcome.SNOOZED}
)


def last_error(history: Sequence[PastAttempt]) -> PastAttempt | None:
    """The last attempt that counts as an error; it may be the stand-in of an evicted history."""
    errors = (past for past in reversed(history) if past.ended_at and past.outcome not in _HARMLESS)
    return next(errors, None)


def is_unstarted(status: int, history: Sequence[PastAttempt]) -> bool:
    """Whether no attempt has a failed task's error, so that its recovery counts at its end."""
    return status in (Status.MISSED, Status.SHED) or last_error(history) is None


class Fate(IntEnum):
    """What an error note reports."""

    ATTEMPT_FAILED = 0
    TASK_FAILED = 1
    REDRIVEN = 2
    RECOVERED = 3
    FAILED_UNSTARTED = 4


class ErrorNote(msgspec.Struct, frozen=True, gc=False):
    """An error of one task, or what became of it. `at` is the error's wall instant in any case.

    `marks` tell whose task it is, for erasure.
    """

    fate: Fate
    at: Instant
    task_id: int
    pool: str
    kind: str
    tenant: str
    headline: str
    marks: bytes


class KindNotes(msgspec.Struct, gc=False):
    """What happened to one kind within one minute; `ended` is by status."""

    submitted: int = 0
    failed_attempts: int = 0
    redriven: int = 0
    ended: dict[int, int] = {}
    waits: list[Duration] = []
    runs: list[Duration] = []


class _ByKind(dict[tuple[str, str], KindNotes]):
    def __missing__(self, key: tuple[str, str]) -> KindNotes:
        notes = self[key] = KindNotes()
        return notes


Minutes: TypeAlias = dict[int, _ByKind]
"""Notes by the Unix second at which their minute begins, then by pool and kind."""


class Tally:
    """The notes since they were last taken.

    Attributes:
        is_on: Whether notes are made. Whoever sets it must `take` them every few seconds.
        repaired: Redriven tasks that have succeeded. The store has the subtasks that they forgot.
    """

    __slots__ = ("_errors", "_minutes", "_unstarted", "is_on", "repaired")

    def __init__(self) -> None:
        self.is_on = False
        self.repaired: deque[int] = deque(maxlen=_REPAIRED_MAX)
        self._minutes: Minutes = {}
        self._errors: list[ErrorNote] = []
        # The ends of redriven tasks that failed without a start, which no attempt records.
        self._unstarted: dict[int, tuple[Instant, str]] = {}

    def take(self) -> tuple[Minutes, list[ErrorNote]]:
        """Returns all notes, and forgets them."""
        taken = self._minutes, self._errors
        self._minutes, self._errors = {}, []
        return taken

    def submitted(self, tasks: Sequence[Task], wall: Instant) -> None:
        """Notes new tasks."""
        if self.is_on:
            notes = self._at(wall)
            for task in tasks:
                notes[task.spec.pool, task.spec.kind].submitted += 1

    def started(self, tasks: Sequence[Task], waits: Sequence[Duration], wall: Instant) -> None:
        """Notes how long tasks were ready."""
        if self.is_on:
            notes = self._at(wall)
            for task, wait in zip(tasks, waits, strict=True):
                notes[task.spec.pool, task.spec.kind].waits.append(wait)

    def ran(self, pool: str, kind: str, times: Sequence[Duration], wall: Instant) -> None:
        """Notes run times. Those of errors are left out, or an outage would look like speed."""
        if self.is_on:
            self._at(wall)[pool, kind].runs += times

    def attempt_ended(self, task: Task, outcome: Outcome, message: str, wall: Instant) -> None:
        """Notes an attempt that did not succeed."""
        if self.is_on and outcome not in _HARMLESS:
            notes = self._at(wall)[task.spec.pool, task.spec.kind]
            notes.failed_attempts += 1
            self._unstarted.pop(task.id, None)
            if outcome is Outcome.TIMED_OUT and task.spec.timeout is not None:
                notes.runs.append(task.spec.timeout)
            self._error(Fate.ATTEMPT_FAILED, task, message, wall)

    def ended(self, tasks: Sequence[Task], status: int, message: str, wall: Instant) -> None:
        """Notes tasks that ended alike."""
        if not self.is_on:
            self._unstarted.clear()
            return
        notes, has_succeeded = self._at(wall), status == Status.SUCCEEDED
        for task in tasks:
            ended = notes[task.spec.pool, task.spec.kind].ended
            ended[status] = ended.get(status, 0) + 1
            if self._unstarted and (end := self._unstarted.pop(task.id, None)) and has_succeeded:
                at, error = end
                self._error(Fate.RECOVERED, task, error, at)
            elif task.history and has_succeeded and (past := last_error(task.history)):
                self._error(Fate.RECOVERED, task, past.message, past.ended_at)
            if task.put_back and has_succeeded:
                self.repaired.append(task.id)
        if status in FAILURES:
            for task in tasks:
                unstarted = is_unstarted(status, task.history)
                fate = Fate.FAILED_UNSTARTED if unstarted else Fate.TASK_FAILED
                self._error(fate, task, message, wall)

    def redriven(self, task: Task, end: StatusChanged, wall: Instant) -> None:
        """Notes that a task lives again after this end."""
        if self.is_on:
            self._at(wall)[task.spec.pool, task.spec.kind].redriven += 1
            if end.status in FAILURES:
                self._error(Fate.REDRIVEN, task, end.message, end.at)
                if is_unstarted(end.status, end.history):
                    self._unstarted[task.id] = end.at, end.message

    def _at(self, wall: Instant) -> _ByKind:
        minute = wall // _MINUTE * 60
        notes = self._minutes.get(minute)
        if notes is None:
            notes = self._minutes[minute] = _ByKind()
        return notes

    def _error(self, fate: Fate, task: Task, message: str, at: Instant) -> None:
        spec = task.spec
        line, marks = headline(message), marks_of(spec)
        note = ErrorNote(fate, at, task.id, spec.pool, spec.kind, spec.tenant, line, marks)
        self._errors.append(note)
