"""Refuses tasks that would wait for a later task of their own sequence.

Only direct waits are found. A cycle through several sequences or tasks is possible; it shows in
`waiting_for`, and cancelling one of its tasks ends it.
"""

from __future__ import annotations

from collections.abc import Iterable

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.dependencies.planning import PlannedTask
from cronoq_server.engine.model import ErrorReason, Refusal, TaskSpec
from cronoq_server.engine.mutations import StoredTask
from cronoq_server.engine.sequences.options import sequence_of


def submit_cycle(state: State, specs: list[TaskSpec], planned: PlannedTask) -> Refusal | None:
    """Refuses a member that depends on a later one of its batch, or that an earlier one awaits."""
    for edge in planned.edges:
        index = -edge.parent - 1
        if index > planned.index and sequence_of(specs[index]) == sequence_of(planned.spec):
            return _cycle(planned.spec, "this task", f"task {edge.key!r}")
    return _awaited_by_member(state, planned.spec)


def redrive_cycle(state: State, stored: StoredTask, live_parents: Iterable[int]) -> Refusal | None:
    """The same for a task that returns: to the head if it has the hold, else to the tail."""
    if stored.task_id not in state.sequences.holds:
        return _awaited_by_member(state, stored.spec)
    for parent in live_parents:
        if sequence_of(state.tasks.live[parent].spec) == sequence_of(stored.spec):
            return _cycle(stored.spec, "this task", f"task {parent}")
    return None


def subtask_cycle(state: State, starter: Task, spec: TaskSpec) -> str:
    """Why a subtask cannot be in its sequence; empty if it can."""
    which = (spec.pool or starter.spec.pool, spec.tenant or starter.spec.tenant, spec.sequence)
    waiting: Task | None = starter
    while waiting is not None:
        if sequence_of(waiting.spec) == which:
            return f"sequence: {spec.sequence!r} is that of task {waiting.id}, which waits for it"
        waiting = state.tasks.live.get(waiting.spec.starter)
    return ""


def _awaited_by_member(state: State, spec: TaskSpec) -> Refusal | None:
    for child in state.graph.awaited.get(spec.key, ()):
        if sequence_of(state.tasks.live[child].spec) == sequence_of(spec):
            return _cycle(spec, f"task {child}", "this task")
    return None


def _cycle(spec: TaskSpec, child: str, parent: str) -> Refusal:
    message = f"dependencies: {child} depends on {parent}, which is behind it in {spec.sequence!r}"
    return Refusal(ErrorReason.CYCLE, message)
