"""Bounds the bytes that one commit deletes.

Deleting costs about as much as writing, and all other writes wait for the commit. A count alone is
no bound: a thousand tasks can hold gigabytes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

BYTES_PER_TASK: Final = 4 * 1024
"""The budget grows with a step's limit, so that pruning can catch up with any load."""

TASKS_MIN: Final = 1000

_FIRST_PART: Final = 32
_PART_MAX: Final = 512
_PARTS_MAX: Final = 32


def budget_bytes(limit: int = 0) -> int:
    """The bytes after which a step with this limit ends."""
    return BYTES_PER_TASK * max(limit, TASKS_MIN)


def count_within_budget(ids: Sequence[int], sizes: Mapping[int, int], limit: int = 0) -> int:
    """How many of the first ids a step with this limit takes; the last may exceed the budget."""
    room = budget_bytes(limit)
    for count, task_id in enumerate(ids, 1):
        room -= sizes.get(task_id, 0)
        if room <= 0:
            return count
    return len(ids)


def parts_to_measure(count: int, sizes: Mapping[int, int], limit: int = 0) -> Iterator[slice]:
    """Parts of so many tasks, until the sizes that the caller has added exhaust the budget.

    Measuring a journal reads all its rows, and a step may take only a few of its candidates.
    """
    start, length = 0, _FIRST_PART
    while start < count and sum(sizes.values()) < budget_bytes(limit):
        yield slice(start, start + length)
        start, length = start + length, min(4 * length, max(_PART_MAX, count // _PARTS_MAX))
