"""A task's journal: what the engine keeps of it, and how stored rows fold into entries.

The engine keeps counts, open waits and unread signals; contents are only in the store. Rows are
appended and never changed: a wait has one when it opens and one when it ends, and a redrive adds a
marker.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from cronoq_server.engine.model import EngineSettings, EntryKind, EntryState
from cronoq_server.engine.mutations import JournalEntry, JournalState, OpenWait

JOURNAL_PROTOCOL = 5
"""First protocol version whose workers read journals."""

REDRIVE_MARKER = 0
"""Kind of the row that discards all earlier entries that are not done.

Its name, if any, is that of a receive whose signal the handler could not decode.
"""

_UNDECODABLE = re.compile(r"the signal for '(.{1,256}?)' is not decodable: ")

WARN_PERCENT = 80
"""A journal this full is logged."""


class Journal(msgspec.Struct, gc=False, eq=False):
    """The journal of a live task; see `JournalState` for what is stored.

    Attributes:
        suspended: Whether the task is suspended.
        woke: Whether its waits are over and its next attempt has not started.
        warned: Whether this leader has logged that it is nearly full.
        overfull: Whether the result of a subtask took it past its size limit.
    """

    rows: int = 0
    size: int = 0
    used: bool = False
    waits: dict[str, OpenWait] = {}
    unread: tuple[tuple[int, str, bytes], ...] = ()
    signal_ids: tuple[bytes, ...] = ()
    suspended: bool = False
    woke: bool = False
    warned: bool = False
    overfull: bool = False

    def stored(self, started: bool) -> JournalState:
        """What is written with its task."""
        waits = tuple(self.waits.values())
        return JournalState(
            self.rows, self.size, self.used, started, waits, self.unread, self.signal_ids
        )

    def limit_passed(self, settings: EngineSettings, rows: int, size: int) -> str:
        """Which limit so many more rows and bytes would pass; empty if none.

        The row that will end each open wait counts already.
        """
        if self.rows + len(self.waits) + rows > settings.max_journal_rows:
            return f"the journal would pass max_journal_rows ({settings.max_journal_rows})"
        if self.size + size > settings.max_journal_bytes:
            return f"the journal would pass max_journal_bytes ({settings.max_journal_bytes})"
        return ""

    def is_nearly_full(self, settings: EngineSettings) -> bool:
        """Whether rows or bytes have reached `WARN_PERCENT` of their limit."""
        return (
            100 * self.rows >= WARN_PERCENT * settings.max_journal_rows
            or 100 * self.size >= WARN_PERCENT * settings.max_journal_bytes
        )


def size_of(entry: JournalEntry) -> int:
    """What a row counts against `max_journal_bytes`; names are bounded by the number of rows."""
    return len(entry.content) + len(entry.message)


def signal_digest(signal_id: str) -> bytes:
    """A signal id as it is remembered: short, since it is written with every change of its task."""
    return blake2b(signal_id.encode(errors="surrogatepass"), digest_size=8).digest()


def kind_of(wait: OpenWait) -> EntryKind:
    """The kind of a wait's entry."""
    if wait.subtask:
        return EntryKind.SUBTASK
    return EntryKind.RECEIVE if wait.signal else EntryKind.SLEEP


def undecodable_receive(failure: str) -> str:
    """The receive that a task's failure message blames (WP-54); empty if none."""
    found = _UNDECODABLE.match(failure)
    return found[1] if found else ""


def fold(rows: Sequence[JournalEntry]) -> tuple[JournalEntry, ...]:
    """The entries of a journal in the order in which they began: one per step, wait and signal.

    The first outcome under a name stands. A worker may report a step to two leaders in turn.
    """
    entries: dict[int | tuple[bool, str], JournalEntry] = {}
    last_attempt = 0  # that recorded a step or wait
    for number, row in enumerate(rows, 1):
        if row.kind == REDRIVE_MARKER:
            entries = {key: kept for key, kept in entries.items() if kept.state == EntryState.DONE}
            blamed = entries.get((False, row.name))
            # If a later attempt recorded anything, the handler may have acted on the signal.
            if blamed and blamed.kind == EntryKind.RECEIVE and blamed.attempt == last_attempt:
                del entries[False, row.name]
            continue
        if row.kind != EntryKind.SIGNAL:
            last_attempt = row.attempt
        key = number if row.kind == EntryKind.SIGNAL else (row.kind == EntryKind.STEP, row.name)
        if key in entries and entries[key].state != EntryState.OPEN:
            continue
        signal = entries.get(row.signal_row)
        if signal is None:
            entries[key] = row
        else:
            entries[key] = replace(row, content=signal.content, content_type=signal.content_type)
            entries[row.signal_row] = replace(signal, state=EntryState.DONE, content=b"")
    return tuple(entries.values())
