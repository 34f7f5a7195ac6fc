"""The offline `cancel` and `delete` repeat engine logic, so random states compare the two.

One copy of a state gets the command and then a leader; the other gets a leader and the bulk call.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from cronoq_server.engine import events
from cronoq_server.engine.filters import COMPENSATION_TAG, passes
from cronoq_server.engine.model import BulkAction, Status, TaskFilter
from cronoq_server.engine.mutations import StoredTask, TaskInserted
from cronoq_server.engine.steps.fold import fold
from cronoq_server.engine.trees.branches import serves_compensation
from cronoq_server.rescue import deleting
from cronoq_server.rescue.backlog import Backlog
from cronoq_server.rescue.cancelling import Cancelling
from cronoq_server.stores.base import Batch, Unavailable
from cronoq_server.stores.memory import MemoryStore
from cronoq_server.stores.memory_disk import MemoryDisk
from cronoq_server.stores.offline_term import leading
from tests.engine.harness import spec
from tests.engine.invariants import check
from tests.engine.journals import DAY
from tests.engine.tree_workload import KINDS, SCHEDULE, TAGS, TreeWorkload
from tests.engine.trees import TTL, Trees
from tests.seeds import seeds

ONE_PAGE = 1000
RARE_SEEDS = (241, 364, 621)
"""Force has to reach below a starter that was cancelled offline, compensates, or was deleted."""


class Disk(MemoryDisk):
    """Holds what a world has committed, and passes later commits on to a copy of that world."""

    def __init__(self, world: Trees) -> None:
        super().__init__()
        for taken in world.taken:
            batch = Batch(self.position + 1)
            batch.add(taken.step.mutations)
            super().write(batch)
        self.world = copy.copy(world)
        self.world.ledger = world.ledger.copy()

    def write(self, batch: Batch) -> None:
        """The ledger also checks the batch."""
        super().write(batch)
        self.world.ledger.commit([*batch.journal, *batch.changed.values(), *batch.others])


class NamingCancel(Cancelling):
    """Names the tasks that the output counts as left."""

    left: tuple[int, ...] = ()

    def _visit(self, task: StoredTask) -> None:
        before = self._backlog.left.total()
        super()._visit(task)
        if self._backlog.left.total() > before:
            self.left += (task.task_id,)


class Case:
    """A random state, a filter, and the sizes of chunks and commits."""

    def __init__(self, seed: int, patch: pytest.MonkeyPatch) -> None:
        rng = random.Random(seed)
        self.world = TreeWorkload(rng).run(rng.randint(6, 40))
        self.disk = Disk(self.world)
        self.left: tuple[int, ...] = ()
        written = (each for taken in self.world.taken for each in taken.step.mutations)
        self.specs = {row.task_id: row.spec for row in written if isinstance(row, TaskInserted)}
        keys = [each.key for each in self.specs.values() if each.key]
        filters = (
            TaskFilter(),
            TaskFilter(kinds=(rng.choice(KINDS),)),
            TaskFilter(kinds=(rng.choice(list(self.specs.values())).kind,)),
            TaskFilter(keys=tuple(rng.sample(keys, (len(keys) + 1) // 2))),
            TaskFilter(tenants=(rng.choice("xy"),)),
            TaskFilter(schedule=SCHEDULE),
            *(TaskFilter(tags=(tag,)) for tag in TAGS),
        )
        self.wanted, self.force = rng.choice(filters), rng.random() < 0.6
        self.stop_at = rng.choice((0, 0, 0, 1, 2, 3))
        patch.setattr("cronoq_server.rescue.backlog.BATCH_ROWS", rng.choice((1, 1, 6, 5000)))
        patch.setattr("cronoq_server.rescue.deleting._PAGE", rng.choice((1, 200)))
        patch.setattr("cronoq_server.stores.memory_disk.CHUNK", rng.choice((1, 3, 1000)))

    async def offline(self, action: BulkAction, *, stop_at: int = 0, dry_run=False) -> Backlog:
        """Runs a command, which loses its store once it has changed `stop_at` tasks."""

        def progress(done: int) -> None:
            if 0 < stop_at <= done:
                raise Unavailable("the connection was lost")

        store = MemoryStore(self.disk)
        async with leading(store, "test", "store", 0) as term:
            backlog = Backlog(store, term, dry_run=dry_run, progress=progress)
            cancel = NamingCancel(backlog, self.wanted, self.world.wall, {}, force=self.force)
            with suppress(Unavailable):
                if action == BulkAction.CANCEL:
                    await cancel.run()
                else:
                    await deleting.delete(backlog, self.wanted)
        self.left = cancel.left
        return backlog

    def online(self, world: Trees, action: BulkAction, **how: Any) -> Any:
        """Makes the bulk call; returns its answer."""
        return world.ask(events.Bulk(world.call(), self.wanted, action, ONE_PAGE, **how))

    def line(self, task: int) -> Iterator[int]:
        """A task and the starters above it, even deleted ones."""
        while task:
            yield task
            task = self.specs[task].starter

    def is_covered(self, task: int) -> bool:
        """Whether the filter matches a task or a starter above it."""
        return any(passes(self.specs[each], 0, self.wanted) for each in self.line(task))

    def has_tie(self, task: int) -> bool:
        """Whether several subtasks of its `first` are selected, of which any may end first."""
        change = self.world.ledger.changes.get(task)
        waits = change.journal.waits if change and change.journal and change.journal.first else ()
        return sum(self.is_covered(wait.subtask) for wait in waits) > 1

    def drain(self, world: Trees) -> dict[Any, Any]:
        """Runs all that is left, failing the kind `c`; returns ends, holds and the chain."""
        ledger, found = world.ledger, {}

        def name(task: int) -> str:
            spec = ledger.rows[task].spec  # a new compensation has another id in each copy
            return str(task) if task in self.specs else dict(spec.tags)[COMPENSATION_TAG]

        check(world.engine)
        for task in ledger.rows.keys() & self.specs.keys():
            if not self.is_covered(task):
                found["status at first", task] = world.status(task)
        world.advance(3 * TTL)  # the old worker does not come back
        world.jump_wall(DAY)
        world.work(slots=100)
        while True:
            if world.reads:
                world.read_journals()
            elif running := world.running():
                task = min(running, key=name)
                world.end(task, failure="broken" if ledger.rows[task].spec.kind == "c" else None)
            elif leases := world.out.get(world.worker):
                world.report(world.worker, *map(events.CancelledByWorker, leases))
            elif ledger.holds:
                found |= {("hold", name(task)): True for task in ledger.holds}
                hold = ledger.holds[min(ledger.holds, key=name)]
                sequence = hold.pool, hold.tenant, hold.sequence
                assert world.ask(events.ReleaseSequence(world.call(), *sequence)).changed
            else:
                break
        assert len(ledger.ends) == len(ledger.rows), "no task is stuck"
        assert world.is_clean()
        for task, end in ledger.changes.items():
            found["end", name(task)] = Status(end.status)
            # Within a cancelled tree, journals depend on which task was cancelled first.
            is_spared = task in self.specs and end.status != Status.CANCELLED
            if is_spared and not self.is_covered(task) and not self.has_tie(task):
                for entry in fold(ledger.journals.get(task, ())):
                    part = ledger.changes.get(entry.subtask)
                    is_lost = bool(part and part.journal and part.journal.lost)
                    found["entry", task, entry.name] = entry.state, entry.status, is_lost
        return found | {("chain",): ledger.schedules[SCHEDULE].chain_broken}


def differences(offline: dict[Any, Any], online: dict[Any, Any]) -> dict[Any, Any]:
    """Both values of each key on which two drained worlds disagree."""
    pairs = {key: (offline.get(key), online.get(key)) for key in offline | online}
    return {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}


def check_other_tasks(case: Case) -> None:
    """Other trees stay as they are. Beside and above a match, only waits may end."""
    before, now = case.world.ledger, case.disk.world.ledger
    above = {each for task in case.specs if case.is_covered(task) for each in case.line(task)}
    for task in before.rows:
        if above.isdisjoint(case.line(task)):
            assert now.stored(task) == before.stored(task)
            assert now.journals.get(task) == before.journals.get(task)
            assert now.trees.get(task) == before.trees.get(task)
        if not case.is_covered(task):
            assert now.ends.get(task) == before.ends.get(task)
            assert now.holds.get(task) == before.holds.get(task)
        change = before.changes.get(task)
        if change and change.journal and not (case.force and case.is_covered(task)):
            assert now.changes[task].journal.compensations == change.journal.compensations


def cancel_the_rest(case: Case, world: Trees) -> None:
    """Cancels the tasks that were left, except the subtasks that the leader has to cancel."""
    stored, calls = case.disk.world.ledger, []
    for task in case.left:
        starter, change = case.specs[task].starter, stored.changes.get(task)
        is_below_end = starter and (starter in stored.ends or starter not in stored.rows)
        if world.ended(task) or (is_below_end and not (change and change.put_back)):
            continue
        state = world.engine._state
        if case.force or not serves_compensation(state, state.tasks.live[task]):
            calls.append(events.Cancel(world.call(), task, force=case.force))
    world.step(*calls)


async def compare_cancels(case: Case) -> None:
    """The tasks that the command counts as left are cancelled once a server runs."""
    if case.stop_at:
        await case.offline(BulkAction.CANCEL, stop_at=case.stop_at)
    await case.offline(BulkAction.CANCEL)
    check_other_tasks(case)
    offline, online = case.disk.world.successor(), case.world.successor()
    case.online(online, BulkAction.CANCEL, force=case.force)
    cancel_the_rest(case, offline)
    if case.wanted.tags == TAGS[:1] and not case.force:  # force must still reach these trees
        for world in offline, online:
            case.online(world, BulkAction.CANCEL, force=True)
    found = differences(case.drain(offline), case.drain(online))
    for task in filter(case.is_covered, case.specs):
        # A server may skip a selected dependant before it gets to cancel it.
        if found.get(("end", str(task))) == (Status.CANCELLED, Status.SKIPPED):
            del found["end", str(task)]
    assert not found, found


async def compare_deletions(case: Case) -> None:
    """A dry run comes first, and gives the counts and the warning of a server."""
    online = case.world.successor()
    page = tuple(map(online.ledger.stored, sorted(online.ledger.ends)))
    answer = case.online(online, BulkAction.DELETE, found=page)
    dry = await case.offline(BulkAction.DELETE, dry_run=True)
    assert (dry.done.total(), dry.left[deleting.PARENTS]) == (answer.changed, answer.refused)
    assert len(dry.warnings) == len(answer.warnings)
    if case.stop_at:
        await case.offline(BulkAction.DELETE, stop_at=case.stop_at)
    await case.offline(BulkAction.DELETE)
    assert not differences(case.drain(case.disk.world.successor()), case.drain(online))


@pytest.mark.parametrize("seed", [*seeds(200, short=30), *RARE_SEEDS])
async def test_a_cancel_ends_as_on_a_server(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same tasks wait, end, compensate and hold their sequences."""
    await compare_cancels(Case(seed, monkeypatch))


