"""Completes what a cut-off attempt has left in its outbox, before anyone repeats or fails it."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from celery import exceptions, states
from celery.backends.base import DisabledBackend
from kombu.exceptions import OperationalError

from cronoq import Attempt, TaskFilter, TaskInfo
from cronoq._safe_logger import SafeLogger
from cronoq.blocking import Client
from cronoq.errors import CronoqError

from ._broker import broker_of
from ._counting import count_members_once, counts_members
from ._locks import release_locks
from ._marks import MARK_KIND
from ._messages import Publish, decode_publishes, first_task_ids
from ._notes import forget_note, read_note
from ._outages import OUTAGES, while_leased
from ._outbox import body_note_id, receipt_note_id, stores_result
from ._outcomes import Outcome, Outcomes, outcomes_of
from ._publishing import first_key, has_arrived, resending, submit
from ._refusals import forget_refused, keep_refused
from ._repeats import has_successor

logger = SafeLogger("cronoq.celery")

_LOST = "the server has lost the tasks that follow from it"


def settle(
    request: Any,
    task: Attempt | TaskInfo,
    last_attempt: int,
    *,
    is_revoked: bool = False,
    raises_refusal: bool = False,
    may_repeat: bool = False,
) -> Outcome | None:
    """Returns the outcome of an ended attempt as it was found, after completing it.

    If there is none, the attempts up to `last_attempt` can no longer publish what follows the task.
    An outcome of which the server refuses a task is dropped, with `OperationalError` if asked for.
    So is one whose tasks the server has lost, if the function `may_repeat`; otherwise it fails.
    """
    if not last_attempt:
        return None
    outcomes = outcomes_of(request, task)
    since = task.created_at if isinstance(task, TaskInfo) else None
    with resending(since):
        send_stored_body(request)
    if (outcome := outcomes.close(last_attempt)) is None:
        return None
    if is_revoked and outcome.state == states.RETRY:  # The revocation stops the retry too.
        outcomes.withdraw(outcome)
        return None
    client = broker_of(request.app).client
    if outcome.is_complete:
        # The backend does not go back with a store that loses commits.
        if is_revoked or all(has_arrived(client, one) for one in outcome.publishes[-1:]):
            return outcome
        if may_repeat:
            logger.warning("%s runs again: %s", request.id, _LOST)
            outcomes.withdraw(outcome)
            return None
        return _fail_lost(request, outcomes, outcome)
    keep = functools.partial(keep_refused, request, outcomes, outcome.state, outcome.publishes)
    try:
        _submit_missing(request.app, outcome.publishes, on_refusal=keep)
    except OUTAGES:
        raise
    except CronoqError as error:  # It would have failed the attempt too.
        logger.exception("cannot publish what follows %s", request.id)
        outcomes.withdraw(outcome)
        if raises_refusal:
            raise OperationalError(f"cronoq: {error}") from error
        return None
    forget_refused(request, outcomes)
    if outcome.state == states.SUCCESS:
        count_members_once(backend := request.task.backend)
        with resending(since):
            is_stored = stores_result(request)
            backend.mark_as_done(request.id, outcome.result, request._context, is_stored)
    outcomes.complete(outcome)
    return outcome


def _submit_missing(
    app: Any, messages: list[Publish], on_refusal: Callable[[int], None] | None = None
) -> None:
    """Submits those that the server lacks. After a refusal, nobody sends the rest."""
    client = broker_of(app).client
    for index, message in enumerate(messages):
        try:
            if not has_arrived(client, message):
                submit(client, message)
        except OUTAGES:
            raise
        except CronoqError:
            release_locks(app, messages[index:])
            if on_refusal:
                on_refusal(index)
            raise


def _fail_lost(request: Any, outcomes: Outcomes, outcome: Outcome) -> Outcome:
    """Fails the missing task and the chain, unless the last of those has ended."""
    backend, missing = request.task.backend, outcome.publishes[-1].celery_id
    chain = request._context.chain  # in reverse order
    last = [missing, *(first_task_ids(chain[0]) if chain else ())][-1]
    if isinstance(backend, DisabledBackend) or backend.get_state(last) in states.READY_STATES:
        return outcome
    error = exceptions.WorkerLostError(_LOST)
    has_failed = outcome.state != states.SUCCESS  # An errback might undo what has succeeded.
    failed = request.id if has_failed else missing
    backend.mark_as_failure(failed, error, request=request._context, call_errbacks=has_failed)
    outcomes.withdraw(outcome)
    return Outcome(outcome.attempt, states.FAILURE, result=error, is_complete=True)


def send_stored_body(request: Any) -> None:
    """Sends the rest of the chord's body, if a member has begun with it."""
    backend = request.task.backend
    if not request.chord or not counts_members(backend):
        return
    if (note := read_note(backend, body_note_id(request.group))) is None:
        return
    try:
        with resending():
            _submit_missing(request.app, decode_publishes(note))
    except OUTAGES:
        raise
    except CronoqError as error:
        body = request.app.signature(request.chord)
        fail_chord(backend, body, exceptions.ChordError(repr(error)))
    forget_note(backend, body_note_id(request.group))


def fail_chord_if_lost(request: Any) -> None:
    """Ends a chord whose body the store has lost; its count would never be full again."""
    backend = request.task.backend
    if not request.chord or not counts_members(backend):
        return
    try:
        note = read_note(backend, receipt_note_id(request.group))
    except Exception as error:  # noqa: BLE001 - the backend may be back when the member ends
        logger.warning("cannot read the state of the chord %s: %r", request.group, error)
        return
    if note is None:
        return
    client, body = broker_of(request.app).client, request.app.signature(request.chord)
    if all(has_arrived(client, one) for one in decode_publishes(note)):
        return
    forget_note(backend, receipt_note_id(request.group))
    if not body.id or backend.get_state(body.id) not in states.READY_STATES:
        reason = "the server has lost the chord's body; run the chord again"
        fail_chord(backend, body, exceptions.ChordError(reason))


def fail_chord(backend: Any, body: Any, error: Exception) -> None:
    """Stores a `ChordError` for the body, and calls its errbacks."""
    try:
        raise error
    except exceptions.ChordError:
        # Stored first, because an errback may need the server too.
        if body.id:
            backend.mark_as_failure(body.id, error)
        backend.chord_error_from_stack(body, error)


def spare_published_chain(client: Client, request: Any, task_id: int) -> None:
    """Keeps an end from a chain that went on without a stored outcome, as with a worker of 0.5."""
    chain = request._context.chain
    next_ids = list(first_task_ids(chain[-1])) if chain else []
    # The last one, since a group that is only partly published would never end.
    if next_ids and _is_published(client, task_id, next_ids[-1]):
        request._context.chain = None


def _is_published(client: Client, task_id: int, next_id: str) -> bool:
    since = while_leased(lambda: client.get(task_id)).created_at
    assert since is not None
    holders = while_leased(lambda: list(client.list(TaskFilter(keys=[first_key(next_id)]))))
    # A revoked id has a mark in its key, and an id that is used again has another key.
    return any(
        task.kind != MARK_KIND and task.created_at and task.created_at >= since for task in holders
    ) or (bool(holders) and has_successor(client, task_id, next_id, since))
