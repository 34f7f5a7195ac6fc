"""Replays that cannot follow their journal: it is nearly full, or the handler has changed."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from cronoq import Attempt, Client, Permanent, StepFailedError, TaskStatus, Worker
from cronoq.testing import TestServer, run_handler, run_task, start_test_server

pytestmark = pytest.mark.asyncio(loop_scope="module")

ROWS = 200


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[TestServer]:
    """A server with small journals."""
    config = tmp_path_factory.mktemp("server") / "cronoq.toml"
    config.write_text(f"[limits]\nmax_journal_rows = {ROWS}\n")
    async with start_test_server(args=("--config", str(config))) as started:
        yield started


async def run(server: TestServer, handler: Any, signals: int = 0) -> TaskStatus:
    """Runs a task that has so many signals `go`, as far as it gets."""
    worker = Worker(endpoint=server.endpoint)
    worker.handler("task")(handler)
    async with Client(server.endpoint) as client:
        task = await client.submit("task", False)
        for _ in range(signals):
            await client.signal(task.id, "go")
        async with worker:
            await worker.wait_ready()
            await server.settle(handlers=True, timeout=60)
        return (await client.get(task.id)).status


def warnings_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Those of the worker."""
    return [each.message for each in caplog.records if each.levelname == "WARNING"]


async def test_a_check_at_the_top_sees_the_fill_before_a_wake_overflows_it(server):
    """Wakes of 30 % would go from 0.9 to beyond the limit. Earlier ones still show nothing."""
    fills = []

    async def handler(has_restarted: bool, attempt: Attempt) -> None:
        if has_restarted:
            return
        fills.append(attempt.journal_fill)
        if attempt.journal_fill > 0.5:
            await attempt.restart(True)
        for wake in range(4):
            await asyncio.gather(*(attempt.step(f"{wake}-{n}", int) for n in range(58)))
            await attempt.sleep(f"{wake}", 0)

    assert await run(server, handler) is TaskStatus.SUCCEEDED
    assert fills == [0, 0, 0, pytest.approx(0.9, abs=0.02)]


@pytest.mark.parametrize(("count", "dropped"), [(4, ""), (2, "2 signals ('go-2', 'go-3')")])
async def test_a_restart_warns_of_the_signals_that_it_drops(server, caplog, count, dropped):
    """A deploy lowers the loop's count. It also removes a receive, whose signal has been used."""

    async def handler(has_restarted: bool, attempt: Attempt) -> None:
        if has_restarted:
            return
        is_deployed = attempt.number > 5
        if not is_deployed:
            await attempt.receive("go", name="removed")
        for index in range(count if is_deployed else 4):
            await attempt.receive("go", name=f"go-{index}")
        await attempt.restart(True)

    assert await run(server, handler, signals=5) is TaskStatus.SUCCEEDED
    assert [dropped in text for text in warnings_of(caplog)] == [True] * bool(dropped)


@pytest.mark.parametrize("is_into_first", [True, False])
async def test_a_moved_receive_warns_of_the_signal_that_it_misses(server, caplog, is_into_first):
    """Its old form has taken the signal."""

    async def handler(_: bool, attempt: Attempt) -> None:
        if is_into_first == (attempt.number > 1):
            await attempt.first("race", attempt.receive("go"))
        else:
            await attempt.receive("go")

    assert await run(server, handler, signals=1) is TaskStatus.BLOCKED
    [text] = warnings_of(caplog)
    assert f"1 signal ({'go' if is_into_first else 'race'!r})" in text


async def test_a_removed_receive_does_not_concern_other_signals(server, caplog):
    """Only a wait for the same signal can miss it."""

    async def handler(_: bool, attempt: Attempt) -> None:
        await attempt.receive("go" if attempt.number == 1 else "other")

    assert await run(server, handler, signals=1) is TaskStatus.BLOCKED
    assert not warnings_of(caplog)


def limited_branches(effects: list[str], *, catches_in_branch: bool, has_fallback: bool = True):
    """A handler with two steps at a time, of which the first fails."""

    async def work(name: str) -> None:
        effects.append(name)
        if name == "0":
            raise Permanent("refused")

    async def handler(_: bool, attempt: Attempt) -> None:
        limit = asyncio.Semaphore(2)
        caught = (StepFailedError,) if catches_in_branch else ()

        async def branch(name: str) -> None:
            async with limit:
                with contextlib.suppress(*caught):
                    await attempt.step(name, work, name)

        try:
            async with asyncio.TaskGroup() as group:
                for index in range(12):
                    group.create_task(branch(f"{index}"))
        except* StepFailedError:
            if has_fallback:
                await attempt.step("fallback", work, "fallback")
        effects.append("waits")
        await attempt.sleep("pause", 0)

    return handler


@pytest.mark.parametrize("has_fallback", [True, False])
async def test_a_replay_warns_if_it_begins_a_step_that_was_cut_off(server, caplog, has_fallback):
    """Nothing tells it from a step that a deploy has added, so it runs."""
    effects: list[str] = []
    handler = limited_branches(effects, catches_in_branch=False, has_fallback=has_fallback)
    assert await run(server, handler) is TaskStatus.SUCCEEDED
    late = effects[effects.index("waits") + 1]
    [text] = warnings_of(caplog)
    assert f"step {late!r}" in text


async def test_branches_that_catch_their_failures_get_no_warning(server, caplog):
    """The driver replays between their steps, as a stopping worker does."""
    handler = limited_branches([], catches_in_branch=True)
    assert await run(server, handler) is TaskStatus.SUCCEEDED
    assert (await run_task(handler, False)).status is TaskStatus.SUCCEEDED
    assert not warnings_of(caplog)


@pytest.mark.parametrize("is_in_group", [True, False])
async def test_a_step_that_a_lost_worker_had_not_begun_gets_no_warning(caplog, is_in_group):
    """The recorded step ran beside its branch: in the group's own block, or after another group."""

    async def handler(attempt: Attempt) -> None:
        has_begun = asyncio.Event()

        async def fail() -> None:
            with contextlib.suppress(StepFailedError):
                await attempt.step("failed", int)

        async def begin() -> None:
            has_begun.set()

        async def with_group() -> None:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
                if is_in_group:
                    group.create_task(attempt.step("new", begin))
                    await has_begun.wait()
                    await attempt.step("recorded", int)
            if not is_in_group:
                await attempt.step("recorded", int)

        async def beside() -> None:
            await asyncio.sleep(0)
            if not is_in_group:
                await attempt.step("new", begin)

        await asyncio.gather(with_group(), beside())

    (await run_handler(handler, journal={"failed": Permanent("refused"), "recorded": 0})).value()
    assert not warnings_of(caplog)


async def test_a_recorded_fallback_shows_that_a_step_was_cut_off(caplog):
    """Here no wait has been recorded yet."""
    effects: list[str] = []
    journal = {"0": Permanent("refused"), "1": None, "fallback": None}
    await run_handler(limited_branches(effects, catches_in_branch=False), False, journal=journal)
    [text] = warnings_of(caplog)
    assert f"step {effects[0]!r}" in text
