"""Runs one seed: a fault phase, a healing phase, and the final checks.

Callers, operators and faults go on for the length that the seed drew. Then the world heals: every
limit is lifted, workers come that serve everything, nothing fails any more. After that every task
must end, every caller must have its answer, and nothing may be left in any account.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from msgspec.structs import replace

from cronoq_server.engine import events
from cronoq_server.engine.model import (
    MILLISECOND,
    SECOND,
    BulkAction,
    Dependency,
    Duration,
    Status,
    TaskFilter,
    TaskRef,
    TaskSpec,
)
from cronoq_server.engine.schedules.cron import Calendar, Fold, Gap, parse
from cronoq_server.runtime.driver import DriverSettings
from tests import thresholds
from tests.sim.callers import Callers, Watcher
from tests.sim.kinds import NEW, OLD
from tests.sim.oracle import Violation
from tests.sim.prefetch import ONE_PAGE, in_burst
from tests.sim.virtual_time import Stalled, VirtualLoop
from tests.sim.worker import Behaviour, Worker
from tests.sim.workload import KINDS, LABELS, Draw
from tests.sim.world import Taken, World

HEALING_MAX: Duration = 3 * 3600 * SECOND
"""Longest time that a healed world may take to come to rest."""

FAULTS_MIN = 5

TASKS_MIN = 300

COLLECT_EVERY = 10
"""What is left of worlds is cleared away after so many."""

LONG_JUMPS = (2 * 3600 * SECOND, -2 * 3600 * SECOND, 26 * 3600 * SECOND)
BOTH = 2

SHORT_JUMPS = (5 * SECOND, 90 * SECOND, 1500 * SECOND, -3 * SECOND, -60 * SECOND, -600 * SECOND)


@dataclass(slots=True)
class Outcome:
    """What became of a seed.

    Attributes:
        seed: Which one.
        violations: Invariants that were broken.
        tail: The last steps before the first of them.
        hours: How long its world lived, in hours of its own.
        tasks: How many tasks were inserted.
        terms: How many leaderships served.
        faults: What went wrong on purpose, by kind.
        ends: How tasks ended, by status.
        digest: Of all that was committed, for comparing two runs.
        cpu_s: CPU time that it took.
    """

    seed: int
    violations: list[Violation] = field(default_factory=list)
    tail: list[Taken] = field(default_factory=list)
    hours: float = 0.0
    tasks: int = 0
    terms: int = 0
    faults: dict[str, int] = field(default_factory=dict)
    ends: dict[str, int] = field(default_factory=dict)
    digest: str = ""
    cpu_s: float = 0.0


class Scenario:
    """One seed's world and everybody in it."""

    def __init__(self, loop: VirtualLoop, seed: int) -> None:
        self.draw = draw = Draw(seed)
        self.rng: random.Random = draw.rng
        self.world = World(
            loop,
            self.rng,
            draw.settings,
            DriverSettings(
                commit_timeout=6 * SECOND,
                retention=max(draw.settings.key_retention, 3600 * SECOND),
                step_tasks_max=self.rng.choice((7, 2000)),
                batch_mutations_max=self.rng.choice((30, 20_000)),
            ),
            draw.remembers,
        )
        self.callers = Callers(self.world)
        self.workers: list[Worker] = []
        self.watcher: Watcher | None = None
        self._names = 0
        self._over = False
        self._busy: dict[asyncio.Task[object], None] = {}

    # --- the whole -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Runs faults, healing and the final checks, or stops at the first violation."""
        whole = self.world.spawn(self._whole())
        broken = self.world.spawn(self.world.is_broken.wait())
        await asyncio.wait([whole, broken], return_when=asyncio.FIRST_COMPLETED)
        whole.cancel()
        broken.cancel()

    async def _whole(self) -> None:
        world, draw = self.world, self.draw
        world.start(0)
        world.timeline.after(SECOND, lambda: world.start(1))
        self._add_workers()
        if draw.has["watch"]:
            self.watcher = Watcher(self.callers, self.rng.random() < 0.5)
        self._plan_submits()
        self._plan_reads()
        self._plan_operators()
        self._plan_faults()
        await self._until(draw.length)
        await self._top_up_faults()
        await self._heal()
        await self._top_up_tasks()
        if draw.has["declarations"]:
            await self._restart_old_worker()
        await self._rest()
        self._check_end()

    async def _until(self, instant: Duration) -> None:
        """Lets the world go on, unless it is broken."""
        while self.world.timeline.now < instant and not self.world.known.violations:
            await self.world.sleep(min(2 * SECOND, instant - self.world.timeline.now))

    def _later(
        self, work: Callable[[], Coroutine[Any, Any, object]], holds_up: bool = False
    ) -> None:
        """Does something at some instant during the fault phase.

        Args:
            work: What is done.
            holds_up: Whether the healing waits for it, since it would undo it.
        """
        at = int(self.draw.length * self.rng.random())
        if self.draw.has["prefetch"]:
            at = in_burst(at)
        self.world.timeline.at(at, lambda: self._begin(work, holds_up))

    def _begin(self, work: Callable[[], Coroutine[Any, Any, object]], holds_up: bool) -> None:
        if self._over:
            return
        task = self.world.spawn(work())
        if holds_up:
            self._busy[task] = None
            task.add_done_callback(lambda _: self._busy.pop(task, None))

    # --- workers ---------------------------------------------------------------------------------

    def _add_workers(self) -> None:
        for pool in self.draw.settings.pools:
            for _ in range(self.rng.randrange(1, 4)):
                at = int(self.rng.random() * 20 * SECOND)
                self.world.timeline.at(at, partial(self._add_worker, pool.name))

    def _add_worker(self, pool: str) -> None:
        rng, draw = self.rng, self.draw
        if self._over:
            return
        self._names += 1
        labels = tuple(sorted(pair for pair in LABELS if rng.random() < 0.6))
        kinds: tuple[str, ...] = ()
        if draw.has["kinds"] and rng.random() < 0.5 and pool != "fair":
            kinds = tuple(kind for kind in KINDS if rng.random() < 0.7)
        old = draw.has["old workers"] and rng.random() < 0.4
        slots, prefetch = rng.choice((1, 2, 4, 8)), 0
        if draw.has["prefetch"] and not old and rng.random() < 0.85:
            slots, prefetch = rng.choice((1, 1, 2, 4)), rng.choice((1, 3, 50))
        self.workers.append(
            Worker(
                self.world,
                f"{pool}-{self._names}",
                pool,
                slots,
                tuple(sorted(dict(labels).items())),
                kinds,
                3 if old else 8 if prefetch else 4,
                draw.behaviour,
                (rng.choice((OLD, NEW)),) if draw.has["declarations"] else (),
                prefetch,
            )
        )

    def _some_worker(self) -> Worker | None:
        alive = [worker for worker in self.workers if not worker.is_dead]
        return self.rng.choice(alive) if alive else None

    # --- callers ---------------------------------------------------------------------------------

    def _plan_submits(self) -> None:
        planned = 0
        while planned < self.draw.tasks:
            specs, mode = self.draw.batch()
            planned += len(specs)
            patience = int(self.rng.random() * 20 * SECOND)
            wait = self.rng.random() < 0.2
            leaves = int(self.rng.random() * 4 * SECOND) if self.rng.random() < 0.1 else None
            self._later(partial(self._submit, specs, mode, patience, wait, leaves))

    async def _submit(
        self,
        specs: list[TaskSpec],
        mode: events.SubmitMode,
        patience: Duration,
        wait: bool,
        leaves: Duration | None,
    ) -> None:
        specs = [self._with_ids(spec) for spec in specs]
        work = self.world.spawn(self.callers.submit(specs, mode, patience, wait and not leaves))
        if leaves is not None:
            # The caller goes away, whether it has its answer or not.
            await self.world.sleep(leaves)
            work.cancel()

    def _with_ids(self, spec: TaskSpec) -> TaskSpec:
        """Fills in ids of parents: places among the acknowledged ids, from the end."""
        known = self.callers.acknowledged
        edges: dict[TaskRef, Dependency] = {}
        for edge in spec.dependencies:
            target = edge.target
            if isinstance(target, int):
                if not known:
                    continue
                target = known[max(0, len(known) + target)]
            edges[target] = Dependency(target, edge.condition)
        if not spec.dependencies:
            return spec
        return replace(spec, dependencies=tuple(edges.values()))

    def _target(self) -> TaskRef:
        known = self.callers.acknowledged
        if not known or self.rng.random() < 0.25:
            return self.draw.old_key()
        return known[-1 - int(self.rng.random() ** 2 * len(known))]

    def _plan_reads(self) -> None:
        rng, callers = self.rng, self.callers
        for _ in range(rng.randrange(8, 20)):
            detail = rng.random() < 0.4
            self._later(partial(self._get, detail))
        for _ in range(rng.randrange(2, 6)):
            wanted = TaskFilter(
                pools=rng.choice(((), ("main",))),
                statuses=rng.choice(((), (1, 2, 3, 4, 5), (6, 7, 8))),
            )
            order = rng.random() < 0.5
            self._later(partial(callers.list_all, wanted, order))
        for _ in range(rng.randrange(3, 8)):
            patience = rng.choice((None, int(rng.random() * 20 * SECOND)))
            self._later(partial(self._wait, patience))
        self._later(callers.snapshot)

    async def _get(self, detail: bool) -> None:
        await self.callers.get(self._target(), detail)

    async def _wait(self, patience: Duration | None) -> None:
        targets = tuple(dict.fromkeys((self._target(), self._target())))
        await self.callers.wait(targets, patience)

    # --- operators -------------------------------------------------------------------------------

    def _plan_operators(self) -> None:
        rng, has, callers = self.rng, self.draw.has, self.callers
        for _ in range(rng.randrange(2, 14)):
            self._later(lambda: callers.cancel(self._target()))
        if has["redrives"]:
            for _ in range(rng.randrange(4, 16)):
                self._later(self._redrive)
        if has["deletes"]:
            for _ in range(4):
                self._later(lambda: callers.delete(self._target()))
        if has["bulk"]:
            for _ in range(rng.randrange(1, 4)):
                self._later(self._bulk)
            for _ in range(4 * has["prefetch"]):
                self._later(self._cancel_ready)
        if has["schedules"]:
            self._plan_schedules()
        if has["operators"]:
            self._plan_capacity()
        if has["declarations"]:
            for _ in range(6):
                self._later(self._pause_kind, holds_up=True)

    async def _cancel_ready(self) -> None:
        self.world.known.bulk = True
        wanted = TaskFilter(statuses=(Status.READY,))
        await self.callers.operate(
            lambda call: events.Bulk(call, wanted, BulkAction.CANCEL, ONE_PAGE)
        )

    async def _redrive(self) -> None:
        """Sometimes two people redrive the same task."""
        target = self._target()
        if self.rng.random() < 0.4:
            self.world.spawn(self.callers.redrive(target))
            await self.world.sleep(int(2 * SECOND * self.rng.random()))
        await self.callers.redrive(target)

    async def _bulk(self) -> None:
        rng = self.rng
        wanted = TaskFilter(
            pools=(rng.choice(self.draw.settings.pools).name,),
            kinds=rng.choice(((), ("default",))),
        )
        await self.callers.bulk(wanted, rng.choice((BulkAction.CANCEL, BulkAction.RETRY)))

    def _plan_schedules(self) -> None:
        rng = self.rng
        for number in range(rng.randrange(1, 5)):
            for _ in range(rng.choice((1, 1, 2))):
                spec = self.draw.schedule(number)
                self._later(partial(self._put, spec), holds_up=True)
            for _ in range(rng.randrange(0, 4)):
                self._later(partial(self._touch_schedule, spec.name), holds_up=True)
            for _ in range(rng.choice((0, 2, 6))):
                self._later(partial(self._edit_schedule, spec.name), holds_up=True)

    async def _edit_schedule(self, name: str) -> None:
        wall = (await self.callers._reach()).clock.now().wall
        stored = self.world.known.history.schedules.get(name)
        if stored is not None:
            await self._put(self.draw.edited(stored.spec, wall))

    async def _put(self, spec: Any) -> None:
        calendar = (
            parse(spec.cron, spec.zone, Gap(spec.gap), Fold(spec.fold)) if spec.cron else None
        )
        assert calendar is None or isinstance(calendar, Calendar), calendar
        await self.callers.operate(lambda call: events.PutSchedule(call, spec, calendar))

    async def _touch_schedule(self, name: str) -> None:
        rng, callers = self.rng, self.callers
        what = rng.randrange(6)
        if what == 0:
            await callers.operate(lambda call: events.PauseSchedule(call, name, True))
            await self.world.sleep(int(20 * SECOND * rng.random()))
            await callers.operate(lambda call: events.PauseSchedule(call, name, False))
        elif what == 1:
            await callers.operate(lambda call: events.RemoveSchedule(call, name))
        elif what in (2, 3):
            await callers.operate(lambda call: events.TriggerSchedule(call, name), 1)
        elif what == 4:
            process = await self.callers._reach()
            wall = process.clock.now().wall
            start, end = wall - 600 * SECOND, wall - int(rng.random() * 300 * SECOND)
            dry = rng.random() < 0.3
            await callers.operate(
                lambda call: events.BackfillSchedule(call, name, start, end, dry), 1
            )
        else:
            await callers.operate(lambda call: events.ListSchedules(call))

    def _plan_capacity(self) -> None:
        rng = self.rng
        for _ in range(rng.randrange(1, 4)):
            self._later(self._pause_pool, holds_up=True)
        if self.draw.has["resources"]:
            for _ in range(rng.randrange(2, 6)):
                self._later(self._resize, holds_up=True)

    async def _pause_pool(self) -> None:
        pool = self.rng.choice(self.draw.settings.pools).name
        await self.callers.operate(lambda call: events.SetPoolPaused(call, pool, True))
        await self.world.sleep(int(15 * SECOND * self.rng.random()))
        await self.callers.operate(lambda call: events.SetPoolPaused(call, pool, False))

    async def _pause_kind(self) -> None:
        pool, kind = self.rng.choice(self.draw.settings.pools).name, self.rng.choice(KINDS)
        pause = partial(events.SetKindPaused, pool=pool, name=kind)
        await self.callers.operate(partial(pause, paused=True))
        await self.world.sleep(int(40 * SECOND * self.rng.random()))
        await self.callers.operate(partial(pause, paused=False), 99)

    async def _resize(self) -> None:
        rng = self.rng
        name = rng.choice(("db", "disk", "customer", "api"))
        if name == "api":
            rate, burst = rng.randrange(1, 8) * SECOND, rng.choice((1, 2, 6))
            await self.callers.operate(
                lambda call: events.ResizeResource(call, name, rate=rate, burst=burst)
            )
        else:
            permits = rng.choice((0, 1, 2, 5))
            await self.callers.operate(
                lambda call: events.ResizeResource(call, name, permits=permits)
            )
        await self.callers.operate(lambda call: events.ListResources(call))

    # --- faults ----------------------------------------------------------------------------------

    def _plan_faults(self) -> None:
        rng = self.rng
        kinds: list[Callable[[], Coroutine[Any, Any, object]]] = [
            self._crash_leader,
            self._crash_leader,
            self._crash_any,
            self._believe_gone,
            self._freeze_leader,
            self._stop_leader,
            self._flaky_store,
            self._outage,
            self._kill_worker,
            self._blip,
            self._blip,
            self._freeze_worker,
            self._worker_leaves,
            self._deploy_worker,
            self._deploy_worker,
            self._other_slots,
        ]
        if self.draw.has["jumps"]:
            kinds += [self._jump, self._jump, self._leader_was_ahead]
        for _ in range(rng.randrange(FAULTS_MIN + 2, 16)):
            self._later(rng.choice(kinds), holds_up=True)
        self.world.lossy = rng.choice((0, 0, 20, 60))

    def _leader_index(self) -> int:
        leader = self.world.leader
        if leader is None:
            return self.rng.randrange(2)
        return self.world.machines.index(leader.machine)

    async def _crash_leader(self) -> None:
        self.world.count("leader crashed")
        self.world.crash(self._leader_index(), int(5 * SECOND * self.rng.random()))

    async def _crash_any(self) -> None:
        self.world.count("process crashed")
        self.world.crash(self.rng.randrange(2), int(20 * SECOND * self.rng.random()))

    async def _believe_gone(self) -> None:
        self.world.count("leader believed gone")
        self.world.lapse()

    async def _freeze_leader(self) -> None:
        self.world.count("leader frozen")
        index = self._leader_index()
        self.world.freeze(index, int(12 * SECOND * self.rng.random()))
        if self.rng.random() < 0.7:
            await self.world.sleep(int(3 * SECOND * self.rng.random()))
            self.world.lapse()

    async def _stop_leader(self) -> None:
        """A clean stop: running attempts may report, then another one leads."""
        leader = self.world.leader
        if leader is None or leader.driver is None:
            await self._crash_leader()
            return
        self.world.count("leader stopped")
        await self.world.stop(leader, int(5 * SECOND * self.rng.random()))

    async def _flaky_store(self) -> None:
        store_faults = self.world.store_faults
        self.world.count("store storm")
        store_faults.failing = self.rng.choice((10, 30, 60))
        store_faults.slowest = self.rng.choice((5 * MILLISECOND, 400 * MILLISECOND, 3 * SECOND))
        await self.world.sleep(int(15 * SECOND * self.rng.random()))
        store_faults.clear()

    async def _outage(self) -> None:
        store_faults = self.world.store_faults
        self.world.count("store outage")
        store_faults.down = True
        await self.world.sleep(int(14 * SECOND * self.rng.random()))
        store_faults.clear()

    async def _kill_worker(self) -> None:
        worker = self._some_worker()
        if worker is not None:
            self.world.count("worker died")
            worker.die()
            await self.world.sleep(int(8 * SECOND * self.rng.random()))
            self._add_worker(worker.pool)

    async def _worker_leaves(self) -> None:
        worker = self._some_worker()
        if worker is not None:
            self.world.count("worker left")
            worker.leave()
            self._add_worker(worker.pool)

    async def _deploy_worker(self) -> None:
        worker = self._some_worker()
        if worker is not None:
            worker.stop_soon()
            self._add_worker(worker.pool)

    async def _leader_was_ahead(self) -> None:
        """A leader works for a while with its clock hours ahead; the next has the right time."""
        self.world.count("leader's clock ahead")
        index = self._leader_index()
        self.world.set_wall(index, LONG_JUMPS[0])
        await self.world.sleep(int(5 * SECOND * self.rng.random()))
        self.world.crash(index, SECOND)
        self.world.set_wall(index, -LONG_JUMPS[0])

    async def _blip(self) -> None:
        worker = self._some_worker()
        if worker is not None:
            self.world.count("stream blip")
            worker.break_stream(False)

    async def _freeze_worker(self) -> None:
        worker = self._some_worker()
        if worker is not None:
            self.world.count("worker frozen")
            worker.freeze(int(25 * SECOND * self.rng.random()))

    async def _other_slots(self) -> None:
        worker = self._some_worker()
        if worker is not None:
            self.world.count("slots changed")
            worker.set_slots(self.rng.choice((0, 1, 3)))
            await self.world.sleep(int(10 * SECOND * self.rng.random()))
            worker.set_slots(self.rng.choice((1, 2, 6)))

    async def _jump(self) -> None:
        self.world.count("clock jump")
        jump = self.rng.choice(LONG_JUMPS if self.rng.random() < 0.3 else SHORT_JUMPS)
        which = self.rng.randrange(3)
        if which == BOTH:
            self.world.set_walls(jump)
        else:
            self.world.set_wall(which, jump)

    async def _top_up_faults(self) -> None:
        """A seed whose faults found nobody to hit gets some more."""
        world = self.world
        while sum(world.faults.values()) < FAULTS_MIN and not world.known.violations:
            await self._crash_leader()
            await world.sleep(4 * SECOND)

    # --- healing ---------------------------------------------------------------------------------

    async def _heal(self) -> None:
        """From now on all is well, and everything that waits can go on."""
        world, callers = self.world, self.callers
        if world.known.violations:
            return
        self._over = True
        world.store_faults.clear()
        world.lossy = 0
        for index in range(2):
            if world.processes[index] is None:
                world.start(index)
        latest = max(machine.latest for machine in world.machines)
        for machine in world.machines:
            if machine.offset != latest:
                machine.set_wall(latest)
        for worker in self.workers:
            worker.leave()
        while self._busy and not world.known.violations:
            await world.sleep(SECOND)
        # Slots of those who left are free again before others ask for them.
        await world.sleep(SECOND)
        for name in list(world.known.history.schedules):
            await callers.operate(partial(_remove, name), 99)
        for pool in self.draw.settings.pools:
            await callers.operate(partial(_resume, pool.name), 99)
            self._add_spare_worker(pool.name, pool.max or 12)
        for rules in self.draw.settings.resources:
            await callers.operate(partial(_roomy, rules), 99)

    async def _top_up_tasks(self) -> None:
        """A seed that refused too many gets as many plain tasks more as it lacks."""
        rows = self.world.known.history.rows
        while len(rows) < TASKS_MIN and not self.world.known.violations:
            specs = [TaskSpec("main", "default") for _ in range(min(6, TASKS_MIN - len(rows)))]
            await self.callers.submit(specs, events.SubmitMode.BATCH, 60 * SECOND, False)

    def _add_spare_worker(self, pool: str, slots: int) -> None:
        calm = Behaviour(0, 0, 0, 0, 0)
        self._names += 1
        labels = tuple(sorted(LABELS))
        declared = (NEW,) if self.draw.has["declarations"] else ()
        name = f"{pool}-{self._names}"
        protocol = 8 if self.draw.has["prefetch"] else 4
        for _ in range(4):
            self.workers.append(
                Worker(self.world, name, pool, slots, labels, (), protocol, calm, declared)
            )

    async def _restart_old_worker(self) -> None:
        """A worker of the old release starts last, and then stops or dies."""
        pool = self.draw.settings.pools[0]
        calm = Behaviour(0, 0, 0, 0, 0)
        worker = Worker(self.world, "old", pool.name, 1, (), (), 4, calm, (OLD,))
        self.workers.append(worker)
        await self.world.sleep(5 * SECOND)
        self.rng.choice((worker.leave, worker.die))()
        await self.world.sleep(2 * pool.lease_ttl)

    async def _rest(self) -> None:
        """Waits until everything has ended, but not for ever."""
        world = self.world
        history, limit = world.known.history, world.timeline.now + HEALING_MAX
        while (history.live or self.callers.waiting) and not world.known.violations:
            if world.timeline.now > limit:
                break
            await world.sleep(2 * SECOND)
        # Watchers linger and retries of reports come to their end.
        await world.sleep(40 * SECOND)

    def _check_end(self) -> None:
        world = self.world
        if world.known.violations:
            return
        world.oracle.check_end(self.callers.waiting)
        world.oracle.kinds.check_end()
        leader = world.leader
        if not world.known.violations and leader is not None and leader.engine is not None:
            if self.watcher is not None:
                self.watcher.check_end()
            leader.engine.at_rest()


