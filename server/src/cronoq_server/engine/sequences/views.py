"""What readers see of sequences."""

from __future__ import annotations

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.model import TaskFilter
from cronoq_server.engine.mutations import Hold
from cronoq_server.engine.sequences.nesting import is_member
from cronoq_server.engine.sequences.table import Claim, Entry
from cronoq_server.engine.trees.views import cancelled_work


def _entry_before(state: State, task: Task) -> Entry | None:
    """The hold or else the first entry of a member's sequence, unless that is the member."""
    if not is_member(state, task):
        return None
    sequence = state.sequences.of(task.spec)
    first = sequence.hold or sequence.entry(next(sequence.order()))
    return None if first is task else first


def head_before(state: State, task: Task) -> int:
    """The other task, live or ended, that a member's sequence waits for; 0 = none."""
    entry = _entry_before(state, task) if task.spec.sequence else None
    if entry is None:
        return 0
    head = entry.id if isinstance(entry, Task) else entry.task_id
    return 0 if head == task.id else head


def waiting_in_sequence(state: State, task: Task) -> tuple[str, ...]:
    """Why it is not a task's turn in its sequence, in words."""
    entry, name = _entry_before(state, task), task.spec.sequence
    if isinstance(entry, Task):
        return (f"sequence {name}: behind task {entry.id}",)
    if isinstance(entry, Hold):
        return (f"sequence {name}: held by task {entry.task_id}",)
    if isinstance(entry, Claim):
        return (f"sequence {name}: {cancelled_work(state.trees.branches[entry.task_id])}",)
    if is_member(state, task) and state.sequences.of(task.spec).handlers:
        return (f"sequence {name}: an aborted handler has not returned",)
    return ()


def deadlock_note(state: State, task: Task) -> tuple[str, ...]:
    """The expiry that ends a task's cycle of waits, as of the last search."""
    expiring = state.sequences.watch.until_expiry.get(task.id, 0)
    if expiring not in state.tasks.live:
        return ()
    return (f"(deadlock until task {expiring} expires or is cancelled)",)


def member_ids(state: State, wanted: TaskFilter, most: int) -> list[int] | None:
    """The live tasks in the sequences that a filter names; None if there are more than `most`."""
    ids: dict[int, None] = {}
    if len(state.trees.deferred) > most:
        return None
    for sequence in state.sequences.matching(wanted):
        if len(ids) + sequence.size > most:
            return None
        ids |= dict.fromkeys(key for key in sequence.order() if key in state.tasks.live)
    return [*(ids | dict.fromkeys(state.trees.deferred))]  # dormant subtasks have not joined yet
