"""A running attempt: its lease together with its journal."""

from __future__ import annotations

import itertools

from cronoq._proto import workers_pb2
from cronoq.transport._reported import Failed

from ._journal import Journal
from ._lease import LeaseState, Stop, shared_fields
from ._lease_columns import LeaseColumns


class RunningAttempt(LeaseState, eq=False):
    """A lease, and its journal once the handler uses one."""

    journal: Journal | None = None
    is_in_async_handler: bool = False

    def interrupt(self, stop: Stop, reason: str = "") -> None:
        """Asks the handler to stop."""
        self.stop_reason = reason
        self.stop = stop
        if self.stop_signal is not None:
            self.stop_signal.set()
        if self.journal is not None:
            self.journal.interrupt()

    def left_running(self) -> Failed:
        """The outcome of a handler that a stopping worker could not stop (WP-42)."""
        tried = () if self.journal is None else self.journal.changes.tried
        return Failed(Stop.STOPPED.value, interrupted=True, tried_steps=tried, still_running=True)


def from_columns(columns: workers_pb2.LeaseColumns, now: float, ttl: float) -> list[RunningAttempt]:
    """Returns the attempts of leases that came in columns."""
    table = [shared_fields(message, ttl) for message in columns.shared]
    shared = [table[index] for index in columns.shared_indexes] or itertools.cycle(table[:1])
    none = itertools.repeat("")
    has_own = columns.priorities or columns.deadlines_unix_ns
    has_maps = columns.tags.counts or columns.trace_contexts.counts
    rest = LeaseColumns(columns) if has_own or has_maps else None
    rows = zip(
        itertools.count(),
        columns.leases[:],
        columns.task_ids[:],
        columns.payloads[:],
        columns.keys[:] or none,
        columns.kinds[:] or none,
        shared,
        strict=False,
    )
    return [
        RunningAttempt(
            message, now, own_ttl, lease, task, payload, key, own or kind, media, journal, rest, at
        )
        for at, lease, task, payload, key, own, (message, own_ttl, kind, media, journal) in rows
    ]
