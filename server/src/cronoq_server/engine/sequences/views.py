"""What readers see of sequences."""

from __future__ import annotations

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.model import TaskFilter


def head_before(state: State, task: Task) -> int:
    """The task, live or failed, whose end a member waits for; 0 = none."""
    if not task.spec.sequence:
        return 0
    sequence = state.sequences.of(task.spec)
    if sequence.head is not None:
        return 0 if sequence.head is task else sequence.head.id
    assert sequence.hold is not None
    return sequence.hold.task_id


def waiting_in_sequence(state: State, task: Task) -> tuple[str, ...]:
    """Why it is not a task's turn, in words."""
    if not task.spec.sequence:
        return ()
    sequence, name = state.sequences.of(task.spec), task.spec.sequence
    if head := head_before(state, task):
        return (f"sequence {name}: {'held by' if sequence.is_held else 'behind'} task {head}",)
    return (f"sequence {name}: an aborted handler has not returned",) if sequence.handlers else ()


def member_ids(state: State, wanted: TaskFilter, most: int) -> list[int] | None:
    """The live tasks in the sequences that a filter names; None if there are more than `most`."""
    ids: list[int] = []
    for sequence in state.sequences.matching(wanted):
        if len(ids) + sequence.size > most:
            return None
        if sequence.head is not None:
            ids.append(sequence.head.id)
        ids += sequence.behind or ()
    return ids
