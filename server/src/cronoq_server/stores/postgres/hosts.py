"""Finds the primary among the hosts of a URL, for every connection of the process.

Rules a change must keep:

1. No connection to a replica is handed out: what it lacks would be taken for damage.
2. The host that last had the primary is tried first. A silent one delays the next by
   `HEAD_START_S`.
3. Once a later timeline of a cluster was seen, the instance that was left behind is never used
   again, though it may still accept writes.
4. With several hosts, that holds for its whole timeline, and a read-only successor counts. A former
   primary that boots would otherwise stand in whenever the new one restarts or is full.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

import asyncpg

from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.postgres.url import Target

log = SafeLogger(__name__)

HEAD_START_S: Final = 1.0

SURVEY_MIN_S: Final = 1.0
"""A survey's shortest timeout. One that is shorter than a login never finds a later primary."""

_NOT_WRITABLE: Final = "PostgreSQL is read-only or a replica: the URL must name the primary"
_STATE: Final = (
    "SELECT extract(epoch FROM pg_postmaster_start_time()), pg_is_in_recovery(), "
    "current_setting('transaction_read_only')"
)
_SYSTEM: Final = "SELECT system_identifier FROM pg_control_system()"
# `pg_control_checkpoint` shows the old timeline until the first checkpoint after a promotion.
_TIMELINE: Final = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)"
WITHHELD: Final = (
    asyncpg.InsufficientPrivilegeError,
    asyncpg.UndefinedFunctionError,
    asyncpg.FeatureNotSupportedError,
    asyncpg.ObjectNotInPrerequisiteStateError,  # Aurora, unless `wal_level` is logical
)


class Instance(NamedTuple):
    """One run of a PostgreSQL primary.

    Attributes:
        system: The identifier that a cluster shares with its physical copies; empty if withheld.
        timeline: Rises with each promotion and point-in-time recovery; 0 if withheld.
        started: When its process started. This tells instances apart even without the others.
    """

    system: str
    timeline: int
    started: str

    def precedes(self, other: Instance) -> bool:
        """Whether the other is known to be on a later timeline of the same cluster."""
        return self.system == other.system != "" and 0 < self.timeline < other.timeline

    def shares_history(self, other: Instance) -> bool:
        """Whether at most a restart lies between the two."""
        return (self.system, self.timeline) == (other.system, other.timeline)


class NotPrimary(Unavailable):
    """The host answers, but must not be used now."""


class FormerPrimary(NotPrimary):
    """It was replaced, so going back to it needs an operator."""


class Reached(NamedTuple):
    """An open `asyncpg.Connection`, and where it leads."""

    connection: Any
    instance: Instance


Attempt: TypeAlias = Callable[[str], Awaitable[Reached]]
"""Connects to one DSN and calls `Route.identify`; leaves nothing open if it fails."""


