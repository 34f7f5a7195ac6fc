"""What a call notes of `deps` while it runs, and the form in which that is recorded."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

from . import _changes
from ._changes import Change
from ._snapshots import Snapshot
from ._usage import Meter
from ._writes import Watch

KEY = "cronoq_deps"

Authors: TypeAlias = list[tuple[list[list[Any]], list[str]]]


@dataclass(eq=False)
class Call:
    """A call that runs.

    Attributes:
        beside: The others that have run meanwhile.
        suspected: The paths that changed while it ran and no hook was known to.
        written: See `Losses.checking`.
        parts: Those of clients that a call beside it has recorded; it may set them back.
        interim: Likewise the paths that each such call has recorded, after `deps` as it left them.
        authors: The paths that changed while it ran, with the calls that may have changed them.
        witnesses: The calls that ran during those changes, and so get a record too.
        writes: Follows what it does to databases.
    """

    name: str
    meter: Meter
    before: Snapshot
    beside: set[str] = field(default_factory=set)
    suspected: list[list[Any]] = field(default_factory=list)
    written: list[list[Any]] = field(default_factory=list)
    parts: list[list[Any]] = field(default_factory=list)
    interim: list[tuple[Snapshot, list[list[Any]]]] = field(default_factory=list)
    authors: Authors = field(default_factory=list)
    witnesses: set[str] = field(default_factory=set)
    task: asyncio.Task[Any] | None = field(default_factory=asyncio.current_task)
    writes: Watch | None = None
    observing_s: float = 0
    record: dict[str, Any] | None = None

    def changes_until(self, now: Snapshot) -> list[Change]:
        """Includes the values that it has set back after a call beside it recorded them."""
        changes = list(_changes.differences(self.before, now))
        for then, paths in reversed(self.interim):
            own = [one["path"] for one in changes if "keys" not in one]
            if undone := [path for path in paths if not touches(path, own)]:
                since = _changes.differences(then, now)
                changes += [one for one in since if one["path"] in undone]
        return changes

    def with_changes(self, value: Any) -> Any:
        """What to record for a value after the call; the value itself if nothing has changed."""
        return value if self.record is None else {KEY: self.record, "value": value}


class Replayed(NamedTuple):
    """A change from the record of a call in an earlier attempt."""

    order: list[int]
    name: str
    beside: list[str]
    change: Change


def without_changes(recorded: Any) -> Any:
    """Undoes `Call.with_changes`."""
    return recorded["value"] if isinstance(recorded, dict) and KEY in recorded else recorded


def authors_of(change: Change, authors: Authors) -> set[str]:
    """The calls that may have changed the same place; none if nothing showed."""
    path = change["path"] + change.get("part", [])
    seen = [] if "keys" in change else authors
    return {name for paths, names in seen if touches(path, paths) for name in names}


def touches(path: list[Any], others: list[list[Any]]) -> bool:
    """Whether a path is one of the others, or above or below one."""
    return any(path[: len(other)] == other[: len(path)] for other in others)
