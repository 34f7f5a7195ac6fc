"""Keeps the slots and permits that a bulk cancel frees from the ready tasks that it selects.

A fence normally withholds exactly those of the attempts that it has cancelled. A failover or a
reconnect gives their slots to new sessions, and a prefetched task that is cancelled on its return
might have taken any free slot. From then on, a selected task that is about to start is *passed
over*: it returns to its queue, and its slot stays unused until the next step. That bounds a step's
work by the free slots, however many tasks are selected.
"""

from __future__ import annotations

from cronoq_server.engine.core.records import Session, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Status
from cronoq_server.engine.placement.resources import Resource
from cronoq_server.engine.tasks.fences import Fence
from cronoq_server.engine.tasks.selection import fence_before, release_withheld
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


def offer_again(unit: UnitOfWork) -> None:
    """Frees the slots of the tasks that were passed over, for which others may now come first."""
    for fence in unit.state.fences.by_id.values():
        release_withheld(unit, fence.passed_over)


def admit(
    unit: UnitOfWork, placed: list[tuple[Task, int]], passed_over: list[Task]
) -> list[tuple[Task, int]]:
    """Returns the placements that may start, and adds the other tasks to `passed_over`.

    The caller requeues those after its last placement. Otherwise one would take every free slot.
    """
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
            session.withheld += 1
            fence.passed_over.append((session, occupy_permits(state, task)))
            passed_over.append(task)
    return admitted
