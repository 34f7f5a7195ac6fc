"""Deletes finished tasks, and the names that they have left elsewhere."""

from __future__ import annotations

from cronoq_server.engine.capacity.changes import end_dormant_resizes
from cronoq_server.engine.changes.tried import take_late
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Done
from cronoq_server.engine.events import Delete, ForgetBuckets, ForgetCustomer, ReplaceKeys, Scope
from cronoq_server.engine.filters import SCHEDULE_TAG
from cronoq_server.engine.insight.queries import is_hidden
from cronoq_server.engine.model import ErrorReason
from cronoq_server.engine.mutations import TaskDeleted
from cronoq_server.engine.schedules.past_tenants import forget_past_tenants
from cronoq_server.engine.sequences.holds import remove_hold
from cronoq_server.engine.tasks.ending import refuse_unknown
from cronoq_server.engine.tasks.retention import forget_task
from cronoq_server.engine.tasks.tombstones import save_tombstone


def replace_keys(unit: UnitOfWork, event: ReplaceKeys) -> None:
    """Only the store changes, since the engine keeps no spec of a finished task."""
    unit.others.append(event.replacement)
    unit.reply(event.call, Done(True))


def forget_buckets(unit: UnitOfWork, event: ForgetBuckets) -> None:
    """A full bucket has no stored level, and no account unless a task needs it."""
    capacity = unit.state.capacity
    unit.state.placement.drop_unused_demands()
    for name in event.names:
        account = capacity.resources.find(name)
        if account is not None and account.is_bucket and account.is_private and not account.refs:
            capacity.resources.set_level(name, account.capacity, 0)
            capacity.bucket_levels.forget(name)
    capacity.bucket_levels.forget_dormant(event.names)
    unit.reply(event.call, Done(True))


def forget_customer(unit: UnitOfWork, event: ForgetCustomer) -> None:
    """Removes the names that no listing shows to the command `erase`, or no call removes."""
    unit.state.placement.drop_unused_demands()
    for pool in unit.state.capacity.pools.values():
        pool.tenants.forget(event.tenants)
    forget_past_tenants(unit, event.tenants)
    end_dormant_resizes(unit, event.values)
    unit.reply(event.call, Done(True))


def delete(unit: UnitOfWork, event: Delete) -> None:
    """Removes one finished task permanently."""
    state = unit.state
    known = state.tasks.resolve(event.target, event.scope)
    if isinstance(known, Task):
        unit.refuse(event.call, ErrorReason.NOT_TERMINAL, f"task {known.id} has not ended")
        return
    stored = event.found.get(event.target) if event.found else None
    if known is not None:
        task_id = known.task_id
    else:
        hidden = event.scope is not None and stored and stored.spec.pool not in event.scope
        if stored is None or hidden or is_hidden(state, event.target):
            refuse_unknown(unit, event.call, event.target)
            return
        task_id = stored.task_id
        if task_id in state.tasks.live or task_id in state.tasks.deleted:
            # The store lookup is stale: events of this or an earlier step came after it.
            refuse_unknown(unit, event.call, event.target)
            return
    if task_id in state.graph.pinned:
        unit.refuse(event.call, ErrorReason.NOT_TERMINAL, _pinned(state, task_id, event.scope))
        return
    save_tombstone(unit, task_id, stored)
    if known is not None:
        forget_task(state, known)
    delete_stored(unit, task_id)
    unit.reply(event.call, Done(True))


def _pinned(state: State, task_id: int, scope: Scope) -> str:
    """Says which live task depends on a finished one, if the caller may see that task."""
    child, count = state.graph.live_child(task_id), state.graph.pinned[task_id]
    if scope is not None and state.tasks.live[child].spec.pool not in scope:
        return f"a task that has not ended depends on task {task_id}"
    spec = state.tasks.live[child].spec
    schedule = dict(spec.tags).get(SCHEDULE_TAG)
    named = f"task {child} ({spec.kind}{f', queued by schedule {schedule!r}' if schedule else ''})"
    if count > 1:
        return f"{named} and others that have not ended depend on task {task_id}"
    return f"{named}, which has not ended, depends on task {task_id}; cancel it or let it end"


def delete_stored(unit: UnitOfWork, task_id: int) -> None:
    """Deletes a task that the engine has forgotten, and releases the sequence that it holds."""
    remove_hold(unit, task_id)
    take_late(unit, task_id)
    branch = unit.state.trees.branches.get(task_id)
    if branch is not None:
        unit.state.trees.mark_deleted(branch)
    unit.state.tasks.note_deleted(task_id)
    unit.others.append(TaskDeleted(task_id))
