"""A worker behind a TCP balancer without health checks (RR-08)."""

import asyncio
import contextlib
import itertools
import threading

import grpc
from scripted_server import PATIENCE_S
from scripted_tasks import QUICK

from cronoq import Client, CronoqError, Worker
from cronoq.worker import _connection

# How long the balancer tries a server that is down; longer than gRPC's first backoff.
FAILS_AFTER_S = 0.3


async def _copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while chunk := await reader.read(65_536):
            writer.write(chunk)


async def test_a_worker_gets_past_a_server_that_is_down(server, monkeypatch):
    """Every second connection works, so the worker must not waste one after each failure."""
    monkeypatch.setattr(_connection, "REDIAL_S", PATIENCE_S)
    turns = itertools.count()

    async def balance(reader, writer):
        if next(turns) % 2 == 0:
            asyncio.get_running_loop().call_later(FAILS_AFTER_S, writer.close)
            with contextlib.suppress(OSError):
                await writer.wait_closed()
            return
        responses, requests = await asyncio.open_connection(server.address, server.port)
        await asyncio.gather(_copy(reader, requests), _copy(responses, writer))

    async with asyncio.TaskGroup() as connections:
        balancer = await asyncio.start_server(
            lambda *ends: connections.create_task(balance(*ends)), "127.0.0.1", 0
        )
        port = balancer.sockets[0].getsockname()[1]
        worker = Worker(endpoint=f"127.0.0.1:{port}", backoff=QUICK, connect_timeout=PATIENCE_S)
        worker.handler("any")(lambda _: None)
        async with balancer, worker:
            stream = await server.stream()
            await stream.accept()
            await worker.wait_ready()
            made = next(turns)
            ending = connections.create_task(stream.end_of_worker())
            ending.add_done_callback(lambda _: stream.end())
    assert made == 2


async def test_every_address_of_a_name_gets_connections(server, monkeypatch):
    """A name may have an address per replica, and the first may be a standby."""
    reached, make = set(), grpc.insecure_channel

    async def relay(reader, writer):
        reached.add(writer.get_extra_info("sockname"))
        responses, requests = await asyncio.open_connection(server.address, server.port)
        await asyncio.gather(_copy(reader, requests), _copy(responses, writer))

    async with (
        await asyncio.start_server(relay, "127.0.0.1", 0) as one,
        await asyncio.start_server(relay, "127.0.0.1", 0) as other,
    ):
        ports = [each.sockets[0].getsockname()[1] for each in (one, other)]
        name = "ipv4:" + ",".join(f"127.0.0.1:{port}" for port in ports)
        monkeypatch.setattr(grpc, "insecure_channel", lambda _, options: make(name, options))
        for _ in range(64):
            async with Client(server.endpoint) as client:
                with contextlib.suppress(CronoqError):
                    await client.pools()
            if len(reached) == 2:
                break
    assert len(reached) == 2


async def test_grpc_redials_late_and_resolves_soon(server, monkeypatch):
    """Its own redials escape RR-05, and an old address hides a server that has moved."""
    given = {}
    make = grpc.insecure_channel

    def record(target, options):
        given.update(options)
        return make(target, options)

    monkeypatch.setattr(grpc, "insecure_channel", record)
    worker = Worker(endpoint=server.endpoint, connect_timeout=PATIENCE_S)
    worker.handler("any")(lambda _: None)
    async with asyncio.TaskGroup() as tasks, worker:
        stream = await server.stream()
        await stream.accept()
        await worker.wait_ready()
        tasks.create_task(stream.end_of_worker()).add_done_callback(lambda _: stream.end())
    assert given["grpc.initial_reconnect_backoff_ms"] == given["grpc.max_reconnect_backoff_ms"]
    assert given["grpc.dns_min_time_between_resolutions_ms"] == 1000


async def test_a_worker_retries_a_registration_without_an_answer(server, monkeypatch):
    """A proxy answers keepalive pings itself, so nothing else would end the stream."""
    worker = Worker(endpoint=server.endpoint, backoff=QUICK, connect_timeout=PATIENCE_S)
    worker.handler("any")(lambda _: None)
    loop, deadlines = asyncio.get_running_loop(), asyncio.Queue()

    def record(timer):
        if timer.interval > PATIENCE_S:
            loop.call_soon_threadsafe(deadlines.put_nowait, timer)

    monkeypatch.setattr(threading.Timer, "start", record)
    async with asyncio.TaskGroup() as tasks, worker, asyncio.timeout(PATIENCE_S):
        await server.stream()
        first = await deadlines.get()
        first.function()
        stream = await server.stream()
        await stream.accept()
        await worker.wait_ready()
        second = await deadlines.get()
        assert second.finished.is_set()
        tasks.create_task(stream.end_of_worker()).add_done_callback(lambda _: stream.end())
    assert (first.interval, second.interval) == (PATIENCE_S + 20, PATIENCE_S + 40)
