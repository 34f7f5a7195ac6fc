"""What the end of a task, or of its aborted handler, means for its sequence; and recovery."""

from __future__ import annotations

from collections.abc import Iterable

from cronoq_server.engine.core.records import Finished, Superseded, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.totals import Total
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Status
from cronoq_server.engine.mutations import Hold, HoldSaved, RecoveredChunk
from cronoq_server.engine.sequences.holds import remove_hold
from cronoq_server.engine.sequences.options import SequenceId, sequence_of

_FAILURES = (Status.FAILED, Status.DEAD_LETTERED)


def with_superseder(unit: UnitOfWork, ended: Finished) -> Finished:
    """The record of a task that ends now, with the task that superseded it, if that is why."""
    newcomer = unit.state.sequences.superseded.get(ended.task_id)
    if newcomer is None or ended.status != Status.CANCELLED:
        return ended
    unit.superseded[ended.task_id] = newcomer
    unit.state.totals.events[Total.SUPERSEDED] += 1
    return Superseded.of(ended, newcomer)


def member_ended(unit: UnitOfWork, task: Task) -> None:
    """Passes the turn on, unless the task was the head and its failure holds the sequence."""
    state, spec = unit.state, task.spec
    if spec.hold_on_failure:
        is_head = state.sequences.of(spec).head is task
        if is_head and task.status in _FAILURES and state.settings.store_holds:
            hold = Hold(task.id, *sequence_of(spec), unit.now.wall)
            state.sequences.hold(hold)
            unit.others.append(HoldSaved(hold))
        else:
            remove_hold(unit, task.id)
    following = state.sequences.leave(task)
    if following is not None:
        unit.unblocked.append(following)


def count_handler(unit: UnitOfWork, which: SequenceId, change: int) -> None:
    """Counts an aborted handler of a sequence in or out; nothing starts until the last is out."""
    head = unit.state.sequences.count_handler(which, change)
    if head is not None:
        unit.unblocked.append(head)


def restore_sequences(state: State, chunks: Iterable[RecoveredChunk], live: Iterable[Task]) -> None:
    """Lines recovered tasks up as they came: a redriven one by the id that its redrive used up."""
    for hold in sorted((hold for chunk in chunks for hold in chunk.holds), key=_task_id):
        state.sequences.hold(hold)
    for task in sorted((task for task in live if task.spec.sequence), key=_arrival):
        state.sequences.join(task)


def _task_id(hold: Hold) -> int:
    return hold.task_id


def _arrival(task: Task) -> int:
    return task.put_back or task.id
