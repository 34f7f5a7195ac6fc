"""The outboxes of one server: they run while it leads, and follow its configuration."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from cronoq_server.config import OutboxConfig
from cronoq_server.outbox.claims import Claim
from cronoq_server.outbox.database import Database, Entry
from cronoq_server.outbox.errors import OutboxError
from cronoq_server.outbox.parents import Neighbours, Node
from cronoq_server.outbox.pins import Pin
from cronoq_server.outbox.relay import Admission, Relay
from cronoq_server.safe_logger import SafeLogger

LOOKUP_TIMEOUT_S: Final = 2.0
SEARCH_PAUSE_S: Final = 5.0
"""After a search without an answer. The next one still finds the connection open."""
LAST_BATCH_S: Final = 5.0
"""How long an outbox that a reload removes may take to end its batch."""

log = SafeLogger(__name__)


@dataclass(slots=True)
class _SharedQuery:
    keys: set[str] = field(default_factory=set)
    awaits_standby: bool = False
    rows: list[tuple[str, int]] | None = None


class Outbox:
    """A running relay, and a second connection for look-ups by key."""

    def __init__(
        self, config: OutboxConfig, admission: Admission, claim: Claim, neighbours: Neighbours
    ) -> None:
        self.config = config
        self.is_stopped = False
        self.relay = Relay(config, admission, claim, neighbours)
        self.database = Database(config.database(), LOOKUP_TIMEOUT_S)
        self._tasks: set[asyncio.Task[Any]] = {asyncio.create_task(self.relay.run())}
        self._wanted: set[str] = set()
        self._next_lookup: asyncio.Task[dict[str, list[Entry]] | None] | None = None
        self._lookup_lock = asyncio.Lock()
        self._is_failure_logged = False
        self._search_at = 0.0
        self._next_times = _SharedQuery()
        self._times_lock = asyncio.Lock()

    async def find(self, keys: Collection[str]) -> list[Entry] | None:
        """The rows with these keys; None = it gave no answer. Concurrent calls share a query."""
        if self.relay.error:
            return None
        self._wanted.update(keys)
        lookup = self._next_lookup
        if lookup is None:
            lookup = self._next_lookup = asyncio.create_task(self._look_up())
            self._tasks.add(lookup)
            lookup.add_done_callback(self._tasks.discard)
        await asyncio.wait({lookup}, timeout=LOOKUP_TIMEOUT_S)
        found = lookup.result() if lookup.done() and not lookup.cancelled() else None
        if found is None:
            self._note_failure(f"no answer within {LOOKUP_TIMEOUT_S:g} s")
            return None
        self._is_failure_logged = False
        return [row for key in keys for row in found.get(key, ())]

    async def search(self, keys: Collection[str]) -> list[Entry] | None:
        """`find` for another relay, which an outbox that hangs must not hold up in each batch."""
        if time.monotonic() < self._search_at:
            return None
        found = await self.find(keys)
        if found is None:
            self._search_at = time.monotonic() + SEARCH_PAUSE_S
        return found

    def _note_failure(self, cause: object) -> None:
        """Logs the first of consecutive failures, and has the relay check for an outage."""
        self.relay.wake()
        if not (self._is_failure_logged or self.relay.error):
            self._is_failure_logged = True
            name = self.config.name
            extra = {"action": "outbox_lookup_failed", "outbox": name}
            log.warning("outbox %s failed a lookup by key: %s", name, cause, extra=extra)

    async def _look_up(self) -> dict[str, list[Entry]] | None:
        async with self._lookup_lock:
            keys, self._wanted, self._next_lookup = self._wanted, set(), None
            try:
                entries = await self.database.find(keys)
            except OutboxError as error:
                self._note_failure(error)
                return None
        found: dict[str, list[Entry]] = {}
        for entry in entries:
            found.setdefault(entry.key, []).append(entry)
        return found

    async def write_times(
        self, keys: Collection[str], *, awaits_standby: bool = False
    ) -> list[tuple[str, int]]:
        """See `Database.write_times`. Concurrent calls share a query that begins after them."""
        query = self._next_times
        query.keys.update(keys)
        query.awaits_standby |= awaits_standby
        async with self._times_lock:
            if query is self._next_times:
                self._next_times = _SharedQuery()
            if query.rows is None:
                query.rows = await self.database.write_times(
                    query.keys, awaits_standby=query.awaits_standby
                )
        return [(key, at) for key, at in query.rows if key in keys]

    def stop(self) -> set[asyncio.Task[Any]]:
        """Cancels its tasks and returns them."""
        if self.is_stopped:
            return self._tasks
        self.is_stopped, self.relay.error = True, "stopped"
        for task in self._tasks:
            task.cancel()
        self.database.close()
        return self._tasks

    def stop_after_batch(self) -> set[asyncio.Task[Any]]:
        """Lets the relay delete the rows that it has admitted, which no later one may do."""
        self.relay.is_ending = True
        last = asyncio.create_task(self.relay.end_batch(LAST_BATCH_S))
        last.add_done_callback(lambda _: self.stop())
        self._tasks.add(last)
        return self._tasks


class Outboxes:
    """All outboxes.

    Attributes:
        running: By name, in the order of the configuration; empty on a standby.
    """

    def __init__(self, admission: Admission) -> None:
        self.running: dict[str, Outbox] = {}
        self._admission = admission
        self._configs: Sequence[OutboxConfig] = ()
        self._claimant: int | None = None  # while it leads
        self._store_created = ""
        self._pins: dict[tuple[OutboxConfig, str], Pin] = {}  # kept so that each warns once
        self._ending: list[Outbox] = []
        self._stopping: set[asyncio.Task[Any]] = set()

    @property
    def are_configured(self) -> bool:
        """Whether there are any, even if they do not run yet."""
        return bool(self._configs)

    def configure(self, configs: Sequence[OutboxConfig]) -> None:
        """Starts, stops and restarts relays to match; unchanged ones go on."""
        self._configs = configs
        before = {outbox.config: outbox for outbox in self.running.values()}
        self.running = {}
        if self._claimant is not None:
            for config in configs:
                if kept := before.pop(config, None):
                    kept.relay.claim.try_again()
                self.running[config.name] = kept or self._start(config, self._claimant)
        for outbox in before.values():
            self._ending.append(outbox)
            for task in outbox.stop() if self._claimant is None else outbox.stop_after_batch():
                self._stopping.add(task)
                task.add_done_callback(self._stopping.discard)
        # Cancels and erasures take only the successor's lock, so they would not hold this one up.
        databases = {outbox.config.database() for outbox in self.running.values()}
        for outbox in self._ending:
            if outbox.config.database() in databases:
                outbox.stop()
            elif outbox.config.name in self.running and not outbox.is_stopped:
                # The new address may lead to the same database, or to another.
                outbox.relay.abandon_batch()
                outbox.stop()
        self._ending = [outbox for outbox in self._ending if not outbox.is_stopped]

    def _start(self, config: OutboxConfig, claimant: int) -> Outbox:
        claim = Claim(config.name, claimant, self._store_created)
        claim.pin = self._pins.setdefault((config, self._store_created), claim.pin)
        return Outbox(config, self._admission, claim, self)

    async def find_elsewhere(
        self, name: str, keys: Collection[str]
    ) -> dict[str, list[Entry]] | None:
        """See `Neighbours.find_elsewhere`."""
        others = {other: outbox for other, outbox in self.running.items() if other != name}
        answers = await asyncio.gather(*(outbox.search(keys) for outbox in others.values()))
        found = {o: rows for o, rows in zip(others, answers, strict=True) if rows is not None}
        return found if len(found) == len(others) else None

    def awaited_by(self, node: Node) -> Collection[Node]:
        """See `Neighbours.awaited_by`."""
        outbox = self.running.get(node.outbox)
        return () if outbox is None else outbox.relay.awaited_by(node.id)

    @asynccontextmanager
    async def leading(self, claimant: int, store_created: str) -> AsyncIterator[None]:
        """Relays for as long as the block lasts; see `claims.claimant_of` and `pins`."""
        self._claimant, self._store_created = claimant, store_created
        self.configure(self._configs)
        try:
            yield
        finally:
            self._claimant = None
            self.configure(self._configs)
            if self._stopping:
                await asyncio.wait(self._stopping)

    def gauges(self) -> dict[str, dict[str, float]]:
        """Values by metric family and outbox."""
        relays = [(name, outbox.relay) for name, outbox in self.running.items()]
        return {
            "outbox_up": {name: int(not relay.error) for name, relay in relays},
            "outbox_oldest_seconds": {name: relay.oldest_s for name, relay in relays},
            "outbox_refused_rows": {name: relay.refused for name, relay in relays},
        }
