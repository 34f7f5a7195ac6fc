"""The gRPC listener: port conflicts, and its behaviour as leader and as standby."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from cronoq_server._proto import tasks_pb2, tasks_pb2_grpc, workers_pb2_grpc
from cronoq_server.api.addresses import AddressInUse, claim
from cronoq_server.api.grpc.listener import Listener
from cronoq_server.app import Server
from cronoq_server.config import Address, LimitsConfig, parse
from tests.api.conftest import Edge, reason_of, serving

LOOPBACK = Address("127.0.0.1", 0)


async def closed(reader: asyncio.StreamReader) -> None:
    """Returns when the other side has closed the connection."""
    try:
        while await reader.read(65_536):
            pass
    except ConnectionResetError:
        pass


@pytest.fixture
async def listener() -> AsyncIterator[Listener]:
    """A listener of a server without services."""
    made = Listener(claim(LOOPBACK), LimitsConfig(), ())
    yield made
    await made.close(0)


def test_free_port_is_found() -> None:
    """Port 0 becomes a port that can be used."""
    address = claim(LOOPBACK)
    assert address.port > 0
    assert claim(address) == address


def test_address_of_another_machine_is_refused() -> None:
    """What can't be bound here is named in the error."""
    with pytest.raises(AddressInUse, match=r"192\.0\.2\.1:7070 can't be bound"):
        claim(Address("192.0.2.1", 7070))
    with pytest.raises(AddressInUse, match=r"no\.such\.host\.invalid:1"):
        claim(Address("no.such.host.invalid", 1))


def test_address_in_use_is_named() -> None:
    """A port on which somebody listens is refused, whatever options that one has set."""
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(AddressInUse, match=f"127.0.0.1:{port} is already in use"):
            claim(Address("127.0.0.1", port))


async def test_second_server_on_a_port_is_refused(edge: Edge) -> None:
    """Two servers never share a port, though gRPC would let them."""
    address = edge.server.address
    with pytest.raises(AddressInUse, match=f"{address} is already in use"):
        Server(parse(f"[server]\ngrpc_addr = '{address}'"))


async def test_port_is_held_while_the_server_is_assembled(monkeypatch) -> None:
    """Otherwise the system may assign it to another process that asks for a free one."""

    def listener_after_a_rival(address, *args, **options):
        with socket.socket() as rival, pytest.raises(OSError, match="in use"):
            rival.bind((address.host, address.port))
        return Listener(address, *args, **options)

    monkeypatch.setattr("cronoq_server.app.Listener", listener_after_a_rival)
    async with serving() as edge:
        assert edge.server.address.port


async def test_port_is_held_before_anything_is_served(listener: Listener) -> None:
    """Between the start and the first role nobody else gets the port, by chance or by wish."""
    with pytest.raises(AddressInUse, match=f"{listener.address} is already in use"):
        claim(listener.address)
    await listener.close(0)
    assert claim(listener.address) == listener.address


async def test_standby_refuses_every_call(listener: Listener) -> None:
    """Calls of any kind get `not_leader`, health checks say that it does not serve."""
    await listener.stand_by()
    async with grpc.aio.insecure_channel(str(listener.address)) as channel:
        tasks: Any = tasks_pb2_grpc.TasksStub(channel)
        workers: Any = workers_pb2_grpc.WorkersStub(channel)
        for call in (
            tasks.Submit(tasks_pb2.SubmitRequest()),
            tasks.Watch(tasks_pb2.WatchRequest()).read(),
            workers.Work().read(),
        ):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
            assert reason_of(caught.value)[0] == "NOT_LEADER"
        health: Any = health_pb2_grpc.HealthStub(channel)
        answer = await health.Check(health_pb2.HealthCheckRequest())
        assert answer.status == health_pb2.HealthCheckResponse.NOT_SERVING


async def test_standby_closes_silent_connections(listener: Listener) -> None:
    """A connection on which nothing is said does not stay on a standby."""
    await listener.stand_by()
    host, port = listener.address
    reader, writer = await asyncio.open_connection(host, port)
    await closed(reader)
    writer.close()


async def test_busy_standby_still_says_not_leader(listener: Listener) -> None:
    """A call outlives its connection's age while the event loop is blocked."""
    await listener.stand_by()
    retired = threading.Event()
    with grpc.insecure_channel(str(listener.address)) as channel:
        grpc.channel_ready_future(channel).result(30)
        call = channel.unary_unary("/cronoq.v1.Tasks/Submit").future(b"")
        channel.subscribe(lambda state: state is grpc.ChannelConnectivity.IDLE and retired.set())
        assert retired.wait(30)
        with pytest.raises(grpc.FutureTimeoutError):
            call.result(0.3)
        assert reason_of(await asyncio.to_thread(call.exception))[0] == "NOT_LEADER"


