"""HTTP connections: timeouts, limits, and changes of role."""

from __future__ import annotations

import asyncio
import socket
import ssl
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from cronoq_server.api import budget
from cronoq_server.api.access.auth import Authenticator
from cronoq_server.api.addresses import AddressInUse
from cronoq_server.api.http import connection, middleware
from cronoq_server.api.http.gateway import Probes
from cronoq_server.api.http.listener import HttpListener
from cronoq_server.api.http.stalls import StallTimer
from cronoq_server.api.tls import Certificates
from cronoq_server.app import Server
from cronoq_server.config import Address, LimitsConfig, parse
from tests.api.certificates import Place
from tests.api.conftest import Edge, serving
from tests.api.web import Line, browsing, close_lines, submission, until

LOOPBACK = Address("127.0.0.1", 0)


class Stage:
    """A role that the test decides, and a middleware that shows it."""

    leading = False
    ready = False
    stopping = False
    takeover_blocker = None
    has_polled = True

    def __init__(self, **limits: Any) -> None:
        self.asked = 0
        self.released = asyncio.Event()
        self.cancelled = asyncio.Event()
        config = parse("")
        self.middleware = middleware.Middleware(
            self.inner,
            self,
            Authenticator(config.auth),
            config,
            lambda path: path == "/console/main.js",
            budget.process_budget(),
        )
        self.listener = HttpListener(LOOPBACK, LimitsConfig(**limits), self.middleware)

    async def inner(self, scope: Any, _receive: Any, send: Any) -> None:
        """Answers when it may."""
        self.asked += 1
        try:
            if scope["path"] == "/slow":
                await self.released.wait()
        except asyncio.CancelledError:
            self.cancelled.set()
            raise
        body = scope.get(middleware.BODY) or scope["path"].encode()
        headers = [(b"content-length", str(len(body)).encode())]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    def lead(self) -> None:
        """Leads from now on."""
        self.leading = self.ready = True
        self.listener.lead()

    def stand_by(self) -> None:
        """Stands by from now on."""
        self.leading = self.ready = False
        self.listener.stand_by()

    async def close(self) -> None:
        """Ends what the test has left."""
        self.released.set()
        await self.listener.close(0.1)
        await close_lines()

    async def line(self) -> Line:
        """A new connection."""
        return await Line.open(self.listener.address)


@pytest.fixture
async def stage() -> AsyncIterator[Stage]:
    """A listener whose role the test decides; it begins as a standby."""
    made = Stage()
    await made.listener.start()
    yield made
    await made.close()


async def test_probes_report_the_role(stage: Stage) -> None:
    """Alive whatever the role; ready only while it leads; each answer ends its connection."""
    for is_leading in (False, True):
        for path, status in (("/healthz", 200), ("/readyz", 200 if is_leading else 503)):
            line = await stage.line()
            line.send("GET", path)
            answer = await line.answer()
            assert (answer.status, answer.headers["connection"]) == (status, "close")
            assert await line.ended() == b""
        stage.lead()


async def test_probes_take_get_and_head_alone(stage: Stage) -> None:
    """HEAD has the length of GET and no body; other methods hear what is allowed."""
    line = await stage.line()
    line.send("HEAD", "/healthz")
    answer = await line.answer(head_only=True)
    assert (answer.status, answer.headers["content-length"]) == (200, "6")
    assert await line.ended() == b""
    line = await stage.line()
    line.send("POST", "/readyz?full=1", b"{}")
    answer = await line.answer()
    assert (answer.status, answer.headers["allow"]) == (405, "get, head")


async def test_standby_refuses_and_closes(stage: Stage) -> None:
    """A standby answers every call with its role, before a body is read, and hangs up."""
    line = await stage.line()
    line.send("POST", "/v1/tasks", None, content_length="1000000")
    answer = await line.answer()
    assert (answer.status, answer.reason) == (503, "not_leader")
    assert (answer.headers["connection"], answer.headers["retry-after"]) == ("close", "1")
    assert await line.ended() == b""
    stage.stopping = True
    line = await stage.line()
    line.send("GET", "/v1/tasks")
    assert (await line.answer()).reason == "stopping"
    assert stage.asked == 0


@pytest.mark.parametrize("path", ["/metrics", "/console/main.js"])
async def test_what_is_open_is_served_by_a_standby(stage: Stage, path: str) -> None:
    """Metrics and the console's files need no leader; the connection is closed all the same."""
    line = await stage.line()
    line.send("GET", path)
    assert (await line.answer()).body == path.encode()
    assert await line.ended() == b""


CHUNKED = b"POST /x HTTP/1.1\r\nhost: 127.0.0.1\r\ntransfer-encoding: chunked\r\n\r\n"


