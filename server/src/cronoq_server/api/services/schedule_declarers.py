"""Finds the schedules that a worker once declared, and that have left its code.

They are reported and not removed: the code may be rolled back, or belong to a program that is down.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from cronoq_server._proto import admin_pb2
from cronoq_server.api.messages.worker_frames import Registration
from cronoq_server.engine import StoredSchedule

NAMES_SINCE: Final = 8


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

    def annotate(self, info: admin_pb2.RecurringInfo, stored: StoredSchedule) -> None:
        """Marks a schedule whose tasks would run although nobody declares it any more."""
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
