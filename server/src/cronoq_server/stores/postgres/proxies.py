"""Finds out whether a proxy stands in front of PostgreSQL, and whether it keeps sessions.

A pooler in transaction mode shares its sessions with other programs. So the checks for one
prepare no statement, and set nothing but a variable that no other program reads.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any

import asyncpg

from cronoq_server.stores.postgres.hosts import WITHHELD

_ROUNDS = 4

RESET = "SELECT pg_advisory_unlock_all(); DEALLOCATE ALL; RESET idle_session_timeout"
"""Removes what a cronoq server leaves in a session; not every pooler does before it reuses one."""

verified: set[str] = set()
"""The URLs that passed `sessions_last`, which needs a connection that a full pool lacks."""


async def holds(connection: Any, condition: str) -> bool:
    """Evaluates an SQL condition without preparing a statement."""
    return bool(await connection.execute(f"SELECT WHERE {condition}") == "SELECT 1")


async def is_proxied(connection: Any) -> bool:
    """Whether the backend key came from something other than the session's own process."""
    return not await holds(connection, f"pg_backend_pid() = {connection.get_server_pid()}")


async def evict(connection: Any, timeout_s: float) -> None:
    """Ends a pooler's session on a former primary, which it would hand out again and again.

    Another server could otherwise lead there without ever seeing the new primary.
    """
    with suppress(asyncpg.PostgresError, asyncpg.InterfaceError, OSError):
        async with asyncio.timeout(timeout_s):
            if await is_proxied(connection):
                await connection.execute("SELECT pg_terminate_backend(pg_backend_pid())")


async def retire(connection: Any) -> None:
    """Keeps a pooler from reusing the session of a connection that is about to close.

    PgBouncer closes one that is left in a transaction. The next probe then needs a new session,
    which shows where the database's address leads now.
    """
    if await is_proxied(connection):
        await connection.execute("BEGIN")


async def is_forwarded(connection: Any) -> bool:
    """Whether PostgreSQL's peer is not this socket, as behind a TCP proxy or NAT.

    The connection must keep its session.
    """
    local = connection._transport.get_extra_info("sockname")
    try:
        host, port = await connection.fetchrow(
            "SELECT host(inet_client_addr()), inet_client_port()"
        )
    except WITHHELD:
        return False
    if not isinstance(local, tuple):  # a Unix socket
        return host is not None
    return host is None or (_address(host), port) != (_address(local[0]), local[1])


def _address(host: str) -> IPv4Address | IPv6Address:
    """An address without its zone and IPv4 mapping."""
    address = ip_address(host.partition("%")[0])
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


async def mark(connection: Any) -> str:
    """Marks the current session, and returns a condition that holds only in that session."""
    token = secrets.token_hex(16)
    await connection.execute(f"SET cronoq.session = '{token}'")
    return f"current_setting('cronoq.session', true) = '{token}'"


async def sessions_last(first: Any, second: Any) -> bool:
    """Whether two connections each keep a session of their own.

    One connection proves nothing, because an idle pooler hands out the same session every time.
    Asking twice in a row exposes a pooler that rotates its sessions instead.
    """
    marks = [(connection, await mark(connection)) for connection in (first, second)]
    for connection, condition in marks * _ROUNDS:
        for _ in range(2):
            if not await holds(connection, condition):
                return False
    return True
