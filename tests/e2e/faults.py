"""Faults of servers and stores.

Each is a coroutine that injects the fault and removes it. Recovery is left to the servers.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from typing import Protocol

import msgspec

from tests.e2e.backend import PostgresBackend, SqliteBackend, Waits
from tests.e2e.disk import allow_writing, forbid_writing
from tests.e2e.replicas import Group, ReplicaProcess

Backend = SqliteBackend | PostgresBackend


class Progress(Protocol):
    """The load under which a fault is injected."""

    async def advance(self, count: int) -> None:
        """Returns after this many more calls have succeeded."""


class FaultContext(msgspec.Struct, frozen=True):
    """What a fault can act on."""

    backend: Backend
    group: Group
    load: Progress
    waits: Waits

    @property
    def database(self) -> PostgresBackend:
        """The backend, for faults that apply only to PostgreSQL."""
        assert isinstance(self.backend, PostgresBackend)
        return self.backend


class Fault(msgspec.Struct, frozen=True):
    """One kind of fault, and the stores to which it applies.

    It may need a `small_disk` (MiB) or a `lossy` relay for commits. A full campaign injects it
    `times` times, with at least `submits` acknowledged submits.
    """

    name: str
    stores: tuple[str, ...]
    inject: Callable[[FaultContext], Awaitable[None]]
    small_disk: int = 0
    lossy: bool = False
    times: int = 10
    submits: int = 0


BOTH = ("sqlite", "postgres")
POSTGRES = ("postgres",)


async def kill_leader(context: FaultContext) -> None:
    """SIGKILL of the leader; started again once another one leads."""
    leader = await context.group.leader()
    await leader.kill()
    await context.group.another(leader)
    await leader.start()


async def stop_leader(context: FaultContext) -> None:
    """SIGTERM of the leader, which hands over."""
    leader = await context.group.leader()
    assert await leader.end(signal.SIGTERM) == 0
    await context.group.another(leader)
    await leader.start()


async def end_leader(context: FaultContext) -> None:
    """Kills and stops leaders alternately."""
    leader = await context.group.leader()
    terms = sum(server.terms for server in context.group.servers)
    await (stop_leader if terms % 2 else kill_leader)(context)
    assert not leader.leads


async def pause_leader(context: FaultContext) -> None:
    """SIGSTOP of the leader until another one leads; resumed, it must step down."""
    while True:
        leader = await context.group.leader()
        lost = leader.times("leadership_lost")
        leader.send(signal.SIGSTOP)
        try:
            await overtaken(context, leader)
            break
        except TimeoutError:  # paused in the middle of a write it keeps the file locked
            leader.send(signal.SIGCONT)
            await context.load.advance(1)
    leader.send(signal.SIGCONT)
    await leader.until(lambda server: server.times("leadership_lost") > lost)


async def overtaken(context: FaultContext, leader: ReplicaProcess) -> None:
    """Returns when another one leads in place of a paused leader."""
    if isinstance(context.backend, PostgresBackend):
        # Its host answers keepalives for it: only the loss of its session takes its lock.
        # On a busy machine it may just have given the lock up, so there may be none to end.
        await context.backend.end_lock_session()
    async with asyncio.timeout(3 * context.waits.lease_ttl + 5):
        await context.group.another(leader)


async def end_lock_session(context: FaultContext) -> None:
    """The session that holds the lock is ended; the leader has to stop."""
    leader = await context.group.leader()
    lost = leader.times("leadership_lost")
    assert await context.database.end_lock_session() == 1
    await leader.until(lambda server: server.times("leadership_lost") > lost)


async def end_commit_sessions(context: FaultContext) -> None:
    """The sessions that commit and read are ended; the leader goes on over new ones."""
    assert await context.database.end_sessions(" epoch %") > 0


async def restart_database(context: FaultContext) -> None:
    """A clean restart of the database."""
    await asyncio.to_thread(context.database.cluster.stop, signal.SIGINT)
    await asyncio.to_thread(context.database.cluster.start)


async def kill_database(context: FaultContext) -> None:
    """SIGKILL of all its processes, and a start with recovery."""
    await context.database.kill()
    await asyncio.to_thread(context.database.cluster.start)


async def pause_database(context: FaultContext) -> None:
    """SIGSTOP of the database, for less than any timeout."""
    await _paused(context, context.waits.short)


async def pause_database_long(context: FaultContext) -> None:
    """SIGSTOP of the database, for longer than the session and commit timeouts."""
    await _paused(context, context.waits.long)


async def _paused(context: FaultContext, seconds: float) -> None:
    context.database.send(signal.SIGSTOP)
    try:
        await asyncio.sleep(seconds)
    finally:
        # Whatever was started before the first process stopped is a child of it as well.
        context.database.send(signal.SIGCONT)


async def turn_read_only(context: FaultContext) -> None:
    """Makes the database read-only for a while."""
    leader = await context.group.leader()
    late = leader.times("store_late")
    database = context.database
    await database.execute("ALTER SYSTEM SET default_transaction_read_only = on")
    await database.execute("SELECT pg_reload_conf()")
    try:
        await leader.until(lambda server: server.times("store_late") > late)
        await asyncio.sleep(context.waits.hold)
    finally:
        await database.execute("ALTER SYSTEM RESET default_transaction_read_only")
        await database.execute("SELECT pg_reload_conf()")


async def fill_disk(context: FaultContext) -> None:
    """Fills the disk for a while."""
    leader = await context.group.leader()
    late = leader.times("store_late")
    disk = context.backend.disk
    pids = [server.pid for server in context.group.servers]
    try:
        if disk is not None:
            await asyncio.to_thread(disk.fill)
        else:
            for pid in pids:
                forbid_writing(pid)
        await leader.until(lambda server: server.times("store_late") > late)
        await asyncio.sleep(context.waits.hold)
    finally:
        if disk is not None:
            await asyncio.to_thread(disk.make_room)
        else:
            for pid in pids:
                allow_writing(pid)


COMMITTED = (
    b"C\x00\x00\x00\x0bCOMMIT\x00",
    b"D\x00\x00\x00\x06\x00\x00C\x00\x00\x00\x0dSELECT 1\x00Z",
)
"""How PostgreSQL confirms a transaction, and a small batch: with one row without columns."""


async def lose_commit(context: FaultContext) -> None:
    """A transaction is committed and its answer lost."""
    relay = context.database.relay
    assert relay is not None
    lost = asyncio.Event()

    def lose_confirmation(response: bytes) -> bytes:
        if lost.is_set() or not any(mark in response for mark in COMMITTED):
            return response
        lost.set()
        raise ConnectionResetError

    relay.responses.rewrite = lose_confirmation
    await lost.wait()


FAULTS = (
    Fault("leader-killed", BOTH, kill_leader, times=50),
    Fault("leader-stopped", BOTH, stop_leader),
    Fault("leaders-ended-in-turn", BOTH, end_leader, submits=10_000),
    Fault("leader-paused", BOTH, pause_leader),
    Fault("disk-full", BOTH, fill_disk, small_disk=192),
    Fault("lock-session-ended", POSTGRES, end_lock_session),
    Fault("commit-sessions-ended", POSTGRES, end_commit_sessions),
    Fault("commit-answer-lost", POSTGRES, lose_commit, lossy=True),
    Fault("database-restarted", POSTGRES, restart_database),
    Fault("database-killed", POSTGRES, kill_database),
    Fault("database-paused", POSTGRES, pause_database),
    Fault("database-paused-long", POSTGRES, pause_database_long),
    Fault("database-read-only", POSTGRES, turn_read_only),
)
