"""Worlds of tasks with journals: a minute of faults, after which every task must end."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import Counter
from functools import partial

from cronoq_server.engine import events
from cronoq_server.engine.engine import Engine
from cronoq_server.engine.model import (
    SECOND,
    Dependency,
    EdgeCondition,
    EngineSettings,
    ErrorReason,
    Overflow,
    PoolSettings,
    ResourceSettings,
    Rewind,
    Status,
    TaskSpec,
)
from cronoq_server.runtime import DriverSettings, Refused
from cronoq_server.testing.builders import submit
from tests import thresholds
from tests.engine.invariants import check
from tests.sim.journals.oracle import SIGNAL, JournalOracle
from tests.sim.journals.worker import Worker
from tests.sim.oracle import Violation
from tests.sim.prefetch import PrefetchOracle, has_prefetch, in_burst
from tests.sim.scenario import Outcome
from tests.sim.virtual_time import VirtualLoop
from tests.sim.world import SeededRandom, Taken, World

FAULTY_FOR = 60 * SECOND
HEALED_WITHIN = 1800 * SECOND
RETRIED = (ErrorReason.NOT_LEADER, ErrorReason.STOPPING, ErrorReason.STORE_UNAVAILABLE)


class CheckedEngine(Engine):
    """The engine, with its tables checked after every step that writes."""

    def __init__(self, world, settings):
        super().__init__(settings, SeededRandom(world.rng))
        self._world = world
        self._prefetch = PrefetchOracle(world.known.broken, world.count)

    def step(self, happened, now):
        """See `Engine.step`."""
        world = self._world
        world.note_step()
        try:
            step = super().step(happened, now)
            world.tail.append(Taken(self._state.settings.epoch, now, tuple(happened), step))
            self._prefetch.stepped(self._state, happened, step, now)
            if step.mutations:
                world.journals.stepped(self._state)
                check(self)
        except Exception as error:
            world.known.broken("the engine's tables are consistent", repr(error))
            raise
        return step


class JournalWorld(World):
    """Two replicas, three workers, and callers that submit, signal, cancel and redrive."""

    other_pools = ()

    def __init__(self, loop, seed):
        rng = random.Random(seed)
        pool = PoolSettings(
            "default",
            max_pending=rng.choice((10, 1000)),
            overflow=rng.choice((Overflow.REJECT, Overflow.SHED_LOWEST, Overflow.SHED_OLDEST)),
            lease_ttl=5 * SECOND,
            fair_share=rng.random() < 0.3,
        )
        settings = EngineSettings(
            (pool, *self.other_pools),
            (ResourceSettings("db", permits=2),),
            max_unread_signals=3,
            max_waits=rng.choice((2, 1000, 1000)),
        )
        super().__init__(loop, rng, settings, DriverSettings(commit_timeout=6 * SECOND), True)
        self.journals = JournalOracle(self.known.broken)
        self.has_prefetch = has_prefetch(seed)
        self.workers = []
        self._submitted = []
        self._signals = 0

    def make_engine(self, settings):
        """See `World.make_engine`."""
        return CheckedEngine(self, settings)

    def committed(self, _term, batch):
        """See `World.committed`."""
        self.journals.committed(batch)

    def unlucky(self, probability):
        """Whether something goes wrong now."""
        return self.timeline.now < FAULTY_FOR and self.rng.random() < probability

    async def pause(self, longest):
        """Sleeps for a random time."""
        await self.sleep(self.rng.randrange(longest))

    async def ask(self, build):
        """Asks until a leader answers; None if it refuses."""
        while True:
            process = await self.leading()
            try:
                return await process.driver.inbox.ask(build)
            except Refused as error:
                if error.refusal.reason not in RETRIED:
                    return None
            await self.pause(SECOND)

    async def run(self):
        """Simulates until every task has ended or an invariant is broken."""
        self.start(0)
        self.start(1)
        self.workers = self._make_workers()
        plan = {
            self._submit: 25,
            self._signal_any: 50,
            self._cancel: 12,
            self._repair: 30,
            self._fault: 12,
        }
        for action, count in plan.items():
            for _ in range(count):
                self.spawn(self._sometime(action))
        await self.sleep(FAULTY_FOR + 10 * SECOND)
        while self.journals.live and not self.known.violations:
            if self.timeline.now > HEALED_WITHIN:
                self.known.broken("every task ends", f"{list(self.journals.live)}")
            for task_id in self.journals.live:
                self.spawn(self._signal(task_id))
            await self.sleep(5 * SECOND)

    def _make_workers(self):
        return [Worker(self) for _ in range(3)]

    async def _sometime(self, action):
        at = self.rng.randrange(FAULTY_FOR)
        await self.sleep(in_burst(at) if self.has_prefetch else at)
        await action()

    def _spec(self):
        choice = self.rng.choice
        parents = self._submitted[-1:] if self.unlucky(0.2) else []
        times = ("delay", "start_in", "expires_in", "deadline_in")
        if self.has_prefetch:  # a fixed start or an expiry keeps what is behind it from going ahead
            times += ("deadline_in",) * 20
        return TaskSpec(
            "default",
            "work",
            b"%d" % self.rng.getrandbits(32),
            priority=choice((2, 3, 4)),
            tenant=choice("ab"),
            resources=choice(((), (("db", 1),))),
            timeout=choice((None, SECOND)),
            dependencies=tuple(Dependency(each, EdgeCondition.ON_COMPLETE) for each in parents),
            **{choice(times): 3 * SECOND},
        )

    async def _submit(self):
        spec = self._spec()
        admitted = await self.ask(lambda call: submit(call, spec))
        if admitted is not None:
            self._submitted += filter(None, admitted.ids)

    async def _signal_any(self):
        if self.journals.live:
            await self._signal(self.rng.choice(list(self.journals.live)))

    async def _signal(self, task_id):
        self._signals += 1
        name = str(self._signals)
        for _ in range(1 + self.unlucky(0.3)):  # the first answer was lost
            if await self.ask(
                lambda call: events.Signal(call, task_id, "go", name.encode(), "", name)
            ):
                self.journals.acknowledged(SIGNAL, task_id, "go", name.encode())
            await self.pause(5 * SECOND)

    def _open_to_operators(self, task_ids):
        return list(task_ids)

    async def _cancel(self):
        if live := self._open_to_operators(self.journals.live):
            target, force = self.rng.choice(live), self.unlucky(0.2)
            if force:
                self.journals.forced.add(target)
            await self.ask(partial(events.Cancel, target=target, force=force))
            if target in self._submitted:
                await self.ask(partial(events.Redrive, target=target))

    async def _repair(self):
        ends = self.journals.ends.items()
        failed = [i for i, end in ends if end != Status.SUCCEEDED and i not in self.journals.live]
        if failed := self._open_to_operators(failed):
            target = self.rng.choice(failed)
            names = [first or name for first, name in self.journals.entries[target]]
            entry = self.rng.choice(["", *names]) if self.unlucky(0.3) else None
            rewind = None if entry is None else Rewind(entry, keep_compensations=bool(entry))
            await self.ask(partial(events.Redrive, target=target, rewind=rewind))

    async def _fault(self):
        machine, worker = self.rng.randrange(2), self.rng.choice(self.workers)
        faults = {
            "crash": partial(self.crash, machine, SECOND),
            "freeze": partial(self.freeze, machine, 3 * SECOND),
            "takeover": self.lapse,
            "clock": partial(self.set_wall, machine, self.rng.choice((-20, 20)) * SECOND),
            "store": partial(setattr, self.store_faults, "failing", 40),
            "stream": worker.cut,
            "worker": worker.restart,
        }
        name = self.rng.choice(list(faults))
        self.count(name)
        faults[name]()
        await self.pause(5 * SECOND)
        self.store_faults.clear()


def simulate(seed: int, kind: type[JournalWorld] = JournalWorld) -> Outcome:
    """Simulates one seed."""
    begun, loop = time.process_time(), VirtualLoop()
    asyncio.set_event_loop(loop)
    logging.disable(logging.CRITICAL)
    patches = thresholds.for_world(seed)
    try:
        world = kind(loop, seed)
        loop.run_until_complete(world.run())
        errors = [Violation("nothing raises", repr(context)) for context in loop.errors]
        outcome = Outcome(
            seed,
            world.known.violations + errors,
            world.evidence,
            hours=world.timeline.now / SECOND / 3600,
            tasks=len(world.journals.ends),
            terms=world.terms,
            faults=world.faults,
            ends=Counter(status.name for status in world.journals.ends.values()),
            cpu_s=time.process_time() - begun,
        )
        loop.run_until_complete(world.close())
        return outcome
    finally:
        logging.disable(logging.NOTSET)
        patches.close()
        asyncio.set_event_loop(None)
        loop.close()
