"""Decides whether the rest of a chain shares the end of a task that was cut off, or goes on.

It goes on if the next task is published. But the attempt may still publish that, until its worker
hears of the end. So whoever records the end stores a fence for the next task before it looks for
that task, and the next task looks for a fence before it runs. At least one finds the other.

A fence names the attempts that it stops, so it affects neither a redrive nor a later use of the id.
It takes the place of the id's revocation marker, which each link of a chain reads anyway.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from celery import states
from celery.backends.base import DisabledBackend

from cronoq import Attempt, TaskFilter
from cronoq.blocking import Client

from ._marks import MARK_KIND
from ._messages import first_task_ids
from ._outages import while_leased
from ._publishing import SENDER_TAG, first_key
from ._repeats import has_successor

_FENCED = "FENCED"


def marker_id(task_id: str) -> str:
    """Returns the id of the result that holds a Celery id's revocation or fence."""
    return f"revoked-{task_id}"


def settle_chain(client: Client, request: Any, task_id: int, last_attempt: int) -> None:
    """Precedes the record of an end: detaches a published chain, and fences any other."""
    chain, backend = request._context.chain, request.app.backend
    if not last_attempt or not chain or not (next_ids := list(first_task_ids(chain[-1]))):
        return
    last_id = next_ids[-1]  # A group that is only partly published would never end.
    if not isinstance(backend, DisabledBackend) and not _is_published(client, task_id, last_id):
        fence(backend, next_ids, task_id, last_attempt)
    if _is_published(client, task_id, last_id):
        request._context.chain = None


def fence(backend: Any, celery_ids: Iterable[str], task_id: int, last_attempt: int) -> None:
    """Keeps what a task's attempts have published under these ids from starting."""
    for marker in map(marker_id, celery_ids):
        if backend.get_state(marker) != states.REVOKED:
            backend.store_result(marker, f"{task_id}/{last_attempt}", _FENCED)


def is_fenced(marker: Mapping[str, Any], attempt: Attempt) -> bool:
    """Whether a task was published by an attempt whose end had been recorded."""
    if marker["status"] != _FENCED:
        return False
    ended, _, last_attempt = marker["result"].partition("/")
    sender, _, number = attempt.tags.get(SENDER_TAG, "").partition("/")
    return sender == ended and int(number) <= int(last_attempt)


def _is_published(client: Client, task_id: int, next_id: str) -> bool:
    since = while_leased(lambda: client.get(task_id)).created_at
    assert since is not None
    holders = while_leased(lambda: list(client.list(TaskFilter(keys=[first_key(next_id)]))))
    # A revoked id has a mark in its key, and an id that is used again has another key.
    return any(
        task.kind != MARK_KIND and task.created_at and task.created_at >= since for task in holders
    ) or (bool(holders) and has_successor(client, task_id, next_id, since))
