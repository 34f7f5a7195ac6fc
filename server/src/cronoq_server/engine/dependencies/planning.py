"""Works out the edges of submitted tasks, without changing anything."""

from __future__ import annotations

import msgspec

from cronoq_server.engine.core.records import Finished
from cronoq_server.engine.core.state import State
from cronoq_server.engine.dependencies.resolution import edge_holds, is_not_taken, skip_message
from cronoq_server.engine.events import Found, Submit
from cronoq_server.engine.ids import pack, shard_of
from cronoq_server.engine.model import (
    EdgeCondition,
    ParentScope,
    Refusal,
    TaskRef,
    TaskSpec,
    no_parent,
)


class OpenEdge(msgspec.Struct, frozen=True, gc=False):
    """A dependency that still has to be satisfied, by a parent or by a key yet unknown."""

    parent: int
    """Id of a live parent, or minus (index in the batch + 1), or 0 = awaited key."""
    condition: int
    key: str = ""


class PlannedTask(msgspec.Struct, gc=False, eq=False):
    """One spec that will become a task: its open edges, and why it can never run, if so."""

    index: int
    spec: TaskSpec
    edges: list[OpenEdge]
    parents: list[TaskRef]
    """In the order of its dependencies: awaited keys, and others numbered as `OpenEdge.parent`."""
    unsatisfiable_reason: str = ""
    is_not_taken: bool = False
    """Whether it is or follows an untaken `on_failure` branch, as far as the store tells."""
    forgotten_parent: int = 0
    """A parent whose condition counts as met only because its end is not known; 0 = none."""
    missing_parents: set[int] | None = None
    """Those of `parents` that were pruned or deleted."""


class Owner(msgspec.Struct, frozen=True, gc=False):
    """The owner of a task, for access checks."""

    pool: str
    tenant: str


def plan_edges(
    state: State, index: int, spec: TaskSpec, in_batch: dict[str, int], event: Submit
) -> PlannedTask | Refusal:
    """Resolves a spec's dependencies as far as the engine's tables go.

    A parent outside the caller's pools or tenant is refused as if it did not exist, since its child
    would reveal its status and output. To keep the two cases indistinguishable, a restricted caller
    cannot await an unknown key, and an evicted id does not count as satisfied.
    """
    found = event.found
    is_limited = event.scope is not None or event.tenant is not None
    planned = PlannedTask(index, _with_parent_scope(spec, event) if is_limited else spec, [], [])
    for dependency in spec.dependencies:
        target, condition = dependency.target, dependency.condition
        if isinstance(target, str) and target in in_batch:
            planned.edges.append(OpenEdge(-in_batch[target] - 1, condition, target))
            planned.parents.append(-in_batch[target] - 1)
            continue
        task_id = state.tasks.keys.get(target) if isinstance(target, str) else target
        owner = owner_of(state, target, task_id, found) if is_limited else None
        if owner is not None and not _is_open_to(event, owner):
            return no_parent(target)
        if task_id is not None and task_id in state.tasks.live:
            planned.edges.append(OpenEdge(task_id, condition))
            planned.parents.append(task_id)
            continue
        status = _ended_status(state, target, task_id, found)
        if is_limited and not status:
            return no_parent(target)
        if status is None:
            refusal = _unknown_parent(state, spec, target, planned, condition)
            if refusal is not None:
                return refusal
            continue
        if task_id is None:
            assert found is not None
            task_id = found[target].task_id
        planned.parents.append(task_id)
        if not status:
            planned.missing_parents = planned.missing_parents or set()
            planned.missing_parents.add(task_id)
        if not status and condition != EdgeCondition.ON_COMPLETE:
            planned.forgotten_parent = task_id
        if status and not edge_holds(condition, status):
            planned.unsatisfiable_reason = planned.unsatisfiable_reason or skip_message(
                task_id, condition, status
            )
            planned.is_not_taken |= _is_untaken(state, task_id, target, condition, found)
    return planned


def _with_parent_scope(spec: TaskSpec, event: Submit) -> TaskSpec:
    """Keeps a caller's restrictions, since a redrive or a failover resolves keys again."""
    if not any(isinstance(edge.target, str) for edge in spec.dependencies):
        return spec
    pools = None if event.scope is None else tuple(sorted(event.scope))
    return msgspec.structs.replace(spec, parent_scope=ParentScope(pools, event.tenant is not None))


