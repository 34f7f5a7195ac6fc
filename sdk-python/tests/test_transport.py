"""Connections: how they fail, when they are left, and how fast they are read."""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import threading
from collections.abc import Iterator
from typing import Any, Self

import grpc
import pytest
from scripted_server import PATIENCE_S, Refusal, ScriptedServer, accept_and_end
from scripted_tasks import QUICK, play_get, quick_worker

from cronoq import Client, ClientOptions, Keepalive
from cronoq._proto import task_pb2, tasks_pb2
from cronoq.errors import (
    NotLeaderError,
    StoppingError,
    UnavailableError,
)
from cronoq.transport._calls import GET
from cronoq.transport._client_connection import Connection
from cronoq.transport._connection import STREAM_BUFFER, Dialer, ServerStream
from cronoq.transport._endpoint import parse_configured


async def test_a_refused_call_may_have_been_executed(server: ScriptedServer) -> None:
    """UNAVAILABLE alone says nothing."""

    async def get(_request: Any) -> Any:
        raise Refusal(grpc.StatusCode.UNAVAILABLE, "reset")

    server.on("Get", get)
    connection = Connection(ClientOptions(), parse_configured(server.endpoint, tls=False))
    with pytest.raises(UnavailableError) as caught:
        await connection.channel().unary(GET, tasks_pb2.GetRequest(), PATIENCE_S)
    assert caught.value.executed is None
    connection.close()


@pytest.mark.parametrize("reason", ["store_unavailable", "of_a_later_version"])
async def test_an_answer_with_a_reason_came_from_a_server(
    server: ScriptedServer, reason: str
) -> None:
    """Whatever its text quotes: the call may have been executed."""

    async def get(_request: Any) -> Any:
        text = "the store: connection refused, name resolution failed"
        raise Refusal(grpc.StatusCode.UNAVAILABLE, text, reason=reason)

    server.on("Get", get)
    connection = Connection(ClientOptions(), parse_configured(server.endpoint, tls=False))
    with pytest.raises(UnavailableError) as caught:
        await connection.channel().unary(GET, tasks_pb2.GetRequest(), PATIENCE_S)
    assert caught.value.executed is None
    connection.close()


@pytest.mark.regression("R14")
@pytest.mark.parametrize("reason", ["NOT_LEADER", "STOPPING"])
async def test_a_connection_to_a_standby_is_left_for_another(
    server: ScriptedServer, reason: str
) -> None:
    """The next call dials anew, as long as that does not become a storm; calls under way go on."""
    leads = asyncio.Event()
    arrived = asyncio.Event()

    async def get(request: Any) -> Any:
        if request.task.id == 1:
            arrived.set()
            await leads.wait()
            return task_pb2.TaskInfo(id=1, status=task_pb2.TASK_STATUS_READY)
        raise Refusal(grpc.StatusCode.UNAVAILABLE, "elsewhere", reason=reason)

    async def ask(task_id: int) -> task_pb2.TaskInfo:
        request = tasks_pb2.GetRequest(task=task_pb2.TaskRef(id=task_id))
        return await connection.channel().unary(GET, request, PATIENCE_S)

    server.on("Get", get)
    connection = Connection(ClientOptions(), parse_configured(server.endpoint, tls=False))
    first = connection.channel()
    waiting = asyncio.create_task(ask(1))
    await arrived.wait()
    first.made_at += 3600.0
    with pytest.raises((NotLeaderError, StoppingError)):
        await ask(2)
    assert connection.channel() is first
    first.made_at -= 2 * 3600.0
    with pytest.raises((NotLeaderError, StoppingError)):
        await ask(2)
    second = connection.channel()
    assert second is not first
    second.made_at -= 3600.0
    with pytest.raises((NotLeaderError, StoppingError)):
        await ask(2)
    leads.set()
    assert (await waiting).id == 1
    connection.close()


