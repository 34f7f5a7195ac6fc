"""Refuses tasks that would wait for a later task of their own sequence.

Only direct dependencies are refused. `nesting` deals with subtasks, and `deadlocks` with the rest.
"""

from __future__ import annotations

from collections.abc import Iterable

from cronoq_server.engine.core.state import State
from cronoq_server.engine.dependencies.planning import PlannedTask
from cronoq_server.engine.model import ErrorReason, Refusal, TaskSpec
from cronoq_server.engine.mutations import StoredTask
from cronoq_server.engine.sequences.nesting import is_member, position_of
from cronoq_server.engine.sequences.options import sequence_of


def submit_cycle(state: State, specs: list[TaskSpec], planned: PlannedTask) -> Refusal | None:
    """Refuses a member that depends on a later one of its batch, or that an earlier one awaits."""
    for edge in planned.edges:
        index = -edge.parent - 1
        if index > planned.index and sequence_of(specs[index]) == sequence_of(planned.spec):
            return _cycle(planned.spec, "this task", f"task {edge.key!r}")
    return _awaited_by_member(state, planned.spec)


def redrive_cycle(state: State, stored: StoredTask, live_parents: Iterable[int]) -> Refusal | None:
    """The same for a task that returns: to the place of its hold, or else to the tail."""
    hold = state.sequences.holds.get(stored.task_id)
    if hold is None:
        return _awaited_by_member(state, stored.spec)
    for parent in live_parents:
        task = state.tasks.live[parent]
        if sequence_of(task.spec) == sequence_of(stored.spec) and (
            not is_member(state, task) or position_of(state, task) > hold.position
        ):
            cycle = _cycle(stored.spec, "this task", f"task {parent}")
            message = f"{cycle.message}; release the sequence, then redrive it"
            return Refusal(cycle.reason, message, (("cause", "holds_sequence"),))
    return None


def _awaited_by_member(state: State, spec: TaskSpec) -> Refusal | None:
    for child in state.graph.awaited.get(spec.key, ()):
        if sequence_of(state.tasks.live[child].spec) == sequence_of(spec):
            return _cycle(spec, f"task {child}", "this task")
    return None


def _cycle(spec: TaskSpec, child: str, parent: str) -> Refusal:
    message = f"dependencies: {child} depends on {parent}, which is behind it in {spec.sequence!r}"
    return Refusal(ErrorReason.CYCLE, message)
