"""HTTP connections: timeouts, the connection limit, and cancellation on disconnect.

Every connection is in one of four states, and each has a bound:

    silent    opened, or amid the head of a request      HEAD_TIMEOUT_S, a standby STANDBY_AGE_S
    busy      a request is being answered                the request's own bounds
    idle      kept alive between requests                `idle_connection_timeout_s`
    stuck     it does not read what it asked for         STALL_TIMEOUT_S

At the connection limit, the longest silent or idle connection is evicted for a new one, so that
unused connections cannot lock out active ones. If a caller disconnects during a request, the task
serving it is cancelled.
"""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import suppress
from email.utils import formatdate
from typing import Any, Final

import httptools
from uvicorn.config import Config
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle
from uvicorn.server import ServerState

from cronoq_server.api.http.padding import Padded
from cronoq_server.api.http.stalls import StallTimer

HEAD_TIMEOUT_S: Final = 10.0
STANDBY_AGE_S: Final = 1.0
STALL_TIMEOUT_S: Final = 30.0
CLOSE_TIMEOUT_S: Final = 30.0
"""How long a closed connection may go without reading the rest of its answer."""

LINGER_S: Final = 10.0
LINGER_IDLE_S: Final = 1.0
"""How long the body of a refused request is discarded: in total, and while nothing arrives."""

TCP_KEEPALIVE_MAX_S: Final = 32_767
"""Linux refuses a longer `TCP_KEEPIDLE` or `TCP_KEEPINTVL`."""

WRITE_BYTES_MAX: Final = 64 * 1024
"""A larger body is written in slices, so that a slow reader's progress resets the stall timeout."""

IN_LINE_MAX: Final = 16
"""Pipelined requests that may queue on a connection before reading pauses."""

HEAD_BYTES_MAX: Final = 64 * 1024
"""Size limit of the request line plus headers, and of the trailers of a chunked body.

It is checked between reads, so with less than the parser's own limit for a URL, a long query would
pass or fail by the timing of its packets."""

CHUNK_COST_MAX: Final = 16
"""Bytes of chunk framing allowed per byte of body."""

CERTIFICATE_NAMES: Final = "cronoq.certificate_names"
"""Where a request's scope has the DNS names of the client's certificate."""

TRY_WRITE: Final = "cronoq.try_write"
"""Scope key of `Connection.try_write`."""

_MALFORMED: Final = (
    400,
    "invalid_field",
    "malformed HTTP/1.1 request; is its URL percent-encoded?",
)
_HEAD_TOO_LARGE: Final = (
    431,
    "too_large",
    f"the request's line and headers exceed the limit of {HEAD_BYTES_MAX} bytes",
)


class Connections(ServerState):
    """All connections of one listener, and their bounds.

    Attributes:
        most: The connection limit.
        is_leading: Whether keep-alive is allowed.
        waiting: Those that are silent or idle, the longest first.
    """

    def __init__(self, most: int, keepalive_interval_s: float) -> None:
        super().__init__()
        self.most = most
        self.is_leading = False
        self.waiting: dict[Connection, None] = {}
        self.keepalive_interval_s = keepalive_interval_s
        self._dated = 0

    def date(self) -> None:
        """Refreshes the cached `Date` header, at most once per second."""
        now = int(time.time())
        if now != self._dated:
            self._dated = now
            self.default_headers = [(b"date", formatdate(now, usegmt=True).encode())]

    def make_room(self) -> bool:
        """Whether a new connection fits; may evict a silent or idle one."""
        if len(self.connections) <= self.most:
            return True
        if not self.waiting:
            return False
        next(iter(self.waiting)).abort()
        return True


