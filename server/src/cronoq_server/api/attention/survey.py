"""Collects what needs a person, with the calls and the permissions of the caller."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias, TypeVar

from cronoq_server._proto import admin_pb2, attention_pb2, task_pb2, tasks_pb2
from cronoq_server.api.access.auth import PERMISSIONS, Operation, require_pools
from cronoq_server.api.attention import conditions
from cronoq_server.api.attention.conditions import Condition, Item
from cronoq_server.api.call_context import call_context, caller, current, missing_shards
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.messages import validators, write
from cronoq_server.api.services.insight import FAILURES, list_failures
from cronoq_server.engine import SECOND, Instant, TaskFilter, resource_of
from cronoq_server.runtime.latest_failures import latest_failures
from cronoq_server.stores.base import StoreError

SHARD_IDS: Final = 1 << 56
SPAN_MIN_S: Final = 60
SPAN_DEFAULT_S: Final = 86_400
SPAN_MAX_S: Final = 31 * 86_400
FAILURES_PAGE: Final = 500
"""Dispatch waits while a page is written, so failures are read in small ones."""
FAILURES_MAX: Final = 50_000
KIND_FAILURES_MAX: Final = 10
PAGES_MAX: Final = 20
"""Pages of workers, of schedules and of held sequences that are checked."""
VALUES_MAX: Final = 100
"""Values of resources that are checked; those with the most waiting tasks come first."""
ITEMS_MAX: Final = 200
"""Items of one condition in a response."""
TAKEOVER_SHOWN: Final = 3600 * SECOND
_MARGIN_BYTES: Final = 16 * 1024

_ORDER: Final[dict[str, int]] = {condition: place for place, condition in enumerate(Condition)}
_NOUNS: Final[dict[str, str]] = {
    Condition.SEQUENCE_HELD: "held sequence",
    Condition.TASKS_FAILED: "failure group",
    Condition.TASKS_RETRYING: "retry group",
}

Request = TypeVar("Request")
Response = TypeVar("Response")
Ask: TypeAlias = Callable[[Request], Awaitable[Response]]


@dataclass
class Findings:
    """The outcome of one survey.

    Attributes:
        notes: For people: what was not checked.
        more_failures: Whether the count of failures stopped at its bound.
        outranked: Conditions, each with its pool, that hold even if no item names them.
        resources: For each listed value of a resource, that resource.
        succeeded: For each pool, its successes under this leader.
        dormant: Pools without workers that have tasks, but no ready one.
    """

    items: list[Item] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    more_failures: bool = False
    outranked: set[tuple[str, str]] = field(default_factory=set)
    resources: dict[str, str] = field(default_factory=dict)
    succeeded: dict[str, int] = field(default_factory=dict)
    dormant: set[str] = field(default_factory=set)


@dataclass(frozen=True)
class Survey:
    """The routed calls that a survey is made of.

    Attributes:
        took_over_at: When this server took over from an earlier leader; None = it is the first.
        outboxes_of: The outboxes with the rows of one pool, or with an empty name all rows.
        shard_of: The name of a pool's shard; empty = there are no shards.
    """

    engine: EngineClient
    took_over_at: Callable[[], Instant | None]
    list_pools: Ask[task_pb2.Empty, admin_pb2.ListPoolsResponse]
    get_load: Ask[admin_pb2.GetLoadRequest, admin_pb2.GetLoadResponse]
    list_tasks: Ask[tasks_pb2.ListTasksRequest, tasks_pb2.ListTasksResponse]
    list_held: Ask[admin_pb2.PageRequest, admin_pb2.ListHeldSequencesResponse]
    list_workers: Ask[admin_pb2.PageRequest, admin_pb2.ListWorkersResponse]
    list_schedules: Ask[admin_pb2.PageRequest, admin_pb2.ListRecurringResponse]
    list_servers: Ask[task_pb2.Empty, admin_pb2.ListServersResponse]
    outboxes_of: Ask[str, list[admin_pb2.OutboxInfo]]
    shard_of: Callable[[str], str]

    async def get_attention(
        self, request: attention_pb2.GetAttentionRequest
    ) -> attention_pb2.GetAttentionResponse:
        """What needs a person in the caller's pools."""
        who, pool = caller(), request.pool and validators.name(request.pool, "pool")
        if pool:
            require_pools(who, pool)
        span_s = request.span_s or SPAN_DEFAULT_S
        if not SPAN_MIN_S <= span_s <= SPAN_MAX_S:
            text = f"must be from {SPAN_MIN_S} to {SPAN_MAX_S}, not {span_s}"
            raise validators.invalid("span_s", text, SPAN_MAX_S)
        if request.max_failures > FAILURES_MAX:
            text = f"must be at most {FAILURES_MAX}, not {request.max_failures}"
            raise validators.invalid("max_failures", text, FAILURES_MAX)
        # On a whole minute, so that links made from it stay the same between two polls.
        since = (self.engine.wall() // (60 * SECOND) * 60 - span_s) * SECOND
        found = await self.take(
            pool,
            since,
            request.max_failures or FAILURES_PAGE,
            reach=request.max_failures or FAILURES_MAX,
            with_outboxes=Operation.OUTBOXES in PERMISSIONS[who.role] and who.pools is None,
        )
        missing = self._missing_shards(pool)
        for name in missing:
            if name in call_context().barred:
                found.items.append(conditions.of_barred_shard(name))
            else:
                found.items.append(conditions.of_missing_shard(name))
        response = attention_pb2.GetAttentionResponse(
            unavailable_shards=missing,
            notes=found.notes,
            more_failures=found.more_failures,
            since_unix_ns=since,
        )
        _fill(response, found.items, self.engine.limits.max_message_bytes - _MARGIN_BYTES)
        return response

    async def take(
        self,
        pool: str,
        since: Instant,
        failures_max: int,
        *,
        with_outboxes: bool,
        groups_retries: bool = True,
        is_own_shard: bool = False,
        reach: int = 0,
    ) -> Findings:
        """Checks one pool, or with an empty name all of the caller's pools and the servers.

        Args:
            pool: The pool's name.
            since: Failures, skipped occurrences and lost workers before this instant do not count.
            failures_max: How many of the newest failures are counted.
            with_outboxes: Whether the caller may see outboxes.
            groups_retries: Whether retrying tasks are grouped by cause, and not only by pool.
            is_own_shard: Whether all pools are in this server's store, and all tenants count.
            reach: The listing gets the pages for this many failures, if that is more.
        """
        found, now = Findings(), self.engine.wall()
        items, empty = found.items, task_pb2.Empty()
        pools = [one for one in (await self.list_pools(empty)).pools if pool in ("", one.name)]
        if pool and not pools and not self._missing_shards(pool):
            raise validators.invalid("pool", f"there is no pool {pool!r}")
        load = await self.get_load(admin_pb2.GetLoadRequest(limit=VALUES_MAX))
        for shortage in load.memory_shortages:
            if not pool or pool in shortage.pools:
                items.append(conditions.of_memory(shortage))
        workers = await _listed(self.list_workers, "workers", pool, found)
        outages = {worker.pool: worker.outage for worker in workers if worker.outage}
        served = {one.pool: one for one in load.served}
        for one in pools:
            unserved = [group for group in load.unserved if group.pool == one.name]
            is_down = one.name in outages
            found.succeeded[one.name] = one.succeeded
            if any(one.pending_by_class) and not one.ready and not one.capacity:
                found.dormant.add(one.name)
            lasting = conditions.outranked(one, is_down=is_down, has_unserved=bool(unserved))
            found.outranked.update((condition, one.name) for condition in lasting)
            if is_down:
                items.append(conditions.of_outage(one, outages[one.name]))
            if not is_down or one.paused:
                items += conditions.of_queue(one, unserved, served.get(one.name), now)
            items += conditions.of_lost_workers(one, since, now)
        items += conditions.of_workers(workers, pools)
        for schedule in await _listed(self.list_schedules, "schedules", pool, found):
            items += conditions.of_schedule(schedule, since, now)
        retries = [conditions.of_retries(one) for one in pools if one.retrying > one.snoozed]
        if Operation.LIST_TASKS in PERMISSIONS[caller().role]:
            holds = await _listed(self.list_held, "sequences", pool, found)
            items += (conditions.of_hold(hold, now) for hold in holds)
            pages = 2 * -(-max(failures_max, reach) // FAILURES_PAGE)
            failures, found.more_failures = await self._failures(pool, since, failures_max, pages)
            is_cut_short = found.more_failures and sum(f.count for f in failures) < failures_max
            if is_cut_short and is_own_shard:
                names = tuple(one.name for one in pools)
                with suppress(StoreError, TimeoutError):  # The other conditions must go on.
                    latest = await self._latest_failures(pool, names, since, failures_max)
                    failures, found.more_failures = latest or (failures, True)
            items += failures
            if retries and groups_retries:
                retries = await self._by_cause(retries, pool)
        else:
            found.notes.append("Your role cannot list tasks, so failures are not shown.")
        items += retries
        items += conditions.of_resources(load.resources, pool, workers)
        per_value = {one.name for one in load.resources if one.per_value}
        found.resources = {name: resource_of(name, per_value) for name in per_value}
        found.notes += _unchecked_values(load.resources, pool)
        of_servers = conditions.of_servers((await self.list_servers(empty)).servers)
        if pool:
            losses = (one for one in of_servers if one.condition == Condition.STORE_LOSS)
            items += (one for one in losses if one.name == self.shard_of(pool))
        else:
            items += of_servers
            if (at := self.took_over_at()) is not None and now - at < TAKEOVER_SHOWN:
                items.append(conditions.of_takeover(at, now))
        for outbox in await self.outboxes_of(pool) if with_outboxes else ():
            items += conditions.of_outbox(outbox)
        return found

    def _missing_shards(self, pool: str) -> list[str]:
        """The shards that did not answer; if a pool is named, only its own counts."""
        return [name for name in missing_shards() if not pool or name == self.shard_of(pool)]

    async def _unforgotten(
        self, request: tasks_pb2.ListTasksRequest
    ) -> tasks_pb2.ListTasksResponse:
        """A page without forgotten subtasks, about which nothing can be done."""
        context = copy(call_context())  # it shares the list of missing shards
        context.omits_forgotten = True
        token = current.set(context)
        try:
            return await self.list_tasks(request)
        finally:
            current.reset(token)

    async def _of_one_shard(
        self, request: tasks_pb2.ListTasksRequest
    ) -> tasks_pb2.ListTasksResponse:
        """A page, newest first, that ends with the shard of its cursor, or of its first task."""
        start = request.after if request.after % SHARD_IDS else 0
        page = await self._unforgotten(request)
        if start or page.tasks:
            edge = (start or page.tasks[0].id) // SHARD_IDS * SHARD_IDS
            if (page.tasks and page.tasks[-1].id < edge) or 0 < page.next_after < edge:
                del page.tasks[sum(task.id > edge for task in page.tasks) :]
                page.next_after = edge
        return page

    async def _failures(
        self, pool: str, since: Instant, most: int, pages_max: int
    ) -> tuple[list[Item], bool]:
        """The groups of the newest failed tasks, and whether there may be more."""
        groups: dict[tuple[str, str], tasks_pb2.FailureGroup] = {}
        varied: set[tuple[str, str]] = set()
        after = total = pages = 0
        is_partial = False
        while True:
            request = tasks_pb2.ListTasksRequest(
                pools=[pool] if pool else (),
                after=after,
                limit=min(FAILURES_PAGE, most - total),
                newest_first=True,
                ended_since_unix_ns=since,
            )
            page = await list_failures(self._of_one_shard, request, varied)
            for group in page.groups:
                total += group.count
                if (known := groups.setdefault((group.kind, group.signature), group)) is not group:
                    if known.example != group.example:
                        varied.add((group.kind, group.signature))
                    _merge(known, group)
            after, pages = page.next_after, pages + 1
            # A page may be short or empty, so the number of pages is bounded as well.
            if after % SHARD_IDS and (total >= most or pages >= pages_max):
                after, is_partial = after - after % SHARD_IDS, True
            if not after:
                break
            if not after % SHARD_IDS:  # the next shard's failures may be newer
                total = pages = 0
        return self._items(groups.values(), varied, pool, is_partial=is_partial), is_partial

    async def _latest_failures(
        self, pool: str, pools: tuple[str, ...], since: Instant, most: int
    ) -> tuple[list[Item], bool] | None:
        """The same by their ends; None if the store has no such order."""
        store = self.engine.leader().store
        if not store.capabilities.searches:
            return None

        async def read(_: tasks_pb2.ListTasksRequest) -> tasks_pb2.ListTasksResponse:
            async with asyncio.timeout(self.engine.limits.request_timeout_s):
                wanted = TaskFilter(pools=pools, statuses=FAILURES, ended_since=since)
                return write.list_response(await latest_failures(store, wanted, most), sys.maxsize)

        varied: set[tuple[str, str]] = set()
        page = await list_failures(read, tasks_pb2.ListTasksRequest(), varied)
        is_partial = bool(page.next_after)
        return self._items(page.groups, varied, pool, is_partial=is_partial), is_partial

    def _items(
        self,
        groups: Iterable[tasks_pb2.FailureGroup],
        varied: set[tuple[str, str]],
        pool: str,
        *,
        is_partial: bool,
    ) -> list[Item]:
        now = self.engine.wall()
        return [
            conditions.of_failures(one, varied, now, pool, is_retrying=False, is_partial=is_partial)
            for one in groups
        ]

    async def failures_of(self, kind: str, since: Instant) -> list[Item]:
        """Some of the newest failures of one kind."""
        varied: set[tuple[str, str]] = set()
        after = 0
        for _ in range(PAGES_MAX):
            request = tasks_pb2.ListTasksRequest(
                kinds=[kind],
                after=after,
                limit=KIND_FAILURES_MAX,
                newest_first=True,
                ended_since_unix_ns=since,
            )
            page = await list_failures(self._unforgotten, request, varied)
            if page.groups or not (after := page.next_after):
                break
        return self._items(page.groups, varied, "", is_partial=bool(page.next_after))

    async def _by_cause(self, totals: list[Item], pool: str) -> list[Item]:
        """Groups one page, since finding all would scan the backlog; the totals cover the rest."""
        request = tasks_pb2.ListTasksRequest(
            pools=[pool] if pool else (),
            statuses=[task_pb2.TASK_STATUS_RETRYING],
            limit=FAILURES_PAGE,
        )
        varied: set[tuple[str, str]] = set()
        page = await list_failures(self.list_tasks, request, varied)
        # The tasks behind this page may all have snoozed.
        is_short = sum(one.count for one in page.groups) < sum(one.count for one in totals)
        now, is_partial = self.engine.wall(), bool(page.next_after) and is_short
        groups = [
            conditions.of_failures(
                group, varied, now, pool, is_retrying=True, is_partial=is_partial
            )
            for group in page.groups
        ]
        return groups if groups and not is_partial else totals + groups


async def _listed(
    ask: Ask[admin_pb2.PageRequest, Any], entries: str, pool: str, found: Findings
) -> list[Any]:
    """The field named `entries` of all pages."""
    listed: list[Any] = []
    after = ""
    for _ in range(PAGES_MAX):
        page = await ask(admin_pb2.PageRequest(after=after, pool=pool))
        listed += getattr(page, entries)
        if not (after := page.next_after):
            return listed
    found.notes.append(f"Only the first {len(listed):,} {entries} were checked.")
    return listed


def _unchecked_values(resources: Sequence[admin_pb2.Resource], pool: str) -> list[str]:
    """A note for each resource that more tasks lack than its listed values account for."""
    # An older shard does not report what tasks lack: there, one used-up value suggests more.
    unreported = conditions.of_resources((one for one in resources if not one.lacking), pool)
    per_value = {one.name for one in resources if one.per_value}
    estimated = {resource_of(item.name, per_value) for item in unreported}
    rest: Counter[str] = Counter()
    for one in resources:
        if one.per_value:
            name = resource_of(one.name, per_value)
            lacking = one.lacking.get(pool, 0) if pool else sum(one.lacking.values())
            count = one.waiting if name in estimated else lacking
            rest[name] += count if name == one.name else -count
    return [
        f"More values of resource {name} may be used up: only the busiest were checked."
        for name, waiting in rest.items()
        if waiting > 0
    ]


def _merge(total: tasks_pb2.FailureGroup, part: tasks_pb2.FailureGroup) -> None:
    total.count += part.count
    total.first_unix_ns = min(total.first_unix_ns, part.first_unix_ns)
    if part.last_unix_ns > total.last_unix_ns:
        total.last_unix_ns, total.example = part.last_unix_ns, part.example
    for tenant, count in part.tenants.items():
        total.tenants[tenant] += count


def _fill(response: attention_pb2.GetAttentionResponse, items: Iterable[Item], room: int) -> None:
    """Takes each condition's largest item, then each one's second, so that none is crowded out."""
    ordered = sorted(items, key=lambda item: (_ORDER[item.condition], -item.count))
    seen: Counter[str] = Counter()
    ranks = []
    for item in ordered:
        ranks.append(seen[item.condition])
        seen[item.condition] += 1
    kept = []
    for index in sorted(range(len(ordered)), key=ranks.__getitem__):
        room -= ordered[index].ByteSize() + 8
        if ranks[index] >= ITEMS_MAX or room < 0:
            break
        kept.append(index)
    kept.sort(key=lambda index: (ordered[index].severity != "critical", index))
    response.items.extend(ordered[index] for index in kept)
    for condition, count in (seen - Counter(item.condition for item in response.items)).items():
        total, noun = seen[condition], _NOUNS.get(condition, f"{condition} item")
        whole = conditions.counted(total, noun)
        if any(item.partial for item in ordered if item.condition == condition):
            whole = f"at least {whole}"
        response.notes.append(f"The list has only {total - count:,} of {whole}.")
