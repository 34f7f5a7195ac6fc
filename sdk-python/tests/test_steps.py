"""Journal calls as Python has them: hints, threads, asyncio, apps."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from scripted_server import make_lease

from cronoq import (
    App,
    Attempt,
    EntryKind,
    Permanent,
    ReceiveTimeoutError,
    StepFailedError,
    SubtaskFailedError,
    TaskStatus,
    Worker,
    blocking,
)
from cronoq._proto import task_pb2, workers_pb2
from cronoq.steps._journal import REFUSALS_MAX
from cronoq.steps._lease import Stop
from cronoq.testing import OpenWait, run_handler, run_handler_blocking
from cronoq.worker import _journal_fetcher

pytest_plugins = ["pytest_cronoq"]


@dataclass
class Parcel:
    """A result that JSON alone would not restore."""

    due: date
    size: tuple[int, int]


PARCEL = Parcel(date(2030, 1, 2), (1, 2))


async def pack() -> Parcel:
    """A step with a return hint."""
    return PARCEL


def decline() -> None:
    """A step that fails for good."""
    raise Permanent("declined")


async def test_results_have_the_hinted_type_in_every_attempt():
    """Without a hint, a tuple is a list in the first attempt too."""
    seen = []

    async def handler(task: Attempt):
        seen.append(await task.step("hint", functools.partial(pack)))
        seen.append(await task.step("given", lambda: pack(), as_type=Parcel))
        seen.append(await task.step("none", lambda: (1, 2)))
        seen.append(await task.step("thread", asyncio.to_thread, int, "f", base=16))

    first = await run_handler(handler)
    await run_handler(handler, journal=first.journal)
    assert seen == [PARCEL, PARCEL, [1, 2], 15] * 2


def test_a_sync_handler_is_played_wait_by_wait():
    """Each outcome's journal feeds the next attempt."""
    at = datetime(2030, 1, 2, tzinfo=UTC)

    def handler(task: Attempt):
        with pytest.raises(StepFailedError, match="declined"):
            task.step_blocking("pay", decline)
        with pytest.raises(ReceiveTimeoutError):
            task.receive_blocking("pay", timeout=timedelta(minutes=1))
        task.sleep_blocking("nap", at)
        task.subtask_blocking("ship", 1, pool="dock")

    outcome = run_handler_blocking(handler)
    assert outcome.waits == {"pay": OpenWait("pay", limit_s=60)}
    journal = outcome.journal | {"wait:pay": ReceiveTimeoutError()}
    assert run_handler_blocking(handler, journal=journal).waits == {"nap": OpenWait(limit_at=at)}
    journal["nap"] = None
    assert run_handler_blocking(handler, journal=journal).waits["ship"].subtask.pool == "dock"
    outcome = run_handler_blocking(handler, journal=journal | {"ship": SubtaskFailedError("sunk")})
    assert (outcome.failure, outcome.is_permanent) == ("subtask 'ship' failed: sunk", True)


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (lambda task: asyncio.gather(task.sleep("a", 1), task.sleep("b", 1)), "one wait at a time"),
        (lambda task: task.step_blocking("a", int), "would block the event loop"),
        (lambda task: task.all([task.sleep("a", 1)]), "each as one argument"),
        (lambda task: task.sleep("a", float("nan")), "wait 'a'"),
        (lambda task: task.sleep("a", None), "not a duration"),
        (lambda task: task.step("a\n", int), "control characters"),
        (lambda task: task.step("a", str, as_type=int), "not decodable"),
        (lambda task: task.step("a", 5), "pass the function"),
        (lambda task: task.receive("ok", 60), "pass timeout="),
        (lambda task: task.subtask(App().task(pack)), "function.spec"),
        (lambda task: task.receive("ok") and task.step("refund", int), "never awaited"),
    ],
)
async def test_a_mistake_fails_the_task_and_records_nothing(call, says):
    """The message names the mistake."""

    async def handler(task: Attempt):
        await call(task)

    outcome = await run_handler(handler)
    assert says in outcome.failure
    assert (outcome.is_permanent, outcome.journal) == (True, {})


@pytest.mark.parametrize("has_step", [False, True])
@pytest.mark.parametrize("call", [("sleep", 1), ("receive", bool), ("subtask", 1)])
async def test_a_wait_without_await_fails_the_task(call, has_step):
    """Neither the next step nor the handler's success skips it."""
    method, argument = call

    async def on_loop(task: Attempt):
        getattr(task, method)("a", argument)
        if has_step:
            await task.step("refund", int)

    def in_thread(task: Attempt):
        getattr(task, method)("a", argument)
        if has_step:
            task.step_blocking("refund", int)

    for handler in (on_loop, in_thread):
        outcome = await run_handler(handler)
        assert "'a' was never awaited" in outcome.failure
        assert (outcome.is_permanent, outcome.journal) == (True, {})


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_a_wait_that_is_kept_but_never_awaited_is_reported(caplog, is_awaited):
    """In other systems, making a child's handle starts the child."""

    async def handler(task: Attempt):
        pause = task.sleep("a", 1)
        await task.step("b", int)
        if is_awaited:
            await pause
        return 7

    assert (await run_handler(handler, journal={"a": None})).value() == 7
    assert ("'a' was never awaited" in caplog.text) is not is_awaited


