"""Tenant isolation: a credential bound to a tenant sees only that tenant's tasks.

The engine scopes calls by pool. This module resolves references to ids of the caller's own tasks
before any action; another tenant's task gets exactly the same error as a missing one. Callers
without a tenant skip these checks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, cast

import msgspec

from cronoq_server.api.access.auth import Principal, pool_not_allowed
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.messages.submission import SequenceId, successors
from cronoq_server.engine import (
    ErrorReason,
    Refusal,
    TaskFilter,
    TaskRef,
    TaskSpec,
    no_parent,
    sequence_of,
)
from cronoq_server.runtime.refusals import Refused, task_unknown
from cronoq_server.runtime.watch_stream import WatchFilter

LOOKUPS_AT_ONCE: Final = 1000

NAME_TASKS = Refusal(
    ErrorReason.TENANT_NOT_ALLOWED,
    "this credential is bound to a tenant: name the tasks that are to be watched",
)


class _Owned(NamedTuple):
    """All that is kept of a task that was looked up, since a call may name very many."""

    task_id: int
    tenant: str


async def permitted(
    engine: EngineClient,
    who: Principal,
    specs: Sequence[TaskSpec | Refusal],
    sequences: Callable[[], Sequence[SequenceId]] | None = None,
) -> tuple[list[TaskSpec], dict[int, Refusal]]:
    """The specs that a caller may submit, in order, and the refusals of the others by index.

    No task passes a refused one of its sequence. If some of `specs` are refusals already, only
    `sequences` can tell which sequence each task names.
    """
    given = specs
    if who.pools is not None or who.tenant is not None:
        specs = [one if isinstance(one, Refusal) else _own_spec(who, one) for one in specs]
    if who.tenant is None and Refusal not in set(map(type, specs)):
        return cast("list[TaskSpec]", list(specs)), {}
    refused = {index: one for index, one in enumerate(specs) if isinstance(one, Refusal)}
    allowed = {index: one for index, one in enumerate(specs) if isinstance(one, TaskSpec)}
    if who.tenant is not None:
        # The engine has the last word: things may have changed when it comes to the submit.
        for index, refusal in (await _foreign_names(engine, who, allowed)).items():
            refused[index] = refusal
            del allowed[index]
    if refused and any(spec.sequence for spec in allowed.values()):
        named = map(_sequence_of, given) if sequences is None else sequences()
        for index, refusal in successors(named, refused, who.tenant).items():
            refused[index] = refusal
            del allowed[index]
    return list(allowed.values()), refused


def _sequence_of(spec: TaskSpec | Refusal) -> SequenceId:
    return sequence_of(spec) if isinstance(spec, TaskSpec) else ("", "", "")


def _own_spec(who: Principal, spec: TaskSpec) -> TaskSpec | Refusal:
    """A spec for the caller's tenant, who need not name it; or why it is refused."""
    if not who.may_use(spec.pool):
        return pool_not_allowed(spec.pool)
    if who.tenant is None or spec.tenant == who.tenant:
        return spec
    if spec.tenant:
        return _other(spec.tenant, "tenant")
    return msgspec.structs.replace(spec, tenant=who.tenant)


def own_filter(who: Principal, wanted: TaskFilter) -> TaskFilter:
    """Restricts a filter to the caller's tenant.

    Raises:
        Refused: It names another tenant.
    """
    if who.tenant is None:
        return wanted
    for tenant in wanted.tenants:
        if tenant != who.tenant:
            raise Refused(_other(tenant, "tenants"))
    return msgspec.structs.replace(wanted, tenants=(who.tenant,))


def own_tenant(who: Principal, named: str) -> str:
    """The tenant that a request means; a caller that is bound to one need not name it.

    Raises:
        Refused: It names another tenant.
    """
    if who.tenant is not None and named not in ("", who.tenant):
        raise Refused(_other(named, "tenant"))
    return who.tenant or named


