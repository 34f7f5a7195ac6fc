"""Changes the start or the priority of waiting tasks.

A new start replaces only a wait for time that the submitter or a retry has set. All else that a
task waits for stays, and a request that cannot be met as a whole changes nothing.

| the task | its start is | and is stored as |
| --- | --- | --- |
| has had no attempt | `due_at`; a fixed start becomes a plain one | an override, see `overrides` |
| is between attempts | the end of its backoff | `retry_at`, and an override for a redrive |
| is suspended | not changed | |
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import BulkResult, Done, FromStore, Wanted
from cronoq_server.engine.events import Bulk, Reschedule
from cronoq_server.engine.insight.queries import is_hidden
from cronoq_server.engine.insight.views import waiting_for
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    ErrorReason,
    Instant,
    Outcome,
    Refusal,
    Rescheduling,
    Status,
)
from cronoq_server.engine.schedules.redriven import occurrence_before
from cronoq_server.engine.sequences.views import waiting_in_sequence
from cronoq_server.engine.tasks.ending import refuse_unknown
from cronoq_server.engine.tasks.overrides import forget_start
from cronoq_server.engine.tasks.readiness import became_ready, enqueue_ready, postpone
from cronoq_server.engine.workers.aborted import move_retry
from cronoq_server.engine.workers.undecided import answer_after

_WORKER_EXPIRY_TAG = "cronoq.worker_expiry"
"""Tag with the instant after which a worker discards the task, as Celery's does."""

_UNSUPPORTED = Refusal(
    ErrorReason.UNSUPPORTED, "rescheduling needs a store that keeps the state of journals"
)


def reschedule(unit: UnitOfWork, event: Reschedule) -> None:
    """Reschedules one task, or says why not."""
    state = unit.state
    task = state.tasks.resolve(event.target, event.scope)
    if task is None and is_hidden(state, event.target):
        refuse_unknown(unit, event.call, event.target)
    elif not isinstance(task, Task):
        # As for a signal, the store tells an ended task from an unknown one.
        target = event.target if task is None else task.task_id
        unit.reply(event.call, FromStore(target, Wanted.SIGNAL, event.scope))
    elif refusal := store_refusal(state):
        unit.reply(event.call, refusal)
    elif must_come_back(unit, event, task):
        answer_after(unit, event, Done(False), (task,))
    else:
        unit.reply(event.call, reschedule_live(unit, event, task))


def store_refusal(state: State) -> Refusal | None:
    """Why no task can be rescheduled, if that is so."""
    return None if state.settings.store_journals else _UNSUPPORTED


def must_come_back(unit: UnitOfWork, event: Bulk | Reschedule, task: Task) -> bool:
    """Whether a call would change a task that waits in a worker."""
    assert event.change is not None
    return (
        not event.dry_run
        and unit.state.workers.is_prefetched(task)
        and _apply(unit, task, event.change, dry_run=True)
    )


def reschedule_live(unit: UnitOfWork, event: Reschedule, task: Task) -> Done | Refusal:
    """Reschedules a task that was live when the call came."""
    if obstacle := _obstacle(unit, task, event.change, dry_run=event.dry_run):
        cause, words = obstacle
        message = f"task {task.id} {words}"
        return Refusal(ErrorReason.NOT_RESCHEDULABLE, message, (("cause", cause),))
    enqueue_ready(unit)
    return Done(_apply(unit, task, event.change, dry_run=event.dry_run))


def reschedule_page(
    unit: UnitOfWork, event: Bulk, tasks: Sequence[Task], following: int
) -> BulkResult:
    """Reschedules those tasks of a page that can be, and counts the others."""
    assert event.change is not None
    enqueue_ready(unit)
    causes: Counter[str] = Counter()
    changed = 0
    for task in tasks:
        if obstacle := _obstacle(unit, task, event.change, dry_run=event.dry_run):
            causes[obstacle[0]] += 1
        else:
            changed += _apply(unit, task, event.change, dry_run=event.dry_run)
    return BulkResult(
        len(tasks),
        0 if event.dry_run else changed,
        following,
        refused=causes.total(),
        unchanged=len(tasks) - changed - causes.total(),
        refused_by_cause=tuple(sorted(causes.items())),
    )


def _start(change: Rescheduling, wall: Instant) -> Instant | None:
    """The new start, which is not in the past; None = the start stays."""
    if change.delay is not None:
        return wall + change.delay
    return None if change.not_before is None else max(wall, change.not_before)


def _obstacle(
    unit: UnitOfWork, task: Task, change: Rescheduling, *, dry_run: bool
) -> tuple[str, str] | None:
    """The cause for which a live task cannot take a change, and the same in words."""
    state, wall = unit.state, unit.now.wall
    if state.workers.is_prefetched(task):
        if not dry_run and _apply(unit, task, change, dry_run=True):
            return "running", "may be running: its worker has not given it back"
    elif task.status == Status.RUNNING:
        return "running", "is running"
    elif task.status >= FIRST_TERMINAL:
        return "running", "has ended while the call waited for its worker"
    start = _start(change, wall)
    if start is None:
        return None
    journal = state.steps.journals.get(task.id)
    if journal is not None and journal.ending is not None:
        return "compensating", "is compensating"
    if journal is not None and journal.suspended:
        return "suspended", _waits_for(state, task)
    if task.id in state.memory.held.tasks:
        return "memory", "waits until the server has memory for its subtasks"
    if task.status == Status.BLOCKED:
        has_delay = task.due_at is not None and task.due_at > wall
        if task.attempt or (start == wall and not has_delay):
            return _blocked_by(state, task), _waits_for(state, task)
    if (expiry := _expiry(task)) is not None and start >= max(expiry, wall + 1):
        return "expiry", "would expire before that start"
    return None


