"""Steps under asyncio's task groups, timeouts and threads."""

import asyncio
import concurrent.futures
import contextlib
import gc
import logging
import sys
import threading
import weakref

import pytest
from scripted_server import PATIENCE_S, make_lease

from cronoq import Attempt, Cancel, Permanent, Retryable, Step, StepFailedError, Worker
from cronoq._proto import workers_pb2
from cronoq.steps._execution import Withdrawn
from cronoq.testing import run_handler, run_handler_blocking


def decline():
    """A step that fails for good."""
    raise Permanent("declined")


async def turns(count):
    """Lets the loop run."""
    for _ in range(count):
        await asyncio.sleep(0)
    return count


@pytest.mark.parametrize("failing", ["branch", "nested group", "body", "slow cleanup"])
async def test_a_sibling_is_never_cancelled_inside_a_step_whenever_it_begins(failing):
    """It begins before, while or after the failure travels to the task group."""

    async def fail(task):
        if failing == "nested group":
            async with asyncio.TaskGroup() as inner:
                inner.create_task(task.step("bad", decline))
        else:
            try:
                await task.step("bad", decline)
            finally:
                await turns(50 if failing == "slow cleanup" else 0)

    async def handler(delay: int, task: Attempt):
        began = []

        async def sibling():
            await turns(delay)
            await task.step("slow", lambda: began.append(1) or turns(200))

        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(sibling())
                await fail(task) if failing == "body" else group.create_task(fail(task))
        except* StepFailedError:
            await task.step("fallback", int)
        return bool(began)

    for delay in range(16):
        outcome = await run_handler(handler, delay)
        assert list(outcome.journal) == ["bad", *["slow"] * outcome.value(), "fallback"]


async def test_an_anyio_group_cancels_no_step_that_began_after_a_failure():
    """AnyIO repeats its cancellation in every turn of the loop."""
    anyio = pytest.importorskip("anyio")

    async def handler(delay: int, task: Attempt):
        began = []

        async def sibling():
            await turns(delay)
            await task.step("slow", lambda: began.append(1) or turns(200))

        try:
            async with anyio.create_task_group() as group:
                group.start_soon(task.step, "bad", decline)
                group.start_soon(sibling)
        except* StepFailedError:
            await task.step("fallback", int)
        return bool(began)

    for delay in range(16):
        outcome = await run_handler(handler, delay)
        assert list(outcome.journal) == ["bad", *["slow"] * outcome.value(), "fallback"]


@pytest.mark.parametrize("through", ["await", "gather"])
async def test_a_timeout_around_a_fallback_reaches_it(through):
    """The earlier failure does not shield it, and catching the timeout does not help."""

    async def handler(task: Attempt):
        try:
            failing = task.step("bad", decline)
            await (asyncio.gather(failing) if through == "gather" else failing)
        except StepFailedError:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(task.step("slow", asyncio.Event().wait), 0.05)

    outcome = await run_handler(handler)
    assert "step timeout" in outcome.failure
    assert (outcome.is_permanent, list(outcome.journal)) == (False, ["bad"])


async def test_the_handlers_own_error_follows_a_cancelled_step():
    """Here that of a sibling that is not a step."""

    async def handler(task: Attempt):
        async with asyncio.TaskGroup() as group:
            group.create_task(task.step("slow", asyncio.Event().wait))
            await turns(1)
            decline()

    outcome = await run_handler(handler)
    assert (outcome.failure, outcome.is_permanent) == ("declined", True)


def test_a_failure_in_one_thread_waits_for_a_step_in_another():
    """So that the fallback may wait."""
    entered, failed = threading.Event(), threading.Event()

    def slow():
        entered.set()
        failed.wait(PATIENCE_S)

    def handler(task: Attempt):
        with concurrent.futures.ThreadPoolExecutor() as pool:
            pool.submit(task.step_blocking, "slow", slow)
            entered.wait(PATIENCE_S)
            with pytest.raises(StepFailedError):
                task.step_blocking("bad", lambda: failed.set() or decline())
            task.subtask_blocking("undo")

    assert list(run_handler_blocking(handler).waits) == ["undo"]


