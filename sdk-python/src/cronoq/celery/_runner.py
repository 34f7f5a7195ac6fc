"""Runs one Celery task for an attempt, and records the ends that Celery's tracer does not see."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import exceptions, signals, states
from celery.app import trace
from kombu.exceptions import OperationalError

from cronoq import Attempt, Cancel, PayloadError, Permanent, Reject, Retryable, Snooze, _forks
from cronoq._safe_logger import SafeLogger
from cronoq._tracebacks import error_message
from cronoq.outcomes import failure_of, with_failure
from cronoq.views import AttemptRecord
from cronoq.worker import ChildDeath, Interrupted, set_time_limits

from ._broker import broker_of
from ._chords import (
    awaits_count,
    close_chords_of_chain,
    count_if_missing,
    counted_state,
    send_body_if_due,
    send_body_if_uncounted,
)
from ._counting import count_members_once
from ._limits import TimeLimits
from ._messages import read_message, read_request
from ._notices import NO_BATCHES, takes_batches
from ._outages import OUTAGES, while_leased
from ._outbox import (
    OUTBOX,
    AttemptClosed,
    CallbackRefusedError,
    Outbox,
    ignores_result,
    stores_result,
)
from ._outcomes import journal_of, outcomes_of
from ._publishing import is_known_id
from ._repeats import (
    check_expiry,
    cut_off_attempt,
    first_stopped_attempt,
    is_at_most_once,
    state_reached,
    stored_state,
)
from ._returns import Return, has_return_note, note_return_before_death, refusal_of_redrive
from ._revoking import is_revoked, record_revoked
from ._settling import fail_chord_if_lost, settle, spare_published_chain
from ._unreached import chord_members

logger = SafeLogger("cronoq.celery")

REQUEUE_DELAY_S = 1.0


class _LoggedFailure(Permanent):
    is_logged = True  # by Celery's tracer; error trackers must not see it twice


class SnoozingInfo(trace.TraceInfo):
    """Keeps Celery's tracer from recording `Snooze` as a failure, and unwraps a refusal."""

    state: str
    retval: Any

    def handle_error_state(self, task: Any, req: Any, *arguments: Any, **options: Any) -> Any:
        """Stores RETRY for a snooze, and calls no errback or chord."""
        if isinstance(self.retval, CallbackRefusedError):
            try:
                raise OperationalError(str(self.retval)) from self.retval.__cause__
            except OperationalError as error:  # Celery takes the traceback from the current one.
                self.retval = error
                return super().handle_error_state(task, req, *arguments, **options)
        if not isinstance(self.retval, Snooze):
            return super().handle_error_state(task, req, *arguments, **options)
        self.state = states.RETRY
        if not ignores_result(task, req):
            task.backend.mark_as_retry(req.id, exceptions.Retry(str(self.retval)), request=req)
        return None


