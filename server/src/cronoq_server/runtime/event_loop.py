"""uvloop, changed so that a host name that resolves slowly delays no other.

libuv runs two lookups at a time, and also finishes those that were given up. Requests to a webhook
whose name servers are silent would queue for minutes, ahead of each new connection to the store.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import ssl
import threading
from contextlib import suppress
from typing import Any

import uvloop


class EventLoop(uvloop.Loop):
    """Gives each lookup a thread, which equal lookups share while it runs."""

    def __init__(self) -> None:
        super().__init__()
        self._lookups: dict[tuple[Any, ...], asyncio.Future[list[Any] | Exception]] = {}

    async def getaddrinfo(self, host: Any, port: Any, **hints: int) -> list[Any]:
        """See `asyncio.AbstractEventLoop.getaddrinfo`."""
        key = (host, port, *hints.items())

        def finish(result: list[Any] | Exception) -> None:
            self._lookups.pop(key).set_result(result)

        def look_up() -> None:
            result: list[Any] | Exception
            try:
                result = socket.getaddrinfo(host, port, **hints)
            except Exception as error:  # noqa: BLE001 - raised in the callers
                result = error
            with suppress(RuntimeError):  # the loop is closed
                self.call_soon_threadsafe(finish, result)

        if key not in self._lookups:
            try:
                threading.Thread(target=look_up, name="cronoq-lookup", daemon=True).start()
            except RuntimeError:  # the process may start no more threads
                return await super().getaddrinfo(host, port, **hints)
            self._lookups[key] = self.create_future()
        found = await asyncio.shield(self._lookups[key])
        if isinstance(found, Exception):
            raise found
        return list(found)

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Leaves the threads to the interpreter's exit if none can be started to join them."""
        with suppress(RuntimeError):
            await super().shutdown_default_executor(timeout)

    async def create_connection(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        """Tries the addresses of a name in order; uvloop's own method bypasses `getaddrinfo`."""
        connect = super().create_connection
        if not host or _is_address(host):
            return await connect(protocol_factory, host, port, **options)
        if options.get("ssl") and options.get("server_hostname") is None:
            options["server_hostname"] = host
        hints = {name: options.pop(name, 0) for name in ("family", "proto", "flags")}
        errors: dict[str, OSError] = {}
        for *_, address in await self.getaddrinfo(host, port, type=socket.SOCK_STREAM, **hints):
            scope = "".join(f"%{index}" for index in address[3:] if index)
            try:
                return await connect(protocol_factory, address[0] + scope, address[1], **options)
            except ssl.SSLError:
                raise
            except OSError as error:
                errors[str(error)] = error
        raise errors.popitem()[1] if len(errors) == 1 else OSError("; ".join(errors))


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