def caused(error, cause):
    """As `raise error from cause`."""
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "ending"),
    [
        (ExceptionGroup("", [KeyError(), ExceptionGroup("", [Permanent("a")])]), "permanent"),
        (ExceptionGroup("", [Retryable("b", retry_after=3), Permanent("a")]), "permanent"),
        (ExceptionGroup("", [KeyError(), Cancel()]), "cancelled"),
        (ExceptionGroup("", [KeyError(), Retryable("b", retry_after=3)]), "later"),
        (caused(RuntimeError(), Permanent("a")), "permanent"),
        (caused(Retryable("b", retry_after=3), Permanent("a")), "later"),
    ],
)
async def test_outcomes_keep_their_meaning_in_groups_and_causes(error, ending):
    """The outermost one counts, also without steps."""

    async def handler():
        raise error

    outcome = await run_handler(handler)
    assert {
        "permanent": (outcome.failure, outcome.is_permanent) == ("a", True),
        "cancelled": outcome.is_cancelled,
        "later": (outcome.failure, outcome.retry_after_s) == ("b", 3),
    }[ending]


@pytest.mark.parametrize("ending", ["suspension", "step error", "step failure", "group", "restart"])
async def test_an_ended_attempt_frees_the_handlers_variables_at_once(ending, monkeypatch):
    """Without the cycle collector."""
    monkeypatch.setattr(logging.getLogger("cronoq.worker"), "disabled", True)
    references = []

    async def handler(task: Attempt):
        large = threading.Event()
        references.append(weakref.ref(large))
        match ending:
            case "suspension":
                await task.sleep("nap", 1)
            case "step error":
                await task.step("a", lambda: large.missing)
            case "step failure":
                await task.step("a", lambda _: decline(), large)
            case "group":
                async with asyncio.TaskGroup() as group:
                    _child = group.create_task(task.step("a", lambda _: decline(), large))
            case "restart":
                await task.restart()

    gc.disable()
    try:
        await run_handler(handler)
        await turns(2)
        assert references[0]() is None
    finally:
        gc.enable()


async def test_a_steps_timeout_reaches_a_thread_and_its_late_value_is_recorded():
    """The handler itself is not asked to stop."""

    async def handler(task: Attempt):
        late = await task.step(Step("a", timeout=0.01), asyncio.to_thread, task.wait_cancelled)
        return [late, task.is_cancelled]

    def in_thread(task: Attempt):
        return [task.step_blocking(Step("a", timeout=0.01), task.wait_cancelled), task.is_cancelled]

    assert (await run_handler(handler)).value() == [True, False]
    assert (await run_handler(in_thread)).value() == [True, False]


async def test_an_aborted_step_keeps_its_slot_until_its_thread_ends(server):
    """Heartbeats go on naming the lease, and the next one waits."""
    worker = Worker(endpoint=server.endpoint)
    events, entered, release = [], threading.Event(), threading.Event()
    unwound = asyncio.Event()

    def work(task):
        events.append(task.task_id)
        entered.set()
        release.wait(PATIENCE_S)
        events.append("ended")

    @worker.handler("echo")
    async def handler(task: Attempt):
        try:
            await task.step("a", lambda: asyncio.to_thread(work, task))
        finally:
            unwound.set()

    async with worker:
        stream = await server.stream()
        await stream.accept(protocol_version=6)
        await stream.lease(make_lease(1))
        await asyncio.to_thread(entered.wait, PATIENCE_S)
        await stream.send(abort=workers_pb2.Abort(lease=1))
        await unwound.wait()
        await stream.lease(make_lease(2))
        await asyncio.to_thread(int)
        await turns(20)
        worker._worker_run.connection.note_progress()
        assert list((await stream.expect("heartbeats")).leases) == [1, 2]
        release.set()
        kinds = [report.WhichOneof("report") for report in await stream.reports(3)]
        stream.end()
    assert (kinds, events) == (["cancelled", "record", "complete"], [1001, "ended", 1002, "ended"])


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_an_abort_reaches_a_step_that_outlived_its_groups_cancellation(server, library):
    """The group passes on no second cancellation."""
    module, worker = pytest.importorskip(library), Worker(endpoint=server.endpoint, drain_timeout=0)
    failed, began, outlived, cancelled, release = (asyncio.Event() for _ in range(5))

    async def slow():
        began.set()
        await turns(10)
        outlived.set()
        try:
            await release.wait()
        finally:
            cancelled.set()

    async def sibling(task):
        await failed.wait()
        await task.step("slow", slow)

    async def fail(task):
        try:
            await task.step("bad", decline)
        finally:
            failed.set()
            await began.wait()

    @worker.handler("echo")
    async def handler(task: Attempt):
        if module is asyncio:
            async with asyncio.TaskGroup() as group:
                group.create_task(sibling(task))
                await fail(task)
        else:
            async with module.create_task_group() as group:
                group.start_soon(sibling, task)
                await fail(task)

    async with worker:
        stream = await server.stream()
        await stream.accept(protocol_version=6)
        await stream.lease(make_lease(1))
        await stream.reports(1)
        try:
            await asyncio.wait_for(outlived.wait(), PATIENCE_S)
            await stream.send(abort=workers_pb2.Abort(lease=1))
            await asyncio.wait_for(cancelled.wait(), PATIENCE_S)
        finally:
            release.set()
            stream.end()


