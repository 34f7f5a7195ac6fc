"""Holds back the tasks that follow from an outcome, stores them, and only then submits them.

These are a task's callbacks, the next link of its chain, its retry, its replacement and the body of
its chord. If the attempt is cut off at any point, either none of them is published, or all are
stored, and `_settling` sends the missing ones. What the function itself publishes is not held back.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

import celery
import msgspec
from celery import exceptions, states
from celery.app import trace
from celery.backends.base import DisabledBackend
from kombu.exceptions import EncodeError, OperationalError

from cronoq import Attempt, Priority
from cronoq._safe_logger import SafeLogger
from cronoq.steps._lease import Stop
from cronoq.worker import Interrupted

from ._broker import Broker, broker_of
from ._locks import release_locks
from ._messages import Publish, encode_publishes, priority_class, priority_number, warn_once
from ._notes import forget_note, write_note
from ._outages import OUTAGES
from ._outcomes import Outcome, Outcomes, outcomes_of
from ._publishing import operational_errors, receipts, submit
from ._refusals import forget_refused, keep_refused, may_keep_locks, with_skipped
from ._returns import Return

logger = SafeLogger("cronoq.celery")

OUTBOX = ContextVar["Outbox | None"]("cronoq.celery.outbox", default=None)
_HELD = ContextVar[tuple[Any, list[Publish]] | None]("cronoq.celery.held", default=None)
_NOT_STORED = "cannot store what follows %s, which may be lost or repeated if it is cut off now: %r"
_NOT_PUBLISHED = (
    "the repeat of %s published none of its callbacks or chain to this server: if their "
    "`apply_async` takes a lock, an earlier attempt may have left it; release it and publish them"
)


class AttemptClosed(BaseException):
    """The attempt's end has been dealt with. Celery's tracer records nothing for this."""


class CallbackRefusedError(EncodeError):
    """Carries its cause out of `mark_as_done`; for other types, the tracer skips `after_return`."""


def publish(broker: Broker, message: Publish) -> None:
    """Submits a message, unless it has to be stored first."""
    if (held := _HELD.get()) and broker_of(held[0]).endpoint == broker.endpoint:
        held[1].append(message)
    elif (outbox := OUTBOX.get()) is None or not outbox.takes(broker, message):
        _send(broker, message)


def _send(broker: Broker, message: Publish) -> None:
    with operational_errors(message.pool):
        submit(broker.client, message)


def _send_held(
    app: Any,
    messages: list[Publish],
    *,
    is_stored: bool = False,
    on_refusal: Callable[[int], None] | None = None,
) -> None:
    """Releases the locks of those that nobody will send. `on_refusal` gets the number sent."""
    for index, message in enumerate(messages):
        try:
            _send(broker_of(app), message)
        except BaseException as error:
            is_outage = isinstance(error.__cause__, OUTAGES)
            if not is_stored or (isinstance(error, OperationalError) and not is_outage):
                release_locks(app, messages[index:])
            if on_refusal and isinstance(error, OperationalError):
                on_refusal(index)
            raise


@contextlib.contextmanager
def _holding(app: Any, messages: list[Publish]) -> Iterator[None]:
    token = _HELD.set((app, messages))
    try:
        yield
    finally:
        _HELD.reset(token)


def ignores_result(task: Any, context: Any) -> bool:
    """Decides as the tracer does. Before Celery 5.7, a call cannot turn the task's option off."""
    if decide := getattr(trace, "get_actual_ignore_result", None):
        return bool(decide(task, context))
    return bool(task.ignore_result or context.ignore_result)


def stores_result(request: Any) -> bool:
    """Whether the result backend gets the value that the task returns."""
    is_ignored = ignores_result(request.task, request._context)
    return not is_ignored and not isinstance(request.task.backend, DisabledBackend)


