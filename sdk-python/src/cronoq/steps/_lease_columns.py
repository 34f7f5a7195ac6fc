"""The columns of leases that most handlers never read, and that are decoded on demand."""

from __future__ import annotations

from functools import cached_property
from itertools import accumulate

from cronoq._proto import task_pb2, workers_pb2


class LeaseColumns:
    """Priorities, deadlines, tags and trace contexts of the leases of one message."""

    def __init__(self, message: workers_pb2.LeaseColumns) -> None:
        self._message = message

    def fill(self, lease: workers_pb2.Lease, index: int) -> None:
        """Replaces the shared values by the entries of one lease."""
        message = self._message
        if message.priorities and (priority := message.priorities[index]):
            lease.priority = priority
        if message.deadlines_unix_ns and (deadline := message.deadlines_unix_ns[index]):
            lease.deadline_unix_ns = deadline
        for field, column, starts in self._maps:
            start, end = starts[index : index + 2]
            if start < end:
                entries = getattr(lease, field)
                entries.clear()
                entries.update(zip(column.names[start:end], column.values[start:end], strict=True))

    @cached_property
    def _maps(self) -> list[tuple[str, task_pb2.MapColumn, list[int]]]:
        columns = {"tags": self._message.tags, "trace_context": self._message.trace_contexts}
        return [
            (field, column, list(accumulate(column.counts[:], initial=0)))
            for field, column in columns.items()
            if column.counts
        ]