def _remove(name: str, call: int) -> events.RemoveSchedule:
    return events.RemoveSchedule(call, name)


def _resume(pool: str, call: int) -> events.SetPoolPaused:
    return events.SetPoolPaused(call, pool, False)


def _roomy(rules: Any, call: int) -> events.ResizeResource:
    if rules.kind == "semaphore":
        return events.ResizeResource(call, rules.name, permits=20)
    return events.ResizeResource(call, rules.name, rate=50 * SECOND, burst=20)


def simulate(seed: int, kind: type[Scenario] = Scenario) -> Outcome:
    """Simulates one seed."""
    begun = time.process_time()
    # Looking for garbage in the middle of a world costs more than its garbage.
    gc.disable()
    if seed % COLLECT_EVERY == 0:
        gc.collect()
    loop = VirtualLoop()
    asyncio.set_event_loop(loop)
    outcome = Outcome(seed)
    patches = thresholds.for_world(seed)
    try:
        game = kind(loop, seed)
        world = game.world
        try:
            loop.run_until_complete(game.run())
        except Stalled:
            world.known.broken("time goes on", "nothing is left that could ever happen")
        outcome.violations = list(world.known.violations)
        outcome.tail = world.evidence
        outcome.hours = world.timeline.now / SECOND / 3600
        history = world.known.history
        outcome.tasks = len(history.rows)
        outcome.terms = world.terms
        outcome.faults = world.faults
        outcome.digest = history.digest()
        for ends in history.ends.values():
            name = Status(ends[-1][1]).name
            outcome.ends[name] = outcome.ends.get(name, 0) + 1
        for context in loop.errors:
            outcome.violations.append(Violation("no unhandled exceptions", repr(context)))
        loop.run_until_complete(world.close())
    finally:
        patches.close()
        asyncio.set_event_loop(None)
        loop.close()
        gc.enable()
        outcome.cpu_s = time.process_time() - begun
    return outcome


def simulate_quietly(seed: int) -> Outcome:
    """Simulates one seed without a word in the log."""
    logging.disable(logging.CRITICAL)
    return simulate(seed)
