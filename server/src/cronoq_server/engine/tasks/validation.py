"""Validates submits: keys, parents, resources, sizes and cycles.

A batch is validated whole before anything is changed: `validate_batch` looks at every spec and
returns either the plan for all of them or the first refusal, with its index. Nothing here changes
the state.

There are two kinds of rules. Those about one task alone are in `task_refusal`, which every submit
passes. Those about its relations, to parents, to a known key or to a booked start, need a plan.
Admission skips the plan for a task that has no such relation, so `validate_batch` must hold no rule
of the first kind itself.
"""

from __future__ import annotations

from cronoq_server.engine.core.state import State
from cronoq_server.engine.dependencies.cycles import refuse_cycle
from cronoq_server.engine.dependencies.planning import (
    Owner,
    PlannedTask,
    owner_of,
    plan_batch_edges,
    plan_edges,
)
from cronoq_server.engine.events import Found, Submit
from cronoq_server.engine.model import ErrorReason, Refusal, TaskSpec
from cronoq_server.engine.sequences.cycles import submit_cycle
from cronoq_server.engine.sequences.options import options_refusal


def wants(state: State, event: Submit) -> tuple[list[int], list[str]]:
    """Ids and keys of a submit that the engine does not hold: the store may know them."""
    ids: list[int] = []
    keys: list[str] = []
    known = state.tasks.keys
    for spec in event.specs:
        if (key := spec.key) and key not in known:
            keys.append(key)
        if not spec.dependencies:
            continue
        for edge in spec.dependencies:
            target = edge.target
            if isinstance(target, str):
                if target not in known:
                    keys.append(target)
            elif target not in state.tasks.live and target not in state.tasks.finished:
                ids.append(target)
    return ids, keys


def task_refusal(state: State, spec: TaskSpec, is_new: bool = True) -> Refusal | None:
    """Checks the rules about one task alone. A duplicate's resources may be gone by now."""
    pool = state.capacity.pools.get(spec.pool)
    if pool is None or not pool.configured:
        return Refusal(ErrorReason.POOL_UNKNOWN, f"pool: there is no pool {spec.pool!r}")
    if (spec.sequence or spec.supersede or spec.hold_on_failure or spec.max_delay is not None) and (
        refusal := options_refusal(spec, state.settings.store_holds)
    ):
        return refusal
    return resources_refusal(state, spec) if is_new and spec.resources else None


def validate_batch(
    state: State, specs: list[TaskSpec], event: Submit
) -> tuple[list[int], list[PlannedTask]] | Refusal:
    """Validates a batch without changing anything.

    Args:
        state: The engine's state.
        specs: A whole atomic batch, or one independent task.
        event: The submit, with its mode and the caller's scope.

    Returns:
        Per spec the id it already has (0 = new), and the new tasks; or the first refusal.
    """
    scope, found = event.scope, event.found
    in_batch: dict[str, int] = {}
    for index, spec in enumerate(specs):
        if spec.key and in_batch.setdefault(spec.key, index) != index:
            return _at(
                len(specs),
                index,
                ErrorReason.DUPLICATE_KEY_IN_BATCH,
                f"key: {spec.key!r} is also the key of task {in_batch[spec.key]} of this batch",
            )
    known = [0] * len(specs)
    plan: list[PlannedTask] = []
    per_pool: dict[str, int] = {}
    for index, spec in enumerate(specs):
        existing = _existing(state, spec.key, found) if spec.key else None
        if refusal := task_refusal(state, spec, is_new=existing is None):
            return _at(len(specs), index, refusal.reason, refusal.message, refusal)
        if existing is not None:
            task_id, owner = existing
            if scope is not None and owner.pool not in scope:
                message = f"key: {spec.key!r} is in use in a pool that you may not use"
                return _at(len(specs), index, ErrorReason.KEY_IN_USE, message)
            if event.tenant is not None and owner.tenant != event.tenant:
                message = f"key: {spec.key!r} is in use by a task that you may not see"
                return _at(len(specs), index, ErrorReason.KEY_IN_USE, message)
            if state.settings.strict_tenant_keys and spec.tenant not in ("", owner.tenant):
                message = f"key: {spec.key!r} is in use by a task outside tenant {spec.tenant!r}"
                return _at(len(specs), index, ErrorReason.KEY_IN_USE, message)
            known[index] = task_id
            continue
        planned = plan_edges(state, index, spec, in_batch, event)
        if isinstance(planned, Refusal):
            return _at(len(specs), index, planned.reason, planned.message, planned)
        plan.append(planned)
        per_pool[spec.pool] = per_pool.get(spec.pool, 0) + 1
    refusal = _too_large(state, per_pool, len(plan))
    if refusal is None and plan_batch_edges(state, specs, known, plan, found):
        refusal = refuse_cycle(state, plan)
    if refusal is not None:
        return refusal
    for planned in plan:
        if planned.spec.sequence and (refusal := submit_cycle(state, specs, planned)):
            return _at(len(specs), planned.index, refusal.reason, refusal.message)
    return known, plan


def _at(
    count: int, index: int, reason: ErrorReason, message: str, origin: Refusal | None = None
) -> Refusal:
    """A refusal that names the index of the task, if there are several."""
    details = origin.details if origin is not None else ()
    if count == 1:
        return Refusal(reason, message, details)
    return Refusal(reason, f"tasks[{index}]: {message}", (*details, ("index", str(index))))


def _existing(state: State, key: str, found: Found) -> tuple[int, Owner] | None:
    """The task that has this key, live or retained, here or in the store."""
    task_id = state.tasks.keys.get(key)
    if task_id is None:
        stored = found.get(key) if found else None
        if stored is None:
            return None
        task_id = stored.task_id
    owner = owner_of(state, key, task_id, found)
    assert owner is not None
    return task_id, owner


def _too_large(state: State, per_pool: dict[str, int], total: int) -> Refusal | None:
    for name, count in per_pool.items():
        most = state.capacity.pools[name].settings.max_pending
        if count > most:
            return Refusal(
                ErrorReason.BATCH_TOO_LARGE,
                f"tasks: {count} tasks for pool {name!r} exceed its max_pending {most}",
            )
    if total > state.settings.max_pending_total:
        return Refusal(
            ErrorReason.BATCH_TOO_LARGE,
            f"tasks: {total} tasks exceed max_pending_total {state.settings.max_pending_total}",
        )
    if state.ids.left() < total:
        return Refusal(ErrorReason.IDS_EXHAUSTED, "no task id is left in this range")
    return None


def resources_refusal(state: State, spec: TaskSpec, *, is_new: bool = True) -> Refusal | None:
    """Every resource must exist and be large enough to ever hold what is asked.

    A spec that was accepted earlier needs no value for a resource that became `per_value` since.
    """
    for asked, amount in spec.resources:
        name = asked if is_new else state.capacity.resources.account_name(asked)
        rules = state.capacity.resources.rules_of(name)
        if rules is None or rules.name in state.capacity.orphans:
            needs_value = state.capacity.resources.account_name(name) == f"{name}:"
            hint = f" without a value; name it as '{name}:VALUE'" if needs_value else ""
            return Refusal(
                ErrorReason.RESOURCE_UNKNOWN, f"resources: there is no resource {name!r}{hint}"
            )
        capacity = rules.burst if rules.permits is None else rules.permits
        if amount > capacity and amount > (capacity := state.capacity.largest_request(name, rules)):
            return Refusal(
                ErrorReason.RESOURCE_EXCEEDS_CAPACITY,
                f"resources: {amount} of {name!r} exceeds its capacity of {capacity}",
            )
    return None
