"""An embedded scheduler shares logging, signals and the event loop with its application."""

import asyncio
import decimal
import functools
import logging
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from cronoq import RetryPolicy, Step
from cronoq_server import Attempt, Pool, Scheduler, TaskFailed


def test_a_record_factory_may_set_the_servers_fields(caplog, monkeypatch):
    """A broken handler does no harm either."""

    def factory(*args, **kwargs):
        record = logging.LogRecord(*args, **kwargs)
        record.action = "checkout"
        return record

    async def main():
        async with Scheduler(pools=[Pool("default", lambda number: number)]) as queue:
            return await queue.result(await queue.submit(1))

    caplog.set_level(logging.INFO)
    monkeypatch.setattr(logging, "_logRecordFactory", factory)
    handlers = [caplog.handler, logging.Handler()]  # the base class raises
    monkeypatch.setattr(logging.getLogger("cronoq_server"), "handlers", handlers)
    assert asyncio.run(main()) == 1
    assert "replica" in {record.module for record in caplog.records}


async def test_attempts_do_not_share_a_decimal_context():
    """Each begins with the application's."""
    precision = decimal.getcontext().prec

    async def narrow(_: None) -> int:
        decimal.getcontext().prec -= 1
        return decimal.getcontext().prec

    async with Scheduler(pools=[Pool("default", narrow)]) as queue:
        for _ in range(2):
            assert await queue.result(await queue.submit(None)) == precision - 1


async def test_steps_get_as_many_threads_as_the_default_executor():
    """All of them have to run at once to pass the barrier."""
    barrier = threading.Barrier(40, timeout=60)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(40))

    async def meet(_: None, attempt: Attempt) -> int:
        return await attempt.step("meet", asyncio.to_thread, barrier.wait)

    async with Scheduler(pools=[Pool("default", meet, slots=40)]) as queue:
        ids = [await queue.submit(None) for _ in range(40)]
        assert {await queue.result(one) for one in ids} == set(range(40))


class _ExitOnce:
    def __call__(self, number, _frame):
        signal.signal(number, signal.SIG_DFL)
        sys.exit(3)


def _exit_without_arguments(number, frame):
    del number, frame
    sys.exit(3)


@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize(
    ("number", "on_signal"),
    [
        (signal.SIGTERM, _exit_without_arguments),
        (signal.SIGTERM, _ExitOnce()),
        (signal.SIGHUP, functools.wraps(print)(lambda *_: sys.exit(3))),
    ],
)
def test_a_signal_handlers_exit_ends_the_program(caplog, number, on_signal, in_step):
    """Also if it interrupts a handler. The scheduler still shuts down in order."""

    async def interrupted(_: None, attempt: Attempt) -> None:
        if in_step:
            await attempt.step(
                Step("last", retry=RetryPolicy(max_attempts=1)), signal.raise_signal, number
            )
        else:
            signal.raise_signal(number)

    async def main():
        async with Scheduler(pools=[Pool("default", interrupted)]) as queue:
            await queue.result(await queue.submit(None, retry={"max_attempts": 1}))

    before = signal.signal(number, on_signal)
    try:
        with pytest.raises(SystemExit, match="3"):
            asyncio.run(main())
    finally:
        signal.signal(number, before)
    assert "scheduler was cancelled" not in caplog.text


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGVTALRM])
def test_a_handlers_own_exit_only_fails_its_task(number):
    """Also from its timer, or through a decorator that the handler of SIGTERM has too."""

    def traced(function):
        return functools.wraps(function)(lambda *args: function(*args[:1]))

    async def leave(_: None) -> None:
        traced(sys.exit if number == signal.SIGTERM else signal.raise_signal)(number)

    async def main():
        async with Scheduler(pools=[Pool("default", leave)]) as queue:
            await queue.result(await queue.submit(None, retry={"max_attempts": 1}))

    before = signal.signal(number, traced(lambda _: sys.exit(3)))
    try:
        with pytest.raises(TaskFailed, match="SystemExit"):
            asyncio.run(main())
    finally:
        signal.signal(number, before)


async def test_a_thread_that_cannot_start_costs_one_attempt(monkeypatch):
    """Its work does not run later, and the pool recovers."""
    start, ran = threading.Thread.start, []

    def start_or_fail_once(thread):
        if thread.name.startswith("cronoq-handler"):
            monkeypatch.undo()
            raise RuntimeError("can't start new thread")
        start(thread)

    async with Scheduler(pools=[Pool("default", lambda text: ran.append(text))]) as queue:
        monkeypatch.setattr(threading.Thread, "start", start_or_fail_once)
        with pytest.raises(TaskFailed, match="no thread for the handler"):
            await queue.result(await queue.submit("a", retry={"max_attempts": 1}))
        await queue.result(await queue.submit("b"))
    assert ran == ["b"]


def test_a_call_from_another_loop_of_its_thread_is_refused():
    """The scheduler's loop could not run until the call has ended."""
    queue = Scheduler(pools=[Pool("default", str.upper)])
    with asyncio.Runner() as own:
        own.run(queue.__aenter__())
        with pytest.raises(RuntimeError, match="another event loop of this thread"):
            asyncio.run(queue.submit("a"))
        own.run(queue.__aexit__(None, None, None))


async def test_a_task_that_is_cancelled_while_it_waits_for_a_thread_never_runs(monkeypatch):
    """At the system's limit, it waits for the thread that the pool has."""
    loop, ran = asyncio.get_running_loop(), []
    has_begun, is_waiting, may_end = asyncio.Event(), asyncio.Event(), threading.Event()

    def handler(text):
        ran.append(text)
        loop.call_soon_threadsafe(has_begun.set)
        may_end.wait(60)

    def fail(_thread):
        monkeypatch.undo()
        is_waiting.set()
        raise RuntimeError("can't start new thread")

    async with Scheduler(pools=[Pool("default", handler, slots=2)]) as queue:
        first = await queue.submit("a")
        await has_begun.wait()
        monkeypatch.setattr(threading.Thread, "start", fail)
        second = await queue.submit("b")
        await is_waiting.wait()
        await queue.cancel(second)
        await queue.get(second)  # The abort has been delivered.
        may_end.set()
        await queue.result(first)
    assert ran == ["a"]
