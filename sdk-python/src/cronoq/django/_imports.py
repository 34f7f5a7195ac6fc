"""Lets a task wait for a worker that has its function, as during a rolling deployment.

It waits in durable sleeps, which free the slot and use up no attempt.
"""

from __future__ import annotations

import itertools

from cronoq import Attempt, TaskDetail
from cronoq._safe_logger import SafeLogger
from cronoq.steps._journal import JOURNALS_SINCE

log = SafeLogger("cronoq.worker")

_PREFIX = "waiting for a worker that can import it #"
_PAUSE_MAX_S = 30


def _pause_s(index: int) -> int:
    return min(1 << index, _PAUSE_MAX_S)


def wait_for_another_worker(attempt: Attempt, error: Exception, timeout_s: float) -> None:
    """Suspends the task; returns if it has waited for `timeout_s`, or cannot be suspended."""
    if attempt._host.protocol_version < JOURNALS_SINCE:
        return
    count = replay_waits(attempt)
    if (left_s := timeout_s - sum(map(_pause_s, range(count)))) > 0:
        log.warning("task %s waits for a worker that can import it: %s", attempt.kind, error)
        attempt.sleep_blocking(f"{_PREFIX}{count + 1}", min(left_s, _pause_s(count)))


def replay_waits(attempt: Attempt) -> int:
    """Passes the waits that are over, so that the task's log is recorded; returns their number."""
    for count in itertools.count():
        name = f"{_PREFIX}{count + 1}"
        if attempt.number == 1 or not attempt._journal.has_wait(name):
            break
        attempt.sleep_blocking(name, 0)
    return count


def count_waits(detail: TaskDetail) -> int:
    """How many of a task's attempts only made it wait."""
    return sum(entry.name.startswith(_PREFIX) for entry in detail.entries) + detail.entries_omitted