def _other(tenant: str, field: str) -> Refusal:
    text = f"{field}: this credential may not use tenant {tenant!r}"
    return Refusal(ErrorReason.TENANT_NOT_ALLOWED, text, (("tenant", tenant),))


async def own_id(engine: EngineClient, who: Principal, target: TaskRef) -> int:
    """The id of a task that the caller may see.

    Raises:
        Refused: There is no such task, or it is another tenant's.
    """
    found = _visible_id(who, target, await _view(engine, who, target))
    if isinstance(found, Refusal):
        raise Refused(found)
    return found


async def own_ids(
    engine: EngineClient, who: Principal, targets: Sequence[TaskRef]
) -> list[tuple[TaskRef, int | Refusal]]:
    """Like `own_id` for many tasks; a refusal stands in place of the id."""
    views = await _views(engine, who, targets)
    return [(target, _visible_id(who, target, views[target])) for target in targets]


def _visible_id(who: Principal, target: TaskRef, view: _Owned | None) -> int | Refusal:
    if view is None or who.tenant not in (None, view.tenant):
        return task_unknown(target)
    return view.task_id


async def own_watch(engine: EngineClient, who: Principal, wanted: WatchFilter) -> WatchFilter:
    """The same watch by ids of the caller's own tasks: events don't say whose they are.

    Raises:
        Refused: A caller with a tenant names no task, or one that is not its own.
    """
    if who.tenant is None:
        return wanted
    if not wanted.ids and not wanted.keys:
        raise Refused(NAME_TASKS)
    ids = []
    for _, found in await own_ids(engine, who, (*wanted.ids, *wanted.keys)):
        if isinstance(found, Refusal):
            raise Refused(found)
        ids.append(found)
    return WatchFilter(wanted.pools, tuple(ids), (), wanted.all_transitions)


async def _foreign_names(
    engine: EngineClient, who: Principal, specs: dict[int, TaskSpec]
) -> dict[int, Refusal]:
    """Finds specs whose key or parent belongs to another tenant, by index.

    An unknown parent is refused too, even where keys are awaited or evicted ids count as satisfied.
    Otherwise it could be distinguished from a foreign one, or become one.
    """
    keys = {spec.key for spec in specs.values() if spec.key}
    parents = {edge.target for spec in specs.values() for edge in spec.dependencies} - keys
    views = await _views(engine, who, [*keys, *parents])
    owners = {name: None if view is None else view.tenant for name, view in views.items()}
    refused: dict[int, Refusal] = {}
    for index, spec in specs.items():
        if spec.key and owners[spec.key] not in (None, who.tenant):
            refused[index] = key_in_use(spec.key)
            continue
        for dependency in spec.dependencies:
            target = dependency.target
            if target not in keys and owners[target] != who.tenant:
                refused[index] = no_parent(target)
                break
    return refused


async def _views(
    engine: EngineClient, who: Principal, targets: Sequence[TaskRef]
) -> dict[TaskRef, _Owned | None]:
    views: dict[TaskRef, _Owned | None] = {}
    for start in range(0, len(targets), LOOKUPS_AT_ONCE):
        some = targets[start : start + LOOKUPS_AT_ONCE]
        found = await asyncio.gather(*(_view(engine, who, target) for target in some))
        views.update(zip(some, found, strict=True))
    return views


async def _view(engine: EngineClient, who: Principal, target: TaskRef) -> _Owned | None:
    """A task in the caller's pools, of whichever tenant; None = there is no such task."""
    try:
        view = await engine.look_up(target, who.pools)
    except Refused as refused:
        if refused.refusal.reason is ErrorReason.TASK_UNKNOWN:
            return None
        raise
    return _Owned(view.task_id, view.spec.tenant)


def key_in_use(key: str) -> Refusal:
    """A key that another tenant's task has."""
    return Refusal(ErrorReason.KEY_IN_USE, f"key: {key!r} is in use by a task that you may not see")
