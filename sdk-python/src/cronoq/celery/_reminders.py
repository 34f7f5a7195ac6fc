"""Keeps a revocation for as long as Celery does, whatever the server's retention.

The server forgets no key of a task on which a waiting task depends. A reminder is such a task: it
depends on the holders of a revoked id's keys, and is due after `CELERY_WORKER_REVOKE_EXPIRES`.

Most revocations are of tasks that exist and have random ids. So that they fill no queue, those of
one process share a reminder, which each of them replaces with one that has its holders too.
"""

from __future__ import annotations

import contextlib
import math
import time
import uuid
import weakref
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

import msgspec
from celery.worker import state

from cronoq import (
    Attempt,
    Dep,
    EdgeCond,
    Priority,
    TaskFilter,
    TaskInfo,
    TaskSpec,
    TaskStatus,
    new_key,
)
from cronoq._safe_logger import SafeLogger
from cronoq.blocking import Client
from cronoq.errors import CronoqError

from ._marks import MARK_KIND, Holder, discard
from ._outages import while_leased

logger = SafeLogger("cronoq.celery")

REMINDER_KIND = "celery.revocation"
_DAY_S = 86_400
_SHARED_HOLDERS_MAX = 100  # the default of `limits.max_deps`
_SHARED_FOR_S = 600  # The first of the ids is revoked for that much longer.


class _Revocation(msgspec.Struct, frozen=True):
    task_ids: tuple[str, ...]
    revoked_at: float
    holders: tuple[int, ...]


class _Shared(NamedTuple):
    reminder_id: int
    revocation: _Revocation
    closes_at: float


_SHARED = weakref.WeakKeyDictionary[Client, dict[str, _Shared]]()


def leave_reminders(client: Client, task_id: str, holders: Sequence[Holder]) -> None:
    """Leaves one in each shard that has holders."""
    earlier = [each.earlier for each in holders if each.earlier is not None]
    may_share = is_random(task_id) and any(each.kind != MARK_KIND for each in earlier)
    ids_by_pool = defaultdict[str, list[int]](list)
    for holder in holders:
        ids_by_pool[holder.pool].append(holder.id)
    # The pools of one shard have the same holders, and the first of them gets the reminder.
    shards = {tuple(ids): pool for pool, ids in reversed(ids_by_pool.items())}
    for ids, pool in shards.items():
        revocation = _Revocation((task_id,), time.time(), ids)
        try:
            if may_share:
                _share(client, revocation, pool)
            else:
                _submit(client, revocation, pool, new_key())
        except CronoqError as error:  # such as a full queue; the marks hold without it
            logger.warning("%s is revoked only while its marks are stored: %s", task_id, error)


def _share(client: Client, revocation: _Revocation, pool: str) -> None:
    """A thread takes the pool's reminder out of `_SHARED`, so no other replaces it meanwhile."""
    by_pool = _SHARED.setdefault(client, {})
    if (last := by_pool.pop(pool, None)) and revocation.revoked_at < last.closes_at:
        holders = tuple(dict.fromkeys(last.revocation.holders + revocation.holders))
        task_ids = last.revocation.task_ids + revocation.task_ids
        both = _Revocation(task_ids, revocation.revoked_at, holders)
        # The server may allow fewer dependencies, or an operator has deleted a holder.
        with contextlib.suppress(CronoqError):
            fits = max(len(holders), len(task_ids)) <= _SHARED_HOLDERS_MAX
            if fits and (reminder_id := _submit(client, both, pool, new_key())):
                by_pool[pool] = _Shared(reminder_id, both, last.closes_at)
                discard(client, last.reminder_id)
                return
    if reminder_id := _submit(client, revocation, pool, new_key()):
        by_pool[pool] = _Shared(reminder_id, revocation, revocation.revoked_at + _SHARED_FOR_S)


def renew_reminder(client: Client, attempt: Attempt) -> None:
    """Handles a reminder. As in Celery, the worker's setting counts, and it may be the longer."""
    revocation = msgspec.json.decode(attempt.payload, type=_Revocation)
    key = f"{REMINDER_KIND}:{attempt.task_id}"
    while_leased(lambda: _submit(client, revocation, attempt.pool, key))


def _submit(client: Client, revocation: _Revocation, pool: str, key: str) -> int | None:
    left_s = min(revocation.revoked_at + state.REVOKE_EXPIRES - time.time(), 365 * _DAY_S)
    if left_s <= 0:
        return None
    spec = TaskSpec(
        REMINDER_KIND,
        msgspec.json.encode(revocation),
        "application/json",
        pool=pool,
        key=key,
        priority=Priority.LOW,
        deps=[Dep(each, EdgeCond.ON_COMPLETE) for each in revocation.holders],
        delay=math.ceil(left_s),
        expires_in=left_s + _DAY_S,  # in case no worker serves the pool
        skip_kind_defaults=True,
    )
    return client.submit(spec).id


def is_in_force(client: Client, mark: TaskInfo, published_at: datetime | None) -> bool:
    """Whether a revocation covers a task; the store keeps its mark for longer."""
    assert mark.created_at is not None
    assert published_at is not None
    if (published_at - mark.created_at).total_seconds() < state.REVOKE_EXPIRES:
        return True
    # Revoking the id again leaves only another reminder.
    children = client.detail(mark).children
    waiting = TaskFilter(kinds=[REMINDER_KIND], statuses=[TaskStatus.SCHEDULED])
    return any(reminder.id in children for reminder in client.list(waiting))


def is_random(task_id: str) -> bool:
    """Whether an id looks like those that Celery makes up, each for one task."""
    try:
        return uuid.UUID(task_id).version == 4
    except ValueError:
        return False
