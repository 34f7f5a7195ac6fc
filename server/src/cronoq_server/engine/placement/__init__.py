"""Placement: assigns ready tasks to free slots by priority, eligibility, fair share and limits.

`Placement` is the entry point. A *class* is a priority level, and an *account* is the counter of
one resource or of one `name:value`.

| module | responsibility |
| --- | --- |
| `placement` | the facade for tasks, sessions and time |
| `waiting` | placement's fields in each task |
| `dispatcher` | the order of starts within a step, and claims on resources |
| `pool_queues` | one pool's sessions, queues and holds |
| `fair_queue` | which tenant is next |
| `task_queue`, `fifo_queue`, `unions` | the first eligible task of a queue |
| `gates` | eligibility, as a bit mask |
| `worker_index` | which session gets a task |
| `holds` | slots held for fixed starts |
| `resources` | semaphores and token buckets |
| `urgency`, `kinetic`, `window_timers` | scores, and the highest score as time passes |

Nothing here knows attempts, leases, statuses or messages.
"""

from cronoq_server.engine.placement.gates import Demand
from cronoq_server.engine.placement.placement import Placement
from cronoq_server.engine.placement.pool_queues import PoolRules
from cronoq_server.engine.placement.resources import NANO, Resource, ResourceRules, Resources
from cronoq_server.engine.placement.urgency import score
from cronoq_server.engine.placement.waiting import WaitingTask

__all__ = [
    "NANO",
    "Demand",
    "Placement",
    "PoolRules",
    "Resource",
    "ResourceRules",
    "Resources",
    "WaitingTask",
    "score",
]
