"""Checks each request before routing: leadership, host, credentials and body.

The order matters: probes are served to everyone; a standby serves no data; foreign hosts are
refused; the caller is authenticated; only then is the body read, within its limits.
"""

from __future__ import annotations

import asyncio
import io
import zlib
from collections.abc import Awaitable, Callable, Mapping, MutableMapping, Sequence
from functools import lru_cache
from typing import Any, Final, TypeAlias
from urllib.parse import urlsplit

from cronoq_server.api.access import audit
from cronoq_server.api.access.auth import Authenticator
from cronoq_server.api.budget import BODY_COPIES, Budget, Reservation
from cronoq_server.api.call_context import CallContext, current
from cronoq_server.api.compression import MEMBERS_MAX, decompress
from cronoq_server.api.http import answers, change_ids
from cronoq_server.api.http.answers import Reply
from cronoq_server.api.http.connection import CERTIFICATE_NAMES
from cronoq_server.api.messages import validators
from cronoq_server.config import MIB, Address, Config
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.ha import Replica
from cronoq_server.runtime.refusals import NOT_LEADER, STOPPING, Refused
from cronoq_server.stores.threads import in_thread_if_possible

Scope: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send: TypeAlias = Callable[[MutableMapping[str, Any]], Awaitable[None]]
App: TypeAlias = Callable[[Scope, Receive, Send], Awaitable[None]]

WHO: Final = "cronoq.who"
"""ASGI scope key of the caller's `Principal`."""

AUTHENTICATOR: Final = "cronoq.authenticator"
"""ASGI scope key of the `Authenticator`."""

BODY: Final = "cronoq.body"
"""ASGI scope key of the body's bytes."""

HEADERS: Final = "cronoq.headers"
"""ASGI scope key of the headers, by name."""

RESPONSE_ROOM: Final = "cronoq.response_room"
"""ASGI scope key of the response's `Reservation`."""

BODY_TIMEOUT_S: Final = 30.0
"""How long a body may take to arrive."""

HELD_BYTES_MAX: Final = 256 * MIB
"""Total bytes buffered for incoming bodies; beyond it, requests are refused as retryable."""

TOO_MUCH_HELD: Final = Refusal(
    ErrorReason.TOO_MANY_REQUESTS,
    "the server is receiving too many request bodies; try again later",
)
CLOSE: Final = (b"connection", b"close")
PROBES: Final = ("/healthz", "/readyz")
METRICS: Final = "/metrics"
_CONSOLE_START = "/console-data/server"
_NO_CONSOLE = "only the leader serves the console; if no server leads, check their store and logs"


