"""The state of one lease in this process, shared by its handler and the session."""

from __future__ import annotations

import contextvars
import enum
import itertools
import os
import threading
from typing import TYPE_CHECKING, Any

import msgspec

from ._feed_writer import AttemptFeeds
from ._outcome import Failed
from ._proto import workers_pb2

if TYPE_CHECKING:
    import concurrent.futures

    from ._journal import Journal
    from ._running_steps import RunningStep
    from .attempt import Attempt

PROGRESS_BYTES_MAX = 1024
# Held while an attempt's journal or feeds are made, which several of its threads may ask for.
FIRST_USE = threading.RLock()

CURRENT: contextvars.ContextVar[Attempt | None] = contextvars.ContextVar(
    "cronoq_attempt", default=None
)
if hasattr(os, "register_at_fork"):
    # A forked child has no connection, and may have inherited a held lock.
    os.register_at_fork(after_in_child=lambda: CURRENT.set(None))


class Stop(enum.Enum):
    """Why a handler was told to stop."""

    ABORTED = "aborted by the server"
    EXPIRED = "lease expired: the server confirmed no heartbeat in time"
    LOST = "lease lost: the server no longer holds it for this worker"
    STOPPED = "worker stopped"

    @property
    def failure(self) -> Failed:
        """The outcome of an attempt that ended for this reason."""
        return Failed(self.value, interrupted=self is Stop.STOPPED)


class RunningAttempt(msgspec.Struct, eq=False):
    """One lease, from its arrival until its report is written.

    Leases that came in columns share their `message`. Without `lease`, the fields up to
    `journal_rows` are read from the message.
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
    stop: Stop | None = None
    stop_reason: str = ""
    stop_signal: threading.Event | None = None
    progress: tuple[bytes, float | None] | None = None
    progress_is_new: bool = False
    journal: Journal | None = None
    feeds: AttemptFeeds | None = None
    # Calls in threads that have not ended, each with the step that made it.
    threads: dict[concurrent.futures.Future[Any], RunningStep | None] | None = None

    def __post_init__(self) -> None:
        if not self.lease:
            message = self.message
            self.lease, self.task_id = message.lease, message.task_id
            self.payload, self.key = message.payload, message.key
            _, self.ttl, self.kind, self.content_type, self.journal_rows = _shared(
                message, self.ttl
            )

    def tell(self, stop: Stop, reason: str = "") -> None:
        """Tells the handler to stop."""
        self.stop_reason = reason
        self.stop = stop
        if self.stop_signal is not None:
            self.stop_signal.set()
        if self.journal is not None:
            self.journal.interrupt()

    def wait_stop(self, timeout: float | None) -> bool:
        """Waits until the handler is told to stop; for handlers that run in threads."""
        if self.stop_signal is None:
            # Created by the first waiter. A later stop sets it; an earlier one is checked below.
            self.stop_signal = threading.Event()
        return self.stop is not None or self.stop_signal.wait(timeout)


def _shared(
    message: workers_pb2.Lease, ttl: float
) -> tuple[workers_pb2.Lease, float, str, str, int]:
    ttl = message.lease_ttl_s if message.HasField("lease_ttl_s") else ttl
    return message, ttl, message.kind, message.content_type, message.journal


def from_columns(columns: workers_pb2.LeaseColumns, now: float, ttl: float) -> list[RunningAttempt]:
    """Returns the attempts of leases that came in columns."""
    table = [_shared(message, ttl) for message in columns.shared]
    shared = [table[index] for index in columns.shared_indexes] or itertools.cycle(table[:1])
    keys = columns.keys or itertools.repeat("")
    rows = zip(
        columns.leases[:], columns.task_ids[:], columns.payloads[:], keys, shared, strict=False
    )
    return [
        RunningAttempt(message, now, own_ttl, lease, task_id, payload, key, kind, media, journal)
        for lease, task_id, payload, key, (message, own_ttl, kind, media, journal) in rows
    ]
