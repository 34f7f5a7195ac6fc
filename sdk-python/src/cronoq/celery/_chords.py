"""Keeps a chord from waiting for ever when a member is cut off after its function has ended.

Celery stores the member's result, counts it, publishes the body if the count is full, and deletes
the count. The member's next attempt makes up for the steps that are missing:

- An at-most-once member does not run again, so `count_if_missing` counts its stored result.
- Other backends than Redis cannot tell whether it was counted, so their count may never be full.
  `count_if_missing` notes that in the backend, and the members that end later then look whether all
  results are there. Each side writes before it reads, so at least one of them sends the body.
- `send_body_if_due` publishes the body of a full count. Celery 5.7 would not, even after a rerun,
  while the dead process holds its claim on the body.
- Celery also deletes the count if the publish is interrupted, but `_outbox` has stored the body.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from celery import exceptions, states
from celery.result import allow_join_result

from cronoq import TaskFilter
from cronoq._safe_logger import SafeLogger
from cronoq.blocking import Client

from ._broker import broker_of
from ._counting import (
    counts_members,
    django_counters,
    is_redis_count_full,
    kept_header_id,
    redis_entries,
    uncounted_id,
)
from ._messages import first_task_ids
from ._notes import is_redis
from ._outages import OUTAGES, while_leased
from ._publishing import first_key, resending
from ._revoking import revoke_ahead
from ._settling import fail_chord, send_stored_body
from ._unreached import chord_members

logger = SafeLogger("cronoq.celery")


def counted_state(request: Any) -> str | None:
    """Returns the state with which Redis has counted a member of a chord that is still open."""
    backend = request.task.backend
    if not request.chord or not is_redis(backend):
        return None
    entries = map(backend.decode, redis_entries(backend, request.group))
    return next((state for _, task_id, state, _ in entries if task_id == request.id), None)


def awaits_count(request: Any) -> bool:
    """Whether Redis has a chord open that has not counted this member."""
    backend = request.task.backend
    if not request.chord or not is_redis(backend) or counted_state(request) is not None:
        return False
    return bool(backend.client.exists(backend.get_key_for_group(request.group, ".s")))


def count_if_missing(client: Client, request: Any, state: str) -> None:
    """Counts a member that has stored its result, or has its chord do without the count."""
    backend = request.task.backend
    if not request.chord or not counts_members(backend):
        return
    if _make_up_count(request, state) or _has_body(request):
        return
    body, body_ids = request.app.signature(request.chord), set(first_task_ids(request.chord))
    for task_id in sorted(body_ids):  # Another member may be about to publish it.
        revoke_ahead(request.app, client, task_id)
    reason = "was cut off after the result backend had deleted the list of the chord's members"
    fail_chord(backend, body, exceptions.ChordError(f"member {request.id} {reason}"))


def count_if_open(request: Any, state: str) -> None:
    """Does the same long after the end, when the server may have forgotten the body's keys."""
    if request.chord and counts_members(request.task.backend) and _make_up_count(request, state):
        send_body_if_due(request)
    else:
        send_stored_body(request)


def _make_up_count(request: Any, state: str) -> bool:
    """Returns False if the backend has deleted the list of the chord's members."""
    backend = request.task.backend
    if not is_redis(backend):
        backend.store_result(uncounted_id(request.group), None, states.SUCCESS)
        return _header(request) is not None
    if counted_state(request) is None:
        result = backend.get_task_meta(request.id, cache=False)["result"]
        with resending():
            backend.on_chord_part_return(request._context, state, result)
    return True


def send_body_if_uncounted(request: Any) -> None:
    """Follows the end of a member, in case an earlier one may not have been counted.

    A task that fails or is revoked also ends the rest of its chain and its chord's body, which
    may include members of other chords.
    """
    backend = request.task.backend
    if is_redis(backend) or not counts_members(backend):
        return
    if request.chord:
        if _lacks_count(request):
            send_body_if_due(request)
        _send_outer_bodies(request, [request.chord])
    _send_outer_bodies(request, request._context.chain or ())