class Middleware:
    """ASGI middleware in front of all routes.

    Attributes:
        body_bytes_max: Most bytes of a body, before and after decompression.
        held_bytes: Bytes currently buffered for incoming bodies.
    """

    def __init__(
        self,
        inner: App,
        replica: Replica,
        authenticator: Authenticator,
        config: Config,
        is_public: Callable[[str], bool],
        budget: Budget,
    ) -> None:
        """Wraps an application; `is_public` says whether a path needs no credential."""
        self.body_bytes_max = config.limits.max_http_body_bytes
        self.held_bytes = 0
        self._budget = budget
        self._inner = inner
        self._replica = replica
        self._authenticator = authenticator
        self._is_loopback = config.server.http_addr.is_loopback
        self._is_public = is_public
        self._change_ids = change_ids.ChangeIds(config.server.shard)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serves one request."""
        path: str = scope["path"]
        if path in PROBES:
            await answer(
                closing(probe(self._replica, path, scope["method"], scope["query_string"])),
                scope,
                send,
            )
            return
        # A balancer may send the console's files to any replica, and a browser retries none.
        if not self._replica.leading and path != METRICS and not self._is_public(path):
            refusal = STOPPING if self._replica.stopping else NOT_LEADER
            if path == _CONSOLE_START:
                refusal = Refusal(refusal.reason, _NO_CONSOLE)
            await answer(closing(answers.refusal(refusal)), scope, send)
            return
        scope[HEADERS] = headers = by_name(scope["headers"])
        audit.origin.set(_origin(scope))
        body_room = Reservation(self._budget)
        scope[RESPONSE_ROOM] = response_room = Reservation(self._budget)
        try:
            if self._is_loopback and not self._authenticator.is_on:  # against DNS rebinding
                check_local(headers, scope["method"])
            if self._is_public(path):
                await self._inner(scope, receive, send)
                return
            authorization = headers.get("authorization")
            names = scope.get(CERTIFICATE_NAMES, ())
            self._authenticator.identify(authorization, names)  # no stranger's body is read
            scope[AUTHENTICATOR] = self._authenticator
            scope[BODY] = await self._body(headers, receive, body_room)
            scope[WHO] = self._authenticator.identify(authorization, names)  # it may have changed
            current.set(CallContext(scope[WHO], authorization, authenticator=self._authenticator))
            body_room.resize(len(scope[BODY]), copies=BODY_COPIES)
            if change_id := headers.get("cronoq-change-id"):
                self._change_ids.admit(change_id)
        except Refused as refused:
            await answer(closing(answers.refusal(refused.refusal)), scope, send)
        except Unreadable as unreadable:
            reply = answers.refusal(unreadable.refusal, code=unreadable.code)
            await answer(closing(reply), scope, send)
        else:
            if path == change_ids.PATH:
                await answer(answers.json(self._change_ids.issue()), scope, send)
            else:
                await self._inner(scope, receive, send)
        finally:
            body_room.release()
            response_room.release()
            scope.pop(BODY, None)  # the connection keeps the scope until its next request

    async def _body(self, headers: Mapping[str, str], receive: Receive, room: Reservation) -> bytes:
        """The whole body.

        Raises:
            Unreadable: It is too large, too slow, or encoded in a way that is not known.
        """
        length = headers.get("content-length")
        if length is None and "transfer-encoding" not in headers:
            return b""
        most = self.body_bytes_max
        digits = (length or "").lstrip("0")  # `int` refuses thousands of digits, even zeros
        if digits.isdecimal() and int(digits) > most:
            raise too_large(int(digits), most)
        encoding = headers.get("content-encoding", "identity").strip().lower()
        if encoding not in ("identity", "gzip"):
            text = f"content-encoding: must be gzip or absent, not {validators.shown(encoding)}"
            raise Unreadable(415, ErrorReason.INVALID_FIELD, text)
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S):
                body = await self._read(receive, most, room)
        except TimeoutError as error:
            text = f"the body did not arrive within {BODY_TIMEOUT_S:g} s"
            raise Unreadable(408, ErrorReason.INVALID_FIELD, text) from error
        if encoding == "identity":
            return body
        room.resize(len(body), may_refuse=False)
        try:
            return await unpacked(body, most)
        finally:
            room.release()

    async def _read(self, receive: Receive, most: int, room: Reservation) -> bytes:
        body = io.BytesIO()  # a list of small parts would fragment the heap
        size = 0
        try:
            while True:
                message = await receive()
                if message["type"] == "http.disconnect":
                    raise asyncio.CancelledError  # nobody is there to answer
                part: bytes = message.get("body", b"")
                size += len(part)
                self.held_bytes += len(part)
                if size > most:
                    raise too_large(size, most)
                if self.held_bytes > max(HELD_BYTES_MAX, most):
                    raise Refused(TOO_MUCH_HELD)
                room.resize(size)
                body.write(part)
                if not message.get("more_body", False):
                    return body.getvalue()
        finally:
            self.held_bytes -= size
            room.release()
            body.close()  # a refusal's traceback lives until the rest of the body is discarded


def probe(replica: Replica, path: str, method: str, query: bytes = b"") -> Reply:
    """The response to a health probe. Probes are public, so causes appear only in the log."""
    if replica.takeover_blocker is None:
        note = b""
    elif replica.has_polled:
        note = b"cannot take over; the log has the cause\n"
    else:
        note = b"cannot take over yet; waiting for the store\n"
    if method not in ("GET", "HEAD"):
        reply = Reply(b"only GET and HEAD\n", 405, [(b"allow", b"GET, HEAD")])
    elif path == "/healthz":
        is_starting = query.partition(b"=")[0] == b"started" and not replica.has_reached_store
        reply = Reply(b"alive\n" + note, 503 if is_starting else 200)
    elif replica.ready:
        reply = Reply(b"ready\n")
    else:
        reply = Reply(b"not ready\n" + note, 503)
    reply.add(b"content-type", b"text/plain; charset=utf-8")
    return reply


class Unreadable(Exception):
    """An HTTP-level error whose status is not in the table of reasons.

    Attributes:
        code: Its status.
        refusal: Its reason and message.
    """

    def __init__(self, code: int, reason: ErrorReason, text: str, *details: tuple[str, str]):
        super().__init__(text)
        self.code = code
        self.refusal = Refusal(reason, text, details)


def too_large(size: int, most: int) -> Unreadable:
    """A body that is too large."""
    return Unreadable(
        413,
        ErrorReason.TOO_LARGE,
        f"body: {size} bytes exceed the limit of {most}",
        ("field", "body"),
        ("limit", str(most)),
    )


async def unpacked(body: bytes, most: int) -> bytes:
    """A body as it was before it was compressed.

    Raises:
        Unreadable: It is damaged, or has more than `most` bytes.
    """
    if len(body) < answers.GZIP_MIN:
        return unpack(body, most)
    return await in_thread_if_possible(lambda: unpack(body, most))


def unpack(body: bytes, most: int) -> bytes:
    """Decompresses a body, which may not become larger than `most` bytes.

    Raises:
        Unreadable: It would, is damaged, or has too many members.
    """
    try:
        content = decompress(body, zlib.MAX_WBITS | 16, most)
    except (EOFError, zlib.error) as error:
        text = "body: invalid gzip"
        raise Unreadable(400, ErrorReason.INVALID_FIELD, text, ("field", "body")) from error
    except ValueError as error:
        text = f"body: has more than {MEMBERS_MAX} gzip members"
        raise Unreadable(400, ErrorReason.INVALID_FIELD, text, ("field", "body")) from error
    if len(content) > most:
        raise too_large(len(content), most)
    return content


def check_local(headers: Mapping[str, str], method: str) -> None:
    """Makes sure that a request is meant for this machine.

    Raises:
        Refused: Its `Host` names another one, or a page of another one sent it.
    """
    if not _is_local(headers.get("host", "")):
        shown = validators.shown(headers.get("host", ""))
        raise validators.invalid(
            "host", f"must name this machine (localhost, 127.0.0.1), not {shown}"
        )
    origin = headers.get("origin")
    if origin is not None and method not in ("GET", "HEAD") and not _is_local_origin(origin):
        raise validators.invalid(
            "origin", f"pages of {validators.shown(origin)} may change nothing here"
        )


@lru_cache(maxsize=256)
def _is_local(host: str) -> bool:
    name, colon, port = host.rpartition(":")
    if not colon or not port.isdecimal():
        name = host
    return Address(name.strip("[]").lower(), 0).is_loopback


def _is_local_origin(origin: str) -> bool:
    try:
        return Address(urlsplit(origin).hostname or "", 0).is_loopback
    except ValueError:
        return False


def closing(reply: Reply) -> Reply:
    """Marks the response as the last on its connection."""
    reply.add(*CLOSE)
    return reply


async def answer(reply: Reply, scope: Scope, send: Send) -> None:
    """Sends an answer that no route has made."""
    await answers.finish(reply, accepts_gzip=False)
    body = b"" if scope["method"] == "HEAD" else reply.body
    await send(
        {
            "type": "http.response.start",
            "status": reply.status_code,
            "headers": reply.raw_headers,
        }
    )
    await send({"type": "http.response.body", "body": body})


def _origin(scope: Scope) -> str:
    """Where a request came from."""
    client = scope.get("client")
    return f"{client[0]}:{client[1]}" if client else ""


def by_name(headers: Sequence[tuple[bytes, bytes]]) -> dict[str, str]:
    """Headers by name: the last one of each, but all parts of a split `tracestate`."""
    found = {name.decode("latin-1"): value.decode("latin-1") for name, value in headers}
    if "tracestate" in found:
        parts = [value for name, value in headers if name == b"tracestate" and value]
        found["tracestate"] = b",".join(parts).decode("latin-1")
    return found
