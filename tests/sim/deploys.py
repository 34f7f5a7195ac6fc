"""Invariants that span leaders and workers, checked against the handlers that really run.

An engine's own tables can't show what it forgot at a failover, so these checks keep their own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from cronoq_server.engine.core.state import State
from cronoq_server.engine.effects import CancelAttempt, Dispatch, Lease
from cronoq_server.engine.engine import Step
from cronoq_server.engine.events import Event
from cronoq_server.engine.model import SECOND, Now, Outcome, Status
from cronoq_server.engine.schedules.cron import LAST_INSTANT
from cronoq_server.engine.schedules.table import Schedule
from cronoq_server.engine.schedules.timetable import Timetable
from cronoq_server.stores.base import Batch

if TYPE_CHECKING:
    from tests.sim.oracle import Known

FAR_AHEAD = 3600 * SECOND
"""More than clocks of healthy machines differ by."""

IN_TRANSIT = SECOND // 10
"""A lease runs from its release, which is at most this long before its handler starts."""


class Deploys:
    """Watches workers and the engine of the latest epoch.

    Attributes:
        stopped: Names of the workers that stopped as the protocol says.
    """

    def __init__(self, known: Known) -> None:
        self.stopped: set[str] = set()
        self._known = known
        self._handlers: dict[
            int, tuple[Lease, int]
        ] = {}  # with the instant its lease surely lasts to
        self._silent: set[int] = set()

    def began(self, lease: Lease) -> None:
        """A handler starts on a lease that arrived without delay."""
        self._handlers[lease.lease] = (lease, self._known.timeline.now + lease.ttl - IN_TRANSIT)

    def renewed(self, leases: Iterable[int]) -> None:
        """A heartbeat reached the leader."""
        for number in leases:
            if self._is_valid(number):
                lease = self._handlers[number][0]
                self._handlers[number] = (lease, self._known.timeline.now + lease.ttl)

    def ended(self, lease: int) -> None:
        """A handler runs no more."""
        self._handlers.pop(lease, None)

    def not_adopted(self, number: int) -> None:
        """A worker came back with a running handler and was told that its lease is lost."""
        if self._is_valid(number) and self._is_running(self._handlers[number][0]):
            self._known.broken("a worker keeps its attempts", f"lease {number} was not adopted")

    def _is_valid(self, lease: int) -> bool:
        return lease in self._handlers and self._handlers[lease][1] > self._known.timeline.now

    def _is_running(self, lease: Lease) -> bool:
        history, task_id = self._known.history, lease.task_id
        return task_id in history.running and history.attempt(task_id) == lease.attempt

    def restored(self, state: State, now: Now) -> None:
        """A new leader keeps what runs, and does not wait for the clock of the one before."""
        broken = self._known.broken
        self._silent.clear()
        for lease, _ in list(self._handlers.values()):
            task = state.tasks.live.get(lease.task_id)
            if self._is_running(lease) and (task is None or task.status != Status.RUNNING):
                broken("a worker keeps its attempts", f"a failover ended that of {lease.task_id}")
        for name, used in self._used(()).items():
            account = state.capacity.resources.find(name)
            if account is not None and not account.is_bucket and account.held < used:
                broken("a failover frees no permit", f"{name}: {used} used, {account.held} held")
        ahead = [
            f"schedule {name}"
            for name, schedule in state.schedules.by_name.items()
            if _waits_for_the_old_clock(schedule, now)
        ]
        for session in state.workers.sessions.values():
            ahead += [f"lease {a.lease}" for a in session.leases.values() if a.began > now.mono]
        if ahead:
            broken("a clock that was ahead delays nothing", ", ".join(ahead))

    def stepped(self, state: State, happened: Sequence[Event], step: Step) -> None:
        """Looks at who gets work, and beside which handlers."""
        if self._silent:
            self._silent -= {getattr(event, "session", 0) for event in happened}
        started: list[Lease] = []
        for effect in step.effects:
            if type(effect) is CancelAttempt:
                expired = any(why.startswith("lease expired") for _, why in effect.aborts)
                if expired and state.workers.sessions[effect.session].protocol >= 4:
                    self._silent.add(effect.session)
            elif type(effect) is Dispatch:
                started += [lease for lease in effect.leases if lease.spec.resources]
                if effect.session in self._silent:
                    self._known.broken("a frozen worker gets no work", f"session {effect.session}")
        if started:
            self._check_permits(state, started)

    def _used(self, started: Sequence[Lease]) -> Counter[str]:
        running = [lease for lease, _ in self._handlers.values() if self._is_valid(lease.lease)]
        used: Counter[str] = Counter()
        for lease in (*running, *started):
            used.update(dict(lease.spec.resources))
        return used

    def _check_permits(self, state: State, started: list[Lease]) -> None:
        used = self._used(started)
        for name in {name: None for lease in started for name, _ in lease.spec.resources}:
            permits = state.capacity.resources.rules_of(name).permits
            if permits is not None and used[name] > permits:
                text = f"{name}: handlers use {used[name]} of {permits}"
                self._known.broken("limits hold for running handlers", text)

    def after(self, batch: Batch) -> None:
        """No attempt is charged to the orderly stop of a worker."""
        for change in batch.changed.values():
            for past in change.history[-1:]:
                if (past.worker in self.stopped and past.outcome == Outcome.WORKER_LOST) or (
                    past.message == "worker stopped" and past.outcome != Outcome.INTERRUPTED
                ):
                    self._known.broken("a stop uses no attempt", f"{change.task_id}: {past}")


def _waits_for_the_old_clock(schedule: Schedule, now: Now) -> bool:
    """Whether a schedule passes over the first nominal instant that is well after now."""
    spec, times = schedule.stored.spec, schedule.timetable
    if schedule.stored.paused or times is None:
        return False
    first = Timetable(replace(spec, jitter=0), times.nominal).next_after(now.wall + FAR_AHEAD)
    return first is not None and (schedule.due_at or LAST_INSTANT) > first + spec.jitter
