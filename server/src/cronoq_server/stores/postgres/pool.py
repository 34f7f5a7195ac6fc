"""The connections for reads, and who gives way when the database has no room for all.

PostgreSQL refuses a connection that is too many. A pooler queues it instead, and gives the next
free session to whoever has waited longest. So an optional connection must neither hold up work
while it waits, nor keep a session that a required one has lost.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar
from weakref import WeakSet, WeakValueDictionary

from cronoq_server.engine.model import Duration
from cronoq_server.stores.base import Unavailable, Unusable
from cronoq_server.stores.postgres.session import (
    Connection,
    ConnectionLost,
    ManagedConnection,
    PostgresSettings,
    TooManyConnections,
)

T = TypeVar("T")

OPEN_WITHIN_S = 0.5
"""How long a read waits for a new connection before it shares one that is open."""


class Shortage:
    """Keeps a server's optional connections closed for a while after a required one was refused.

    Attributes:
        optional: Those that it closes.
    """

    def __init__(self, length: Duration) -> None:
        self.optional: WeakSet[ManagedConnection] = WeakSet()
        self._length = length
        self._ends_at = 0

    def is_active(self) -> bool:
        """Whether a required connection may be waiting for room."""
        return time.monotonic_ns() < self._ends_at

    def begin(self) -> None:
        """Notes that a required connection was refused."""
        self._ends_at = time.monotonic_ns() + self._length
        for connection in self.optional:
            connection.drop()

    async def open_optional(self, connect: Callable[[], Awaitable[Connection]]) -> Connection:
        """Raises `TooManyConnections` during a shortage, also one that begins meanwhile."""
        if not self.is_active():
            connection = await connect()
            if not self.is_active():
                return connection
            connection.terminate()
        raise TooManyConnections("PostgreSQL has too few connections; commits and reads go first")


_shortages: WeakValueDictionary[PostgresSettings, Shortage] = WeakValueDictionary()


def shortage_of(settings: PostgresSettings) -> Shortage:
    """The one that a store shares with its logs."""
    return _shortages.setdefault(settings, Shortage(settings.session_timeout))


class ConnectionPool:
    """A pool of connections, opened on demand; of several, slow work leaves one to the rest."""

    def __init__(
        self, open_connection: Callable[[], Awaitable[Connection]], count: int, shortage: Shortage
    ) -> None:
        assert count > 0, count
        self._connections = [ManagedConnection(open_connection) for _ in range(count)]
        self._openings: dict[ManagedConnection, asyncio.Task[None]] = {}
        self._shortage = shortage
        self._slow: Counter[ManagedConnection] = Counter()  # running and queued
        self._turn = 0
        self._is_refused = False

    async def run(self, work: Callable[[Connection], Awaitable[T]], *, is_slow: bool = False) -> T:
        """Runs an operation on the first free connection, or round-robin if all are busy.

        If the database has no room for another connection, those that are open are shared until
        all are idle again. Raises as `ManagedConnection.run` does.
        """
        if self._shortage.is_active():
            self._is_refused = True
        elif not any(connection.is_busy for connection in self._connections):
            self._is_refused = False
        try:
            try:
                return await self._run(work, is_slow)
            except TooManyConnections:
                if not self._has_open():
                    self._shortage.begin()
                    raise
                self._is_refused = True
                return await self._run(work, is_slow)
        except Unusable as error:
            if any(connection.has_worked for connection in self._connections):
                raise Unavailable(str(error)) from error
            raise

    def _has_open(self) -> bool:
        return any(connection.is_open for connection in self._connections)

    async def _run(self, work: Callable[[Connection], Awaitable[T]], is_slow: bool) -> T:
        connection = self._next(is_slow)
        self._slow[connection] += is_slow
        try:
            if not connection.is_open:
                with suppress(ConnectionLost):  # `run` tries again
                    await self._await_opening(connection, is_slow)
            return await connection.run(work)
        finally:
            self._slow[connection] -= is_slow

    async def _await_opening(self, connection: ManagedConnection, is_slow: bool) -> None:
        """Raises `TooManyConnections` if it is slow and another will do; it then goes on alone."""
        opening = self._openings.get(connection)
        if opening is None or opening.done():
            opening = self._openings[connection] = asyncio.create_task(connection.open())
            opening.add_done_callback(lambda done: done.cancelled() or done.exception())
        while not opening.done():
            await asyncio.wait([opening], timeout=OPEN_WITHIN_S)
            others = (one for one in self._connections if is_slow or not self._slow[one])
            if not opening.done() and any(one.is_open for one in others):
                raise TooManyConnections("a new connection is slow to open")
        if not opening.cancelled():
            opening.result()
        elif self._has_open():
            raise TooManyConnections("a new connection was given up")

    def _next(self, is_slow: bool) -> ManagedConnection:
        usable = self._connections
        if self._is_refused:
            usable = [connection for connection in usable if connection.is_open] or usable
        quick = [connection for connection in usable if not self._slow[connection]]
        if not is_slow:
            usable = quick or usable
        elif len(quick) == 1:
            usable = [connection for connection in usable if connection not in quick] or usable
        for connection in usable:
            if not connection.is_busy and not self._is_opening(connection):
                return connection
        self._turn = (self._turn + 1) % len(usable)
        return usable[self._turn]

    def _is_opening(self, connection: ManagedConnection) -> bool:
        return connection in self._openings and not self._openings[connection].done()

    def shrink(self) -> None:
        """Closes the idle connections but one, and opens no others, which leaves room."""
        opened = [connection for connection in self._connections if connection.is_open]
        if opened:
            self._stop_opening()
        for connection in opened[1:]:
            if not connection.is_busy:
                connection.drop()

    def _stop_opening(self) -> None:
        for opening in self._openings.values():
            opening.cancel()

    def drop(self) -> None:
        """Closes all, whatever they are doing; the next work opens others."""
        for connection in self._connections:
            connection.drop()

    def close(self) -> None:
        """Closes all permanently."""
        self._stop_opening()
        for connection in self._connections:
            connection.close()
