"""The HTTP listener, and its behaviour as leader and as standby.

One listener lives as long as the process, whatever the role: probes are always answered. On a
standby every connection is closed about a second after it was accepted, and every answer says so;
a leader that steps down closes its connections when their answers are out.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from typing import Any, Final

from uvicorn.config import Config

from cronoq_server.api.addresses import AddressInUse, bind
from cronoq_server.api.http.connection import HEAD_TIMEOUT_S, Connection, Connections
from cronoq_server.config import Address, LimitsConfig

BACKLOG: Final = 2048
TLS_SHUTDOWN_TIMEOUT_S: Final = 3600.0
"""The loop's default of 30 s would cut off a slow reader; `Connection` ends one that stalls."""


class HttpListener:
    """One address at which an application is served.

    Attributes:
        address: Where; once it has started, with the real port.
    """

    def __init__(
        self,
        address: Address,
        limits: LimitsConfig,
        app: Any,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """Prepares to listen.

        Args:
            address: Where; port 0 lets the system choose.
            limits: Bounds on connections.
            app: An ASGI application.
            tls: How connections are encrypted; None = they are not. Certificates that are loaded
                into it later are shown from the next connection on.
        """
        self.address = address
        self._tls = tls
        self._config = Config(
            app,
            http=Connection,
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            server_header=False,
            proxy_headers=False,
            workers=1,  # Otherwise uvicorn parses WEB_CONCURRENCY, which is another program's.
            timeout_keep_alive=max(1, round(limits.idle_connection_timeout_s)),
        )
        self._config.load()
        self._state = Connections(limits.max_concurrent_streams, limits.keepalive_interval_s)
        self._servers: list[asyncio.Server] = []

    @property
    def connections(self) -> int:
        """How many connections are open."""
        return len(self._state.connections)

    def bound(self, most: int) -> None:
        """Applies a new connection limit."""
        self._state.most = most

    async def start(self) -> None:
        """Begins to listen, as a standby.

        Raises:
            AddressInUse: The address is taken.
        """
        loop = asyncio.get_running_loop()
        sockets = bind(self.address)
        self.address = Address(self.address.host, sockets[0].getsockname()[1])
        try:
            for bound in sockets:
                server = await loop.create_server(
                    self._connection,
                    sock=bound,
                    ssl=self._tls,
                    backlog=BACKLOG,
                    ssl_handshake_timeout=HEAD_TIMEOUT_S if self._tls else None,
                    ssl_shutdown_timeout=TLS_SHUTDOWN_TIMEOUT_S if self._tls else None,
                )
                self._servers.append(server)
        except OSError as error:
            for bound in sockets[len(self._servers) :]:
                bound.close()
            await self.close(0)
            raise AddressInUse(self.address, error) from error

    def _connection(self) -> Connection:
        return Connection(self._config, self._state, {})

    def lead(self) -> None:
        """Allows keep-alive connections."""
        self._state.is_leading = True

    def stand_by(self) -> None:
        """Disables keep-alive; open connections close after their current response."""
        if self._state.is_leading:
            self._state.is_leading = False
            self._close_all()

    async def close(self, grace_s: float) -> None:
        """Stops accepting; requests in flight get `grace_s` seconds to finish."""
        for server in self._servers:
            server.close()
        self._close_all()
        # A request's task can end while its answer is still in the write buffer.
        closing = [one.closed for one in self._state.connections if isinstance(one, Connection)]
        if pending := [*self._state.tasks, *closing]:
            await asyncio.wait(pending, timeout=grace_s)
        tasks = list(self._state.tasks)
        for connection in list(self._state.connections):
            connection.abort()  # type: ignore[union-attr]
        if tasks:
            await asyncio.wait(tasks, timeout=grace_s)
        for server in self._servers:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(server.wait_closed(), grace_s)

    def _close_all(self) -> None:
        for connection in list(self._state.connections):
            assert isinstance(connection, Connection)
            connection.step_down()
