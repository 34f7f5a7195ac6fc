"""The embedded scheduler treats handlers, values and errors as the Python SDK does."""

from __future__ import annotations

import asyncio
import functools
import threading
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any

import pydantic
import pytest

import cronoq
import cronoq_server
from cronoq import errors
from cronoq_server import Pool, Scheduler, SchedulerError, SqliteStore
from cronoq_server.engine import Status, TaskFilter
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from cronoq_server.testing import Fault, FaultyStore, ManualClock


class Order(pydantic.BaseModel):
    """A payload with an alias and a default."""

    count: int = pydantic.Field(1, alias="itemCount")


async def test_a_workers_handler_runs_unchanged() -> None:
    """Type hints, the attempt in any position, progress, and the SDK's exceptions."""

    def ship(attempt: cronoq.Attempt, order: Order) -> Order:
        if order.count == 0:
            raise cronoq.Permanent("empty")
        if attempt.last_progress is None:
            attempt.progress("packed")
            raise cronoq.Retryable(retry_after=timedelta(hours=1))
        return order

    assert cronoq_server.Permanent is cronoq.Permanent
    clock = ManualClock()
    async with Scheduler(pools=[Pool("default", ship)], clock=clock) as scheduler:
        task = await scheduler.submit(Order(itemCount=5))
        await clock.advance(minutes=59)
        assert (await scheduler.get(task)).status is Status.RETRYING
        await clock.advance(minutes=2)
        assert await scheduler.result(task, as_type=Order) == Order(itemCount=5)
        for payload in ({"itemCount": 0}, "no order"):
            with pytest.raises(cronoq.TaskFailedError) as caught:
                await scheduler.result(await scheduler.submit(payload))
            assert caught.value.status == cronoq.TaskStatus.FAILED


@pytest.mark.parametrize("manual", [False, True])
async def test_a_join_sees_its_parents(manual: bool) -> None:
    """In a thread, and on the event loop under a manual clock."""

    def part(number: int) -> int:
        return number

    def join(attempt: cronoq.Attempt) -> list[Any]:
        statuses = [attempt.parent_result_blocking(one).status.name for one in attempt.parents]
        return [*statuses, attempt.output_blocking(attempt.parents[0])]

    pools = [Pool("default", {"part": part, "join": join})]
    async with Scheduler(pools=pools, clock=ManualClock() if manual else None) as scheduler:
        parts = [await scheduler.submit(value, kind="part") for value in (7, "x")]
        deps = [cronoq.Dep(one, cronoq.EdgeCond.ON_COMPLETE) for one in parts]
        task = await scheduler.submit(kind="join", deps=deps)
        assert await scheduler.result(task) == ["SUCCEEDED", "FAILED", 7]


async def test_misuse_is_refused_by_name() -> None:
    """Errors are the SDK's classes, and a bad call leaves the scheduler working."""
    wrong: dict[str, Any] = {
        "deps": [None], "retry": 3, "tags": {"n": 5}, "timeout": 0, "delay": 10**400,
        "not_before": date(2030, 1, 1), "colour": "red",
    }  # fmt: skip
    targets: list[Any] = [-1, 2**64, None, [1], "\ud800"]
    async with Scheduler(pools=[Pool("default")]) as scheduler:
        for name, value in wrong.items():
            with pytest.raises(errors.InvalidFieldError, match=name):
                await scheduler.submit(**{name: value})
        for target in targets:
            with pytest.raises(errors.InvalidFieldError, match="target"):
                await scheduler.result(target)
        with pytest.raises(errors.PayloadError):
            await scheduler.submit(float("nan"))
        with pytest.raises(errors.InvalidFieldError, match="overlap"):
            await scheduler.put_schedule("s", "@hourly", overlap="never")
        with pytest.raises(errors.InvalidFieldError, match="cron"):
            await scheduler.put_schedule("s", cronoq.Cron(cron="@hourly"))
        with pytest.raises(errors.TaskUnknownError) as caught:
            await scheduler.get("none")
        assert caught.value.reason == cronoq.ErrorReason.TASK_UNKNOWN
        task = await scheduler.submit(tags={"a": "b"})
        wanted = cronoq.TaskFilter(tags={"a": "b"}, statuses=[cronoq.TaskStatus.READY])
        assert [view.task_id async for view in scheduler.list(wanted)] == [task]