@pytest.mark.parametrize("has_failed", [False, True])
async def test_only_force_ends_a_redriven_subtask_of_a_compensation(has_failed: bool) -> None:
    """EN-180: offline, on the leader, and on its successor."""
    world = Trees()
    world.task = world.add(spec())
    world.registers(world.task)
    world.give_up()
    undo = world.compensation()
    world.end(part := world.starts(undo), failure="down")
    if has_failed:
        world.end(undo, failure="down")
    assert world.redrive(task=part).changed
    below = world.starts(part, delay=DAY)

    store = MemoryStore(disk := Disk(world))
    async with leading(store, "test", "store", 0) as term:
        backlog = Backlog(store, term, dry_run=False, progress=lambda _: None)
        await Cancelling(backlog, TaskFilter(), world.wall, {}).run()
    assert not backlog.done.total()
    for leader in world, disk.world.successor():
        for force in False, True:
            leader.ask(events.Bulk(leader.call(), TaskFilter(), BulkAction.CANCEL, 9, force=force))
            assert [task in leader.ledger.ends for task in (part, below)] == [force, force]


@pytest.mark.parametrize("seed", seeds(100, short=10))
async def test_a_deletion_ends_as_on_a_server(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same tasks remain, and the same sequences go on."""
    await compare_deletions(Case(seed, monkeypatch))
