"""A worker of protocol 5. Each task's payload seeds the program that its handler follows."""

from __future__ import annotations

import asyncio
import random

from cronoq_server.engine import effects, events
from cronoq_server.engine.events import WaitSpec
from cronoq_server.engine.model import MILLISECOND, SECOND, TaskSpec
from cronoq_server.runtime import Refused
from cronoq_server.testing.builders import worker
from tests.sim.journals.oracle import RECEIPT

DEPTH_MAX = 2


def program(payload: bytes) -> list[str | list[WaitSpec]]:
    """Names of steps, and groups of waits."""
    chance = random.Random(payload)

    def wait(name):
        limit = chance.choice((0, 1, 8)) * SECOND
        choices = [
            WaitSpec(name, limit_in=limit),
            WaitSpec(name, "go", limit_in=chance.choice((limit, None))),
        ]
        if payload.count(b"/") < DEPTH_MAX:
            spec = TaskSpec("", "work", payload + b"/" + name.encode(), priority=0)
            choices.append(WaitSpec(name, subtask=spec))
        return chance.choice(choices)

    return [
        f"step-{at}"
        if chance.random() < 0.6
        else [wait(f"wait-{at}-{n}") for n in range(chance.randint(1, 3))]
        for at in range(chance.randint(1, 6))
    ]


class Worker:
    """Runs handlers, keeps reports until their receipts, and resumes broken sessions."""

    def __init__(self, world):
        self._world = world
        self._session = self._reader = None
        self._joined = False
        self._token = b""
        self._handlers = {}
        self._unconfirmed = {}
        self._number = self._beats = 0
        world.spawn(self._connect())
        world.spawn(self._beat())

    def cut(self):
        """Its stream breaks."""
        session, self._session, self._joined = self._session, None, False
        if session is not None:
            session.lost(clean=False)
            self._reader.cancel()

    def restart(self):
        """It dies, and comes back knowing nothing."""
        self.cut()
        for lease in list(self._handlers):
            self._stop(lease)
        self._unconfirmed.clear()
        self._token = b""

    def _stop(self, lease):
        handler = self._handlers.pop(lease, None)
        return handler is not None and handler.cancel()

    def _registration(self, number, token):
        named = {*self._handlers, *(report.lease for report, _ in self._unconfirmed.values())}
        resume = events.Resume(self._token, tuple(sorted(named))) if self._token else None
        return worker(number, token, slots=3, protocol=5, resume=resume)

    async def _connect(self):
        world = self._world
        while True:
            await world.pause(SECOND)
            process = await world.leading()
            try:
                self._session = process.driver.sessions.open(self._registration)
            except Refused:
                continue
            self._reader = world.spawn(self._read(self._session))
            process.links[self] = self.cut
            await asyncio.wait([self._reader])
            process.links.pop(self, None)

    async def _beat(self):
        while True:
            await self._world.sleep(SECOND)
            self._send_heartbeat()

    def _send_heartbeat(self):
        if self._joined and self._handlers:
            self._beats += 1
            named = list(self._handlers)
            self._session.beat(events.HeartbeatsRead(self._session.number, named, (), self._beats))

    async def _read(self, session):
        while True:
            for effect in await session.outbound():
                await self._world.pause(10 * MILLISECOND)
                if isinstance(effect, effects.CancelAttempt) and self._world.unlucky(0.5):
                    await self._world.pause(SECOND)
                    return self.cut()
                self._take(effect)

    def _take(self, effect):
        match effect:
            case effects.Joined():
                self._token, self._joined = effect.token, True
                for lease in [each for each in self._handlers if each not in effect.adopted]:
                    self._stop(lease)
                self._confirm(effect.reports_seen)
                for number, (report, _) in self._unconfirmed.items():
                    self._session.reported(number, [report])
            case effects.Dispatch():
                for lease in effect.leases:
                    self._handlers[lease.lease] = self._world.spawn(self._run(lease))
            case effects.CancelAttempt():
                for lease, _ in effect.aborts:
                    if self._stop(lease):
                        self._report(events.CancelledByWorker(lease))
            case effects.Receipt():
                self._confirm(effect.reports)
            case effects.Dropped():
                self.cut()

    def _confirm(self, last):
        for number in [each for each in self._unconfirmed if each <= last]:
            self._unconfirmed.pop(number)[1].set()

    def _report(self, report):
        self._number += 1
        receipt = asyncio.Event()
        self._unconfirmed[self._number] = (report, receipt)
        if self._joined:
            self._session.reported(self._number, [report])
        return receipt

    async def _run(self, lease):
        report = await self._handle(lease)
        del self._handlers[lease.lease]
        self._report(report)

    async def _handle(self, lease):
        world, known = self._world, {entry.name for entry in lease.entries}
        if lease.journal_rows and not known:
            view = await world.ask(lambda call: events.GetJournal(call, lease.lease))
            if view is None:
                return events.Nacked(lease.lease, "no journal")
            known = {entry.name for entry in view.entries}
        for part in program(lease.spec.payload):
            if isinstance(part, list):
                if waits := tuple(wait for wait in part if wait.name not in known):
                    return events.Suspended(lease.lease, waits)
            elif part not in known and (end := await self._step(lease, part)):
                return end
        return events.Completed(lease.lease, b"done", "")

    async def _step(self, lease, name):
        """Runs and records a step; returns a report if the attempt ends instead."""
        world = self._world
        if world.unlucky(0.05):
            return events.Suspended(lease.lease)
        world.journals.step_runs(lease, name)
        await world.pause(SECOND)
        if world.unlucky(0.1):
            return events.Failed(lease.lease, "broken", permanent=world.unlucky(0.2))
        output = b"%d" % lease.lease
        receipt = self._report(events.Recorded(lease.lease, name, output))
        if world.unlucky(0.3):
            self._send_heartbeat()
        await receipt.wait()
        world.journals.acknowledged(RECEIPT, lease.task_id, name, output)
        return None
