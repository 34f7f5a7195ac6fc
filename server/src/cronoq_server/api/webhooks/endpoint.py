"""One webhook's address, and the HTTP connections to it."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import ssl
from asyncio import sleep
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import urlsplit

from cronoq_server.api.webhooks.budget import SMALL_BYTES
from cronoq_server.api.webhooks.early_reads import EarlyReads
from cronoq_server.api.webhooks.secrets import credentials_of, redacted
from cronoq_server.config import WebhookConfig, client_context, read_cas, signing_keys
from cronoq_server.runtime.scaler import drop_final_dot, import_http_client

if TYPE_CHECKING:
    import httpx

CONNECT_TIMEOUT_S: Final = 10.0

KEEPALIVE_S: Final = 1.0
"""Below the idle timeouts of common servers: a connection that they close under a request would
cost its task an attempt."""

ERROR_BODY_MAX: Final = 4096
"""Bytes that are read of a response that is no success."""

LARGE_REQUEST_BYTES: Final = 100_000
"""The smallest limit on a request's body that common frameworks have by default."""

WRITE_BYTES: Final = 64 * 1024
"""A body is written in parts of this size, since TLS keeps a buffer for its largest write."""

CHUNKS_PER_TURN: Final = 64
"""A response in tiny chunks lets the event loop run after this many."""

NO_TUNNEL: Final = "cannot connect to the endpoint through the proxy"

HANDSHAKE_ALERTS: Final = ("_ALERT_CERTIFICATE_REQUIRED", "_ALERT_BAD_CERTIFICATE")
"""The ends of OpenSSL's codes for a refused client, which in TLS 1.3 has already begun to send."""

_NO_FILES: Final = (errno.EMFILE, errno.ENFILE)


class Response(NamedTuple):
    """A response whose body may have been cut off just past its limit."""

    status: int
    headers: dict[str, str]
    body: bytes


class NoResponse(Exception):
    """A request got no complete response; the message says why, without the address.

    Attributes:
        was_sent: Whether the endpoint may have received it.
    """

    def __init__(self, message: str, *, was_sent: bool) -> None:
        super().__init__(message)
        self.was_sent = was_sent


class InvalidResponse(NoResponse):
    """The endpoint is there and has answered, but with an invalid header or invalid chunks."""


class OutOfFiles(Exception):
    """The server has no file left for a connection, which says nothing about the endpoint."""


class Upload:
    """A large body, which is freed once it is written, so that a slow handler holds no memory."""

    def __init__(self, content: bytes, on_close: Callable[[], None]) -> None:
        self.content = content
        self._size = len(content)
        self._on_close = on_close

    def __len__(self) -> int:
        """The body's size, also after it was freed."""
        return self._size

    async def __aiter__(self) -> AsyncIterator[bytes]:
        """The parts to write; they can be taken only once."""
        for start in range(0, self._size, WRITE_BYTES):
            yield self.content[start : start + WRITE_BYTES]
        self.close()

    def close(self) -> None:
        """Frees the body."""
        self.content = b""
        self._on_close()


