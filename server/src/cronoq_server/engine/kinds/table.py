"""The table of kinds: the stored records, and what connected workers have declared."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, TypeAlias

import msgspec

from cronoq_server.engine.core.timers import NEVER
from cronoq_server.engine.kinds.spelling import Spellings
from cronoq_server.engine.model import Declaration, Declarer, Instant, TaskSpec
from cronoq_server.engine.mutations import StoredKind

KindId: TypeAlias = tuple[str, str]
"""Pool and name."""

_ENTRY_BYTES: Final = 600
"""What a declaration takes in memory besides its texts."""

_PAIR_BYTES: Final = 200

_NO_OPTIONS: Final = TaskSpec("", "", priority=0)


def size_of(declaration: Declaration) -> int:
    """A declaration's bytes, as counted against the limits."""
    return len(msgspec.msgpack.encode(declaration))


def _weigh(declaration: Declaration) -> int:
    options = declaration.options
    pairs = 0 if options is None else len(options.tags + options.labels) + len(options.resources)
    return size_of(declaration) + _ENTRY_BYTES + _PAIR_BYTES * pairs


class Release:
    """One set of declarations, which all workers that run the same code share.

    Attributes:
        sessions: The connected sessions that have declared it, oldest first.
    """

    __slots__ = ("by_name", "declarations", "sessions")

    def __init__(self, declarations: tuple[Declaration, ...]) -> None:
        self.declarations = declarations
        self.by_name = {one.name: one for one in declarations}
        self.sessions: dict[int, Declarer] = {}


class Kinds:
    """Records and releases.

    Attributes:
        records: The stored records.
        options: The defaults of those kinds that have any.
        outdated: Kinds whose stored version no connected worker has, with the mono instant at
            which that of a connected one replaces it.
        spellings: By pool, an index of the known names; dropped whenever those may have changed.
        stored_bytes: The sizes of all records.
        weight: Bytes of memory that records and releases take.
    """

    def __init__(self) -> None:
        self._records: dict[KindId, StoredKind] = {}
        self._options: dict[KindId, TaskSpec] = {}
        self._outdated: dict[KindId, Instant] = {}
        self._releases: dict[str, dict[tuple[Declaration, ...], Release]] = {}
        self._by_session: dict[int, Release] = {}
        self.records: Final[Mapping[KindId, StoredKind]] = self._records
        self.options: Final[Mapping[KindId, TaskSpec]] = self._options
        self.outdated: Final[Mapping[KindId, Instant]] = self._outdated
        self.spellings: Final[dict[str, Spellings]] = {}
        self.stored_bytes = 0
        self.weight = 0

    def put(self, record: StoredKind) -> None:
        """Adds or replaces a record."""
        kind, options = (record.pool, record.declaration.name), record.declaration.options
        self.remove(kind)
        self._records[kind] = record
        if options is not None and options != _NO_OPTIONS:
            self._options[kind] = options
        self.stored_bytes += size_of(record.declaration)
        self.weight += _weigh(record.declaration)

    def remove(self, kind: KindId) -> StoredKind | None:
        """Removes and returns a record, if there is one."""
        self.spellings.pop(kind[0], None)
        self._options.pop(kind, None)
        self._outdated.pop(kind, None)
        record = self._records.pop(kind, None)
        if record is not None:
            self.stored_bytes -= size_of(record.declaration)
            self.weight -= _weigh(record.declaration)
        return record

    def join(
        self, pool: str, session: int, declarations: tuple[Declaration, ...], who: Declarer
    ) -> None:
        """Notes what a session has declared."""
        releases = self._releases.setdefault(pool, {})
        release = releases.get(declarations)
        if release is None:
            release = releases[declarations] = Release(declarations)
            self.weight += sum(map(_weigh, declarations))
        release.sessions[session] = who
        self._by_session[session] = release

    def leave(self, pool: str, session: int) -> tuple[Declaration, ...]:
        """Forgets a session; returns its declarations if it was the last of its release."""
        self.spellings.pop(pool, None)
        release = self._by_session.pop(session, None)
        if release is None:
            return ()
        del release.sessions[session]
        if release.sessions:
            return ()
        del self._releases[pool][release.declarations]
        self.weight -= sum(map(_weigh, release.declarations))
        return release.declarations

    def versions(self, kind: KindId) -> Iterator[tuple[Declaration, dict[int, Declarer]]]:
        """What connected sessions have declared of a kind, the latest release first."""
        pool, name = kind
        for release in reversed(self._releases.get(pool, {}).values()):
            if name in release.by_name:
                yield release.by_name[name], release.sessions

    def set_outdated(self, kind: KindId, replace_at: Instant | None) -> None:
        """Sets when a kind is declared again, unless that is set already; None = never."""
        if replace_at is None:
            self._outdated.pop(kind, None)
        else:
            self._outdated.setdefault(kind, replace_at)

    def next_replacement(self) -> Instant:
        """The first instant in `outdated`, or never."""
        return min(self._outdated.values(), default=NEVER)
