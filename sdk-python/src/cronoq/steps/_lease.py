"""The state of one lease in this process, shared by its handler and the session."""

from __future__ import annotations

import concurrent.futures
import copy
import enum
import threading
from typing import Any

import msgspec

from cronoq._proto import workers_pb2
from cronoq.feeds._writer import AttemptFeeds
from cronoq.transport._reported import Failed

from ._lease_columns import LeaseColumns
from ._running_steps import RunningStep

PROGRESS_BYTES_MAX = 1024
# Held while an attempt's journal or feeds are made, which several of its threads may ask for.
FIRST_USE = threading.RLock()


class Stop(enum.Enum):
    """Why a handler was asked to stop."""

    ABORTED = "aborted by the server"
    EXPIRED = "lease expired: the server confirmed no heartbeat in time"
    LOST = "lease lost: the server no longer holds it for this worker"
    STOPPED = "worker stopped"

    @property
    def failure(self) -> Failed:
        """The outcome of an attempt that ended for this reason."""
        return Failed(self.value, interrupted=self is Stop.STOPPED)


class LeaseState(msgspec.Struct, eq=False):
    """One lease, from its arrival until its report is written.

    Leases that came in columns share their `message`, and may have entry `index` of `columns`
    besides. Without `lease`, the fields up to `journal_rows` are read from the message.
    """

    message: workers_pb2.Lease
    arrived_at: float
    ttl: float
    lease: int = 0
    task_id: int = 0
    payload: bytes = b""
    key: str = ""
    kind: str = ""
    content_type: str = ""
    journal_rows: int = 0
    columns: LeaseColumns | None = None
    index: int = 0
    stop: Stop | None = None
    stop_reason: str = ""
    stop_signal: threading.Event | None = None
    progress: tuple[bytes, float | None] | None = None
    progress_is_new: bool = False
    feeds: AttemptFeeds | None = None
    # Calls in threads that have not ended, each with the step that made it.
    threads: dict[concurrent.futures.Future[Any], RunningStep | None] | None = None
    # Those in the application's own executors, which only a stopped attempt waits for.
    executor_calls: set[concurrent.futures.Future[Any]] | None = None
    is_detached: bool = False

    def __post_init__(self) -> None:
        if not self.lease:
            message = self.message
            self.lease, self.task_id = message.lease, message.task_id
            self.payload, self.key = message.payload, message.key
            _, self.ttl, self.kind, self.content_type, self.journal_rows = shared_fields(
                message, self.ttl
            )

    def own_message(self) -> workers_pb2.Lease:
        """Returns `message` with this lease's own priority, deadline, tags and trace context."""
        if (columns := self.columns) is not None:
            message = workers_pb2.Lease()
            message.CopyFrom(self.message)
            columns.fill(message, self.index)
            self.message, self.columns = message, None
        return self.message

    def detach(self) -> None:
        """Copies `message`, which keeps the payloads of all leases that came with it in memory."""
        self.message, self.is_detached = copy.deepcopy(self.own_message()), True

    def wait_stop(self, timeout: float | None) -> bool:
        """Waits until the handler is asked to stop; for handlers that run in threads."""
        if self.stop_signal is None:
            # Created by the first waiter. A later stop sets it; an earlier one is checked below.
            self.stop_signal = threading.Event()
        return self.stop is not None or self.stop_signal.wait(timeout)


def shared_fields(
    message: workers_pb2.Lease, ttl: float
) -> tuple[workers_pb2.Lease, float, str, str, int]:
    ttl = message.lease_ttl_s if message.HasField("lease_ttl_s") else ttl
    return message, ttl, message.kind, message.content_type, message.journal
