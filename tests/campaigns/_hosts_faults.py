"""Network and clock faults between hosts.

Each is a coroutine that is given its duration and injects the fault. The runner heals it.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import signal
from asyncio.subprocess import Process
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import msgspec

from tests.campaigns._hosts_network import Network
from tests.campaigns._hosts_relays import Relays
from tests.campaigns._hosts_wire import Rule
from tests.e2e.replicas import Group, ReplicaProcess

DATABASE, CLIENTS, WORKERS, READERS = "database", "clients", "workers", "readers"
OUTSIDE = (CLIENTS, WORKERS, READERS)
CALM_S = 0.5
TAKEOVER_S = 12.0
STALE_S = 2.5
LEADS = "leadership_acquired"
LOSS = 0.3
LATE = Rule(delay_ms=300)
DISORDER = Rule(duplicate=0.25, reorder=0.25)
FLAP_S = 0.3


class FaultContext(msgspec.Struct):
    """What a fault can act on.

    `homes` has each server's host, and `clocks` the files that set their clocks. `undo` collects
    the clean-up besides healing the network.
    """

    net: Network | Relays
    group: Group
    homes: list[str]
    clocks: list[Path]
    workers: list[Process]
    rng: random.Random
    undo: list[Callable[[], object]] = []

    def leader(self) -> int:
        """The known leader, or else any server."""
        servers = self.group.servers
        leading = [number for number, server in enumerate(servers) if server.leads]
        if not leading:
            return self.rng.randrange(len(servers))
        return max(leading, key=lambda n: int(servers[n].last_logged(LEADS)["epoch"]))

    @property
    def home(self) -> str:
        """The leader's host."""
        return self.homes[self.leader()]

    async def cut(self, ways: Iterable[tuple[str, str]], share: float = 1.0) -> None:
        """Drops packets in these directions."""
        for source, target in ways:
            await self.net.cut(source, target, share)

    async def degrade(self, ways: Iterable[tuple[str, str]], rule: Rule) -> None:
        """Delays, duplicates or reorders packets in these directions."""
        await self.net.degrade(dict.fromkeys(ways, rule))

    def stop(self, send: Callable[[signal.Signals], object]) -> None:
        """Stops a process until the end of the fault."""
        send(signal.SIGSTOP)
        self.undo.append(lambda: send(signal.SIGCONT))

    def front(self) -> list[tuple[str, str]]:
        """Both directions between all servers and the clients and workers."""
        return [way for home in set(self.homes) for one in OUTSIDE for way in both(one, home)]


class Fault(msgspec.Struct, frozen=True):
    """One kind of fault, its stores, and whether it needs control of packets or clocks."""

    name: str
    inject: Callable[[FaultContext, float], Awaitable[None]]
    stores: tuple[str, ...] = ("postgres",)
    packets: bool = False
    clocks: bool = False


def both(one: str, other: str) -> list[tuple[str, str]]:
    """Both directions between two hosts."""
    return [(one, other), (other, one)]


async def leader_from_database(context: FaultContext, _: float) -> None:
    """Partitions the leader from the database."""
    await context.cut(both(context.home, DATABASE))


async def leader_from_callers(context: FaultContext, _: float) -> None:
    """Partitions the leader from all but the database."""
    home = context.home
    await context.cut(way for host in OUTSIDE for way in both(home, host))


async def leader_alone(context: FaultContext, _: float) -> None:
    """Isolates the leader."""
    home = context.home
    await context.cut(way for host in (DATABASE, *OUTSIDE) for way in both(home, host))


async def leader_with_readers(context: FaultContext, _: float) -> None:
    """Isolates an idle leader with the readers, until another one leads.

    It has nothing to commit, so only its leadership check can stop stale reads.
    """
    old = context.group.servers[context.leader()]
    home = context.home
    await context.cut(both(home, CLIENTS))
    await asyncio.sleep(CALM_S)
    await context.cut([*both(home, WORKERS), *both(home, DATABASE)])
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(TAKEOVER_S):
            await context.group.another(old)
    await asyncio.sleep(STALE_S)


async def database_alone(context: FaultContext, _: float) -> None:
    """No server reaches the database."""
    await context.cut(way for home in context.homes for way in both(home, DATABASE))


async def leader_mute(context: FaultContext, _: float) -> None:
    """Drops packets from the leader to the database."""
    await context.cut([(context.home, DATABASE)])


async def leader_deaf(context: FaultContext, _: float) -> None:
    """Drops packets from the database to the leader, so commits get no answer."""
    await context.cut([(DATABASE, context.home)])


