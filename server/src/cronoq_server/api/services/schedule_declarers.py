"""Reads the schedules that workers declare, and reports the stored ones that depart from them.

One that has left the code is not removed: that may be rolled back, or its program may be down.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from cronoq_server._proto import admin_pb2, workers_pb2
from cronoq_server.api.access.auth import PERMISSIONS, Operation, Principal
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.admin import read_schedule
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.api.messages.worker_frames import Registration
from cronoq_server.engine import ScheduleVersion, ScheduleView
from cronoq_server.runtime.refusals import Refused

NAMES_SINCE: Final = 8

CONTESTED: Final = (
    "a worker declares this name for another pool, where it does not run; pools share "
    "the names of schedules, so unless it is being moved, give each its own name"
)


def read_versions(
    register: workers_pb2.Register, pool: str, who: Principal, reader: SpecReader
) -> tuple[ScheduleVersion, ...]:
    """The schedules of a worker of this pool. An invalid one is only named; its put is refused."""
    found = {name: ScheduleVersion(name, scope=who.pools) for name in register.schedules}
    has_role = Operation.PUT_SCHEDULE in PERMISSIONS[who.role]
    for request in register.schedule_declarations:
        with suppress(Refused):
            validators.known_fields(request, "schedule")
            spec, calendar = read_schedule(request, reader, reader.limits.max_key_len)
            target = spec.template.pool
            spec = replace(spec, is_declared=target == pool, paused_in_code=request.paused)
            may_put = has_role and who.may_use(target)
            found[spec.name] = ScheduleVersion(spec.name, spec, calendar, who.pools, may_put)
    return tuple(found.values())


class _Program(NamedTuple):
    """What the workers of one release have in common; `schedules` is None if they do not say."""

    pool: str
    kinds: frozenset[str]
    schedules: frozenset[str] | None


class ScheduleDeclarers:
    """The schedules that the connected workers declare."""

    def __init__(self) -> None:
        self._programs: Counter[_Program] = Counter()

    @contextmanager
    def connected(self, worker: Registration, schedules: Iterable[str]) -> Iterator[None]:
        """Counts a worker for as long as the block lasts."""
        names = frozenset(schedules) if worker.version >= NAMES_SINCE else None
        program = _Program(worker.pool, frozenset(worker.kinds), names)
        self._programs[program] += 1
        try:
            yield
        finally:
            self._programs[program] -= 1
            if not self._programs[program]:
                del self._programs[program]

    def annotate(self, info: admin_pb2.RecurringInfo, view: ScheduleView) -> None:
        """Marks a schedule that runs otherwise than declared, or although nobody declares it."""
        stored = view.stored
        if view.is_contested:
            info.warnings.append(CONTESTED)
        elif view.has_drifted:
            info.warnings.append(
                "it differs from what the connected workers declare; the next one to start puts "
                "its own version"
            )
        if not stored.spec.is_declared or stored.paused or stored.next_at is None:
            return
        if any(info.name in (one.schedules or ()) for one in self._programs):
            return
        takers = [
            one
            for one in self._programs
            if one.pool == info.pool and (not one.kinds or info.kind in one.kinds)
        ]
        if takers and all(one.schedules is not None for one in takers):
            info.undeclared = True
            info.warnings.append(
                "it still fires, although no connected worker declares it any more; remove it, or "
                "put it with a client to keep it"
            )
