"""Finds the rows that would leave a gap: an earlier row of their sequence is refused.

The table of refused rows is the only record of a gap, so it survives a failover, and ends when an
operator redrives or drops those rows. The relay remembers each refused row's sequence, and before
a batch checks only that their number and the sum of their ids are the same.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final

from cronoq_server.outbox.database import Database, Row
from cronoq_server.outbox.sequences import Name, sequences_of

_ESCAPED_LETTER: Final = re.compile(r"\\u00[5-7]")  # covers a to z, and the underscore


def may_hold(rows: Sequence[Row]) -> bool:
    """Whether one of the rows may set `hold_on_failure`; JSON may spell that with escapes."""
    return any("hold_on_failure" in row.text or _ESCAPED_LETTER.search(row.text) for row in rows)


class Gaps:
    """The refused rows of one pool."""

    def __init__(self) -> None:
        self._is_read = False
        self._names: dict[int, Name | None] = {}
        self._first: dict[Name | None, int] = {}
        self._sum = 0

    async def refresh(
        self,
        database: Database,
        pools: Sequence[str],
        tenant: str | None,
        by_kind: Mapping[str, str],
    ) -> bool:
        """Reads them again; returns whether one may have returned to the outbox since last time."""
        known = self._names
        if self._is_read and await database.refused_totals(pools) == (len(known), self._sum):
            return False
        ids = await database.refused_ids(pools)
        found = sequences_of(await database.refused_names(ids - known.keys()), tenant, by_kind)
        may_have_returned = not (self._is_read and known.keys() <= ids)
        self._is_read, self._names, self._first, self._sum = True, {}, {}, 0
        for id_ in ids:
            self.add(id_, known.get(id_) or found.get(id_))
        return may_have_returned

    def add(self, id_: int, name: Name | None) -> None:
        """Notes a refused row. Before the first reading there is nothing to keep up to date."""
        if self._is_read and id_ not in self._names:
            self._names[id_] = name
            self._first[name] = min(id_, self._first.get(name, id_))
            self._sum += id_

    def behind(self, names: Mapping[int, Name]) -> set[int]:
        """The ids among these whose sequence has an earlier row that is refused."""
        return {id_ for id_, name in names.items() if self._first.get(name, id_) < id_}
