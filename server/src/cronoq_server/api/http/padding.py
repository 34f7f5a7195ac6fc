"""Keeps a quiet streamed response open behind a proxy, without changing its content.

nginx closes a response that is silent for 60 s. Plain text has no comment syntax to send instead,
but chunked encoding has extensions, which recipients discard (RFC 9112, 7.1.1). A quiet response
therefore begins a chunk of one byte and lengthens its extension until there is content. If the
response ends first, or the extension reaches its limit, that byte is a newline.
"""

from __future__ import annotations

import asyncio
from typing import Final, Protocol

INTERVAL_S = 20.0
"""Longer than the keep-alive interval of server-sent events, which need no padding."""

EXTENSION_MAX: Final = 1000
"""Java's client refuses a chunk header above 2050 bytes, and Go's one above 4096."""

_FILLER: Final = b"\r\n\n\r\n"


class Writer(Protocol):
    """The part of a transport that a response uses."""

    def write(self, content: bytes, /) -> None:
        """Sends bytes."""

    def close(self) -> None:
        """Closes after all is sent."""

    def is_closing(self) -> bool:
        """Whether it is closed."""


class Padded:
    """Wraps the transport of a chunked body. Each write must consist of whole chunks."""

    __slots__ = ("_extension", "_has_written", "_loop", "_timer", "_transport")

    def __init__(self, transport: Writer, loop: asyncio.AbstractEventLoop) -> None:
        self._transport = transport
        self._loop = loop
        self._extension = 0
        self._has_written = False
        self._timer = loop.call_later(INTERVAL_S, self._tick)

    def _tick(self) -> None:
        if self._transport.is_closing():
            return
        self._timer = self._loop.call_later(INTERVAL_S, self._tick)
        if self._has_written:
            self._has_written = False
        elif self._extension < EXTENSION_MAX:
            self._transport.write(b"x" if self._extension else b"1;x")
            self._extension += 1
        else:
            self._transport.write(_FILLER)
            self._extension = 0

    def write(self, content: bytes) -> None:
        """Sends chunks; their first byte completes the padded chunk, if one is open."""
        if not content:
            return
        self._has_written = True
        if self._extension:
            self._extension = 0
            content = _continued(content)
        self._transport.write(content)

    def stop(self) -> None:
        """Ends the padding; the response is complete or abandoned."""
        self._timer.cancel()

    def close(self) -> None:
        """Closes after all is sent."""
        self._transport.close()

    def is_closing(self) -> bool:
        """Whether it is closed."""
        return self._transport.is_closing()


def _continued(chunks: bytes) -> bytes:
    """Moves the first byte of `chunks` into the open chunk."""
    header, _, rest = chunks.partition(b"\r\n")
    size = int(header, 16)
    if size == 0:
        return _FILLER + chunks
    if size == 1:
        return b"\r\n" + rest
    return b"\r\n%s\r\n%x\r\n%s" % (rest[:1], size - 1, rest[1:])
