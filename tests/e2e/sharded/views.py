"""Polls each shard's view of all shards, and checks it.

Each shard has one marker task. A cluster-wide answer contains it or names the shard as missing;
both only if it took several calls, and the shard was lost in between. Once all servers have noticed
a disruption, answers name exactly the shards that it hides.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass

import cronoq
from tests.e2e.sharded.cluster import POOLS, SHARDS, Cluster
from tests.e2e.sharded.record import MARKER, Call, Disruption, Record

DEADLINE_S = 60.0
PAUSE_S = 0.3
MARKERS = cronoq.TaskFilter(kinds=[MARKER])
FAR_S = 3600.0


Coverage = tuple[Iterable[str], list[str], bool]
"""The shards that an answer names as missing, its pools, and whether it took several calls."""

Ask = Callable[[cronoq.Client], Coroutine[None, None, Coverage]]


@dataclass(frozen=True, slots=True)
class View:
    """An answer of the shard `entry`, with the shards `named` as missing and those `present`."""

    what: str
    entry: str
    began: float
    ended: float
    named: frozenset[str]
    present: frozenset[str]
    is_split: bool


class Views:
    """Polls until it is closed, and collects the answers in `seen`."""

    def __init__(self, cluster: Cluster, record: Record) -> None:
        self.seen: list[View] = []
        self._latest: dict[tuple[str, str], View] = {}
        self._record = record
        self._cluster = cluster
        self._more = asyncio.Condition()
        self._asking: list[asyncio.Task[None]] = []
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Views:
        clients: dict[str, cronoq.Client] = {}
        for entry, gateway in self._cluster.gateways.items():
            client = self._cluster.client(gateway.address, "admin", DEADLINE_S)
            await self._stack.enter_async_context(client)
            pool = SHARDS[entry][1][0]
            await client.submit(MARKER, pool=pool, key=f"marker of {entry}", delay=FAR_S)
            clients[entry] = client
        for entry, client in clients.items():  # each shard has its marker now
            for ask in (self._list, self._snapshot):
                self._asking.append(asyncio.create_task(self._ask(entry, client, ask)))
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._asking:
            task.cancel()
        await asyncio.gather(*self._asking, return_exceptions=True)
        await self._stack.aclose()

    async def _ask(self, entry: str, client: cronoq.Client, ask: Ask) -> None:
        what = ask.__name__.lstrip("_")
        while True:
            began, error = time.monotonic(), ""
            try:
                named, pools, is_split = await ask(client)
            except cronoq.CronoqError as failed:
                error = f"{type(failed).__name__}: {failed}"
            ended = time.monotonic()
            self._record.calls.append(Call(what, entry, entry, began, ended, error))
            if not error:
                present = frozenset(POOLS[pool] for pool in pools if pool in POOLS)
                view = View(what, entry, began, ended, frozenset(named), present, is_split)
                async with self._more:
                    self.seen.append(view)
                    self._latest[what, entry] = view
                    self._more.notify_all()
            await asyncio.sleep(PAUSE_S)

    async def _list(self, client: cronoq.Client) -> Coverage:
        pages = client.list(MARKERS)
        found = [info.pool async for info in pages]
        # A busy server ends a page early, even one with a single marker.
        return pages.unavailable_shards, found, pages.scanned > 0

    async def _snapshot(self, client: cronoq.Client) -> Coverage:
        found = await client.snapshot()
        # A snapshot asks twice, for pools and for resources.
        return found.unavailable_shards, [pool.name for pool in found.pools], True

    def forget(self) -> None:
        """Forgets what was seen so far."""
        self.seen.clear()

    async def agree(self, disruption: Disruption | None = None) -> None:
        """Waits until new answers of all servers name just the shards that a disruption hides."""
        since = time.monotonic()

        def agrees(entry: str, what: str) -> bool:
            view = self._latest.get((what, entry))
            return (
                view is not None and view.began >= since and view.named == hidden(disruption, entry)
            )

        async with self._more:
            await self._more.wait_for(
                lambda: all(
                    agrees(entry, what)
                    for entry in SHARDS
                    if disruption is None or not disruption.excuses(entry, entry)
                    for what in ("list", "snapshot")
                )
            )

    def check(self, *, on_time: bool) -> None:
        """Asserts that each answer has or names every shard, and names none wrongly.

        Without `on_time`, a server that answers probes late may be named as missing.
        """
        for view in self.seen:
            there = self._record.during(view.began, view.ended)
            summary = f"{view} while {[one.kind for one in there] or 'all was well'}"
            assert view.named | view.present == SHARDS.keys(), f"lacks a shard unsaid: {summary}"
            is_half = view.is_split and there
            assert is_half or not view.named & view.present, f"names one that it has: {summary}"
            if not on_time:
                continue
            may = {shard for one in there for shard in hidden(one, view.entry)}
            assert view.named <= may, f"names a shard that nothing hides: {summary}"
            for one in there:
                if one.noticed <= view.began and view.ended <= one.undone and not one.is_leaky:
                    assert view.named == hidden(one, view.entry), f"names the wrong ones: {summary}"


def hidden(disruption: Disruption | None, entry: str) -> frozenset[str]:
    """The shards that a disruption hides from one shard's servers."""
    if disruption is None:
        return frozenset()
    return frozenset(shard for shard in SHARDS if disruption.excuses(entry, shard))
