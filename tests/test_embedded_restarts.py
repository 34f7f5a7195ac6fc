"""What the embedded scheduler inherits from an earlier process or leadership term."""

import asyncio
import threading

import pytest

from cronoq_server import Pool, Scheduler, SchedulerError, SqliteStore
from cronoq_server.engine import SECOND, Status
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from cronoq_server.testing import Fault, FaultyStore, ManualClock


@pytest.mark.parametrize(
    ("hours", "kind", "warning"),
    [(2, "new", "no handler takes kind 'old'"), (-2, "old", "behind the stored"), (2, "old", "")],
)
async def test_a_renamed_kind_and_a_late_clock_are_reported(tmp_path, caplog, hours, kind, warning):
    """Each disturbs a stored schedule."""
    store, start = SqliteStore(tmp_path / "q.db"), ManualClock().now().wall
    for name, wall in (("old", start), (kind, start + hours * 3600 * SECOND)):
        pools = [Pool("default", {name: lambda: None})]
        async with Scheduler(pools=pools, store=store, clock=ManualClock(wall)) as scheduler:
            await scheduler.put_schedule("hourly", "0 * * * *", kind=name)
    assert warning in caplog.text if warning else not caplog.text


@pytest.mark.parametrize("needs", [{"resources": {"printer": 1}}, {"sequence": "printer"}])
async def test_a_thread_keeps_its_permit_or_turn_into_the_next_term(needs):
    """Also from the tasks of another pool."""
    began, release, disk = threading.Event(), threading.Event(), MemoryDisk()
    store = FaultyStore(MemoryStore(disk))
    pools = [
        Pool("default", lambda: (began.set(), release.wait(60))),
        Pool("other", lambda: release.is_set()),
    ]
    settings = {"resources": [{"name": "printer", "permits": 1}]}
    async with Scheduler(pools=pools, store=store, settings=settings) as scheduler:
        await scheduler.submit(**needs)
        await asyncio.to_thread(began.wait)
        second = await scheduler.submit(pool="other", **needs)
        store.add_faults(Fault.FENCED)
        disk.lapsed = True
        with pytest.raises(SchedulerError):
            await scheduler.submit(pool="other")
        await scheduler.leading_again()
        status = (await scheduler.get(await scheduler.submit(pool="other"))).status
        release.set()
        assert status == Status.READY
        assert await scheduler.result(second) is True
