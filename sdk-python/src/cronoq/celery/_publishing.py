"""Submits a published message under a key that tells whether its Celery id is new.

The first task with an id takes the key `celery:ID`, and `revoke` takes that key if it is free. A
task that finds the key taken is a retry, reuses an id, or has been revoked. It is submitted as
`celery:ID:NONCE`, and only such tasks cost their worker a look for a revocation.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator
from contextvars import ContextVar
from datetime import datetime

from kombu.exceptions import OperationalError
from msgspec.structs import replace

from cronoq import TaskFilter, TaskInfo
from cronoq.attempt import CURRENT
from cronoq.blocking import Client
from cronoq.errors import (
    CronoqError,
    KeyInUseError,
    PoolUnknownError,
    TaskUnknownError,
    TooLargeError,
)

from ._broker import missing_pools_message
from ._marks import MARK_KIND
from ._messages import Publish, as_expired
from ._outages import while_leased

# Tells an earlier task with the same id from this one, whose first answer may have been lost.
NONCE_TAG = "celery_publish"
_RESENT_TAG = "celery_resent"
_PLAIN_ID_MAX = 64
_IS_RESENDING = ContextVar("cronoq.celery.is_resending", default=False)
_RESENDING_SINCE = ContextVar[datetime | None]("cronoq.celery.resending_since", default=None)


@contextlib.contextmanager
def operational_errors(pool: str = "") -> Iterator[None]:
    """Raises what Celery's callers expect. Kombu does not retry it; the client already has."""
    try:
        yield
    except PoolUnknownError as error:
        raise OperationalError(missing_pools_message([pool])) from error
    except TooLargeError as error:
        raise OperationalError(
            f"cronoq: {error}: raise max_message_bytes in the server's configuration and in "
            "broker_transport_options['cronoq'], or pass references instead of large values; "
            "a chord's body gets all results of its header in one message"
        ) from error
    except CronoqError as error:
        raise OperationalError(f"cronoq: {error}") from error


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


def submit(client: Client, message: Publish) -> None:
    """Submits a task exactly once; inside an attempt, also through an outage."""
    spec, key, nonce = message.spec(), first_key(message.celery_id), message.nonce
    assert spec.tags is not None
    if not message.is_retry:
        resent = {_RESENT_TAG: "1"} if _IS_RESENDING.get() else {}
        first = replace(spec, key=key, tags={**spec.tags, NONCE_TAG: nonce, **resent})
        try:
            handle = while_leased(lambda: client.submit(first))
            if not handle.duplicate:
                return
            holder = while_leased(lambda: client.get(handle.id))
        except KeyInUseError, TaskUnknownError:  # The holder is in a pool of another token.
            pass
        else:
            if holder.tags.get(NONCE_TAG) == nonce or _is_same_publish(client, holder):
                return
            if holder.kind == MARK_KIND:
                # Its chord need not wait for the `eta`. Workers of 0.5 know no marks, but they
                # discard an expired task.
                spec = replace(spec, not_before=None, payload=as_expired(spec.payload))
    while_leased(lambda: client.submit(replace(spec, key=f"{key}:{nonce}")))


def has_arrived(client: Client, message: Publish) -> bool:
    """Whether the server has the task; a listing also finds one whose key has lapsed."""
    key = first_key(message.celery_id)
    wanted = TaskFilter(keys=[key, f"{key}:{message.nonce}"], pools=[message.pool])
    found = while_leased(lambda: list(client.list(wanted)))
    return any(task.key != key or task.tags.get(NONCE_TAG) == message.nonce for task in found)


def receipts(messages: list[Publish]) -> list[Publish]:
    """The last of them without its arguments. A store that loses any of them loses that one."""
    return [replace(last, payload="") for last in messages[-1:]]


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
