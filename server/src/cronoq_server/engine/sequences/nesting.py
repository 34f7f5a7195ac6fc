"""Keeps subtasks from deadlocking sequences.

A task keeps its turn until its tree is quiet, so a subtask must never wait behind a task that waits
for it:

- In the sequence of a starter that is still at work, it is refused.
- In the sequence of a starter that no longer is, it goes in front of that starter's entry, and so
  runs within its turn. It also passes a dependant that waits for a starter or for its tree.
- If it would close a cycle through several sequences, it fails. Where that depends on the order
  within a starter's sequence, or it would keep its place for compensations, `deadlocks` decides.
"""

from __future__ import annotations

from collections.abc import Iterable

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import TaskSpec
from cronoq_server.engine.sequences.options import sequence_of
from cronoq_server.engine.sequences.table import Entry, Sequence, first_key
from cronoq_server.engine.trees.branches import has_compensations, starters_from
from cronoq_server.engine.trees.table import Branch, Role


def is_member(state: State, task: Task) -> bool:
    """Whether a live task is in a sequence; a dormant subtask joins only for compensations."""
    if not task.spec.sequence:
        return False
    journal = state.steps.journals.get(task.id)
    return journal is None or not journal.dormant or journal.position is not None


def position_of(state: State, entry: Entry) -> int:
    """Orders the entries of a sequence; a subtask that has passed an entry is one below that."""
    if not isinstance(entry, Task):
        return entry.position
    journal, hold = state.steps.journals.get(entry.id), state.sequences.holds.get(entry.id)
    if journal is not None and journal.position is not None:
        return journal.position
    return (entry.put_back or entry.id) if hold is None else hold.position


def key_above(
    state: State, sequence: Sequence, starters: Iterable[int], joined_key: int = 0
) -> int:
    """The key of the first entry that waits for a subtask of these starters; 0 = none does.

    `joined_key` is the subtask's key if it has joined; entries behind that one do not count.
    """
    keys: set[int] = set()
    head = sequence.head
    for starter in starters:
        keys.update(key for key in (starter, -starter) if sequence.entry(key) is not None)
        branch = state.trees.branches.get(starter)
        if branch is not None and head is not None and branch.waiting.get(head.id) is head:
            keys.add(head.id)
    key = first_key(sequence, {*keys, joined_key}) if keys else 0
    return 0 if key == joined_key else key


def is_at_work(state: State, entry: Entry | None) -> bool:
    """Whether an entry needs its turn for itself."""
    if not isinstance(entry, Task) or entry.id in state.trees.deferred or not entry.attempt:
        return False
    journal = state.steps.journals.get(entry.id)
    return journal is None or journal.ending is None


def cycle_with_starter(
    state: State, spec: TaskSpec, starters: Iterable[int], joined_key: int = 0
) -> str:
    """Why a subtask of these starters cannot be in its sequence; empty if it can."""
    sequence = state.sequences.find(*sequence_of(spec))
    key = 0 if sequence is None else key_above(state, sequence, starters, joined_key)
    if sequence is not None and is_at_work(state, sequence.entry(key)):
        return f"sequence: {spec.sequence!r} is that of task {key}, which waits for it"
    return ""


def key_to_pass(state: State, subtask: Task) -> int:
    """The key of the entry within whose turn a member has to run; 0 = none."""
    sequence = state.sequences.of(subtask.spec)
    if sequence.head is subtask:
        return 0
    starters = list(starters_from(state, subtask.spec.starter))
    key = key_above(state, sequence, starters, subtask.id)
    if dependants := _dependants_in(state, sequence, starters):
        key = first_key(sequence, {*dependants, key, subtask.id})
    return 0 if key == subtask.id or is_at_work(state, sequence.entry(key)) else key


def _dependants_in(state: State, sequence: Sequence, starters: list[int]) -> list[int]:
    """The members that cannot start before one of these live tasks has ended."""
    edges = (edge for starter in starters for edge in state.graph.children.get(starter, ()))
    return [child.id for child, _ in edges if sequence.entry(child.id) is child]


def join_sequence(unit: UnitOfWork, task: Task) -> None:
    """Adds a task to its sequence."""
    unit.state.sequences.join(task)
    if task.spec.starter and (key := key_to_pass(unit.state, task)):
        pass_entry(unit, task, key)


