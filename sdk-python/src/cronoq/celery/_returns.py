"""Records that the function of an at-most-once task has returned, for the sake of a redrive.

If the attempt is then cut off, the next one only makes the task succeed. If it fails instead, as
for a result that cannot be stored, only a repeat can repair that, and it takes a second redrive.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

from celery import Task, signals
from celery.backends.base import DisabledBackend

from cronoq import Attempt, TaskInfo
from cronoq._safe_logger import SafeLogger
from cronoq.blocking import Client
from cronoq.errors import CronoqError, PermissionDeniedError, UnsupportedError

from ._broker import broker_of
from ._limits import TimeLimits
from ._messages import warn_once
from ._outages import while_leased
from ._outcomes import journal_of, outcomes_of
from ._repeats import is_at_most_once, is_stopped

logger = SafeLogger("cronoq.celery")

_ADVICE = "the task runs at most once; check its effect, and redrive it again to repeat it"


class Return:
    """The return of the function in one attempt."""

    def __init__(
        self, request: Any, attempt: Attempt, limits: TimeLimits | None, *, stores_result: bool
    ) -> None:
        self._request, self._attempt, self._limits = request, attempt, limits
        task = request.task
        if isinstance(task.backend, DisabledBackend):
            # The note would go to the server, which gets the report next unless there are hooks.
            self._needs_note = _has_hooks(task) or signals.task_postrun.has_listeners(task)
        else:  # A caller may forget a result while hooks run. Django always listens to postrun.
            self._needs_note = not stores_result or _has_hooks(task)
        self.has_happened = self._is_noted = False

    def note(self) -> None:
        """Precedes the hooks."""
        if not self._needs_note:
            return
        self._is_noted = True
        paused = self._limits.paused() if self._limits else contextlib.nullcontext()
        with paused, _warning_on_error(self._request):
            outcomes_of(self._request, self._attempt).note_return(stands=True)

    def note_failure(self) -> None:
        """Follows a failure that Celery's tracer has recorded, and for which errbacks have run."""
        if self._is_noted:
            with _warning_on_error(self._request):
                outcomes_of(self._request, self._attempt).note_return(stands=False)
        self._note_late_failure()

    def note_interruption(self) -> None:
        """Follows an exception that the tracer lets through, unless an outcome is stored."""
        if not self._is_noted:
            self._note_late_failure()

    def _note_late_failure(self) -> None:
        if not self.has_happened:
            return
        request, attempt = self._request, self._attempt
        with _warning_on_error(request):
            try:  # The journal first, since the backend may be what has failed.
                journal_of(request, attempt).note_late_failure(attempt.number)
            except CronoqError:  # such as a cancel that has ended the task
                if isinstance(request.task.backend, DisabledBackend):
                    raise
                outcomes_of(request, attempt).note_late_failure(attempt.number)


def _has_hooks(task: Any) -> bool:
    return signals.task_success.has_listeners(task) or any(
        getattr(getattr(task, name), "__func__", None) is not getattr(Task, name)
        for name in ("on_success", "after_return")
    )


@contextlib.contextmanager
def _warning_on_error(request: Any) -> Iterator[None]:
    try:
        yield
    except PermissionDeniedError, UnsupportedError:
        warn_once(
            "the worker may not signal its tasks, so a redrive may repeat "
            "an at-most-once function that has returned"
        )
    except Exception as error:  # noqa: BLE001 - it would replace the task's own outcome
        logger.warning(
            "cannot note that %s has returned, so a redrive may repeat it: %r", request.id, error
        )


def note_return_before_death(request: Any, attempt: Attempt) -> None:
    """The server records a time limit like a failure of the function, and results expire."""
    if _runs_at_most_once(request):
        with _warning_on_error(request):
            journal_of(request, attempt).note_return(stands=True)


def _runs_at_most_once(request: Any) -> bool:
    return is_at_most_once(request.task, broker_of(request.app).options.at_most_once)


def has_return_note(request: Any, task: Attempt | TaskInfo) -> bool:
    """Whether an attempt of an at-most-once task has noted that its function has returned."""
    return _runs_at_most_once(request) and outcomes_of(request, task).has_returned()


def refusal_of_redrive(client: Client, request: Any, attempt: Attempt) -> str | None:
    """Says why a redrive must not repeat a function that has returned, or may have.

    The refusal is the last attempt for the next redrive, which therefore runs.
    """
    last = attempt.number - 1
    places = journal_of(request, attempt), outcomes_of(request, attempt)
    if any(each.has_failed_late(last) for each in places):
        return f"attempt {last} failed after the function had returned, and {_ADVICE}"
    backend = request.task.backend
    if isinstance(backend, DisabledBackend) or not (kept_s := backend.prepare_expires(None)):
        return None
    records = while_leased(lambda: client.detail(attempt.task_id)).attempts
    if not records or not is_stopped(record := records[-1]):
        return None
    if datetime.now(UTC) - (record.ended_at or record.started_at) < timedelta(seconds=kept_s):
        return None
    return f"attempt {record.number} was cut off, any result of it has expired, and {_ADVICE}"
