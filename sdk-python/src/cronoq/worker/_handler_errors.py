"""Maps what a handler raised to its attempt's outcome, and logs it."""

from __future__ import annotations

import asyncio
import logging
import traceback

from cronoq._safe_logger import SafeLogger
from cronoq.attempt import Attempt
from cronoq.outcomes import Cancel, Permanent, Reject, Retryable, Snooze, Suspended, failure_of
from cronoq.steps._lease import Stop
from cronoq.steps._meaning import describe, longest_delay_s, meaning_of, message_of
from cronoq.steps._running import RunningAttempt
from cronoq.transport._reported import Cancelled, Failed, Nacked, Outcome, clean_message

from ._log_handler import LogHandler

logger = SafeLogger("cronoq.worker")


def outcome_of_error(error: BaseException, attempt: Attempt, run: RunningAttempt) -> Outcome:
    """The outcome of a handler that raised; the journal's verdict goes first."""
    if run.journal is not None:
        run.journal.note_uncaught(error)
    if run.journal is not None and (verdict := run.journal.verdict) is not None:
        if isinstance(verdict, Suspended):
            return run.journal.ending
        if not run.journal.yields_to(error):
            error = verdict
    if isinstance(error, asyncio.CancelledError) and run.stop is not None:
        return Cancelled() if run.stop is Stop.ABORTED else run.stop.failure
    try:
        outcome = _outcome(error, attempt, run)
    except Exception:  # formatting runs the exception's own code
        logger.exception("an exception of task %d cannot be read", run.task_id)
        outcome = Failed(
            type(error).__name__,
            permanent=isinstance(error, Permanent),
            failure_info=failure_of(error),
        )
    keeps_log = LogHandler.is_used or (run.feeds is not None and run.feeds.has_logged)
    has_failed = isinstance(outcome, Failed) and not outcome.snoozed
    if keeps_log and has_failed and (feeds := attempt._feeds()) is not None:
        try:
            text = "".join(traceback.format_exception(error)).rstrip()
        except Exception:  # noqa: BLE001 - formatting runs the exception's own code
            text = describe(error)
        feeds.log(text, logging.ERROR)
    return outcome


def _outcome(error: BaseException, attempt: Attempt, run: RunningAttempt) -> Outcome:
    # A cancellation is retried whatever exception it interrupted.
    meaning = error if isinstance(error, asyncio.CancelledError) else meaning_of(error)
    if run.stop is Stop.EXPIRED:
        # WP-24: the task may be another worker's by now; only success counts.
        return run.stop.failure
    if isinstance(meaning, Snooze):
        return Failed(message_of(meaning), retry_after_s=meaning.retry_after_s, snoozed=True)
    if run.stop is Stop.STOPPED and not isinstance(meaning, Permanent | Cancel | Reject):
        # WP-42: libraries turn the cancellation into exceptions of their own.
        return run.stop.failure
    if isinstance(meaning, Cancel):
        reason = message_of(meaning)
        logger.info("task %d cancels itself: %s", run.task_id, clean_message(reason))
        return Cancelled(reason)
    if isinstance(meaning, Reject):
        return Nacked(message_of(meaning))
    if isinstance(meaning, Permanent) or (run.stop is None and attempt.is_last):
        # An integration sets it if its framework has logged the failure already.
        if not getattr(meaning, "is_logged", False):
            logger.error("task %d failed", run.task_id, exc_info=error)
    elif run.stop is None and (not isinstance(error, Retryable) or error.__cause__ is not None):
        # A bare `Retryable` has nothing to add to the task's message.
        logger.warning("handler of task %d failed", run.task_id, exc_info=error)
    if isinstance(meaning, Permanent):
        return Failed(message_of(meaning), permanent=True, failure_info=failure_of(meaning))
    if isinstance(meaning, Retryable):
        after = meaning.retry_after_s
        return Failed(
            message_of(meaning),
            retry_after_s=None if after is None else float(after),
            failure_info=failure_of(meaning),
        ).delayed(longest_delay_s(error))
    if isinstance(error, asyncio.CancelledError):
        return Failed("CancelledError")
    return Failed(describe(error)).delayed(longest_delay_s(error))
