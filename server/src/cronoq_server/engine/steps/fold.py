"""Folds the stored rows of a journal into entries: one per step, wait and signal."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from cronoq_server.engine.model import EntryKind, EntryState, Instant
from cronoq_server.engine.mutations import JournalEntry

REDRIVE_MARKER = 0
"""Kind of the row that a redrive adds.

In state `OPEN` it lists the rows whose entries are forgotten. In state `DONE` it was written by
version 0.3: it discards every entry that is not done, and the undecodable receive that it names.
"""

Key: TypeAlias = int | tuple[bool | str, str]
"""A signal's row; (True, name) of a step; (False, name) of a wait; (first, name) of its parts."""

WAITS = (EntryKind.SLEEP, EntryKind.RECEIVE, EntryKind.SUBTASK)

_RESTART_KEY = 0
_OPEN = EntryState.OPEN
_SIGNAL = EntryKind.SIGNAL
_STEP = EntryKind.STEP


def marker(at: Instant, attempt: int, generation: int, rows: tuple[int, ...] = ()) -> JournalEntry:
    """The row that forgets the entries with these `Fold.rows`."""
    return JournalEntry(REDRIVE_MARKER, "", _OPEN, at, attempt, generation=generation, forgets=rows)


class Try(NamedTuple):
    """A record of a step that was replaced or forgotten; see `Fold.horizons`."""

    attempt: int
    last_attempt: int  # that could replay it; a failed try has only its own
    horizons: tuple[int, int]
    had_succeeded: bool


