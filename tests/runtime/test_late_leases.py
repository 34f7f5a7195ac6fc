"""First leases that a slow store holds up beyond their task's latest start."""

from __future__ import annotations

from typing import Any

import pytest

from cronoq_server.engine.events import Get
from cronoq_server.engine.model import SECOND, MissPolicy, Status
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