class Outbox:
    """The outbox of one attempt."""

    __slots__ = (
        "_attempt",
        "_callbacks",
        "_claimed",
        "_has_sent_callbacks",
        "_is_stored",
        "_request",
        "_return",
    )

    def __init__(
        self,
        request: Any,
        attempt: Attempt,
        *,
        has_callbacks: bool,
        returned: Return | None = None,
    ) -> None:
        """`has_callbacks` includes a chain. Only an at-most-once task has `returned`."""
        self._request, self._attempt = request, attempt
        self._return = returned
        self._claimed: Outcome | None = None
        self._has_sent_callbacks = self._is_stored = False
        self._callbacks: list[Publish] | None = [] if has_callbacks else None
        task = request.task
        if "replace" not in vars(task):
            task.replace = functools.partial(_replace, task)
        if (has_callbacks or returned) and "mark_as_done" not in vars(task.backend):
            task.backend.mark_as_done = functools.partial(_mark_as_done, task.backend)

    def is_of(self, context: Any) -> bool:
        """Tells the attempt's request from that of a task which it calls directly."""
        return context is not None and context.id == self._request.id and not context.is_eager

    def has_sent_callbacks_of(self, context: Any) -> bool:
        """Whether a request's chain goes on, whatever becomes of the task."""
        return self._has_sent_callbacks and self.is_of(context)

    def rescheduled_priority(
        self, retry: dict[str, Any], max_priority: Callable[[str], int | None]
    ) -> Priority | None:
        """The priority that a reschedule gave the task, if its retry asks for no other."""
        request, attempt = self._request, self._attempt
        number = priority_number(request.delivery_info.get("priority")) or 0
        asked = priority_number(retry["properties"]["priority"]) or 0
        if retry["headers"]["id"] != request.id or asked != number:
            return None
        published = priority_class(number, max_priority(attempt.pool))
        return None if attempt.priority == published else attempt.priority

    def takes(self, broker: Broker, message: Publish) -> bool:
        """Sends the task's retry, and holds back its callbacks."""
        is_retry = message.is_retry and message.celery_id == self._request.id
        if not is_retry and (self._callbacks is None or not _has_returned()):
            return False
        if broker_of(self._request.app).endpoint != broker.endpoint:
            return False
        if is_retry:
            self.send(states.RETRY, [message])
        elif self._callbacks is not None:
            self._callbacks.append(message)
        return True

    def require_open(self) -> None:
        """Keeps an attempt that has ended out of `apply_async`, which may take any kind of lock.

        Only a cancelled attempt pays for the read; `send` decides for the others.
        """
        if not self._attempt.is_cancelled:
            return
        is_closed = self._is_aborted()
        with contextlib.suppress(Exception):  # `claim` meets the same error, and warns.
            outcomes = outcomes_of(self._request, self._attempt)
            is_closed = is_closed or outcomes.is_closed(self._attempt.number)
        if is_closed:
            raise AttemptClosed

    def _is_aborted(self) -> bool:
        """A function on a thread outlasts its cancellation."""
        return self._attempt.is_cancelled and self._attempt._run.stop is Stop.ABORTED

    def precede_callbacks(self) -> None:
        """Follows the function's return."""
        if self._return:
            self._return.has_happened = True
        if self._callbacks is not None:
            self.require_open()

    def follow_interruption(self) -> None:
        """Drops the callbacks that are still held back when the tracer is interrupted."""
        release_locks(self._request.app, self._callbacks or ())
        if self._return and not self._is_stored:
            self._return.note_interruption()

    def send_callbacks(self, result: Any) -> None:
        """Precedes the storing of the result."""
        if self._callbacks is None:
            return
        if (has_returned := _has_returned()) is None:
            warn_once(
                f"cronoq cannot follow the tracer of Celery {celery.__version__}, so the callbacks "
                "and the chain of a task that is cut off may run twice, or beside its errbacks: "
                "use a supported version of Celery"
            )
        elif not has_returned:  # The function stores a result itself.
            return
        messages, self._callbacks = self._callbacks, None
        messages = self.with_skipped(messages)
        if messages:
            self.send(states.SUCCESS, messages, result)
            self._has_sent_callbacks = True
        elif self._attempt.number > 1:
            logger.warning(_NOT_PUBLISHED, self._request.id)

    def follow_result(self) -> None:
        """Follows the storing of the result and a chord's count, and precedes the hooks."""
        # A stored outcome says as much.
        if self._return and not self._is_stored and _has_returned():
            self._return.note()

    def with_skipped(self, messages: list[Publish], replacement: Any = None) -> list[Publish]:
        """Adds those of an earlier attempt that were refused, and that this one has skipped."""
        if self._attempt.number == 1:
            return messages
        outcomes = outcomes_of(self._request, self._attempt)
        try:
            return with_skipped(self._request, outcomes, messages, replacement)
        except BaseException:
            release_locks(self._request.app, messages)
            raise

    def supersede_refused(self, messages: list[Publish]) -> None:
        """Keeps a later attempt from adding an earlier one's messages to these unstored ones."""
        if self._attempt.number > 1 and may_keep_locks(self._request, (m.kind for m in messages)):
            forget_refused(self._request, outcomes_of(self._request, self._attempt))

    def send(self, state: str, messages: list[Publish], result: Any = None) -> None:
        """Raises `AttemptClosed` instead if the attempt has ended without this outcome."""
        is_claimed = False
        try:
            is_claimed = not self._is_aborted() and self.claim(state, messages, result)
        finally:
            if not is_claimed:
                release_locks(self._request.app, messages)
        if not is_claimed:
            raise AttemptClosed
        outcomes = outcomes_of(self._request, self._attempt)
        keep = functools.partial(keep_refused, self._request, outcomes, state, messages)
        try:
            _send_held(self._request.app, messages, is_stored=self._is_stored, on_refusal=keep)
        except OperationalError:
            self.finish(has_failed=True)
            raise
        if self._attempt.number > 1:
            forget_refused(self._request, outcomes)

    def claim(self, state: str, messages: list[Publish], result: Any) -> bool:
        """Stores the outcome; returns False if that has come too late."""
        request = self._request
        outcomes = outcomes_of(request, self._attempt)
        result = _storable(request, result)
        self._claimed = Outcome(self._attempt.number, state, messages, result)
        try:
            self._is_stored = outcomes.claim(self._claimed)
        except Exception as error:  # noqa: BLE001 - such as a size limit, which Celery would not meet
            logger.warning(_NOT_STORED, request.id, error)
            self._is_stored = False
            return True
        return self._is_stored

    def finish(self, *, has_failed: bool) -> None:
        """Follows the tracer, unless that was interrupted."""
        if self._callbacks:  # A later one has raised, and the errbacks were held back too.
            self.supersede_refused(self._callbacks)
            try:
                _send_held(self._request.app, self._callbacks)
            except OperationalError as error:
                if not has_failed:  # Celery has skipped a duplicate, and would requeue it.
                    raise exceptions.Reject(error, requeue=True) from error
                logger.exception("cannot publish what follows %s", self._request.id)
        outcome, self._claimed = self._claimed, None
        if outcome is not None:
            outcomes = outcomes_of(self._request, self._attempt)
            try:
                if not has_failed:
                    outcomes.complete(outcome)
                elif self._has_sent_callbacks:
                    _keep_for_redrive(outcomes, outcome)
                else:
                    outcomes.withdraw(outcome)
            except Exception as error:  # noqa: BLE001 - it would repeat a task that has ended
                logger.warning("cannot update the outcome of %s: %r", self._request.id, error)


