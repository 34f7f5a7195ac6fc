"""Runtime capacity changes: pausing pools, resizing resources, and reloading.

Pauses and resizes are durable. A resize lasts until the file changes the configured size: recovery
and reload compare the size configured at the time of the resize with the current one. The size of a
single value, and that of a declared resource, lasts until it is restored.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Sequence
from heapq import nlargest
from itertools import takewhile

import msgspec

from cronoq_server.engine.capacity.adding import add_pool
from cronoq_server.engine.capacity.placeholders import replace_placeholders
from cronoq_server.engine.capacity.table import ends_in_value, largest_size, resource_rules
from cronoq_server.engine.core.records import Pool, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.timers import NEVER
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Done, ResourceView, Scaled
from cronoq_server.engine.events import (
    ListResources,
    Reconfigured,
    ResizeResource,
    Scope,
    SetPoolPaused,
)
from cronoq_server.engine.model import Duration, ErrorReason, Instant, Status
from cronoq_server.engine.mutations import (
    RESIZE_ENDED,
    DeclarationsChanged,
    DesiredSlots,
    PoolPaused,
    RecoveredChunk,
    ResourceResized,
)
from cronoq_server.engine.placement import Resource, ResourceRules
from cronoq_server.engine.workers.undecided import answer_after


def set_pool_paused(unit: UnitOfWork, event: SetPoolPaused) -> None:
    """Pauses or resumes a pool; running attempts go on."""
    pool = unit.state.capacity.pools.get(event.pool)
    if pool is None or not pool.configured:
        message = f"pool: there is no pool {event.pool!r}"
        unit.refuse(event.call, ErrorReason.POOL_UNKNOWN, message)
        return
    if pool.paused != event.paused:
        pool.paused = event.paused
        unit.state.placement.set_paused(event.pool, event.paused)
        unit.others.append(PoolPaused(event.pool, event.paused))
    prefetched = unit.state.workers.prefetched(event.pool) if event.paused else ()
    answer_after(unit, event, Done(True), prefetched)


def resize_resource(unit: UnitOfWork, event: ResizeResource) -> None:
    """Resizes a resource or one of its values; permits already held are not revoked."""
    state = unit.state
    rules = _rules_of(state, event.name)
    if rules is None or rules.name in state.capacity.orphans:
        message = f"name: there is no resource {event.name!r}"
        unit.refuse(event.call, ErrorReason.RESOURCE_NOT_FOUND, message)
        return
    if event.restore:
        _restore_size(unit, event.name, rules)
        _answer_resize(unit, event)
        return
    wrong = _wrong_figure(rules, event)
    if wrong is not None:
        unit.refuse(event.call, ErrorReason.INVALID_FIELD, wrong)
        return
    state.placement.resize(
        event.name,
        unit.now.mono,
        permits=event.permits,
        rate=event.rate,
        burst=event.burst,
    )
    changed = _rules_of(state, event.name)
    assert changed is not None
    size = _size(changed)
    replaced = state.capacity.overrides.get(event.name)
    earlier_max = 0 if replaced is None else largest_size(replaced)
    configured = _configured(state, rules.name)
    resized = ResourceResized(event.name, *size, configured, earlier_max, rules.name)
    state.capacity.override(resized)
    unit.others.append(resized)
    _answer_resize(unit, event)


def _answer_resize(unit: UnitOfWork, event: ResizeResource) -> None:
    """Answers once no prefetched task can start with permits that are gone."""
    prefetched = prefetched_beyond(unit.state, (event.name,))
    answer_after(unit, event, resource_view(unit.state, event.name), prefetched)


def prefetched_beyond(state: State, names: Container[str]) -> list[Task]:
    """The prefetched tasks that use one of these resources while it is overdrawn."""
    resources = state.capacity.resources
    overdrawn = {
        account.name
        for account in resources.all()
        if account.available < 0 and (account.name in names or account.template in names)
    }
    return [
        task
        for pool in (state.capacity.pools if overdrawn else ())
        for task in state.workers.prefetched(pool)
        if any(resources.account_name(name) in overdrawn for name, _ in task.spec.resources)
    ]


def resource_view(state: State, name: str) -> ResourceView:
    """The present figures of a resource or of one of its values."""
    resources = state.capacity.resources
    # Only a sum needs the others.
    accounts = () if resources.find(name) else (*resources.all(), *resources.unnamed_values())
    return _view(state, name, _paused_waiters(state), _repeated_waiters(state, accounts), accounts)


def _rules_of(state: State, name: str) -> ResourceRules | None:
    """The rules of a resource or of a value; either way they bear the resource's name."""
    return state.capacity.resources.configured(name) or state.capacity.resources.rules_of(name)