class Runner:
    """The handler of an app's tasks."""

    def __init__(self, app: Any, hostname: str) -> None:
        self._app = app
        self._hostname = hostname
        self._broker = broker_of(app)
        self._time_limit = app.conf.task_time_limit
        self._soft_time_limit = app.conf.task_soft_time_limit
        self._accept: set[str] | None = None  # Read once, as by Celery's worker.

    def run(self, attempt: Attempt, waited_s: float = 0.0) -> dict[str, str]:
        """Returns Celery's state for a task that succeeded, was retried or was ignored."""
        request = self._read(attempt)
        signals.task_received.send(sender=None, request=request)
        fail_chord_if_lost(request)
        try:
            return self._run(attempt, request, waited_s)
        finally:
            if not attempt.is_cancelled:
                if attempt.number > 1:
                    send_body_if_due(request)
                    close_chords_of_chain(request)
                send_body_if_uncounted(request)

    def _run(self, attempt: Attempt, request: Any, waited_s: float) -> dict[str, str]:
        may_repeat = not is_at_most_once(request.task, self._broker.options.at_most_once)
        if attempt.number > 1 and (end := self._resume(attempt, request, may_repeat=may_repeat)):
            return end
        if attempt.number > 1 and not may_repeat and (end := self._avoid_repeat(attempt, request)):
            return end
        if is_revoked(self._app, self._broker.client, request, attempt, waited_s):
            raise self._discard(attempt, request, "revoked")
        if check_expiry(self._broker.client, attempt, request):
            raise self._discard(attempt, request, "expired")
        if attempt.number > 1:
            _drop_sent_callbacks(request, attempt)
        began = datetime.now(UTC)
        try:
            traced = self._trace(request, attempt, may_repeat=may_repeat)
        except exceptions.Reject as error:
            raise self._rejected(attempt, request, error, may_repeat=may_repeat) from error
        except AttemptClosed:
            if attempt.is_cancelled:
                raise Interrupted(attempt.cancel_reason) from None
            raise Retryable("the attempt had ended before its function did") from None
        except BaseException as error:  # such as SystemExit, which the tracer lets through
            if attempt.is_cancelled:
                raise
            if outcome := settle(request, attempt, attempt.number):
                return {"state": outcome.state, "reason": f"then the task raised {error!r}"}
            if has_return_note(request, attempt) or (
                not may_repeat and _has_returned(request, began)
            ):
                return {"state": states.SUCCESS, "reason": f"then the task raised {error!r}"}
            task = request.task
            if may_repeat and task.acks_late and task.reject_on_worker_lost and not attempt.is_last:
                raise Retryable(error_message(error)) from error
            self._fail(attempt, request, exceptions.WorkerLostError(f"the task raised {error!r}"))
            raise Permanent(error_message(error)) from error
        if traced.info is None:
            return {"state": states.SUCCESS}
        state, cause = traced.info.state, traced.info.retval
        if isinstance(cause, Snooze):
            raise cause
        if state == states.REJECTED:
            raise self._rejected(attempt, request, cause, may_repeat=may_repeat)
        if state == states.FAILURE:
            if getattr(traced.retval, "internal", False) and not attempt.is_cancelled:
                self._fail_if_open(attempt, request, cause)
            raise with_failure(_LoggedFailure(error_message(cause)), failure_of(cause)) from cause
        return {"state": state, "reason": str(cause)[:1000]}

    def _resume(self, attempt: Attempt, request: Any, *, may_repeat: bool) -> dict[str, str] | None:
        """Completes the outcome of an earlier attempt, if that has stored one."""
        # The hooks follow the result, so without it they have not run.
        may_call_hooks = may_repeat or (
            stores_result(request) and request.task.backend.get_state(request.id) != states.SUCCESS
        )
        try:
            outcome = settle(
                request, attempt, attempt.number - 1, raises_refusal=True, may_repeat=may_repeat
            )
        except OperationalError as error:  # A repeat would publish the earlier ones again.
            self._fail(attempt, request, error)
            raise Permanent(error_message(error)) from error
        if outcome is None:
            return None
        if outcome.state == states.FAILURE:
            raise Permanent(error_message(outcome.result))
        if may_call_hooks and outcome.state == states.SUCCESS and not outcome.is_complete:
            self._set_limits(request, attempt)
            try:
                _call_success_hooks(request, outcome.result)
            finally:
                set_time_limits(attempt)
        reason = f"attempt {outcome.attempt} was cut off after the function had ended"
        return {"state": outcome.state, "reason": reason}

    def _discard(self, attempt: Attempt, request: Any, reason: str) -> Cancel:
        self._spare_chain(attempt, request)
        record_revoked(request, reason)
        if reason == "revoked" and is_known_id(attempt.key, request.id):
            reason += "; this outlasts a redrive, so publish the task again with a new id"
        return Cancel(reason)

    def _rejected(
        self, attempt: Attempt, request: Any, error: Any, *, may_repeat: bool
    ) -> Exception:
        if error.requeue and may_repeat:
            reason = str(error.reason)
            # A snooze uses no attempt, but would lift the expiry.
            return Reject(reason) if request.expires else Snooze(REQUEUE_DELAY_S, reason)
        self._fail(attempt, request, error)
        return Permanent(error_message(error))

    def _fail(self, attempt: Attempt, request: Any, error: Exception) -> None:
        self._spare_chain(attempt, request)
        record_failure(request, error)

    def _fail_if_open(self, attempt: Attempt, request: Any, error: Exception) -> None:
        """Records an error of the tracer itself, which may have been unable to store a state."""
        if not stores_result(request):
            return  # No state shows whether the errbacks were called.
        client = self._broker.client
        try:
            since = while_leased(lambda: client.get(attempt.task_id)).created_at
            if since and state_reached(client, attempt, request, since) is None:
                spare_published_chain(client, request, attempt.task_id)
                # The traceback may be what the backend has refused.
                record_failure(request, error, stores_traceback=False)
        except Exception:  # Raising would repeat a function that has ended.
            logger.exception("cannot record the failure of %s", request.id)

    def _spare_chain(self, attempt: Attempt, request: Any) -> None:
        if attempt.number > 1:
            spare_published_chain(self._broker.client, request, attempt.task_id)

    def _avoid_repeat(self, attempt: Attempt, request: Any) -> dict[str, str] | None:
        """Ends an at-most-once task whose function must not run now."""
        if has_return_note(request, attempt) or journal_of(request, attempt).has_returned():
            return {"state": states.SUCCESS, "reason": "the function had already returned"}
        if lost := self._unrepeatable_attempt(attempt, request):
            return self._end_without_repeat(attempt, request, lost)
        if refusal := refusal_of_redrive(self._broker.client, request, attempt):
            raise Permanent(refusal)
        return None

    def _unrepeatable_attempt(self, attempt: Attempt, request: Any) -> AttemptRecord | None:
        """Returns the lost attempt because of which an at-most-once task must not run now."""
        client = self._broker.client
        first = cut_off_attempt(client, attempt, or_last=True, request=request)
        if first is None:  # The function may have returned despite a cancel or a recorded loss.
            first = first_stopped_attempt(client, attempt)
            return first if first and _has_returned(request, first.started_at) else None
        state = state_reached(client, attempt, request, first.started_at) or counted_state(request)
        if state in (states.SUCCESS, states.RETRY):  # Not even a redrive repeats that.
            return first
        return cut_off_attempt(client, attempt, request=request)

    def _end_without_repeat(
        self, attempt: Attempt, request: Any, lost: AttemptRecord
    ) -> dict[str, str]:
        state = state_reached(self._broker.client, attempt, request, lost.started_at)
        if state in states.READY_STATES:
            count_if_missing(self._broker.client, request, str(state))
        state = state or counted_state(request)  # With `ignore_result`, only the chord has it.
        message = f"attempt {lost.number} was cut off ({lost.message})"
        if state in (states.SUCCESS, states.RETRY):
            return {"state": str(state), "reason": f"{message} after the function had ended"}
        message += ", and the task runs at most once; redrive it to run it again"
        if state is None:
            self._fail(attempt, request, exceptions.WorkerLostError(message))
        elif state == states.FAILURE:
            self._spare_chain(attempt, request)
            _pass_on_failure(request)
        raise Permanent(message)

    def _read(self, attempt: Attempt) -> Any:
        try:
            message = read_message(
                attempt.payload, self._app, is_redelivered=attempt.number > 1, accept=self._accept
            )
        except PayloadError as error:
            raise Permanent(str(error)) from error
        self._accept = message.accept
        try:
            request = read_request(message, self._app, self._hostname)
        except Exception as error:
            self._app.backend.mark_as_failure(message.headers["id"], error)
            raise Permanent(error_message(error)) from error
        count_members_once(request.task.backend)
        if request.type not in self._app.tasks:
            unknown = exceptions.NotRegistered(request.type)
            self._app.backend.mark_as_failure(request.id, unknown, request=request._context)
            signals.task_unknown.send(
                sender=None, name=request.type, id=request.id, message=message, exc=unknown
            )
            raise Permanent(f"the worker has no task {request.type!r}: is its module imported?")
        if takes_batches(request.task):
            refusal = NotImplementedError(NO_BATCHES)
            self._app.backend.mark_as_failure(request.id, refusal, request=request._context)
            raise Permanent(NO_BATCHES)
        return request

    def _trace(self, request: Any, attempt: Attempt, *, may_repeat: bool) -> Any:
        task = request.task
        fields = {**request.request_dict, "is_eager": False, **(request._payload[2] or {})}
        limits = self._set_limits(request, attempt)
        _let_snooze_pass(task)
        if task.__trace__ is None:
            task.__trace__ = trace.build_tracer(
                task.name, task, app=self._app, hostname=self._hostname, Info=SnoozingInfo
            )
        _wrap_function(task)
        has_callbacks = bool(fields.get("chain") or fields.get("callbacks"))
        returned = None
        if not may_repeat:
            returned = Return(request, attempt, limits, stores_result=stores_result(request))
        outbox = Outbox(request, attempt, has_callbacks=has_callbacks, returned=returned)
        token = OUTBOX.set(outbox)
        try:
            with _forks.boundary:
                traced = trace.trace_task(task, request.id, request.args, request.kwargs, fields)
        except exceptions.Reject:
            outbox.finish(has_failed=True)
            raise
        except BaseException:
            outbox.follow_interruption()
            raise
        finally:
            OUTBOX.reset(token)
            if limits:
                set_time_limits(attempt)
        has_failed = traced.info is not None and not _is_handed_on(traced.info)
        if returned and has_failed:
            returned.note_failure()
        outbox.finish(has_failed=has_failed)
        return traced

    def _limits(self, request: Any) -> tuple[float | None, float | None]:
        """The hard and the soft one. A start-up signal may set the app's after tasks were bound."""
        task, (hard, soft) = request.task, request.time_limits
        own_hard, own_soft = task.time_limit, task.soft_time_limit
        return (  # 0 means no limit.
            hard or (self._time_limit if own_hard is None else own_hard) or None,
            soft or (self._soft_time_limit if own_soft is None else own_soft) or None,
        )

    def _set_limits(self, request: Any, attempt: Attempt) -> TimeLimits | None:
        """Returns None if the task has no time limit."""
        hard, soft = self._limits(request)
        return TimeLimits(attempt, hard, soft) if hard or soft else None

    def record_death(self, attempt: Attempt, death: ChildDeath, age_s: float = 0.0) -> None:
        """Tells the result backend, chords and errbacks that a task has died with its child."""
        if not death.is_final:
            return
        began = datetime.now(UTC) - timedelta(seconds=age_s)
        request = read_request(read_message(attempt.payload, self._app), self._app, self._hostname)
        if (outcome := settle(request, attempt, attempt.number)) is None:
            # Callers get the failure at once, not when an outage ends.
            with contextlib.suppress(*OUTAGES):
                self._broker.client.get(attempt.task_id)
                spare_published_chain(self._broker.client, request, attempt.task_id)
                # Key-value backends keep the first success of a run, with its time.
                if first := cut_off_attempt(self._broker.client, attempt, request=request):
                    began = min(began, first.started_at)
            is_noted = has_return_note(request, attempt)  # The note follows the chord's count.
            if is_noted or _has_returned(request, began):  # It died in a hook.
                count_members_once(request.task.backend)
                if not is_noted:
                    count_if_missing(self._broker.client, request, states.SUCCESS)
                note_return_before_death(request, attempt)
                if death.cause == "time_limit":
                    backend = request.task.backend
                    result = backend.get_result(request.id) if stores_result(request) else None
                    _call_after_return(request, states.SUCCESS, result)
            elif death.cause == "time_limit":
                limit, _ = self._limits(request)
                error = exceptions.TimeLimitExceeded(limit)
                record_failure(request, error)
                _call_after_return(request, states.FAILURE, error)
            else:
                record_failure(request, exceptions.WorkerLostError(death.message))
        elif outcome.state != states.FAILURE:
            note_return_before_death(request, attempt)
            if outcome.state == states.SUCCESS and death.cause == "time_limit":
                _call_after_return(request, states.SUCCESS, outcome.result)
        send_body_if_due(request)
        close_chords_of_chain(request)
        send_body_if_uncounted(request)


