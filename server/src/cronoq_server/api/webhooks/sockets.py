"""Connections that can still be read when a write fails or blocks.

An endpoint may answer 413 and close without reading the request. Sending the rest then fails, but
the answer is in the socket's buffer. An asyncio transport closes its socket at a failed write, and
loses that answer. So a new connection's socket is taken from its transport, and used directly.

An endpoint may also stream its response while it reads. httpcore reads nothing until the request
is written, so both sides would wait once the buffers are full. A blocked write therefore reads.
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

from cronoq_server.api.webhooks.early_reads import EarlyReads

_READ_BYTES = 64 * 1024


async def take_over(connection: Any, early: EarlyReads) -> None:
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
    connection._stream = _SocketStream(own, early)


class _SocketStream(ByteStream):
    """A socket whose failure shows only once all that it has received has been read."""

    def __init__(self, own: socket.socket, early: EarlyReads) -> None:
        self._socket = own
        self._early = early
        self._has_eof = False
        self._loop = asyncio.get_running_loop()

    @property
    def extra_attributes(self) -> Mapping[Any, Callable[[], Any]]:
        return {SocketAttribute.raw_socket: lambda: self._socket}

    async def receive(self, max_bytes: int = 65536) -> bytes:
        await asyncio.sleep(0)  # `sock_recv` may not yield while an endpoint keeps sending
        if received := self._early.take(max_bytes):
            return received
        try:
            received = await self._loop.sock_recv(self._socket, max_bytes)
        except OSError as error:
            raise anyio.BrokenResourceError from error
        if not received:
            raise anyio.EndOfStream
        return received

    async def send(self, item: bytes) -> None:
        rest = memoryview(item)
        # A TLS stream would refuse to read after an error here.
        with suppress(ConnectionError):
            while rest and not (self._early.has_overflowed or self._early.is_sending_stopped):
                try:
                    rest = rest[self._socket.send(rest) :]
                except BlockingIOError:
                    await self._wait_and_read()

    async def _wait_and_read(self) -> None:
        """Waits until the socket is ready in either direction, and keeps what has arrived."""
        is_ready, number = asyncio.Event(), self._socket.fileno()
        try:
            self._loop.add_writer(number, is_ready.set)
            if not self._has_eof:
                self._loop.add_reader(number, is_ready.set)
            self._early.wake_writer = is_ready.set
            await is_ready.wait()
        finally:
            self._early.wake_writer = None
            self._loop.remove_writer(number)
            self._loop.remove_reader(number)
        try:
            received = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            return
        self._has_eof = not received
        await self._early.add(received)
        if self._early.has_overflowed:
            with suppress(OSError):  # it may be closed already
                await self.send_eof()  # or the endpoint would wait for the rest

    async def send_eof(self) -> None:
        self._socket.shutdown(socket.SHUT_WR)

    async def aclose(self) -> None:
        self._socket.close()