def _restore_size(unit: UnitOfWork, name: str, rules: ResourceRules) -> None:
    state = unit.state
    resized = state.capacity.take_override(name)
    if resized is None:
        return
    _end_resize(unit, resized)
    shared = state.capacity.resources.configured(rules.name)
    assert shared is not None
    size = _configured(state, name) if name == rules.name else _size(shared)
    _resize(unit, name, size, is_bucket=rules.permits is None)
    state.capacity.resources.forget_size(name)


def reconfigure(unit: UnitOfWork, event: Reconfigured) -> None:
    """Applies reloaded limits and resources, and adds new pools.

    A removed resource keeps serving existing tasks, but no new ones. A resource whose kind changed
    stays as it was until the next leadership.
    """
    state, settings = unit.state, unit.state.settings
    in_file = {pool.name for pool in settings.pools}
    added = [pool for pool in event.settings.pools if pool.name not in in_file]
    for pool in added:
        if not state.capacity.has_pool(pool.name):  # a declared pool changes at the next leadership
            add_pool(unit, pool)
    reloaded = msgspec.structs.replace(
        event.settings,
        pools=(*settings.pools, *added),
        shard=settings.shard,
        epoch=settings.epoch,
        high_water=settings.high_water,
        store_remembers=settings.store_remembers,
        store_journals=settings.store_journals,
        store_holds=settings.store_holds,
        store_buckets=settings.store_buckets,
        store_trees=settings.store_trees,
        store_declarations=settings.store_declarations,
        store_tombstones=settings.store_tombstones,
        store_children=settings.store_children,
    )
    state.reconfigure(reloaded)
    apply_resources(unit, keeps_resizes=False)


def apply_resources(unit: UnitOfWork, *, keeps_resizes: bool) -> None:
    """Brings the resources in line with the configuration file and the declarations."""
    capacity = unit.state.capacity
    before = dict(capacity.configured)
    capacity.set_configured(_base_rules(unit.state))
    replace_placeholders(unit)
    for name, rules in capacity.configured.items():
        known, resized = capacity.resources.configured(name), capacity.overrides.get(name)
        if known is None:
            capacity.resources.add(rules)
        elif not _is_same_kind(known, rules):
            continue
        elif before.get(name) != rules or name in capacity.orphans:
            if resized is not None and (keeps_resizes or resized.configured == _size(rules)):
                # Recovery keeps a resize only if it was stored with the current base.
                resized = msgspec.structs.replace(resized, configured=_size(rules))
                capacity.override(resized)
                unit.others.append(resized)
            else:
                if (ended := capacity.take_override(name)) is not None:
                    _end_resize(unit, ended)
                _resize(unit, name, _size(rules), is_bucket=rules.permits is None)
        capacity.readmit(name)
    for dormant in capacity.take_dormant():
        _resume_resize(unit, dormant, fits_any_size=keeps_resizes)
    capacity.bucket_levels.resume(unit.now)


def _base_rules(state: State) -> list[ResourceRules]:
    """The file's resources, and the declared ones that it lacks.

    One that is declared with another kind than it has keeps its rules until the next leadership.
    """
    capacity = state.capacity
    rules = {one.name: resource_rules(one) for one in state.settings.resources}
    declared = capacity.declared_resources if state.settings.shard is None else {}
    for name, settings in declared.items():
        wanted, known = resource_rules(settings), capacity.resources.configured(name)
        if known is None or name in capacity.placeholders or _is_same_kind(known, wanted):
            rules.setdefault(name, wanted)
        elif name in capacity.configured:
            rules.setdefault(name, capacity.configured[name])
    return list(rules.values())


def _is_same_kind(one: ResourceRules, other: ResourceRules) -> bool:
    return (one.permits is None, one.per_value) == (other.permits is None, other.per_value)


