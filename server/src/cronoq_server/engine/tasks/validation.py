"""Validates submits: keys, parents, resources, sizes and cycles.

A batch is validated whole before anything is changed: `validate_batch` looks at every spec and
returns either the plan for all of them or the first refusal, with its index. Nothing here changes
the state.
"""

from __future__ import annotations

import msgspec

from cronoq_server.engine.core.records import Finished
from cronoq_server.engine.core.state import State
from cronoq_server.engine.events import Found, Submit
from cronoq_server.engine.model import ErrorReason, Refusal, TaskRef, TaskSpec, no_task_with
from cronoq_server.engine.tasks.ending import edge_holds, impossible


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
    parents: list[int]
    unsatisfiable_reason: str = ""


def wants(state: State, event: Submit) -> tuple[list[int], list[str]]:
    """Ids and keys of a submit that the engine does not hold: the store may know them."""
    ids: list[int] = []
    keys: list[str] = []
    for spec in event.specs:
        if spec.key and spec.key not in state.keys:
            keys.append(spec.key)
        for edge in spec.dependencies:
            target = edge.target
            if isinstance(target, str):
                if target not in state.keys:
                    keys.append(target)
            elif target not in state.tasks and target not in state.finished:
                ids.append(target)
    return ids, keys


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
        pool = state.pools.get(spec.pool)
        if pool is None or not pool.configured:
            return _at(
                len(specs), index, ErrorReason.POOL_UNKNOWN, f"pool: there is no pool {spec.pool!r}"
            )
        existing = _existing(state, spec.key, found) if spec.key else None
        if existing is not None:
            task_id, owner = existing
            if scope is not None and owner.pool not in scope:
                message = f"key: {spec.key!r} is in use in a pool that you may not use"
                return _at(len(specs), index, ErrorReason.KEY_IN_USE, message)
            if event.tenant is not None and owner.tenant != event.tenant:
                message = f"key: {spec.key!r} is in use by a task that you may not see"
                return _at(len(specs), index, ErrorReason.KEY_IN_USE, message)
            known[index] = task_id
            continue
        planned = _planned(state, index, spec, in_batch, event)
        refusal = planned if isinstance(planned, Refusal) else resources_refusal(state, spec)
        if refusal is not None:
            return _at(len(specs), index, refusal.reason, refusal.message, refusal)
        assert isinstance(planned, PlannedTask)
        plan.append(planned)
        per_pool[spec.pool] = per_pool.get(spec.pool, 0) + 1
    refusal = _too_large(state, per_pool, len(plan))
    if refusal is None:
        refusal = _resolve_batch(state, specs, known, plan, found)
    return refusal if refusal is not None else (known, plan)


def _at(
    count: int, index: int, reason: ErrorReason, message: str, origin: Refusal | None = None
) -> Refusal:
    """A refusal that names the index of the task, if there are several."""
    details = origin.details if origin is not None else ()
    if count == 1:
        return Refusal(reason, message, details)
    return Refusal(reason, f"tasks[{index}]: {message}", (*details, ("index", str(index))))


class Owner(msgspec.Struct, frozen=True, gc=False):
    """The owner of a task, for access checks."""

    pool: str
    tenant: str


def _existing(state: State, key: str, found: Found) -> tuple[int, Owner] | None:
    """The task that has this key, live or retained, here or in the store."""
    task_id = state.keys.get(key)
    if task_id is None:
        stored = found.get(key) if found else None
        if stored is None:
            return None
        task_id = stored.task_id
    owner = _owner_of(state, key, task_id, found)
    assert owner is not None
    return task_id, owner


def _too_large(state: State, per_pool: dict[str, int], total: int) -> Refusal | None:
    for name, count in per_pool.items():
        most = state.pools[name].settings.max_pending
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


