"""Probes find a peer's leader, whatever the route and whichever replica answers first."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, suppress
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from cronoq_server import config, plain_grpc
from cronoq_server._proto import task_pb2
from cronoq_server.api.grpc.listener import StandbyHandler
from cronoq_server.assembly import peer_settings
from cronoq_server.engine.model import ErrorReason
from cronoq_server.sharding import Shard, peers
from cronoq_server.sharding.answers import refusal_of
from cronoq_server.sharding.peers import Peer, Peers, PeerSettings, open_channel
from tests.api.certificates import Place
from tests.ports import free_ports
from tests.relay import Relay

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


@asynccontextmanager
async def answering(
    status: health_pb2.HealthCheckResponse.ServingStatus,
    *others: grpc.GenericRpcHandler,
    streams: int = 1000,
) -> AsyncIterator[int]:
    """A server that answers probes so, and other calls as it is told; gives its port."""
    server = grpc.aio.server(
        options=[("grpc.max_concurrent_streams", streams), ("grpc.http.overload_protection", 0)]
    )
    server.add_generic_rpc_handlers(others)
    checks = health.aio.HealthServicer()
    await checks.set("cronoq.v1.Tasks", status)
    health_pb2_grpc.add_HealthServicer_to_server(checks, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


@asynccontextmanager
async def peer_at(address: str, timeout_s: float = 30.0) -> AsyncIterator[Peer]:
    """A peer that is reached at an address."""
    shard = Shard("gpu", 2, frozenset({"llm"}), endpoint=f"http://{address}")
    peer = Peer(shard, PeerSettings(timeout_s=timeout_s))
    try:
        yield peer
    finally:
        await peer.close()


NO_ROUTE = {b":status": b"404"}
NO_CALL = {b":status": b"200", b"content-type": b"application/grpc", b"grpc-status": b"12"}


@asynccontextmanager
async def peer_behind_proxy(*answers: dict[bytes, bytes]) -> AsyncIterator[Peer]:
    """A peer whose calls get these HTTP/2 headers in turn, and nothing else."""
    left, writers = [], ExitStack()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.enter_context(closing(writer))
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            await reader.readexactly(24)  # the preface
            writer.write(b"\0\0\0\4\0\0\0\0\0")  # SETTINGS
            while head := await reader.readexactly(9):
                await reader.readexactly(int.from_bytes(head[:3]))
                if head[3] == 1:  # HEADERS, which are answered with the stream's last frame
                    fields = (left.pop(0) if left else NO_ROUTE).items()
                    block = b"".join(b"\0%c%b%c%b" % (len(k), k, len(v), v) for k, v in fields)
                    writer.write(len(block).to_bytes(3) + b"\1\5" + head[5:] + block)

    async with (
        await asyncio.start_server(serve, "127.0.0.1", 0) as proxy,
        peer_at(f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}") as peer,
    ):
        with writers:  # an error that is kept holds its connection open
            await peer._await_connection(0, None)
            left += answers
            yield peer


async def test_a_proxy_s_404_is_an_outage_and_not_an_old_server() -> None:
    """Pins gRPC's text, since both have the code UNIMPLEMENTED."""
    async with peer_behind_proxy(NO_ROUTE, NO_CALL) as peer:
        for reason in (ErrorReason.SHARD_UNAVAILABLE, ErrorReason.UNSUPPORTED):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await peer.call("/any/Call", task_pb2.TaskSpec(), task_pb2.TaskSpec, (), 30)
            assert refusal_of(caught.value, peer.shard).reason is reason


@pytest.mark.parametrize("second", [NO_ROUTE, NO_CALL])
async def test_a_probe_without_a_route_asks_for_a_service(second: dict[bytes, bytes]) -> None:
    """A proxy may route cronoq's services, but not health checks."""
    async with peer_behind_proxy(NO_ROUTE, second) as peer:
        await peer.probe()
        assert peer.answers is (second is NO_CALL)


async def test_a_probe_that_is_answered_without_a_message_finds_no_leader() -> None:
    """A proxy may stub the health route; `grpc.aio` then returns None."""
    async with peer_behind_proxy(NO_CALL | {b"grpc-status": b"0"}) as peer:
        await peer.probe()
        assert not peer.answers


async def test_a_leader_is_found_behind_a_balancer_that_knows_no_roles() -> None:
    """One probe is enough, wherever the balancer begins."""
    async with AsyncExitStack() as stack:
        ports = [
            await stack.enter_async_context(answering(status)) for status in (SERVING, NOT_SERVING)
        ]
        front = await stack.enter_async_context(Relay(ports))
        for _ in range(4):
            peer = await stack.enter_async_context(peer_at(front.address))
            await peer.probe()
            assert peer.answers
            assert not peer.stands_by


