"""What the simulator's checkers accept and reject."""

from __future__ import annotations

import pytest

from cronoq_server.engine.events import Bulk, PauseSchedule
from cronoq_server.engine.filters import SCHEDULE_TAG
from cronoq_server.engine.model import SECOND, BulkAction, PoolSettings, ScheduleSpec, TaskFilter
from cronoq_server.engine.mutations import Mutation, ScheduleSaved, StoredSchedule, TaskInserted
from cronoq_server.engine.placement.fair_queue import FairQueue
from cronoq_server.engine.placement.pool_queues import PoolQueues
from cronoq_server.engine.schedules import key_checks, recurring
from cronoq_server.engine.schedules.cron import occurrence_key
from cronoq_server.engine.workers import sessions
from cronoq_server.stores.base import Batch
from tests.engine import invariants
from tests.engine.harness import WALL_ZERO, World, spec
from tests.engine.test_schedules import occurrences, put
from tests.sim import accounts
from tests.sim.accounts import Accounts
from tests.sim.oracle import Known
from tests.sim.schedules import ACCOUNTED, ONCE, ScheduleProgress
from tests.sim.virtual_time import Timeline

MINUTE = 60 * SECOND
NOON = WALL_ZERO // MINUTE * MINUTE
"""An instant at which a schedule of every minute is due."""


def saved(put_minute: int, minute: int, skipped: int = 0) -> ScheduleSaved:
    """A schedule of every minute, as it was written so many minutes after noon."""
    every_minute = ScheduleSpec("minutely", "* * * * *", spec())
    put_at, at = NOON + put_minute * MINUTE, NOON + minute * MINUTE
    return ScheduleSaved(StoredSchedule(every_minute, put_at, nominal_at=at, skipped=skipped))


def created(number: int, minute: int) -> TaskInserted:
    """The occurrence of a minute after noon."""
    at, tags = NOON + minute * MINUTE, ((SCHEDULE_TAG, "minutely"),)
    return TaskInserted(
        number, at, spec(key=occurrence_key("minutely", at), start_at=at, tags=tags)
    )


@pytest.mark.parametrize(
    ("minute", "skipped", "invariant"),
    [(5, 1, ACCOUNTED), (5, 2, None), (5, 3, ACCOUNTED), (2, 3, ONCE)],
)
def test_instants_of_a_schedule_are_counted_across_a_put(
    minute: int, skipped: int, invariant: str | None
) -> None:
    """Of five instants, two are created before a put and one after it."""
    known = Known(World().settings, Timeline())
    progress = ScheduleProgress(known.broken)
    batches: list[list[Mutation]] = [
        [saved(0, 0)],
        [created(1, 1), created(2, 2), saved(0, 2)],
        [saved(2, 2)],
        [created(3, minute), saved(2, 5, skipped)],
    ]
    for position, mutations in enumerate(batches, 1):
        batch = Batch(position)
        batch.add(mutations)
        progress.after(batch)

    assert [each.invariant for each in known.violations] == ([invariant] if invariant else [])


class Watched(World):
    """A pool with fair shares, watched by the simulator's accounts."""

    def __init__(self, max_pending: int, max_slots: int | None = None) -> None:
        super().__init__(
            PoolSettings("default", fair_share=True, max_pending=max_pending, max=max_slots)
        )
        self.known = Known(self.settings, Timeline())
        self.accounts = Accounts(self.engine, self.known)

    def _take(self, happened: object, step: object) -> None:
        super()._take(happened, step)  # type: ignore[arg-type]
        if hasattr(self, "accounts"):
            self.accounts.stepped(step, self.now)  # type: ignore[arg-type]

    def wait_in_line(self, tenant: str, count: int) -> None:
        """So many tasks of a tenant are handed in, each of a second."""
        tasks = [spec(tenant=tenant, duration_hint=SECOND) for _ in range(count)]
        self.submit(*tasks, patience=MINUTE)
        self.leap(SECOND)


def test_tenant_that_runs_out_within_a_step_is_not_compared() -> None:
    """Its last task starts, others go on; only then there is room for its next one."""
    world = Watched(max_pending=21)
    world.wait_in_line("many", 20)
    world.wait_in_line("few", 1)
    world.wait_in_line("few", 1)

    world.join(15)

    assert [lease.spec.tenant for lease in world.leases.values()].count("few") == 1
    assert sum(world.snapshot().pools[0].pending_by_class) == 7
    assert world.known.violations == []


def test_tenant_whose_tasks_a_bulk_cancel_passes_over_is_not_compared() -> None:
    """Its tasks are ready and take their turns, but must not start."""
    world, tags = Watched(max_pending=40), (("batch", "old"),)
    world.add(*[spec(tenant="cancelled", tags=tags, duration_hint=SECOND) for _ in range(10)])
    world.wait_in_line("other", 20)
    world.ask(Bulk(world.call(), TaskFilter(tags=tags), BulkAction.CANCEL, 1, 0))
    world.crash()
    world.accounts = Accounts(world.engine, world.known)
    world.wait_in_line("other", 1)

    world.join(16)

    assert {lease.spec.tenant for lease in world.leases.values()} == {"other"}
    assert world.known.violations == []


