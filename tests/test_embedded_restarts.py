"""What the embedded scheduler inherits from an earlier process or leadership term."""

import asyncio
import threading

import pytest

from cronoq import Attempt, TaskSpec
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


@pytest.mark.parametrize(
    ("kind", "needs"),
    [
        ("print", {"resources": {"printer": 1}}),
        ("print", {"sequence": "s"}),
        ("order", {"sequence": "s"}),
    ],
)
async def test_a_thread_keeps_its_permit_or_turn_into_the_next_term(kind, needs):
    """No pool starts a task meanwhile. A subtask runs in its starter's turn."""
    began, release, disk = threading.Event(), threading.Event(), MemoryDisk()
    store = FaultyStore(MemoryStore(disk))

    def print_slowly():
        began.set()
        release.wait(60)

    async def order(attempt: Attempt):
        await attempt.subtask(TaskSpec("print"))

    pools = [
        Pool("default", {"print": print_slowly, "order": order}),
        Pool("other", release.is_set),
    ]
    settings = {"resources": [{"name": "printer", "permits": 1}]}
    async with Scheduler(pools=pools, store=store, settings=settings) as scheduler:
        await scheduler.submit(kind=kind, **needs)
        await asyncio.to_thread(began.wait)
        store.add_faults(Fault.FENCED)
        disk.lapsed = True
        with pytest.raises(SchedulerError):
            await scheduler.submit(pool="other")
        await scheduler.leading_again()
        later = await scheduler.submit(pool="other")
        status = (await scheduler.get(later)).status
        release.set()
        assert status == Status.READY
        assert await scheduler.result(later) is True