def resources_refusal(state: State, spec: TaskSpec) -> Refusal | None:
    """Every resource must exist and be large enough to ever hold what is asked."""
    for name, amount in spec.resources:
        rules = state.resources.rules_of(name)
        if rules is None or name in state.orphans:
            return Refusal(
                ErrorReason.RESOURCE_UNKNOWN, f"resources: there is no resource {name!r}"
            )
        capacity = rules.burst if rules.permits is None else rules.permits
        if amount > capacity:
            return Refusal(
                ErrorReason.RESOURCE_EXCEEDS_CAPACITY,
                f"resources: {amount} of {name!r} can never be there, it holds {capacity}",
            )
    return None


def _planned(
    state: State, index: int, spec: TaskSpec, in_batch: dict[str, int], event: Submit
) -> PlannedTask | Refusal:
    """Resolves a spec's dependencies as far as the engine's tables go.

    A parent outside the caller's pools or tenant is refused as if it did not exist, since its child
    would reveal its status and output. To keep the two cases indistinguishable, a restricted caller
    cannot await an unknown key, and an evicted id does not count as satisfied.
    """
    found = event.found
    is_limited = event.scope is not None or event.tenant is not None
    planned = PlannedTask(index, spec, [], [])
    for dependency in spec.dependencies:
        target, condition = dependency.target, dependency.condition
        if isinstance(target, str) and target in in_batch:
            planned.edges.append(OpenEdge(-in_batch[target] - 1, condition, target))
            continue
        task_id = state.keys.get(target) if isinstance(target, str) else target
        owner = _owner_of(state, target, task_id, found) if is_limited else None
        if owner is not None and not _is_open_to(event, owner):
            return _no_parent(target)
        if task_id is not None and task_id in state.tasks:
            planned.edges.append(OpenEdge(task_id, condition))
            planned.parents.append(task_id)
            continue
        status = _ended_status(state, target, task_id, found)
        if is_limited and not status:
            return _no_parent(target)
        if status is None:
            refusal = _unknown_parent(state, spec, target, planned, condition)
            if refusal is not None:
                return refusal
            continue
        if task_id is None:
            assert found is not None
            task_id = found[target].task_id
        planned.parents.append(task_id)
        if status and not edge_holds(condition, status):
            planned.unsatisfiable_reason = planned.unsatisfiable_reason or impossible(
                task_id, condition, status
            )
    return planned


def _is_open_to(event: Submit, owner: Owner) -> bool:
    """Whether the caller may know of a task of this owner."""
    is_own = event.tenant is None or owner.tenant == event.tenant
    return is_own and (event.scope is None or owner.pool in event.scope)


def _owner_of(state: State, target: TaskRef, task_id: int | None, found: Found) -> Owner | None:
    """The owner of a task in the engine or the store; None = unknown."""
    if task_id is not None:
        live, ended = state.tasks.get(task_id), state.finished.get(task_id)
        if live is not None:
            return Owner(live.spec.pool, live.spec.tenant)
        if ended is not None:
            return Owner(ended.pool, ended.tenant)
    stored = found.get(target) if found else None
    return None if stored is None else Owner(stored.spec.pool, stored.spec.tenant)


def _ended_status(state: State, target: TaskRef, task_id: int | None, found: Found) -> int | None:
    """A parent's terminal status; 0 = evicted long ago; None = unknown."""
    ended: Finished | None = state.finished.get(task_id) if task_id is not None else None
    if ended is not None:
        return ended.status
    stored = found.get(target) if found else None
    if stored is not None and stored.change is not None:
        return stored.change.status
    if isinstance(target, int) and state.is_past(target):
        return 0
    return None


def _unknown_parent(
    state: State, spec: TaskSpec, target: TaskRef, planned: PlannedTask, condition: int
) -> Refusal | None:
    """A key that nobody has submitted may be awaited, if the pool says so."""
    if isinstance(target, str) and state.pools[spec.pool].settings.await_unknown_dependencies:
        planned.edges.append(OpenEdge(0, condition, target))
        return None
    return _no_parent(target)


