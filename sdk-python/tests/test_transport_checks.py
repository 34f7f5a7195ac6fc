"""The health checks that keep calls off a new connection until it is known to work."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
import pytest
from scripted_server import PATIENCE_S, Refusal, ScriptedServer
from scripted_tasks import play_get

from cronoq import Client, ClientOptions
from cronoq._proto import tasks_pb2
from cronoq.errors import (
    DeadlineError,
    PermissionDeniedError,
    UnavailableError,
)
from cronoq.transport._calls import GET, WATCH_BATCHES
from cronoq.transport._client_connection import Connection
from cronoq.transport._connection import _FAILING, Channel
from cronoq.transport._endpoint import parse_configured


class _HeldCheck(grpc.GenericRpcHandler):
    """Leaves health checks unanswered, and passes other calls to a scripted server."""

    def __init__(self) -> None:
        self.script = ScriptedServer()

    def service(self, details: Any) -> Any:
        if not details.method.startswith("/grpc.health."):
            return self.script.service(details)
        return grpc.unary_unary_rpc_method_handler(self._hold)

    async def _hold(self, _request: bytes, _context: Any) -> None:
        await asyncio.Event().wait()


@pytest.fixture
async def unchecked() -> AsyncIterator[ScriptedServer]:
    """A server that answers no health check."""
    handler, server = _HeldCheck(), grpc.aio.server()
    server.add_generic_rpc_handlers([handler])
    handler.script.port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield handler.script
    await server.stop(None)


@pytest.mark.parametrize("method", ["Get", "WaitMany", "WatchBatches"])
async def test_only_short_health_checks_wait_for_a_new_connection(unchecked, method, monkeypatch):
    """After an early GOAWAY, gRPC may retry whatever waits there until its deadline."""
    states, make = [], Channel._callable

    def note_state(channel, *arguments):
        states.append(channel.is_connected())
        return make(channel, *arguments)

    async def refuse(_request):
        raise Refusal(grpc.StatusCode.PERMISSION_DENIED)

    async def refuse_stream(request):
        yield await refuse(request)

    monkeypatch.setattr(Channel, "_callable", note_state)
    unchecked.on(method, refuse if method == "Get" else refuse_stream)
    async with Client(unchecked.endpoint, deadline=PATIENCE_S) as client:
        calls = {
            "Get": lambda: client.get(1),
            "WaitMany": lambda: client.wait(1),
            "WatchBatches": lambda: anext(aiter(client.watch())),
        }
        with pytest.raises(PermissionDeniedError):
            await calls[method]()
    assert states == [True]


@contextlib.asynccontextmanager
async def _goaway_after_a_failure(
    port: int = 0,
) -> AsyncIterator[tuple[int, Callable[[Channel], Awaitable[None]]]]:
    """Begins its second connection with a GOAWAY, and closes all others.

    Yields its port, and a function that waits until a channel has reconnected.
    """
    settings_and_goaway = bytes.fromhex("000000040000000000 000008070000000000 7fffffff00000000")
    writers: list[asyncio.StreamWriter] = []

    def accept(_reader, writer):
        writers.append(writer)
        if len(writers) == 2:
            writer.write(settings_and_goaway)
        else:
            writer.close()

    async def reconnected(channel: Channel) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while len(writers) < 2 or (  # noqa: ASYNC110 - no event tells the state
                len(writers) == 2 and channel._state() == _FAILING
            ):
                await asyncio.sleep(0)

    async with await asyncio.start_server(accept, "127.0.0.1", port) as server:
        try:
            yield server.sockets[0].getsockname()[1], reconnected
        finally:
            server.abort_clients()


async def test_a_failed_shard_lookup_has_the_next_connection_checked(server) -> None:
    """After a failure gRPC reconnects unasked, and that connection may begin with a GOAWAY."""
    play_get(server)
    connection = Connection(ClientOptions(), parse_configured(server.endpoint, tls=False))
    with contextlib.closing(connection):
        channel = connection.channel()
        await channel.unary(GET, tasks_pb2.GetRequest(), PATIENCE_S)
        await server.stop()
        async with asyncio.timeout(PATIENCE_S):
            while channel.is_connected():  # noqa: ASYNC110 - no event tells the state
                await asyncio.sleep(0)
        async with _goaway_after_a_failure(server.port) as (_, reconnected):
            assert await asyncio.to_thread(channel.is_sharded, PATIENCE_S) is None
            await reconnected(channel)
            with pytest.raises(UnavailableError) as refused:
                await channel.unary(GET, tasks_pb2.GetRequest(), 1.0)
            assert refused.value.executed is False


@pytest.mark.parametrize("is_stream", [False, True])
async def test_no_call_starts_on_a_connection_that_began_with_a_goaway(is_stream) -> None:
    """After a failure gRPC makes it unasked, and would block the loop until the deadline."""
    async with _goaway_after_a_failure() as (port, reconnected):
        connection = Connection(ClientOptions(), parse_configured(f"127.0.0.1:{port}", tls=False))
        with contextlib.closing(connection):
            channel = connection.channel()
            channel.try_connect(PATIENCE_S)
            await reconnected(channel)
            with pytest.raises(UnavailableError) as refused:
                await (
                    anext(aiter(channel.stream(WATCH_BATCHES, tasks_pb2.WatchRequest(), 1.0)))
                    if is_stream
                    else channel.unary(GET, tasks_pb2.GetRequest(), 1.0)
                )
            assert refused.value.executed is False
            assert not connection.channel().is_connected()


async def test_a_stream_opens_on_a_new_connection_while_nobody_reads(unchecked) -> None:
    """A watch whose first read has timed out must not miss what happens until the next."""
    opened = asyncio.Event()

    async def watch(_request):
        opened.set()
        yield tasks_pb2.StatusEvents()

    unchecked.on("WatchBatches", watch)
    connection = Connection(ClientOptions(), parse_configured(unchecked.endpoint, tls=False))
    with contextlib.closing(connection):
        stream = connection.channel().stream(WATCH_BATCHES, tasks_pb2.WatchRequest(), None)
        await asyncio.wait_for(opened.wait(), PATIENCE_S)
        assert len([message async for message in stream]) == 1


async def test_the_wait_for_a_connection_ends_at_the_deadline() -> None:
    """The port accepts, and says nothing."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = parse_configured(f"127.0.0.1:{silent.getsockname()[1]}", tls=False)
        connection = Connection(ClientOptions(connect_timeout=10 * PATIENCE_S), endpoint)
        call = connection.channel().unary(GET, tasks_pb2.GetRequest(), 0.2)
        with contextlib.closing(connection), pytest.raises(DeadlineError):
            await asyncio.wait_for(call, PATIENCE_S)
