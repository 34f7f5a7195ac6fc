"""Journal entries as rows of `cronoq_journals`, for both SQL dialects."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from cronoq_server.engine.mutations import JournalAppended, JournalEntry
from cronoq_server.stores.base import Unreadable
from cronoq_server.stores.codec import signed
from cronoq_server.stores.validate_rows import is_valid_entry

ROWS_AT_ONCE = 256
"""Rows that are decoded in one piece, so that a long journal holds up no other call."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(JournalEntry).decode


def journal_rows(appended: Sequence[JournalAppended]) -> list[tuple[int, int, bytes]]:
    """Signed id, number and entry of each row, in the order of the primary key."""
    starts = {each.task_id: index for index, each in enumerate(appended) if each.row == 1}
    last = {
        (signed(each.task_id), each.row): each.entry
        for index, each in enumerate(appended)
        if index >= starts.get(each.task_id, 0)  # a row 1 also replaces the rows of its own batch
    }
    return [(*key, _encode(last[key])) for key in sorted(last)]


def begun(appended: Sequence[JournalAppended]) -> list[int]:
    """Signed ids whose journal begins; a restarted task has the rows of an earlier one."""
    return [signed(each.task_id) for each in appended if each.row == 1]


def read_journal(
    task_id: int, rows: Iterable[tuple[int, bytes]], first: int = 1
) -> list[JournalEntry]:
    """The entries of the rows from `first` on; raises `Unreadable` at a gap or a damaged one."""
    entries: list[JournalEntry] = []
    for expected, (number, blob) in enumerate(rows, first):
        try:
            entry = _decode(blob)
        except msgspec.DecodeError, UnicodeDecodeError:
            entry = None
        if number != expected or entry is None or not is_valid_entry(entry):
            raise Unreadable(f"row {expected} of the journal of task {task_id} cannot be read")
        entries.append(entry)
    return entries