def _end_resize(unit: UnitOfWork, resized: ResourceResized) -> None:
    """Ends a resize permanently, so that reverting the configuration does not revive it."""
    unit.others.append(msgspec.structs.replace(resized, configured=RESIZE_ENDED))


def end_dormant_resizes(unit: UnitOfWork, values: Container[str]) -> None:
    """Ends the stored resizes and bucket levels of these values that lack their resource."""
    levels = unit.state.capacity.bucket_levels
    levels.forget_dormant(name for name in levels.idle_dormant() if ends_in_value(name, values))
    for resized in unit.state.capacity.take_dormant(values):
        _end_resize(unit, resized)


def _resize(unit: UnitOfWork, name: str, size: tuple[int, int, int], *, is_bucket: bool) -> None:
    permits, rate, burst = size
    unit.state.placement.resize(
        name,
        unit.now.mono,
        permits=None if is_bucket else permits,
        rate=rate if is_bucket else None,
        burst=burst if is_bucket else None,
    )


def _wrong_figure(rules: ResourceRules, event: ResizeResource) -> str | None:
    """Finds a field of a resize that does not apply to the resource's kind."""
    if rules.permits is None and event.permits is not None:
        return f"permits: {event.name!r} is a token bucket, it has rate and burst"
    if rules.permits is not None and (event.rate is not None or event.burst is not None):
        return f"rate, burst: {event.name!r} is a semaphore, it has permits"
    return None


def _size(rules: ResourceRules) -> tuple[int, int, int]:
    return rules.permits or 0, rules.rate, rules.burst if rules.permits is None else 0


def _configured(state: State, name: str) -> tuple[int, int, int]:
    """What the configuration says of a resource."""
    return _size(state.capacity.configured[name])


def sample_pools(unit: UnitOfWork) -> None:
    """Samples each pool that is due, and emits its desired slots if they changed."""
    now, capacity = unit.now, unit.state.capacity
    if capacity.is_sampling_suspended:
        capacity.resume_sampling(now.mono)
    has_sampled_backlog = False
    held: Counter[str] | None = None
    for name, pool in capacity.pools.items():
        autoscaler = pool.autoscaler
        if now.mono < autoscaler.due_at():
            continue
        if held is None:
            held = _held_ahead(unit.state)
        settings = pool.settings
        horizon = now.wall + settings.autoscale.drain_time
        long_running, stalled = _attempt_ages(unit.state, pool, now.mono)
        backlog, demands = pool.counts[Status.READY], unit.state.placement.demands(name)
        if paused := unit.state.placement.paused_kinds(name):
            backlog -= sum([one.waiting for one in demands if one.kind in paused])
            demands = (one for one in demands if one.kind not in paused)
        changed = autoscaler.sample(
            pool.arrived,
            backlog + pool.ahead,
            settings.default_duration if pool.mean is None else pool.mean,
            pool.bookings.most_without(pool.paused_bookings, now.wall, horizon),
            now.mono,
            demands,
            running=pool.counts[Status.RUNNING] - pool.ahead,
            long_running=long_running,
            stalled=stalled,
            held=held[name],
        )
        if changed:
            unit.effects.append(Scaled(name, autoscaler.desired))
            if settings.has_scaler and unit.state.settings.store_declarations:
                unit.others.append(DeclarationsChanged((DesiredSlots(name, autoscaler.desired),)))
        has_sampled_backlog |= pool.counts[Status.READY] > 0
    if has_sampled_backlog and all(_is_steady(unit, pool) for pool in capacity.pools.values()):
        capacity.suspend_sampling()


def _held_ahead(state: State) -> Counter[str]:
    """Counts each pool's fixed starts that want a slot kept free. Those due are in its backlog."""
    paused = state.capacity.paused_kinds
    tasks = (state.tasks.live[task_id] for task_id in state.starts.held)
    return Counter(
        task.spec.pool
        for task in tasks
        if task.status == Status.SCHEDULED and (task.spec.pool, task.spec.kind) not in paused
    )


def _is_steady(unit: UnitOfWork, pool: Pool) -> bool:
    """Whether samples change nothing until the next step, as when tasks wait for a worker."""
    if pool.counts[Status.RUNNING] or pool.bookings.total:
        return False
    if not pool.autoscaler.is_steady(unit.now.mono):
        return False
    return not any(
        account.is_bucket and account.available < account.capacity
        for demand in unit.state.placement.demands(pool.settings.name)
        if demand.waiting
        for account, _ in demand.needs
    )


