"""Runs Django's tasks: one cronoq worker for each queue, and each task on a thread."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

from django import db
from django.utils import timezone

from cronoq import Attempt, PayloadError, Permanent, Reject, Retryable, Seconds, Worker
from cronoq._shutdown import run_with_signals

from . import _results as results
from ._backend import Backend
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
        self._workers = [
            Worker(
                endpoint=backend.endpoint,
                token=backend.config.worker_token or backend.token,
                tls=backend.config.tls,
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

    def run(self) -> None:
        """Runs until a signal or `max_tasks`; raises `GaveUpError` if the server refuses it."""
        asyncio.run(run_with_signals(self._serve, lambda drain: self._stop(None if drain else 0)))

    def interrupt(self) -> None:
        """From another thread: hands running tasks back and waits for the stop."""
        if self._loop is not None:
            asyncio.run(self._stop(0))

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        try:
            await asyncio.gather(*(worker.run() for worker in self._workers))
        finally:
            await self._stop(None)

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
        _close_dead_connections()
        try:
            return self._execute(self._load(attempt), attempt)
        finally:
            db.close_old_connections()

    def _load(self, attempt: Attempt) -> Any:
        alias, key = self._backend.alias, attempt.key or str(attempt.task_id)
        try:
            return results.load_result(alias, key, attempt.kind, attempt.pool, attempt.payload)
        except PayloadError as error:
            raise Permanent(results.error_message(error)) from error
        except Exception as error:
            # Nothing has run, and during a deployment another worker may have the function.
            raise Retryable(results.error_message(error)) from error

    def _execute(self, result: Any, attempt: Attempt) -> results.Output:
        task, now = result.task, timezone.now()
        workers = [results.UNKNOWN_WORKER] * (attempt.number - 1) + [self._name]
        results.update(result, "RUNNING", started_at=now, last_attempted_at=now, worker_ids=workers)
        context = [base.TaskContext(task_result=result)] if task.takes_context else []
        signals.task_started.send_robust(type(self._backend), task_result=result)
        try:
            value = normalize_json(task.call(*context, *result.args, **result.kwargs))
            results.CODEC.encode(value)
        except BaseException as error:
            message = results.error_message(error)
            if attempt.number <= self._backend.config.retries and not isinstance(error, Permanent):
                raise Retryable(message) from error
            # Within the except block: Django's receiver logs the current exception.
            self._finish(result, "FAILED", errors=[results.read_error(message)])
            raise Permanent(message) from None
        self._finish(result, "SUCCESSFUL", _return_value=value)
        return results.Output(value, self._name)

    def _finish(self, result: Any, status: str, **fields: Any) -> None:
        results.update(result, status, finished_at=timezone.now(), **fields)
        signals.task_finished.send_robust(type(self._backend), task_result=result)


def _close_dead_connections() -> None:
    """Also those that the database has closed: a worker may be idle for hours."""
    db.close_old_connections()
    for connection in db.connections.all(initialized_only=True):
        if connection.connection is not None and not connection.is_usable():
            connection.close()