class Fold:
    """The entries of the rows added so far.

    The first outcome under a name stands, since a worker may report a step to two leaders in turn.

    Attributes:
        entries: Steps in the order of their outcomes, all others in the order in which they began.
        rows: The row that identifies each entry: its last, or a compensation's registration.
        horizons: For steps that began beside others, the rows from which on successes, and failed
            steps, had not reached the handler. Any other step began after all earlier rows.
        earlier_tries: For steps that were retried or redriven, their former records, oldest first.
        forgotten_successes: By the row of each redrive, the successful steps that it forgot, as
            their rows and keys in order.
    """

    __slots__ = (
        "_count",
        "_failures",
        "_forgotten_waits",
        "_generation",
        "_last_attempt",
        "_records",
        "_rejoined",
        "_siblings",
        "earlier_tries",
        "entries",
        "forgotten_successes",
        "horizons",
        "rows",
    )

    def __init__(self, rows: Iterable[JournalEntry] = ()) -> None:
        self.entries: dict[Key, JournalEntry] = {}
        self.rows: dict[Key, int] = {}
        self.horizons: dict[Key, tuple[int, int]] = {}
        self.earlier_tries: dict[Key, list[Try]] = {}
        self.forgotten_successes: dict[int, list[tuple[int, Key]]] = {}
        # By attempt: row, name and siblings of its records, from the first that has siblings.
        self._siblings: dict[int, list[tuple[int, str, str]]] = {}
        self._count = 0
        self._generation = 0
        self._last_attempt = 0  # that recorded a step or wait
        self._records: list[int] = []
        self._failures: list[int] = []
        # A suspension goes by the attempt that first opened its waits.
        self._forgotten_waits: dict[Key, int] = {}  # their suspensions, until the handler goes on
        self._rejoined: list[Key] = []  # those that one attempt has opened since the last redrive
        self.extend(rows)

    def extend(self, rows: Iterable[JournalEntry]) -> None:
        """Adds the next rows."""
        for row in rows:
            self._count += 1
            kind = row.kind
            if kind == _STEP:
                self._add_step(row)
            elif kind == _SIGNAL:
                self.entries[self._count] = row
                self.rows[self._count] = self._count
            elif kind == EntryKind.COMPENSATION:
                self._add_compensation(row)
            elif kind == EntryKind.RESTART:
                self._restart(row)
            elif kind == REDRIVE_MARKER:
                self._redrive(row)
            else:
                self._add_wait(row)

    def unrecorded_tries(self, attempt: int) -> dict[str, int]:
        """The steps that began in an attempt but left no record, and the first row to name each."""
        found: dict[str, int] = {}
        for number, step, siblings in self._siblings.get(attempt, ()):
            for name in siblings.split("\n"):
                # Sharing the entry's string saves a copy per attempt.
                if entry := self.entries.get((True, name)):
                    found.setdefault(entry.name, number)
            found.pop(step, None)
        return found

    def running_at(self, key: Key) -> set[str]:
        """The steps that began in an entry's attempt before its record; each is named only once."""
        records = self._siblings.get(self.entries[key].attempt, ())
        earlier = (siblings for number, _, siblings in records if number <= self.rows[key])
        return {name for siblings in earlier for name in siblings.split("\n")}

    def _add_step(self, row: JournalEntry) -> None:
        key = (True, row.name)
        self._last_attempt = row.attempt
        earlier = self.entries.get(key)
        if earlier is not None:
            if earlier.state != _OPEN or (row.state == _OPEN and row.tries <= earlier.tries):
                return
            self._keep_try(key, earlier, row.attempt)
            del self.entries[key]
            row = replace(row, generation=earlier.generation)
        self._record(key, row)

    def _keep_try(self, key: Key, step: JournalEntry, attempt: int) -> None:
        if step.state != _OPEN or step.tries:  # any other only keeps an idempotency key
            row = self.rows[key]
            horizons = self.horizons.get(key, (row, row))
            last = step.attempt if step.state == _OPEN else attempt
            earlier = Try(step.attempt, last, horizons, step.state == EntryState.DONE)
            self.earlier_tries.setdefault(key, []).append(earlier)

    def _add_compensation(self, row: JournalEntry) -> None:
        key = (True, row.name)
        earlier = self.entries.get(key)
        if earlier is None:
            self._record(key, row)
        elif earlier.state == _OPEN and row.spec is None:
            began_at = row.at if row.state == _OPEN else earlier.began_at
            # A rewind places it by its registration, not by its run.
            opened_in = earlier.opened_in or earlier.attempt
            self.entries[key] = replace(
                row, began_at=began_at, opened_in=opened_in, siblings=earlier.siblings
            )

    def _record(self, key: Key, row: JournalEntry) -> None:
        number = self._count
        if self._forgotten_waits:
            self._forgotten_waits.clear()
        self.entries[key] = row
        self.rows[key] = number
        if row.siblings or row.attempt in self._siblings:
            self._siblings.setdefault(row.attempt, []).append((number, row.name, row.siblings))
        if row.overlaps or row.withheld:
            horizon = _from_end(self._records, row.overlaps, number)
            failures = min(horizon, _from_end(self._failures, row.withheld, number))
            self.horizons[key] = horizon, failures
        elif self.horizons:
            self.horizons.pop(key, None)
        self._records.append(number)
        if row.state == EntryState.FAILED:
            self._failures.append(number)

    def _add_wait(self, row: JournalEntry) -> None:
        key = (row.first or False, row.name)
        self._last_attempt = row.attempt
        opened = self.entries.get(key)
        if opened is not None:
            if opened.state != _OPEN:
                return
            row = replace(
                row, began_at=opened.at, limit_in=opened.limit_in, opened_in=opened.opened_in
            )
        elif self._forgotten_waits and not row.opened_in:
            row = self._rejoin(key, row)
        signal = self.entries.get(row.signal_row) if row.signal_row else None
        if signal is not None:
            row = replace(row, content=signal.content, content_type=signal.content_type)
            self.entries[row.signal_row] = replace(signal, state=EntryState.DONE, content=b"")
        self.entries[key] = row
        self.rows[key] = self._count

    def _rejoin(self, key: Key, row: JournalEntry) -> JournalEntry:
        """Puts a wait that the handler opens again back beside the other parts of its `all`."""
        entries, rejoined = self.entries, self._rejoined
        if not rejoined or entries[rejoined[0]].attempt == row.attempt:
            last = next((e for e in reversed(entries.values()) if e.kind in WAITS), None)
            if last and self._forgotten_waits.get(key) == (last.opened_in or last.attempt):
                rejoined.append(key)
                return replace(row, opened_in=self._forgotten_waits[key])
            # New code has added a part. Waits that open together stay together.
            for other in rejoined:
                entries[other] = replace(entries[other], opened_in=0)
        self._forgotten_waits.clear()
        return row

    def _restart(self, row: JournalEntry) -> None:
        unread = {k: e for k, e in self.entries.items() if e.kind == _SIGNAL and e.state == _OPEN}
        self.entries = {_RESTART_KEY: row, **unread}
        self.rows[_RESTART_KEY] = self._count
        self._generation = row.generation
        self._failures = []
        self.earlier_tries.clear()
        self.forgotten_successes.clear()
        self._siblings.clear()
        self._forgotten_waits.clear()

    def _redrive(self, row: JournalEntry) -> None:
        self._rejoined.clear()
        if row.state == _OPEN:
            self._forget(row)
        else:
            self._discard_unfinished(row)
        self._failures = [
            self.rows[key]
            for key, entry in self.entries.items()
            if entry.kind == _STEP and entry.state == EntryState.FAILED
        ]

    def _forget(self, row: JournalEntry) -> None:
        forgotten, is_rewind = set(row.forgets), row.generation != self._generation
        self._generation = row.generation
        kept: dict[Key, JournalEntry] = {}
        for key, entry in self.entries.items():
            is_forgotten = self.rows[key] in forgotten
            if entry.kind == _STEP and (is_forgotten or entry.state == _OPEN):
                self._keep_try(key, entry, row.attempt)
                if entry.state == EntryState.DONE:
                    successes = self.forgotten_successes.setdefault(self._count, [])
                    successes.append((self.rows[key], key))
                if not is_rewind and keeps_older_key(entry, row.generation):
                    kept[key] = JournalEntry(
                        _STEP, entry.name, _OPEN, row.at, row.attempt, generation=entry.generation
                    )
            elif not is_forgotten:
                kept[key] = entry
            elif entry.kind in WAITS:
                self._forgotten_waits[key] = entry.opened_in or entry.attempt
        self.entries = kept

    def _discard_unfinished(self, row: JournalEntry) -> None:
        self.entries = {k: e for k, e in self.entries.items() if e.state == EntryState.DONE}
        blamed = self.entries.get((False, row.name))
        # If a later attempt recorded anything, the handler may have acted on the signal.
        if blamed and blamed.kind == EntryKind.RECEIVE and blamed.attempt == self._last_attempt:
            del self.entries[False, row.name]


def keeps_older_key(step: JournalEntry, generation: int) -> bool:
    """Whether a step that a plain redrive resets stays open, to keep its idempotency key.

    Only workers that report when a step began have such keys.
    """
    has_key = step.began_at is not None or step.state == _OPEN
    return has_key and step.generation != generation


def first_attempt(entry: JournalEntry) -> int:
    """The attempt in which an entry began, if its tries were in consecutive ones."""
    return (entry.opened_in or entry.attempt) - max(0, entry.tries - 1)


def _from_end(numbers: list[int], count: int, default: int) -> int:
    return numbers[-min(count, len(numbers))] if count and numbers else default


def fold(rows: Iterable[JournalEntry]) -> tuple[JournalEntry, ...]:
    """The entries of a whole journal."""
    return tuple(Fold(rows).entries.values())
