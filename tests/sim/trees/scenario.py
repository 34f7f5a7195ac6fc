"""Worlds of trees: subtasks three deep in sequences and schedules, with operators and faults."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from cronoq_server.engine import events
from cronoq_server.engine.engine import Engine, Step
from cronoq_server.engine.model import (
    MILLISECOND,
    SECOND,
    BulkAction,
    Dependency,
    EdgeCondition,
    EngineSettings,
    MissPolicy,
    Now,
    Overlap,
    Rewind,
    ScheduleSpec,
    Status,
    Supersede,
    TaskFilter,
    TaskSpec,
)
from cronoq_server.engine.mutations import HoldRemoved, HoldSaved, RecoveredChunk, TaskDeleted
from cronoq_server.stores.base import Batch
from cronoq_server.testing.builders import submit
from tests.engine.invariants import check
from tests.sim.journals import scenario as journals
from tests.sim.journals.scenario import FAULTY_FOR
from tests.sim.prefetch import PrefetchOracle
from tests.sim.scenario import Outcome
from tests.sim.shared_disk import Term
from tests.sim.trees.forest import Node
from tests.sim.trees.history import History
from tests.sim.trees.oracle import ENDS, TreeOracle
from tests.sim.trees.programs import AWAITS_HUNG, CROSSING, DEBOUNCED, SHARED
from tests.sim.trees.worker import TTL, TreeWorker
from tests.sim.virtual_time import VirtualLoop
from tests.sim.world import SeededRandom, Taken

STALLED_AFTER = 90 * SECOND
"""Without faults, some task starts or ends within this time."""

CHECK_EVERY = 16
"""The engine's tables are checked at one step in so many, since that is most of a step's cost."""

FOLLOWER = "follower"
"""The kind of a dependant that shares its sequence with subtasks. A redrive could close a cycle."""

LEDGER = "ledger"
"""The sequence of roots with dependencies. It has no subtasks, which could close a cycle."""

CYCLES_EVERY = 4
"""One world in so many has cycles through dependencies. In the others, only a `FOLLOWER` can."""

TAIL_CANCELS_EVERY = 7
"""One world in so many often cancels a redriven task before its turn."""


class ObservedEngine(Engine):
    """The engine, with every step handed to the history."""

    def __init__(self, world: TreeWorld, settings: EngineSettings) -> None:
        super().__init__(settings, SeededRandom(world.rng))
        self._world = world
        self._epoch = settings.epoch
        self._prefetch = PrefetchOracle(world.known.broken, world.count)

    def restore(self, recovered: Iterable[RecoveredChunk], now: Now) -> Step:
        """See `Engine.restore`."""
        return self._observe((), now, partial(super().restore, recovered, now))

    def step(self, happened: Sequence[events.Event], now: Now) -> Step:
        """See `Engine.step`."""
        return self._observe(happened, now, partial(super().step, happened, now))

    def _observe(
        self, happened: Sequence[events.Event], now: Now, take: Callable[[], Step]
    ) -> Step:
        world = self._world
        world.note_step()
        try:
            taken = Taken(self._epoch, now, tuple(happened), take())
            world.tail.append(taken)
            self._prefetch.stepped(self._state, happened, taken.step, now)
            world.history.stepped(world.timeline.now, taken)
            if taken.step.number % CHECK_EVERY == 1:
                check(self)
        except Exception:
            world.known.broken("the engine's tables are consistent", traceback.format_exc())
            raise
        return taken.step


class TreeWorld(journals.JournalWorld):
    """Operators prefer tasks with live subtasks, and often act again right after a cancel."""

    def __init__(self, loop: VirtualLoop, seed: int) -> None:
        super().__init__(loop, seed)
        pools = tuple(replace(pool, max_pending=1000) for pool in self.settings.pools)
        self.settings = replace(self.settings, pools=pools, max_waits=1000)
        self.history = History()
        self.trees = TreeOracle(self.known.broken, TTL)
        self._forest = self.trees.forest
        self._holds: dict[int, None] = {}
        self._progress_at = 0
        self._mark = self.rng.choice((b"", CROSSING))
        self.trees.has_cycles = seed % CYCLES_EVERY == 1
        self._cancels_at_tail = seed % TAIL_CANCELS_EVERY == 0

    def make_engine(self, settings: EngineSettings) -> Engine:
        """See `World.make_engine`."""
        return ObservedEngine(self, settings)

    def committed(self, term: Term, batch: Batch) -> None:
        """See `World.committed`."""
        self.trees.is_wall_steady = "clock" not in self.faults
        for step in self.history.committed(term.epoch, batch):
            self.trees.follow(step)
        super().committed(term, batch)
        for row in batch.others:
            if isinstance(row, HoldSaved):
                self._holds[row.hold.task_id] = None
            elif isinstance(row, HoldRemoved | TaskDeleted):
                self._holds.pop(row.task_id, None)
        if any(change.status != Status.READY for change in batch.changed.values()):
            self._progress_at = self.timeline.now

    async def run(self) -> None:
        """Simulates until every tree has ended or an invariant is broken."""
        self.start(0)
        self.start(1)
        self.workers = [
            TreeWorker(self),
            TreeWorker(self, is_outdated=True),
            TreeWorker(self, 7, is_outdated=True),
        ]
        plan = {
            self._submit: 12,
            self._submit_ledger: 2,
            self._signal_any: 6,
            self._cancel: 9,
            self._repair: 10,
            self._repair_subtask: 14,
            self._lift_hold: 6,
            self._bulk_redrive: 1,
            self._fault: 5,
            self._drain: 2,
            self._hang: 1,
            self._submit_cycle: 3 * self.trees.has_cycles,
            self._cancel_at_tail: 8 * self._cancels_at_tail,
        }
        actions = [self._sometime(action) for action, count in plan.items() for _ in range(count)]
        running = [self.spawn(each) for each in (*actions, self._schedule(), self._bulk_cancels())]
        while self.timeline.now < FAULTY_FOR + 6 * SECOND and not self.known.violations:
            await self.sleep(3 * SECOND)
        self._progress_at = self.timeline.now
        while (
            self._forest.live or not all(t.done() for t in running)
        ) and not self.known.violations:
            if self.timeline.now > self._progress_at + STALLED_AFTER:
                await self._report_stall()
            await self._finish_deploy()
            for holder in list(self._holds):
                await self._release(self._forest.nodes[holder])
            await self.sleep(3 * SECOND)

    async def _finish_deploy(self) -> None:
        """Tasks with a recorded change need a slot with the newer code, so one must be left."""
        newer, older, _ = self.workers
        if newer.is_blocked and older.is_outdated:
            await older.drain()

    async def _report_stall(self) -> None:
        lines = []
        for node in list(self._forest.live.values()):
            view = await self.ask(partial(events.Get, target=node.id))
            where = f"in {node.spec.sequence!r} below {node.starters}"
            lines.append(f"{node} {where}: {view and view.waiting_for}")
        self.known.broken(ENDS, "\n".join(lines))

    async def meet_rival(self, task_id: int) -> None:
        """Delays a subtask's success until the step in which another wait of its `first` ends."""
        starter = self._forest.nodes[task_id].starter
        journal = starter.state.journal if starter and starter.is_live else None
        if not (journal and journal.first and self.leader and self.unlucky(0.5)):
            return
        machine, limits = self.leader.machine, [w.limit_at for w in journal.waits if w.limit_at]
        if any(wait.signal for wait in journal.waits):
            self.spawn(self._signal(starter.id))
            await asyncio.sleep(0)
        elif limits and 0 < (left := min(limits) - machine.offset - self.timeline.now) < 3 * SECOND:
            await self.sleep(max(0, left - MILLISECOND))
            self.freeze(self.machines.index(machine), 3 * MILLISECOND)
            await self.sleep(2 * MILLISECOND)

    # --- callers ---------------------------------------------------------------------------------

    def _root(self, sequence: str = "", **options: Any) -> TaskSpec:
        payload = b"%s:%d%s" % (sequence.encode(), self.rng.getrandbits(32), self._mark)
        tags = (("customer", self.rng.choice("xxy")),)
        return TaskSpec("default", "work", payload, tags=tags, sequence=sequence, **options)

    def _after(
        self, parent: int, conditions: Sequence[EdgeCondition] = tuple(EdgeCondition)
    ) -> Any:
        return (Dependency(parent, self.rng.choice((*conditions, EdgeCondition.ON_COMPLETE))),)

    async def _admit(self, *specs: TaskSpec) -> list[int]:
        admitted = await self.ask(lambda call: submit(call, *specs))
        return [] if admitted is None else [each for each in admitted.ids if each]

    async def _submit(self) -> None:
        choice, sequence = self.rng.choice, self.rng.choice(("", *SHARED, *SHARED[:1] * 2))
        options: dict[str, Any] = {"timeout": choice((None, None, 800 * MILLISECOND))}
        if sequence:
            options |= {
                "supersede": choice((0, 0, *Supersede)),
                "hold_on_failure": self.unlucky(0.3),
            }
        specs = [self._root(sequence, **options)]
        if self.unlucky(0.2):
            specs.append(
                replace(DEBOUNCED, pool="default", priority=3, supersede=choice(list(Supersede)))
            )
        for parent in (await self._admit(*specs))[: self.unlucky(0.4)]:
            await self._admit(replace(self._root(dependencies=self._after(parent)), kind="leaf"))

    async def _submit_ledger(self) -> None:
        """Entries that hold their sequence; some are skipped, expire or miss their start."""
        parents = [
            node.id
            for node in self._forest.live.values()
            if not (node.starter or node.spec.dependencies)
        ]
        ways: list[dict[str, Any]] = [{}, {}, {"expires_in": SECOND}]
        ways += [{"start_in": 0, "on_miss": self.rng.choice((MissPolicy.SKIP, MissPolicy.FAIL))}]
        ways += [{"dependencies": self._after(parent)} for parent in parents[-2:]]
        entries = [
            self._root(LEDGER, hold_on_failure=True, **self.rng.choice(ways)) for _ in range(4)
        ]
        await self._admit(
            *(replace(each, kind=self.rng.choice(("leaf", "leaf", "work"))) for each in entries)
        )

    async def _submit_cycle(self) -> None:
        """A member depends, through another task, on a root whose subtasks may join behind it."""
        root = self._root(self.rng.choice(("", *SHARED)), delay=SECOND)
        admitted = await self._admit(replace(root, payload=root.payload + CROSSING))
        for sequence in ("", self.rng.choice(SHARED)):
            if admitted:
                after = self._after(admitted[0], ())
                leaf = TaskSpec("default", "leaf", sequence=sequence, dependencies=after)
                admitted = await self._admit(leaf)

    async def _schedule(self) -> None:
        overlap = self.rng.choice((Overlap.SKIP, Overlap.QUEUE))
        template = self._root(self.rng.choice(("", "", SHARED[1])))
        spec = ScheduleSpec("often", "", template, overlap=overlap, every=3 * SECOND)
        await self.pause(FAULTY_FOR - 15 * SECOND)
        await self.ask(lambda call: events.PutSchedule(call, spec, None))
        for _ in range(2):
            await self.sleep(3500 * MILLISECOND)
            await self.pause(2 * SECOND)
            if node := self._any(lambda n: n.is_live and n.schedule and n.has_started):
                await self.ask(partial(events.Cancel, target=node.id))
        await self.sleep(2 * SECOND)
        await self.ask(partial(events.RemoveSchedule, name="often"))

    async def _hang(self) -> None:
        """A handler hangs for ever. Its followers go on after a lease TTL, or a forced cancel."""
        sequence = self.rng.choice(("", "stuck"))
        # Without a key, a submit whose answer is lost would leave a root that nobody cancels.
        (root,) = await self._admit(TaskSpec("default", AWAITS_HUNG, key="hung", sequence=sequence))
        dependant = TaskSpec("default", "leaf", dependencies=self._after(root, ()))
        await self._admit(dependant, TaskSpec("default", "leaf", sequence=sequence))
        await self.sleep(2 * SECOND)
        # Only the first attempt hangs, and nobody would cancel one that a redrive has started.
        node = self._forest.nodes[root]
        while node.is_live and not any(each.attempt for each in node.subtasks):
            await self.sleep(SECOND)
        await self.ask(partial(events.Cancel, target=root))
        await self.pause(2 * TTL)
        await self.ask(
            partial(events.Cancel, force=True, target=root)
            if sequence
            else partial(events.Redrive, target=root)
        )

    # --- operators -------------------------------------------------------------------------------

    def _any(self, wanted: Callable[[Node], Any], among_last: int = 1000) -> Node | None:
        """A task that operators may touch; the others follow a script."""
        found = [n for n in self._forest.nodes.values() if wanted(n) and self._is_open(n)]
        return self.rng.choice(found[-among_last:]) if found else None

    def _is_open(self, node: Node) -> bool:
        *_, root = node.path_below(None)
        return not node.is_deleted and root.spec.kind not in (AWAITS_HUNG, FOLLOWER)

    async def _cancel_by_id(self, node: Node, *, force: bool) -> None:
        if force:
            self.journals.forced.add(node.id)
        await self.ask(partial(events.Cancel, target=node.id, force=force))

    async def _redrive(self, node: Node) -> None:
        names = [first or name for first, name in self.journals.entries[node.id]]
        entry = self.rng.choice(["", *names]) if self.unlucky(0.3) else None
        rewind = None if entry is None else Rewind(entry, keep_compensations=bool(entry))
        await self.ask(partial(events.Redrive, target=node.id, rewind=rewind))

    async def _cancel(self) -> None:
        node = self._any(lambda n: n.is_live and any(each.is_live for each in n.subtasks))
        node = node or self._any(lambda n: n.is_live and n.has_started)
        if node is None:
            return
        await self._cancel_by_id(node, force=self.unlucky(0.1))
        await self.pause(SECOND)
        sequel = self.rng.choice(
            ("", "follow", "redrive", "redrive", "force", "delete", "failover")
        )
        if sequel == "redrive":
            await self._redrive(node)
        elif sequel == "follow" and not node.is_live:
            sequence, after = self.rng.choice(("", *SHARED)), self._after(node.id, ())
            await self._admit(TaskSpec("default", FOLLOWER, sequence=sequence, dependencies=after))
        elif sequel == "force":
            await self._cancel_by_id(node, force=True)
        elif sequel == "delete":
            await self.ask(partial(events.Delete, target=node.id))
        if sequel in ("delete", "failover") and self.leader and self.unlucky(0.6):
            self.count("takeover")
            self.lapse()

    async def _cancel_at_tail(self) -> None:
        """A forced cancel leaves compensations, which a redrive takes behind other members."""

        def can_compensate(node: Node) -> bool:
            states = (each.state for each in (node, *node.below()) if each.is_live)
            return any(one and one.journal and one.journal.compensations for one in states)

        if node := self._any(lambda n: n.is_live and n.sequence and can_compensate(n)):
            top = self.rng.choice([n for n in node.path_below(None) if n.is_live])
            tree = [each for each in (top, *top.below()) if each.is_live]
            await self._cancel_by_id(top, force=True)
            names = {each.spec.sequence for each in tree} & {*SHARED, node.spec.sequence}
            await self._admit(*map(self._root, sorted(names)))
            await self.pause(SECOND)
            await self.ask(partial(events.Redrive, target=top.id))
            await self._cancel_by_id(self.rng.choice((top, self.rng.choice(tree))), force=False)
            if self.leader and self.unlucky(0.2):
                await self.pause(2 * SECOND)
                self.count("takeover")
                self.lapse()

    async def _repair(self) -> None:
        if node := self._any(
            lambda n: not (n.is_live or n.starter) and n.status != Status.SUCCEEDED
        ):
            await self._redrive(node)

    async def _repair_subtask(self) -> None:
        """Waits a while for a failure that a live starter has just got, and else takes any."""

        def has_failed(node: Node) -> bool:
            return bool(node.starter) and not node.is_live and node.status != Status.SUCCEEDED

        for _ in range(self.rng.choice((0, 20))):
            if node := self._any(
                lambda n: has_failed(n) and n.starter.is_live and not n.entry.first
            ):
                break
            await self.sleep(300 * MILLISECOND)
        else:
            node = self._any(has_failed, among_last=8)
        if node is not None:
            await self._redrive(node)

    async def _release(self, node: Node) -> None:
        pool, tenant, name = node.sequence
        await self.ask(partial(events.ReleaseSequence, pool=pool, tenant=tenant, sequence=name))

    async def _lift_hold(self) -> None:
        if node := self._any(lambda n: n.id in self._holds):
            delete = lambda n: self.ask(partial(events.Delete, target=n.id))  # noqa: E731
            await self.rng.choice((self._redrive, self._redrive, self._release, delete))(node)

    async def _bulk(self, action: BulkAction, wanted: TaskFilter, *, force: bool = False) -> None:
        """Sends small pages, and sometimes leaves before the last."""
        page = partial(events.Bulk, filter=wanted, action=action, force=force)
        after, limit = 0, self.rng.choice((1, 2, 100))
        while result := await self.ask(partial(page, limit=limit, after=after)):
            if not (after := result.next_after) or self.unlucky(0.03):
                return
            await self.pause(500 * MILLISECOND)

    async def _bulk_redrive(self) -> None:
        await self._bulk(BulkAction.RETRY, TaskFilter(tags=(("customer", "y"),)))

    async def _bulk_cancels(self) -> None:
        """Cancels by a filter, which may select a backlog that waits only for its first task."""
        await self.pause(FAULTY_FOR)
        entry = TaskSpec("default", "leaf", tags=(("customer", "x"),), sequence="backlog")
        head, _ = await self._admit(replace(entry, delay=10 * SECOND), entry)
        await self._admit(replace(entry, sequence="", dependencies=self._after(head, ())))
        filters = [TaskFilter(tags=(("customer", "x"),)), TaskFilter(kinds=("work", "leaf"))]
        filters += [TaskFilter(sequence=name) for name in (SHARED[0], LEDGER, "backlog")]
        await self._bulk(BulkAction.CANCEL, self.rng.choice(filters))

    async def _drain(self) -> None:
        self.count("drain")
        await self.rng.choice(self.workers).drain()


def simulate(seed: int) -> Outcome:
    """Simulates one seed."""
    return journals.simulate(seed, TreeWorld)