async def test_waits_that_an_error_leaves_unused_are_no_mistake():
    """A compensation still runs, and a passing error is still retried."""

    async def compensates(task: Attempt):
        try:
            await task.all(task.sleep("a", 1), task.sleep("b", await task.step("pay", decline)))
        except StepFailedError:
            return await task.step("undo", str, "undone")

    async def raises(task: Attempt):
        await task.all(task.sleep("a", 1), task.sleep("b", int("soon")))

    assert (await run_handler(compensates)).value() == "undone"
    outcome = await run_handler(raises)
    assert ("ValueError" in outcome.failure, outcome.is_permanent) == (True, False)


async def test_a_step_in_a_thread_keeps_its_return_hint():
    """The hint is that of the function given to `to_thread`."""

    def slow() -> Parcel:
        return PARCEL

    async def handler(task: Attempt):
        return await task.step("a", asyncio.to_thread, slow) == PARCEL

    assert (await run_handler(handler)).value() is True


async def test_a_task_function_is_played_like_a_handler():
    """Its arguments come as a spec."""

    @App().task
    async def ship(parcel: Parcel, count: int, task: Attempt):
        return [parcel == PARCEL, count, task.kind, await task.receive("ok", bool)]

    call = ship.spec(PARCEL, 2)
    with pytest.raises(AssertionError, match=r"waits for \['ok'\]"):
        (await run_handler(ship, call)).value()
    outcome = await run_handler(ship, call, journal={"ok": False})
    assert outcome.value() == [True, 2, "ship", False]
    assert (
        "the signal for 'ok' is not decodable"
        in (await run_handler(ship, call, journal={"ok": "yes"})).failure
    )
    with pytest.raises(TypeError, match=r"ship\.spec"):
        await run_handler(ship, PARCEL)


async def test_a_wait_in_a_task_group_suspends():
    """The group wraps the unwinding in an exception group."""

    async def handler(task: Attempt):
        async with asyncio.TaskGroup() as group:
            group.create_task(task.all(task.sleep("nap", 1)))

    assert list((await run_handler(handler)).waits) == ["nap"]


async def test_an_abort_frees_a_thread_and_a_missing_journal_frees_its_lease(server, monkeypatch):
    """Neither handler gets past its step."""
    monkeypatch.setattr(_journal_fetcher, "PATIENCE_S", 0.1)
    worker, reached = Worker(endpoint=server.endpoint), []

    @worker.handler("echo")
    def handler(task: Attempt):
        reached.append(task.step_blocking("a", int))

    async with worker:
        stream = await server.stream()
        await stream.accept(protocol_version=5)
        await stream.lease(make_lease(1))
        assert (await stream.reports(1, confirm=False))[0].record.name == "a"
        await stream.send(abort=workers_pb2.Abort(lease=1))
        assert (await stream.reports(1))[0].cancelled.lease == 1
        await stream.lease(make_lease(2, journal=1))
        assert "journal not available" in (await stream.reports(1))[0].nack.reason
        stream.end()
    assert not reached


async def test_journals_are_fetched_together_and_those_left_out_alone(server):
    """Each handler replays its own; one that came with its lease is not fetched."""

    def entries(lease):
        return [task_pb2.JournalEntry(name="a", kind=1, state=2, content=b"%d" % lease)]

    async def journals(request):
        yield task_pb2.Journal(entries=entries(request.lease))
        yield task_pb2.Journal(
            others=[{"lease": n, "entries": entries(n)} for n in request.other_leases[:2]]
        )

    server.on_workers("GetJournal", journals)
    worker = Worker(endpoint=server.endpoint, slots=6)
    worker.handler("echo")(lambda attempt: attempt.step_blocking("a", int))
    async with worker:
        stream = await server.stream()
        await stream.accept(protocol_version=5)
        await stream.lease(*(make_lease(n, journal=1) for n in range(1, 6)))
        await stream.lease(make_lease(6, journal=1, entries=entries(6)))
        outputs = {one.complete.lease: one.complete.output for one in await stream.reports(6)}
        stream.end()
    assert outputs == {n: b"%d" % n for n in range(1, 7)}
    assert [request.lease for request in server.requests("GetJournal")] == [1, 4, 5]


