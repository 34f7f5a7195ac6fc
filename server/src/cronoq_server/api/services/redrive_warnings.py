"""Finds what a redrive leaves undone or unchecked; the tasks concerned may be only in the store."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import compress

from cronoq_server.api.access.auth import Principal
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.engine import (
    BulkResult,
    EdgeCondition,
    ErrorReason,
    Get,
    Redriven,
    Rewind,
    Status,
    TaskDetail,
    TaskFilter,
    TaskRef,
    TaskSpec,
    passes,
)
from cronoq_server.runtime.refusals import Refused

_HIDDEN = "children that you cannot see may need a redrive too"
_OUTSIDE = "skipped children outside the filter need a redrive of their own"
_UNCHECKED = "children could not be checked; skipped ones need a redrive of their own"
_NAMED_MAX = 10
_CHILDREN_CHECKED_MAX = 100
"""For each page of a bulk redrive, since each may take a read of the store."""


async def detail_before(engine: EngineClient, who: Principal, task_id: int) -> TaskDetail | None:
    """The task before its redrive; None if it cannot be read, which the redrive then explains."""
    try:
        return await engine.ask(
            TaskDetail, lambda call: Get(call, task_id, detail=True, scope=who.pools)
        )
    except Refused:
        return None


async def redrive_warnings(
    engine: EngineClient, who: Principal, before: TaskDetail, rewind: Rewind | None, done: Redriven
) -> list[str]:
    """The warnings for an accepted redrive."""
    found = []
    # The conditions of a task that has run were met then.
    edges = () if before.view.attempt else before.parents
    parents = [e.target for e in edges if not e.status and e.condition != EdgeCondition.ON_COMPLETE]
    # A redrive also checks the parents that its caller may not see.
    if gone := _named(await _gone(engine, before.view.spec, parents)):
        found.append(f"parents that are not found count as satisfied, however they ended: {gone}")
    others = [e.target for e in before.parents if not e.status and e.target not in parents]
    if gone := _named(await _gone(engine, before.view.spec, others)):
        found.append(f"the outcomes of parents that are not found cannot be read: {gone}")
    try:
        found += await _child_warnings(engine, who, before)
    except Refused:  # as during a stop; the redrive itself has succeeded
        found.append(_UNCHECKED)
    if rewind is None and done.dropped_signals:
        found.append("if the dropped signal had an id, use a new one: the old one is a duplicate")
    return found


async def _child_warnings(engine: EngineClient, who: Principal, task: TaskDetail) -> list[str]:
    found = []
    if skipped := await _skipped_descendants(engine, who, task):
        found.append(f"skipped children need a redrive of their own: {_named(skipped)}")
    if _sees_only_ids(who):
        hidden = await _with_outcome(engine, who, task.children, ErrorReason.TASK_UNKNOWN)
        if hidden:
            found.append(f"{_HIDDEN}: {_named(hidden)}")
    return found


async def bulk_warnings(
    engine: EngineClient, who: Principal, wanted: TaskFilter, done: BulkResult
) -> list[str]:
    """The warnings for one page of a bulk call."""

    async def warning_for(child: int) -> str | None:
        try:
            view = await engine.look_up(child, who.pools)
        except Refused as refused:
            if refused.refusal.reason is not ErrorReason.TASK_UNKNOWN:
                return _UNCHECKED
            return _HIDDEN if _sees_only_ids(who) else None
        stays_skipped = (
            view.status == Status.SKIPPED
            and who.tenant in (None, view.spec.tenant)
            and not passes(view.spec, view.status, wanted, view.message, view.finished_at)
        )
        return _OUTSIDE if stays_skipped else None

    children = done.ended_children[:_CHILDREN_CHECKED_MAX]
    found = await asyncio.gather(*map(warning_for, children))
    if _OUTSIDE in found:
        found = [warning for warning in found if warning != _UNCHECKED]
    return [*done.warnings, *(each for each in (_OUTSIDE, _HIDDEN, _UNCHECKED) if each in found)]


def _sees_only_ids(who: Principal) -> bool:
    """Whether a caller sees the ids of children in other pools, but not their statuses."""
    return who.pools is not None and who.tenant is None


async def _skipped_descendants(engine: EngineClient, who: Principal, task: TaskDetail) -> list[int]:
    """Its skipped children, theirs and so on, until there are more than a warning names."""
    found = await _with_outcome(engine, who, task.children, Status.SKIPPED)
    visited = 0
    while visited < len(found) <= _NAMED_MAX:
        if detail := await detail_before(engine, who, found[visited]):
            children = [child for child in detail.children if child not in found]
            found += await _with_outcome(engine, who, children, Status.SKIPPED)
        visited += 1
    return sorted(found)


async def _gone(engine: EngineClient, child: TaskSpec, parents: list[TaskRef]) -> list[TaskRef]:
    """The parents that are not stored, or whose keys have passed out of the child's scope."""

    async def is_gone(target: TaskRef) -> bool:
        try:
            view = await engine.look_up(target, None)
        except Refused as refused:
            return refused.refusal.reason is ErrorReason.TASK_UNKNOWN
        return not child.may_depend_on(view.spec.pool, view.spec.tenant)

    return list(compress(parents, await asyncio.gather(*map(is_gone, parents))))


async def _with_outcome[Ref: TaskRef](
    engine: EngineClient,
    who: Principal,
    targets: Sequence[Ref],
    wanted: Status | ErrorReason,
) -> list[Ref]:
    """The tasks whose lookup by this caller gives that status or refusal.

    Raises:
        Refused: A lookup gave no answer about its task.
    """
    pools, tenant = who.pools, who.tenant

    async def outcome(target: TaskRef) -> int | ErrorReason:
        try:
            view = await engine.look_up(target, pools)
        except Refused as refused:
            if refused.refusal.reason is not ErrorReason.TASK_UNKNOWN:
                raise
            return ErrorReason.TASK_UNKNOWN
        return view.status if tenant in (None, view.spec.tenant) else ErrorReason.TASK_UNKNOWN

    outcomes = await asyncio.gather(*map(outcome, targets))
    return [one for one, got in zip(targets, outcomes, strict=True) if got == wanted]


def _named(targets: Sequence[TaskRef]) -> str:
    names = [repr(one) for one in targets]
    return ", ".join(names[:_NAMED_MAX]) + (" and more" if len(names) > _NAMED_MAX else "")
