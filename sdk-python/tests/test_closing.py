"""A closed client ends every call in flight, and does not reconnect."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import signal
import socket
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from scripted_server import PATIENCE_S, ScriptedServer

from cronoq import Backoff, Client, TaskSpec, TlsOptions, blocking
from cronoq._proto import task_pb2, tasks_pb2
from cronoq.client._loop_thread import LoopThread
from cronoq.errors import ClosedError, CronoqError, UnsupportedError

QUICK = Backoff(initial=0.001, maximum=0.01)


async def _first(client: Client) -> Any:
    return await anext(aiter(client.watch()))


async def _many(client: Client) -> Any:
    (answer,) = await client.submit_many([TaskSpec("echo")])
    assert isinstance(answer, Exception)
    raise answer


CALLS: dict[str, Callable[[Client], Awaitable[Any]]] = {
    "batch": lambda client: client.submit_batch([TaskSpec("echo")]),
    "get": lambda client: client.get(5),
    "retry": lambda client: client.retry(5),
    "submit": lambda client: client.submit("echo"),
    "submit_keyed": lambda client: client.submit("echo", key="k"),
    "submit_many": _many,
    "wait": lambda client: client.wait(5),
    "wait_by_key": lambda client: client.wait("k"),
    "wait_many": lambda client: client.wait_many([5, 6]),
    "watch": _first,
}


class Silence:
    """Takes every call and never answers."""

    def __init__(self, server: ScriptedServer) -> None:
        self._asked = threading.Event()
        for method in ("Get", "Retry", "Submit", "SubmitBatch", "SubmitMany"):
            server.on(method, self._answer)
        for method in ("WaitMany", "WatchBatches"):
            server.on(method, self._stream)  # type: ignore[arg-type]

    async def _answer(self, _request: Any) -> Any:
        self._asked.set()
        await asyncio.get_running_loop().create_future()

    async def _stream(self, request: Any) -> AsyncIterator[Any]:
        yield await self._answer(request)

    async def asked(self) -> None:
        """Waits for the first call."""
        assert await asyncio.to_thread(self._asked.wait, PATIENCE_S)


@pytest.mark.parametrize("name", CALLS)
async def test_a_call_under_way_ends_with_the_client(server: ScriptedServer, name: str) -> None:
    """At once, and it is not made again."""
    silence = Silence(server)
    client = Client(server.endpoint, backoff=QUICK)
    call = asyncio.ensure_future(CALLS[name](client))
    await silence.asked()
    await client.close()
    with pytest.raises(ClosedError):
        await asyncio.wait_for(call, PATIENCE_S)
    assert len(server.calls) == 1
    assert client._caller.connection._channel is None


@pytest.mark.parametrize("name", CALLS)
async def test_a_call_that_waits_to_be_made_again_ends_with_the_client(
    server: ScriptedServer, name: str
) -> None:
    """It connects no more: nobody would close that connection."""
    await server.stop()
    tries: asyncio.Queue[None] = asyncio.Queue()
    client = Client(server.endpoint, backoff=QUICK)
    dial = client._caller.connection.channel

    def channel() -> Any:
        tries.put_nowait(None)
        return dial()

    client._caller.connection.channel = channel  # type: ignore[method-assign]
    call = asyncio.ensure_future(CALLS[name](client))
    for _ in range(3):
        await asyncio.wait_for(tries.get(), PATIENCE_S)
    await client.close()
    with pytest.raises(ClosedError):
        await asyncio.wait_for(call, PATIENCE_S)
    assert client._caller.connection._channel is None


async def test_blocking_calls_of_other_threads_end_with_their_client(
    server: ScriptedServer,
) -> None:
    """Their loop ends, and waiting callers get an error."""
    silence = Silence(server)
    # A call that waits to be made again knows of no end but that of the loop.
    client = blocking.Client(server.endpoint, backoff=Backoff(initial=60, maximum=60))
    call = asyncio.ensure_future(asyncio.to_thread(client.wait, 5))
    await silence.asked()
    await server.stop()
    again = asyncio.ensure_future(asyncio.to_thread(client.get, 5))
    await asyncio.to_thread(client.close)
    for each in (call, again):
        with pytest.raises(ClosedError):
            await asyncio.wait_for(each, PATIENCE_S)


@pytest.mark.parametrize("name", ["submit", "submit_many", "wait", "wait_many"])
async def test_a_certificate_that_cannot_be_read_reaches_every_caller(name: str) -> None:
    """Calls that share a request or a stream hear of it as single ones do."""
    async with Client("https://127.0.0.1:1", tls=TlsOptions(ca="/none.pem")) as client:
        with pytest.raises(FileNotFoundError, match=r"none\.pem"):
            await asyncio.wait_for(CALLS[name](client), PATIENCE_S)


@pytest.mark.parametrize("name", ["follow", "logs", "list", "watch"])
async def test_reading_continues_after_a_cancelled_read(server: ScriptedServer, name: str) -> None:
    """No item is lost or repeated. A watch keeps its stream, since not all events are replayed."""
    gates = [asyncio.Event() for _ in range(3)]
    entries = task_pb2.FeedEntries(entries=[{}]).SerializeToString()

    async def feed(request: Any) -> Any:
        await gates[request.after].wait()
        first = 3 if request.last else request.after + 1
        return tasks_pb2.FeedPart(task_id=1, attempt=1, first=first, count=1, entries=entries)

    async def page(request: Any) -> Any:
        await gates[request.after].wait()
        number = request.after + 1
        return tasks_pb2.ListTasksResponse(
            tasks=[{"id": number, "status": task_pb2.TASK_STATUS_READY}], next_after=number
        )

    async def events(_request: Any) -> AsyncIterator[Any]:
        for number, gate in enumerate(gates, start=1):
            await gate.wait()
            yield tasks_pb2.StatusEvents(
                events=[{"id": number, "status": task_pb2.TASK_STATUS_READY}]
            )

    server.on("ReadFeed", feed)
    server.on("ListTasks", page)
    server.on("WatchBatches", events)  # type: ignore[arg-type]
    async with Client(server.endpoint) as client:
        call, is_feed = getattr(client, name), name in ("follow", "logs")
        items = aiter(call(1) if is_feed else call())
        for number, gate in enumerate(gates, start=1):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await anext(items)
            gate.set()
            item = await asyncio.create_task(anext(items))
            assert (item.number if is_feed else item.id) == number
        await items.aclose()


async def test_cancelled_reads_do_not_hide_a_silent_watch(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither the silence timeout nor the backoff starts again with each read."""
    monkeypatch.setattr("cronoq.client._watch.SILENCE_TIMEOUT_S", 0.05)
    Silence(server)
    async with Client(server.endpoint, backoff=QUICK) as client, asyncio.timeout(PATIENCE_S):
        events = client.watch()
        while len(server.calls) < 2:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(anext(events), 0.002)


