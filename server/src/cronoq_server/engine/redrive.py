"""Redrive and deletion of finished tasks, singly or in bulk.

A redrive gives a fresh budget; attempt numbers keep increasing. Its edges are checked again,
unknown parents count as satisfied, a past start is dropped, skipped children stay skipped. The
task's spec comes from the store: the engine keeps none of ended tasks.
"""

from __future__ import annotations

from cronoq_server.engine.admission import (
    arm_instants,
    arrived,
    derive_instants,
    drop_past,
)
from cronoq_server.engine.effects import Bulked, Done
from cronoq_server.engine.ending import edge_holds, refuse_unknown
from cronoq_server.engine.events import Bulk, Delete, Found, Redrive
from cronoq_server.engine.filters import passes
from cronoq_server.engine.lifecycle import Cause
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    BulkAction,
    EntryState,
    ErrorReason,
    Refusal,
    Status,
    TaskRef,
)
from cronoq_server.engine.mutations import (
    JournalEntry,
    JournalState,
    StatusChanged,
    StoredTask,
    TaskDeleted,
)
from cronoq_server.engine.policies import effective_retry
from cronoq_server.engine.queries import cancel_task, is_hidden, within
from cronoq_server.engine.readiness import settle
from cronoq_server.engine.records import Finished, Task
from cronoq_server.engine.starts import book_again
from cronoq_server.engine.state import State
from cronoq_server.engine.steps.journal import REDRIVE_MARKER, undecodable_receive
from cronoq_server.engine.unit_of_work import UnitOfWork
from cronoq_server.engine.validation import resources_refusal
from cronoq_server.engine.views import scan

REDRIVABLE = tuple(s for s in Status if s >= FIRST_TERMINAL and s != Status.SUCCEEDED)
"""Statuses from which a task can be redriven."""


def redrive(unit: UnitOfWork, event: Redrive) -> None:
    """Redrives one finished task."""
    state = unit.state
    known = state.resolve(event.target, event.scope)
    if isinstance(known, Task):
        unit.refuse(event.call, ErrorReason.NOT_TERMINAL, f"task {known.id} has not ended")
        return
    stored = event.found.get(event.target) if event.found else None
    hidden = event.scope is not None and stored and stored.spec.pool not in event.scope
    if known is not None and stored is None:
        # It ended after the store was asked, or its end is not written yet.
        message = f"task {known.task_id} had not ended when this call came"
        unit.refuse(event.call, ErrorReason.NOT_TERMINAL, message)
        return
    if stored is None or stored.change is None or hidden or stored.task_id in state.deleted:
        refuse_unknown(unit, event.call, event.target)
        return
    if Status.SUCCEEDED in (stored.change.status, known.status if known is not None else 0):
        unit.reply(event.call, Done(False))
        return
    refusal = put_back(unit, stored, event.found)
    unit.reply(event.call, Done(True) if refusal is None else refusal)