def join_late(unit: UnitOfWork, subtask: Task) -> None:
    """Adds a dormant subtask to its sequence: at the tail, or in the place of its hold."""
    state = unit.state
    journal, hold = state.steps.journals[subtask.id], state.sequences.holds.get(subtask.id)
    if hold is None:
        journal.position = journal.joined = state.ids.take() if state.ids.left() else state.ids.last
    else:
        journal.position = hold.position
    unit.changed[subtask.id] = subtask
    join_sequence(unit, subtask)


def let_tree_pass(unit: UnitOfWork, head: Task, branch: Branch) -> None:
    """Puts the subtasks of a tree in front of a head that has begun to wait for that tree."""
    state = unit.state
    sequence = state.sequences.of(head.spec)
    for subtask in list((sequence.subtasks or {}).values()):
        if subtask is not head and branch.task_id in starters_from(state, subtask.spec.starter):
            pass_entry(unit, subtask, head.id)


def pass_entry(unit: UnitOfWork, task: Task, key: int) -> None:
    """Moves a member in front of an earlier entry, and stores its new position."""
    state = unit.state
    passed = state.sequences.of(task.spec).entry(key)
    assert passed is not None
    state.steps.journal(task).position = max(0, position_of(state, passed) - 1)
    unit.changed[task.id] = task
    unit.give_turn(state.sequences.move_before(task, key))


def deadlock(state: State, subtask: Task) -> str:
    """Why a subtask would never get its turn in its sequence; empty if it will.

    A cycle closes when a subtask joins, or when a starter begins to wait for one that had joined
    before (`unit.newly_awaited`): at a cancel, or at the turn of a redrive that keeps it.
    """
    own_sequence = state.sequences.of(subtask.spec)
    if state.steps.is_dormant(subtask.id):  # even as the head, it waits for its starters
        state.sequences.watch.nested[subtask.id] = None
        return ""
    if own_sequence.head is subtask:
        return ""
    starters = list(starters_from(state, subtask.spec.starter))
    if cycle := cycle_with_starter(state, subtask.spec, starters, subtask.id):
        return cycle
    above = _sequences_above(state, subtask, starters)
    if own_sequence in above and len(above) > 1:
        # It has passed its starter, but may be behind others. `waits_for` cannot tell them apart.
        state.sequences.watch.nested[subtask.id] = None
    if not above or own_sequence in above:
        return ""
    if has_compensations(state, subtask.id):
        state.sequences.watch.nested[subtask.id] = None
        return ""
    seen, queue = {own_sequence}, [own_sequence]
    for sequence in queue:
        for other in state.sequences.waits_for.get(sequence, ()):
            if other in above:
                name = subtask.spec.sequence
                return (
                    f"sequence: the head of {name!r} waits for a subtask behind task "
                    f"{above[other]}, which waits for this one"
                )
            if other not in seen:
                seen.add(other)
                queue.append(other)
    state.sequences.note_waiting(subtask, list(above))
    return ""


def _sequences_above(state: State, subtask: Task, starters: list[int]) -> dict[Sequence, int]:
    """The sequences whose turn a starter keeps until this subtask has ended, each with its id."""
    found: dict[Sequence, int] = {}
    for below, starter in zip((subtask.id, *starters), starters, strict=False):
        if _can_go_on_without(state, below):
            break
        branch, task = state.trees.branches.get(starter), state.tasks.live.get(starter)
        if branch is not None and branch.sequence is not None and branch.position is not None:
            found[branch.sequence.sequence] = starter
        elif task is not None and is_member(state, task):
            sequence = state.sequences.of(task.spec)
            if sequence.head is task or starter not in state.trees.deferred:
                found[sequence] = starter
    return found


def _can_go_on_without(state: State, subtask: int) -> bool:
    """Whether nobody waits for a subtask, or a time limit or a signal can end that wait."""
    link = state.steps.subtasks.get(subtask)
    if link is None:
        branch = state.trees.branches.get(subtask)
        return branch is not None and branch.role == Role.REDRIVEN
    journal = state.steps.journals[link[0].id]
    return bool(journal.first) and not all(wait.subtask for wait in journal.waits.values())