@dataclass(slots=True)
class Transmission:
    """How far one request has come.

    Attributes:
        awaits_tunnel: Whether it still waits for a proxy's tunnel, so that nothing was sent.
        has_begun: Whether the endpoint may have received any of it.
        is_abandoned: Whether it must not begin any more. A cancellation alone may come too late.
        is_late: Asked once it has a connection; if true, it is abandoned.
        on_begin: Called when it begins to be sent.
        has_connected: Whether it has opened a connection, rather than reused one.
        is_last: Whether its task has no attempt after it.
        reserve: Awaited with the most that a large response may take, before that is read.
        error_head: A response that is no success, without its body, which may never end.
        early: What has arrived while the request was blocked.
    """

    awaits_tunnel: bool = False
    has_begun: bool = False
    is_abandoned: bool = False
    is_late: Callable[[], bool] = lambda: False
    on_begin: Callable[[], None] = lambda: None
    has_connected: bool = False
    is_last: bool = False
    reserve: Callable[[int], Awaitable[None]] | None = None
    error_head: Response | None = None
    early: EarlyReads | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Endpoint:
    """A webhook's settings, with everything that environment and files contribute.

    Attributes:
        url: Where requests go.
        keys: Each request has one signature for each of them.
        proxy: The HTTP proxy that requests go through, if any.
        concurrency: Most requests at a time.
        timeout_s: How long a request and its response may take.
        sends_payload_only: Whether the payload is the whole body.
        ca: The file of the CA that `tls` trusts; None = public CAs.
        tls: Verifies the endpoint's certificate.
        proxy_tls: Verifies that of an `https://` proxy.
    """

    url: str = field(repr=False)
    keys: tuple[bytes, ...] = field(repr=False)
    proxy: str | None = field(repr=False)
    concurrency: int
    timeout_s: float
    sends_payload_only: bool
    ca: str | None
    tls: ssl.SSLContext = field(repr=False, compare=False)
    proxy_tls: ssl.SSLContext | None = field(repr=False, compare=False)

    @classmethod
    def of(
        cls, config: WebhookConfig, context_of: Callable[..., ssl.SSLContext] = client_context
    ) -> Endpoint:
        """The endpoint of a valid configuration; `context_of` makes its TLS contexts.

        Raises:
            OSError: The file of its CA can't be read any more.
        """
        import_http_client()
        url = config.address()
        if config.ca is not None:
            tls = context_of(read_cas(config.ca))
        elif urlsplit(url).scheme == "https":
            tls = context_of()
        else:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # unused, and quick to make
        has_tls_proxy = urlsplit(config.proxy or "").scheme == "https"
        return cls(
            url=url,
            keys=signing_keys(config),
            proxy=config.proxy,
            concurrency=config.concurrency,
            timeout_s=config.timeout_s,
            sends_payload_only=config.body == "payload",
            ca=config.ca,
            tls=tls,
            proxy_tls=context_of(for_proxy=True) if has_tls_proxy else None,
        )

    @property
    def origin(self) -> str:
        """Scheme, host and port: the part of the URL that may be shown."""
        parts = urlsplit(self.url)
        return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"

    def redact(self, text: str) -> str:
        """Removes secrets from what the endpoint said; error pages often repeat the path."""
        return redacted(text, self.url, self.proxy, self.keys)


class _Connection(NamedTuple):
    transport: httpx.AsyncHTTPTransport
    early: EarlyReads
    idle_since: float = 0