def put_back(unit: UnitOfWork, stored: StoredTask, found: Found) -> Refusal | None:
    """Makes an ended task live again, unless its key or an edge forbids it.

    Args:
        unit: The step.
        stored: The task.
        found: What the store holds of its parents.
    """
    state, spec, change = unit.state, stored.spec, stored.change
    assert change is not None
    pool = state.pools.get(spec.pool)
    if pool is None or not pool.configured:
        return Refusal(ErrorReason.POOL_UNKNOWN, f"pool: there is no pool {spec.pool!r} any more")
    ended = state.finished.get(stored.task_id)
    if ended is not None and _is_outdated(change, ended):
        return Refusal(
            ErrorReason.NOT_TERMINAL, f"task {stored.task_id} was put back and ended meanwhile"
        )
    lacking = resources_refusal(state, spec)
    if lacking is not None and lacking.reason == ErrorReason.RESOURCE_UNKNOWN:
        return lacking
    if spec.key and state.keys.get(spec.key, stored.task_id) in state.tasks:
        return Refusal(
            ErrorReason.KEY_IN_USE, f"key: {spec.key!r} is the key of another task that lives"
        )
    checked = _check_edges(state, stored, found)
    if isinstance(checked, Refusal):
        return checked
    live_parents, parents = checked
    retry = effective_retry(spec.retry, pool.retry)
    task = Task(
        id=stored.task_id,
        priority=spec.priority,
        since=unit.now.mono,
        demand=state.demand(spec),
        spec=spec,
        created_at=stored.created_at,
        attempt=change.attempt,
        attempts_max=change.attempt + retry.max_attempts,
        started_at=change.started_at,
        progress=change.progress,
        history=change.history,
        put_back=state.ids.take() if state.ids.left() else state.ids.last,
    )
    derive_instants(task)
    drop_past(task, unit.now.wall)
    arm_instants(state, task)
    book_again(state, task)
    state.finished.pop(task.id, None)
    state.adopt(task)
    unit.closed_journals.pop(task.id, None)
    if change.journal is not None and change.journal.rows:
        _reopen_journal(unit, task, change.journal, change.message)
    for child in change.children:
        state.note_child(task.id, child)
    for parent, condition in live_parents:
        state.children.setdefault(parent, []).append((task, condition))
    task.unmet = len(live_parents)
    if spec.dependencies:
        state.set_parents(task, tuple(parents))
    if task.unmet:
        unit.transition(task, Cause.WAITS_FOR_PARENTS)
    else:
        settle(unit, task)
    unit.changed[task.id] = task
    if spec.key:
        arrived(unit, task)
    return None


def _is_outdated(change: StatusChanged, ended: Finished) -> bool:
    """Whether a task was redriven and has ended again since this change was looked up."""
    if change.journal is not None and change.at != ended.finished_at:
        return True  # its journal has grown, even without an attempt
    return (ended.status, ended.attempt) != (change.status, change.attempt)


def _reopen_journal(unit: UnitOfWork, task: Task, stored: JournalState, failure: str) -> None:
    """Keeps the entries that are done; failures, time-outs and unread signals are discarded."""
    journal = unit.state.restore_journal(task, stored)
    discarded = {digest for _, _, digest in journal.unread}  # these may be sent again
    journal.signal_ids = tuple(each for each in journal.signal_ids if each not in discarded)
    journal.unread = ()
    blamed = undecodable_receive(failure)
    marker = JournalEntry(REDRIVE_MARKER, blamed, EntryState.DONE, unit.now.wall, task.attempt)
    unit.append(task, journal, marker)


def _check_edges(
    state: State, stored: StoredTask, found: Found
) -> tuple[list[tuple[int, int]], dict[int, None]] | Refusal:
    """Looks at a task's edges again: which parents still live, which are known."""
    live: list[tuple[int, int]] = []
    parents: dict[int, None] = {}
    for edge in stored.spec.dependencies:
        target = edge.target
        known = found.get(target) if found else None
        parent = state.keys.get(target) if isinstance(target, str) else target
        if parent is None and known is not None:
            parent = known.task_id
        if parent is None or parent == stored.task_id:
            continue
        if parent in state.tasks:
            live.append((parent, edge.condition))
            parents[parent] = None
            continue
        status = _ended_status(state, parent, known)
        if not status:
            continue
        parents[parent] = None
        if not edge_holds(edge.condition, status):
            return Refusal(
                ErrorReason.DEPENDENCY_IMPOSSIBLE,
                f"dependencies: task {parent} ended {Status(status).name.lower()}, so that "
                "this task could not run",
            )
    return live, parents


def _ended_status(state: State, parent: int, known: StoredTask | None) -> int:
    """The terminal status of a finished parent; 0 = no longer known.

    Args:
        state: What the engine remembers, which takes precedence.
        parent: Its id.
        known: What the store holds under the parent's name.
    """
    ended = state.finished.get(parent)
    if ended is not None:
        return ended.status
    if known is None or known.change is None or known.task_id != parent or parent in state.deleted:
        return 0
    return known.change.status


