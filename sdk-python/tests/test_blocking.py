"""The blocking client matches the async one, and works without an event loop."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import gc
import importlib.util
import inspect
import itertools
import logging
import signal
import sys
import threading
from collections.abc import AsyncIterator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from scripted_server import PATIENCE_S, ScriptedServer, result

import cronoq
from cronoq import TaskSpec, TaskStatus, blocking
from cronoq._proto import task_pb2, tasks_pb2
from cronoq.client._loop_thread import LoopThread
from cronoq.client._snapshots import NextChunk
from cronoq.errors import ClosedError, TaskUnknownError

GENERATOR = Path(__file__).parents[1] / "tools" / "gen_blocking.py"


def _generator() -> Any:
    spec = importlib.util.spec_from_file_location("gen_blocking", GENERATOR)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_the_blocking_client_is_what_the_generator_writes() -> None:
    """A change of the async client reaches it by running the generator."""
    module = _generator()
    assert module.formatted(module.generate()) == module.TARGET.read_text()


@pytest.mark.parametrize("name", ["Client", "TaskHandle"])
def test_both_clients_have_the_same_surface(name: str) -> None:
    """Same public names, same parameters."""

    def surface(kind: type) -> dict[str, list[str]]:
        return {
            member: list(inspect.signature(function).parameters)
            for member, function in inspect.getmembers(kind, inspect.isfunction)
            if not member.startswith("_")
        }

    assert surface(getattr(cronoq, name)) == surface(getattr(blocking, name))


def _play(server: ScriptedServer) -> None:
    async def many(request: tasks_pb2.SubmitManyRequest) -> tasks_pb2.SubmitManyResponse:
        answer = tasks_pb2.SubmitManyResponse()
        for number, _ in enumerate(request.tasks, 1):
            answer.outcomes.add().response.id = number
        return answer

    async def waits(request: tasks_pb2.WaitManyRequest) -> AsyncIterator[Any]:
        yield tasks_pb2.TaskResults(results=[result(n) for n in request.ids])

    async def page(_request: Any) -> tasks_pb2.ListTasksResponse:
        return tasks_pb2.ListTasksResponse(tasks=[{"id": 1, "status": 6}, {"id": 2, "status": 6}])

    async def watch(_request: Any) -> AsyncIterator[Any]:
        events = [task_pb2.StatusEvent(id=n, status=6, at_unix_ns=1) for n in (1, 2)]
        yield tasks_pb2.StatusEvents(events=events)
        await asyncio.Event().wait()

    server.on("SubmitMany", many)
    server.on("WaitMany", waits)  # type: ignore[arg-type]
    server.on("ListTasks", page)
    server.on("WatchBatches", watch)  # type: ignore[arg-type]


async def test_calls_return_when_they_are_done(server: ScriptedServer) -> None:
    """On a thread without a loop, as in any script."""
    _play(server)

    def script() -> None:
        with blocking.Client(server.endpoint) as client:
            handle = client.submit("echo", 1)
            assert handle.result() == "done"
            assert handle.wait().status is TaskStatus.SUCCEEDED
            handles = client.submit_many([TaskSpec("a"), TaskSpec("b")])
            assert all(isinstance(handle, blocking.TaskHandle) for handle in handles)
            found = client.wait_many([h for h in handles if isinstance(h, blocking.TaskHandle)])
            assert [client.decode(item) for item in found] == ["done", "done"]
            assert [task.id for task in client.list()] == [1, 2]
            for event in client.watch():
                assert event.id == 1
                break
        with pytest.raises(ClosedError):
            client.get(1)

    await asyncio.to_thread(script)


async def test_threads_share_a_client_and_their_submits_share_requests(
    server: ScriptedServer,
) -> None:
    """Coalescing works across threads too."""
    _play(server)
    client = blocking.Client(server.endpoint)
    count = 4
    barrier = threading.Barrier(count)

    def caller() -> int:
        barrier.wait(PATIENCE_S)
        return client.submit("echo").id

    await asyncio.gather(*(asyncio.to_thread(caller) for _ in range(count)))
    assert sum(len(r.tasks) for r in server.requests("SubmitMany")) == count
    await asyncio.to_thread(client.close)


async def test_errors_are_those_of_the_async_client(server: ScriptedServer) -> None:
    """Typed, and raised where the call was made."""
    import grpc
    from scripted_server import Refusal

    async def get(_request: Any) -> Any:
        raise Refusal(grpc.StatusCode.NOT_FOUND, "no such task", reason="task_unknown")

    server.on("Get", get)
    client = blocking.Client(server.endpoint)
    with pytest.raises(TaskUnknownError, match="no such task"):
        await asyncio.to_thread(client.get, 1)
    await asyncio.to_thread(client.close)


def test_a_blocking_call_on_its_own_loop_is_refused() -> None:
    """It would wait for itself."""
    thread = LoopThread()

    async def inner() -> None:
        thread.run(asyncio.sleep(0))

    with pytest.raises(RuntimeError, match="never ends"):
        thread.run(inner())
    thread.close()
    thread.close()


async def test_lazy_arguments_are_read_on_the_calling_thread(server: ScriptedServer) -> None:
    """Generators see their thread's state, and one that fails leaves the client usable."""
    _play(server)
    local = threading.local()

    def specs() -> Iterator[TaskSpec]:
        reused = [0]
        for number in local.numbers:
            reused[0] = number
            yield TaskSpec("echo", reused)

    def script() -> None:
        local.numbers = [1, 2]
        with blocking.Client(server.endpoint) as client:
            with pytest.raises(ZeroDivisionError):
                client.submit_many(TaskSpec("echo", task.id // 0) for task in client.list())
            client.submit_many(specs())
            assert len(client.wait_many(client.list())) == 2

    await asyncio.to_thread(script)
    sent = [task.payload for request in server.requests("SubmitMany") for task in request.tasks]
    assert sent == [b"[1]", b"[2]"]


@pytest.mark.parametrize("through_app", [False, True])
async def test_a_generator_may_reuse_its_objects(server: ScriptedServer, through_app: bool) -> None:
    """Each task has the values and trace context of its moment; a bad one keeps its place."""
    _play(server)
    current = contextvars.ContextVar("current", default="")

    def specs() -> Iterator[Any]:
        reused: dict[str, str] = {}
        for number in "12":
            reused["n"] = number
            current.set(number)
            yield TaskSpec("echo", reused, tags=reused)
        yield from (TaskSpec("echo", object()), None)

    def script() -> list[Any]:
        app = cronoq.App(server.endpoint, trace_context=lambda: {"n": current.get()})
        with app.blocking as calls:
            return (calls if through_app else calls.client).submit_many(specs())

    answers = await asyncio.to_thread(script)
    assert list(map(type, answers[2:])) == [cronoq.PayloadError, cronoq.errors.InvalidFieldError]
    (request,) = server.requests("SubmitMany")
    sent = [(task.payload, task.tags["n"], task.trace_context["n"]) for task in request.tasks]
    assert sent == [(b'{"n":"1"}', "1", "1"), (b'{"n":"2"}', "2", "2")]


@pytest.mark.parametrize("caller", ["client", "app", "blocking"])
async def test_a_batch_may_come_from_a_generator(server: ScriptedServer, caller: str) -> None:
    """It is read on its own thread and may reuse a dict; the hook sees the program's specs."""
    seen: list[TaskSpec] = []

    async def batch(_request: Any) -> tasks_pb2.SubmitBatchResponse:
        return tasks_pb2.SubmitBatchResponse(tasks=[{"id": 1}, {"id": 2}])

    def on_submit(submission: cronoq.Submission) -> Any:
        seen.extend(submission.tasks)
        return lambda _: None

    def specs(thread: int) -> Any:
        assert threading.get_ident() == thread
        reused: dict[str, str] = {}
        for number in "12":
            reused["n"] = number
            yield TaskSpec("echo", reused, tags=reused)

    def script() -> None:
        with blocking.Client(server.endpoint, on_submit=on_submit) as client:
            client.submit_batch(specs(threading.get_ident()))

    server.on("SubmitBatch", batch)
    if caller == "blocking":
        await asyncio.to_thread(script)
        assert [type(spec.payload) for spec in seen] == [dict, dict]
    else:
        app = cronoq.App(server.endpoint)
        async with app.running():
            await (app if caller == "app" else app.client).submit_batch(
                specs(threading.get_ident())
            )
    (request,) = server.requests("SubmitBatch")
    sent = [(task.payload, task.tags["n"]) for task in request.tasks]
    assert sent == [(b'{"n":"1"}', "1"), (b'{"n":"2"}', "2")]


@pytest.mark.parametrize(("size", "count"), [(1, 64), (40_000, 2)])
def test_a_generator_is_read_in_bounded_chunks(size: int, count: int) -> None:
    """Threads do not switch for each task, and large payloads do not pile up."""
    specs = (TaskSpec("echo", bytes(size)) for _ in range(100))
    assert len(next(iter(cronoq.Client()._read_ahead(specs)))) == count
    assert len(list(specs)) == 100 - count


def test_an_iterator_may_be_collected_on_the_loop() -> None:
    """Its source is closed, whichever thread drops it."""
    thread, closed = LoopThread(), threading.Event()

    async def numbers() -> AsyncIterator[int]:
        try:
            yield 1
        finally:
            closed.set()

    async def drop() -> None:
        held.clear()

    source = numbers()
    held = [thread.iterate(source)]
    next(held[0])
    thread.run(drop())
    assert closed.wait(PATIENCE_S)
    thread.close()


async def test_a_dropped_client_closes_its_channel(server, monkeypatch):
    """The channel is made without the wrapper of an instrumentation."""
    _play(server)
    closed, dial = threading.Event(), grpc.insecure_channel

    def observed(*args, **kwargs):
        channel = dial(*args, **kwargs)
        close = channel.close
        channel.close = lambda: (close(), closed.set())
        return channel

    def script():
        client = blocking.Client(server.endpoint)
        client.submit("echo", 1)
        del client
        for _ in range(200):
            gc.collect()
            if closed.wait(0.1):
                break

    monkeypatch.setattr(grpc, "insecure_channel", functools.wraps(observed)(lambda: None))
    await asyncio.to_thread(script)
    assert closed.is_set()


async def test_a_dropped_client_ends_its_thread(server: ScriptedServer) -> None:
    """Not before its handles and iterators are dropped too."""
    _play(server)

    def script() -> None:
        client = blocking.Client(server.endpoint)
        handle, events = client.submit("echo", 1), client.watch()
        loop, thread = client._thread._loop, client._thread._thread
        assert loop is not None
        assert thread is not None
        del client
        assert handle.result() == "done"
        del handle
        assert next(events).id == 1
        del events
        thread.join(PATIENCE_S)
        assert loop.is_closed()

    await asyncio.to_thread(script)


async def test_a_program_exits_with_unfinished_iterators(server: ScriptedServer) -> None:
    """Nothing waits for the loop's thread at exit, whether or not the client was closed."""
    _play(server)
    program = f"""
from cronoq.blocking import Client
one, other = Client({server.endpoint!r}), Client({server.endpoint!r})
held = [one.list(), one.watch(), other.list(), other.watch()]
list(map(next, held))
other.close()
"""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, stderr=asyncio.subprocess.PIPE
    )
    try:
        _, errors = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    finally:
        if process.returncode is None:
            process.kill()
    assert b"Traceback" not in errors
    assert process.returncode == 0


def test_a_signal_handler_may_call_once_a_generator_has_been_read() -> None:
    """A program may close its client at SIGTERM while `submit_many` waits for the server."""
    thread, caller, handled = LoopThread(), threading.get_ident(), asyncio.Event()

    async def release() -> None:
        handled.set()

    async def total(numbers: Iterable[int | NextChunk]) -> int:
        read = 0
        for number in numbers:
            if isinstance(number, NextChunk):
                await number.wait()
            else:
                read += number
        signal.pthread_kill(caller, signal.SIGUSR1)
        with contextlib.suppress(TimeoutError):  # A signal just before a wait does not end it.
            await asyncio.wait_for(handled.wait(), 1)
        return read

    previous = signal.signal(signal.SIGUSR1, lambda *_: thread.run(release()))
    try:
        assert thread.feed(total, iter([[1], [2]])) == 3
        assert handled.is_set()
    finally:
        signal.signal(signal.SIGUSR1, previous)
        thread.close()


async def test_other_threads_are_served_while_a_generator_is_read(server: ScriptedServer) -> None:
    """A generator may wait for a thread pool that shares the client."""
    _play(server)

    def script() -> list[Any]:
        with ThreadPoolExecutor(1) as pool, blocking.Client(server.endpoint) as client:
            found = (pool.submit(list, client.list()).result(PATIENCE_S) for _ in range(2))
            return client.submit_many(TaskSpec("echo", len(tasks)) for tasks in found)

    assert list(map(type, await asyncio.to_thread(script))) == [blocking.TaskHandle] * 2


def test_a_signal_handler_may_close_at_any_point_of_a_call() -> None:
    """A profile function stands in for the handler, at each function call and return in turn."""
    has_finished = threading.Event()

    def is_interrupted_at(point: int) -> bool:
        thread, points = LoopThread(), itertools.count()
        thread.run(asyncio.sleep(0))
        with contextlib.closing(thread), contextlib.suppress(ClosedError):
            sys.setprofile(lambda *_: next(points) == point and thread.close())
            try:
                assert thread.run(asyncio.sleep(0, 7)) == 7
            finally:
                sys.setprofile(None)
        return next(points) > point

    def script() -> None:
        assert list(itertools.takewhile(is_interrupted_at, itertools.count()))
        has_finished.set()

    threading.Thread(target=script, daemon=True).start()
    assert has_finished.wait(PATIENCE_S)


@pytest.mark.parametrize("name", ["cronoq.client", "cronoq", "cronoq.worker"])
def test_a_log_handler_may_make_a_call_that_logs(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """The handler holds its lock meanwhile. A call for the client's own record is refused."""
    thread, logger = LoopThread(), logging.getLogger(name)
    sent, refused, has_finished = [], [], threading.Event()

    async def send(text: str) -> None:
        logger.warning("outage")
        sent.append(text)

    class Forwarder(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            try:
                thread.run(send(record.msg))
            except RuntimeError:
                refused.append((record.msg, threading.current_thread().daemon))
                has_finished.set()

    monkeypatch.setattr(logger, "handlers", [Forwarder()])
    threading.Thread(target=logger.error, args=("disk full",), daemon=True).start()
    assert has_finished.wait(PATIENCE_S)
    thread.close()
    assert (sent, refused) == (["disk full"], [("outage", False)])  # The exit waits for it.


@pytest.mark.parametrize("is_fed", [False, True])
def test_a_log_handler_that_the_loop_waits_for_gets_an_error(monkeypatch, is_fed):
    """A hook logs on the loop to the handler whose lock the caller holds."""
    thread, logger = LoopThread(), logging.getLogger("shop")
    refused, has_finished = [], threading.Event()

    async def send(_items=()):
        logger.warning("submitting")

    class Pager(logging.Handler):
        def emit(self, record):
            if record.levelno == logging.ERROR:
                try:
                    thread.feed(send, iter([])) if is_fed else thread.run(send())
                except RuntimeError as error:
                    refused.append(str(error))
                    has_finished.set()

    monkeypatch.setattr("cronoq.client._loop_thread._DEADLOCK_CHECK_S", 0.001)
    monkeypatch.setattr(logger, "handlers", [Pager()])
    threading.Thread(target=logger.error, args=("disk full",), daemon=True).start()
    assert has_finished.wait(PATIENCE_S)
    thread.run(send())
    thread.close()
    assert len(refused) == 1
    assert "logs to the Pager" in refused[0]


def test_a_stuck_log_handler_costs_one_thread_and_keeps_the_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Records beyond the limit are counted, and a handler's error loses no later record."""
    logger, released = logging.getLogger("cronoq.client"), threading.Event()
    seen: list[Any] = []

    class Stuck(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            released.wait(PATIENCE_S)
            seen.append(record.args or record.msg)
            if record.msg == "a":
                raise OSError

    async def log() -> None:
        for text in "abcde":
            logger.warning(text)

    monkeypatch.setattr(logger, "handlers", [Stuck()])
    monkeypatch.setattr("cronoq.client._log_queue._MAX_RECORDS", 3)
    for earlier in _log_threads():
        earlier.join(PATIENCE_S)
    with contextlib.closing(LoopThread()) as thread:
        thread.run(log())
    drains = _log_threads()
    released.set()
    assert len(drains) == 1
    drains[0].join(PATIENCE_S)
    assert seen == ["a", "b", "c", (2,)]


def _log_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "cronoq-log"]


def test_iterators_pass_for_native_generators() -> None:
    """Libraries such as Pydantic 1 test the type before they iterate."""
    with blocking.Client() as client:
        tasks, events = client.list(), client._client.watch()
        assert inspect.isgenerator(tasks)
        assert not inspect.isawaitable(tasks)
        tasks.close()
        assert inspect.getgeneratorstate(tasks) == inspect.GEN_CLOSED
        assert inspect.isasyncgen(events)
        assert not events.ag_running