def _has_returned(request: Any, since: datetime) -> bool:
    """`update_state` can also store a result, but publishes no chain and counts no member."""
    if request._context.chain or request._context.callbacks or awaits_count(request):
        return False
    return bool(stored_state(request.task.backend, request.id, since) == states.SUCCESS)


def _pass_on_failure(request: Any) -> None:
    """Celery stores a failure before it fails the rest of the chain, and may have been cut off."""
    backend, context = request.task.backend, request._context
    if context.chain and (meta := backend.get_task_meta(request.id))["status"] == states.FAILURE:
        backend.mark_as_failure(
            request.id, meta["result"], meta.get("traceback"), request=context, call_errbacks=False
        )
        for member in chord_members(context.chain):  # Celery 5.7 skips one that has its state.
            backend.on_chord_part_return(member, states.FAILURE, meta["result"])


def _drop_sent_callbacks(request: Any, attempt: Attempt) -> None:
    """An earlier attempt may have published them, and then failed to store its result."""
    canvas = request._payload[2] or {}
    has_callbacks = canvas.get("chain") or canvas.get("callbacks")
    if has_callbacks and outcomes_of(request, attempt).has_sent_callbacks():
        canvas.update(chain=None, callbacks=None)


def _is_handed_on(info: Any) -> bool:
    return isinstance(info.retval, exceptions.Retry | exceptions.Ignore)