@pytest.mark.parametrize("where", ["caught step", "background step", "after the steps"])
async def test_a_handler_does_not_succeed_with_a_step_that_a_stop_cut_off(server, where):
    """The step would never run again. Outside steps, a handler that returns has succeeded.

    A withdrawn step, such as an agent's tool whose error a hook has handled, is not cut off.
    """
    worker = Worker(endpoint=server.endpoint, drain_timeout=0)
    began, background = asyncio.Event(), []

    async def slow():
        began.set()
        await asyncio.Event().wait()

    def withdraw():
        raise Withdrawn

    @worker.handler("echo")
    async def handler(task: Attempt):
        with contextlib.suppress(Withdrawn):
            await task.step("withdrawn", withdraw)
        await task.step("quick", int)
        with contextlib.suppress(asyncio.CancelledError):
            if where == "background step":
                background.append(asyncio.create_task(task.step("slow", slow)))
                await began.wait()
            else:
                await (task.step("slow", slow) if where == "caught step" else slow())

    async with worker:
        stream = await server.stream()
        await stream.accept(protocol_version=6)
        await stream.lease(make_lease(1))
        await stream.reports(1)
        await asyncio.wait_for(began.wait(), PATIENCE_S)
        stopping = asyncio.create_task(worker.stop())
        await stream.expect("set_slots")
        (report,) = await stream.reports(1)
        stream.end()
        await stopping
    assert report.HasField("complete") if where == "after the steps" else report.fail.interrupted


async def test_an_abort_cancels_a_step_in_a_failed_groups_body_once(server):
    """A second cancellation would cut off its cleanup."""
    worker = Worker(endpoint=server.endpoint, drain_timeout=0)
    failed, began, outlived, cleaned = (asyncio.Event() for _ in range(4))

    async def slow():
        began.set()
        await turns(10)
        outlived.set()
        try:
            await asyncio.Event().wait()
        finally:
            await turns(10)
            cleaned.set()

    async def fail(task):
        try:
            await task.step("bad", decline)
        finally:
            failed.set()
            await began.wait()

    @worker.handler("echo")
    async def handler(task: Attempt):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail(task))
            await failed.wait()
            await task.step("slow", slow)

    async with worker:
        stream = await server.stream()
        await stream.accept(protocol_version=6)
        await stream.lease(make_lease(1))
        await stream.reports(1)
        try:
            await asyncio.wait_for(outlived.wait(), PATIENCE_S)
            await stream.send(abort=workers_pb2.Abort(lease=1))
            await asyncio.wait_for(cleaned.wait(), PATIENCE_S)
        finally:
            stream.end()


STUCK_WORKER = """
import asyncio, sys, threading
from cronoq import Attempt, Worker

worker = Worker(endpoint=sys.argv[1], slots=2, drain_timeout=0)

def hang():
    sys.stdout.write("hanging\\n")
    sys.stdout.flush()
    threading.Event().wait()

@worker.handler("step")
async def step(task: Attempt):
    await task.step("a", asyncio.to_thread, hang)

@worker.handler("plain")
async def plain():
    await asyncio.to_thread(hang)

worker.run_forever()
"""


async def test_a_stuck_thread_does_not_keep_a_stopping_worker_alive(server):
    """With or without a step; both count as handlers that do not end."""
    command = (sys.executable, "-c", STUCK_WORKER, server.endpoint)
    pipe = asyncio.subprocess.PIPE
    program = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
    try:
        stream = await server.stream()
        await stream.accept(protocol_version=6)
        await stream.lease(make_lease(1, kind="step"), make_lease(2, kind="plain"))
        assert [await program.stdout.readline() for _ in "12"] == [b"hanging\n"] * 2
        program.terminate()
        await stream.expect("set_slots")
        assert all(report.fail.interrupted for report in await stream.reports(2))
        await stream.end_of_worker()
        stream.end()
        _, log = await asyncio.wait_for(program.communicate(), PATIENCE_S)
        assert (program.returncode, log) == (0, b"handlers of tasks 1001, 1002 do not end\n")
    finally:
        if program.returncode is None:
            program.kill()