async def test_a_handlers_bug_fails_a_test_with_a_manual_clock(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The failure is logged, and a wait that depends on its retry names it."""
    monkeypatch.setattr("cronoq_server.embedded.scheduler.STALLED_CLOCK_S", 0.01)
    async with Scheduler(pools=[Pool("default", lambda: 1 / 0)], clock=ManualClock()) as scheduler:
        child = await scheduler.submit(deps=[await scheduler.submit()])
        with pytest.raises(SchedulerError, match="ZeroDivisionError"):
            await scheduler.result(child)
    assert "ZeroDivisionError" in caplog.text


async def test_restarts_use_no_attempts(tmp_path: Path) -> None:
    """A task with one attempt survives stops; statuses from SQLite are enum members."""
    began = asyncio.Event()

    async def endless() -> None:
        began.set()
        await asyncio.Event().wait()

    store, settings = SqliteStore(tmp_path / "q.db"), {"server": {"shutdown_grace_s": 0}}
    for wait in (False, True, True):
        began.clear()
        async with Scheduler(
            pools=[Pool("default", endless)], store=store, settings=settings
        ) as one:
            await one.submit("x", key="k", retry=cronoq.RetryPolicy(max_attempts=1))
            if wait:
                await asyncio.wait_for(began.wait(), 20)
    for _ in range(2):
        async with Scheduler(pools=[Pool("default", str.upper)], store=store) as one:
            assert (await one.wait("k")).status is Status.SUCCEEDED
            assert (await one.get("k")).status is Status.SUCCEEDED
            assert [type(view.status) async for view in one.list()] == [Status]


async def test_a_cancelled_thread_keeps_its_permit() -> None:
    """The next holder starts only when the thread has returned."""
    began, release = threading.Event(), threading.Event()

    def hold() -> None:
        began.set()
        release.wait()

    settings = {"resources": [{"name": "db", "permits": 1}]}
    async with Scheduler(pools=[Pool("default", hold, slots=2)], settings=settings) as scheduler:
        try:
            first, second = [await scheduler.submit(resources={"db": 1}) for _ in range(2)]
            await asyncio.to_thread(began.wait)
            await scheduler.cancel(first)
            assert (await scheduler.get(second)).status is Status.READY
        finally:
            release.set()
        await scheduler.result(second)


async def test_leading_again_returns_only_when_it_leads() -> None:
    """Also right after the loss; a stopped scheduler raises instead of waiting."""
    disk = MemoryDisk()
    store = FaultyStore(MemoryStore(disk, remembers=True))
    async with Scheduler(pools=[Pool("default")], store=store) as scheduler:
        store.add_faults(Fault.FENCED)
        disk.lapsed = True
        with pytest.raises(SchedulerError):
            await scheduler.submit()
        await scheduler.leading_again()
        assert scheduler.is_leading
        assert await scheduler.submit()
    with pytest.raises(errors.StoppingError):
        await scheduler.leading_again()


async def test_a_named_partial_gets_only_its_unbound_parameters() -> None:
    """`update_wrapper` does not make the bound one the payload."""

    def later(days: int, start: date) -> date:
        return start + timedelta(days)

    handler = functools.update_wrapper(functools.partial(later, 2), later)
    async with Scheduler(pools=[Pool("default", handler)]) as scheduler:
        assert await scheduler.result(await scheduler.submit("2027-01-01")) == "2027-01-03"


async def listed(scheduler: Scheduler, **conditions: Any) -> list[int]:
    """The ids of the tasks that an SDK filter with these conditions selects."""
    return [view.task_id async for view in scheduler.list(cronoq.TaskFilter(**conditions))]


async def test_a_filter_takes_the_values_that_a_client_takes() -> None:
    """Datetimes, single values and any iterables work, beside the engine's nanoseconds."""
    now, second = datetime.fromtimestamp(1_700_000_000, UTC), timedelta(seconds=1)
    clock = ManualClock(1_700_000_000 * 10**9)
    async with Scheduler(pools=[Pool("default")], clock=clock) as scheduler:
        await scheduler.submit(key="live")
        await scheduler.cancel(task := await scheduler.submit(key="ended"))
        assert await listed(scheduler, ended_since=now, ended_before=now + second) == [task]
        assert await listed(scheduler, ended_since=now + second) == []
        assert await listed(scheduler, ended_before=now) == []
        assert await listed(scheduler, ended_since=clock.now().wall) == [task]
        for keys in ("ended", iter(["ended"]), {"ended": 1}.keys()):
            assert await listed(scheduler, keys=keys) == [task]
        for before in (now - second, now.replace(tzinfo=None)):
            with pytest.raises(SchedulerError):
                await listed(scheduler, ended_since=now, ended_before=before)


async def test_a_filter_never_widens_to_every_task() -> None:
    """An emptied list would do so, as would an iterator, which only the SDK's filter can repeat."""
    async with Scheduler(pools=[Pool("default")], settings={"limits": {"max_list": 1}}) as one:
        await one.submit_batch([(1, {"kind": kind}) for kind in "abab"])
        kinds = ["a"]
        async for view in one.list(cronoq.TaskFilter(kinds=kinds)):
            assert view.spec.kind == "a"
            kinds.clear()
        with pytest.raises(SchedulerError, match="kinds"):
            await anext(one.list(TaskFilter(kinds=iter(["a"]))))


async def test_the_empty_tenant_also_selects_stored_tasks(tmp_path: Path) -> None:
    """A task without a tenant stays in the listing when it ends, alone or from a mixed batch."""
    async with Scheduler(pools=[Pool("default")], store=SqliteStore(tmp_path / "q")) as scheduler:
        tasks = [await scheduler.submit()]
        tasks += await scheduler.submit_batch([(1, {}), (2, {"tenant": "a"}), (3, {"tenant": "b"})])
        for task in tasks:
            await scheduler.cancel(task)
        assert await listed(scheduler, tenants=[""]) == tasks[:2]
        assert await listed(scheduler, tenants=["", "a"]) == tasks[:3]


async def test_an_apps_task_as_a_handler_warns(caplog: pytest.LogCaptureFixture) -> None:
    """Its options would be lost in silence. The form that the warning advises works."""

    @cronoq.App(pool="default").task(timeout=None, tags={}, deps=[])
    async def add(left: int, right: int) -> int:
        return left + right

    async with Scheduler(pools=[Pool("default", add.handler())]) as scheduler:
        assert await scheduler.result(await scheduler.submit({"left": 1, "right": 2})) == 3
    assert "@app.task" not in caplog.text
    Scheduler(pools=[Pool("default", add)])
    assert "@app.task" in caplog.text


@pytest.mark.parametrize("function", [lambda: None, asyncio.sleep])
def test_options_behind_an_apps_handler_warn(function, caplog: pytest.LogCaptureFixture) -> None:
    """A task that is declared without retries would be retried in silence."""
    task = cronoq.App().task(kind="charge", retries=0, timeout=5, schedule="0 3 * * *")(function)
    Scheduler(pools=[Pool("default", {"charge": task.handler()})])
    assert "(timeout, retry, schedule)" in caplog.text