class Connection(HttpToolsProtocol):
    """One connection.

    Attributes:
        closed: Done once the socket is closed.
    """

    server_state: Connections

    def __init__(
        self,
        config: Config,
        server_state: Connections,
        app_state: dict[str, Any],
        _loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        super().__init__(config, server_state, app_state, _loop)
        self.closed: asyncio.Future[None] = self.loop.create_future()
        self._serving = self.app
        self.app = self._serve
        self._task: asyncio.Task[Any] | None = None
        self._answering: RequestResponseCycle | None = None
        self._unanswered = 0
        self._is_last = False
        self._timer: asyncio.TimerHandle | StallTimer | None = None
        self._stall: StallTimer | None = None
        self._head_bytes = 0
        self._room = 0
        self._in_head = True
        self._plain_head = b""
        self._certificate_names: tuple[str, ...] = ()

    # Coming and going

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Registers the connection, or closes it if the limit is reached."""
        super().connection_made(transport)
        # TLS buffers 512 KiB by default, more than a slow reader drains within the stall timeout.
        transport.set_write_buffer_limits(WRITE_BYTES_MAX)
        self._certificate_names = certificate_names(transport)
        _keep_alive(transport, self.server_state.keepalive_interval_s)
        if not self.server_state.make_room():
            self.abort()
            return
        self.server_state.waiting[self] = None
        self._set_timer(HEAD_TIMEOUT_S if self.server_state.is_leading else STANDBY_AGE_S)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancels the connection's requests."""
        self.closed.set_result(None)
        self.server_state.waiting.pop(self, None)
        self._set_timer(None)
        self._unset_keepalive_if_required()
        if self._stall is not None:
            self._stall.cancel()
        super().connection_lost(exc)
        answering = self._answering
        if answering is not None and self._task is not None and not answering.response_complete:
            # With pipelined requests, this is not the one that the base class knows of.
            answering.disconnected = True
            self._task.cancel()
        # These refer back to the connection, and collections are too rare to free unread bodies.
        self.pipeline.clear()
        self.app = self._serving
        self.scope = self.cycle = None  # type: ignore[assignment]

    def abort(self) -> None:
        """Closes without sending a response."""
        self.server_state.waiting.pop(self, None)
        self.transport.abort()

    def step_down(self) -> None:
        """Closes after the current response, or at once if there is none."""
        if self._unanswered:
            self._end_after_this()
        elif not self.transport.is_closing():
            self.transport.close()
            self._await_flush()

    def _end_after_this(self) -> None:
        """Makes the answer that is being given, or comes next, the last one."""
        self._is_last = True
        if self._answering is not None:
            self._answering.keep_alive = False

    # Reading

    def data_received(self, data: bytes | memoryview) -> None:
        """Parses incoming data, and refuses malformed requests."""
        if self.transport.is_closing():
            return
        self._head_bytes += len(data)
        self._room -= len(data)
        try:
            self._parse(data)
        except httptools.HttpParserUpgrade:
            # CONNECT is answered like any other method; what follows it is not HTTP.
            self._end_after_this()
        except httptools.HttpParserError:
            is_too_long = len(getattr(self, "url", b"")) >= HEAD_BYTES_MAX
            self._refuse(*(_HEAD_TOO_LARGE if is_too_long else _MALFORMED))
            return
        # A body has its own limit; this one is for what the parser keeps.
        if self._head_bytes > HEAD_BYTES_MAX if self._in_head else self._room < 0:
            self._refuse(*_HEAD_TOO_LARGE)

    def _parse(self, data: bytes | memoryview) -> None:
        """Feeds the parser, and ignores offers to change the protocol (RFC 9110, 7.8).

        The parser skips the body of a request with `Upgrade`, which Java's client and `curl
        --http2` send by default. A new parser therefore reads its head again without that header.
        """
        while True:
            try:
                self.parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:
                head, self._plain_head = self._plain_head, b""
                if not head:
                    raise
                data = memoryview(data)[upgrade.args[0] :]
                self.parser = httptools.HttpRequestParser(self)
                self.parser.set_dangerous_leniencies(lenient_data_after_close=True)
                self.parser.feed_data(head)
            else:
                return

    def _head_without_upgrade(self) -> bytes:
        method, version = self.parser.get_method(), self.parser.get_http_version().encode()
        lines = [b"%s: %s\r\n" % header for header in self.headers if header[0] != b"upgrade"]
        return b"%s %s HTTP/%s\r\n%s\r\n" % (method, self.url, version, b"".join(lines))

    def on_message_begin(self) -> None:
        """Starts the timeout for the request's headers."""
        super().on_message_begin()
        self._unset_keepalive_if_required()
        if not self._in_head:
            self._in_head = True
            self._head_bytes = 0
            if not self._unanswered:
                self._set_timer(HEAD_TIMEOUT_S)

    def on_headers_complete(self) -> None:
        """A request can be answered."""
        if self.parser.should_upgrade() and self.parser.get_method() != b"CONNECT":
            self._plain_head = self._head_without_upgrade()
            return
        self._in_head = False
        self._room = self._head_bytes + HEAD_BYTES_MAX
        self._set_timer(None)
        self.server_state.waiting.pop(self, None)
        self.server_state.date()
        self._keep_one_host()
        if self.parser.get_http_version() == "1.0":  # It has no interim answers (RFC 9110, 10.1.1).
            self.expect_100_continue = False
        super().on_headers_complete()
        self.headers = []  # the base class would add trailers to the request's headers
        self._unanswered += 1
        if not self.server_state.is_leading:
            self._is_last = True
        if 0 < len(self.pipeline) <= IN_LINE_MAX:
            # The base class stops reading here, and would not notice that the caller leaves.
            self.flow.resume_reading()

    def _keep_one_host(self) -> None:
        """Uvicorn refuses a request with none or several, which hand-written health checks send."""
        hosts = [value for name, value in self.headers if name == b"host"]
        if len(hosts) != 1:
            others = [header for header in self.headers if header[0] != b"host"]
            self.headers[:] = [*others, (b"host", hosts[-1] if hosts else b"")]

    def on_body(self, body: bytes) -> None:
        """Credits a piece of the body to the budget for chunk framing."""
        self._room += len(body) * (1 + CHUNK_COST_MAX)
        super().on_body(body)

    def on_message_complete(self) -> None:
        """Ends the body, unless the parser has skipped it."""
        if not self._plain_head:
            super().on_message_complete()
            if not self.pipeline:
                # A large body has paused reading, which would hide that the caller leaves.
                self.flow.resume_reading()

    def _refuse(self, status: int, reason: str, message: str) -> None:
        if self._unanswered and not self._gives_up_body():
            # An answer is on its way and must not be cut in two.
            self._end_after_this()
            self.flow.pause_reading()
            return
        body = (
            f'{{"error":{{"code":{status},"reason":"{reason}",'
            f'"message":"{message}","details":{{}}}}}}'
        ).encode()
        self.transport.write(
            b"HTTP/1.1 %d Refused\r\ncontent-type: application/json\r\ncontent-length: %d\r\n"
            b"connection: close\r\n\r\n%s" % (status, len(body), body)
        )
        self.transport.close()
        self._await_flush()

    def _gives_up_body(self) -> bool:
        """Abandons a request with an incomplete body; returns whether it is next to be answered.

        Otherwise its handler would wait for the full body timeout.
        """
        cycle = self.cycle
        if not cycle.more_body or cycle.response_started:
            return False
        cycle.disconnected = True
        cycle.message_event.set()
        if self._unanswered > 1:
            return False
        if self._task is not None:
            self._task.cancel()
        return True

    # Answering

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        """Serves one request; a disconnect cancels it silently."""
        self._task = asyncio.current_task()
        self._answering = cycle = receive.__self__
        if self._is_last:
            cycle.keep_alive = False
        scope[CERTIFICATE_NAMES] = self._certificate_names
        scope[TRY_WRITE] = self.try_write
        padded: Padded | None = None
        unsent: bytes | memoryview = b""  # what a cancelled write has left

        async def send_padded(message: Any) -> None:
            nonlocal padded, unsent
            if message["type"] == "http.response.body":
                body, has_more = message.get("body", b""), message.get("more_body", False)
                lingers = cycle.more_body and not cycle.keep_alive and not has_more
                if unsent or lingers or len(body) > WRITE_BYTES_MAX or self.flow.write_paused:
                    unsent = rest = memoryview(bytes(unsent) + body)
                    while rest:
                        part = bytes(rest[:WRITE_BYTES_MAX])
                        await send(message | {"body": part, "more_body": True})
                        unsent = rest = rest[WRITE_BYTES_MAX:]
                    unsent = b""
                    if lingers:
                        await self._linger(receive)
                    message = message | {"body": b""}
            await send(message)
            if padded is None and cycle.chunked_encoding and not cycle.response_complete:
                cycle.transport = padded = Padded(self.transport, self.loop)

        try:
            await self._serving(scope, receive, send_padded)
        except asyncio.CancelledError:
            if not cycle.disconnected:
                raise
            self.transport.close()  # whether it has left or sent what can't be read
        finally:
            if padded is not None:
                padded.stop()
            cycle.body = bytearray()  # an idle connection keeps its last cycle
            if self._answering is cycle:
                self._task = self._answering = None

    async def _linger(self, receive: Any) -> None:
        """Discards the rest of a request that is answered, before closing (RFC 9112, 9.6).

        Unread data would reset the connection, and a client that is still sending loses the answer.
        """
        self.server_state.waiting[self] = None
        with suppress(TimeoutError):
            async with asyncio.timeout(LINGER_S):
                has_more = True
                while has_more:
                    async with asyncio.timeout(LINGER_IDLE_S):
                        has_more = (await receive()).get("more_body", False)
        self.server_state.waiting.pop(self, None)

    def try_write(self, content: bytes) -> bool:
        """Appends to a streamed body that has begun, without waking the task that serves it.

        Returns False if nothing was written and the content has to go through `send`.
        """
        cycle, transport = self._answering, self.transport
        if cycle is None or not cycle.chunked_encoding:
            return False
        if self.flow.write_paused or transport.is_closing():
            return False
        if content:  # an empty chunk would end the body
            cycle.transport.write(b"%x\r\n%s\r\n" % (len(content), content))
        return True

    def on_response_complete(self) -> None:
        """An answer is written: the next request may come, or the end."""
        self._task = self._answering = None
        self._unanswered -= 1
        super().on_response_complete()
        if self.transport.is_closing():
            self._await_flush()
        elif not self._unanswered:
            self.server_state.waiting[self] = None
            if self._in_head:
                self._unset_keepalive_if_required()
                self._set_timer(HEAD_TIMEOUT_S)

    def pause_writing(self) -> None:
        """Starts the stall timeout, because the client has stopped reading."""
        super().pause_writing()
        if self._stall is None:
            self._stall = StallTimer(self.transport, STALL_TIMEOUT_S, self.abort)

    def resume_writing(self) -> None:
        """The caller reads again."""
        super().resume_writing()
        if self._stall is not None:
            self._stall.cancel()
            self._stall = None

    def timeout_keep_alive_handler(self) -> None:
        """Closes an idle connection, whose last answer may still be in the write buffer."""
        self.step_down()

    def _await_flush(self) -> None:
        self._set_timer(None)
        self._timer = StallTimer(self.transport, CLOSE_TIMEOUT_S, self.abort)

    def _set_timer(self, seconds: float | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if seconds is None else self.loop.call_later(seconds, self.abort)


def certificate_names(transport: asyncio.BaseTransport) -> tuple[str, ...]:
    """The DNS names in the certificate that the client has shown and that was verified."""
    certificate = transport.get_extra_info("peercert") or {}
    names = certificate.get("subjectAltName", ())
    return tuple(value for kind, value in names if kind == "DNS")


def _keep_alive(transport: asyncio.BaseTransport, interval_s: float) -> None:
    """Enables TCP keepalive, to detect dead peers."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    seconds = min(max(1, round(interval_s)), TCP_KEEPALIVE_MAX_S)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (("TCP_KEEPIDLE", seconds), ("TCP_KEEPINTVL", seconds), ("TCP_KEEPCNT", 3)):
        option = getattr(socket, name, None)
        if option is not None:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