def _keep_for_redrive(outcomes: Outcomes, outcome: Outcome) -> None:
    """A redrive must not repeat the callbacks, nor the function if its value can be stored."""
    try:
        # The first claim may have failed too.
        outcomes.claim(msgspec.structs.replace(outcome, publishes=[]))
    except Exception:
        outcomes.note_callbacks_sent()
        raise


def _storable(request: Any, result: Any) -> Any:
    """An ignored result is only for the hooks, and may not suit the result serializer."""
    backend = request.task.backend
    result = backend.prepare_value(result)
    if not request.chord and not stores_result(request):
        try:
            (msgspec.json.encode if isinstance(backend, DisabledBackend) else backend.encode)(
                result
            )
        except Exception:  # noqa: BLE001 - each serializer has its own errors
            return None
    return result


def _has_returned() -> bool | None:
    """Reads the tracer's own variable, since it calls no hook between function and callbacks.

    Returns None if the tracer or its variables are not found.
    """
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals is vars(trace) and frame.f_code.co_name == "trace_task":
            variables = frame.f_locals
            if "eager" not in variables or "state" not in variables:
                return None
            if not variables["eager"]:
                return bool(variables["state"] == states.SUCCESS)
        frame = frame.f_back
    return None


def _mark_as_done(
    backend: Any, task_id: str, result: Any, request: Any = None, *rest: Any, **options: Any
) -> Any:
    mark = functools.partial(
        type(backend).mark_as_done, backend, task_id, result, request, *rest, **options
    )
    if (outbox := OUTBOX.get()) is None or not outbox.is_of(request):
        return mark()
    try:
        outbox.send_callbacks(result)
    except OperationalError as error:
        raise CallbackRefusedError(str(error)) from error
    value = mark()
    outbox.follow_result()
    return value