async def test_a_leader_is_found_at_the_second_address_of_a_name(monkeypatch) -> None:
    """The name has an address per replica."""
    make = plain_grpc.insecure_channel
    async with answering(NOT_SERVING) as standby, answering(SERVING) as leader:
        name = f"ipv4:127.0.0.1:{standby},127.0.0.1:{leader}"
        monkeypatch.setattr(plain_grpc, "insecure_channel", lambda _, options: make(name, options))
        async with peer_at("localhost") as peer:
            for _ in range(8):
                await peer.probe()
            assert peer.answers


async def test_peers_get_the_configured_time_to_answer_a_ping(monkeypatch) -> None:
    """Over a slow link, that answer waits behind a large message."""
    given = {}
    monkeypatch.setattr(plain_grpc, "insecure_channel", lambda _, options: given.update(options))
    settings = peer_settings(config.parse("[limits]\nkeepalive_timeout_s = 120"))
    open_channel(Shard("gpu", 2, frozenset(), endpoint="http://localhost"), settings)
    assert given["grpc.keepalive_timeout_ms"] == given["grpc.http2.ping_timeout_ms"] == 120_000


async def test_standbys_are_distinguished_from_no_answer() -> None:
    """Both do not answer as a leader; who reads the table wants to know which it is."""
    async with answering(NOT_SERVING) as port, peer_at(f"127.0.0.1:{port}") as peer:
        await peer.probe()
        assert (peer.answers, peer.stands_by, peer.leader) == (False, True, None)
    async with peer_at(f"127.0.0.1:{port}") as peer:
        await peer.probe()
        assert (peer.answers, peer.stands_by, peer.leader) == (False, False, None)


async def test_a_peer_far_away_is_found() -> None:
    """A connection may take its time to be there; it is not begun anew again and again."""
    async with AsyncExitStack() as stack:
        port = await stack.enter_async_context(answering(SERVING))
        way = await stack.enter_async_context(Relay([port]))
        way.requests.delay = 0.3
        peer = await stack.enter_async_context(peer_at(way.address))
        await peer.probe()
        assert peer.answers


async def test_probes_go_on_while_a_certificates_file_is_gone(tmp_path: Path) -> None:
    """It is exchanged in two steps, and nobody has to wait for a restart afterwards."""
    place = Place(tmp_path / "certificates")
    shard = Shard("far", 2, frozenset({"b"}), endpoint=f"https://localhost:{free_ports(1)[0]}")
    others = Peers([shard], PeerSettings(timeout_s=1.0, ca=str(place.ca)))
    content = place.ca.read_bytes()
    place.ca.unlink()
    for _ in range(2):
        await others.probe()
        assert others.answering() == {"far": False}
    place.ca.write_bytes(content)
    await others.probe()
    assert others.answering() == {"far": False}
    await others.of(shard).close()


@pytest.mark.parametrize("name", ["own.pem", "own-key.pem"])
async def test_probes_go_on_while_a_certificates_file_is_empty(tmp_path: Path, name: str) -> None:
    """A copy empties it for a moment, and gRPC aborts the process on half a pair."""
    Place(tmp_path).issue("own", ["localhost"])
    shard = Shard("far", 2, frozenset({"b"}), endpoint=f"https://localhost:{free_ports(1)[0]}")
    settings = PeerSettings(cert=str(tmp_path / "own.pem"), key=str(tmp_path / "own-key.pem"))
    peer = Peer(shard, settings)
    (tmp_path / name).write_bytes(b"")
    await peer.probe()
    await peer.close()
    with pytest.raises(OSError, match=name):
        open_channel(shard, settings)


async def test_an_unreadable_certificate_is_logged_once_per_outage(tmp_path: Path, caplog) -> None:
    """Every failed call and probe tries to read it."""
    Place(tmp_path).issue("own", ["localhost"])
    cert = tmp_path / "own.pem"
    content = cert.read_bytes()
    shard = Shard("far", 2, frozenset({"b"}), endpoint=f"https://localhost:{free_ports(1)[0]}")
    peer = Peer(shard, PeerSettings(cert=str(cert), key=str(tmp_path / "own-key.pem")))
    logged = []
    for written in (b"", b"", content, b""):
        cert.write_bytes(written)
        await peer.probe()
        actions = [getattr(record, "action", "") for record in caplog.records]
        logged.append(actions.count("peer_unconnectable"))
    await peer.close()
    assert logged == [1, 1, 1, 2]


