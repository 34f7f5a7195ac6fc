"""Completes an answer from the store, and asks again if a commit has overtaken that read.

The engine answers first, and the store is read later. In between, a task may be redriven,
restarted or deleted, so that the two halves do not match.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from cronoq_server.engine.effects import Answer, FromStore, TaskDetail, Watching
from cronoq_server.engine.model import ErrorReason
from cronoq_server.runtime.loading import Loader
from cronoq_server.runtime.refusals import Refused

REREADS_MAX: Final = 3
"""Most further reads of a stale detail; a task that keeps restarting may overtake each one."""

Ask = Callable[[], Awaitable[Answer | Watching]]
"""Puts the same call to the engine again."""


async def complete(loader: Loader, part: Answer, ask: Ask) -> Answer:
    """The whole answer, of which the engine has given a part."""
    answer = await _load(loader, part, ask)
    if type(answer) is not TaskDetail:
        return answer
    first = await _with_current_journal(loader, answer, ask)
    if all(parent.status for parent in first.parents):
        return first
    # A parent that is redriven during a read seems unknown.
    detail = await _with_current_journal(loader, await _reread(loader, ask), ask)
    if detail.view.task_id != first.view.task_id:  # its key names a new task
        return detail
    earlier = {parent.target: parent.status for parent in first.parents}
    parents = (replace(p, status=p.status or earlier.get(p.target, 0)) for p in detail.parents)
    return replace(detail, parents=tuple(parents))


async def _with_current_journal(loader: Loader, detail: TaskDetail, ask: Ask) -> TaskDetail:
    for _ in range(REREADS_MAX):
        if not detail.is_stale:
            break
        detail = await _reread(loader, ask)
    return detail


async def _reread(loader: Loader, ask: Ask) -> TaskDetail:
    detail = await _load(loader, await _answer(ask), ask)
    assert isinstance(detail, TaskDetail), detail
    return detail


async def _load(loader: Loader, part: Answer, ask: Ask) -> Answer:
    try:
        return await loader.complete(part)
    except Refused as error:
        # A task that was redriven seems unknown, and one that was deleted or pruned seems damaged.
        reason = error.refusal.reason
        is_missing = type(part) is FromStore and reason == ErrorReason.TASK_UNKNOWN
        if not is_missing and reason != ErrorReason.DATA_DAMAGED:
            raise
    return await loader.complete(await _answer(ask))


async def _answer(ask: Ask) -> Answer:
    answer = await ask()
    assert not isinstance(answer, Watching), answer
    return answer
