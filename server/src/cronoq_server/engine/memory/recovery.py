"""Keeps recovery from taking much more memory than the state that it rebuilds.

Recovery holds the last change of every live task until all are loaded. Decoded from the store, each
has its whole history, and its own copies of the values that tasks shared when they were written.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from cronoq_server.engine.core.state import State
from cronoq_server.engine.memory.limits import recovery_budget
from cronoq_server.engine.memory.weights import weigh_history
from cronoq_server.engine.mutations import RecoveredChunk, StoredTask


def lighten(state: State, chunk: RecoveredChunk) -> RecoveredChunk:
    """A recovered chunk without what the engine will not keep."""
    return replace(
        chunk,
        live=_lighten_live(state, chunk.live),
        parents=tuple(map(_without_history, chunk.parents)),
        finished=tuple(map(_without_history, chunk.finished)),
    )


def _lighten_live(state: State, live: tuple[StoredTask, ...]) -> tuple[StoredTask, ...]:
    abridger, budget, total = state.memory.abridger, recovery_budget(state), state.memory.histories
    seen: dict[Any, Any] = {}
    share = seen.setdefault
    tasks = list(live)
    for index, stored in enumerate(live):
        if (change := stored.change) is None:
            continue
        history, message = change.history, change.message
        if history:
            if budget is not None and total + weigh_history(history) > budget // 2:
                history, message = abridger.history(history), abridger.message(message)
            elif message == history[-1].message:
                message = history[-1].message
            total += weigh_history(history)
        else:
            message = share(message, message)
        change = replace(
            change,
            task_id=stored.task_id,
            at=share(change.at, change.at),
            started_at=share(change.started_at, change.started_at),
            retry_at=share(change.retry_at, change.retry_at),
            message=message,
            history=history,
        )
        tasks[index] = replace(stored, change=change)
    return tuple(tasks)


def _without_history(ended: StoredTask) -> StoredTask:
    if ended.change is None or not ended.change.history:
        return ended
    return replace(ended, change=replace(ended.change, history=()))