def resolve_parent(
    state: State, child: TaskSpec, target: TaskRef, found: Found = None
) -> int | None:
    """The id that an admitted child's dependency names now; None = no task in its scope.

    Ids are checked too, since an erasure replaces a key by the id of whichever task has it.
    """
    task_id = state.tasks.keys.get(target) if isinstance(target, str) else target
    if task_id is None and found and target in found:
        task_id = found[target].task_id
    owner = None if child.parent_scope is None else owner_of(state, target, task_id, found)
    return task_id if owner is None or child.may_depend_on(owner.pool, owner.tenant) else None


def _is_untaken(state: State, parent: int, target: TaskRef, condition: int, found: Found) -> bool:
    """Whether an impossible edge needs a failure, or the success of an untaken branch."""
    if is_not_taken(state, parent, condition):
        return True
    stored = found.get(target) if found else None
    if stored is None or stored.change is None or stored.task_id in state.tasks.finished:
        return False
    return stored.change.journal is not None and stored.change.journal.not_taken


def _is_open_to(event: Submit, owner: Owner) -> bool:
    """Whether the caller may know of a task of this owner."""
    is_own = event.tenant is None or owner.tenant == event.tenant
    return is_own and (event.scope is None or owner.pool in event.scope)


def owner_of(state: State, target: TaskRef, task_id: int | None, found: Found) -> Owner | None:
    """The owner of a task in the engine or the store; None = unknown."""
    if task_id is not None:
        live, ended = state.tasks.live.get(task_id), state.tasks.finished.get(task_id)
        if live is not None:
            return Owner(live.spec.pool, live.spec.tenant)
        if ended is not None:
            return Owner(ended.pool, ended.tenant)
    stored = found.get(target) if found else None
    return None if stored is None else Owner(stored.spec.pool, stored.spec.tenant)


def _ended_status(state: State, target: TaskRef, task_id: int | None, found: Found) -> int | None:
    """A parent's terminal status; 0 = evicted long ago; None = unknown."""
    ended: Finished | None = state.tasks.finished.get(task_id) if task_id is not None else None
    if ended is not None:
        return ended.status
    stored = found.get(target) if found else None
    if stored is not None and stored.change is not None:
        return stored.change.status
    if isinstance(target, int) and _was_issued(state, target):
        return 0
    return None


def _unknown_parent(
    state: State, spec: TaskSpec, target: TaskRef, planned: PlannedTask, condition: int
) -> Refusal | None:
    """A key that nobody has submitted may be awaited, if the pool says so."""
    if (
        isinstance(target, str)
        and state.capacity.pools[spec.pool].settings.await_unknown_dependencies
    ):
        planned.edges.append(OpenEdge(0, condition, target))
        planned.parents.append(target)
        return None
    return no_parent(target)


def plan_batch_edges(
    state: State,
    specs: list[TaskSpec],
    known: list[int],
    plan: list[PlannedTask],
    found: Found,
) -> bool:
    """Redirects edges to members that existed before; returns whether a cycle is possible."""
    inner = False
    for planned in plan:
        for at, edge in enumerate(planned.edges):
            if edge.parent >= 0:
                continue
            existing = known[-edge.parent - 1]
            if not existing:
                inner = True
                continue
            if existing in state.tasks.live:
                planned.edges[at] = OpenEdge(existing, edge.condition)
            else:
                status = _ended_status(state, edge.key, existing, found)
                planned.edges[at] = OpenEdge(-len(specs) - 1, edge.condition)
                if status and not edge_holds(edge.condition, status):
                    planned.unsatisfiable_reason = planned.unsatisfiable_reason or skip_message(
                        existing, edge.condition, status
                    )
                    planned.is_not_taken |= _is_untaken(
                        state, existing, edge.key, edge.condition, found
                    )
            planned.parents[planned.parents.index(edge.parent)] = existing
        planned.edges = [edge for edge in planned.edges if edge.parent >= -len(specs)]
    return inner or any(planned.spec.key in state.graph.awaited for planned in plan)


def _was_issued(state: State, task_id: int) -> bool:
    """Whether this shard has given out an id before, to a task that the store did not lose."""
    if any(first <= task_id <= last for first, last in state.settings.skipped_ids):
        return False
    shard = state.settings.shard
    # This term began above a gap. An id in it is likely to be from a store that this one replaced.
    if max(state.settings.high_water, pack(shard, 1, 0)) < task_id < state.settings.first_id:
        return False
    return (shard is None or shard_of(task_id) == shard) and 0 < task_id <= state.ids.last
