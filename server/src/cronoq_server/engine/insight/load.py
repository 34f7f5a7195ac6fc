"""Reports the busiest tenants and resource values."""

from __future__ import annotations

from collections import Counter
from heapq import nlargest
from itertools import chain, islice

from cronoq_server.engine.capacity.changes import resource_views
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import (
    LoadView,
    ResourceView,
    ServedView,
    TenantView,
    UnservedView,
)
from cronoq_server.engine.events import GetLoad
from cronoq_server.engine.insight.tenants import TenantUsage
from cronoq_server.engine.insight.views import in_plain_words, waiting_for
from cronoq_server.engine.memory.limits import shortage
from cronoq_server.engine.model import Instant

KINDS_MAX = 200
UNSERVED_MAX = 20
DEMANDS_MAX = 5000


def get_load(unit: UnitOfWork, event: GetLoad) -> None:
    """Looks at every tenant and resource value in use, and at prefetched and oldest tasks."""
    state, mono, text = unit.state, unit.now.mono, event.text.casefold()
    pools = [name for name in state.capacity.pools if event.scope is None or name in event.scope]
    matching = (
        (tenant, pool, usage)
        for pool in pools
        for tenant, usage in state.capacity.pools[pool].tenants.usage.items()
        if text in tenant.casefold()
    )
    busiest = nlargest(event.limit, matching, key=lambda one: (one[2].live, one[2].recent(mono)))
    ahead = Counter(
        (task.spec.tenant, pool)
        for pool in pools
        if state.capacity.pools[pool].ahead
        for task in state.workers.prefetched(pool)
    )
    tenants = tuple(_tenant_view(*one, ahead[one[:2]], mono) for one in busiest)
    kinds = sorted({kind for pool in pools for kind in _kinds(state, pool)})
    state.capacity.resources.advance(mono)
    resources = resource_views(state, event.scope, text, event.limit)
    unserved = tuple(one for pool in pools for one in _unserved(state, pool))
    with_unserved = dict.fromkeys(one.pool for one in unserved)
    view = LoadView(
        tenants=tenants,
        resources=resources,
        kinds=tuple(kinds),
        unserved=unserved,
        lacking=_lacking(state, pools, resources),
        pools=tuple(pools),
        memory_shortage=shortage(state),
        served=tuple(_served(state, pool, mono) for pool in with_unserved),
    )
    unit.reply(event.call, view)


def _lacking(
    state: State, pools: list[str], resources: tuple[ResourceView, ...]
) -> dict[str, dict[str, int]]:
    """A resource with counters per value has the sums of all its values, listed or not."""
    counts: dict[str, dict[str, int]] = {one.name: Counter() for one in resources if one.waiting}
    for pool in pools if counts else ():
        paused = state.placement.paused_kinds(pool)
        for demand in state.placement.demands(pool):
            if demand.waiting and demand.kind not in paused:
                for account, amount in demand.needs:
                    if account.is_bucket:
                        account.refill(state.capacity.resources.mono)
                    if amount > account.available:
                        for name in (account.name, account.template):
                            if name in counts:
                                counts[name][pool] += demand.waiting
    return counts


def _tenant_view(
    tenant: str, pool: str, usage: TenantUsage, ahead: int, mono: Instant
) -> TenantView:
    return TenantView(
        tenant=tenant,
        pool=pool,
        pending=usage.live - usage.running + ahead,
        ready=usage.ready + ahead,
        running=usage.running - ahead,
        succeeded=usage.succeeded,
        failed=usage.failed,
        missed_or_shed=usage.missed_or_shed,
        used=usage.used,
        recent=usage.recent(mono),
    )


def _kinds(state: State, pool: str) -> list[str]:
    asked = (demand.kind for demand in state.placement.demands(pool))
    succeeded = islice(state.capacity.pools[pool].means, KINDS_MAX)
    return list(dict.fromkeys(chain(asked, succeeded)))[:KINDS_MAX]


def _unserved(state: State, pool: str) -> list[UnservedView]:
    groups: dict[object, tuple[str, tuple[str, ...]]] = {}
    tasks: dict[object, int] = {}
    for demand in state.placement.unserved(pool):
        key = (demand.kind, demand.labels)
        if key in tasks:
            tasks[key] += demand.refs
        elif len(tasks) < DEMANDS_MAX:  # explaining costs far more than counting
            tasks[key] = demand.refs
            groups[key] = (demand.kind, in_plain_words(state.placement.why_unserved(demand)))
    counts: Counter[tuple[str, tuple[str, ...]]] = Counter()
    for each, (kind, reasons) in groups.items():
        if reasons:
            counts[kind, reasons] += tasks[each]
    shown = Counter(dict(counts.most_common(UNSERVED_MAX)))
    kinds = {kind for kind, _ in shown}
    for (kind, _), count in (counts - shown).items():
        if kind in kinds:  # An alert adds up the groups of its kind.
            shown[kind, ("a worker for requirements that are not listed",)] += count
    return [UnservedView(pool, *group, count) for group, count in shown.items()]


def _served(state: State, pool: str, mono: Instant) -> ServedView:
    queued, oldest = state.placement.served(pool)
    ahead = state.capacity.pools[pool].ahead
    waits = [(task.since, task.id) for task in state.workers.prefetched(pool)] if ahead else []
    if oldest is not None:
        waits.append((oldest.since, oldest.id))
    if not waits:
        return ServedView(pool, queued + ahead)
    since, task_id = min(waits)
    reasons = waiting_for(state, state.tasks.live[task_id])
    return ServedView(pool, queued + ahead, max(0, mono - since), reasons)
