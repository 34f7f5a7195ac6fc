"""Placement's fields in each waiting task.

Apart from the task's demand, they hold no references to queues or sessions.
"""

from __future__ import annotations

import msgspec

from cronoq_server.engine.placement.gates import Demand

# Values of `WaitingTask.p_at` that are no place in a FIFO queue.
OUT = -1
STARTED = -2
BACK = -3
URGENT = -4


class DeadlineWindow(msgspec.Struct, gc=False, eq=False):
    """The deadline of one waiting task: when its urgency begins to rise, and how steeply."""

    opens: int
    latest: int
    slope: int
    leaf: int = -1  # its place in a tournament once the window is open


class WaitingTask(msgspec.Struct, gc=False, eq=False):
    """What placement keeps in each task. The engine's own task record extends it.

    Args:
        id: Task id, the final tie-breaker.
        priority: 1 critical, 2 high, 3 normal, 4 low.
        since: Instant (monotonic, ns) at which the task last became ready.
        demand: What it asks for, from `Placement.demand`.
        expected: Expected duration in nanoseconds, fixed when it becomes ready.

    Fields that begin with `p_` belong to placement alone.
    """

    id: int
    priority: int
    since: int
    demand: Demand
    expected: int = 0
    p_at: int = OUT  # place in its line, or one of the codes of `fifo_queue`
    p_wait: int = OUT  # place among the waiters
    p_cost: int = 0  # in a fair pool: its expected duration, then what its start was charged
    p_via: Demand | None = None  # stands in for `demand`: excludes sessions, or is in a shadow
    p_real: Demand | None = None  # what it asks for, if it wants a private account
    p_window: DeadlineWindow | None = None  # its deadline
