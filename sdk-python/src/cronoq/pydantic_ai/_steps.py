"""Runs the parts of an agent as steps, and maps their errors to outcomes."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, TypedDict

from pydantic_ai import durable_exec as durable
from pydantic_ai.exceptions import (
    FallbackExceptionGroup,
    ModelContextWindowExceededError,
    ModelFeatureUnsupportedError,
    ModelHTTPError,
    ModelRequestRejectedError,
    UserError,
)

from cronoq._cancel_scopes import ignoring_repeated_cancellation
from cronoq._proto import task_pb2
from cronoq.options import Seconds
from cronoq.outcomes import Cancel, Permanent, Reject, Retryable, Snooze
from cronoq.spec import RetryPolicy
from cronoq.steps import Step, _deferred_cancel
from cronoq.steps._execution import LateRecord, Withdrawn
from cronoq.steps._meaning import describe, has_meaning, mark_permanent, meaning_of
from cronoq.steps._running_steps import RunningStep

from ._names import current_attempt

RETRY_AFTER_MAX_S = 3600.0
# Client errors that can pass: request timeout, conflict, too early, too many requests.
_TRANSIENT_STATUSES = (408, 409, 425, 429)
# No try would fix these, but the agent may: by compacting, or with another `tool_choice`.
_RECOVERABLE = (ModelContextWindowExceededError, ModelFeatureUnsupportedError)


class StepOptions(TypedDict, total=False):
    """The options of `Step`, for model requests or tool calls."""

    retries: int
    retry: RetryPolicy
    timeout: Seconds


def idempotency_key() -> str:
    """Returns the key of the running tool call for outside systems; see `Attempt.idempotency_key`.

    Raises:
        RuntimeError: The caller is not inside a step.
    """
    attempt = current_attempt()
    if attempt._step is None:
        raise RuntimeError("not inside a step")
    return attempt.idempotency_key()


def checked(options: Any, what: str) -> StepOptions:
    """Validates options that a user gave."""
    try:
        Step(what, as_type=Any, **options)
    except (TypeError, ValueError) as error:
        raise UserError(f"invalid step options for {what}: {error}") from error
    valid: StepOptions = options
    return valid


def is_permanent(error: BaseException) -> bool:
    """Whether the same call would fail the same way again."""
    if isinstance(error, FallbackExceptionGroup):
        return all(map(is_permanent, error.exceptions))
    if isinstance(error, ModelHTTPError) and 400 <= error.status_code < 500:
        return error.status_code not in _TRANSIENT_STATUSES
    return isinstance(error, ModelRequestRejectedError) or durable.is_non_retryable(error)


@contextlib.contextmanager
def marking_permanent() -> Iterator[None]:
    """Lets an error that no retry can fix fail the task, if the handler does not catch it."""
    try:
        yield
    except Exception as error:
        if is_permanent(error):
            mark_permanent(error)
        raise


async def run_step(
    name: str,
    options: StepOptions,
    body: Callable[[], Awaitable[Any]],
    *,
    withdraws: bool = False,
    may_recover: bool = False,
    note: Callable[[], Any] = lambda: None,
    preceding: Callable[[], Iterable[tuple[str, Any]]] = tuple,
) -> Any:
    """Runs `body`, which returns JSON values, as a step.

    If the step fails for good, what `note` returns is recorded first; see `note_of_failure`.
    With `may_recover`, the step's tries do not decide on an error that the agent may fix.
    The names and values from `preceding` are recorded before any outcome that a replay repeats.

    Raises:
        Withdrawn: With `withdraws`, for an error on which neither the step's own tries nor its
            timeout decide. The error is its cause.
    """
    outside = contextvars.copy_context()
    # The adapter of 0.5.1 would take a record with changes of `deps` for a failed call.
    current_attempt()._journal.excludes_older_workers = True

    async def record_preceding(step: RunningStep | None) -> None:
        if step is not None:
            for earlier, value in preceding():
                await _record_beside(step, earlier, value, outside)
                # As if it began now: a redrive from that entry must forget this one.
                step.confirmed_before = current_attempt()._journal.confirmed

    async def call() -> Any:
        step = current_attempt()._step
        try:
            with durable.durable_unit_scope():
                result = await body()
        except asyncio.CancelledError:
            if step is not None and step.is_last_try and step.has_timed_out:
                await _record_note(name, note(), step, outside)
            raise
        except Exception as error:
            if isinstance(meaning_of(error), Snooze | Cancel | Reject):
                raise  # These are no tries, also if a model's error has caused them.
            is_recoverable = may_recover and isinstance(error, _RECOVERABLE)
            has_tries = step is not None and step.tries and not is_recoverable
            is_decided = step is None or has_tries or step.has_timed_out or has_meaning(error)
            if withdraws and not is_decided and not current_attempt().is_cancelled:
                raise Withdrawn(describe(error)) from error
            is_final = is_permanent(error) or isinstance(meaning_of(error), Permanent)
            if step is not None and (is_final or step.is_last_try):
                await record_preceding(step)
                await _record_note(name, note(), step, outside)
            if is_permanent(error):
                raise Permanent(describe(error)) from error
            wait_s = durable.model_error_retry_after(error, maximum=RETRY_AFTER_MAX_S)
            if wait_s is not None:
                raise Retryable(describe(error), retry_after=wait_s) from error
            raise
        await record_preceding(step)
        return result

    return await current_attempt().step(Step(name, **options), call)


def _note_names(name: str) -> tuple[str | None, str]:
    """The names of a step's last note, if any, and of its next; a redrive may fail it again."""
    last, number = None, 1
    while is_recorded(following := f"{name}/failure.{number}"):
        last, number = following, number + 1
    return last, following