@pytest.mark.parametrize("is_fair", [True, False])
def test_other_tenants_are_compared_during_a_bulk_cancel(
    monkeypatch: pytest.MonkeyPatch, is_fair: bool
) -> None:
    """In the unfair engine, one tenant's starts cost next to nothing."""
    world, tags = Watched(max_pending=60), (("batch", "old"),)
    world.add(*[spec(tenant="cancelled", tags=tags, duration_hint=SECOND) for _ in range(10)])
    world.wait_in_line("one", 20)
    world.wait_in_line("other", 20)
    world.ask(Bulk(world.call(), TaskFilter(tags=tags), BulkAction.CANCEL, 1, 0))
    world.crash()
    world.accounts = Accounts(world.engine, world.known)
    world.wait_in_line("other", 1)
    if not is_fair:
        charge = FairQueue.charge
        monkeypatch.setattr(
            FairQueue,
            "charge",
            lambda queue, task: 1 if task.demand.tenant == "one" else charge(queue, task),
        )

    world.join(16)

    broken = {each.invariant for each in world.known.violations}
    assert broken == (set() if is_fair else {"fair shares"})


def test_late_schedule_that_waits_for_no_lookup_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The engine's count of awaited keys has leaked, so it takes up no late schedule."""
    monkeypatch.setattr(accounts, "EVERY", 1)
    world = Watched(max_pending=9)
    put(world)
    world.engine._state.schedules.key_checks._awaited = key_checks.AWAITED_KEYS_MAX

    world.leap(5 * MINUTE)

    assert "what is due happens" in str(world.known.violations)


def test_attempts_beyond_max_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """SM-41: each worker is within its grant, but the pool is not."""
    monkeypatch.setattr(PoolQueues, "update_full", lambda _pool: False)
    monkeypatch.setattr(invariants, "_check_sessions", lambda _state: None)
    world = Watched(max_pending=9, max_slots=1)
    world.join()
    world.join()
    world.add(spec(), spec())

    assert "attempts never exceed a pool's max" in str(world.known.violations)


def test_idle_worker_that_keeps_max_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """SM-41: the first worker is granted all of it, and another kind waits."""
    monkeypatch.setattr(sessions, "grantable", lambda _state, pool, _asked: 1 - pool.granted)
    monkeypatch.setattr(accounts, "EVERY", 1)
    world = Watched(max_pending=9, max_slots=1)
    world.join(kinds=("a",))
    world.join(kinds=("b",))
    world.add(spec("b"))

    assert "no slot idles beside a task that fits" in str(world.known.violations)


def test_fixed_start_counts_as_what_its_tenant_got() -> None:
    """Whose slot was held for a long task waits until the others have had as much."""
    world = Watched(max_pending=60, max_slots=50)
    worker = world.join(1)
    world.add(spec(tenant="one", start_in=2 * SECOND, duration_hint=10 * SECOND))
    world.advance(3 * SECOND)
    world.wait_in_line("one", 20)
    world.wait_in_line("other", 20)

    for _ in range(18):
        world.complete(worker)
        world.leap(SECOND)

    assert world.known.violations == []


def test_tenant_that_waits_all_the_time_and_gets_nothing_is_noticed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The same line, with a tenant that is never charged for what it starts."""
    charge = FairQueue.charge
    monkeypatch.setattr(
        FairQueue, "charge", lambda self, task: task.demand.tenant == "few" and charge(self, task)
    )
    world = Watched(max_pending=40)
    world.wait_in_line("many", 20)
    world.wait_in_line("few", 10)

    world.join(15)

    assert {each.invariant for each in world.known.violations} == {"fair shares"}


@pytest.mark.parametrize("is_timer_lost", [False, True])
def test_resumed_schedule_may_fire_in_the_next_step(
    is_timer_lost: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is overdue only if the engine does not ask for that step at once."""
    monkeypatch.setattr(accounts, "EVERY", 1)
    world = Watched(max_pending=9)
    put(world)
    world.ask(PauseSchedule(world.call(), "s", True))
    world.leap(2 * MINUTE)
    if is_timer_lost:
        monkeypatch.setattr(recurring, "arm", lambda *_: None)

    world.ask(PauseSchedule(world.call(), "s", False))

    assert bool(world.known.violations) == is_timer_lost
    world.advance(1)
    assert len(occurrences(world)) == (0 if is_timer_lost else 1)


@pytest.mark.parametrize("is_batch_full", [False, True])
def test_due_schedule_may_wait_only_behind_a_full_batch(
    is_batch_full: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An engine that queues it and asks for another step is not excused by that."""
    monkeypatch.setattr(accounts, "EVERY", 1)
    monkeypatch.setattr(recurring, "STEP_OCCURRENCES_MAX", 0)
    world = Watched(max_pending=9)
    put(world)
    world.finds_keys = False
    world.engine.is_batch_full = is_batch_full

    world.leap(MINUTE)

    assert bool(world.known.violations) != is_batch_full