def _send_outer_bodies(request: Any, signatures: Any) -> None:
    for group, body in {link.group: link.chord for link in chord_members(signatures)}.items():
        member = SimpleNamespace(app=request.app, task=request.task, chord=body, group=group)
        if _lacks_count(member):
            send_body_if_due(member)
        _send_outer_bodies(request, [body])


def close_chords_of_chain(request: Any) -> None:
    """A lost attempt's failure may have filled the count of a chord in which its chain ends."""
    backend, chain = request.task.backend, request._context.chain
    if not (chain and is_redis(backend) and backend.get_state(request.id) == states.FAILURE):
        return
    for group, body in {link.group: link.chord for link in chord_members(chain)}.items():
        member = SimpleNamespace(app=request.app, task=request.task, chord=body, group=group)
        if _is_count_full(member):
            _send_body(member)


def _lacks_count(request: Any) -> bool:
    backend = request.task.backend
    try:
        return bool(backend.get_state(uncounted_id(request.group)) == states.SUCCESS)
    except Exception as error:  # noqa: BLE001 - it would repeat a task that has ended
        logger.warning("cannot read the state of the chord %s: %r", request.group, error)
        return False


def send_body_if_due(request: Any) -> None:
    """Publishes those tasks of the body that are missing, if all members have ended."""
    if request.chord and _is_count_full(request):
        _send_body(request)
    send_stored_body(request)  # Last, since it is stored before the count is deleted.


def _send_body(request: Any) -> None:
    backend, body = request.task.backend, request.app.signature(request.chord)
    try:
        results = _results(request)
        if not _is_count_full(request):  # Another member has sent the body and deleted results.
            return
        with resending():
            body.delay(results)
    except Exception as error:  # noqa: BLE001 - as in Celery, each of them fails the chord
        if isinstance(error.__cause__, OUTAGES):  # The body may have arrived.
            raise error.__cause__ from None
        if not body.id or backend.get_state(body.id) != states.FAILURE:
            is_own = isinstance(error, exceptions.ChordError)
            fail_chord(backend, body, error if is_own else exceptions.ChordError(repr(error)))
    if is_redis(backend):  # The results expire; another member may be reading them.
        backend.client.delete(backend.get_key_for_group(request.group, ".s"))
    elif (counters := django_counters(backend, request.group)) is not None:
        counters.delete()
    else:  # The group stays, since Celery fails the chord if a member does not find it.
        backend.store_result(_closed_id(request.group), None, states.SUCCESS)


def _closed_id(group_id: str) -> str:
    return f"closed-{group_id}"


def _header(request: Any) -> Any:
    """Returns the `GroupResult` of an open chord; Redis has one only for nested groups."""
    backend = request.task.backend
    if (counters := django_counters(backend, request.group)) is None:
        return backend.restore_group(request.group, cache=False)
    if (counter := counters.first()) is not None:
        return counter.group_result(app=request.app)
    if _has_body(request):
        return None
    return backend.restore_group(kept_header_id(request.group), cache=False)


def _has_body(request: Any) -> bool:
    """Whether the body has ended or is published; a listing also finds a key that has lapsed."""
    body_id = request.app.signature(request.chord).id
    if body_id and request.task.backend.get_state(body_id) in states.READY_STATES:
        return True
    client = broker_of(request.app).client
    last_key = [first_key(task_id) for task_id in first_task_ids(request.chord)][-1:]
    return not last_key or while_leased(lambda: any(client.list(TaskFilter(keys=last_key))))


def _is_count_full(request: Any) -> bool:
    backend = request.task.backend
    if is_redis(backend):
        return is_redis_count_full(backend, request.group)
    header = _header(request) if counts_members(backend) else None
    if header is None or not header.ready():
        return False
    return bool(backend.get_state(_closed_id(request.group)) != states.SUCCESS)


def _results(request: Any) -> Any:
    backend = request.task.backend
    if (header := _header(request)) is None:
        entries = redis_entries(backend, request.group) if is_redis(backend) else []
        return [backend._unpack_chord_result(each, backend.decode) for each in entries]
    with allow_join_result():
        return header.join(timeout=request.app.conf.result_chord_join_timeout)