async def test_an_answer_on_the_kept_channel_ends_an_outage(caplog) -> None:
    """No new channel shows that the certificate was readable in between."""
    server, checks = grpc.aio.server(), health.aio.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(checks, server)
    endpoint = f"http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    shard, settings = (
        Shard("far", 2, frozenset({"b"}), endpoint=endpoint),
        PeerSettings(timeout_s=30),
    )
    connect = Mock(side_effect=chain([open_channel(shard, settings)], repeat(OSError("empty"))))
    peer = Peer(shard, settings, connect)
    for status in (NOT_SERVING, SERVING, NOT_SERVING):
        await checks.set("cronoq.v1.Tasks", status)
        await peer.probe()
    await peer.close()
    await server.stop(None)
    actions = [getattr(record, "action", "") for record in caplog.records]
    assert actions.count("peer_unconnectable") == 2


METHOD = "/cronoq.test.Shard/Ask"
NOTHING = task_pb2.Empty()


class Shows(grpc.GenericRpcHandler):
    """Answers every call; those that are told to wait have no answer.

    Attributes:
        asked: How many calls have come.
    """

    def __init__(self, *, waits: bool = False) -> None:
        self.asked = asyncio.Semaphore(0)
        self._waits = waits

    def service(self, handler_call_details: Any) -> Any:
        """The one handler that there is."""
        if handler_call_details.method != METHOD:
            return None
        return grpc.stream_stream_rpc_method_handler(self._answer)

    async def _answer(self, _requests: object, _context: object) -> AsyncIterator[bytes]:
        self.asked.release()
        if self._waits:
            await asyncio.Event().wait()
        yield b""


async def hear_out(peer: Peer) -> None:
    """Makes a call with many answers, and hears all of them."""
    async for _ in peer.stream(METHOD, NOTHING, task_pb2.Empty, (), None):
        pass


async def test_calls_that_a_closed_connection_cuts_off_end_as_lost() -> None:
    """Whoever asked is not cancelled by it, and hears an end, on an old connection as on a new."""
    shows = Shows(waits=True)
    async with AsyncExitStack() as stack:
        port = await stack.enter_async_context(answering(NOT_SERVING, shows))
        peer = await stack.enter_async_context(peer_at(f"127.0.0.1:{port}"))
        calls = []
        for _ in range(2):
            calls += [
                asyncio.create_task(peer.call(METHOD, NOTHING, task_pb2.Empty, (), None)),
                asyncio.create_task(hear_out(peer)),
            ]
            await shows.asked.acquire()
            await shows.asked.acquire()
            await peer.probe()  # finds no leader: later calls take a new connection
        await peer.close()
        for call in calls:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_calls_after_the_close_end_as_lost() -> None:
    """A stopping server still takes calls then, and clients must be able to repeat them."""
    async with peer_at(f"127.0.0.1:{free_ports(1)[0]}") as peer:
        await peer.close()
        with pytest.raises(grpc.aio.AioRpcError) as call:
            await peer.call(METHOD, NOTHING, task_pb2.Empty, (), None)
        with pytest.raises(grpc.aio.AioRpcError) as stream:
            await hear_out(peer)
    assert call.value.code() is stream.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_a_caller_that_gives_up_is_cancelled_as_anywhere() -> None:
    """That is its own doing, and no loss of the peer."""
    shows = Shows(waits=True)
    async with AsyncExitStack() as stack:
        port = await stack.enter_async_context(answering(SERVING, shows))
        peer = await stack.enter_async_context(peer_at(f"127.0.0.1:{port}"))
        asking = peer.call(METHOD, NOTHING, task_pb2.Empty, (), None)
        for call in (asyncio.create_task(asking), asyncio.create_task(hear_out(peer))):
            await shows.asked.acquire()
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call


async def test_calls_that_met_a_standby_together_share_one_new_connection() -> None:
    """A change of leaders is no storm of connections, however many calls are under way."""
    async with AsyncExitStack() as stack:
        ports = [
            await stack.enter_async_context(answering(status, handler))
            for status, handler in ((NOT_SERVING, StandbyHandler()), (SERVING, Shows()))
        ]
        made = 0

        def connect(_: Shard, settings: PeerSettings) -> grpc.aio.Channel:
            nonlocal made
            made += 1
            address = f"http://127.0.0.1:{ports[min(made, 2) - 1]}"
            return open_channel(Shard("gpu", 2, frozenset({"llm"}), endpoint=address), settings)

        peer = Peer(Shard("gpu", 2, frozenset({"llm"})), PeerSettings(timeout_s=30.0), connect)
        stack.push_async_callback(peer.close)
        calls = (peer.call(METHOD, NOTHING, task_pb2.Empty, (), None) for _ in range(50))
        assert len(await asyncio.gather(*calls)) == 50
        assert made == 2


@pytest.mark.parametrize("is_stream", [False, True])
async def test_no_call_uses_a_connection_that_grpc_has_made_unasked(is_stream: bool) -> None:
    """It follows a failed try. If it began with a GOAWAY, the call would block the event loop."""
    async with peer_at(f"127.0.0.1:{free_ports(1)[0]}") as peer:
        arguments = METHOD, NOTHING, task_pb2.Empty, (), None
        with pytest.raises(grpc.aio.AioRpcError):
            await (anext(peer.stream(*arguments)) if is_stream else peer.call(*arguments))
        assert peer._channel.get_state() is grpc.ChannelConnectivity.IDLE