def _expiry(task: Task) -> Instant | None:
    """When the next attempt must have started, for the server or else for its worker."""
    if not task.attempt and task.expires_at is not None:
        return task.expires_at
    value = dict(task.spec.tags).get(_WORKER_EXPIRY_TAG, "")
    if not value.isdecimal():
        return None
    # A history that was left to the store may hide this, which errs towards a refusal.
    has_snoozed = any(past.outcome == Outcome.SNOOZED for past in task.history)
    return None if has_snoozed or task.put_back else int(value)


def _blocked_by(state: State, task: Task) -> str:
    while state.steps.is_dormant(task.id) and task.spec.starter in state.tasks.live:
        task = state.tasks.live[task.spec.starter]
    if task.unmet or occurrence_before(state, task):
        return "dependency"
    return "sequence" if waiting_in_sequence(state, task) else "cancelled_work"


def _waits_for(state: State, task: Task) -> str:
    lacks = ", ".join(waiting_for(state, task)) or "for another task"
    return f"is waiting ({lacks}); only its priority can be changed"


def _apply(unit: UnitOfWork, task: Task, change: Rescheduling, *, dry_run: bool) -> bool:
    """Makes a change that has no obstacle; returns whether there is anything to change."""
    start = _start(change, unit.now.wall)
    if unit.state.workers.shown_status(task) == Status.READY and start == unit.now.wall:
        # It keeps its place, and only a fixed start has anything to lose.
        start = None if task.attempt or task.miss_at is None else min(start, task.due_at or start)
    elif start is not None and start > unit.now.wall and _has_start(unit.state, task, start):
        start = None
    is_other_class = change.priority not in (0, task.priority)
    if dry_run or (start is None and not is_other_class):
        return start is not None or is_other_class
    if is_other_class:
        _set_priority(unit, task, change.priority)
    if start is not None and task.attempt:
        _move_next_attempt(unit, task, start)
    elif start is not None:
        _move_first_attempt(unit, task, start)
    unit.changed[task.id] = task
    return True


def _has_start(state: State, task: Task, start: Instant) -> bool:
    """Whether the task already waits for this instant, and not as a fixed start."""
    journal = state.steps.journals.get(task.id)
    moved_to = None if journal is None else journal.not_before
    if task.attempt:
        return task.status == Status.RETRYING and moved_to == start
    is_waiting = task.status in (Status.SCHEDULED, Status.BLOCKED)
    return is_waiting and task.due_at == start and start in (moved_to, task.spec.not_before)


def _set_priority(unit: UnitOfWork, task: Task, priority: int) -> None:
    """A ready task keeps the time that it has waited, and a fixed start its slot."""
    state, is_ready = unit.state, task.status == Status.READY
    state.placement.dequeue(task)
    state.set_priority(task, priority)
    state.steps.journal(task).priority = priority
    if is_ready:
        unit.requeue(task)


def _leave_queue(state: State, task: Task) -> None:
    """Gives up the place in the queue and all that was reserved for the old start."""
    if task.status == Status.READY or task.id in state.starts.held:
        state.placement.withdraw(task)
    state.starts.unhold(task)
    state.unbook(task)
    state.memory.held.remove(task.id)


def _move_first_attempt(unit: UnitOfWork, task: Task, start: Instant) -> None:
    state, status = unit.state, task.status
    _leave_queue(state, task)
    if stale := (status == Status.SCHEDULED) + (task.miss_at is not None):
        state.timers.wall.disarmed(stale)
    task.due_at = state.steps.journal(task).not_before = start
    task.miss_at = None
    if status == Status.BLOCKED:
        return
    if status == Status.READY and start <= unit.now.wall:
        unit.requeue(task)
        return
    if start == unit.now.wall:
        became_ready(unit, task, unit.now.mono)
        return
    state.timers.wall.arm(start, TimerKind.DUE, task)
    if status == Status.READY:
        unit.transition(task, Cause.WAITS_FOR_TIME)


def _move_next_attempt(unit: UnitOfWork, task: Task, start: Instant) -> None:
    at = unit.now.mono + start - unit.now.wall
    if start > unit.now.wall:
        unit.state.steps.journal(task).not_before = start
    else:
        forget_start(unit.state, task)
    if task.status == Status.RETRYING:
        move_retry(unit, task, at)
        return
    _leave_queue(unit.state, task)
    if task.same_attempt:  # a stored retry cannot say that it keeps its number
        task.own_offers().same_attempt = False
        task.attempts_max += 1
    postpone(unit, task, start)
