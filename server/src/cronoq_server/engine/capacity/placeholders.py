"""Moves recovered tasks from the placeholder of a missing resource to the resource itself.

A placeholder is a semaphore without permits, under the name that tasks use. A resize cannot turn it
into a token bucket or into a value of another resource. This scans the live tasks, once.
"""

from __future__ import annotations

from cronoq_server.engine.capacity.table import Capacity
from cronoq_server.engine.core.records import HeldPermits
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Status
from cronoq_server.engine.placement.resources import ResourceRules, Resources


def replace_placeholders(unit: UnitOfWork) -> None:
    """Replaces those that are configured again; tasks keep their places and their permits."""
    state = unit.state
    placement, resources = state.placement, state.capacity.resources
    if not state.capacity.placeholders or not (back := _configured_again(state.capacity)):
        return
    tasks = [
        task
        for task in state.tasks.live.values()
        if any(resources.account_name(name) in back for name, _ in task.spec.resources)
    ]
    queued = [task for task in tasks if placement.is_queued(task)]
    for task in tasks:
        if task.status == Status.RUNNING:
            resources.give(task.demand.needs)
        placement.withdraw(task)
        # Equal demands are shared, so the old ones have to go before new ones are made.
        before, task.demand = task.demand, placement.demand(task.spec.pool)
        placement.release(before)
    placement.drop_unused_demands()
    for name, rules in back.items():
        state.capacity.replace_placeholder(name, rules)
    for task in tasks:
        state.renew_demand(task)
        if task.status == Status.RUNNING:
            resources.occupy(task.demand.needs)
        elif task.id in state.starts.held:
            placement.hold(task)
    _move_held_permits(state)
    for task in queued:
        unit.requeue(task)


def _configured_again(capacity: Capacity) -> dict[str, ResourceRules]:
    """The rules for each placeholder, unless those wait for a change of their kind."""
    configured, found = Resources(capacity.configured.values()), {}
    for name in capacity.placeholders:
        if (rules := configured.rules_of(configured.account_name(name))) is not None:
            known = capacity.resources.configured(rules.name)
            if (
                known is None
                or known.name in capacity.placeholders
                or known.per_value == rules.per_value
            ):
                found[name] = rules
    return found


def _move_held_permits(state: State) -> None:
    """Points the permits of aborted handlers at the accounts that now have their names."""
    resources = state.capacity.resources
    for name, pool in state.capacity.pools.items():
        for held in pool.leases:
            if isinstance(held, HeldPermits) and held.pool == name:
                old = tuple(pair for pair in held.needs if pair[0].name)
                unnamed = tuple(pair for pair in held.needs if not pair[0].name)
                held.needs = resources.needs((one.name, amount // one.one) for one, amount in old)
                resources.occupy(held.needs)
                held.needs += unnamed
                resources.give(old)
                resources.unneed(old)
