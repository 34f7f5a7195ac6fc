"""Calls that wait until it is known whether prefetched tasks have started.

Callers see a task that waits in a worker as ready. But the engine hears of a start late, so it
cannot treat the task as ready without the risk of interrupting its handler. Within a second, the
worker starts it or gives it back. A call does the rest of its work at once, and answers after that:

| the call | a task that is given back | one that starts | one whose worker is silent |
| --- | --- | --- | --- |
| a bulk cancel of ready tasks | is cancelled | is not matched | is refused as running |
| a reschedule | is moved | is refused as running | is refused as running |
| a pause, or fewer permits | stays in the queue | runs on | is not waited for any longer |

`tasks/deciding.py` completes these calls.
"""

from __future__ import annotations

from collections.abc import Iterable

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Answer
from cronoq_server.engine.events import (
    Bulk,
    DeclareCapacity,
    Reschedule,
    ResizeResource,
    SetKindPaused,
    SetPoolPaused,
)
from cronoq_server.engine.model import Duration
from cronoq_server.engine.workers.prefetch import WAIT_MAX
from cronoq_server.engine.workers.table import UndecidedCall

PATIENCE: Duration = 2 * WAIT_MAX
"""A worker that has neither started nor given back a lease by then is gone or frozen."""


def answer_after(
    unit: UnitOfWork,
    event: Bulk | DeclareCapacity | Reschedule | ResizeResource | SetKindPaused | SetPoolPaused,
    answer: Answer,
    prefetched: Iterable[Task],
    aborts: dict[int, list[tuple[int, str]]] | None = None,
) -> None:
    """Answers a call once these tasks have left their workers' queues; at once without any."""
    if leases := {task.lease: task for task in prefetched}:
        call = UndecidedCall(event, answer, leases, unit.now.mono + PATIENCE, aborts or {})
        unit.state.workers.add_undecided(call)
    else:
        unit.reply(event.call, answer)
