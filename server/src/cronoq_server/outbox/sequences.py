"""Keeps the rows of a sequence in the order of their ids.

The table is ordered by transaction, but a transaction gets its number at its first write, which
may be long before it takes the lock that orders its submit. The row's id is drawn under that lock.
A snapshot that shows a row also shows all rows that were committed before it was written, so the
rows of one snapshot can be admitted by id. A cursor on ids could skip a late commit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Final, TypeAlias

import msgspec

from cronoq_server.outbox.database import Position, Row

Name: TypeAlias = tuple[str, str]
"""A sequence within a pool: its tenant and its name."""


class _Fields(msgspec.Struct):
    """SQL may have written a number or null in place of a name."""

    sequence: str | int | None = None
    tenant: str | int | None = None
    kind: object = None
    kind_defaults: object = True


_FIELDS: Final = msgspec.json.Decoder(_Fields)


def sequences_of(
    rows: Iterable[Row], tenant: str | None, by_kind: Mapping[str, str]
) -> dict[int, Name]:
    """The sequence of each row that has one, by id.

    Args:
        rows: Those of one pool.
        tenant: The outbox's.
        by_kind: The sequences that the pool's kinds give to rows without one.
    """
    names = {}
    for row in rows:
        # JSON may spell the field's name with escapes.
        if not by_kind and "sequence" not in row.text and "\\u00" not in row.text:
            continue
        try:
            fields = _FIELDS.decode(row.text)
        except msgspec.DecodeError, RecursionError:
            continue  # admission refuses it
        named = "" if fields.sequence is None else str(fields.sequence)
        default = by_kind.get(str(fields.kind or "")) if fields.kind_defaults else None
        if sequence := named or default:
            own = "" if fields.tenant is None else str(fields.tenant)
            names[row.id] = (tenant or own, sequence)
    return names


def count_until_repeat(ids: Iterable[int]) -> int:
    """How many ids precede the first repeated one, at which a batch must end.

    A batch tells its rows apart by id, but a promoted logical replica gives out old ids again.
    """
    seen = set()
    for id_ in ids:
        if id_ in seen:
            break
        seen.add(id_)
    return len(seen)


class Listing:
    """The rows of one pool that a snapshot showed and that are still to be tried, by id.

    A row that stays in the outbox blocks its sequence until the next retry. A row without a
    sequence blocks only itself.
    """

    def __init__(self) -> None:
        self._ahead: deque[Position] = deque()
        self._stayed: dict[int, Name | int] = {}
        self._blocked: set[Name | int] = set()

    @property
    def stayed(self) -> int:
        """How many rows were tried or read, and are still in the outbox."""
        return len(self._stayed)

    def begin(self, positions: Sequence[Position], *, retry: bool) -> None:
        """Starts on a new snapshot; with `retry`, the rows that stayed are tried again."""
        self._ahead = deque(positions)
        self._stayed = {id_: self._stayed[id_] for _, id_ in positions if id_ in self._stayed}
        if retry:
            self._blocked.clear()

    def abandon(self) -> None:
        """Drops the rest of the snapshot."""
        self._ahead.clear()

    def next(self, limit: int) -> list[Position]:
        """The next rows, without those that are known to be blocked; empty at the end."""
        while self._ahead and self._is_skipped(self._ahead[0]):
            self._ahead.popleft()
        places = [place for place in islice(self._ahead, limit) if not self._is_skipped(place)]
        return places[: count_until_repeat(id_ for _, id_ in places)]

    def _is_skipped(self, position: Position) -> bool:
        return self._stayed.get(position[1]) in self._blocked

    def is_blocked(self, name: Name | None) -> bool:
        """Whether an earlier row of this sequence stays."""
        return name in self._blocked

    def stay(self, row: Row, name: Name | None) -> None:
        """Notes a row that stays in the outbox until the next retry."""
        self._stayed[row.id] = name or row.id
        self._blocked.add(name or row.id)

    def advance(self, last: Position, again: Sequence[Row] = ()) -> None:
        """Moves past all rows up to `last`, except those that are to be tried `again` next."""
        while self._ahead and self._ahead[0][::-1] <= last[::-1]:  # by id, then transaction
            self._ahead.popleft()
        self._ahead.extendleft((row.tx, row.id) for row in reversed(again))