def _call_success_hooks(request: Any, result: Any) -> None:
    """As in Celery 5.7, one that raises stops no other. The runtime was lost with the attempt."""
    task = request.task
    with _calling_hook(request):
        task.on_success(result, request.id, request.args, request.kwargs)
    with _calling_hook(request):
        signals.task_success.send(sender=task, result=result, runtime=None)
    _call_after_return(request, states.SUCCESS, result)


def _call_after_return(request: Any, state: str, result: Any) -> None:
    """Lets a base class release its lock after a hard limit, as Celery 5.7 does."""
    with _calling_hook(request):
        request.task.after_return(state, result, request.id, request.args, request.kwargs, None)


@contextlib.contextmanager
def _calling_hook(request: Any) -> Iterator[None]:
    request.task.request_stack.push(request._context)
    try:
        yield
    except Exception:  # It may need state that was lost with the child.
        logger.exception("a hook of %s has raised", request.id)
    finally:
        request.task.request_stack.pop()


def _let_snooze_pass(task: Any) -> None:
    """`autoretry_for` hands what it matches to `retry`, and `Exception` matches a snooze."""
    if "_orig_run" not in vars(task) or "retry" in vars(task):
        return

    def retry(*arguments: Any, **options: Any) -> Any:
        if isinstance(error := options.get("exc"), Snooze):
            raise error
        return type(task).retry(task, *arguments, **options)

    task.retry = retry


