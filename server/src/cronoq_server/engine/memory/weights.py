"""Estimates of what records take, in bytes, with their entries in the indexes.

`tests/engine/test_memory_estimates.py` compares them with measured growth, for every option.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from cronoq_server.engine.core.records import Finished, Task
from cronoq_server.engine.model import PastAttempt, TaskSpec
from cronoq_server.engine.mutations import SMALL_PAYLOAD_BYTES, StoredAttempts
from cronoq_server.engine.steps.journal import Journal, size_of

TASK: Final = 700
FINISHED: Final = 340
JOURNAL: Final = 450
ENTRY: Final = 100
"""An entry of a dictionary, with a number as its key."""

WAIT: Final = 330
_SPEC: Final = 300
_PAST_ATTEMPT: Final = 220
_HEADLINE: Final = 150
_PAIR: Final = 160
_EDGE: Final = 350
_SCOPE: Final = 80
_SCOPE_POOL: Final = 64
_MEMBER: Final = 300
_DEADLINE: Final = 280
_KEY_PREFIX: Final = 70
_BYTES: Final = 40
_SIGNAL: Final = 190
_SIGNAL_ID: Final = 50
_ROW: Final = 700

FAILURE_INFO = 140
"""A `FailureInfo` with an empty code and empty details."""


def weigh_text(text: str) -> int:
    """One wide character widens all others, and encoding such a text leaves a copy with it."""
    return len(text) if text.isascii() else 4 * len(text)


def weigh_specs(specs: Sequence[TaskSpec]) -> int:
    """Bytes of specs that are not tasks yet."""
    return sum([_SPEC + len(spec.payload) + len(spec.key) + weigh_options(spec) for spec in specs])


def weigh_tasks(tasks: Sequence[Task], large: list[Task]) -> int:
    """Bytes of live tasks without their histories; adds those with a large payload to `large`."""
    size = TASK * len(tasks)
    for task in tasks:
        spec = task.spec
        length = len(spec.payload)
        size += length + len(spec.key)
        if length > SMALL_PAYLOAD_BYTES:
            large.append(task)
        if (
            spec.tags
            or spec.labels
            or spec.trace_context
            or spec.dependencies
            or spec.sequence
            or spec.resources
            or spec.step_key_prefix
            or spec.starter_marks
            or task.deadline_at
        ):
            size += weigh_options(spec)
    return size


def weigh_options(spec: TaskSpec) -> int:
    """Bytes of a task's options, apart from what it may share with other tasks."""
    size = _KEY_PREFIX if spec.step_key_prefix else 0
    if len(spec.starter_marks) > 1:
        size += _BYTES + len(spec.starter_marks)
    if spec.sequence:
        size += _MEMBER + weigh_text(spec.sequence)
    if spec.deadline_in is not None or spec.deadline_at is not None:
        size += _DEADLINE
    for edge in spec.dependencies:
        size += _EDGE + (len(edge.target) if isinstance(edge.target, str) else 0)
    if spec.parent_scope is not None:
        size += _SCOPE + sum(_SCOPE_POOL + len(pool) for pool in spec.parent_scope.pools or ())
    for name, _ in spec.resources:
        size += _PAIR + len(name)
    for name, value in spec.tags + spec.labels + spec.trace_context:
        size += _PAIR + len(name) + (len(value) if value.isascii() else 4 * len(value))
    return size


def weigh_history(history: tuple[PastAttempt, ...]) -> int:
    """Bytes of past attempts. The last one's message is also that of its task."""
    return sum(
        [
            _HEADLINE if type(past) is StoredAttempts else _PAST_ATTEMPT + weigh_text(past.message)
            for past in history
        ]
    )


def weigh_finished(records: Sequence[Finished]) -> int:
    """Bytes of the records of finished tasks."""
    size = FINISHED * len(records)
    for ended in records:
        size += len(ended.key)
        if ended.message:
            size += weigh_failure(ended)
    return size


def weigh_failure(ended: Finished) -> int:
    """Bytes of a finished task's message, and of the code and details that may come with one."""
    size, failure = weigh_text(ended.message), ended.failure
    return size if failure is None else size + FAILURE_INFO + failure.size


def weigh_journal(journal: Journal) -> int:
    """Bytes that a journal takes beyond an empty one."""
    size = len(journal.last_failure_place) + _SIGNAL_ID * len(journal.signal_ids)
    if journal.waits:
        size += WAIT * len(journal.waits) + sum(map(len, journal.waits))
    for _, name, _ in journal.unread:
        size += _SIGNAL + len(name)
    if (end := journal.earlier_end) is not None:
        size += _PAIR + weigh_text(end.message)
        size += 0 if end.failure is None else FAILURE_INFO + end.failure.size
    if journal.ending is not None:
        size += _PAIR + weigh_text(journal.ending.message)
        size += sum([_ROW + size_of(row) for row in journal.registered or ()])
    return size
