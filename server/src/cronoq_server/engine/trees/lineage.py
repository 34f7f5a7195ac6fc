"""Decides what a subtask that is redriven by its id is to the starters above it.

The engine keeps no closed journal entries, so this reads the starters' rows from `Histories`.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

import msgspec

from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.events import Histories
from cronoq_server.engine.filters import is_compensation
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    EntryKind,
    EntryState,
    ErrorReason,
    Refusal,
    Status,
)
from cronoq_server.engine.mutations import JournalEntry, OpenWait, StoredTask
from cronoq_server.engine.sequences.nesting import cycle_with_starter, is_member
from cronoq_server.engine.sequences.options import sequence_of
from cronoq_server.engine.steps.compensation import is_compensating
from cronoq_server.engine.steps.fold import Fold, marker
from cronoq_server.engine.steps.repair import changed_meanwhile, has_compensated, not_redrivable
from cronoq_server.engine.steps.suspension import suspend
from cronoq_server.engine.steps.waits import open_wait
from cronoq_server.engine.trees.branches import owner_digests
from cronoq_server.engine.trees.table import Role


class _Starter(msgspec.Struct, frozen=True):
    """A starter, and what its journal says about the next task on the way down.

    Attributes:
        stored: The starter.
        entry: The entry of that task; None if a restart has dropped it.
        row: The last row of that entry.
        has_compensated: Whether it has submitted a compensation, or is about to.
    """

    stored: StoredTask
    entry: JournalEntry | None
    row: int
    has_compensated: bool


class Lineage(msgspec.Struct, frozen=True):
    """How a subtask returns to its tree.

    Attributes:
        starters: Those above it, nearest first.
        role: Its role; none if the wait of its starter opens again.
        warning: What the operator should know.
    """

    starters: tuple[_Starter, ...]
    role: Role
    warning: str = ""


def plan_lineage(state: State, subtask: StoredTask, histories: Histories) -> Lineage | Refusal:
    """Checks the redrive of a subtask against every starter above it."""
    starters = _read_starters(state, subtask, histories)
    if isinstance(starters, Refusal):
        return starters
    is_undoing = is_compensation(subtask.spec)
    for starter in starters:
        starter_id = starter.stored.task_id
        if starter.has_compensated and not is_undoing:
            verb = "is compensating" if starter_id in state.tasks.live else "has compensated"
            message = f"task {starter_id}, a starter above it, {verb}; redrive that one instead"
            return not_redrivable(starter_id, "compensated", message)
        is_undoing = is_undoing or is_compensation(starter.stored.spec)
    top = starters[-1].stored if starters else subtask
    if gone := top.spec.starter:
        message = f"task {gone}, a starter above it, is gone, so its tree is no longer known"
        return not_redrivable(gone, "starter_gone", message)
    above = [starter.stored.task_id for starter in starters]
    if subtask.spec.sequence and (cycle := cycle_with_starter(state, subtask.spec, above)):
        return Refusal(ErrorReason.CYCLE, cycle)
    if starters and _still_waits(state, starters[0]):
        return Lineage(starters, Role.NONE)
    whose = f"its starter, task {subtask.spec.starter},"
    if subtask.spec.starter not in state.tasks.live:
        # A compensation that still lives cancels what was redriven below it, like any starter.
        ended = takewhile(lambda each: each.stored.task_id not in state.tasks.live, starters)
        line = (subtask, *(each.stored for each in ended))
        role = Role.UNDOING if any(is_compensation(each.spec) for each in line) else Role.REDRIVEN
        return Lineage(starters, role, f"{whose} has ended and will not see the result")
    warning = f"{whose} has received the failure and will not see the result"
    if is_compensation(subtask.spec):
        return Lineage(starters, Role.UNDOING, warning)
    return Lineage(starters, Role.REDRIVEN, f"{warning}; it is cancelled when its starter ends")


def out_of_turn_warning(state: State, subtask: StoredTask, lineage: Lineage) -> str:
    """Names the sequences above a subtask whose turn no starter keeps for it."""
    if lineage.role == Role.NONE:
        return ""
    names: dict[str, None] = {}
    for starter in lineage.starters:
        spec, task = starter.stored.spec, state.tasks.live.get(starter.stored.task_id)
        if not spec.sequence or sequence_of(spec) == sequence_of(subtask.spec):
            continue
        if not (task and is_member(state, task) and state.sequences.of(spec).head is task):
            names[repr(spec.sequence)] = None
    warning = "it may run beside or after later tasks in the sequences of its starters"
    return f"{warning}: {', '.join(names)}" if names else ""


def _read_starters(
    state: State, subtask: StoredTask, histories: Histories
) -> tuple[_Starter, ...] | Refusal:
    """Refuses a subtask if it, or a starter above it, has lost a `first` or was forgotten."""
    starters: list[_Starter] = []
    child, ended = subtask, state.tasks.finished.get(subtask.task_id)
    if ended is not None and subtask.change is not None and ended.finished_at != subtask.change.at:
        return changed_meanwhile(subtask.task_id)
    while starter_id := child.spec.starter:
        if _is_marked_lost(state, child):
            return _lost(child)
        stored = histories.starters.get(starter_id)
        if starter_id in state.tasks.deleted or not (stored or starter_id in state.tasks.live):
            break
        if stored is None or _is_outdated(state, stored):
            return changed_meanwhile(starter_id)
        rows = histories.journals.get(starter_id)
        if rows is None or stored.damage:
            message = f"the stored journal of task {starter_id}, a starter above it, is damaged"
            return not_redrivable(starter_id, "damaged", message)
        starter = _read_starter(state, stored, rows, child)
        if isinstance(starter, Refusal):
            return starter
        starters.append(starter)
        child = stored
    return tuple(starters)


def _read_starter(
    state: State, stored: StoredTask, rows: Sequence[JournalEntry], child: StoredTask
) -> _Starter | Refusal:
    journal = Fold(rows)
    entries = journal.entries.values()
    is_undone = is_compensating(state, stored.task_id) or any(map(has_compensated, entries))
    for key, entry in journal.entries.items():
        if entry.subtask == child.task_id:
            if entry.state == EntryState.LOST:
                return _lost(child)
            return _Starter(stored, entry, journal.rows[key], is_undone)
    # A restart drops entries too, and hides which of them an earlier redrive had forgotten.
    noted = stored.change and stored.change.journal
    lowest, highest = (noted and noted.forgotten) or (0, 0)
    has_restarted = any(e.kind == EntryKind.RESTART and _is_before(child, e) for e in entries)
    if has_restarted and not lowest <= child.task_id <= highest:
        return _Starter(stored, None, 0, is_undone)
    message = f"task {stored.task_id} went back, and has forgotten its subtask {child.task_id}"
    if is_compensation(child.spec):
        message += "; submit that compensation again if it is still needed, then delete the old one"
    return not_redrivable(child.task_id, "forgotten", message)


def _is_before(task: StoredTask, restart: JournalEntry) -> bool:
    """Whether a task is older than a restart. Ids tell that even if the clock was set back."""
    return task.task_id <= restart.last_id if restart.last_id else task.created_at <= restart.at


def _is_marked_lost(state: State, task: StoredTask) -> bool:
    """The mark outlasts the starter's entry, which a restart or a deletion removes."""
    if task.task_id in state.steps.journals:
        return state.steps.journals[task.task_id].lost
    return bool(task.change and task.change.journal and task.change.journal.lost)


