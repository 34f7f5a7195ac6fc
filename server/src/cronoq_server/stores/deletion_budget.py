"""Bounds the bytes that one commit deletes.

Deleting costs about as much as writing, and all other writes wait for the commit. A count alone is
no bound: a thousand tasks can hold gigabytes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

BYTES_PER_TASK: Final = 4 * 1024
"""The budget grows with a step's limit, so that pruning can catch up with any load."""

TASKS_MIN: Final = 1000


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