def _call_function(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    value = _forks.call(function, *args, **kwargs)
    if (outbox := OUTBOX.get()) is not None:
        outbox.precede_callbacks()
    return value


def _wrap_function(task: Any) -> None:
    """Tells the outbox when it returns, and keeps a forked child's end from counting as the task's.

    The tracer has no hook for that. Its own variable is replaced, since programs inspect `run`.
    """
    if vars(task).get("_cronoq_tracer") is task.__trace__:
        return
    tracer = inspect.unwrap(task.__trace__)
    if inspect.isfunction(tracer):
        for name, cell in zip(tracer.__code__.co_freevars, tracer.__closure__ or (), strict=True):
            if name == "fun":
                cell.cell_contents = functools.partial(_call_function, cell.cell_contents)
    if "_orig_run" in vars(task) and "_cronoq_tracer" not in vars(task):  # for `autoretry_for`
        task._orig_run = functools.partial(_forks.call, task._orig_run)
    task._cronoq_tracer = task.__trace__


def record_failure(request: Any, error: Exception, *, stores_traceback: bool = True) -> None:
    """Does what Celery's tracer does for a task that raises."""
    task, context = request.task, request._context
    count_members_once(task.backend)
    try:
        raise error
    except Exception:  # noqa: BLE001 - raised to give it a traceback
        info = ExceptionInfo()
    traceback = info.traceback if stores_traceback else None
    task.backend.mark_as_failure(
        request.id, error, traceback, request=context, store_result=request.store_errors
    )
    task.request_stack.push(context)
    try:
        task.on_failure(error, request.id, request.args, request.kwargs, info)
        signals.task_failure.send(
            sender=task,
            task_id=request.id,
            exception=error,
            args=request.args,
            kwargs=request.kwargs,
            traceback=error.__traceback__,
            einfo=info,
        )
    finally:
        task.request_stack.pop()