async def test_task_functions_fan_out_sleep_and_receive_on_one_slot(cronoq_server):
    """Against a real server, with the blocking client's signal."""
    app, ran = App(slots=1), []

    @app.task
    async def square(number: int) -> int:
        return number * number

    @app.task
    def total(count: int, task: Attempt) -> int:
        task.step_blocking("once", ran.append, count)
        parts = task.all_blocking(
            *(task.subtask(square.spec(n), name=str(n)) for n in range(count))
        )
        task.sleep_blocking("nap", timedelta(hours=1))
        return sum(parts) + task.receive_blocking("extra", int)

    async with app.running(worker=True), asyncio.timeout(60):
        task = await app.submit(total.options(key="total"), 4)
        while (await app.client.get(task)).status is not TaskStatus.SCHEDULED:
            await cronoq_server.settle()
        with blocking.Client(cronoq_server.endpoint) as client:
            assert [client.signal("total", "extra", 100, id="e") for _ in "12"] == [True, False]
        await cronoq_server.advance(3600)
        assert (await task.result(), ran) == (114, [4])
        entries = (await app.client.detail(task)).entries
        child = next(entry for entry in entries if entry.kind is EntryKind.SUBTASK)
        assert (await app.client.get(child.task_id)).starter == task.id
        results = await app.client.wait_many(["total", child.task_id, task])
        assert [result.id for result in results] == [task.id, child.task_id, task.id]


@pytest.mark.usefixtures("cronoq_server")
def test_the_agent_example_goes_on_after_a_restart():
    """The second process repeats no model call and no tool."""
    command = [sys.executable, Path(__file__).parents[2] / "examples" / "agent.py"]
    first, second = (
        subprocess.check_output(command, input=answer, text=True, timeout=300)
        for answer in ("\n", "y\n")
    )
    assert (first.count("model reads"), first.count("busy")) == (2, 1)
    assert second == (
        "Approve the refund? [y/n] model reads: order 1042 is refunded\n"
        "Your parcel was lost; order 1042 is refunded.\n"
    )


async def test_advance_and_settle_wait_for_handlers(cronoq_server):
    """One call passes three sleeps, and no step runs twice."""
    app, ran, release = App(), [], asyncio.Event()

    @app.task
    async def remind(task: Attempt) -> None:
        for day in range(3):
            await task.sleep(f"day {day}", timedelta(days=1))
            await task.step(f"day {day}", ran.append, day)
        await task.receive("go")
        await release.wait()

    async with app.running(worker=True), asyncio.timeout(60):
        task = await remind.submit()
        while (await app.client.get(task)).status is not TaskStatus.SCHEDULED:
            await cronoq_server.settle()
        await cronoq_server.advance(timedelta(days=3))
        await cronoq_server.settle(handlers=True, timeout=60)
        assert ran == [0, 1, 2]
        await task.signal("go")
        with pytest.raises(TimeoutError, match="1 attempts still run"):
            await cronoq_server.settle(handlers=True, timeout=0.01)
        release.set()
        await task.result()


async def test_a_loop_that_catches_a_steps_error_for_ever_is_unwound():
    """It never yields, so it would block the worker."""
    ends = []

    async def handler(task: Attempt):
        for index in range(100_000):
            with contextlib.suppress(Exception):
                await task.step(f"try-{index}", int, "x")
        ends.append("not unwound")

    outcome = await run_handler(handler)
    assert outcome.failure.startswith("ValueError")
    assert not ends


@pytest.mark.parametrize("call", ["step", "sleep", "restart"])
@pytest.mark.parametrize("after", ["error", "stop"])
async def test_a_loop_that_catches_even_the_unwinding_lets_other_tasks_run(call, after):
    """Nothing can end it, but it must not block the worker's event loop."""
    has_yielded = asyncio.Event()

    async def handler(task: Attempt):
        if after == "stop":
            task._run.interrupt(Stop.STOPPED)
        with contextlib.suppress(BaseException):
            await task.step("bad", int, "x")
        asyncio.get_running_loop().call_soon(has_yielded.set)
        arguments = {"step": ("again", int), "sleep": ("again", 1), "restart": ()}[call]
        for _ in range(2 * REFUSALS_MAX):
            with contextlib.suppress(BaseException):
                await getattr(task, call)(*arguments)
            if has_yielded.is_set():
                return
        pytest.fail("it never yielded")

    await run_handler(handler)


def test_such_a_loop_in_a_thread_pauses_too(monkeypatch):
    """It would take a core, and the interpreter lock from other handlers."""
    pauses = []
    monkeypatch.setattr("cronoq.steps._journal.time", Mock(sleep=pauses.append))

    def handler(task: Attempt):
        for index in range(2 * REFUSALS_MAX):
            with contextlib.suppress(BaseException):
                task.step_blocking(f"try-{index}", int, "x")

    assert run_handler_blocking(handler).failure.startswith("ValueError")
    assert pauses
