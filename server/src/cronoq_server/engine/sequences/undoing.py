"""Which turns a redriven task needs before it compensates.

A task that has run keeps its turn, and so do its starters. But after a forced cancel, a redrive
brings compensations back without those turns, and the tree may be cancelled again. It then takes
them from the root downwards, as a tree at work does; any other order would deadlock with those.
"""

from __future__ import annotations

from typing import NamedTuple

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.mutations import Hold
from cronoq_server.engine.sequences.nesting import (
    is_member,
    join_late,
    key_to_pass,
    pass_entry,
    position_of,
)
from cronoq_server.engine.sequences.table import Entry, Sequence
from cronoq_server.engine.trees.branches import has_compensations, starters_from
from cronoq_server.engine.trees.table import Role


class Turn(NamedTuple):
    """A turn that has not come.

    Attributes:
        sequence: Its sequence.
        key: The entry of the task or of its starter.
        ahead: The first entry in front of that which is no part of its tree.
    """

    sequence: Sequence
    key: int
    ahead: int


def awaited_turn(state: State, task: Task) -> Turn | None:
    """The turn that the next compensation of a task waits for."""
    missing = _first_missing(state, task)
    return missing if isinstance(missing, Turn) else None


def take_turns(unit: UnitOfWork, task: Task) -> Turn | None:
    """The same, after the dormant tasks whose starters have their turns have joined."""
    while isinstance(missing := _first_missing(unit.state, task), Task):
        join_late(unit, missing)
        unit.newly_awaited.append(missing.id)
    return missing


def _first_missing(state: State, task: Task) -> Turn | Task | None:
    """The outermost turn that a task lacks, or the dormant task that has to join for it."""
    if not task.put_back or not state.steps.journals[task.id].compensations:
        return None
    missing: Turn | Task | None = None
    keeps_claims = False  # a claim lasts only as long as the cancelled work below it
    for owner_id in starters_from(state, task.id):
        branch, owner = state.trees.branches.get(owner_id), state.tasks.live.get(owner_id)
        if keeps_claims and branch and branch.sequence and branch.position is not None:
            missing = _turn_of(state, branch.sequence.sequence, -owner_id) or missing
        elif owner is not None and is_member(state, owner):
            missing = _turn_of(state, state.sequences.of(owner.spec), owner_id) or missing
        elif owner is not None and owner.spec.sequence:
            missing = owner
        keeps_claims = keeps_claims or (branch is not None and branch.role == Role.UNDOING)
    return missing


def _turn_of(state: State, sequence: Sequence, key: int) -> Turn | None:
    for ahead in sequence.order():
        if ahead == key:
            break
        is_own = abs(key) in starters_from(state, abs(ahead))
        if not (is_own or _is_hold_within(state, sequence.entry(ahead), sequence.entry(key))):
            return Turn(sequence, key, ahead)
    return None


def _is_hold_within(state: State, hold: Entry | None, entry: Entry | None) -> bool:
    """Whether a subtask has passed an entry and failed; its starters are no longer known.

    Only by passing does a task get a position below its id.
    """
    if not isinstance(hold, Hold) or entry is None:
        return False
    return position_of(state, entry) - 1 == hold.position < hold.task_id


def owes_turn(state: State, task: Task) -> bool:
    """Whether a dormant task has yet to join its sequence for compensations below it."""
    is_outside = bool(task.spec.sequence) and not is_member(state, task)
    return is_outside and has_compensations(state, task.id)


def pass_head(unit: UnitOfWork, turn: Turn) -> None:
    """Gives a turn at once, in front of a head that has not begun."""
    state, (sequence, key, ahead) = unit.state, turn
    if key > 0:
        pass_entry(unit, state.tasks.live[key], ahead)
    else:
        branch = state.trees.branches[-key]
        assert branch.sequence is not None
        branch.position = max(0, position_of(state, state.tasks.live[ahead]) - 1)
        state.trees.touch(branch)
        state.sequences.unclaim(branch.sequence, -key)
        state.sequences.claim(branch.sequence, -key, branch.position, before=ahead)
    for subtask in list((sequence.subtasks or {}).values()):
        if key_to_pass(state, subtask) == key:
            pass_entry(unit, subtask, key)
