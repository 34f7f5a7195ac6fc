"""At-most-once delivery: decides what becomes of a task whose earlier attempt was cut off.

The server delivers such a task again like any other. The worker then records the loss instead of
calling the function, so the result backend, errbacks and chords learn even of a lost machine.
"""

from __future__ import annotations

import sys
import uuid
from datetime import UTC, datetime
from typing import Any

from celery import states
from celery.backends.base import DisabledBackend

from cronoq import Attempt, TaskFilter, TaskStatus
from cronoq.blocking import Client
from cronoq.errors import PermissionDeniedError, TaskUnknownError
from cronoq.views import AttemptRecord

from ._messages import ID_TAG, REVOKED_EXPIRES
from ._notes import is_django_database
from ._outages import while_leased

# These end a task, so only an operator's redrive can follow them.
_FINAL_OUTCOMES = ("failed_permanently", "cancelled_by_worker", "cancelled_by_client")
_NEVER_BEGUN = "refused_too_often"
_NOT_STOPPED = ("failed_permanently", "cancelled_by_worker", "snoozed", _NEVER_BEGUN)
_SQLALCHEMY = "celery.backends.database"  # Importing it needs an optional package.
_LIVE = tuple(status for status in TaskStatus if not status.is_terminal)


def is_at_most_once(task: Any, option: bool | None) -> bool:
    """A task's attribute `at_most_once` goes before the transport option of that name."""
    own = getattr(task, "at_most_once", None)
    return bool(option and not task.acks_late) if own is None else bool(own)


def _last_attempt_id(request: Any, task_id: int, number: int) -> str:
    return f"last-attempt-{uuid.uuid5(uuid.NAMESPACE_OID, f'{request.id}/{task_id}/{number}')}"


def note_last_attempt(request: Any, task_id: int, number: int) -> None:
    """Notes that an attempt has left a task dead-lettered, which a server of 0.5 does not."""
    note_id = _last_attempt_id(request, task_id, number)
    request.app.backend.store_result(note_id, None, states.SUCCESS)


def _was_last(request: Any, task_id: int, number: int) -> bool:
    if request is None or isinstance(backend := request.app.backend, DisabledBackend):
        return False
    return bool(backend.get_state(_last_attempt_id(request, task_id, number)) == states.SUCCESS)


def cut_off_attempt(
    client: Client,
    attempt: Attempt,
    *,
    or_snoozed: bool = False,
    or_last: bool = False,
    request: Any = None,
) -> AttemptRecord | None:
    """Returns the first attempt that may have begun since the task was published or redriven.

    An attempt that snoozed has asked for the next one, and counts only with `or_snoozed`. Those
    that left the task dead-lettered or preceded a redrive count only with `or_last`, and not if
    `note_last_attempt` has noted them for `request`.
    """
    if attempt.number == 1:
        return None
    first = None
    for record in while_leased(lambda: client.detail(attempt.task_id)).attempts:
        if (
            record.outcome in _FINAL_OUTCOMES
            or (record.outcome == "snoozed" and not or_snoozed)
            or (record.was_last and not or_last)
            or _was_last(request, attempt.task_id, record.number)
        ):
            first = None
        elif first is None and record.outcome != _NEVER_BEGUN:
            first = record
    return first


def first_stopped_attempt(client: Client, attempt: Attempt) -> AttemptRecord | None:
    """Returns the first attempt that `is_stopped`, even before a redrive."""
    if attempt.number == 1:
        return None
    records = while_leased(lambda: client.detail(attempt.task_id)).attempts
    return next(filter(is_stopped, records), None)


def is_stopped(record: AttemptRecord) -> bool:
    """Whether an attempt began, and did not end itself."""
    return record.outcome not in _NOT_STOPPED


def check_expiry(client: Client, attempt: Attempt, request: Any) -> bool:
    """Returns whether a task has expired. One that has snoozed or was redriven does not.

    After a redrive, this also removes `expires` from the request, from which a retry would copy it.
    """
    fields = request.request_dict
    expires = request.expires if fields.get("expires") != REVOKED_EXPIRES else None
    # A first attempt that is in time needs no lookup.
    if expires and (attempt.number > 1 or datetime.now(expires.tzinfo) > expires):
        try:
            detail = while_leased(lambda: client.detail(attempt.task_id))
        except TaskUnknownError, PermissionDeniedError:  # The credential does not reach the task.
            if attempt.number > 1:
                raise
            return bool(request.maybe_expire())
        records = detail.attempts
        has_ended = any(record.was_last or record.outcome in _FINAL_OUTCOMES for record in records)
        if detail.redriven or has_ended:  # An older server shows only the latter.
            fields["expires"] = None
            return False
        if any(record.outcome == "snoozed" for record in records):
            return False
    return bool(request.maybe_expire())


def state_reached(client: Client, attempt: Attempt, request: Any, since: datetime) -> str | None:
    """Returns the state in which the function has ended, if only the worker's report was lost."""
    # The successor first: by the time that it is no longer live, it has stored a state.
    if has_successor(client, attempt.task_id, request.id, since):
        return str(states.RETRY)
    return stored_state(request.task.backend, request.id, since)


def has_successor(client: Client, task_id: int, celery_id: str, since: datetime) -> bool:
    """Whether a live task, such as a retry, has taken over a task's Celery id."""
    same_id = TaskFilter(tags={ID_TAG: celery_id}, statuses=_LIVE)
    return any(
        task.id != task_id and task.created_at and task.created_at >= since
        for task in while_leased(lambda: list(client.list(same_id)))
    )


def stored_state(backend: Any, celery_id: str, since: datetime) -> str | None:
    """Returns the final state that a backend has stored since an instant."""
    if isinstance(backend, DisabledBackend):
        return None
    meta = backend.get_task_meta(celery_id, cache=False)
    if meta["status"] not in states.READY_STATES:
        return None
    # An id may be used again, so the state may be that of an earlier task.
    if isinstance(done := meta.get("date_done"), str):
        done = datetime.fromisoformat(done)
    if done is not None and done.tzinfo is None:
        done = _with_zone(backend, done)
    is_earlier = done is not None and done < since
    return None if is_earlier else str(meta["status"])


def _with_zone(backend: Any, done: datetime) -> datetime:
    """Restores the zone that a database has dropped from a result's time."""
    done = done.replace(fold=1)  # The later of a repeated hour spares a result.
    if is_django_database(backend):  # Without USE_TZ, Django stores local time.
        return done.astimezone()
    module = sys.modules.get(_SQLALCHEMY)
    if module is None or not isinstance(backend, module.DatabaseBackend):
        return done.replace(tzinfo=UTC)
    with backend.ResultSession() as session:
        if session.get_bind().dialect.name != "postgresql":
            return done.replace(tzinfo=backend.app.timezone)
        # PostgreSQL has converted it to the session's zone.
        query = f"SELECT timestamptz '{done.isoformat()}'"
        instant: datetime = session.connection().exec_driver_sql(query).scalar_one()
        return instant