def _lost(task: StoredTask) -> Refusal:
    message = f"task {task.task_id} lost a `first` of its starter, task {task.spec.starter}"
    return not_redrivable(task.task_id, "lost", message)


def _is_outdated(state: State, stored: StoredTask) -> bool:
    """Whether a starter has ended, restarted or been redriven since it was read."""
    change, task = stored.change, state.tasks.live.get(stored.task_id)
    if change is None:
        return True
    if task is None:
        ended = state.tasks.finished.get(stored.task_id)
        is_same_run = change.put_back >= state.tasks.redriven.get(stored.task_id, 0)
        is_same_end = is_same_run if ended is None else ended.finished_at == change.at
        return change.status < FIRST_TERMINAL or not is_same_end
    journal = state.steps.journals.get(task.id)
    if journal is None or change.journal is None or change.put_back != task.put_back:
        return True
    was = change.journal
    return (journal.generation, journal.restarting) != (was.generation, was.restarting)


def _still_waits(state: State, starter: _Starter) -> bool:
    """Whether no attempt of a starter has begun since its subtask failed."""
    task, entry = state.tasks.live.get(starter.stored.task_id), starter.entry
    if task is None or entry is None or starter.has_compensated:
        return False
    return entry.kind == EntryKind.SUBTASK and not entry.first and entry.attempt == task.attempt


def return_to_tree(unit: UnitOfWork, subtask: StoredTask, lineage: Lineage) -> None:
    """Puts a subtask that is about to live again under its starters."""
    state = unit.state
    if lineage.role == Role.NONE:
        _wait_again(unit, lineage.starters[0])
        return
    line = [subtask, *(starter.stored for starter in lineage.starters)]
    for stored in reversed(line):
        branch = state.trees.add(stored.task_id, stored.spec.starter, stored.spec.pool)
        branch.owner = owner_digests(stored.spec)
    state.trees.set_role(branch, lineage.role)


def _wait_again(unit: UnitOfWork, starter: _Starter) -> None:
    state, entry = unit.state, starter.entry
    assert entry is not None
    task = state.tasks.live[starter.stored.task_id]
    journal = state.steps.journals[task.id]
    forget = marker(unit.now.wall, task.attempt, journal.generation, (starter.row,))
    unit.append(task, journal, forget)
    wait = OpenWait(entry.name, subtask=entry.subtask)
    open_wait(unit, task, journal, wait, opened_in=entry.opened_in or entry.attempt)
    if task.id in state.trees.deferred:
        state.trees.unfollow(task)
        unit.unblocked.append(task)
    if journal.suspended:
        unit.waits_changed[task.id] = task
        return
    if task.status == Status.READY:
        state.placement.withdraw(task)
    elif task.status == Status.RETRYING:  # it was postponed after it woke
        state.disarm(task)
        journal.not_before, task.retry_at = task.retry_at, None
    journal.woke = False
    suspend(unit, task, journal)
