"""Lists and forgets the names of tenants and token buckets that no live task has."""

from __future__ import annotations

from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Done, IdleNames
from cronoq_server.engine.events import ForgetIdleNames, ListIdleNames
from cronoq_server.engine.schedules.past_tenants import forget_past_tenants, past_tenants


def list_idle_names(unit: UnitOfWork, event: ListIdleNames) -> None:
    """Only the store knows whether finished tasks have them."""
    capacity = unit.state.capacity
    unit.state.placement.drop_unused_demands()
    usages = (pool.tenants.usage for pool in capacity.pools.values())
    tenants = tuple(name for usage in usages for name, one in usage.items() if not one.live)
    tenants += past_tenants(unit.state.schedules)
    buckets = filter(capacity.resources.is_idle_bucket, capacity.resources.all())
    names = (*(account.name for account in buckets), *capacity.bucket_levels.idle_dormant())
    unit.reply(event.call, IdleNames(tenants, names))


def forget_idle_names(unit: UnitOfWork, event: ForgetIdleNames) -> None:
    """The buckets may limit someone who stays, so this leader keeps their levels if it can."""
    capacity = unit.state.capacity
    unit.state.placement.drop_unused_demands()
    for pool in capacity.pools.values():
        pool.tenants.forget(event.tenants)
    forget_past_tenants(unit, event.tenants)
    for name in capacity.resources.forget_names(event.buckets):
        capacity.bucket_levels.forget(name)
    capacity.bucket_levels.forget_dormant(event.buckets)
    unit.reply(event.call, Done(True))