def delete(unit: UnitOfWork, event: Delete) -> None:
    """Removes one finished task permanently."""
    state = unit.state
    known = state.resolve(event.target, event.scope)
    if isinstance(known, Task):
        unit.refuse(event.call, ErrorReason.NOT_TERMINAL, f"task {known.id} has not ended")
        return
    if known is not None:
        task_id = known.task_id
        if state.pinned.get(task_id):
            message = f"a task that has not ended depends on task {task_id}"
            unit.refuse(event.call, ErrorReason.NOT_TERMINAL, message)
            return
        state.drop_finished(known)
    else:
        stored = event.found.get(event.target) if event.found else None
        hidden = event.scope is not None and stored and stored.spec.pool not in event.scope
        if stored is None or hidden or is_hidden(state, event.target):
            refuse_unknown(unit, event.call, event.target)
            return
        task_id = stored.task_id
        if task_id in state.tasks or task_id in state.deleted:
            # The store lookup is stale: events of this or an earlier step came after it.
            refuse_unknown(unit, event.call, event.target)
            return
    state.forget_deleted(task_id)
    unit.others.append(TaskDeleted(task_id))
    unit.reply(event.call, Done(True))


def bulk(unit: UnitOfWork, event: Bulk) -> None:
    """Cancels, deletes or redrives one page of the tasks that match a filter."""
    if event.action == BulkAction.CANCEL:
        unit.reply(event.call, _cancel_page(unit, event))
    elif event.action == BulkAction.DELETE:
        unit.reply(event.call, _delete_page(unit, event))
    else:
        unit.reply(event.call, _redrive_page(unit, event))


def _cancel_page(unit: UnitOfWork, event: Bulk) -> Bulked:
    wanted = within(event.filter, event.scope)
    found, following = scan(unit.state, wanted, event.after, event.limit, newest_first=False)
    if not event.dry_run:
        for task in found:
            # An earlier one's end may have skipped this one.
            if task.status < FIRST_TERMINAL:
                cancel_task(unit, task)
    return Bulked(len(found), 0 if event.dry_run else len(found), following)


def _delete_page(unit: UnitOfWork, event: Bulk) -> Bulked:
    state, wanted = unit.state, within(event.filter, event.scope)
    matched = changed = 0
    for stored in event.found or ():
        task_id, change = stored.task_id, stored.change
        if change is None or task_id in state.tasks or task_id in state.deleted:
            continue
        ended = state.finished.get(task_id)
        if ended is not None and _is_outdated(change, ended):
            continue  # redriven and ended again since the look-up
        if not passes(stored.spec, change.status, wanted, change.message, change.at):
            continue
        matched += 1
        if event.dry_run or task_id in state.pinned:
            continue
        if ended is not None:
            state.drop_finished(ended)
        state.forget_deleted(task_id)
        unit.others.append(TaskDeleted(task_id))
        changed += 1
    return Bulked(matched, changed, event.found_next)


def _redrive_page(unit: UnitOfWork, event: Bulk) -> Bulked:
    wanted = within(event.filter, event.scope)
    matched = changed = 0
    for stored in event.found or ():
        change = stored.change
        if change is None or change.status not in REDRIVABLE:
            continue
        if stored.task_id in unit.state.tasks or stored.task_id in unit.state.deleted:
            continue
        if not passes(stored.spec, change.status, wanted, change.message, change.at):
            continue
        matched += 1
        if not event.dry_run and put_back(unit, stored, event.parents) is None:
            changed += 1
    return Bulked(matched, changed, event.found_next)


def lookups(state: State, target: TaskRef) -> tuple[list[int], list[str]]:
    """What of the store a redrive or a deletion needs: nothing for a live task."""
    if isinstance(state.resolve(target, None), Task):
        return [], []
    return ([], [target]) if isinstance(target, str) else ([target], [])
