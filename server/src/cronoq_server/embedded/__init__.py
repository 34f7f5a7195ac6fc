"""The scheduler in the caller's own process: the server's engine and stores, the SDK's handlers.

A `Scheduler` leads as a server would, one of several over a shared store, and runs attempts with
the code and the classes of the Python SDK's worker.
"""

from cronoq_server.embedded import sdk  # noqa: F401 - before any import of `cronoq`

# isort: split
from cronoq import Attempt, Cancel, Permanent, Reject, Retryable
from cronoq_server.embedded.errors import SchedulerError, TaskFailed
from cronoq_server.embedded.scheduler import Scheduler
from cronoq_server.embedded.settings import MemoryStore, Pool, PostgresStore, SqliteStore
from cronoq_server.embedded.values import TaskOptions

__all__ = [
    "Attempt",
    "Cancel",
    "MemoryStore",
    "Permanent",
    "Pool",
    "PostgresStore",
    "Reject",
    "Retryable",
    "Scheduler",
    "SchedulerError",
    "SqliteStore",
    "TaskFailed",
    "TaskOptions",
]
