"""A TCP relay on loopback that balances connections and injects network faults."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Callable, Sequence
from typing import Self

CHUNK = 65_536
CHUNKS_IN_FLIGHT = 256


class Link:
    """The faults of one direction, for all connections that use it.

    Attributes:
        delay: Seconds that each chunk takes.
        rewrite: Applied to each chunk. It raises ConnectionError to close the connection.
    """

    def __init__(self, rewrite: Callable[[bytes], bytes] = bytes) -> None:
        self.delay = 0.0
        self.rewrite = rewrite
        self.flowing = asyncio.Event()
        self.flowing.set()

    def pause(self) -> None:
        """Holds back all data without closing anything."""
        self.flowing.clear()

    def resume(self) -> None:
        """Delivers what was held back."""
        self.flowing.set()

    def next_delay(self) -> float:
        """Returns the delay of the next chunk, in seconds."""
        return self.delay


class Relay:
    """Forwards each connection to the next port that accepts it. Listens inside `async with`.

    Attributes:
        port: Its own port.
        requests: The direction from client to server.
        responses: The direction from server to client.
        accepted: When each connection was accepted, in monotonic seconds.
    """

    def __init__(
        self,
        ports: Sequence[int | str],
        *,
        requests: Link | None = None,
        responses: Link | None = None,
        affects: Callable[[int, int], bool] | None = None,
    ) -> None:
        """`ports` are on loopback, or else `host:port`, and may grow later.

        With `affects`, only connections that it selects by client and relay port suffer faults.
        """
        self.port = 0
        self.requests = requests or Link()
        self.responses = responses or Link()
        self.accepted: list[float] = []
        self._ports = ports
        self._affects = affects
        self._turns = itertools.count(1)
        self._connections: set[asyncio.Task[None]] = set()

    @property
    def address(self) -> str:
        """Its own host and port."""
        return f"127.0.0.1:{self.port}"

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        await asyncio.sleep(0)  # connections that were accepted but have not started
        while self._connections:
            self.cut()
            await asyncio.wait(self._connections)

    def cut(self) -> None:
        """Closes all open connections."""
        for connection in self._connections:
            connection.cancel()

    def busiest_second(self) -> int:
        """Returns the most connections that were accepted within one second."""
        first = most = 0
        for last, at in enumerate(self.accepted):
            while at - self.accepted[first] >= 1:
                first += 1
            most = max(most, last - first + 1)
        return most

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted.append(time.monotonic())
        # asyncio's own task for a connection logs an error when it is cancelled.
        connection = asyncio.ensure_future(self._serve(reader, writer))
        self._connections.add(connection)
        # In a callback, because a task that is cancelled before it starts runs no `finally`.
        connection.add_done_callback(lambda _: writer.close())
        connection.add_done_callback(self._connections.discard)
        if not self._server.is_serving():
            connection.cancel()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests, responses = self.requests, self.responses
        # In a thread: a stalled loop makes connects time out, and each retry would stall it again.
        ends = (writer.get_extra_info("peername")[1], self.port)
        if self._affects and not await asyncio.to_thread(self._affects, *ends):
            requests, responses = Link(), Link()
        for _ in self._ports:
            host, _, port = str(self._ports[next(self._turns) % len(self._ports)]).rpartition(":")
            with contextlib.suppress(OSError):
                server_reader, server_writer = await asyncio.open_connection(
                    host or "127.0.0.1", port
                )
                break
        else:
            return
        with contextlib.closing(server_writer):
            try:
                async with asyncio.TaskGroup() as group:
                    _forward(group, reader, server_writer, requests, drops_held=True)
                    _forward(group, server_reader, writer, responses, drops_held=False)
            except* OSError:
                pass  # one side has closed the connection


def _forward(
    group: asyncio.TaskGroup,
    source: asyncio.StreamReader,
    sink: asyncio.StreamWriter,
    link: Link,
    *,
    drops_held: bool,
) -> None:
    """Copies one direction, and raises OSError in the group at its end.

    With `drops_held`, what a paused link holds is lost when the source closes.
    """
    in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_IN_FLIGHT)

    async def receive() -> None:
        with contextlib.suppress(OSError):
            while chunk := await source.read(CHUNK):
                await in_flight.put((time.monotonic() + link.next_delay(), chunk))
        if link.flowing.is_set() or not drops_held:
            await in_flight.join()
        raise ConnectionResetError

    async def deliver() -> None:
        while True:
            due, chunk = await in_flight.get()
            if (wait := due - time.monotonic()) > 0:
                await asyncio.sleep(wait)
            chunk = link.rewrite(chunk)
            await link.flowing.wait()
            sink.write(chunk)
            await sink.drain()
            in_flight.task_done()

    group.create_task(receive())
    group.create_task(deliver())