async def _record_note(
    name: str, value: Any, step: RunningStep, outside: contextvars.Context
) -> None:
    last, following = _note_names(name)
    if value is not None or last is not None:
        await _record_beside(step, following, value, outside)


async def _record_beside(
    step: RunningStep, name: str, value: Any, outside: contextvars.Context
) -> None:
    journal = current_attempt()._journal
    if journal.run.stop is None:
        entry = LateRecord(journal, name, value)
        await asyncio.create_task(entry.run_for(step), context=outside)


async def note_of_failure(name: str) -> Any:
    """What was noted when an earlier attempt failed this step for good; None if it did not."""
    if not has_failed(name):
        return None
    last, _ = _note_names(name)
    return None if last is None else await record(last, None)


def fail_task(message: str) -> BaseException:
    """Fails the task even if a hook catches the error; returns what to raise."""
    return current_attempt()._journal.fail(message)


def is_recorded(name: str) -> bool:
    """Whether an earlier attempt has recorded a result under this name."""
    entry = current_attempt()._journal.steps.get(name)
    return entry is not None and entry.state == task_pb2.ENTRY_STATE_DONE


def has_failed(name: str) -> bool:
    """Whether an earlier attempt has failed this step for good."""
    entry = current_attempt()._journal.steps.get(name)
    return entry is not None and entry.state == task_pb2.ENTRY_STATE_FAILED


def read_record(name: str) -> Any:
    """What an earlier attempt has recorded, without reaching its entry."""
    journal = current_attempt()._journal
    return journal.decode(("step", name), journal.steps[name], Any)


async def record(name: str, value: Any) -> Any:
    """Records JSON values that are known already, or returns those recorded under the name."""
    return await LateRecord(current_attempt()._journal, name, value).run()


async def record_shielded(name: str, value: Any) -> Any:
    """Like `record`, but a cancellation takes effect only at the caller's next wait."""
    recording, cancellation = asyncio.create_task(record(name, value)), None
    while not recording.done():  # The attempt's stop also ends it.
        try:
            with ignoring_repeated_cancellation():
                await asyncio.wait([recording])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        _deferred_cancel.defer(cancellation)
    return recording.result()
