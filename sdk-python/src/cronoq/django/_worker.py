"""Runs Django's tasks: one cronoq worker for each queue, and each task on a thread."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

from django import db
from django.utils import timezone

from cronoq import Attempt, Cancel, PayloadError, Permanent, Reject, Retryable, Seconds, Worker
from cronoq.errors import CronoqError, TooLargeError
from cronoq.steps._meaning import meaning_of
from cronoq.worker._shutdown import run_with_signals

from . import _imports as imports
from . import _results as results
from ._backend import Backend
from ._connections import close_dead_connections
from ._tasks_api import base, normalize_json, signals

_UNLIMITED = timedelta(days=365)


class DjangoWorker:
    """The workers of one process."""

    def __init__(
        self,
        backend: Backend,
        queues: Sequence[str],
        *,
        slots: int,
        max_tasks: int | None,
        drain_timeout: float,
        on_connect: Callable[[str], object],
    ) -> None:
        self._backend = backend
        self._max_tasks = max_tasks
        self._numbers = itertools.count(1)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_signalled = False
        self._workers = [
            Worker(
                endpoint=backend.endpoint,
                token=backend.worker_token,
                tls=backend.tls,
                pool=queue,
                slots=slots,
                drain_timeout=drain_timeout,
                on_connect=lambda _, queue=queue: on_connect(queue),  # type: ignore[misc]
            )
            for queue in queues
        ]
        self._name = self._workers[0].options.name
        for worker in self._workers:
            worker.default_handler(self._handle)

    def run(self, until: Future[None] | None = None) -> bool:
        """Runs until a signal, `max_tasks` or `until`, which hands running tasks back.

        Returns:
            Whether it was `until` that ended it.

        Raises:
            GaveUpError: The server refuses the worker.
        """
        asyncio.run(run_with_signals(lambda: self._serve(until), self._stop_at_signal))
        return until is not None and until.done() and not self._is_signalled

    async def _serve(self, until: Future[None] | None) -> None:
        self._loop = asyncio.get_running_loop()
        running = asyncio.gather(*(worker.run() for worker in self._workers))
        watching = asyncio.create_task(self._stop_at(until or Future()))
        try:
            await running
        finally:
            await self._stop(None)
            watching.cancel()

    async def _stop_at(self, until: Future[None]) -> None:
        await asyncio.wrap_future(until)
        if not self._is_signalled:
            await self._stop(0)

    async def _stop_at_signal(self, may_drain: bool) -> None:
        self._is_signalled = True
        await self._stop(None if may_drain else 0)

    async def _stop(self, drain_timeout: Seconds | None) -> None:
        await asyncio.gather(*(one.stop(drain_timeout=drain_timeout) for one in self._workers))

    def _handle(self, attempt: Attempt) -> results.Output:
        number = next(self._numbers)
        if self._max_tasks is not None and number > self._max_tasks:
            raise Reject("the worker has reached --max-tasks")
        if number == self._max_tasks:
            assert self._loop is not None
            asyncio.run_coroutine_threadsafe(self._stop(_UNLIMITED), self._loop)
        db.reset_queries()
        close_dead_connections()
        try:
            return self._execute(attempt)
        finally:
            db.close_old_connections()

    def _load(self, attempt: Attempt) -> tuple[results.Call, Any]:
        backend, key = self._backend, attempt.key or str(attempt.task_id)
        try:
            call = results.read_call(attempt.payload)
        except PayloadError as error:
            raise Permanent(results.error_message(error)) from error
        try:
            return call, results.load_result(backend.alias, key, attempt.kind, attempt.pool, call)
        except Exception as error:
            # If Django enqueued a plain function, it is a task in another release.
            if call.enqueued_at or not isinstance(error, results.NotATaskError):
                imports.wait_for_another_worker(attempt, error, backend.config.import_timeout)
            raise Retryable(results.error_message(error)) from error

    def _execute(self, attempt: Attempt) -> results.Output:
        call, result = self._load(attempt)
        task, now = result.task, timezone.now()
        earlier = attempt.number - 1 - imports.replay_waits(attempt)
        workers = [results.UNKNOWN_WORKER] * earlier + [self._name]
        results.update(result, "RUNNING", started_at=now, last_attempted_at=now, worker_ids=workers)
        context = [base.TaskContext(task_result=result)] if task.takes_context else []
        signals.task_started.send_robust(type(self._backend), task_result=result)
        output = None
        try:
            value = normalize_json(task.call(*context, *result.args, **result.kwargs))
            output = results.Output(value, self._name)
            _check_size(output, attempt)
        except BaseException as error:
            message = results.error_message(error)
            if output is None:
                outcome = self._outcome(error, message, attempt, call, len(workers))
            else:  # it has done its work, and would return the same again
                outcome = Permanent(message)
            if isinstance(outcome, Permanent | Cancel):
                # Within the except block: Django's receiver logs the current exception.
                self._finish(result, "FAILED", errors=[results.read_error(message)])
            raise outcome from error
        self._finish(result, "SUCCESSFUL", _return_value=value)
        return output

    def _outcome(
        self, error: BaseException, message: str, attempt: Attempt, call: results.Call, number: int
    ) -> Exception:
        """Decides how an exception ends the attempt."""
        meant = meaning_of(error)
        if isinstance(meant, Cancel):
            return Cancel(meant.reason)
        if isinstance(meant, Reject):
            return Reject(meant.reason)
        if isinstance(meant, Permanent):
            return Permanent(message)
        retry_after = meant.retry_after if isinstance(meant, Retryable) else None
        retries = self._retries(attempt, call)
        is_retried = retries > 0 or isinstance(meant, Retryable)
        if is_retried and not self._is_last(attempt, if_unknown=0 < retries < number):
            return Retryable(message, retry_after=retry_after)
        return Permanent(message)

    def _is_last(self, attempt: Attempt, *, if_unknown: bool) -> bool:
        """Whether the task's budget ends here; older servers have to be asked."""
        if attempt.is_last_known:
            return attempt.is_last
        try:
            return attempt.number >= self._backend.client.get(attempt.task_id).max_attempts
        except CronoqError:
            return if_unknown

    def _retries(self, attempt: Attempt, call: results.Call) -> int:
        """The retries that the task was submitted with; the pool's policy is only for crashes."""
        if call.retries is not None:
            return call.retries
        try:
            policy = self._backend.client.detail(attempt.task_id).spec.retry
        except CronoqError:  # the worker's token may not allow it
            policy = None
        if policy is not None and policy.max_attempts:
            return policy.max_attempts - 1
        return self._backend.config.retries

    def _finish(self, result: Any, status: str, **fields: Any) -> None:
        results.update(result, status, finished_at=timezone.now(), **fields)
        signals.task_finished.send_robust(type(self._backend), task_result=result)


def _check_size(output: results.Output, attempt: Attempt) -> None:
    """The worker would refuse it only after `task_finished` has announced a success."""
    size, limit = len(results.CODEC.encode(output)[0]), attempt._host.max_output_bytes
    if size > limit:
        raise TooLargeError(
            f"the result takes {size} bytes, but the server's max_message_bytes leaves room for "
            f"{limit}; return a reference to the data instead"
        )
