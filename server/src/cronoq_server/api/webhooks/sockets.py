"""Connections that can still be read after a write has failed.

An endpoint may answer 413 and close without reading the request. Sending the rest then fails, but
the answer is in the socket's buffer. An asyncio transport closes its socket at a failed write, and
loses that answer. So a new connection's socket is taken from its transport, and used directly.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import anyio
import httpx
from anyio.abc import ByteStream, SocketAttribute


async def take_over(connection: Any) -> None:
    """Puts a `_SocketStream` under a TCP connection that httpcore has just made.

    Raises:
        httpx.ConnectError: The connection is already lost, or the process has too many open files.
    """
    if sys.platform == "win32":
        return  # there a reset empties the buffer, and a socket stays bound to its transport
    original: ByteStream = connection._stream  # httpx has no option for this
    if connection._stream._transport.is_closing():  # uvloop's then has no socket
        await original.aclose()
        raise httpx.ConnectError("the connection was lost at once")
    try:
        own = socket.socket(fileno=socket.dup(connection.get_extra_info("socket").fileno()))
    except OSError as error:
        await original.aclose()
        raise httpx.ConnectError("cannot duplicate the socket") from error
    try:
        own.setblocking(False)
        # Before anyio 4.16, `aclose` alone shuts the connection down for the duplicate too.
        connection._stream._transport.abort()
        await original.aclose()
    except BaseException:
        own.close()
        raise
    connection._stream = _SocketStream(own)


class _SocketStream(ByteStream):
    """A socket whose failure shows only once all that it has received has been read."""

    def __init__(self, own: socket.socket) -> None:
        self._socket = own
        self._loop = asyncio.get_running_loop()

    @property
    def extra_attributes(self) -> Mapping[Any, Callable[[], Any]]:
        return {SocketAttribute.raw_socket: lambda: self._socket}

    async def receive(self, max_bytes: int = 65536) -> bytes:
        await asyncio.sleep(0)  # `sock_recv` may not yield while an endpoint keeps sending
        try:
            received = await self._loop.sock_recv(self._socket, max_bytes)
        except OSError as error:
            raise anyio.BrokenResourceError from error
        if not received:
            raise anyio.EndOfStream
        return received

    async def send(self, item: bytes) -> None:
        # A TLS stream would refuse to read after an error here.
        with suppress(ConnectionError):
            await self._loop.sock_sendall(self._socket, item)

    async def send_eof(self) -> None:
        self._socket.shutdown(socket.SHUT_WR)

    async def aclose(self) -> None:
        self._socket.close()
