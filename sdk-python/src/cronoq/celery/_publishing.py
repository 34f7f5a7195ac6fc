"""Submits a published message under a key that tells whether its Celery id is new.

The first task with an id takes the key `celery:ID`, and `revoke` takes that key if it is free. A
task that finds the key taken is a retry, reuses an id, or has been revoked. It is submitted as
`celery:ID:NONCE`, and only such tasks cost their worker a look for a revocation.
"""

from __future__ import annotations

import contextlib
import hashlib
import secrets
from collections.abc import Iterator
from contextvars import ContextVar
from datetime import datetime

from msgspec.structs import replace

from cronoq import TaskInfo, TaskSpec
from cronoq.attempt import CURRENT
from cronoq.blocking import Client
from cronoq.errors import KeyInUseError, TaskUnknownError
from cronoq.steps._lease import Stop
from cronoq.worker import Interrupted

from ._marks import MARK_KIND
from ._messages import ID_TAG, as_expired
from ._outages import while_leased

# Tells an earlier task with the same id from this one, whose first answer may have been lost.
_NONCE_TAG = "celery_publish"
_RESENT_TAG = "celery_resent"
SENDER_TAG = "celery_sender"
"""The task and the attempt that have published a task, as `ID/NUMBER`."""
_PLAIN_ID_MAX = 64
_IS_RESENDING = ContextVar("cronoq.celery.is_resending", default=False)
_RESENDING_SINCE = ContextVar[datetime | None]("cronoq.celery.resending_since", default=None)
NEXT_LINK = ContextVar[set[str] | None]("cronoq.celery.next_link", default=None)
"""The ids that follow the running task. Celery 5.5 takes them off the request too early."""


@contextlib.contextmanager
def resending(since: datetime | None = None) -> Iterator[None]:
    """Has a block publish only what neither a lost attempt nor another chord member publishes.

    Outside an attempt, `since` gives the time at which the lost task was created.
    """
    token = _IS_RESENDING.set(True)
    since_token = _RESENDING_SINCE.set(since or _RESENDING_SINCE.get())
    try:
        yield
    finally:
        _RESENDING_SINCE.reset(since_token)
        _IS_RESENDING.reset(token)


def first_key(task_id: str) -> str:
    """Returns the key of the first task with a Celery id."""
    if len(task_id) > _PLAIN_ID_MAX or not task_id.isascii() or ":" in task_id:
        task_id = hashlib.sha256(task_id.encode(errors="surrogatepass")).hexdigest()
    return f"celery:{task_id}"


def is_known_id(key: str, task_id: str) -> bool:
    """Whether a task's key says that its Celery id was in use when it was published."""
    return key.startswith(f"{first_key(task_id)}:")


def publish(client: Client, spec: TaskSpec, *, is_retry: bool) -> None:
    """Submits a task exactly once; inside an attempt, also through an outage."""
    spec = _with_sender(spec)
    assert spec.tags is not None
    key, nonce = first_key(spec.tags[ID_TAG]), secrets.token_hex(8)
    if not is_retry:
        resent = {_RESENT_TAG: "1"} if _IS_RESENDING.get() else {}
        first = replace(spec, key=key, tags={**spec.tags, _NONCE_TAG: nonce, **resent})
        try:
            handle = while_leased(lambda: client.submit(first))
            if not handle.duplicate:
                return
            holder = while_leased(lambda: client.get(handle.id))
        except (KeyInUseError, TaskUnknownError):  # The holder is in a pool of another token.
            pass
        else:
            if holder.tags.get(_NONCE_TAG) == nonce or _is_same_publish(client, holder):
                return
            if holder.kind == MARK_KIND:
                # Its chord need not wait for the `eta`. Workers of 0.5 know no marks, but they
                # discard an expired task.
                spec = replace(spec, not_before=None, payload=as_expired(spec.payload))
    while_leased(lambda: client.submit(replace(spec, key=f"{key}:{nonce}")))


def _with_sender(spec: TaskSpec) -> TaskSpec:
    """Tags what an attempt publishes; raises `Interrupted` for the next link of an ended one."""
    assert spec.tags is not None
    link, attempt = NEXT_LINK.get(), CURRENT.get()
    if attempt is None:
        return spec
    # A function on a thread outlasts its cancellation.
    if (
        link
        and spec.tags[ID_TAG] in link
        and attempt.is_cancelled
        and attempt._run.stop is Stop.ABORTED
    ):
        raise Interrupted(attempt.cancel_reason)
    return replace(spec, tags={**spec.tags, SENDER_TAG: f"{attempt.task_id}/{attempt.number}"})


def _is_same_publish(client: Client, holder: TaskInfo) -> bool:
    """Whether one of two tasks with an id was resent; an older one only shares the id."""
    attempt = CURRENT.get()
    is_resent = _IS_RESENDING.get() or _RESENT_TAG in holder.tags
    if holder.kind == MARK_KIND or not is_resent:
        return False
    since = _RESENDING_SINCE.get()
    if attempt is not None:
        since = while_leased(lambda: client.get(attempt.task_id)).created_at
    return since is not None and holder.created_at is not None and holder.created_at >= since
