"""What the entries that a handler has not called say about its restart or its next wait."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Container, Iterable, Sequence

from cronoq._proto import task_pb2

Entry = task_pb2.JournalEntry
Called = Container[tuple[str, str]]

STEP_KINDS = (task_pb2.ENTRY_KIND_STEP, task_pb2.ENTRY_KIND_COMPENSATION)
_NAMES_SHOWN = 3


def growth_of(entries: Sequence[Entry], rows: float, size: float) -> float:
    """The most that one attempt has added to a journal whose limits are so far used (WP-87).

    An entry may stand for several rows, so each attempt gets its share of the stated use.
    """
    counts, sizes, total = Counter[int](), Counter[int](), 0
    for entry in entries:
        weight = len(entry.content) + len(entry.message) + 1
        total += weight
        if entry.attempt and entry.kind != task_pb2.ENTRY_KIND_RESTART:
            counts[entry.attempt] += 1
            sizes[entry.attempt] += weight
    if not counts:
        return 0.0
    return max(rows * max(counts.values()) / len(entries), size * max(sizes.values()) / total)


def dropped_by_restart(entries: Sequence[Entry], called: Called) -> list[Entry]:
    """The receives that have taken a signal, after the last entry that was called."""
    rest = itertools.takewhile(lambda entry: not _is_called(entry, called), reversed(entries))
    return [entry for entry in rest if _has_signal(entry)][::-1]


def missed_by_wait(entries: Iterable[Entry], called: Called, signals: set[str]) -> list[Entry]:
    """The receives that have taken one of these signals, and were not called."""
    return [
        entry
        for entry in entries
        if entry.signal in signals and _has_signal(entry) and not _is_called(entry, called)
    ]


def describe_signals(receives: Sequence[Entry]) -> str:
    """Their number, and the first few of their waits."""
    names = ", ".join(repr(entry.first or entry.name) for entry in receives[:_NAMES_SHOWN])
    more = ", …" if len(receives) > _NAMES_SHOWN else ""
    return f"{len(receives)} signal{'s' if len(receives) > 1 else ''} ({names}{more})"


def _has_signal(entry: Entry) -> bool:
    return entry.kind == task_pb2.ENTRY_KIND_RECEIVE and entry.state == task_pb2.ENTRY_STATE_DONE


def _is_called(entry: Entry, called: Called) -> bool:
    return ("step" if entry.kind in STEP_KINDS else "wait", entry.first or entry.name) in called