class Connections:
    """The connections to one endpoint.

    Each is a transport of its own, because httpx's pool takes quadratic time in its connections.
    Its client is left out too: that would log the URL, keep cookies, and decompress without limit.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        import httpx  # slow to import, and most servers have no webhook

        # It imports httpx. By the first request there may be no file left to read it with.
        from cronoq_server.api.webhooks.sockets import take_over

        self._take_over = take_over
        self.endpoint = endpoint
        self._url = httpx.URL(endpoint.url)
        self._headers = {"user-agent": "cronoq", "accept-encoding": "identity"}
        if credentials := credentials_of(endpoint.url):
            self._headers["authorization"] = f"Basic {credentials}"
            self._url = self._url.copy_with(userinfo=b"")
        # Shorter than the whole request's, so that an address that drops packets is recognized.
        self._timeouts = {"connect": min(CONNECT_TIMEOUT_S, endpoint.timeout_s / 3)}
        self._is_tunnelled = endpoint.proxy is not None and self._url.scheme == "https"
        self._is_forwarded = endpoint.proxy is not None and not self._is_tunnelled
        self._idle: list[_Connection] = []
        self._closed = asyncio.Event()
        self._expiring: asyncio.Task[None] | None = None

    async def post(
        self,
        headers: dict[str, str],
        body: bytes | Upload,
        bytes_max: int,
        transmission: Transmission,
    ) -> Response:
        """Sends one request; the caller bounds its time by cancelling it.

        If it crosses the 408 that closes an idle connection, it is repeated once on a new one
        (RFC 9110, 15.5.9). An endpoint may also close without a word, so a request that can't be
        repeated gets a new connection: an `Upload`, or a task's last attempt.

        Args:
            headers: Headers beyond those of every request.
            body: The request's body.
            bytes_max: The body of a success is read no further than one byte past this.
            transmission: Is kept up to date, for a caller that cancels the request.

        Raises:
            NoResponse: The connection could not be made, or broke.
            OutOfFiles: Nothing was sent, for want of a file.
        """
        if self._idle and (isinstance(body, Upload) or transmission.is_last):
            await self._idle.pop(0).transport.aclose()  # the new one takes its place
        elif self._idle:
            response = await self._send(self._idle.pop(), headers, body, bytes_max, transmission)
            if transmission.has_connected or not _is_idle_timeout(response):
                return response
            transmission.has_begun, transmission.error_head = False, None
        connection = _Connection(self._new_transport(), EarlyReads())
        return await self._send(connection, headers, body, bytes_max, transmission)

    async def _send(
        self,
        connection: _Connection,
        headers: dict[str, str],
        body: bytes | Upload,
        bytes_max: int,
        transmission: Transmission,
    ) -> Response:
        import httpx

        transport, early, _ = connection
        early.limit(bytes_max, transmission.reserve)
        transmission.early = early
        headers = self._headers | headers | {"content-length": str(len(body))}
        request = httpx.Request(
            "POST",
            self._url,
            headers=httpx.Headers(headers, encoding="utf-8"),
            content=body if isinstance(body, Upload) else _parts(body),
            extensions=self._extensions(transmission, early),
        )
        is_reusable = has_head = False
        try:
            async with aclosing(await transport.handle_async_request(request)) as response:
                has_head = True
                if response.status_code >= 300 and response.status_code != 407:
                    transmission.error_head = Response(
                        response.status_code, dict(response.headers), b""
                    )
                content = await _read(response, bytes_max, transmission)
            is_reusable = early.is_clean and not (self._closed.is_set() or _has_surplus(response))
        except (httpx.ConnectError, httpx.ConnectTimeout, httpx.ProxyError) as error:
            if _lacked_files(error):
                raise OutOfFiles from None
            message = f"cannot connect to the endpoint: {_cause(error)}"
            raise NoResponse(message, was_sent=False) from None
        except Exception as error:  # noqa: BLE001  # nothing that a peer sends may stop the server
            if transmission.awaits_tunnel:
                raise NoResponse(f"{NO_TUNNEL}: {_cause(error)}", was_sent=False) from None
            if isinstance(error, ssl.SSLError) and str(error.reason).endswith(HANDSHAKE_ALERTS):
                message = "cannot connect to the endpoint: it requires a client certificate"
                raise NoResponse(message, was_sent=False) from None
            if _is_parse_error(error) and not (has_head and _was_cut_off(response)):
                message = "the endpoint sent no complete response: it is not valid HTTP/1.1"
                raise InvalidResponse(message, was_sent=True) from None
            message = f"the endpoint sent no complete response: {_cause(error)}"
            if not has_head and len(body) > LARGE_REQUEST_BYTES:
                # Some servers and proxies close at their limit, and send no 413.
                message += f"; the request's {len(body)} bytes may be more than it accepts"
            raise NoResponse(message, was_sent=True) from None
        finally:
            if is_reusable:
                early.limit(0, None)  # an idle connection must not keep its last delivery
                self._keep(connection)
            else:
                await transport.aclose()
        if self._is_forwarded and response.status_code == httpx.codes.PROXY_AUTHENTICATION_REQUIRED:
            message = "cannot connect to the endpoint: the proxy requires authentication (407)"
            raise NoResponse(message, was_sent=False)
        received = dict(response.headers)
        if types := response.headers.get_list("content-type"):
            received["content-type"] = types[-1]  # a gateway may add one, and a list is no type
        return Response(response.status_code, received, content)

    def _keep(self, connection: _Connection) -> None:
        self._idle.append(connection._replace(idle_since=asyncio.get_running_loop().time()))
        if self._expiring is None or self._expiring.done():
            self._expiring = asyncio.create_task(self._close_expired(), name="webhook keep-alive")

    async def _close_expired(self) -> None:
        """Closes idle connections, each of which may occupy a thread of the endpoint.

        httpcore would notice that one has expired only at its next use.
        """
        while self._idle:
            expires_at = self._idle[0].idle_since + KEEPALIVE_S
            if self._closed.is_set() or expires_at <= asyncio.get_running_loop().time():
                await self._idle.pop(0).transport.aclose()
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout_at(expires_at):
                    await self._closed.wait()

    def _extensions(self, transmission: Transmission, early: EarlyReads) -> dict[str, Any]:
        """A request's options for httpcore. Opening a tunnel counts as connecting."""
        timeouts = dict(self._timeouts)
        opened: list[Any] = []
        if self._is_tunnelled:
            transmission.awaits_tunnel = True
            timeouts["read"] = timeouts["connect"]

        async def trace(event: str, details: dict[str, Any]) -> None:
            drop_final_dot(event, details)
            is_start = event == "http11.send_request_headers.started"
            if is_start and self.endpoint.proxy is not None and b":" in self._url.raw_host:
                _restore_brackets(details["request"], self._url)
            if is_start and details["request"].method != b"CONNECT":
                transmission.is_abandoned |= transmission.is_late()
                if transmission.is_abandoned:
                    raise asyncio.CancelledError
                transmission.awaits_tunnel = False
                transmission.has_begun = True
                transmission.on_begin()
                timeouts.pop("read", None)
            elif event == "connection.connect_tcp.complete":
                transmission.has_connected = True
                await self._take_over(details["return_value"], early)
                opened.append(details["return_value"])
            elif event.endswith(".start_tls.failed") and opened:
                await opened.pop().aclose()  # httpcore leaves it open after a cancellation

        return {"timeout": timeouts, "trace": trace}

    def _new_transport(self) -> httpx.AsyncHTTPTransport:
        import httpx

        limits = httpx.Limits(max_connections=1, keepalive_expiry=KEEPALIVE_S)
        proxy = None
        if self.endpoint.proxy is not None:
            credentials = credentials_of(self.endpoint.proxy)  # httpx would decode them as UTF-8
            proxy = httpx.Proxy(
                httpx.URL(self.endpoint.proxy).copy_with(userinfo=b""),
                ssl_context=self.endpoint.proxy_tls,
                headers={"proxy-authorization": f"Basic {credentials}"} if credentials else None,
            )
        return httpx.AsyncHTTPTransport(self.endpoint.tls, limits=limits, proxy=proxy)

    async def aclose(self) -> None:
        """Closes the idle connections, and each of the others when its request ends."""
        self._closed.set()
        while self._idle:
            await self._idle.pop().transport.aclose()
        if self._expiring is not None:
            await asyncio.wait([self._expiring])


