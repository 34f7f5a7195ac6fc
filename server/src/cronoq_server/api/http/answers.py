"""Builds HTTP responses: JSON or bytes, headers and gzip.

Refusals get their status code from the table in `api.errors`.
"""

from __future__ import annotations

import math
import re
import zlib
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import msgspec
from starlette.responses import Response

from cronoq_server.api import errors
from cronoq_server.api.http import serialize
from cronoq_server.api.http.responses import Error
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.stores.threads import in_thread_if_possible

JSON: Final = b"application/json"
GZIP_MIN: Final = 1024
"""Smallest body, in bytes, that is worth compressing."""

GZIP_LEVEL: Final = 1
IN_THREAD_MIN: Final = 64 * 1024
"""Bodies of at least this size are compressed in a thread, to keep the event loop free."""

RETRY_LATER: Final = {429: b"1", 503: b"1"}
"""`Retry-After` in seconds, by status code."""

_SHARD_HEADERS: Final = {"shard": b"cronoq-shard", "endpoint": b"cronoq-shard-endpoint"}
_HEADER_SAFE: Final = re.compile(r"[\x21-\x7e]{1,512}")
_GZIP_REFUSED: Final = re.compile(r"gzip\s*;\s*q=0(\.0*)?\s*(,|$)")
_gzip = partial(zlib.compress, level=GZIP_LEVEL, wbits=zlib.MAX_WBITS | 16)
_encode = msgspec.json.Encoder().encode

Headers = list[tuple[bytes, bytes]]


class Reply(Response):
    """A response with a fully buffered body."""

    def __init__(self, body: bytes, status: int = 200, headers: Headers | None = None) -> None:
        self.status_code = status
        self.body = body
        self.background = None
        self.raw_headers = headers or []

    def add(self, name: bytes, value: bytes) -> None:
        """Adds a header."""
        self.raw_headers.append((name, value))


def json(value: Any, status: int = 200, headers: Headers | None = None) -> Reply:
    """An answer in JSON."""
    return Reply(_encode(value), status, [(b"content-type", JSON), *(headers or ())])


def nothing() -> Reply:
    """A success response without a body."""
    return Reply(b"", 204)


def refusal(refused: Refusal, *, code: int | None = None, submitting: bool = False) -> Reply:
    """A refusal, with the headers that belong to it.

    Args:
        refused: What was refused.
        code: The status, if it is not that of the table.
        submitting: Whether a submission was refused.
    """
    body = serialize.error_body(refused, code=code, submitting=submitting)
    headers: Headers = []
    if body.code in RETRY_LATER:
        headers.append((b"retry-after", _retry_after(refused, RETRY_LATER[body.code])))
    if refused.reason is ErrorReason.UNAUTHENTICATED:
        headers.append((b"www-authenticate", b'Bearer realm="cronoq"'))
    for name, value in refused.details:
        if name == "task_id" and refused.reason is ErrorReason.WAIT_TIMEOUT:
            headers.append((b"location", b"/v1/tasks/%d" % int(value)))
        header = _SHARD_HEADERS.get(name)
        if header is not None and _HEADER_SAFE.fullmatch(value):
            headers.append((header, value.encode()))
    return json(Error(error=body), body.code, headers)


def _retry_after(refused: Refusal, default: bytes) -> bytes:
    given = dict(refused.details).get("retry_after_s", "")
    try:
        return str(max(1, math.ceil(float(given)))).encode()
    except ValueError:
        return default


def allows_gzip(headers: Mapping[str, str]) -> bool:
    """Whether a request names gzip, and not with the weight 0 (RFC 9110, 12.5.3)."""
    codings = headers.get("accept-encoding", "").lower()
    return "gzip" in codings and not _GZIP_REFUSED.search(codings)


async def finish(reply: Reply, accepts_gzip: bool) -> Reply:
    """Adds the common headers, and compresses a large body if the client accepts it."""
    body = reply.body
    if accepts_gzip and len(body) >= GZIP_MIN and not _is_packed(reply):
        if len(body) >= IN_THREAD_MIN:
            body = await in_thread_if_possible(partial(_gzip, body))
        else:
            body = _gzip(body)
        reply.body = body
        reply.add(b"content-encoding", b"gzip")
        reply.add(b"vary", b"accept-encoding")
    if reply.status_code != 204:
        reply.add(b"content-length", str(len(body)).encode())
    reply.raw_headers += COMMON
    return reply


COMMON: Final[Headers] = [
    (b"cronoq-protocol", str(errors.PROTOCOL).encode()),
    (b"cache-control", b"no-store"),
    (b"x-content-type-options", b"nosniff"),
]


def _is_packed(reply: Reply) -> bool:
    return any(name == b"content-encoding" for name, _ in reply.raw_headers)