def _replace(task: Any, *arguments: Any, **options: Any) -> Any:
    replace = functools.partial(type(task).replace, task, *arguments, **options)
    if (outbox := OUTBOX.get()) is None or not outbox.is_of(task.request):
        return replace()
    outbox.require_open()
    messages: list[Publish] = []
    try:
        with _holding(task.app, messages):
            value = replace()
    except exceptions.Ignore:
        replacement = arguments[0] if arguments else options.get("sig", ())
        outbox.send(states.IGNORED, outbox.with_skipped(messages, replacement))
        raise
    except Exception:  # A custom `on_replace` may end in any way.
        outbox.supersede_refused(messages)
        _send_held(task.app, messages)
        raise
    except BaseException:
        release_locks(task.app, messages)
        raise
    outbox.supersede_refused(messages)
    _send_held(task.app, messages)
    return value


def body_note_id(group_id: str) -> str:
    """Returns the id of the note with a chord's body, which exists while that is being sent."""
    return f"body-{group_id}"


def receipt_note_id(group_id: str) -> str:
    """Returns the id of the note which says that a chord's body has been sent."""
    return f"sent-{group_id}"


def with_stored_body(backend: Any, context: Any, state: str, result: Any) -> Any:
    """Returns a member's request whose body is stored before Celery deletes the chord's results."""
    if not context.chord:
        return context
    member, body = copy.copy(context), backend.app.signature(context.chord)

    def delay(*arguments: Any) -> Any:
        outbox = OUTBOX.get()
        if outbox is not None and outbox.is_of(context) and state == states.SUCCESS:
            outbox.claim(state, [], result)  # Even if it is too late, the member has been counted.
        return _send_body(backend, context.group, lambda: type(body).delay(body, *arguments))

    member.chord, body.delay = body, delay
    return member


def _send_body(backend: Any, group_id: str, delay: Callable[[], Any]) -> Any:
    messages: list[Publish] = []
    with _holding(backend.app, messages):
        value = delay()
    note_id = body_note_id(group_id)
    try:
        write_note(backend, note_id, encode_publishes(messages))
    except Exception as error:  # noqa: BLE001 - as in `Outbox.claim`
        logger.warning(_NOT_STORED, f"the chord {group_id}", error)
        try:
            _send_held(backend.app, messages)
        except Interrupted as interruption:  # Celery then fails the chord, which would hang.
            raise OperationalError("cut off while it published the body") from interruption
        return value
    try:
        _send_held(backend.app, messages, is_stored=True)
    except OperationalError as error:
        if isinstance(error.__cause__, OUTAGES):  # Outside an attempt; `record_end` tries again.
            return value
        forget_note(backend, note_id)
        raise
    with contextlib.suppress(Exception):  # Celery would fail the chord.
        forget_note(backend, note_id)
        write_note(backend, receipt_note_id(group_id), encode_publishes(receipts(messages)))
    return value
