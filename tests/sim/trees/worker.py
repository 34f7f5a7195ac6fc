"""A worker whose handlers ignore aborts, hang and outlive a drain."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from cronoq_server.engine import effects, events
from cronoq_server.engine.model import MILLISECOND, SECOND, Duration
from tests.sim.journals.worker import Call, Worker
from tests.sim.trees.changes import CHANGES_SINCE
from tests.sim.trees.programs import CHANGED_BEFORE, HANGS, program

if TYPE_CHECKING:
    from tests.sim.trees.scenario import TreeWorld

SLOTS = 6
TTL = 5 * SECOND


class TreeWorker(Worker):
    """Writes each effect into the ledger. An aborted handler has one more before it returns."""

    breaks_at_aborts = 0.05

    def __init__(
        self, world: TreeWorld, protocol: int = CHANGES_SINCE, *, is_outdated: bool = False
    ) -> None:
        super().__init__(world)
        self._protocol = protocol
        self.is_outdated = is_outdated
        self._lingering: set[int] = set()
        self._hanging: set[int] = set()
        self._is_draining = False

    @property
    def is_blocked(self) -> bool:
        """Whether its only slot has a handler that hangs for ever."""
        return self._prefetches and not self._hanging.isdisjoint(self._handlers)

    async def drain(self) -> None:
        """Gives up on its handlers, closes its session, and is replaced by one with newer code."""
        session = self._session
        if not self._joined or self._is_draining or self._protocol < CHANGES_SINCE:
            return
        self._is_draining = True
        session.set_slots(0)
        for lease in list(self._handlers):
            self._stop(lease)
            self._world.spawn(self._have_effects(lease, TTL))
            self._report(events.Failed(lease, "stopped", interrupted=True, still_running=True))
        await self._world.sleep(200 * MILLISECOND)
        if self._session is session and not self._unconfirmed and not self._handlers:
            session.lost(clean=True)
            self._session = None
            self._reader.cancel()
        self.is_outdated = False
        self.restart()
        self._is_draining = False

    def _registration(self, number: int, token: bytes) -> events.WorkerJoined:
        return replace(super()._registration(number, token), slots=SLOTS, protocol=self._protocol)

    def _take(self, effect: Any) -> None:
        if not isinstance(effect, effects.CancelAttempt):
            super()._take(effect)
            return
        for lease, _ in effect.aborts:
            if lease not in self._lingering and lease not in self._hanging and self._stop(lease):
                self._lingering.add(lease)
                self._handlers[lease] = self._world.spawn(self._linger(lease))

    async def _linger(self, lease: int) -> None:
        """Losing its lease cancels this coroutine, but not the effects."""
        longest = self._world.rng.choices((10 * MILLISECOND, 3 * SECOND, 3 * TTL), (3, 6, 1))[0]
        effects = self._world.spawn(self._have_effects(lease, self._world.rng.randrange(longest)))
        await asyncio.wait([effects])
        del self._handlers[lease]
        self._report(events.CancelledByWorker(lease))

    async def _have_effects(self, lease: int, duration: Duration) -> None:
        await self._world.sleep(duration)
        self._write(lease)

    def _write(self, lease: int) -> None:
        self._world.trees.ledger.write(lease, self._world.timeline.now)

    def _program(self, lease: effects.Lease, payload: bytes) -> list[Call]:
        return program(lease.spec.kind, payload, b"%d.%d" % (lease.task_id, lease.generation))

    async def _handle(self, lease: effects.Lease) -> events.Report:
        if lease.spec.kind == HANGS and lease.attempt == 1 and not lease.put_back:
            self._hanging.add(lease.lease)
            await asyncio.Event().wait()
        report = await super()._handle(lease)
        if isinstance(report, events.Completed):
            await self._world.meet_rival(lease.task_id)
        elif isinstance(report, events.Failed) and report.place:
            tried = (report.place.removeprefix("step:"),) * (self._protocol >= CHANGES_SINCE)
            return replace(report, message=f"lease {lease.lease} broke", tried=tried)
        return report

    async def _call(self, lease: effects.Lease, payload: bytes, call: Call, entries: Any) -> Any:
        self._world.trees.changes.check_call(lease, self._protocol, call.name, entries)
        if call.verb not in ("compensate", "changed"):
            return await super()._call(lease, payload, call, entries)
        is_recorded = any(entry.name == call.name for entry in entries)
        if call.verb == "changed" and self.is_outdated:
            return events.Nacked(lease.lease, "", call.name) if is_recorded else []
        if not is_recorded:
            fields = (
                {"compensation": call.waits[0].subtask}
                if call.waits
                else {"before": CHANGED_BEFORE}
            )
            await self._record(lease, events.Recorded(lease.lease, call.name, **fields))
        return []

    async def _record(self, lease: effects.Lease, record: events.Recorded) -> None:
        if record.compensation is None:
            self._write(lease.lease)
        await super()._record(lease, record)