@pytest.mark.parametrize("rest", [b"", b"y" * 100_000], ids=["at once", "and much more"])
async def test_body_that_cannot_be_read_is_refused_at_once(stage: Stage, rest: bytes) -> None:
    """Nobody waits for the end of a body that is broken in the middle."""
    stage.lead()
    line = await stage.line()
    line.writer.write(CHUNKED + b"4\r\nhalfx" + rest)
    assert (await line.answer()).status == 400
    assert stage.asked == 0


async def test_broken_body_behind_another_request_ends_the_connection(stage: Stage) -> None:
    """What came before is answered; then nothing more comes, and nobody waits."""
    stage.lead()
    line = await stage.line()
    line.writer.write(b"GET /slow HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n" + CHUNKED + b"4\r\nhalfx")
    await until(lambda: stage.asked == 1)
    stage.released.set()
    assert (await line.answer()).body == b"/slow"
    assert await line.ended() == b""
    assert stage.asked == 1


async def test_a_url_that_is_too_long_is_not_called_malformed(stage: Stage) -> None:
    """The parser fails on one that arrives whole."""
    stage.lead()
    line = await stage.line()
    line.writer.write(b"GET /a?%b HTTP/1.1\r\nhost: localhost\r\n\r\n" % (b"k" * 70_000))
    assert (await line.answer()).status == 431


async def test_what_follows_a_body_in_chunks_is_bounded(stage: Stage) -> None:
    """Trailers without end are refused, bodies in very small chunks are not."""
    stage.lead()
    line = await stage.line()
    line.writer.write(CHUNKED + b"1\r\nx\r\n" * 50_000 + b"0\r\n\r\n")
    assert (await line.answer()).body == b"x" * 50_000
    line.writer.write(CHUNKED + b"1\r\nx\r\n0\r\nx: " + b"y" * 20 * connection.HEAD_BYTES_MAX)
    assert (await line.answer()).status == 431