async def _parts(body: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(body), WRITE_BYTES):
        yield body[start : start + WRITE_BYTES]


def _is_idle_timeout(response: Response) -> bool:
    """Whether it is a 408 that closes the connection; a handler's own usually leaves it open."""
    return (
        response.status == 408
        and "close" in response.headers.get("connection", "").lower()
        and "retry-after" not in response.headers
    )


def _restore_brackets(request: Any, url: httpx.URL) -> None:
    """Corrects a request to a proxy, in which httpcore writes an IPv6 address without them."""
    if request.method == b"CONNECT":
        request.url.target = target = b"[%b]:%d" % (url.raw_host, url.port or 443)
        request.headers = [
            (name, target if name.lower() == b"host" else value) for name, value in request.headers
        ]
    elif url.scheme == "http":
        request.url.target = b"http://" + url.netloc + url.raw_path


def _parser(response: Any) -> Any:
    return response.stream._httpcore_stream._stream._connection._h11_state


def _was_cut_off(response: Any) -> bool:
    """Whether the parser has met the end of the connection."""
    try:
        return bool(_parser(response).trailing_data[1])
    except AttributeError:  # other versions of the libraries
        return True


def _has_surplus(response: Any) -> bool:
    """Whether bytes followed a response, such as the body of a 204.

    They would be read as the next response. httpcore notices only those still in the socket.
    """
    try:
        if _parser(response).trailing_data[0]:
            return True
        stream = response.extensions["network_stream"]
        tls = stream.get_extra_info("ssl_object")
        return tls is not None and bool(tls.pending() or stream._stream._read_bio.pending)
    except AttributeError:  # other versions of the libraries; a new connection is always safe
        return True