@pytest.mark.parametrize("phase", ["running", "withheld"])
async def test_a_failure_that_another_branch_caught_does_not_excuse_a_timeout(phase):
    """The handler would act on the timeout, and its replay on the step's outcome."""

    async def handler(task: Attempt):
        caught, over = asyncio.Event(), asyncio.Event()
        limit = asyncio.timeout(None)

        async def expire():
            await turns(50)
            limit.reschedule(0)
            await turns(50)

        async def catching():
            with pytest.raises(StepFailedError):
                await task.step("bad", decline)
            caught.set()
            await over.wait()

        branches = [asyncio.create_task(catching())]
        await caught.wait()
        if phase == "withheld":
            branches.append(asyncio.ensure_future(task.step("other", expire)))
        with pytest.raises(TimeoutError):
            async with limit:
                await task.step("limited", expire if phase == "running" else decline)
        over.set()
        await asyncio.wait(branches)

    assert "step timeout" in (await run_handler(handler)).failure


@pytest.mark.parametrize("canceller", ["receiver", "supervisor"])
async def test_a_cancellation_of_unknown_cause_spares_the_step_with_a_warning(canceller, caplog):
    """A supervisor that was told of the failure looks like a task whose timeout has passed."""

    async def handler(task: Attempt):
        began, cancelled = asyncio.Event(), asyncio.Event()

        async def cancel():
            await began.wait()
            sibling.cancel()
            await turns(5)
            cancelled.set()

        async def work():
            await caught.wait()
            await task.step("slow", lambda: began.set() or cancelled.wait())

        caught, sibling = asyncio.Event(), asyncio.create_task(work())
        cancelling = cancel() if canceller == "receiver" else asyncio.create_task(cancel())
        with pytest.raises(StepFailedError):
            await task.step("bad", decline)
        caught.set()
        await cancelling
        await asyncio.wait([sibling])

    outcome = await run_handler(handler)
    assert (outcome.value(), list(outcome.journal)) == (None, ["bad", "slow"])
    assert ("runs to its end" in caplog.text) == (canceller == "supervisor")


async def test_a_step_that_fails_after_its_timeout_keeps_its_delay_and_code():
    """A blocking call cannot be cut off, and may yet get a 503."""

    async def call():
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise Retryable("503", retry_after=4, code="busy") from None

    async def handler(attempt: Attempt):
        await attempt.step(Step("call", timeout=0.001), call)

    outcome = await run_handler(handler)
    assert "exceeded its timeout" in outcome.failure
    assert (outcome.retry_after_s, outcome.failure_info.code) == (4, "busy")


@pytest.mark.parametrize("slow", ["branch", "around the group"])
async def test_a_failure_that_cleanup_holds_up_in_a_nested_group_cuts_off_no_step(slow):
    """The step begins long after the failed branch has ended."""

    async def handler(task: Attempt):
        is_cleaning, has_begun = asyncio.Event(), asyncio.Event()

        async def clean_up_after(work):
            try:
                await work
            finally:
                is_cleaning.set()
                await has_begun.wait()

        async def nested():
            async with asyncio.TaskGroup() as inner:
                if slow == "branch":
                    inner.create_task(clean_up_after(asyncio.Event().wait()))
                inner.create_task(task.step("bad", decline))

        async def sibling():
            await is_cleaning.wait()
            await turns(100)
            await task.step("slow", lambda: has_begun.set() or turns(200))

        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(sibling())
                group.create_task(nested() if slow == "branch" else clean_up_after(nested()))
        except* StepFailedError:
            await task.step("fallback", int)

    outcome = await run_handler(handler)
    assert (outcome.failure, list(outcome.journal)) == (None, ["bad", "slow", "fallback"])


async def test_steps_run_in_their_callers_tasks_again_after_a_groups_failure():
    """Also if only tasks that the handler starts afterwards call them."""

    async def handler(task: Attempt):
        async def branch(name):
            caller = asyncio.current_task()
            return await task.step(name, lambda: asyncio.current_task() is caller)

        try:
            async with asyncio.TaskGroup() as group:
                for name in "ab":
                    group.create_task(task.step(name, decline))
        except* StepFailedError:
            await turns(100)
        return await asyncio.gather(branch("c"), branch("d"))

    assert (await run_handler(handler)).value() == [True, True]
