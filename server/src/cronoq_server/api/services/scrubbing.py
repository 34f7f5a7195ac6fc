"""`Scrub`, which completes an erasure in this server's own shard.

A request that names nothing is all that the command `erase` of 0.5 sends. Any task that is gone may
then have been the customer's, so whatever no stored task accounts for is removed, unless the
request says with `keep_history` that nobody is being erased.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple

from cronoq_server._proto import admin_pb2
from cronoq_server.api.access import audit
from cronoq_server.api.access.auth import Operation
from cronoq_server.api.call_context import caller
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.read import NAMES_MAX
from cronoq_server.engine import (
    Done,
    Duration,
    ForgetBuckets,
    ForgetCustomer,
    ForgetIdleNames,
    IdleNames,
    KeysReplaced,
    ListIdleNames,
    Prune,
    ReplaceKeys,
    TaskFilter,
    shard_of,
)
from cronoq_server.feeds.expiry import KnownTasks
from cronoq_server.feeds.service import Feeds
from cronoq_server.figures.archive import Pace
from cronoq_server.figures.intervals import Group
from cronoq_server.figures.owners import Customer
from cronoq_server.figures.recorder import Recorder
from cronoq_server.runtime.clock import cancel_and_wait
from cronoq_server.runtime.refusals import NOT_LEADER, Refused
from cronoq_server.stores.base import (
    FinishedPage,
    FinishedQuery,
    PruneProgress,
    ReplicatedStore,
    SampledStore,
    Store,
    StoreError,
)

CHILDREN_PER_COMMIT = 500
EXPIRED_PER_COMMIT = 1000
KINDS_NAMED = 100
TASKS_PER_PAGE = 1000


class Scrubbed(NamedTuple):
    """What one leadership scrubs.

    Attributes:
        store: Its store.
        shard: Its shard's number; None if there are no shards.
        tasks: Tells which tasks still exist.
        rewrite: Rewrites the store's file; None if it has none.
        figures: Has the stored errors.
        delete_alerts: Deletes and counts the alerts that may quote a customer, and names the rest.
        keep: How long finished tasks are kept.
    """

    store: Store
    shard: int | None
    tasks: KnownTasks
    rewrite: Callable[[], Awaitable[None]] | None
    figures: Recorder
    delete_alerts: Callable[[], Awaitable[tuple[int, list[str]]]]
    keep: Duration


class ScrubCalls:
    """One scrub at a time; none outlasts its leadership."""

    def __init__(self, engine: EngineClient, feeds: Feeds) -> None:
        self._engine = engine
        self._feeds = feeds
        self._lock = asyncio.Lock()
        self._term: tuple[Scrubbed, set[asyncio.Task[admin_pb2.ScrubResponse]]] | None = None

    @asynccontextmanager
    async def leading(self, scrubbed: Scrubbed) -> AsyncIterator[None]:
        """Serves for a leadership."""
        running: set[asyncio.Task[admin_pb2.ScrubResponse]] = set()
        self._term = scrubbed, running
        try:
            yield
        finally:
            self._term = None
            await cancel_and_wait(*running)

    async def scrub(self, request: admin_pb2.ScrubRequest) -> admin_pb2.ScrubResponse:
        """Does every part that it can, and names the others."""
        self._engine.leader()
        if self._term is None:
            raise Refused(NOT_LEADER)
        for tenant in request.erased_tenants:
            validators.name(tenant, "erased_tenants")
        validators.pairs(request.erased_tags, "erased_tags", NAMES_MAX)
        if request.keep_history and (erased := _erased_fields(request)):
            raise validators.conflict("keep_history", erased[0])
        scrubbed, running = self._term
        audit.record(caller(), Operation.SCRUB, skip_rewrite=request.skip_rewrite)
        work = asyncio.create_task(self._scrub(scrubbed, request), name="scrub")
        running.add(work)
        work.add_done_callback(running.discard)
        try:
            await asyncio.wait({work})
        finally:
            work.cancel()
        if work.cancelled():
            raise Refused(NOT_LEADER)
        return work.result()

    async def _scrub(
        self, scrubbed: Scrubbed, request: admin_pb2.ScrubRequest
    ) -> admin_pb2.ScrubResponse:
        rewrite = not request.skip_rewrite
        customer = Customer(request.erased_tenants, request.erased_tags)
        erases_anyone = not (request.keep_history or _erased_fields(request))
        alerts, left = await scrubbed.delete_alerts() if customer or erases_anyone else (0, [])
        also = [f"alerts: {alerts}, since nothing tells whose text they quote"] if alerts else []

        async def erase_errors() -> None:
            ids, missing = request.erased_ids, scrubbed.tasks.missing
            if erases_anyone:
                lost = await scrubbed.figures.erase_missing(missing)
            else:
                lost = await scrubbed.figures.erase(customer, ids, missing)
            also.extend(_lost_signatures(lost))

        async def forget_names() -> None:
            idle = await self._engine.ask(IdleNames, ListIdleNames)
            also.extend(await self._forget_unused_names(set(idle.tenants), set(idle.buckets)))

        parts: dict[str, Callable[[], Awaitable[None]]] = {
            "keys in dependencies": lambda: self._replace_keys(scrubbed, request.erased_keys),
            "token buckets": lambda: self._forget_buckets(request.erased_buckets),
            "statistics and sizes": lambda: self._forget_customer(request),
            "events for watchers": lambda: self._redact_events(scrubbed.tasks),
            "logs": lambda: self._feeds.scrub(rewrite=rewrite),
            "stored errors": erase_errors,
        }
        if erases_anyone:
            parts["names of tenants and token buckets"] = forget_names
        if rewrite:
            parts = {"expired tasks": lambda: self._remove_expired(scrubbed), **parts}
            parts["stale bytes in the figures"] = scrubbed.figures.archive.scrub
        if rewrite and scrubbed.rewrite is not None:
            parts["stale bytes in the store"] = scrubbed.rewrite
        if rewrite and isinstance(scrubbed.store, SampledStore):
            parts["values in the planner's statistics"] = scrubbed.store.resample
        if isinstance(scrubbed.store, ReplicatedStore):
            # An interrupted removal is visible on the primary, and leaves this scrub nothing to do.
            parts["copies on the database's standby"] = scrubbed.store.await_standby
        async with self._lock:
            for name, part in parts.items():
                try:
                    await part()
                except StoreError as error:
                    left.append(f"{name}: {error}")
        return admin_pb2.ScrubResponse(left=left, also_removed=also)

    async def _replace_keys(self, scrubbed: Scrubbed, erased: Mapping[str, int]) -> None:
        """Scans the finished tasks, since nothing leads from a key to those that depend on it."""
        ids = {
            key: task_id
            for key, task_id in erased.items()
            if task_id and scrubbed.shard in (None, shard_of(task_id))
        }
        query = FinishedQuery(filter=TaskFilter(has_dependencies=True), limit=CHILDREN_PER_COMMIT)
        while ids:
            page = await scrubbed.store.find_finished(query)
            for replacement in await _replacements(scrubbed.store, page, ids):
                if not scrubbed.store.capabilities.replaces_keys:
                    child = replacement.children[0]
                    raise StoreError(f"this store cannot remove them from task {child}")
                await self._engine.ask(Done, partial(ReplaceKeys, replacement=replacement))
            if not page.next_after:
                return
            query = query.behind(page)

    async def _remove_expired(self, scrubbed: Scrubbed) -> None:
        """Prunes without the grace in which a store may hide expired tasks and keep their rows."""
        store, before = scrubbed.store, self._engine.wall() - scrubbed.keep
        idle_steps = 0
        # One step that finds nothing may have been the pruner's, which then rests.
        while isinstance(store, PruneProgress) and idle_steps < 2:
            await self._engine.ask(Done, partial(Prune, before=before, limit=EXPIRED_PER_COMMIT))
            idle_steps = 0 if store.has_more_to_prune() else idle_steps + 1

    async def _forget_buckets(self, names: Sequence[str]) -> None:
        if names:
            await self._engine.ask(Done, partial(ForgetBuckets, names=tuple(names)))

    async def _forget_customer(self, request: admin_pb2.ScrubRequest) -> None:
        """Several conditions select only a part of a value, whose name then stays.

        Tags may select only a part of a tenant, so its name goes only if it has no task left.
        """
        tenants, tags = tuple(request.erased_tenants), request.erased_tags
        values = tuple(filter(None, (*tenants, *tags.values())))
        if bool(tenants) + len(tags) == 1:
            await self._engine.ask(Done, partial(ForgetCustomer, tenants=tenants, values=values))
        if tags:
            idle = await self._engine.ask(IdleNames, ListIdleNames)
            await self._forget_unused_names(set(tenants or values) & set(idle.tenants), set())

    async def _forget_unused_names(self, tenants: set[str], buckets: set[str]) -> list[str]:
        """Forgets those of these tenants and buckets that no task has, and says how many.

        Neither has an index, so one scan looks for all of them.
        """
        after, pace = 0, Pace()
        while tenants or buckets:
            is_narrow = not buckets and len(tenants) <= NAMES_MAX
            wanted = TaskFilter(tenants=tuple(tenants) if is_narrow else ())
            page = await self._engine.list_tasks(wanted, after, TASKS_PER_PAGE, newest_first=True)
            for task in page.tasks:
                tenants.discard(task.spec.tenant)
                buckets.difference_update(name for name, _ in task.spec.resources)
            if not (after := page.next_after):
                break
            await pace.rest()
        forget = partial(ForgetIdleNames, tenants=tuple(tenants), buckets=tuple(buckets))
        await self._engine.ask(Done, forget)
        found = {"statistics of tenants": tenants, "stored levels of token buckets": buckets}
        return [f"{what} without tasks: {len(names)}" for what, names in found.items() if names]

    async def _redact_events(self, tasks: KnownTasks) -> None:
        watchers = self._engine.leader().watchers
        watchers.redact(await tasks.missing(watchers.ring.task_ids()))


def _erased_fields(request: admin_pb2.ScrubRequest) -> list[str]:
    """The fields that say who is being erased, as far as they are set."""
    return [field.name for field, _ in request.ListFields() if field.name.startswith("erased_")]


def _lost_signatures(groups: set[Group]) -> list[str]:
    """Counts them by kind; the signatures themselves may quote the customer."""
    counts = Counter(f"kind {kind} in pool {pool}" for pool, kind, _ in sorted(groups))
    named = counts.most_common(KINDS_NAMED)
    if more := len(groups) - sum(count for _, count in named):
        named.append(("other kinds", more))
    return [
        f"error texts of {what}: {count}, which may have hit others too" for what, count in named
    ]


async def _replacements(
    store: Store, children: FinishedPage, ids: Mapping[str, int]
) -> list[KeysReplaced]:
    """A child keeps a key that a stored task outside its scope has: that is not its parent."""
    named = [
        (child, edge.target)
        for child in children.tasks
        for edge in child.spec.dependencies
        if isinstance(edge.target, str) and edge.target in ids
    ]
    scoped = tuple({ids[key] for child, key in named if child.spec.parent_scope is not None})
    owners: dict[int, tuple[str, str]] = {}
    for start in range(0, len(scoped), CHILDREN_PER_COMMIT):
        some = scoped[start : start + CHILDREN_PER_COMMIT]
        page = await store.find_finished(FinishedQuery(ids=some, limit=len(some)))
        owners |= {one.task_id: (one.spec.pool, one.spec.tenant) for one in page.tasks}
    hidden = {
        (child.task_id, key)
        for child, key in named
        if ids[key] in owners and not child.spec.may_depend_on(*owners[ids[key]])
    }
    # A replacement applies all its keys to all its children, so these children get one each.
    apart = {child_id for child_id, _ in hidden}
    groups: dict[int, tuple[set[int], dict[str, int]]] = {}
    for child, key in named:
        if (child.task_id, key) not in hidden:
            group = child.task_id if child.task_id in apart else 0
            members, parents = groups.setdefault(group, (set(), {}))
            members.add(child.task_id)
            parents[key] = ids[key]
    return [
        KeysReplaced(tuple(sorted(members)), tuple(parents.items()))
        for members, parents in groups.values()
    ]
