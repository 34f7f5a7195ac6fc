"""The rows of small, recently written journals, so that leases can carry them.

Fetching a journal costs a call and a store read, many times the rest of a wake-up. A lease leaves
only after the commit of its step, so what it carries is durable.
"""

from __future__ import annotations

from collections import OrderedDict

from cronoq_server.engine.model import EntryKind
from cronoq_server.engine.mutations import JournalEntry
from cronoq_server.engine.steps.fold import fold
from cronoq_server.engine.steps.journal import size_of

JOURNAL_BYTES_MAX = 16 * 1024
"""Larger journals are always fetched."""

TOTAL_BYTES_MAX = 32 * 1024 * 1024

_ROW_BYTES = 350
"""About what a row takes in memory besides its texts; more than it takes on the wire."""


class JournalCache:
    """Whole journals by task, the least recently written first."""

    def __init__(self) -> None:
        self._journals: OrderedDict[int, tuple[list[JournalEntry], int]] = OrderedDict()
        self._size = 0

    def append(self, task_id: int, number: int, row: JournalEntry) -> None:
        """Adds a row, if all rows before it are here."""
        rows, size = self._journals.pop(task_id, ([], 0))
        self._size -= size
        if number == 1:
            rows, size = [], 0
        texts = row.name + row.content_type + row.message + row.signal + row.first + row.error_type
        texts += row.before + row.siblings
        size += _ROW_BYTES + size_of(row) + len(texts) * (1 if texts.isascii() else 4)
        if len(rows) + 1 != number or size > JOURNAL_BYTES_MAX:
            return
        rows.append(row)
        self._journals[task_id] = rows, size
        self._size += size
        self.trim(TOTAL_BYTES_MAX)

    def trim(self, budget: int) -> None:
        """Forgets the least recently written journals, until the others fit so many bytes."""
        while self._size > budget:
            self.discard(next(iter(self._journals)))

    def discard(self, task_id: int) -> None:
        """Forgets a journal."""
        self._size -= self._journals.pop(task_id, ((), 0))[1]

    def entries(self, task_id: int) -> tuple[JournalEntry, ...]:
        """All steps and waits of a task; none if its journal is not here."""
        rows, _ = self._journals.get(task_id, ((), 0))
        return tuple([entry for entry in fold(rows) if entry.kind != EntryKind.SIGNAL])
