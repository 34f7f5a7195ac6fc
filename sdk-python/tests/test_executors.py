"""Calls that a handler makes in an executor of the application."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.reduction import ForkingPickler

import pytest
from scripted_server import PATIENCE_S, make_lease

from cronoq import App, Worker
from cronoq._proto import workers_pb2
from cronoq.testing import run_handler
from cronoq.worker import _executor


@pytest.mark.parametrize(
    "end", ["returns", "raises", "is shielded", "hangs", "is abandoned", "is in a new default"]
)
async def test_an_aborted_attempt_waits_for_its_call(server, monkeypatch, caplog, end):
    """The wait is bounded, and a call that the handler itself has given up holds nothing."""
    monkeypatch.setattr(_executor, "OWN_EXECUTOR_WAIT_S", 0 if end == "hangs" else 3600)
    loop, worker = asyncio.get_running_loop(), Worker(endpoint=server.endpoint, slots=1)
    _executor.observe_executors(loop)
    has_begun, may_end, is_waiting = threading.Event(), threading.Event(), asyncio.Event()
    is_cancelled = asyncio.Event()

    def charge():
        has_begun.set()
        may_end.wait(PATIENCE_S)
        if end == "raises":
            raise OSError

    @worker.handler("echo")
    async def handler(_payload):
        if end == "is in a new default":
            loop.set_default_executor(ThreadPoolExecutor())
        call = loop.run_in_executor(None if end == "is in a new default" else pool, charge)
        await asyncio.to_thread(has_begun.wait, PATIENCE_S)
        if end == "is abandoned":
            call.cancel()
            await asyncio.wait([call])
            call = loop.create_future()
        is_waiting.set()
        try:
            await (asyncio.shield(call) if end == "is shielded" else call)
        finally:
            is_cancelled.set()

    with ThreadPoolExecutor() as pool:
        async with worker:
            stream = await server.stream()
            await stream.accept(lease_ttl_s=0.3)
            await stream.lease(make_lease(1, lease_ttl_s=3600.0))
            await is_waiting.wait()
            await stream.send(abort=workers_pb2.Abort(lease=1))
            await is_cancelled.wait()
            if end not in ("hangs", "is abandoned"):
                for _ in range(3):  # Earlier ones may be under way.
                    assert list((await stream.expect("heartbeats")).leases) == [1]
                may_end.set()
            [report] = await stream.reports(1)
            assert report.cancelled.lease == 1
            may_end.set()
            ending = asyncio.create_task(stream.end_of_worker())
            ending.add_done_callback(lambda _: stream.end())
        await ending
    assert ("still runs" in caplog.text) == (end == "hangs")


@pytest.mark.parametrize("is_awaited", [False, True])
def test_the_exit_warns_of_a_call_that_outlives_its_handler(caplog, is_awaited):
    """Its thread is a daemon."""
    may_end = threading.Event()

    async def handler():
        call = asyncio.get_running_loop().run_in_executor(None, may_end.wait, PATIENCE_S)
        if is_awaited:
            may_end.set()
            await call

    async def main():
        _executor.observe_executors(asyncio.get_running_loop())
        await run_handler(handler)

    asyncio.run(main())
    may_end.set()
    assert caplog.text.count("the exit cuts off") == (not is_awaited)


@App().task
def square(number: int) -> int:
    """A task function that a process pool may get."""
    return number * number


def test_a_task_function_is_pickled_by_name():
    """Its name no longer refers to the function that it wraps."""
    assert ForkingPickler.loads(ForkingPickler.dumps(square)) is square
