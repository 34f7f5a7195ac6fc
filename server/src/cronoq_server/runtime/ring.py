"""A ring buffer of recently published events, from which watchers resume.

It has no gaps: if publishing stops because there are no watchers, the ring is reset.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container
from typing import TypeAlias

from msgspec.structs import replace

from cronoq_server.engine.effects import StatusEvent
from cronoq_server.runtime.abridged_events import text_bytes

RING_MAX = 65_536
"""Events kept."""

TEXT_BYTES_MAX = 32 * 1024 * 1024
"""Once the messages and progress of the events take this much, the older half is dropped."""

_REDACTED = {"key": "", "message": "", "progress": None, "failure": None}

Entry: TypeAlias = tuple[int, int, StatusEvent]
"""(position, index after this event, event)."""


def redact(entries: list[Entry], ids: Container[int]) -> None:
    """Removes what users wrote from the events of these tasks; ids, statuses and order stay."""
    for at, (position, index, event) in enumerate(entries):
        if event.task_id in ids:
            entries[at] = (position, index, replace(event, **_REDACTED))


def _bytes_of(entries: list[Entry]) -> int:
    return sum(
        text_bytes(event) + (len(event.progress.content) if event.progress else 0)
        for _, _, event in entries
        if event.message or event.progress
    )


class Ring:
    """Events by running number; numbers are never used twice.

    Attributes:
        position: Position of the last batch that is durable.
        index: How many events were published at it.
    """

    __slots__ = ("_entries", "_first", "_floor", "_text_bytes", "index", "position")

    def __init__(self, position: int) -> None:
        self.position = position
        self.index = 0
        self._entries: list[Entry] = []
        self._first = 0
        self._floor = (position, 0)
        self._text_bytes = 0

    @property
    def end(self) -> int:
        """The number that the next event will get."""
        return self._first + len(self._entries)

    def advance(self, position: int) -> None:
        """Notes that a batch is durable, whether or not it publishes anything."""
        if position != self.position:
            self.position = position
            self.index = 0

    def add(self, events: list[StatusEvent]) -> list[Entry]:
        """Adds events of the present position, and returns their entries."""
        position, index = self.position, self.index
        added = [(position, index + i, event) for i, event in enumerate(events, 1)]
        self.index += len(added)
        if self._text_bytes > TEXT_BYTES_MAX:
            self._drop(len(self._entries) // 2 + 1)
        self._entries += added
        self._text_bytes += _bytes_of(added)
        if len(self._entries) > 2 * RING_MAX:
            self._drop(len(self._entries) - RING_MAX)
        return added

    def task_ids(self) -> set[int]:
        """The tasks that have an event here."""
        return {event.task_id for _, _, event in self._entries}

    def redact(self, ids: Container[int]) -> None:
        """Removes keys, messages and progress from the events of these tasks."""
        redact(self._entries, ids)

    def restart(self) -> None:
        """Resets the ring after unpublished events; earlier cursors no longer match."""
        self._first = self.end
        self._entries.clear()
        self._text_bytes = 0
        self.index += 1
        self._floor = (self.position, self.index)

    def number_after(self, position: int, index: int) -> int | None:
        """The number of the first event after a cursor; None if the ring does not reach back."""
        if (position, index) < self._floor:
            return None
        return self._first + bisect_left(self._entries, (position, index + 1))

    def read(self, number: int, count: int) -> list[Entry] | None:
        """Up to `count` events from a number on; None if they are gone."""
        if number < self._first:
            return None
        start = number - self._first
        return self._entries[start : start + count]

    def _drop(self, count: int) -> None:
        position, index, _ = self._entries[count - 1]
        self._floor = (position, index)
        del self._entries[:count]
        self._text_bytes = _bytes_of(self._entries)
        self._first += count
