"""Finds the rows that would leave a gap: an earlier row of their sequence is refused.

The table of refused rows is the only record of a gap, so it survives a failover, and ends when an
operator redrives or drops those rows. The relay remembers each refused row's sequence, and reads
only the ids again before a batch.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from cronoq_server.outbox.database import Database, Row
from cronoq_server.outbox.sequences import Name, sequences_of


def may_hold(rows: Sequence[Row]) -> bool:
    """Whether one of the rows may set `hold_on_failure`; JSON may spell that with escapes."""
    return any("hold_on_failure" in row.text or "\\u00" in row.text for row in rows)


class Gaps:
    """The refused rows of one pool."""

    def __init__(self) -> None:
        self._names: dict[int, Name | None] | None = None

    async def refresh(
        self,
        database: Database,
        pools: Sequence[str],
        tenant: str | None,
        by_kind: Mapping[str, str],
    ) -> bool:
        """Reads them again; returns whether one may have returned to the outbox since last time."""
        known, ids = self._names or {}, await database.refused_ids(pools)
        may_have_returned = self._names is None or not known.keys() <= ids
        new = await database.refused_names(ids - known.keys())
        found = sequences_of(new, tenant, by_kind)
        self._names = {id_: known.get(id_) or found.get(id_) for id_ in ids}
        return may_have_returned

    def add(self, id_: int, name: Name | None) -> None:
        """Notes a row that the relay refuses, so that its return is noticed."""
        if self._names is not None:
            self._names[id_] = name

    def behind(self, names: Mapping[int, Name]) -> set[int]:
        """The ids among these whose sequence has an earlier row that is refused."""
        first: dict[Name | None, int] = {}
        for id_, name in (self._names or {}).items():
            first[name] = min(id_, first.get(name, id_))
        return {id_ for id_, name in names.items() if first.get(name, id_) < id_}
