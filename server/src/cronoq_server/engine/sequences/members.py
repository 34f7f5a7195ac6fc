"""What the end of a task means for its sequence; and recovery."""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter

from cronoq_server.engine.core.records import Finished, NotTaken, Superseded, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.totals import Total
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Overlap, Status
from cronoq_server.engine.mutations import Hold, HoldSaved, RecoveredChunk, StoredTask
from cronoq_server.engine.sequences.holds import remove_hold
from cronoq_server.engine.sequences.nesting import is_member, key_to_pass
from cronoq_server.engine.sequences.options import sequence_of
from cronoq_server.engine.sequences.table import Claim, Entry
from cronoq_server.engine.tasks.selection import fence_before

_GAPS = (Status.FAILED, Status.DEAD_LETTERED, Status.MISSED)


def with_superseder(unit: UnitOfWork, ended: Finished) -> Finished:
    """The record of a task that ends now, with the task that superseded it, if that is why."""
    newcomer = unit.state.sequences.take_superseder(ended.task_id)
    if not newcomer or ended.status != Status.CANCELLED:
        return ended
    unit.superseded[ended.task_id] = newcomer
    unit.state.totals.events[Total.SUPERSEDED] += 1
    return Superseded.of(ended, newcomer)


def member_ended(unit: UnitOfWork, task: Task, position: int | None) -> None:
    """Takes a task out of its sequence, or leaves a hold in its place.

    `position` is that of its hold; None for a dormant subtask, which had not joined.
    """
    state, spec = unit.state, task.spec
    if spec.hold_on_failure:
        if position is not None and state.settings.store_holds and _leaves_gap(state, task):
            hold = Hold(task.id, *sequence_of(spec), unit.now.wall, position)
            state.sequences.hold(hold)
            unit.others.append(HoldSaved(hold))
        else:
            remove_hold(unit, task.id)
    if position is not None:
        unit.give_turn(state.sequences.leave(task))


def _leaves_gap(state: State, task: Task) -> bool:
    """Whether a task has ended without its work although nobody meant it to."""
    if task.status != Status.SKIPPED:
        return task.status in _GAPS
    if isinstance(state.tasks.finished[task.id], NotTaken) or fence_before(state, task):
        return False
    # A broken chain skips every further occurrence, and each would add a hold.
    schedule = state.schedules.by_name.get(task.schedule)
    return schedule is None or schedule.stored.spec.overlap != Overlap.QUEUE_ON_SUCCESS


def restore_sequences(state: State, chunks: Iterable[RecoveredChunk], live: Iterable[Task]) -> None:
    """Lines up recovered members, holds and the claims of recovered branches."""
    holds = {hold.task_id: hold for chunk in chunks for hold in chunk.holds}
    # Equal positions go by arrival, and of one task's entries its claim comes first.
    entries: list[tuple[int, int, int, Entry]] = []
    for branch in state.trees.branches.values():
        if (position := branch.position) is not None:
            entries.append((position, branch.task_id, 0, Claim(branch.task_id, position)))
    entries += [(hold.position, hold.task_id, 1, hold) for hold in holds.values()]
    for task in live:
        if is_member(state, task):
            hold, journal = holds.get(task.id), state.steps.journals.get(task.id)
            position, arrival = (_arrival(task),) * 2 if hold is None else (hold.position, task.id)
            if journal is not None and journal.position is not None:
                position, arrival = journal.position, journal.joined or arrival
                state.ids.pass_over(arrival)
            entries.append((position, arrival, 2, task))
    for position, _, _, entry in sorted(entries, key=itemgetter(0, 1, 2)):
        state.ids.pass_over(position)
        _restore(state, entry)


def _restore(state: State, entry: Entry) -> None:
    sequences = state.sequences
    if isinstance(entry, Hold):
        sequences.hold(entry)
    elif isinstance(entry, Claim):
        ref = state.trees.branches[entry.task_id].sequence
        assert ref is not None
        sequences.claim(ref, entry.task_id, entry.position)
    else:
        sequences.join(entry)
        if entry.spec.starter and (key := key_to_pass(state, entry)):
            sequences.move_before(entry, key)  # version 0.5 has left it behind its starter


def _arrival(task: Task) -> int:
    return task.put_back or task.id


def loses_place(state: State, stored: StoredTask) -> bool:
    """Whether a task whose options say that its order matters would be redriven to the tail."""
    is_strict = bool(stored.spec.supersede) or stored.spec.hold_on_failure
    return is_strict and stored.task_id not in state.sequences.holds
