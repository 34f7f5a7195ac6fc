"""Advancing a manual clock waits for the embedded scheduler's work."""

from pathlib import Path

import pytest

from cronoq_server import Attempt, Pool, Scheduler, SqliteStore
from cronoq_server.testing import ManualClock


@pytest.fixture(params=["memory", "sqlite"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> SqliteStore | None:
    """A store that answers in the event loop, and one that answers from a thread."""
    return SqliteStore(tmp_path / "q.db") if request.param == "sqlite" else None


@pytest.mark.parametrize("delay", [0, 5])
async def test_all_due_tasks_run_before_time_moves(store: SqliteStore | None, delay: int) -> None:
    """Also when they far outnumber the slots."""
    clock, times = ManualClock(), []
    due = clock.now().mono + delay * 10**9
    pools = [Pool("default", lambda: times.append(clock.now().mono), slots=1)]
    async with Scheduler(pools=pools, store=store, clock=clock) as scheduler:
        await scheduler.submit_batch([(None, {"delay": delay})] * 20)
        await clock.advance(seconds=5)
        assert times == [due] * 20


async def test_steps_take_no_time(store: SqliteStore | None) -> None:
    """So advancing by the sum of a task's sleeps passes them all."""
    clock, woken = ManualClock(), list[int]()

    async def handler(attempt: Attempt) -> None:
        for turn in range(3):
            await attempt.sleep(f"sleep-{turn}", 5)
            for index in range(10):
                await attempt.step(f"step-{turn}-{index}", woken.append, turn)

    async with Scheduler(pools=[Pool("default", handler)], store=store, clock=clock) as scheduler:
        await scheduler.submit()
        await clock.advance(seconds=15)
        assert len(woken) == 30


async def test_endless_work_does_not_stop_the_clock(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The clock gives up once per call, with a warning."""
    monkeypatch.setattr("cronoq_server.runtime.manual_clock.BUSY_MAX_S", 0.01)
    clock = ManualClock()

    async def endless(attempt: Attempt) -> None:
        await attempt.restart()

    async with Scheduler(pools=[Pool("default", endless)], clock=clock) as scheduler:
        await scheduler.submit()
        await clock.advance(seconds=5)
    assert caplog.text.count("still busy") == 1
