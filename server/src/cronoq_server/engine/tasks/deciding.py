"""Completes the calls that wait for prefetched tasks; see `workers/undecided.py`."""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from cronoq_server.engine.capacity.changes import resource_view
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Answer, BulkResult
from cronoq_server.engine.events import Bulk, Reschedule, ResizeResource
from cronoq_server.engine.model import FIRST_TERMINAL, BulkAction
from cronoq_server.engine.tasks.cancellation import cancel_abandoned, cancel_task
from cronoq_server.engine.tasks.rescheduling import reschedule_live, reschedule_page
from cronoq_server.engine.workers.prefetch import fill_slots
from cronoq_server.engine.workers.table import UndecidedCall


def decide(unit: UnitOfWork) -> None:
    """Runs before the step's dispatch, so that a task that was given back is not leased again."""
    workers = unit.state.workers
    for session in unit.touched.values():
        if session.connected and session.waiting:
            fill_slots(unit, session)
    for call in list(workers.undecided):
        is_over = call.until <= unit.now.mono
        decided = [
            lease
            for lease, task in call.leases.items()
            if is_over or task.lease != lease or not workers.is_prefetched(task)
        ]
        if decided:
            call.answer = _apply(unit, call, [call.leases.pop(lease) for lease in decided])
        if not call.leases:
            workers.remove_undecided(call)
            _send_aborts(unit, call)
            unit.reply(call.event.call, call.answer)


def _send_aborts(unit: UnitOfWork, call: UndecidedCall) -> None:
    """A session without a stream gets them when it is resumed."""
    for number, aborts in call.aborts.items():
        session = unit.state.workers.sessions.get(number)
        if session is not None and session.connected:
            for lease, reason in aborts:
                if lease in session.stuck:
                    unit.abort(session, lease, reason)


def _apply(unit: UnitOfWork, call: UndecidedCall, tasks: list[Task]) -> Answer:
    """Does a call's work for some of its tasks; returns its answer so far."""
    event, answer = call.event, call.answer
    if isinstance(event, Reschedule):
        return reschedule_live(unit, event, tasks[0])
    if isinstance(event, ResizeResource) and not call.leases:
        return resource_view(unit.state, event.name)
    if not isinstance(event, Bulk):
        return answer
    assert isinstance(answer, BulkResult)
    if event.action == BulkAction.CANCEL:
        end = answer.next_after  # tasks beyond it are left to their own pages
        more = _cancel(unit, event, [task for task in tasks if not end or task.id <= end])
    else:
        more = reschedule_page(unit, event, tasks, 0)
    causes = Counter(dict(answer.refused_by_cause)) + Counter(dict(more.refused_by_cause))
    return replace(
        answer,
        matched=answer.matched + more.matched,
        changed=answer.changed + more.changed,
        refused=answer.refused + more.refused,
        unchanged=answer.unchanged + more.unchanged,
        refused_by_cause=tuple(sorted(causes.items())),
    )


def _cancel(unit: UnitOfWork, event: Bulk, tasks: list[Task]) -> BulkResult:
    """Cancels the tasks that came back, and refuses those that a silent worker may have started."""
    refused = sum(map(unit.state.workers.is_prefetched, tasks))
    # One whose lease was lost is retrying, which the filter may select too.
    statuses = [status for status in event.filter.statuses if status < FIRST_TERMINAL]
    returned = [task for task in tasks if task.status in statuses]
    for task in returned:
        if task.status < FIRST_TERMINAL:
            cancel_task(unit, task, force=event.force)
    cancel_abandoned(unit)
    return BulkResult(
        matched=len(returned) + refused,
        changed=len(returned),
        next_after=0,
        refused=refused,
        refused_by_cause=(("running", refused),) if refused else (),
    )
