"""Proxies, private CAs, and endpoints that close the connection early."""

from __future__ import annotations

import asyncio
import socket
import ssl
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import anyio
import pytest
import trustme
from anyio._backends._asyncio import SocketStream
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from cronoq_server.api.webhooks.early_reads import EarlyReads
from cronoq_server.api.webhooks.endpoint import Connections, Endpoint, NoResponse, Transmission
from cronoq_server.config import WebhookConfig
from cronoq_server.engine import SECOND
from tests.api.webhooks.receiver import receiving
from tests.api.webhooks.servers import pool, served

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

BEHIND_PROXY = "127.0.0.1:1"
"""Only named to the tests' proxies, which connect to nothing."""

REFUSAL = b"HTTP/1.1 407 Proxy Authentication Required\r\ncontent-length: 0\r\n\r\n"


@asynccontextmanager
async def listening(handle: Handler, tls: ssl.SSLContext | None = None) -> AsyncIterator[str]:
    """Serves each connection with `handle` and closes it; yields the URL."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await handle(reader, writer)

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls) as server:
        scheme = "https" if tls else "http"
        yield f"{scheme}://127.0.0.1:{server.sockets[0].getsockname()[1]}"


def answering(response: bytes, after: bytes = b"\r\n\r\n") -> Handler:
    """Reads a request up to `after`, and writes the response."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(after)
        writer.write(response)

    return handle


async def failure_of(config: WebhookConfig, body: bytes = b"{}") -> NoResponse:
    """Posts a request that gets no response."""
    async with asyncio.timeout(60), aclosing(Connections(Endpoint.of(config))) as connections:
        with pytest.raises(NoResponse) as raised:
            await connections.post({}, body, 1000, Transmission())
    return raised.value


@pytest.mark.parametrize(
    ("scheme", "handle"),
    [
        ("http", answering(REFUSAL, b'"parents":[]}')),
        ("https", answering(REFUSAL)),
        ("https", answering(b"")),
    ],
    ids=["407", "407 for a tunnel", "closes"],
)
async def test_a_proxy_that_fails_is_an_outage(scheme: str, handle: Handler) -> None:
    """Even a task with one attempt is retried, since the endpoint got nothing."""
    async with (
        listening(handle) as proxy,
        served(pool(f"{scheme}://{BEHIND_PROXY}", f"proxy = '{proxy}'")) as server,
    ):
        await server.reaches(await server.submit(retry={"max_attempts": 1}), "retrying")
        assert "the proxy" in (await server.workers())[0]["outage"]


async def test_a_407_without_a_proxy_fails_the_task() -> None:
    """It is the endpoint's own answer."""
    async with listening(answering(REFUSAL, b'"parents":[]}')) as url, served(pool(url)) as server:
        await server.reaches(await server.submit(), "failed")


