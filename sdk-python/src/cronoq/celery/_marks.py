"""Marks: short-lived facts that any process with a client's token can leave in the server.

A mark is a task that is superseded at once, so that no redrive brings it back. Its key finds it,
without a search, and is reserved for as long as the store keeps it.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from cronoq import Priority, TaskFilter, TaskInfo, TaskSpec, new_key
from cronoq.attempt import CURRENT
from cronoq.blocking import Client
from cronoq.errors import (
    CronoqError,
    DeadlineError,
    KeyAmbiguousError,
    PermissionDeniedError,
    PoolNotAllowedError,
    PoolUnknownError,
    TaskUnknownError,
    UnavailableError,
)

from ._outages import OUTAGES

MARK_KIND = "celery.mark"
# Keeps a mark from the workers until it is cancelled.
_DELAY_S = 86_400
LOOKUP_S = 0.5
"""While any shard is down, a look-up of an unused key or name lasts until its deadline. It is then
replaced by a listing, which costs more but makes do with the other shards."""


class Holder(NamedTuple):
    """The task that has a key in the shard of a pool; `earlier` is None if it is the new mark."""

    pool: str
    id: int
    earlier: TaskInfo | None


def leave_marks(
    client: Client,
    keys: Iterable[str],
    pools: Sequence[str],
    reason: str,
    *,
    needs_all_shards: bool = False,
    retain: Callable[[list[Holder]], None] | None = None,
) -> list[TaskInfo]:
    """Marks each key in the shards of those pools that exist.

    `retain` is called before the marks are cancelled, while the server cannot forget them.

    Returns:
        The tasks other than marks that hold one of the keys already.

    Raises:
        CronoqError: None of the pools has taken a mark, or a needed shard does not answer.
    """
    specs = [_spec(reason, pool, key, _sequence(key)) for key in keys for pool in pools]
    outcomes = client.submit_many(specs)
    errors = [each for each in outcomes if isinstance(each, CronoqError)]
    if len(errors) == len(outcomes):
        raise min(errors, key=lambda each: isinstance(each, PoolUnknownError | PoolNotAllowedError))
    handles = [each for each in outcomes if not isinstance(each, CronoqError)]
    new = {handle.id for handle in handles if not handle.duplicate}
    earlier = {each: client.get(each) for each in {handle.id for handle in handles} - new}
    # A repeated request finds its own marks as duplicates.
    live = {
        task.id: (task.pool, task.key)
        for task in earlier.values()
        if task.kind == MARK_KIND and not task.status.is_terminal
    } | {
        each.id: (spec.pool, spec.key)
        for spec, each in zip(specs, outcomes, strict=True)
        if not isinstance(each, CronoqError) and not each.duplicate
    }
    holders = [
        Holder(spec.pool, each.id, earlier.get(each.id))
        for spec, each in zip(specs, outcomes, strict=True)
        if not isinstance(each, CronoqError)
    ]
    if retain is not None:
        retain(holders)
    _supersede(client, live)
    if needs_all_shards and (outage := next((e for e in errors if isinstance(e, OUTAGES)), None)):
        raise outage
    return [each for each in earlier.values() if each.kind != MARK_KIND]


def _sequence(key: str) -> str:
    return f"{MARK_KIND}/{uuid.uuid5(uuid.NAMESPACE_OID, key)}"


def _spec(reason: str, pool: str, key: str, sequence: str) -> TaskSpec:
    return TaskSpec(
        MARK_KIND,
        reason,
        pool=pool,
        key=key,
        priority=Priority.LOW,
        delay=_DELAY_S,
        sequence=sequence,
        supersede="waiting",
        skip_kind_defaults=True,
    )


def _supersede(client: Client, marks: dict[int, tuple[str, str]]) -> None:
    """Ends marks, given with pool and key, by successors that leave no trace."""
    specs = [_spec("", pool, new_key(), _sequence(key)) for pool, key in marks.values()]
    for mark_id, successor in zip(marks, client.submit_many(specs), strict=True):
        if isinstance(successor, CronoqError):
            client.cancel(mark_id)
        else:
            discard(client, successor.id)


def discard(client: Client, task_id: int) -> None:
    """Cancels a waiting task of our own, and deletes it so that no redrive brings it back."""
    client.cancel(task_id)
    with contextlib.suppress(CronoqError):
        client.delete(task_id)


def is_key_taken(client: Client, key: str) -> bool:
    """Whether a mark or another task has a key, in the shards that answer."""
    try:
        client.get(key, call_deadline=LOOKUP_S)
    except KeyAmbiguousError:  # Several shards have it.
        return True
    except TaskUnknownError, PermissionDeniedError:
        return False
    except UnavailableError, DeadlineError:
        if (attempt := CURRENT.get()) is not None:
            client.get(attempt.task_id)  # Its own shard must be one of them.
        return any(client.list(TaskFilter(keys=[key])))
    return True