@pytest.mark.parametrize("name", ["follow", "logs", "list"])
async def test_reads_that_are_shorter_than_a_request_make_progress(
    server: ScriptedServer, name: str
) -> None:
    """The server's answer arrives although each read is cancelled at once."""
    async with Client(server.endpoint) as client, asyncio.timeout(PATIENCE_S):
        items = aiter(client.list() if name == "list" else getattr(client, name)(1))

        async def poll() -> None:
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(0):
                        await anext(items)
                assert len(server.calls) <= 2

        with pytest.raises(UnsupportedError):
            await poll()


@pytest.mark.parametrize("name", ["follow", "logs", "list", "watch"])
async def test_an_iterator_dropped_after_a_cancelled_read_needs_no_task(
    server: ScriptedServer, name: str
) -> None:
    """The program may close its loop next, which would destroy that task."""
    hooks, left_to_loop = sys.get_asyncgen_hooks(), []
    async with Client(server.endpoint) as client:
        call = getattr(client, name)
        sys.set_asyncgen_hooks(finalizer=left_to_loop.append)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0):
                    async for _ in call(1) if name in ("follow", "logs") else call():
                        pass
        finally:
            sys.set_asyncgen_hooks(*hooks)
    assert not left_to_loop


@pytest.mark.parametrize("is_kept", [False, True])
async def test_a_cancelled_loop_closes_its_watch(server: ScriptedServer, is_kept: bool) -> None:
    """Also while the cancelled task, and so its traceback, is still referenced."""
    opened, closed = asyncio.Event(), asyncio.Event()

    async def events(_request: Any) -> AsyncIterator[Any]:
        opened.set()
        try:
            yield await asyncio.Future()
        finally:
            closed.set()

    async def read() -> None:
        async for _ in kept or client.watch():
            pass

    server.on("WatchBatches", events)  # type: ignore[arg-type]
    async with Client(server.endpoint) as client, asyncio.timeout(PATIENCE_S):
        kept = client.watch() if is_kept else None
        reader = asyncio.create_task(read())
        await opened.wait()
        reader.cancel()
        await closed.wait()
        assert reader.cancelled()


def test_a_blocking_iterator_continues_after_an_interrupt() -> None:
    """An item that arrives together with the interrupt is kept."""
    reader, interrupted = threading.get_ident(), threading.Event()

    async def numbers() -> AsyncIterator[int]:
        yield 1
        while not interrupted.is_set():  # A signal just before a wait does not end that wait.
            signal.pthread_kill(reader, signal.SIGUSR1)
            interrupted.wait(0.05)
        yield 2
        yield 3

    def interrupt(*_: Any) -> None:
        signal.signal(signal.SIGUSR1, lambda *_: None)
        raise KeyboardInterrupt

    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with contextlib.closing(LoopThread()) as thread:
            items = thread.iterate(numbers())
            assert next(items) == 1
            with pytest.raises(KeyboardInterrupt):
                next(items)
            interrupted.set()
            assert list(items) == [2, 3]
    finally:
        signal.signal(signal.SIGUSR1, previous)


async def test_a_failed_submit_frees_its_payload_without_a_collection() -> None:
    """Large payloads would otherwise pile up during an outage."""

    class Payload(list):
        pass

    alive = weakref.ref(payload := Payload())
    with socket.socket() as unserved, contextlib.ExitStack() as restore:
        unserved.bind(("127.0.0.1", 0))
        gc.disable()
        restore.callback(gc.enable)
        async with Client(f"127.0.0.1:{unserved.getsockname()[1]}", deadline=0.2) as client:
            with contextlib.suppress(CronoqError):
                await client.submit("echo", payload)
            with contextlib.suppress(CronoqError):
                await client.submit("echo")  # The client keeps its last error.
            with contextlib.suppress(CronoqError):
                await client.submit_batch([TaskSpec("echo", payload)])
        del payload
        assert alive() is None
