"""Cancellations that come from a library, and those that leave a library's thread running."""

import asyncio
import signal
import threading

import anyio.to_thread
import gevent
import pytest

from cronoq import Attempt, JsonCodec, Step, StepFailedError
from cronoq.steps import _anyio_threads
from cronoq.testing import run_handler, run_task
from cronoq.worker._shutdown import may_come_from_signal


@pytest.mark.parametrize("form", ["async", "timed", "thread", "blocking"])
async def test_a_cancelled_error_from_the_function_is_a_failed_try(form):
    """Nobody has cancelled the step, so its retries and the fallback apply."""
    step, tries = Step("pay", retries=4, timeout=60 if form == "timed" else None), []

    async def pay():
        tries.append(None)
        response = asyncio.get_running_loop().create_future()
        response.get_loop().call_soon(response.cancel)
        await response

    async def handler(task: Attempt):
        call = (asyncio.to_thread, lambda: asyncio.run(pay())) if form == "thread" else (pay,)
        try:
            await task.step(step, *call)
        except StepFailedError as error:
            return error.error_type

    def blocking(task: Attempt):
        try:
            task.step_blocking(step, pay)
        except StepFailedError as error:
            return error.error_type

    outcome = await run_task(blocking if form == "blocking" else handler)
    assert (outcome.value(), len(tries)) == ("CancelledError", 5)


async def test_a_cancelled_step_uses_no_try():
    """A cancellation from outside still fails the attempt."""

    async def handler(task: Attempt):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await task.step(Step("pay", retries=0), asyncio.Event().wait)

    outcome = await run_handler(handler)
    assert ("was cancelled" in outcome.failure, outcome.journal) == (True, {})


async def test_an_abandoned_anyio_thread_does_not_defeat_the_timeout():
    """The fallback runs."""
    may_end = threading.Event()

    async def handler(task: Attempt):
        step = Step("bid", timeout=0.001, retries=0)
        try:
            return await task.step(
                step, anyio.to_thread.run_sync, may_end.wait, 30, abandon_on_cancel=True
            )
        except StepFailedError as error:
            return error.error_type

    outcome = await run_handler(handler)
    may_end.set()
    assert outcome.value() == "TimeoutError"


@pytest.mark.parametrize("is_step", [True, False])
@pytest.mark.parametrize("abandons", [True, False])
@pytest.mark.parametrize("version", ["4.16.0", "4.17.0"])
async def test_a_cancelled_anyio_call_is_reported(is_step, abandons, version, caplog, monkeypatch):
    """Unless the caller asked to abandon it, or AnyIO is new enough to wait for it."""
    monkeypatch.setattr("importlib.metadata.version", lambda _: version)
    monkeypatch.setattr(_anyio_threads, "_waits", _anyio_threads._waits.__wrapped__)

    def bid(caller):
        caller.get_loop().call_soon_threadsafe(caller.cancel)

    async def handler(task: Attempt):
        run_sync, caller = anyio.to_thread.run_sync, asyncio.current_task()
        if is_step:
            await task.step("bid", run_sync, bid, caller, abandon_on_cancel=abandons)
        else:
            await run_sync(bid, caller, abandon_on_cancel=abandons)

    await asyncio.wait([asyncio.create_task(run_handler(handler))])
    assert ("may still be running" in caplog.text) == (not abandons and version == "4.16.0")


class _Panic(BaseException):
    """Like a Rust extension's `PanicException`, it is no `Exception`."""

    __module__ = "pyo3_runtime"


async def test_a_base_exception_of_an_async_handler_is_reported():
    """It fails the attempt with its own message, as in a sync handler."""

    async def handler():
        raise _Panic("boom")

    assert (await run_handler(handler)).failure == "_Panic: boom"


@pytest.mark.parametrize("is_async", [True, False], ids=["async", "sync"])
async def test_a_panic_uses_a_try_of_its_step(is_async):
    """With `retries=0`, the function runs once and the handler can fall back."""
    step, tries = Step("pay", retries=0), []

    def pay():
        tries.append(1)
        raise _Panic

    async def handler(task: Attempt):
        try:
            await task.step(step, pay)
        except StepFailedError as error:
            return error.error_type

    def blocking(task: Attempt):
        try:
            task.step_blocking(step, pay)
        except StepFailedError as error:
            return error.error_type

    outcome = await run_task(handler if is_async else blocking)
    assert len(tries) == 1
    assert outcome.value() == "_Panic"


@pytest.mark.parametrize("error", [KeyboardInterrupt, pytest.fail.Exception])
async def test_an_interrupt_passes_through_step_and_handler(error):
    """Ctrl-C still ends a program, and `pytest.fail` a test."""

    def pay():
        raise error

    async def handler(task: Attempt):
        await task.step(Step("pay", retries=0), pay)

    with pytest.raises(error):
        await run_handler(handler)


async def test_a_control_flow_exception_passes_through_a_step():
    """It uses no try, so the handler can catch it by its class."""

    class Found(BaseException):
        pass

    def search():
        raise Found

    async def handler(task: Attempt):
        with pytest.raises(Found):
            await task.step(Step("search", retries=1), search)
        return "found"

    assert (await run_handler(handler)).value() == "found"


async def test_gevent_cancels_a_step_from_outside():
    """A timeout around the step reaches its block, and one inside it the handler."""

    def throw(error):
        raise error

    def time_out():
        with gevent.Timeout(60) as own:
            raise own

    def handler(task: Attempt):
        with gevent.Timeout(60, False) as around:
            task.step_blocking(Step("around", retries=0), throw, around)
        with pytest.raises(gevent.GreenletExit):
            task.step_blocking(Step("killed", retries=0), throw, gevent.GreenletExit())
        with pytest.raises(gevent.Timeout):
            task.step_blocking(Step("inside", retries=0), time_out)
        gevent.get_hub().destroy()
        return "fallback"

    assert (await run_handler(handler)).value() == "fallback"


@pytest.mark.parametrize("phase", ["payload", "output"])
async def test_a_base_exception_of_a_codec_fails_the_task(phase):
    """Otherwise a sync handler's thread would never report its attempt."""

    class Panicking(JsonCodec):
        def decode(self, *_):
            if phase == "payload":
                raise _Panic

        def encode(self, value):
            if value == "output":
                raise _Panic
            return super().encode(value)

    outcome = await run_handler(lambda _payload: "output", 1, codec=Panicking())
    assert outcome.is_permanent
    assert outcome.failure.startswith(phase)


@pytest.mark.parametrize("has_runner", [True, False])
def test_a_real_interrupt_is_not_the_handlers_own(has_runner):
    """Python raises it at the first Ctrl-C, and `asyncio.run` at the second."""

    def press():
        signal.raise_signal(signal.SIGINT)

    def check():
        with pytest.raises(KeyboardInterrupt) as caught:
            press()
        assert may_come_from_signal(caught.value)

    async def main():
        press()
        check()

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        if has_runner:
            with pytest.raises(KeyboardInterrupt):
                asyncio.run(main())
        else:
            check()
    finally:
        signal.signal(signal.SIGINT, previous)