class Route:
    """What this process knows about the hosts of one database.

    Attributes:
        superseded: Instances of which a later timeline was seen.
        rivals: Writable instances that the last survey could not put in order, if several.
        stores: For each open store, the instance on which its last term began.
    """

    def __init__(self) -> None:
        self.superseded: set[Instance] = set()
        self.rivals: frozenset[Instance] = frozenset()
        self.stores: WeakKeyDictionary[object, Instance] = WeakKeyDictionary()
        self._preferred = 0
        self._reported: set[str] = set()
        self._newest: dict[str, Instance] = {}

    async def identify(self, connection: Any, target: Target) -> Instance:
        """Finds out which instance a new connection has reached.

        Raises:
            NotPrimary: A replica, a superseded primary, or a read-only one that the URL skips.
        """
        started, is_replica, is_read_only = await _row(connection, _STATE)
        is_skipped = is_read_only == "on" and target.skips_read_only
        is_alone = len(target.dsns) == 1
        if is_replica == "t" or (is_skipped and is_alone):
            raise NotPrimary(_NOT_WRITABLE)
        known = (*self._newest.values(), *self.superseded)
        instance = next((one for one in known if one.started == started), None)
        instance = instance or await _read_instance(connection, started)
        self._place(instance, is_alone=is_alone, is_skipped=is_skipped)
        if is_skipped:
            raise NotPrimary(_NOT_WRITABLE)
        return instance

    def _place(self, instance: Instance, *, is_alone: bool, is_skipped: bool) -> None:
        """Puts an instance in order with those seen before; raises `FormerPrimary` for one."""
        newest = self._newest.get(instance.system, instance)
        if instance.precedes(newest) and not is_alone:
            self.superseded.add(instance)
        if instance in self.superseded:
            raise FormerPrimary(
                f"the URL leads to a former primary, on timeline {instance.timeline}, which has "
                f"been replaced; to go back to it, restart {'it or ' * is_alone}this server"
            )
        if newest.precedes(instance):
            self.superseded.add(newest)
        if not is_skipped or newest is instance or newest.precedes(instance):
            self._newest[instance.system] = instance

    def report_ignored(self, names: Iterable[str]) -> None:
        """Logs parameters without effect, each once."""
        if news := [name for name in names if name not in self._reported]:
            self._reported.update(news)
            text = "these parameters of a PostgreSQL URL have no effect: %s"
            log.warning(text, ", ".join(news), extra={"action": "url_parameter_ignored"})

    async def connect(self, target: Target, attempt: Attempt) -> Reached:
        """Connects to the first host that turns out to be the primary.

        If none is, raises the most telling of their errors.
        """
        self.report_ignored(target.ignored)
        waiting = sorted(range(len(target.dsns)), key=lambda host: host != self._preferred)
        if len(waiting) == 1:
            return await attempt(target.dsns[0])
        running: dict[asyncio.Future[Reached], int] = {}
        errors: list[BaseException] = []
        try:
            while waiting or running:
                if waiting:
                    host = waiting.pop(0)
                    running[asyncio.ensure_future(attempt(target.dsns[host]))] = host
                patience = HEAD_START_S if waiting else None
                done, _ = await asyncio.wait(
                    running, timeout=patience, return_when="FIRST_COMPLETED"
                )
                for future in done:
                    host = running.pop(future)
                    if (error := future.exception()) is None:
                        self._preferred = host
                        return future.result()
                    errors.append(error)
        finally:
            _abandon(running)
        former = [error for error in errors if isinstance(error, FormerPrimary)]
        others = [error for error in errors if error not in former]
        if former and others and all(map(_is_expected_in_a_failover, others)):
            raise NotPrimary(
                f"{str(others[0]) or 'one host is silent'}; on another host, {former[0]}"
            )
        raise min(errors, key=_is_expected_in_a_failover)

    async def survey(self, target: Target, attempt: Attempt, timeout_s: float) -> None:
        """Asks all hosts, and prefers the primary with the latest timeline from then on.

        A former primary can stay writable, and says nothing of its successor.
        """
        if len(target.dsns) == 1:
            return
        hosts = sorted(range(len(target.dsns)), key=lambda host: host != self._preferred)
        running = {asyncio.ensure_future(attempt(target.dsns[host])): host for host in hosts}
        try:
            await asyncio.wait(running, timeout=max(timeout_s, SURVEY_MIN_S))
            found = [
                (future.result().instance, host)
                for future, host in running.items()
                if future.done() and future.exception() is None
            ]
        finally:
            _abandon(running)
        if found:
            own = [pair for pair in found if pair[0].system == found[0][0].system]
            latest, host = max(own, key=lambda pair: pair[0].timeline)
            tied = frozenset(one for one, _ in own if one.timeline == latest.timeline)
            self.rivals = tied if len(tied) > 1 else frozenset()
            if latest not in self.superseded and not latest.precedes(self._newest[latest.system]):
                self._preferred, self._newest[latest.system] = host, latest
                self.superseded.update(one for one, _ in own if 0 < one.timeline < latest.timeline)


class Location(NamedTuple):
    """Where a URL has led. `database` is the real name, for which a pooler may have aliases."""

    hosts: frozenset[tuple[str, str]]
    database: str
    instance: Instance


store_locations: WeakKeyDictionary[object, set[Location]] = WeakKeyDictionary()
"""For each open store, where its last term began, by each of its URLs."""

_routes: dict[str, Route] = {}


def route_to(target: Target) -> Route:
    """The route that all URLs with these hosts and this database share."""
    return _routes.setdefault(target.place, Route())


def _is_expected_in_a_failover(error: BaseException) -> bool:
    """Other errors, such as a refused login or certificate, are those that an operator must see."""
    expected = (NotPrimary, OSError, asyncpg.CannotConnectNowError, asyncpg.InternalClientError)
    return isinstance(error, expected) and not isinstance(error, ValueError)


def _abandon(attempts: Iterable[asyncio.Future[Reached]]) -> None:
    def close(future: asyncio.Future[Reached]) -> None:
        if not future.cancelled() and future.exception() is None:
            future.result().connection.terminate()

    for future in attempts:
        if future.done():
            close(future)
        else:
            future.cancel()
            future.add_done_callback(close)


async def _read_instance(connection: Any, started: str) -> Instance:
    system, timeline = await _value(connection, _SYSTEM), await _value(connection, _TIMELINE)
    return Instance(system, int(timeline or "0", 16), started)


async def _value(connection: Any, query: str) -> str:
    """A value that some hosted databases withhold; empty if so."""
    with suppress(*WITHHELD):
        return (await _row(connection, query))[0]
    return ""


async def _row(connection: Any, query: str) -> list[str]:
    """Reads one row by COPY, which prepares no statement and so works through any pooler."""
    text = bytearray()

    async def take(data: bytes) -> None:
        text.extend(data)

    await connection.copy_from_query(query, output=take)
    return text.decode().rstrip("\n").split("\t")