async def test_a_channel_is_left_although_nobody_has_waited_for_its_failure() -> None:
    """The caller may be gone before the try to connect ends."""
    async with peer_at(f"127.0.0.1:{free_ports(1)[0]}") as peer:
        first = peer._channel
        await peer._await_connection(0, 0)
        await asyncio.gather(*peer._connecting.values())
        await peer._await_connection(0, 0)
        assert peer._channel is not first


@pytest.mark.parametrize("what", ["call", "stream", "probe", "renewed"])
async def test_no_call_waits_in_grpc_for_a_new_connection(what, monkeypatch) -> None:
    """After an early GOAWAY, gRPC may retry whatever waits there until its deadline."""
    states, check, serialize = [], peers._check_health, peers._serialized

    def note_check(channel, timeout_s):
        if timeout_s != peers.CHECK_S:
            states.append(channel.get_state())
        return check(channel, timeout_s)

    def note_request(request):
        states.append(peer._channel.get_state())
        return serialize(request)

    monkeypatch.setattr(peers, "_check_health", note_check)
    monkeypatch.setattr(peers, "_serialized", note_request)
    async with answering(SERVING, Shows()) as port, peer_at(f"127.0.0.1:{port}") as peer:
        if what == "renewed":
            asyncio.get_running_loop().call_soon(peer._renew)
        if what == "stream":
            await hear_out(peer)
        elif what == "probe":
            await peer.probe()
        else:
            await peer.call(METHOD, NOTHING, task_pb2.Empty, (), None)
    assert states == [grpc.ChannelConnectivity.READY]


@pytest.mark.parametrize("is_known", [True, False])
async def test_one_answered_check_is_enough_although_its_connection_closes(is_known, monkeypatch):
    """A proxy may allow one request for each connection."""
    checks = []

    async def check(_channel, _timeout_s):
        checks.append(None)
        if not is_known:
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNIMPLEMENTED, (), ())

    monkeypatch.setattr(peers, "_check_health", check)
    monkeypatch.setattr(peers, "_is_connecting", lambda _: len(checks) < 3)
    await peers._connect(None, 30)
    assert len(checks) == 1


async def test_a_probe_that_times_out_ends_the_calls_under_way():
    """They have no deadline of their own, and keepalive would take half a minute."""
    shows = Shows(waits=True)
    async with AsyncExitStack() as stack:
        port = await stack.enter_async_context(answering(SERVING, shows))
        way = await stack.enter_async_context(Relay([port]))
        peer = await stack.enter_async_context(peer_at(way.address, timeout_s=1))
        calls = asyncio.gather(
            peer.call(METHOD, NOTHING, task_pb2.Empty, (), None),
            hear_out(peer),
            return_exceptions=True,
        )
        await shows.asked.acquire()
        await shows.asked.acquire()
        way.requests.delay = 1.5
        await peer.probe()
        assert [error.code() for error in await calls] == [grpc.StatusCode.UNAVAILABLE] * 2


async def test_a_peer_on_loopback_is_reached_without_the_proxy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A proxy would connect to its own machine, and could read the forwarded tokens."""
    for name in ("no_proxy", "no_grpc_proxy", "grpc_proxy"):
        monkeypatch.delenv(name, raising=False)
    async with answering(SERVING) as port, answering(NOT_SERVING) as useless_proxy:
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{useless_proxy}")
        async with peer_at(f"127.0.0.1:{port}") as peer:
            await peer.probe()
            assert peer.answers


async def test_a_connection_at_its_limit_of_streams_is_no_outage() -> None:
    """The probe waits behind the open call, as it does behind nginx or a large upload.

    The next connection reaches a standby.
    """
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def wait(request: bytes, _context: object) -> bytes:
        has_begun.set()
        await may_end.wait()
        return request

    calls = {"Wait": grpc.unary_unary_rpc_method_handler(wait)}
    handler = grpc.method_handlers_generic_handler("any", calls)
    async with (
        answering(SERVING, handler, streams=1) as port,
        answering(NOT_SERVING) as standby,
        Relay([port, standby]) as front,
        peer_at(front.address, timeout_s=4) as peer,
    ):
        await peer.probe()
        sent = task_pb2.TaskSpec(kind="k")
        waiting = asyncio.create_task(peer.call("/any/Wait", sent, task_pb2.TaskSpec, (), None))
        await has_begun.wait()
        await peer.probe()
        may_end.set()
        assert (peer.answers, await waiting) == (True, sent)
