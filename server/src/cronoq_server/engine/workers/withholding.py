"""Keeps the slots and permits that a bulk cancel frees from the ready tasks that it selects.

A fence normally withholds exactly those of the attempts that it has cancelled. A failover or a
reconnect gives their slots to new sessions, and a prefetched task that is cancelled on its return
might have taken any free slot. From then on, the fence withholds each slot in which a
selected task is about to start, and the task returns to its queue.
"""

from __future__ import annotations

from cronoq_server.engine.core.records import Session, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Status
from cronoq_server.engine.placement.resources import Resource
from cronoq_server.engine.tasks.fences import Fence
from cronoq_server.engine.tasks.selection import fence_before
from cronoq_server.engine.workers.aborted import occupy_permits
from cronoq_server.engine.workers.isolation import undo_placement


def withhold(state: State, fence: Fence, session: Session, task: Task) -> None:
    """Keeps a slot of a session and the permits of a task unused until the fence is lifted."""
    session.withheld += 1
    fence.withheld.append((session, occupy_permits(state, task)))


def withhold_reserved(
    unit: UnitOfWork, fence: Fence, held_slots: dict[int, int], claims: dict[Resource, int]
) -> None:
    """Withholds what a page's waiting tasks had reserved, given the holds and claims before it."""
    state = unit.state
    for task_id, number in held_slots.items():
        if task_id not in state.starts.held:
            session = unit.touched[number] = state.workers.sessions[number]
            session.withheld += 1
            fence.withheld.append((session, ()))
    for account, waiting in claims.items():
        if 0 < account.waiting < waiting:
            state.capacity.resources.withhold(account)
            fence.accounts.append(account)


def admit(unit: UnitOfWork, placed: list[tuple[Task, int]]) -> list[tuple[Task, int]]:
    """Returns the placements that may start."""
    state = unit.state
    if not any(fence.has_lost_slots for fence in state.fences.by_id.values()):
        return placed
    admitted = []
    for task, number in placed:
        fence = fence_before(state, task, Status.READY)
        if fence is None:
            admitted.append((task, number))
        else:
            session = state.workers.sessions[number]
            undo_placement(unit, session, task)
            withhold(state, fence, session, task)
    return admitted
