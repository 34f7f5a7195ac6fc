"""Tells the result backend, errbacks and chords of a task's end that only the server has seen."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from celery import exceptions, signals, states
from kombu.exceptions import ContentDisallowed, DecodeError

from cronoq import PayloadError, TaskInfo, TaskStatus
from cronoq.blocking import Client
from cronoq.errors import TaskUnknownError

from ._broker import broker_of
from ._chords import count_if_open, counted_state, send_body_if_due, send_body_if_uncounted
from ._counting import count_members_once
from ._messages import ID_TAG, read_message, read_request
from ._publishing import resending
from ._reminders import is_random
from ._repeats import (
    has_successor,
    is_at_most_once,
    note_last_attempt,
    stored_state,
)
from ._returns import has_return_note
from ._revoking import has_receipt, has_revocation, store_revoked
from ._runner import record_failure
from ._settling import settle, spare_published_chain

# A task is `failed` only by the report of a worker, which has stored the failure.
SERVER_ENDS = (
    TaskStatus.CANCELLED,
    TaskStatus.DEAD_LETTERED,
    TaskStatus.MISSED,
    TaskStatus.SHED,
    TaskStatus.SKIPPED,
)


def record_end(app: Any, client: Client, task_id: int) -> None:
    """Records a task's end, unless a worker or `revoke` has done so."""
    try:
        detail = client.detail(task_id)
    except TaskUnknownError:
        return
    task = detail.task
    outcome = detail.attempts[-1].outcome if detail.attempts else ""
    if task.status not in SERVER_ENDS or outcome == "cancelled_by_worker":
        return
    celery_id, since = task.tags[ID_TAG], task.created_at or task.finished_at
    assert since is not None
    try:
        request = read_request(read_message(detail.spec.payload, app), app)
    except PayloadError, ContentDisallowed, DecodeError:
        is_open = stored_state(app.backend, celery_id, since) is None
        if is_open and not _is_id_taken_over(client, task, since):
            app.backend.mark_as_failure(celery_id, _error_of(task), state=_state_of(task))
        return
    count_members_once(request.task.backend)
    if settle(request, task, task.attempt) or (task.attempt > 0 and has_return_note(request, task)):
        with resending(since):
            send_body_if_due(request)
        return
    if _is_id_taken_over(client, task, since):
        return
    state = stored_state(request.task.backend, celery_id, since)
    if state is None and task.attempt > 0:
        state = counted_state(request)  # With `ignore_result`, only the chord has it.
        spare_published_chain(client, request, task.id)
    is_lost = task.status is TaskStatus.DEAD_LETTERED and state != states.SUCCESS
    if is_lost and is_at_most_once(request.task, broker_of(app).options.at_most_once):
        note_last_attempt(request, task.id, task.attempt)
    if state is None and not _was_announced(app, request, task, outcome):
        _record(request, task)
    elif state is None and task.status is TaskStatus.DEAD_LETTERED:
        # The worker may have failed because the backend did, so the state is stored again.
        request.task.backend.mark_as_failure(
            request.id,
            _error_of(task),
            request=request._context,
            store_result=request.store_errors,
            call_errbacks=False,
        )
    elif state is not None and task.attempt > 0:
        with resending(since):  # It may have been cut off between its result and the count.
            count_if_open(request, state)
    elif request.chord and state != states.SUCCESS:  # Likewise whoever has recorded the end.
        backend = request.task.backend
        backend.on_chord_part_return(request._context, _state_of(task), _error_of(task))
    with resending(since):
        send_body_if_uncounted(request)


def _is_id_taken_over(client: Client, task: TaskInfo, since: datetime) -> bool:
    celery_id = task.tags[ID_TAG]
    # The search is slow, and a purge may have ended a great many tasks that never started.
    may_have_successor = task.attempt > 0 or not is_random(celery_id)
    return may_have_successor and has_successor(client, task.id, celery_id, since)


def _was_announced(app: Any, request: Any, task: TaskInfo, outcome: str) -> bool:
    """Whether errbacks and signals have had an end whose state is ignored or forgotten."""
    if task.status is TaskStatus.DEAD_LETTERED:
        return outcome == "failed"
    # Without `terminate`, `revoke` leaves a running task alone.
    return has_revocation(app, request.id) if task.attempt == 0 else has_receipt(app, task)


def _state_of(task: TaskInfo) -> str:
    return str(states.FAILURE if task.status is TaskStatus.DEAD_LETTERED else states.REVOKED)


def _error_of(task: TaskInfo) -> Exception:
    is_lost = task.status is TaskStatus.DEAD_LETTERED
    kind = exceptions.WorkerLostError if is_lost else exceptions.TaskRevokedError
    error: Exception = kind(f"task {task.id} is {task.status.name.lower()}: {task.message}")
    return error


def _record(request: Any, task: TaskInfo) -> None:
    if task.status is TaskStatus.DEAD_LETTERED:
        record_failure(request, _error_of(task))
        return
    store_revoked(request, _error_of(task))
    signals.task_revoked.send(
        request.task,
        request=request._context,
        terminated=False,
        signum=None,
        expired=task.status is TaskStatus.MISSED,
    )