async def test_a_request_that_times_out_before_its_tunnel_opens_uses_no_attempt() -> None:
    """The proxy reads the CONNECT, and says nothing."""
    asked = asyncio.Event()

    async def stay_silent(reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        asked.set()
        await reader.read()

    async with (
        asyncio.timeout(120),
        listening(stay_silent) as proxy,
        served(pool(f"https://{BEHIND_PROXY}", f"proxy = '{proxy}'\ntimeout_s = 30")) as server,
    ):
        task_id = await server.submit(retry={"max_attempts": 1, "initial_backoff_s": 60})
        await asked.wait()
        await server.clock.advance(seconds=30)
        task = await server.reaches(task_id, "retrying")
        assert task["message"] == "cannot connect to the endpoint through the proxy: timed out"


async def test_a_request_that_times_out_before_it_is_sent_uses_no_attempt() -> None:
    """The TLS handshake has not ended by then."""
    greeted = asyncio.Event()

    async def stay_silent(reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        await reader.read(1)
        greeted.set()
        await reader.read()

    async with (
        asyncio.timeout(120),
        listening(stay_silent) as url,
        served(pool(url.replace("http:", "https:"), "timeout_s = 30")) as server,
    ):
        retry = {"max_attempts": 1, "initial_backoff_s": 60}
        task_id = await server.submit(retry=retry)
        await greeted.wait()
        await server.clock.advance(seconds=30)
        task = await server.reaches(task_id, "retrying")
        assert task["message"] == "cannot connect to the endpoint: timed out"


async def test_a_server_that_stalls_past_the_timeout_still_reads_the_response() -> None:
    """A request without one times out a second later."""
    async with receiving() as receiver, served(pool(receiver.url, "timeout_s = 30")) as server:
        for _ in range(2):
            await server.submit(retry={"max_attempts": 1})
        answered, unanswered = await receiver.take(2)
        await server.clock.advance(seconds=29)
        answered.answer()
        server.clock.stand_still(3 * SECOND)
        await server.reaches(answered.task["id"], "succeeded")
        await server.clock.advance(seconds=1)
        await server.reaches(unanswered.task["id"], "dead_lettered")


@pytest.mark.parametrize("host", [BEHIND_PROXY, "shop.test."])
async def test_a_request_in_an_open_tunnel_counts_as_sent(host: str, tmp_path: Path) -> None:
    """The proxy also plays the endpoint, which reads the request and closes."""
    ca, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    ca.issue_cert("127.0.0.1", "shop.test").configure_cert(tls)

    async def tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await writer.start_tls(tls)
        await reader.readuntil(b"{}")
        writer.transport.abort()

    async with listening(tunnel) as proxy:
        url, ca_file = f"https://{host}", str(tmp_path / "ca.pem")
        assert (await failure_of(WebhookConfig(url=url, proxy=proxy, ca=ca_file))).was_sent


def test_a_connection_that_is_lost_at_once_has_sent_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a reset, uvloop's transport has no socket any more, unlike that of asyncio."""
    uvloop, connect = pytest.importorskip("uvloop"), anyio.connect_tcp

    async def connect_and_lose(**options: Any) -> Any:
        stream = await connect(**options)
        await stream.aclose()
        return stream

    monkeypatch.setattr(anyio, "connect_tcp", connect_and_lose)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        config = WebhookConfig(url=f"http://127.0.0.1:{listener.getsockname()[1]}")
        failure = uvloop.run(failure_of(config))
    assert not failure.was_sent, failure


@pytest.mark.parametrize("use", ["ca", "environment", "proxy", "scaler"])
async def test_a_ca_needs_no_key_usage(
    use: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A plain `openssl req -x509` makes such a certificate."""
    ca = trustme.CA()
    ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "cert.pem")
    full = x509.load_pem_x509_certificate(ca.cert_pem.bytes())
    plain = x509.CertificateBuilder(
        full.issuer,
        full.subject,
        full.public_key(),
        full.serial_number,
        datetime(2000, 1, 1, tzinfo=UTC),
        datetime(3000, 1, 1, tzinfo=UTC),
        [one for one in full.extensions if not isinstance(one.value, x509.KeyUsage)],
    )
    key = serialization.load_pem_private_key(ca.private_key_pem.bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    pem = plain.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    (tmp_path / "ca.pem").write_bytes(pem)
    if use != "ca":
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    async with receiving(None, ssl_certfile=tmp_path / "cert.pem") as receiver:
        texts = {
            "ca": pool(receiver.url, f"ca = '{tmp_path / 'ca.pem'}'"),
            "environment": pool(receiver.url),
            "proxy": pool(f"http://{BEHIND_PROXY}", f"proxy = '{receiver.origin}'"),
            "scaler": f"[[pools]]\nname = 'default'\nscaler.webhook = '{receiver.url}'",
        }
        async with served(texts[use]) as server:
            task_id = await server.submit()
            (await receiver.next()).answer()
            await server.reaches(task_id, "ready" if use == "scaler" else "succeeded")


@pytest.mark.parametrize(("newline", "encoding"), [(" ", "utf-8"), ("\r\n", "utf-16")])
def test_a_ca_is_read_like_that_of_clients(newline: str, encoding: str, tmp_path: Path) -> None:
    """Its file may have any form that the check accepts, and it need not be a root."""
    file, pem = tmp_path / "ca.pem", trustme.CA().cert_pem.bytes().decode()
    file.write_bytes(pem.replace("\n", newline).encode(encoding))
    tls = Endpoint.of(WebhookConfig(url=f"https://{BEHIND_PROXY}", ca=str(file))).tls
    assert tls.get_ca_certs(binary_form=True) == [ssl.PEM_cert_to_DER_cert(pem)]
    assert tls.verify_flags & ssl.VERIFY_X509_PARTIAL_CHAIN


async def test_an_endpoint_that_requires_a_client_certificate_got_nothing(tmp_path: Path) -> None:
    """In TLS 1.3, its refusal arrives after the request is written."""
    ca, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    ca.issue_cert("127.0.0.1").configure_cert(tls)
    tls.verify_mode = ssl.CERT_REQUIRED

    def refuse(listener: socket.socket) -> None:
        peer = listener.accept()[0]
        peer.settimeout(60)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # a reset drops unsent bytes
        with suppress(OSError):
            tls.wrap_socket(peer, server_side=True)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        url = f"https://127.0.0.1:{listener.getsockname()[1]}"
        config = WebhookConfig(url=url, ca=str(tmp_path / "ca.pem"))
        _, failure = await asyncio.gather(asyncio.to_thread(refuse, listener), failure_of(config))
    assert not failure.was_sent, failure


@pytest.mark.parametrize(("size", "is_named"), [(1000, False), (200_000, True)])
async def test_a_large_request_that_gets_no_answer_names_its_size(
    size: int, is_named: bool
) -> None:
    """The endpoint may have closed at its limit."""
    async with listening(answering(b"")) as url:
        failure = await failure_of(WebhookConfig(url=url), b"x" * size)
    assert (f"{size} bytes" in str(failure)) is is_named


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("length", [b"content-length: 9\r\n", b""], ids=["length", "no length"])
async def test_a_413_counts_although_the_request_cannot_be_sent(
    scheme: str, length: bytes, tmp_path: Path
) -> None:
    """The endpoint closes without reading a body that exceeds all buffers, so a write fails."""
    ca, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    ca.issue_cert("127.0.0.1").configure_cert(tls)

    def refuse(listener: socket.socket) -> None:
        peer = listener.accept()[0]
        peer.settimeout(60)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # a reset drops unsent bytes
        with tls.wrap_socket(peer, server_side=True) if scheme == "https" else peer as stream:
            stream.recv(100)
            stream.sendall(b"HTTP/1.1 413 Content Too Large\r\n%s\r\ntoo large" % length)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        url = f"{scheme}://127.0.0.1:{listener.getsockname()[1]}"
        endpoint = Endpoint.of(WebhookConfig(url=url, ca=str(tmp_path / "ca.pem"), timeout_s=60))
        async with asyncio.timeout(60), aclosing(Connections(endpoint)) as connections:
            _, response = await asyncio.gather(
                asyncio.to_thread(refuse, listener),
                connections.post({}, bytes(16 << 20), 1000, Transmission()),
            )
    assert (response.status, response.body) == (413, b"too large")


@pytest.mark.parametrize(
    ("status", "end", "text"), [(413, "failed", "413"), (202, "retrying", "did not read")]
)
async def test_an_endpoint_that_answers_and_stops_reading(
    status: int, end: str, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its error counts at the timeout. Its success does not, since it lacks the payload."""
    has_arrived, is_over, add = asyncio.Event(), asyncio.Event(), EarlyReads.add

    async def note(early: EarlyReads, received: bytes) -> None:
        await add(early, received)
        has_arrived.set()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 %d X\r\ncontent-length: 0\r\n\r\n" % status)
        await is_over.wait()

    monkeypatch.setattr(EarlyReads, "add", note)
    limits = "[limits]\nmax_message_bytes = 33554432\nmax_http_body_bytes = 33554432\n"
    async with (
        asyncio.timeout(120),
        listening(answer) as url,
        served(limits + pool(url, "timeout_s = 30")) as server,
    ):
        try:
            task_id = await server.submit(payload="x" * (16 << 20), retry={"initial_backoff_s": 60})
            await has_arrived.wait()
            await server.clock.advance(seconds=30)
            assert text in (await server.reaches(task_id, end))["message"]
        finally:
            is_over.set()


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("bytes_max", [24 << 20, 300_000], ids=["fits", "too large"])
async def test_an_endpoint_may_answer_while_it_reads(
    scheme: str, bytes_max: int, tmp_path: Path
) -> None:
    """It echoes a request that exceeds all buffers. What is read early is reserved and bounded."""
    ca, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    ca.issue_cert("127.0.0.1").configure_cert(tls)
    body, reserved, echoed = bytes(range(256)) * (24 << 12), [], []
    has_ended = asyncio.Event()

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n" % len(body))
        with suppress(ConnectionError):
            while sum(echoed) < len(body) and (part := await reader.read(1 << 16)):
                echoed.append(len(part))
                writer.write(part)
                await writer.drain()
        has_ended.set()

    async def reserve(size: int) -> None:
        reserved.append((size, sum(echoed) < len(body)))

    async with asyncio.timeout(60), listening(echo, tls if scheme == "https" else None) as url:
        endpoint = Endpoint.of(WebhookConfig(url=url, ca=str(tmp_path / "ca.pem"), timeout_s=60))
        async with aclosing(Connections(endpoint)) as connections:
            response = await connections.post({}, body, bytes_max, Transmission(reserve=reserve))
        await has_ended.wait()
    is_intact = response.body == body[: bytes_max + 1]
    assert (is_intact, reserved[0]) == (True, (bytes_max, True))
    assert (sum(echoed) == len(body)) == (bytes_max == len(body))


@pytest.mark.parametrize(
    ("header", "warnings"),
    [(b"content-type: text/csv", 1), (b"content-length: 2", 0), (b"content-type: a/b+json", 0)],
)
async def test_an_output_that_cannot_be_checked_is_logged_once(
    header: bytes, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    """Its task succeeds, since simple servers end every response with the connection."""
    handle = answering(b"HTTP/1.0 200 OK\r\n%s\r\n\r\n12" % header, b'"parents":[]}')
    async with listening(handle) as url, served(pool(url)) as server:
        for _ in range(2):
            await server.reaches(await server.submit(), "succeeded")
    actions = [getattr(record, "action", "") for record in caplog.records]
    assert actions.count("webhook_no_length") == warnings


async def test_a_surplus_that_was_read_early_is_not_the_next_response() -> None:
    """The second request of a connection blocks, and its response ends where a read does."""
    ok, stale = (b"HTTP/1.1 200 OK\r\ncontent-length: %5d\r\n\r\n" % size for size in (2, 5))
    padding = bytes((1 << 16) - len(ok))
    padded = ok.replace(b"    2", b"%5d" % len(padding)) + padding
    body, has_ended = bytes(24 << 20), asyncio.Event()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"{}")
        writer.write(ok + b"ok")
        with suppress(asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(padded + stale + b"STALE")
            await reader.readexactly(len(body))
            await reader.read()
            has_ended.set()

    async with (
        asyncio.timeout(60),
        listening(handle) as url,
        aclosing(Connections(Endpoint.of(WebhookConfig(url=url)))) as connections,
    ):
        sent = b"{}", body, b"{}"
        responses = [await connections.post({}, one, 1 << 20, Transmission()) for one in sent]
        assert [response.body for response in responses] == [b"ok", padding, b"ok"]
        await has_ended.wait()


async def test_a_request_is_sent_with_older_versions_of_anyio(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Before 4.16, closing an open stream sends an EOF, also for a duplicate of its socket."""
    close = SocketStream.aclose

    async def close_with_eof(stream: SocketStream) -> None:
        if not stream._transport.is_closing():
            await stream.send_eof()
        await close(stream)

    monkeypatch.setattr(SocketStream, "aclose", close_with_eof)
    async with (
        asyncio.timeout(60),
        listening(answering(b"HTTP/1.1 204 No Content\r\n\r\n", b"{}")) as url,
        aclosing(Connections(Endpoint.of(WebhookConfig(url=url)))) as connections,
    ):
        assert (await connections.post({}, b"{}", 1000, Transmission())).status == 204


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("surplus", [b"", b"null", REFUSAL], ids=["none", "body", "response"])
async def test_bytes_after_a_response_do_not_answer_the_next_request(
    scheme: str, surplus: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a connection without them is used again. With TLS they are a record of their own."""
    monkeypatch.setattr("cronoq_server.api.webhooks.endpoint.KEEPALIVE_S", 600)
    ca, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    ca.issue_cert("127.0.0.1").configure_cert(tls)
    writers = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while await reader.readuntil(b"{}"):
                writer.writelines([b"HTTP/1.1 204 No Content\r\n\r\n", *filter(None, [surplus])])

    context = tls if scheme == "https" else None
    async with await asyncio.start_server(handle, "127.0.0.1", 0, ssl=context) as server:
        url = f"{scheme}://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        endpoint = Endpoint.of(WebhookConfig(url=url, ca=str(tmp_path / "ca.pem")))
        async with aclosing(Connections(endpoint)) as connections:
            for _ in range(2):
                assert (await connections.post({}, b"{}", 1000, Transmission())).status == 204
    assert len(writers) == (2 if surplus else 1)


@pytest.mark.parametrize(
    ("scheme", "line"), [("http", b"POST http://[::1]:1/a?b "), ("https", b"CONNECT [::1]:1 ")]
)
async def test_a_proxy_gets_an_ipv6_address_in_brackets(scheme: str, line: bytes) -> None:
    """Without them, the port is part of the address."""
    heads = []

    async def handle(reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        heads.append(await reader.readuntil(b"\r\n\r\n"))

    async with listening(handle) as proxy:
        await failure_of(WebhookConfig(url=f"{scheme}://[::1]:1/a?b", proxy=proxy))
    assert heads[0].startswith(line)
    assert b"host: [::1]:1\r\n" in heads[0].lower()


async def test_a_repeated_content_type_counts_once() -> None:
    """No SDK could decode an output whose type is a list."""
    answer = b"HTTP/1.1 200 OK\r\n" + b"content-type: application/json\r\n" * 2 + b"\r\n1"
    async with (
        listening(answering(answer, b"{}")) as url,
        aclosing(Connections(Endpoint.of(WebhookConfig(url=url)))) as connections,
    ):
        response = await connections.post({}, b"{}", 1000, Transmission())
    assert response.headers["content-type"] == "application/json"


async def test_credentials_and_the_content_type_keep_their_bytes() -> None:
    """A password need not be UTF-8, and a media type's parameters need not be ASCII."""
    heads: asyncio.Queue[bytes] = asyncio.Queue()

    async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.put_nowait(await reader.readuntil(b"tiger"))
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    async with asyncio.timeout(60), listening(record) as proxy:
        options = f"body = 'payload'\nproxy = '{proxy.replace('://', '://b:%E9@')}'"
        async with served(pool(f"http://a:%E9@{BEHIND_PROXY}", options)) as server:
            await server.submit(payload_text="tiger", content_type='text/csv; name="€" ')
            lines = (await heads.get()).decode().splitlines()
    assert set(lines) >= {
        "authorization: Basic YTrp",
        "proxy-authorization: Basic Yjrp",
        'content-type: text/csv; name="€"',
    }


OK = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"
OWN_408 = b"HTTP/1.1 408 Request Timeout\r\ncontent-length: 0\r\n\r\n"
IDLE_408 = b"HTTP/1.1 408 Request Timeout\r\nConnection: Close\r\ncontent-length: 0\r\n\r\n"


@pytest.mark.parametrize(
    ("responses", "statuses"),
    [
        ([OK, IDLE_408, OK], [200, 200]),
        ([OK, IDLE_408, IDLE_408], [200, 408]),
        ([OK, OWN_408], [200, 408]),
        ([IDLE_408, IDLE_408], [408, 408]),
    ],
    ids=["idle", "only once", "stays open", "new connections"],
)
async def test_a_408_that_closes_a_reused_connection_is_not_the_response(
    responses: list[bytes], statuses: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The endpoint's idle timeout has crossed the request."""
    monkeypatch.setattr("cronoq_server.api.webhooks.endpoint.KEEPALIVE_S", 600)
    left = iter(responses)

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError):
            while await reader.readuntil(b"{}"):
                writer.write(next(left))

    async with (
        listening(handle) as url,
        aclosing(Connections(Endpoint.of(WebhookConfig(url=url)))) as connections,
    ):
        for status in statuses:
            assert (await connections.post({}, b"{}", 1000, Transmission())).status == status
    assert not list(left)


async def test_idle_connections_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """An endpoint that serves one connection at a time would never come to the others."""
    monkeypatch.setattr("cronoq_server.api.webhooks.endpoint.KEEPALIVE_S", 0.01)
    only_thread = asyncio.Lock()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async with only_thread:
            with suppress(asyncio.IncompleteReadError):
                while await reader.readuntil(b"{}"):
                    writer.write(OK)

    async with (
        asyncio.timeout(60),
        listening(handle) as url,
        aclosing(Connections(Endpoint.of(WebhookConfig(url=url)))) as connections,
    ):
        posts = [connections.post({}, b"{}", 1000, Transmission()) for _ in range(3)]
        assert [response.status for response in await asyncio.gather(*posts)] == [200] * 3


async def test_a_cancelled_task_is_not_sent_again_after_a_408(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its slot goes to the next task."""
    monkeypatch.setattr("cronoq_server.api.webhooks.endpoint.KEEPALIVE_S", 600)
    async with receiving() as receiver, served(pool(receiver.url, "concurrency = 1")) as server:
        _, cancelled, last = [await server.submit() for _ in range(3)]
        (await receiver.next()).answer()
        delivery = await receiver.next()
        (await server.web.post(f"/v1/tasks/{cancelled}/cancel", json={})).raise_for_status()
        delivery.answer(408, connection="close")
        delivery = await receiver.next()
        delivery.answer()
        assert delivery.task["id"] == last
        await server.reaches(cancelled, "cancelled")
        await server.reaches(last, "succeeded")


@pytest.mark.parametrize(
    ("attempts", "headers", "status"),
    [(1, {}, "dead_lettered"), (2, {"retry-after": "60"}, "retrying")],
    ids=["only attempt", "retry-after"],
)
async def test_a_408_that_may_be_the_handlers_own_fails_the_attempt(
    monkeypatch: pytest.MonkeyPatch, attempts: int, headers: dict[str, str], status: str
) -> None:
    """A task with one attempt must not run twice, and no idle timeout asks for a wait."""
    monkeypatch.setattr("cronoq_server.api.webhooks.endpoint.KEEPALIVE_S", 600)
    async with receiving() as receiver, served(pool(receiver.url, "concurrency = 1")) as server:
        _, failed, last = [await server.submit(retry={"max_attempts": attempts}) for _ in range(3)]
        (await receiver.next()).answer()
        (await receiver.next()).answer(408, b"", connection="close", **headers)
        delivery = await receiver.next()
        delivery.answer()
        assert delivery.task["id"] == last
        await server.reaches(failed, status, 1)


async def test_a_large_request_is_not_encrypted_all_at_once(tmp_path: Path) -> None:
    """That would take two more copies, of which the connection keeps one even while it is idle."""
    authority, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    authority.cert_pem.write_to_path(ca := str(tmp_path / "ca.pem"))
    part = bytes(range(250)) * 200
    body = part * 160

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        assert b"content-length: 8000000\r\n" in head
        assert b"transfer-encoding" not in head
        for _ in range(160):
            assert await reader.readexactly(len(part)) == part
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    async with (
        listening(handle, tls) as url,
        aclosing(Connections(Endpoint.of(WebhookConfig(url=url, ca=ca)))) as connections,
    ):
        tracemalloc.start()
        try:
            response = await connections.post({}, body, 100, Transmission())
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert response.status == 204
    assert peak < len(body)


async def test_a_request_that_cannot_be_repeated_gets_a_new_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The endpoint closes each connection under its second request."""
    monkeypatch.setattr("cronoq_server.api.webhooks.endpoint.KEEPALIVE_S", 600)

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"{}")
        writer.write(OK)
        await reader.read(1)
        writer.close()

    async with (
        listening(handle) as url,
        aclosing(Connections(Endpoint.of(WebhookConfig(url=url)))) as connections,
    ):
        for _ in range(2):
            last = Transmission(is_last=True)
            assert (await connections.post({}, b"{}", 1000, last)).status == 200
