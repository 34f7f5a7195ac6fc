"""The versions of schedules that connected workers declare, and which stored ones are outdated.

A schedule is *outdated* if a worker put it, no connected worker has that version, and one that may
put it has another. It is restored a lease TTL later, never at once: a worker puts its schedules
apart from its stream, so the one that has the stored version may be about to connect.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from cronoq_server.engine.events import ScheduleVersion
from cronoq_server.engine.model import Declarer, Instant, ScheduleSpec


class Held(NamedTuple):
    """A version, and its workers by session."""

    version: ScheduleVersion
    workers: dict[int, Declarer]


class Versions:
    """Keeps one copy of a version for all of its workers.

    Attributes:
        outdated: When each outdated schedule is to be restored, in monotonic time.
    """

    def __init__(self) -> None:
        self._held: dict[str, list[Held]] = {}
        self._sessions: dict[int, list[Held]] = {}
        self._outdated: dict[str, Instant] = {}
        self.outdated: Final[Mapping[str, Instant]] = self._outdated

    def join(self, session: int, versions: Sequence[ScheduleVersion], who: Declarer) -> None:
        """Notes what a worker declares."""
        for version in versions:
            known = self._held.setdefault(version.name, [])
            held = next((one for one in known if _key(one.version) == _key(version)), None)
            if held is None:
                known.insert(0, held := Held(version, {}))
            held.workers[session] = who
            self._sessions.setdefault(session, []).append(held)

    def leave(self, session: int) -> list[str]:
        """Forgets a worker; returns the names of the schedules that have lost a version."""
        names = []
        for held in self._sessions.pop(session, ()):
            del held.workers[session]
            if not held.workers:
                names.append(name := held.version.name)
                self._held[name].remove(held)
                if not self._held[name]:
                    del self._held[name]
        return names

    def set_outdated(self, name: str, restore_at: Instant | None) -> None:
        """Starts the wait for a restore, unless it has started; None ends it."""
        if restore_at is None:
            self._outdated.pop(name, None)
        else:
            self._outdated.setdefault(name, restore_at)

    def replacements(self, stored: ScheduleSpec) -> list[Held]:
        """The versions that may replace a schedule, best first; none unless it is outdated."""
        known = self._visible(stored)
        if stored.paused_in_code is None or any(
            spec is None or replace(spec, is_declared=stored.is_declared) == stored
            for spec in (one.version.spec for one in known)
        ):
            return []
        allowed = [one for one in known if one.version.may_put]
        return sorted(allowed, key=lambda one: not _resembles(one.version.spec, stored))

    def has_drifted(self, stored: ScheduleSpec) -> bool:
        """Whether a schedule differs from all connected workers' versions, and will stay so."""
        known = self._visible(stored)
        if not known or stored.name in self._outdated:
            return False
        return not any(_resembles(one.version.spec, stored) for one in known)

    def is_contested(self, stored: ScheduleSpec) -> bool:
        """Whether a connected worker declares a schedule of that name for another pool."""
        specs = (one.version.spec for one in self._held.get(stored.name, ()))
        return any(spec and spec.template.pool != stored.template.pool for spec in specs)

    def is_declared_in_pool(self, name: str) -> bool:
        """Whether a worker declares a schedule for its own pool."""
        return any(one.spec and one.spec.is_declared for one, _ in self._held.get(name, ()))

    def _visible(self, stored: ScheduleSpec) -> list[Held]:
        return [
            one
            for one in self._held.get(stored.name, ())
            if one.version.scope is None or stored.template.pool in one.version.scope
        ]


def _key(version: ScheduleVersion) -> object:
    return version.spec, version.scope, version.may_put


def _resembles(spec: ScheduleSpec | None, stored: ScheduleSpec) -> bool:
    """Whether both may come from the same code, which can encrypt its payload anew each time."""
    return spec is None or stored == replace(
        spec,
        template=replace(spec.template, payload=stored.template.payload),
        is_declared=stored.is_declared,
        paused_in_code=stored.paused_in_code,
    )
