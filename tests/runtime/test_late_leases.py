"""First leases that a slow store holds up beyond their task's latest start."""

from __future__ import annotations

from typing import Any

import pytest

from cronoq_server import Pool, Scheduler
from cronoq_server.engine.events import Get
from cronoq_server.engine.model import SECOND, MissPolicy, Status
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from cronoq_server.testing import FaultyStore, ManualClock
from tests.runtime.rig import done, real, seconds, settle, task
from tests.runtime.test_payloads import EVICTING, Worker


@pytest.mark.parametrize(
    ("options", "stall_s", "status"),
    [
        ({"expires_in": 2 * SECOND}, 5, Status.MISSED),
        ({"expires_in": 6 * SECOND}, 5, Status.RUNNING),
        ({"expires_in": 0}, 0.5, Status.RUNNING),
        ({"start_in": 0, "on_miss": MissPolicy.SKIP}, 5, Status.MISSED),
        ({"start_in": 0, "on_miss": MissPolicy.FAIL}, 5, Status.FAILED),
        ({"start_in": 0, "on_miss": MissPolicy.RUN_LATE}, 5, Status.RUNNING),
    ],
)
async def test_a_stalled_commit_starts_no_task_late(
    options: dict[str, Any], stall_s: float, status: Status
) -> None:
    """EN-54: the slot goes to the next task instead."""
    async with real() as rig, Worker(rig, 1) as worker:
        rig.store.hold()
        submitted = rig.submit(task(key="limited", **options), task(key="next"))
        await settle()
        await rig.clock.advance(seconds(stall_s))
        rig.store.let_go()
        await done(submitted)
        await settle()
        assert (await done(rig.ask(lambda call: Get(call, "limited")))).status == status
        sent = [lease.spec.key for lease in worker.leases]
        assert sent == ["limited" if status is Status.RUNNING else "next"]


async def test_a_slow_read_of_its_payload_starts_no_task_late() -> None:
    """EN-54: the lease was committed in time."""
    async with real(engine=EVICTING) as rig:
        await done(rig.submit(task(key="limited", payload=b"a" * 2000, expires_in=2 * SECOND)))
        rig.store.hold_loads()
        async with Worker(rig, 1) as worker:
            await rig.clock.advance(seconds(5))
            rig.store.let_go()
            await settle()
            assert not worker.leases
            assert (await done(rig.ask(lambda call: Get(call, "limited")))).status == Status.MISSED


async def test_a_manual_clock_that_outruns_the_store_misses_no_embedded_task() -> None:
    """Advancing does not wait for a database, so the outcome would depend on its speed."""
    clock, store = ManualClock(), FaultyStore(MemoryStore(MemoryDisk()))
    pools = [Pool("default", lambda payload: payload)]
    async with Scheduler(pools=pools, store=store, clock=clock) as scheduler:
        submitted = await scheduler.submit("ran", delay=1, expires_in=2)
        store.hold()
        await clock.advance(seconds=3)
        store.let_go()
        assert await scheduler.result(submitted) == "ran"