def _no_parent(target: TaskRef) -> Refusal:
    return Refusal(ErrorReason.DEPENDENCY_UNKNOWN, f"dependencies: there is {no_task_with(target)}")


def _resolve_batch(
    state: State,
    specs: list[TaskSpec],
    known: list[int],
    plan: list[PlannedTask],
    found: Found,
) -> Refusal | None:
    """Turns edges to members that existed before into edges to those, and refuses cycles."""
    inner = False
    for planned in plan:
        for at, edge in enumerate(planned.edges):
            if edge.parent >= 0:
                continue
            existing = known[-edge.parent - 1]
            if not existing:
                inner = True
                continue
            if existing in state.tasks:
                planned.edges[at] = OpenEdge(existing, edge.condition)
            else:
                status = _ended_status(state, edge.key, existing, found)
                planned.edges[at] = OpenEdge(-len(specs) - 1, edge.condition)
                if status and not edge_holds(edge.condition, status):
                    planned.unsatisfiable_reason = planned.unsatisfiable_reason or impossible(
                        existing, edge.condition, status
                    )
            planned.parents.append(existing)
        planned.edges = [edge for edge in planned.edges if edge.parent >= -len(specs)]
    if inner or any(planned.spec.key in state.awaited for planned in plan):
        return _refuse_cycle(state, plan)
    return None


def _refuse_cycle(state: State, plan: list[PlannedTask]) -> Refusal | None:
    """Searches for a way from a new task back to itself along "waits for" edges."""
    graph = _WaitsFor(state, plan)
    path = graph.cycle()
    if path is None:
        return None
    return Refusal(
        ErrorReason.CYCLE,
        "dependencies: these tasks would wait for each other: " + " -> ".join(path),
        (("path", " -> ".join(path)),),
    )


class _WaitsFor:
    """The graph of open edges among new tasks and the live tasks that await their keys.

    Nodes are indexes of new tasks (minus index minus 1) and ids of live blocked tasks. Only a
    task that awaits a new task's key can lead back to it: where nobody does, no live task is
    looked at, however many there are upward.
    """

    def __init__(self, state: State, plan: list[PlannedTask]) -> None:
        self._state = state
        self._comes = any(n.spec.key in state.awaited for n in plan)
        self._plan = {-n.index - 1: n for n in plan}
        self._keys = {n.spec.key: -n.index - 1 for n in plan if n.spec.key}

    def cycle(self) -> list[str] | None:
        """The names along a cycle, its first one repeated at the end; None = there is none."""
        done: set[int] = set()
        for start in self._plan:
            if start in done:
                continue
            path: list[int] = [start]
            on_path = {start}
            stack = [iter(self._parents(start))]
            while stack:
                parent = next(stack[-1], None)
                if parent is None:
                    stack.pop()
                    left = path.pop()
                    on_path.discard(left)
                    done.add(left)
                elif parent in on_path:
                    loop = [*path[path.index(parent) :], parent]
                    return [self._name(node) for node in loop]
                elif parent not in done:
                    path.append(parent)
                    on_path.add(parent)
                    stack.append(iter(self._parents(parent)))
        return None

    def _parents(self, node: int) -> list[int]:
        planned = self._plan.get(node)
        if planned is not None:
            return [
                edge.parent if edge.parent else self._keys.get(edge.key, 0)
                for edge in planned.edges
                if edge.parent or edge.key in self._keys
            ]
        task = self._state.tasks.get(node) if self._comes else None
        if task is None or not task.unmet:
            return []
        parents = []
        for edge in task.spec.dependencies:
            target = edge.target
            if isinstance(target, str):
                awaited = self._keys.get(target)
                parent = awaited if awaited is not None else self._state.keys.get(target)
            else:
                parent = target
            if parent is not None:
                parents.append(parent)
        return parents

    def _name(self, node: int) -> str:
        planned = self._plan.get(node)
        # Only by its key can others wait for a new task, so one on a cycle has a key.
        return str(node) if planned is None else repr(planned.spec.key)