async def _read(response: httpx.Response, bytes_max: int, transmission: Transmission) -> bytes:
    """The body. That of an error is only quoted, so its status counts even if it is cut off."""
    import httpx

    limit = bytes_max if response.is_success else ERROR_BODY_MAX
    body = bytearray()
    chunks = 0
    stated = _stated_size(response)
    reserve = transmission.reserve if response.is_success else None
    try:
        async for chunk in response.aiter_raw():
            if reserve is not None and max(stated, len(body) + len(chunk)) > SMALL_BYTES:
                await reserve(min(stated or limit, limit))
                reserve = None
            body += chunk[: limit + 1 - len(body)]
            if len(body) > limit:
                break
            chunks += 1
            if chunks % CHUNKS_PER_TURN == 0:
                await sleep(0)
    except httpx.TransportError:
        if response.is_success:
            body.clear()
            raise
    except BaseException:
        body.clear()  # a traceback may keep it until the next garbage collection
        raise
    return bytes(body)


def _stated_size(response: httpx.Response) -> int:
    """The size of the decoded body, or 0 if the headers do not tell."""
    headers = response.headers
    if "transfer-encoding" in headers or "content-encoding" in headers:
        return 0
    return int(headers.get("content-length", "").lstrip("0") or 0)


def _is_parse_error(error: BaseException) -> bool:
    """A close before the header is a protocol error too, but httpcore raises that one itself."""
    cause: BaseException | None = error
    while cause is not None and not hasattr(cause, "error_status_hint"):  # h11's errors have it
        cause = cause.__cause__ or cause.__context__
    return cause is not None


def _lacked_files(error: BaseException | None) -> bool:
    """Whether a connection failed at the limit on open files of the process or the system."""
    if error is None:
        return False
    if isinstance(error, socket.gaierror):  # a resolver without files may report an unknown name
        try:
            socket.socket().close()
        except OSError as probed:
            return probed.errno in _NO_FILES
        return False
    if isinstance(error, BaseExceptionGroup):  # one error for each address of the host
        return any(map(_lacked_files, error.exceptions))
    if isinstance(error, OSError) and error.errno in _NO_FILES:
        return True
    return _lacked_files(error.__cause__ or error.__context__)


def _cause(error: BaseException) -> str:
    """Why a connection failed. The library's own texts may quote the address or the response."""
    import httpx

    if isinstance(error, httpx.TimeoutException):
        return "timed out"
    if isinstance(error, httpx.ProxyError):
        return "the proxy refused it"
    if isinstance(error, httpx.ProtocolError):
        return "it closed the connection, or does not speak HTTP/1.1"
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return f"its certificate is not trusted ({cause.verify_message})"
        if isinstance(cause, ssl.SSLError):
            return f"TLS failed ({cause.reason})"
        if isinstance(cause, socket.gaierror):
            return "its host name does not resolve"
        if isinstance(cause, OSError) and cause.errno:
            return os.strerror(cause.errno).lower()
        if isinstance(cause, BaseExceptionGroup):  # one error for each address of the host
            cause = cause.exceptions[0]
        else:
            cause = cause.__cause__ or cause.__context__
    return f"the connection broke ({type(error).__name__})"