@pytest.mark.regression("R8")
async def test_a_server_that_accepts_and_stays_silent_times_out(server: ScriptedServer) -> None:
    """Within the time for one connection; the worker goes back to its own endpoint."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        metadata = (("cronoq-shard-endpoint", url),)
        code = grpc.StatusCode.FAILED_PRECONDITION
        server.refuse_streams(Refusal(code, "elsewhere", metadata=metadata))
        await accept_and_end(server, quick_worker(server.endpoint, connect_timeout=0.1))


def _is_open(channel: grpc.Channel) -> bool:
    try:
        channel._channel.check_connectivity_state(False)
    except ValueError:
        return False
    return True


@pytest.mark.parametrize("connect_timeout", [5, math.inf])
async def test_a_client_leaves_a_channel_that_does_not_recover(
    server, monkeypatch, connect_timeout
):
    """The first two stand for channels whose resolver backs off. Only one stays open."""

    async def get(_request):
        # gRPC's threads may report the end of the failed calls late.
        while not all(one.is_idle for one in client._caller.connection._retired):  # noqa: ASYNC110
            await asyncio.sleep(0)
        return task_pb2.TaskInfo(id=1, status=task_pb2.TASK_STATUS_READY)

    server.on("Get", get)
    monkeypatch.setattr("cronoq.transport._client_connection.RESOLVE_AFTER_S", 0.01)
    make, made = grpc.insecure_channel, []
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))

        def dial(_name, options):
            port = refusing.getsockname()[1] if len(made) < 2 else server.port
            made.append(make(f"127.0.0.1:{port}", options))
            return made[-1]

        monkeypatch.setattr(grpc, "insecure_channel", dial)
        endpoint = f"localhost:{server.port}"
        async with Client(endpoint, backoff=QUICK, connect_timeout=connect_timeout) as client:
            assert (await client.get(1)).id == 1
            assert sum(map(_is_open, made)) == 1


class Tunnel:
    """Carries bytes to a server until it is told to lose them, without closing anything."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._tasks: list[asyncio.Task[None]] = []
        self._lost: set[asyncio.Task[None]] = set()
        self.endpoint = ""

    async def __aenter__(self) -> Self:
        self._listener = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        host, port = self._listener.sockets[0].getsockname()
        self.endpoint = f"{host}:{port}"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._listener.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def lose(self) -> None:
        """Drops all further bytes of the present connections; new ones are carried."""
        self._lost.update(self._tasks)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", self._port)
        for source, target in ((reader, inner_writer), (inner_reader, writer)):
            self._tasks.append(asyncio.create_task(self._carry(source, target)))

    async def _carry(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        try:
            while chunk := await source.read(65536):
                if asyncio.current_task() not in self._lost:
                    target.write(chunk)
        except ConnectionError:
            pass
        finally:
            target.close()


@pytest.mark.regression("R8")
async def test_a_half_open_connection_is_noticed_by_keepalive(server: ScriptedServer) -> None:
    """Packets are lost and nobody says so; the worker opens a new stream by itself."""
    keepalive = Keepalive()
    # Options refuse so short a time, since real servers do.
    object.__setattr__(keepalive, "interval", 0.1)
    object.__setattr__(keepalive, "timeout", 0.1)
    async with Tunnel(server.port) as tunnel:
        connections = asyncio.Semaphore(0)
        worker = quick_worker(
            tunnel.endpoint, keepalive=keepalive, on_connect=lambda _: connections.release()
        )

        async def accept_all() -> None:
            # On a slow machine, so short a keepalive ends healthy connections too.
            while True:
                with contextlib.suppress(Exception):
                    stream = await server.stream()
                    await stream.accept()

        accepting = asyncio.create_task(accept_all())
        async with asyncio.timeout(PATIENCE_S), worker:
            await connections.acquire()
            tunnel.lose()
            await connections.acquire()
            accepting.cancel()
            await server.stop()


async def test_ipv6_endpoints_work() -> None:
    """With brackets, as in URLs."""
    listening = ScriptedServer()
    listening.address = "[::1]"
    await listening.start()
    play_get(listening)
    async with Client(f"http://[::1]:{listening.port}") as client:
        assert (await client.get(1)).id == 1
    await listening.stop()


class _EndlessCall:
    """A call whose server always has another message, and which counts those taken."""

    def __init__(self) -> None:
        self.taken = 0
        self.given = 0
        self.too_many = False
        self.is_full = threading.Event()

    def __iter__(self) -> Iterator[int]:
        while not self.too_many:
            self.taken += 1
            self.too_many = self.taken > self.given + STREAM_BUFFER + 1
            if self.taken == self.given + STREAM_BUFFER + 1:
                self.is_full.set()
            yield self.taken

    def cancel(self) -> None:
        """Ends the call."""
        self.too_many = True


@pytest.mark.regression("R28")
async def test_a_stream_is_read_no_faster_than_its_reader_reads() -> None:
    """A watcher that stands still holds the server back instead of filling memory."""
    call = _EndlessCall()
    stream: ServerStream[int] = ServerStream(call, asyncio.get_running_loop())
    messages = aiter(stream)
    for number in range(1, 200):
        assert await asyncio.to_thread(call.is_full.wait, PATIENCE_S)
        assert not call.too_many
        call.is_full.clear()
        call.given = number
        assert await anext(messages) == number
    stream.cancel()


def test_a_host_is_never_taken_for_a_scheme(monkeypatch: pytest.MonkeyPatch) -> None:
    """To gRPC, `unix:7070` is the socket file `7070`. No call is made, so nothing is resolved."""
    targets, make = [], grpc.insecure_channel

    def noting(target, options):
        targets.append(target)
        return make(target, options=options)

    monkeypatch.setattr(grpc, "insecure_channel", noting)
    Dialer(ClientOptions()).dial(parse_configured("http://unix:7070", tls=False), None).close()
    assert targets == ["dns:///unix:7070"]
