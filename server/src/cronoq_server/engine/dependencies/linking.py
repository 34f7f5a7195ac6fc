"""Links new tasks to their parents, and waiting children to the task that brings their key."""

from __future__ import annotations

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task, TimerKind
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.planning import PlannedTask
from cronoq_server.engine.dependencies.resolution import (
    edge_holds,
    is_not_taken,
    pin_parents,
    save_link,
    skip_message,
)
from cronoq_server.engine.effects import ParentForgotten
from cronoq_server.engine.model import FIRST_TERMINAL, Status
from cronoq_server.engine.tasks.ending import finish


def link(unit: UnitOfWork, task: Task, planned: PlannedTask, created: dict[int, Task]) -> None:
    """Registers a task with the parents it waits for."""
    state = unit.state
    parents = dict.fromkeys(
        one if isinstance(one, str) or one > 0 else created[-one - 1].id for one in planned.parents
    )
    for edge in planned.edges:
        if edge.parent == 0:
            state.graph.await_key(edge.key, task, edge.condition)
        else:
            parent = edge.parent if edge.parent > 0 else created[-edge.parent - 1].id
            state.graph.add_edge(parent, task, edge.condition)
    task.unmet = len(planned.edges)
    if planned.forgotten_parent and not planned.unsatisfiable_reason:
        unit.effects.append(ParentForgotten(task.spec.kind, planned.forgotten_parent))
    pin_parents(state, task, tuple(one for one in parents if isinstance(one, int)))
    for parent in state.graph.parents[task.id]:
        if parent not in state.tasks.live and parent not in (planned.missing_parents or ()):
            save_link(unit, parent, task.id)
    if task.id in state.graph.awaiting:
        state.graph.keep_order(task.id, parents)
        until = state.capacity.pools[task.spec.pool].settings.await_unknown_dependencies
        state.timers.mono.arm(unit.now.mono + until, TimerKind.AWAIT, task)


def key_arrived(unit: UnitOfWork, parent: Task) -> None:
    """Points the edges that awaited a key at the task that now has it."""
    state = unit.state
    for child, condition in state.graph.take_awaiting(parent.spec.key):
        if child.status != Status.BLOCKED:
            continue  # it ended with one of the others
        state.graph.pin_awaited(child.id, parent.spec.key, parent.id)
        state.graph.count_down_awaiting(child)
        if child.id not in state.graph.awaiting:
            state.timers.mono.disarmed()
        if parent.status < FIRST_TERMINAL:
            state.graph.add_edge(parent.id, child, condition)
        elif edge_holds(condition, parent.status):
            child.unmet -= 1
            if not child.unmet:
                unit.unblocked.append(child)
        else:
            if is_not_taken(state, parent.id, condition):
                unit.not_taken.add(child.id)
            why = skip_message(parent.id, condition, parent.status)
            finish(unit, child, Cause.PARENT_IMPOSSIBLE, why)