def _attempt_ages(state: State, pool: Pool, mono: Instant) -> tuple[int, Duration]:
    """Returns `long_running` and `stalled` for `Autoscaler.sample`, if there is a backlog."""
    if not pool.counts[Status.READY] or pool.paused:
        return 0, 0
    long_before = mono - pool.settings.autoscale.drain_time
    long_running, stuck, has_free_slot = 0, 0, False
    newest: list[Instant] = []
    for session in state.workers.sessions.values():
        if session.pool != pool.settings.name:
            continue
        has_free_slot |= session.connected and session.free > 0
        if session.connected and session.stuck:  # their handlers may keep the slots for ever
            stuck += len(session.stuck.keys() - session.waiting.keys())
        attempts = session.leases.values()  # in the order of their starts
        if attempts:
            newest.append(next(reversed(attempts)).began)
            long_running += sum(1 for _ in takewhile(lambda a: a.began <= long_before, attempts))
    has_free_slot &= not state.placement.is_full(pool.settings.name)
    if has_free_slot:
        return long_running, 0
    return long_running + stuck, mono - max(newest, default=mono)


def next_sample(state: State) -> int:
    """When a sample may change something (mono), or never."""
    if state.capacity.is_sampling_suspended:
        return NEVER
    first = NEVER
    for pool in state.capacity.pools.values():
        has_work = pool.counts[Status.READY] or pool.counts[Status.RUNNING] or pool.bookings.total
        if has_work or state.starts.held or not pool.autoscaler.is_quiet:
            first = min(first, pool.autoscaler.due_at())
    return first


def list_resources(unit: UnitOfWork, event: ListResources) -> None:
    """See `resource_views`."""
    state = unit.state
    state.capacity.resources.advance(unit.now.mono)
    unit.reply(event.call, resource_views(state, event.scope, "", state.settings.max_list))


def resource_views(state: State, scope: Scope, text: str, limit: int) -> tuple[ResourceView, ...]:
    """The configured resources, then the busiest values whose names contain casefolded `text`.

    A caller with a scope sees only what live tasks in its pools need.
    """
    resources = state.capacity.resources
    names = [rules.name for rules in resources.all_rules()]
    pools = state.capacity.pools.keys()
    needed = {
        account
        for pool in (pools if scope is None else scope & pools)
        for demand in state.placement.demands(pool)
        if demand.refs
        for account, _ in demand.needs
    }
    if scope is None:
        # A demand that is kept for reuse keeps its accounts open.
        accounts = [one for one in resources.all() if one in needed or _has_state(state, one)]
    else:
        accounts = [one for one in resources.all() if one in needed]
        used = {one.template or one.name for one in accounts}
        names = [name for name in names if name in used]
    values = (one for one in accounts if one.template and text in one.name.casefold())
    resized, paused = state.capacity.overrides, _paused_waiters(state)
    busiest = nlargest(
        limit, values, key=lambda one: (one.waiting - paused[one], one.name in resized, one.held)
    )
    shown = (*names, *(one.name for one in busiest))
    repeated = _repeated_waiters(state, accounts)
    if scope is None:
        accounts += resources.unnamed_values()
    return tuple(_view(state, name, paused, repeated, accounts) for name in shown)


def _has_state(state: State, account: Resource) -> bool:
    """Whether an account is resized, or lacks permits or tokens."""
    available = _tokens(state, account) if account.is_bucket else account.available
    return available < account.capacity or account.name in state.capacity.overrides


def _paused_waiters(state: State) -> Counter[Resource]:
    """For each account, the queued tasks that want some but wait for their kind to be resumed."""
    counts: Counter[Resource] = Counter()
    for pool in state.capacity.pools:
        if kinds := state.placement.paused_kinds(pool):
            for demand in state.placement.demands(pool):
                for account, _ in demand.needs if demand.kind in kinds else ():
                    counts[account] += demand.waiting
    return counts


