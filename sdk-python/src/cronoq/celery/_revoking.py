"""`revoke`: cancels tasks in the server and records their end in the result backend."""

from __future__ import annotations

from typing import Any

from celery import signals, states
from celery.backends.base import DisabledBackend
from kombu.exceptions import ContentDisallowed, DecodeError

from cronoq import BulkAction, TaskFilter, TaskInfo, TaskStatus
from cronoq.blocking import Client

from ._messages import ID_TAG, read_message, read_request

WAITING = (TaskStatus.SCHEDULED, TaskStatus.READY, TaskStatus.RETRYING)


def _marker_id(task_id: str) -> str:
    return f"revoked-{task_id}"


def is_revoked(app: Any, task_id: str) -> bool:
    """Whether `revoke` was called for an id, perhaps before its task was published."""
    if isinstance(app.backend, DisabledBackend):
        return False
    return bool(app.backend.get_state(_marker_id(task_id)) == states.REVOKED)


def revoke(app: Any, client: Client, task_id: str, *, terminate: bool) -> None:
    """Revokes the tasks with a Celery id; running ones only with `terminate`."""
    has_backend = not isinstance(app.backend, DisabledBackend)
    if has_backend:
        # For a retry or a chain's next task, which a worker has yet to publish. The id's own
        # state would not do: a running task overwrites it.
        app.backend.mark_as_revoked(_marker_id(task_id))
    live = TaskFilter(tags={ID_TAG: task_id}, statuses=(*WAITING, TaskStatus.RUNNING))
    tasks = list(client.list(live))
    for task in tasks:
        # The status is checked again by the server, since the task may have started meanwhile.
        wanted = TaskFilter(keys=[task.key], statuses=live.statuses if terminate else WAITING)
        if client.bulk(BulkAction.CANCEL, wanted).changed:
            _record(app, client, task, task_id)
    if not tasks and has_backend and app.backend.get_state(task_id) == states.PENDING:
        app.backend.mark_as_revoked(task_id, "revoked")


def _record(app: Any, client: Client, task: TaskInfo, task_id: str) -> None:
    is_terminated = task.status is TaskStatus.RUNNING
    try:
        request = read_request(read_message(client.detail(task.id).spec.payload, app), app)
    except (ContentDisallowed, DecodeError):  # This process may lack the worker's serializers.
        app.backend.mark_as_revoked(task_id, "revoked")
        return
    record_revoked(request, "terminated" if is_terminated else "revoked")


def record_revoked(request: Any, reason: str) -> None:
    """Stores the state, lets a chord proceed, and sends `task_revoked`."""
    task, context = request.task, request._context
    task.backend.mark_as_revoked(
        request.id, reason, request=context, store_result=request.store_errors
    )
    signals.task_revoked.send(
        task,
        request=context,
        terminated=reason == "terminated",
        signum=None,
        expired=reason == "expired",
    )