async def test_a_burst_of_calls_is_answered(listener: Listener) -> None:
    """By default, gRPC cancels calls at random once 1000 wait for the event loop."""
    await listener.lead()
    async with grpc.aio.insecure_channel(str(listener.address)) as channel:
        check: Any = channel.unary_unary("/grpc.health.v1.Health/Check")
        await check(b"")
        calls = [check(b"") for _ in range(1500)]
        assert {await call.code() for call in calls} == {grpc.StatusCode.OK}


@pytest.mark.parametrize("closes", [False, True])
async def test_a_health_watch_reports_the_end_of_leadership(listener: Listener, closes) -> None:
    """It then ends by itself, so that a stop does not wait for it."""
    await listener.lead()
    async with grpc.aio.insecure_channel(str(listener.address)) as channel:
        watch = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
        assert (await watch.read()).status == health_pb2.HealthCheckResponse.SERVING
        await (listener.close(5) if closes else listener.stand_by())
        assert (await watch.read()).status == health_pb2.HealthCheckResponse.NOT_SERVING
        assert await watch.code() == grpc.StatusCode.OK


@pytest.mark.parametrize("leads", [False, True])
async def test_the_health_list_agrees_with_the_checks(listener: Listener, leads) -> None:
    """Older releases of the library lack the call, and gRPC says so by itself."""
    await (listener.lead() if leads else listener.stand_by())
    async with grpc.aio.insecure_channel(str(listener.address)) as channel:
        call = channel.unary_unary("/grpc.health.v1.Health/List")(b"")
        if not hasattr(health_pb2, "HealthListResponse"):
            assert await call.code() == grpc.StatusCode.UNIMPLEMENTED
            return
        statuses = health_pb2.HealthListResponse.FromString(await call).statuses
        assert (statuses[""].status == health_pb2.HealthCheckResponse.SERVING) == leads
        check = health_pb2_grpc.HealthStub(channel).Check
        for name, listed in statuses.items():
            assert await check(health_pb2.HealthCheckRequest(service=name)) == listed


async def test_roles_change_on_one_port(listener: Listener) -> None:
    """The port is served through every change of role, and says which role it is."""
    for role, status in (
        (listener.stand_by, health_pb2.HealthCheckResponse.NOT_SERVING),
        (listener.lead, health_pb2.HealthCheckResponse.SERVING),
        (listener.stand_by, health_pb2.HealthCheckResponse.NOT_SERVING),
    ):
        await role()
        async with grpc.aio.insecure_channel(str(listener.address)) as channel:
            health: Any = health_pb2_grpc.HealthStub(channel)
            answer = await health.Check(health_pb2.HealthCheckRequest(), wait_for_ready=True)
            assert answer.status == status


@pytest.mark.regression("R34")
async def test_connections_that_say_nothing_are_closed() -> None:
    """Silent sockets are reaped, and who talks beside them is served."""
    async with serving("[limits]\nidle_connection_timeout_s = 0.2\n") as edge:
        watch = await edge.keep_busy()
        host, port = edge.server.address
        silent = [await asyncio.open_connection(host, port) for _ in range(50)]
        assert await edge.submit()
        for reader, writer in silent:
            await closed(reader)
            writer.close()
        assert await edge.submit()
        watch.cancel()


async def test_closed_connections_of_another_listener_do_not_block_the_port() -> None:
    """The side that closes first leaves its port in TIME_WAIT."""
    with socket.create_server(LOOPBACK) as earlier:
        address = Address(*earlier.getsockname())
        with socket.create_connection(address):
            earlier.accept()[0].close()
    listener = Listener(claim(address), LimitsConfig(), ())
    await listener.lead()
    await listener.close(0)


async def test_calls_that_queued_up_are_answered_before_a_stop(monkeypatch) -> None:
    """They come while the event loop is blocked, as it is during a takeover."""
    monkeypatch.setattr("cronoq_server.api.grpc.listener.QUIET_S", 0.5)
    listener = Listener(claim(LOOPBACK), LimitsConfig(), ())
    await listener.lead()
    with grpc.insecure_channel(str(listener.address)) as channel:
        check = channel.unary_unary("/grpc.health.v1.Health/Check")
        await asyncio.to_thread(check, b"")
        calls = [check.future(b"") for _ in range(20)]
        await listener.close(5)
        assert {call.code() for call in calls} == {grpc.StatusCode.OK}