async def answers_lost(context: FaultContext, _: float) -> None:
    """Drops the responses to clients and workers."""
    await context.cut((home, host) for home in set(context.homes) for host in OUTSIDE)


async def database_flaps(context: FaultContext, lasts_s: float) -> None:
    """Partitions the leader from the database repeatedly."""
    home = context.home
    for _ in range(max(1, int(lasts_s / FLAP_S / 2))):
        await context.cut(both(home, DATABASE))
        await asyncio.sleep(FLAP_S)
        await context.net.heal()
        await asyncio.sleep(FLAP_S)


async def loss_to_database(context: FaultContext, _: float) -> None:
    """A third of the packets between leader and database is lost."""
    await context.cut(both(context.home, DATABASE), LOSS)


async def loss_to_callers(context: FaultContext, _: float) -> None:
    """Drops a third of the packets between servers and their clients and workers."""
    await context.cut(context.front(), LOSS)


async def late_to_database(context: FaultContext, _: float) -> None:
    """Delays packets between leader and database."""
    await context.degrade(both(context.home, DATABASE), LATE)


async def late_to_callers(context: FaultContext, _: float) -> None:
    """Delays packets between servers and their clients and workers."""
    await context.degrade(context.front(), LATE)


async def disorder_to_database(context: FaultContext, _: float) -> None:
    """Duplicates and reorders packets between leader and database."""
    await context.degrade(both(context.home, DATABASE), DISORDER)


async def disorder_to_callers(context: FaultContext, _: float) -> None:
    """Duplicates and reorders packets between servers and their clients and workers."""
    await context.degrade(context.front(), DISORDER)


async def clock_jumps(context: FaultContext, _: float) -> None:
    """The leader's wall clock is set ahead or back, and put right at the end."""
    _set_clock(context, context.leader(), context.rng.choice((-1, 1)) * context.rng.uniform(1, 20))


async def clocks_apart(context: FaultContext, _: float) -> None:
    """Every server has a clock of its own, and the leader is cut off: another one takes over."""
    for number in range(len(context.clocks)):
        _set_clock(context, number, context.rng.uniform(-10, 10))
    await leader_alone(context, 0)


def _set_clock(context: FaultContext, number: int, ahead_s: float) -> None:
    clock = context.clocks[number]
    clock.write_text(f"{ahead_s:+.3f}\n", encoding="ascii")
    context.undo.append(lambda: clock.write_text("+0\n", encoding="ascii"))


async def leader_killed_alone(context: FaultContext, _: float) -> None:
    """The leader's host goes down without closing its connections."""
    number = context.leader()
    await leader_alone(context, 0)
    server = context.group.servers[number]
    await server.kill()
    await server_starts(server)


async def server_starts(server: ReplicaProcess) -> None:
    """Starts it without waiting: it may be cut off."""
    starting = asyncio.ensure_future(server.start())
    starting.add_done_callback(lambda done: done.exception())


async def leader_paused(context: FaultContext, _: float) -> None:
    """Pauses the leader's process; its host still acknowledges packets."""
    context.stop(context.group.servers[context.leader()].send)


async def worker_paused(context: FaultContext, _: float) -> None:
    """Pauses a worker for longer than its leases; it reports afterwards."""
    context.stop(context.rng.choice(context.workers).send_signal)


BOTH = ("postgres", "sqlite")

FAULTS = (
    Fault("leader-cut-from-database", leader_from_database),
    Fault("leader-cut-from-callers", leader_from_callers, BOTH),
    Fault("leader-cut-from-all", leader_alone),
    Fault("leader-left-with-readers", leader_with_readers),
    Fault("database-cut-from-all", database_alone),
    Fault("leader-mute-to-database", leader_mute),
    Fault("leader-deaf-to-database", leader_deaf),
    Fault("answers-to-callers-lost", answers_lost, BOTH),
    Fault("database-flaps", database_flaps),
    Fault("loss-to-database", loss_to_database),
    Fault("loss-to-callers", loss_to_callers, BOTH),
    Fault("delay-to-database", late_to_database),
    Fault("delay-to-callers", late_to_callers, BOTH),
    Fault("disorder-to-database", disorder_to_database, packets=True),
    Fault("disorder-to-callers", disorder_to_callers, BOTH, packets=True),
    Fault("leader-clock-jumps", clock_jumps, clocks=True),
    Fault("clocks-apart", clocks_apart, clocks=True),
    Fault("leader-host-down", leader_killed_alone),
    Fault("leader-paused", leader_paused, BOTH),
    Fault("worker-paused", worker_paused, BOTH),
)