def _repeated_waiters(state: State, visible: Iterable[Resource]) -> Counter[str]:
    """For each resource, how often the sum over its visible values counts a task again."""
    counts: Counter[str] = Counter()
    templates = {one: one.template for one in visible if one.template and one.waiting}
    for pool in state.capacity.pools if templates else ():
        paused = state.placement.paused_kinds(pool)
        for demand in state.placement.demands(pool):
            if demand.waiting and len(demand.private) > 1 and demand.kind not in paused:
                names = [templates[one] for one in demand.private if one in templates]
                for name in dict.fromkeys(names):
                    counts[name] += (names.count(name) - 1) * demand.waiting
    return counts


def _view(
    state: State,
    name: str,
    paused: Counter[Resource],
    repeated: Counter[str],
    visible: Iterable[Resource],
) -> ResourceView:
    """A resource with counters per value shows the sums of those that are visible."""
    rules = _rules_of(state, name)
    assert rules is not None
    account = state.capacity.resources.find(name)
    accounts = [account] if account else [one for one in visible if one.template == name]
    permits, rate, burst = _size(rules)
    return ResourceView(
        name=name,
        kind="token_bucket" if rules.permits is None else "semaphore",
        permits=permits,
        rate=rate,
        burst=burst,
        held=sum(each.held for each in accounts),
        tokens=_tokens(state, account) if account is not None else 0,
        waiting=sum(each.waiting - paused[each] for each in accounts) - repeated[name],
        overridden=name in state.capacity.overrides or rules.name in state.capacity.overrides,
        per_value=rules.per_value,
        values=0 if account else len(accounts),
        unnamed=sum(not each.name for each in accounts),
    )


def _tokens(state: State, account: Resource) -> int:
    if not account.is_bucket:
        return 0
    account.refill(state.capacity.resources.mono)
    return account.available


def restore_capacity(unit: UnitOfWork, chunks: Sequence[RecoveredChunk]) -> None:
    """Restores the pauses and resizes that still match the configuration, and bucket levels."""
    state = unit.state
    for chunk in chunks:
        for name in chunk.paused_pools:
            state.capacity.restore_pause(name)
        for resized in chunk.resized:
            if resized.configured == RESIZE_ENDED:
                # Servers up to 0.5.1 kept its row, whose name may be a customer's.
                _end_resize(unit, resized)
            else:
                _resume_resize(unit, resized, fits_any_size=False)
    levels = [level for chunk in chunks for level in chunk.buckets]
    state.capacity.bucket_levels.restore(levels, unit.now)


def restore_desired(unit: UnitOfWork, rows: Sequence[DesiredSlots]) -> None:
    """Continues from the last leader's desired slots, and removes the rows that would go stale."""
    for row in rows:
        pool = unit.state.capacity.pools.get(row.pool)
        if pool is None or not pool.settings.has_scaler:
            unit.others.append(DeclarationsChanged(removed=(row.key,)))
            continue
        pool.autoscaler.inherit(row.slots)
        if (slots := pool.autoscaler.desired) != row.slots:  # The pool has other bounds now.
            unit.others.append(DeclarationsChanged((DesiredSlots(row.pool, slots),)))


def _resume_resize(unit: UnitOfWork, resized: ResourceResized, *, fits_any_size: bool) -> None:
    """Applies a stored resize, ends it if it no longer fits, or keeps it for a missing resource."""
    capacity, rules = unit.state.capacity, _rules_of(unit.state, resized.name)
    if rules is None or rules.name in capacity.orphans:
        capacity.keep_dormant(resized)
        return
    is_bucket = rules.permits is None
    permits, rate, burst = resized.configured
    base = permits, rate or min(1, rules.rate), burst  # 0.5 rounded a tiny rate to zero
    has_new_base = rules.name == resized.name and _size(rules) != base
    if is_bucket != (resized.burst > 0) or (has_new_base and not fits_any_size):
        _end_resize(unit, resized)
        return
    if has_new_base:
        resized = msgspec.structs.replace(resized, configured=_size(rules))
        unit.others.append(resized)
    capacity.override(resized)
    _resize(unit, resized.name, (resized.permits, resized.rate, resized.burst), is_bucket=is_bucket)


def save_buckets(unit: UnitOfWork) -> None:
    """Writes the levels of token buckets that a new leader would overestimate."""
    state = unit.state
    saved = state.capacity.bucket_levels.changes(unit.now)
    if saved is not None and state.settings.store_buckets:
        unit.others.append(saved)