@pytest.mark.regression("R34")
@pytest.mark.parametrize("said", [b"", b"GET /healthz HT", b"GET / HTTP/1.1\r\nhost: x\r\n"])
async def test_silent_connection_is_closed(
    stage: Stage, said: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who asks nothing, or only half, does not keep a connection, on either role."""
    monkeypatch.setattr(connection, "STANDBY_AGE_S", 0.02)
    monkeypatch.setattr(connection, "HEAD_TIMEOUT_S", 0.02)
    for _ in range(2):
        line = await stage.line()
        line.writer.write(said)
        assert await line.ended() == b""
        stage.lead()
    await until(lambda: stage.listener.connections == 0)


async def test_half_a_second_request_is_not_waited_for(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection that was of use has no longer to send the next head than a new one."""
    stage.lead()
    line = await stage.line()
    line.send("GET", "/a")
    assert (await line.answer()).body == b"/a"
    monkeypatch.setattr(connection, "HEAD_TIMEOUT_S", 0.02)
    line.writer.write(b"GET /b HTTP/1.1\r\nhost:")
    assert await line.ended() == b""


async def test_half_a_request_behind_a_slow_one_waits(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock of a head begins when the answer before it is out."""
    stage.lead()
    line = await stage.line()
    line.send("GET", "/slow")
    await until(lambda: stage.asked == 1)
    monkeypatch.setattr(connection, "HEAD_TIMEOUT_S", 0.02)
    line.writer.write(b"GET /b HTTP/1.1\r\n")
    await asyncio.wait([asyncio.create_task(stage.cancelled.wait())], timeout=0.05)
    stage.released.set()
    assert (await line.answer()).body == b"/slow"
    assert await line.ended() == b""


async def test_idle_connection_is_reaped() -> None:
    """A connection that is kept alive and not used is closed after its time."""
    stage = Stage(idle_connection_timeout_s=0.2)
    await stage.listener.start()
    stage.lead()
    line = await stage.line()
    line.send("GET", "/a")
    assert (await line.answer()).body == b"/a"
    assert await line.ended() == b""
    await stage.close()


async def test_pipelined_requests_are_answered_in_order(stage: Stage) -> None:
    """Requests that are sent without waiting get their answers one by one, on one connection."""
    stage.lead()
    line = await stage.line()
    line.send("GET", "/slow")
    line.send("POST", "/x", b"body of the second")
    line.send("GET", "/last", connection="close")
    await until(lambda: stage.asked == 1)
    stage.released.set()
    assert [(await line.answer()).body for _ in range(3)] == [
        b"/slow",
        b"body of the second",
        b"/last",
    ]
    assert await line.ended() == b""


async def test_caller_who_leaves_ends_its_request(stage: Stage) -> None:
    """The task that serves is cancelled, also while other requests stand in line behind it."""
    stage.lead()
    for behind in (0, 2):
        stage.cancelled.clear()
        line = await stage.line()
        for _ in range(1 + behind):
            line.send("GET", "/slow")
        asked = stage.asked
        await until(lambda asked=asked: stage.asked == asked + 1)  # type: ignore[misc]
        line.close()
        await stage.cancelled.wait()
    await until(lambda: stage.listener.connections == 0)


async def test_caller_who_leaves_after_a_large_body_ends_its_request(stage: Stage) -> None:
    """The base class stops reading at 64 KiB."""
    stage.lead()
    line = await stage.line()
    line.send("POST", "/slow", b"x" * 100_000)
    await until(lambda: stage.asked == 1)
    line.close()
    await stage.cancelled.wait()


async def test_old_protocol_closes_after_its_answer(stage: Stage) -> None:
    """HTTP/1.0 without keep-alive gets one answer."""
    stage.lead()
    line = await stage.line()
    line.send("GET", "/a", version="1.0")
    assert (await line.answer()).body == b"/a"
    assert await line.ended() == b""


async def test_old_protocol_gets_no_interim_answer_and_may_pad_a_length(stage: Stage) -> None:
    """`int` refuses that many digits."""
    stage.lead()
    line = await stage.line()
    headers = {"expect": "100-continue", "content_length": "0" * 5000 + "1"}
    line.send("POST", "/a", b"1", version="1.0", content_type="application/json", **headers)
    assert (await line.answer()).status == 200


@pytest.mark.parametrize(
    "said",
    [
        b"hello\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET /\xff HTTP/1.1\r\nhost: x\r\n\r\n",
        b"GET / HTTP/1.1\r\ncontent-length: x\r\n\r\n",
        b"POST / HTTP/1.1\r\ncontent-length: 1\r\ntransfer-encoding: chunked\r\n\r\n",
        b"CONNECT a:1 HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x02\x00",
    ],
)
async def test_what_is_no_request_is_refused(stage: Stage, said: bytes) -> None:
    """Bytes that are no request get one refusal and the end of the connection."""
    stage.lead()
    line = await stage.line()
    line.writer.write(said)
    answer = await line.answer()
    assert (answer.status, answer.reason) == (400, "invalid_field")
    assert await line.ended() == b""
    assert stage.asked == 0


async def test_upgrade_is_answered_as_if_it_had_not_been_asked(stage: Stage) -> None:
    """A client that offers another protocol gets its answer in this one."""
    stage.lead()
    line = await stage.line()
    line.send("GET", "/a", connection="Upgrade", upgrade="h2c")
    assert (await line.answer()).body == b"/a"
    line.send("GET", "/b")
    assert (await line.answer()).body == b"/b"


@pytest.mark.parametrize("hosts", [b"", b"host: a\r\nhost: localhost\r\n"], ids=["none", "two"])
async def test_a_request_need_not_have_one_host(stage: Stage, hosts: bytes) -> None:
    """A balancer's health check is often written by hand."""
    stage.lead()
    line = await stage.line()
    line.writer.write(b"GET /readyz HTTP/1.1\r\n%b\r\n" % hosts)
    assert (await line.answer()).status == 200


UPGRADE = (
    b"POST /x HTTP/1.1\r\nhost: localhost\r\nconnection: Upgrade, HTTP2-Settings\r\n"
    b"http2-settings: AAEAAEAA\r\nUpgrade: h2c\r\n"
)


@pytest.mark.parametrize("step", [1, 1_000_000], ids=["byte by byte", "at once"])
@pytest.mark.parametrize(
    "rest",
    [b"content-length: 4\r\n\r\nbody", b"transfer-encoding: chunked\r\n\r\n4\r\nbody\r\n0\r\n\r\n"],
    ids=["length", "chunked"],
)
async def test_upgrade_keeps_the_body(stage: Stage, rest: bytes, step: int) -> None:
    """Java's client and `curl --http2` offer h2c with every request."""
    stage.lead()
    line, requests = await stage.line(), (UPGRADE + rest) * 2
    for at in range(0, len(requests), step):
        line.writer.write(requests[at : at + step])
        await asyncio.sleep(0)
    assert [(await line.answer()).body for _ in range(2)] == [b"body", b"body"]


async def test_upgrade_with_a_large_body_after_continue(stage: Stage) -> None:
    """The body does not count towards the limit of the head."""
    stage.lead()
    line, body = await stage.line(), b"y" * 1_000_000
    line.writer.write(UPGRADE + b"expect: 100-continue\r\ncontent-length: 1000000\r\n\r\n")
    assert (await line.answer()).status == 100
    line.writer.write(body)
    assert (await line.answer()).body == body


@pytest.mark.parametrize("extra", [-1, 0, 1])
async def test_head_size_is_limited(stage: Stage, extra: int) -> None:
    """A head of the limit is read, one more byte is refused, even if it never ends."""
    stage.lead()
    line = await stage.line()
    head = b"GET /a HTTP/1.1\r\nhost: localhost\r\nx: "
    end = b"\r\n\r\n"
    filling = b"y" * (connection.HEAD_BYTES_MAX + extra - len(head) - len(end))
    line.writer.write(head + filling)
    if extra < 1:
        line.writer.write(end)
        assert (await line.answer()).body == b"/a"
    else:
        line.writer.write(end[:2] + b"z: 1\r\n")
        answer = await line.answer()
        assert (answer.status, answer.reason) == (431, "too_large")
        assert await line.ended() == b""
    line.close()


@pytest.mark.parametrize("extra", [-1, 0, 1])
@pytest.mark.parametrize("is_chunked", [False, True])
async def test_body_size_is_limited(stage: Stage, extra: int, is_chunked: bool) -> None:
    """A body of the limit is read; a larger one is refused, however it comes."""
    stage.lead()
    stage.middleware.body_bytes_max = most = 100_000
    body = b"x" * (most + extra)
    line = await stage.line()
    if is_chunked:
        line.send("POST", "/a", None, transfer_encoding="chunked")
        line.writer.write(b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body))
    else:
        line.send("POST", "/a", body)
    answer = await line.answer()
    if extra < 1:
        assert (answer.status, answer.body) == (200, body)
    else:
        assert (answer.status, answer.reason) == (413, "too_large")
        assert await line.ended() == b""
    line.close()


async def test_large_body_is_refused_by_its_content_length(stage: Stage) -> None:
    """Nothing of a body that is announced as too large is waited for."""
    stage.lead()
    line = await stage.line()
    line.send("POST", "/a", None, content_length=str(1 << 40), expect="100-continue")
    assert (await line.answer()).status == 413


async def test_expect_100_continue_is_honoured(stage: Stage) -> None:
    """`Expect: 100-continue` is answered before the body, and then by the answer."""
    stage.lead()
    line = await stage.line()
    line.send("POST", "/a", None, content_length="2", expect="100-continue")
    assert await line.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
    line.writer.write(b"ok")
    assert (await line.answer()).body == b"ok"


async def test_slow_body_is_given_up(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    """A body that does not arrive in time is refused and its connection closed."""
    monkeypatch.setattr(middleware, "BODY_TIMEOUT_S", 0.02)
    stage.lead()
    line = await stage.line()
    line.send("POST", "/a", None, content_length="2")
    line.writer.write(b"o")
    answer = await line.answer()
    assert (answer.status, answer.reason) == (408, "invalid_field")
    assert await line.ended() == b""


async def test_total_size_of_incoming_bodies_is_limited(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What is held of bodies never exceeds the bound; who is too much comes later, and can."""
    stage.lead()
    stage.middleware.body_bytes_max = 60_000
    monkeypatch.setattr(middleware, "HELD_BYTES_MAX", 100_000)
    slow = await stage.line()
    slow.send("POST", "/a", None, content_length="60000")
    slow.writer.write(b"x" * 59_999)
    await until(lambda: stage.middleware.held_bytes == 59_999)
    for body, status in ((b"y" * 40_001, 200), (b"y" * 40_002, 429)):
        line = await stage.line()
        line.send("POST", "/a", body)
        answer = await line.answer()
        assert answer.status == status
        line.close()
    assert answer.reason == "too_many_requests"
    slow.writer.write(b"x")
    assert (await slow.answer()).body == b"x" * 60_000
    assert stage.middleware.held_bytes == 0


@pytest.mark.regression("R34")
async def test_connection_that_says_nothing_makes_room(stage: Stage) -> None:
    """At the bound the longest silent connection is closed for a new one, busy ones never."""
    stage.lead()
    stage.listener.bound(3)
    silent = [await stage.line() for _ in range(2)]
    await until(lambda: stage.listener.connections == 2)
    busy = await stage.line()
    busy.send("GET", "/slow")
    await until(lambda: stage.asked == 1)
    fresh = await stage.line()
    fresh.send("GET", "/slow")
    assert await silent[0].ended() == b""
    await until(lambda: stage.asked == 2)
    third = await stage.line()
    third.send("GET", "/slow")
    assert await silent[1].ended() == b""
    await until(lambda: stage.asked == 3)
    late = await stage.line()
    assert await late.ended() == b""
    stage.released.set()
    for line in (busy, fresh, third):
        assert (await line.answer()).body == b"/slow"
        line.close()


@pytest.mark.regression("R34")
async def test_two_thousand_silent_connections_bother_nobody(stage: Stage) -> None:
    """Others are served meanwhile, and all that said nothing are closed."""
    stage.lead()
    silent = [await stage.line() for _ in range(2000)]
    line = await stage.line()
    line.send("GET", "/a")
    assert (await line.answer()).body == b"/a"
    stage.stand_by()
    for other in silent:
        assert await other.ended() == b""
    await until(lambda: stage.listener.connections == 0)


@pytest.mark.regression("R28")
async def test_reader_that_does_not_read_is_cut_off(
    edge: Edge, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An answer that nobody takes away does not stay for ever, nor does its connection."""
    monkeypatch.setattr(connection, "STALL_TIMEOUT_S", 0.05)
    monkeypatch.setattr(connection, "CLOSE_TIMEOUT_S", 0.05)
    line = await Line.open(edge.server.http_address)
    line.send("POST", "/v1/tasks", submission(key="k", payload="x" * 3_000_000))
    assert (await line.answer()).status == 201
    line.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for _ in range(5):
        line.send("GET", "/v1/task-by-key/detail?key=k")
    await until(lambda: edge.server._http._gateway.connections == 0)
    line.close()


async def test_a_reader_that_drains_the_kernels_queue_is_not_stalled() -> None:
    """Each check here follows a read that is far too small to unblock the transport."""
    loop, stalls = asyncio.get_running_loop(), []
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
        client.connect(listener.getsockname())
        client.setblocking(False)
        transport, _ = await loop.connect_accepted_socket(asyncio.Protocol, listener.accept()[0])
        transport.write(bytes(16 << 20))
        with mock.patch.object(loop, "call_later") as call_later:
            StallTimer(transport, 30, lambda: stalls.append(None))

        def check() -> None:
            _, callback, before = call_later.call_args.args
            with mock.patch.object(loop, "call_later", call_later):
                callback(before)

        for _ in range(3):
            left = 100_000
            while left:
                left -= len(await loop.sock_recv(client, left))
            check()
        assert not stalls
        await until(lambda: transport.write(b"padding") or check() or stalls)
        transport.abort()


async def test_stepping_down_closes_when_answered(stage: Stage) -> None:
    """Idle connections end at once, busy ones when their answer is out."""
    stage.lead()
    idle, busy = await stage.line(), await stage.line()
    idle.send("GET", "/a")
    await idle.answer()
    busy.send("GET", "/slow")
    await until(lambda: stage.asked == 2)
    stage.stand_by()
    assert await idle.ended() == b""
    stage.released.set()
    assert (await busy.answer()).body == b"/slow"
    assert await busy.ended() == b""


async def test_closing_gives_answers_under_way_their_time(stage: Stage) -> None:
    """What is answered within the grace is answered; what is not is cut off."""
    stage.lead()
    busy, silent = await stage.line(), await stage.line()
    busy.send("GET", "/slow")
    await until(lambda: stage.asked == 1)
    closing = asyncio.create_task(stage.listener.close(30))
    assert await silent.ended() == b""
    stage.released.set()
    assert (await busy.answer()).body == b"/slow"
    await closing
    with pytest.raises(ConnectionError):
        await stage.line()


async def test_closing_cuts_off_what_does_not_end(stage: Stage) -> None:
    """A request that goes on beyond the grace is cancelled."""
    stage.lead()
    busy = await stage.line()
    busy.send("GET", "/slow")
    await until(lambda: stage.asked == 1)
    await stage.listener.close(0.02)
    await stage.cancelled.wait()
    assert await busy.ended() == b""


@pytest.mark.parametrize("value", ["", "auto"])
async def test_a_web_servers_variable_has_no_effect(stage: Stage, monkeypatch, value) -> None:
    """Applications share their environment files with the server."""
    monkeypatch.setenv("WEB_CONCURRENCY", value)
    listener = HttpListener(LOOPBACK, LimitsConfig(), stage.middleware)
    await listener.start()
    assert listener.address.port
    await listener.close(0)


async def test_address_in_use_is_named(stage: Stage) -> None:
    """Neither a second listener nor a whole second server gets the port."""
    address = stage.listener.address
    with pytest.raises(AddressInUse, match=f"{address} is already in use"):
        await HttpListener(address, LimitsConfig(), stage.middleware).start()
    with pytest.raises(AddressInUse, match=f"{address} is already in use"):
        Server(parse(f"[server]\ngrpc_addr = '127.0.0.1:0'\nhttp_addr = '{address}'"))


async def test_figures_and_probes_have_an_address_of_their_own() -> None:
    """What `metrics_addr` serves needs no credential, and is nothing else."""
    stage = Stage()

    async def metrics(accept: str, _pools: frozenset[str] | None) -> tuple[str, bytes]:
        return "text/plain", accept.encode()

    listener = HttpListener(LOOPBACK, LimitsConfig(), Probes(stage, metrics))
    await listener.start()
    for path, status in (
        ("/metrics", 200),
        ("/healthz", 200),
        ("/readyz", 503),
        ("/v1/pools", 404),
    ):
        line = await Line.open(listener.address)
        line.send("GET", path, accept="a/b")
        answer = await line.answer()
        assert answer.status == status
        assert await line.ended() == b""
        if path == "/metrics":
            assert (answer.headers["content-type"], answer.body) == ("text/plain", b"a/b")
    await listener.close(0.1)
    await close_lines()


async def test_shutdown_is_graceful() -> None:
    """Until the last attempt has reported calls are answered; then nobody is."""
    async with serving(grace_s=30) as edge:
        worker = await edge.worker()
        task_id = await edge.submit()
        (lease,) = await worker.leases(1)
        line = await Line.open(edge.server.http_address)
        line.send("GET", f"/v1/tasks/{task_id}")
        await line.answer()
        edge.server.stop()
        await worker.hear("shutdown")
        line.send("POST", "/v1/tasks", submission(kind="k"))
        assert (await line.answer()).status == 201
        probe = await Line.open(edge.server.http_address)
        probe.send("GET", "/readyz")
        assert (await probe.answer()).status == 200
        await worker.complete(1, lease)
        assert await line.ended() == b""
        await worker.hear("shutdown")
        worker.stream.cancel()


def test_names_of_a_certificate_are_those_of_hosts() -> None:
    """Of all names in a client's certificate only the DNS names count."""

    class Encrypted(asyncio.Transport):
        def get_extra_info(self, name: str, default: Any = None) -> Any:
            if name != "peercert":
                return default
            names = (("DNS", "a.example"), ("IP Address", "127.0.0.1"), ("DNS", "b.example"))
            return {"subjectAltName": names}

    assert connection.certificate_names(Encrypted()) == ("a.example", "b.example")
    assert connection.certificate_names(asyncio.Transport()) == ()


async def test_a_standby_that_cannot_take_over_says_so_without_the_cause(stage):
    """It is alive all the same: a restart does not cure a database."""
    stage.takeover_blocker = "password of role app"
    line = await stage.line()
    line.send("GET", "/healthz")
    answer = await line.answer()
    assert (answer.status, b"cannot take over" in answer.body) == (200, True)
    assert b"password" not in answer.body


async def test_null_in_place_of_a_string_is_named(edge: Edge) -> None:
    """The message says what it got."""
    line = await Line.open(edge.server.http_address)
    line.send("POST", "/v1/tasks", submission(key=None))
    assert b"got null" in (await line.answer()).body


@pytest.mark.parametrize("status", [413, 503])
async def test_refusal_reaches_a_client_that_sends_its_body_first(
    stage: Stage, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Closing with unread data would reset the connection before the client reads."""
    monkeypatch.setattr(connection, "STANDBY_AGE_S", 30)
    monkeypatch.setattr(connection, "LINGER_IDLE_S", 30)
    if status == 413:
        stage.lead()
    line = await stage.line()
    line.send("POST", "/a", b"x" * 20_000_000)
    await line.writer.drain()
    assert (await line.answer()).status == status
    assert await line.reader.read() == b""


async def test_refused_body_is_freed_while_its_rest_is_discarded(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It no longer counts against the limit on all bodies."""
    monkeypatch.setattr(connection, "LINGER_IDLE_S", 30)
    stage.lead()
    stage.middleware.body_bytes_max = most = 10_000_000
    head = b"POST /a HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n"
    line = await stage.line()
    line.writer.write(b"%s%x\r\n%s" % (head, 2 * most, bytes(most + 1)))
    tracemalloc.start()
    try:
        assert (await line.answer()).status == 413
        assert tracemalloc.get_traced_memory()[0] < most / 2
    finally:
        tracemalloc.stop()


async def test_large_answer_is_written_as_it_is_read(stage: Stage) -> None:
    """The timeouts cover what is buffered, which a slow reader must be able to take in time."""
    stage.lead()
    body = bytes(range(251)) * 80_000
    stage.middleware.body_bytes_max = len(body)
    line = await stage.line()
    line.send("POST", "/a", body)
    await line.reader.readuntil(b"\r\n\r\n")
    (served,) = stage.listener._state.connections
    assert served.transport.get_write_buffer_size() < 200_000
    assert await line.reader.readexactly(len(body)) == body


async def test_interrupted_write_is_completed_before_the_next() -> None:
    """A revocation cancels a stream's write, and the error that follows must not split a line."""
    content = b"x" * 20_000_000

    async def app(_scope: Any, _receive: Any, send: Any) -> None:
        headers = [(b"content-length", b"%d" % (len(content) + 3))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await send({"type": "http.response.body", "body": content, "more_body": True})
        await send({"type": "http.response.body", "body": b"end"})

    listener = HttpListener(LOOPBACK, LimitsConfig(), app)
    await listener.start()
    listener.lead()
    line = await Line.open(listener.address)
    line.send("GET", "/")
    assert (await line.answer()).body == content + b"end"
    await listener.close(0.1)
    await close_lines()


async def test_trailers_are_not_headers(stage: Stage) -> None:
    """Not even if they arrive together with the head."""
    stage.lead()
    line = await stage.line()
    line.writer.write(CHUNKED + b"1\r\nx\r\n0\r\ncontent-encoding: gzip\r\n\r\n")
    assert (await line.answer()).body == b"x"


async def test_empty_line_leaves_the_idle_timeout_running(stage: Stage) -> None:
    """Only the start of a request ends it."""
    stage.lead()
    line = await stage.line()
    line.send("GET", "/a")
    await line.answer()
    (served,) = stage.listener._state.connections
    served.data_received(b"\r\n")
    assert served.timeout_keep_alive_task is not None
    served.data_received(b"GET /b HTTP/1.1\r\nhost: localhost\r\n\r\nGET")
    assert served.timeout_keep_alive_task is None
    await line.answer()
    assert served.timeout_keep_alive_task is None


@pytest.mark.parametrize("cause", ["idle", "shutdown"])
async def test_buffered_answer_is_sent_before_closing(stage: Stage, cause: str) -> None:
    """The request's task ends before the client has read everything."""
    stage.lead()
    body, state = bytes(2_000_000), stage.listener._state
    line = await stage.line()
    line.send("POST", "/slow", body)
    await until(lambda: stage.asked == 1)
    (served,) = state.connections
    served.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2**16)
    served.transport.set_write_buffer_limits(2 * len(body))
    stage.released.set()
    await until(lambda: not state.tasks)
    assert served.transport.get_write_buffer_size()
    answer = asyncio.create_task(line.answer())
    if cause == "idle":
        served.timeout_keep_alive_handler()
    else:
        await stage.listener.close(60)
    assert (await answer).body == body


@pytest.fixture
async def over_tls(stage: Stage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A client's end of a TLS connection, and the server's."""
    monkeypatch.setattr("asyncio.constants.SSL_SHUTDOWN_TIMEOUT", 1e-9)
    for module in ("connection", "listener"):
        monkeypatch.setattr(f"cronoq_server.api.http.{module}.HEAD_TIMEOUT_S", 60)
    place = Place(tmp_path)
    place.issue("server", ["127.0.0.1"], for_server=True)
    tls = Certificates(parse(place.tls(client_ca=False)).server.tls).http_context()
    listener = HttpListener(LOOPBACK, LimitsConfig(), stage.middleware, tls)
    await listener.start()
    listener.lead()
    trust = ssl.create_default_context(cafile=place.ca)
    line = Line(*await asyncio.open_connection(*listener.address, ssl=trust))
    line.send("GET", "/metrics")
    await line.answer()
    (served,) = listener._state.connections
    yield line, served
    line.close()
    await listener.close(0.1)


async def test_tls_buffers_no_more_than_plain_connections(over_tls) -> None:
    """A slow reader must drain the buffer within the stall timeout."""
    _, served = over_tls
    assert served.transport.get_write_buffer_limits()[1] == connection.WRITE_BYTES_MAX


async def test_tls_sends_a_buffered_answer_beyond_the_loops_shutdown_timeout(over_tls) -> None:
    """Only a stall ends a closed connection early."""
    line, served = over_tls
    served.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2**16)
    body = bytes(2_000_000)
    served.transport.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
    served.step_down()
    assert (await line.answer()).body == body


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The memory reading of the message budget alone, which has no allowance; full at first."""
    reading = [10**9, 10**9, 0]
    system = SimpleNamespace(available_bytes=lambda: 1, MemoryGauge=lambda: lambda: reading)
    monkeypatch.setattr(budget, "process_memory", system)
    return reading


async def test_bodies_count_against_the_cap_until_answered(memory: list[int]) -> None:
    """A second large body is refused only while memory is short; small ones go on."""
    stage, large = Stage(), b"x" * 100_000
    await stage.listener.start()
    try:
        stage.lead()
        slow = await stage.line()
        slow.send("POST", "/slow", large)
        await until(lambda: stage.asked == 1)
        for taken, body, status in ((0, large, 200), (10**9, large, 429), (10**9, b"small", 200)):
            memory[0] = taken
            line = await stage.line()
            line.send("POST", "/a", body)
            assert (await line.answer()).status == status
        stage.released.set()
        await slow.answer()
        slow.send("POST", "/a", large)
        assert (await slow.answer()).status == 200
    finally:
        await stage.close()


@pytest.mark.usefixtures("memory")
async def test_compressed_body_counts_while_it_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """A body that awaits decompression leaves no room for a second one."""
    stage, large, waiting = Stage(), b"x" * 100_000, asyncio.Event()

    async def unpacked(body: bytes, _most: int) -> bytes:
        waiting.set()
        await stage.released.wait()
        return body

    monkeypatch.setattr(middleware, "unpacked", unpacked)
    await stage.listener.start()
    try:
        stage.lead()
        first, second = await stage.line(), await stage.line()
        first.send("POST", "/a", large, content_encoding="gzip")
        await waiting.wait()
        second.send("POST", "/a", large)
        assert (await second.answer()).status == 429
    finally:
        await stage.close()


async def test_unsent_answers_count_against_the_cap(memory: list[int]) -> None:
    """While memory is short, a large answer is refused until another's slow reader has left."""
    async with serving() as edge:
        address = edge.server.http_address
        line = await Line.open(address)
        line.send("POST", "/v1/tasks", submission(kind="k", key="a", payload="x" * 2_000_000))
        assert (await line.answer()).status == 201
        large, small = "/v1/task-by-key/detail?key=a", "/v1/task-by-key?key=a"
        narrow = socket.socket()
        narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        narrow.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 512)
        narrow.connect(tuple(address))
        slow = Line(*await asyncio.open_connection(sock=narrow))
        try:
            slow.send("GET", large)
            assert (await slow.answer(head_only=True)).status == 200
            for taken, path, status in ((0, large, 200), (10**9, large, 429), (10**9, small, 200)):
                memory[0] = taken
                line.send("GET", path)
                assert (await line.answer()).status == status
        finally:
            slow.close()
        status = 429
        while status == 429:
            line.send("GET", large)
            status = (await line.answer()).status
        assert status == 200


async def test_the_parts_of_a_body_are_freed_as_they_arrive() -> None:
    """Those of many slow uploads would grow the heap, and keep the memory limit low afterwards."""
    left, size = 100, 1_000_000

    async def receive() -> dict[str, Any]:
        nonlocal left
        left -= 1
        return {"type": "http.request", "body": bytes(size // 100), "more_body": left > 0}

    stage, room = Stage(), budget.Reservation(budget.Budget(size, lambda: None))
    tracemalloc.start()
    try:
        body = await stage.middleware._read(receive, size, room)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(body) == size
    assert peak < 1.5 * size


async def test_streams_count_their_large_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """A full budget ends a stream of results; a message that was sent counts no longer."""
    shared = budget.Budget(0, lambda: (1, 1, 0))
    monkeypatch.setattr(budget, "Budget", lambda *_: shared)
    async with serving("") as edge, browsing(edge) as web:
        ids = [str(await edge.submit())]
        worker = await edge.worker()
        (lease,) = await worker.leases(1)
        complete = {"lease": lease.lease, "output": bytes(100_000)}
        await worker.say(reports={"number": 1, "reports": [{"complete": complete}]})
        other = budget.Reservation(shared)
        other.resize(100_000)
        answer = await web.post("/v1/waits", json={"ids": ids})
        assert answer.json()["error"]["reason"] == "too_many_requests"
        other.release()
        await worker.close()
        ids.append(str(await edge.submit()))
        async with web.stream("POST", "/v1/waits", json={"ids": ids}) as answer:
            lines = answer.aiter_lines()
            assert "output_base64" in await anext(lines)
            await until(lambda: shared.used_bytes == 0)


async def test_keepalive_interval_beyond_the_range_of_tcp(caplog: pytest.LogCaptureFixture) -> None:
    """The longest valid interval is more than Linux accepts for a socket."""
    stage = Stage(keepalive_interval_s=86_400)
    await stage.listener.start()
    try:
        line = await stage.line()
        line.send("GET", "/healthz")
        assert (await line.answer()).status == 200
        assert not [record for record in caplog.records if record.exc_info]
    finally:
        await stage.close()
