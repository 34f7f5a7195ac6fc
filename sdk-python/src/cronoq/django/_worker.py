"""Runs Django's tasks: one cronoq worker for each queue, with threads or child processes."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

from django.conf import settings
from django.urls import get_script_prefix, set_script_prefix
from django.utils import timezone, translation

from cronoq import (
    Attempt,
    Cancel,
    Client,
    PayloadError,
    Permanent,
    Reject,
    Retryable,
    ScheduleSpec,
    Snooze,
    Worker,
    _forks,
)
from cronoq._django_child import after_setup
from cronoq._safe_logger import SafeLogger
from cronoq._start_guard import check_start
from cronoq._tracebacks import error_message
from cronoq.app._schedule_watch import ScheduleWatch
from cronoq.app._schedules import SyncPostponedError, finish_sync, sync_schedules
from cronoq.errors import CronoqError, TooLargeError
from cronoq.operations import ScheduleInfo
from cronoq.outcomes import failure_of, with_failure
from cronoq.steps._lease import Stop
from cronoq.steps._meaning import longest_delay_s, meaning_of
from cronoq.worker import ChildDeath, Interrupted, RunOptions, WorkerGroup
from cronoq.worker._group import until_available
from cronoq.worker._shutdown import run_loop, run_with_signals
from cronoq.worker.processes._host import ChildHost

from . import _coroutines as coroutines
from . import _imports as imports
from . import _results as results
from ._backend import Backend
from ._connections import clean_connections, close_before_fork, return_pooled, roll_back
from ._tasks_api import base, normalize_json, signals, task_backends

logger = SafeLogger("cronoq.worker")

_KEEP_APART = "give each project on this server its own queues and its own names in SCHEDULES"
# Other errors may pass, such as that of a lazy sequence which reads the database.
_UNFIT_RESULT = (TypeError, ValueError, RecursionError, PayloadError, TooLargeError)


class DjangoWorkers:
    """The `WorkerSource` of a backend.

    Attributes:
        client_token: A token that may list tasks, for `until_empty`.
    """

    def __init__(
        self,
        backend: Backend,
        *,
        name: str = "",
        on_connect: Callable[[str], object] = lambda _: None,
    ) -> None:
        self._backend = backend
        self._name = name or f"{socket.gethostname()}:{os.getpid()}"
        self.client_token = backend.token
        self._on_connect = on_connect
        self._schedules: list[ScheduleSpec] = []
        self._served: set[str] = set()
        self._watching: asyncio.Task[None] | None = None  # It ends with the loop.

    def pools(self) -> list[str]:
        """Returns the backend's queues."""
        return sorted(self._backend.queues or ["default"])

    def worker(self, pool: str, **options: Any) -> Worker:
        """Returns a worker that takes every task of a queue."""
        backend = self._backend
        self._served.add(pool)
        worker = Worker(
            endpoint=backend.endpoint,
            token=backend.worker_token,
            tls=backend.tls,
            pool=pool,
            name=self._name,
            on_connect=lambda _: self._on_connect(pool),
            on_abort=coroutines.on_abort,
            **options,
        )
        worker.default_handler(self._handle)
        worker.on_child_death(self._announce_death)
        return worker

    async def put_schedules(self) -> int:
        """Makes the server's schedules match `SCHEDULES`, if there is such an option."""
        if self._backend.config.schedules is None:
            self._watching = asyncio.create_task(self._warn_of_leftovers())
            return 0
        try:
            saved, is_postponed = await self._sync(), False
        except SyncPostponedError:
            saved, is_postponed = 0, True
        self._watching = asyncio.create_task(self._watch(is_postponed))
        return saved

    async def _sync(self) -> int:
        async with self._admin_client() as client:
            sync = functools.partial(sync_schedules, client, self._schedules, self._is_own)
            return await until_available(sync)

    async def _watch(self, is_postponed: bool) -> None:
        if is_postponed:
            await finish_sync(self._admin_client, self._sync)
        await ScheduleWatch(self._admin_client, self._schedules, _KEEP_APART).run()

    async def _warn_of_leftovers(self) -> None:
        """They are not removed, since the settings of another worker may declare them."""
        with contextlib.suppress(CronoqError):
            async with self._admin_client() as client:
                names = [info.name for info in await client.schedules() if self._is_own(info)]
            if names:
                logger.warning(
                    "these schedules still run, although there is no option SCHEDULES: %s; set "
                    "it to {} to remove them",
                    ", ".join(names),
                )

    def _is_own(self, info: ScheduleInfo) -> bool:
        """Those in other queues may be another project's."""
        is_served = not self._backend.queues and info.pool in self._served
        return self._backend.owns_schedule(info.name) and (is_served or info.pool in self.pools())

    def _admin_client(self) -> Client:
        backend = self._backend
        return Client(
            backend.endpoint,
            token=backend.admin_token,
            tls=backend.tls,
            deadline=backend.config.timeout,
        )

    def run(self, options: RunOptions, until: Future[None] | None = None) -> bool:
        """Runs until a signal, `max_tasks` or `until`, which hands running tasks back.

        Returns:
            Whether it was `until` that ended it.

        Raises:
            CronoqError: The server refuses the worker or a schedule, or no child can start.
            ValueError: An option is out of its range.
        """
        check_start(self._backend.endpoint)
        self._schedules = self._backend.schedules()  # Imports the project's code: not on the loop.
        return_pooled()
        load = after_setup(functools.partial(_load_workers, self._backend.alias, self._name))
        group, is_signalled = WorkerGroup.of(self, options, load=load), False

        async def stop_at_change() -> None:
            await asyncio.wrap_future(until or Future())
            if not is_signalled:
                await group.stop(drain_timeout=0)

        async def stop_at_signal(may_drain: bool) -> None:
            nonlocal is_signalled
            is_signalled = True
            await group.stop(drain_timeout=None if may_drain else 0)

        async def serve() -> None:
            watching = asyncio.create_task(stop_at_change())
            try:
                await group.run()
            finally:
                watching.cancel()

        with group.template():
            run_loop(run_with_signals(serve, stop_at_signal))
        return until is not None and until.done() and not is_signalled

    def before_fork(self) -> None:
        """Closes the connections to databases and caches."""
        close_before_fork()

    def _announce_death(self, attempt: Attempt, death: ChildDeath) -> None:
        with clean_connections(is_alone=isinstance(attempt._host, ChildHost)):
            if death.is_final:
                _, result = self._load(attempt)
                self._announce_failure(attempt, result, death.message)
            elif death.cause == "stop":
                self._announce_abort(attempt, self._load(attempt)[1])

    def _announce_abort(self, attempt: Attempt, result: Any) -> None:
        """Follows a timeout or a cancel, after which only the server knows if the task goes on."""
        try:
            info = self._backend.client.get(attempt.task_id)
            is_last = info.status.is_terminal and info.attempt == attempt.number
            message = info.message or info.status.name.lower()
        except CronoqError:
            is_last, message = attempt.is_last, attempt.cancel_reason
        if is_last:
            self._announce_failure(attempt, result, message)

    def _announce_failure(self, attempt: Attempt, result: Any, message: str) -> None:
        self._add_history(attempt, result)
        self._finish(result, "FAILED", errors=[*result.errors, results.read_error(message)])

    def _add_history(self, attempt: Attempt, result: Any) -> None:
        """Asks the server for the earlier attempts, unless the result has them."""
        if attempt.number == 1 or result.errors:
            return
        try:
            records = self._backend.client.detail(attempt.task_id).attempts
        except CronoqError as error:  # the worker's token may not allow it
            logger.warning("the result of task %s lacks its earlier attempts: %s", result.id, error)
            return
        if earlier := [record for record in records if record.number < attempt.number]:
            results.apply_history(result, earlier)

    def _handle(self, attempt: Attempt) -> results.Output:
        if settings.FORCE_SCRIPT_NAME and get_script_prefix() == "/":
            set_script_prefix(settings.FORCE_SCRIPT_NAME)  # `django.setup` sets only its thread's.
        with clean_connections(is_alone=isinstance(attempt._host, ChildHost)):
            call, result = self._load(attempt)  # What an import activates is meant to last.
            with _restoring_locale():
                return self._execute(attempt, call, result)

    def _load(self, attempt: Attempt) -> tuple[results.Call, Any]:
        backend, key = self._backend, attempt.key or str(attempt.task_id)
        try:
            call = results.read_call(attempt.payload, attempt.content_type)
        except PayloadError as error:
            raise Permanent(error_message(error)) from error
        try:
            return call, results.load_result(backend.alias, key, attempt.kind, attempt.pool, call)
        except Exception as error:
            # If Django enqueued a plain function, it is a task in another release.
            if call.enqueued_at or not isinstance(error, results.NotATaskError):
                imports.wait_for_another_worker(attempt, error, backend.config.import_timeout)
            raise Retryable(error_message(error)) from error

    def _execute(self, attempt: Attempt, call: results.Call, result: Any) -> results.Output:
        task, now = result.task, timezone.now()
        earlier = attempt.number - 1 - imports.replay_waits(attempt)
        workers = [results.UNKNOWN_WORKER] * earlier + [self._name]
        results.update(result, "RUNNING", started_at=now, last_attempted_at=now, worker_ids=workers)
        context = [base.TaskContext(task_result=result)] if task.takes_context else []
        signals.task_started.send_robust(type(self._backend), task_result=result)
        has_returned = False
        try:
            if task.takes_context:
                self._add_history(attempt, result)
            with _forks.boundary:
                value = coroutines.call_task(attempt, task, *context, *result.args, **result.kwargs)
            has_returned = True
            value = normalize_json(value)
            output = results.Output(value, self._name)
            _check_size(output, attempt)
        except Interrupted:  # The server decides whether the task runs again.
            roll_back()
            if _is_aborted(attempt):
                self._announce_abort(attempt, result)
            raise
        except BaseException as error:
            roll_back()  # The receivers of `task_finished` must not write into its transaction.
            message = error_message(error)
            if has_returned and isinstance(error, _UNFIT_RESULT):
                # It has done its work, and would return the same again.
                outcome: Exception = Permanent(message)
            else:
                outcome = self._outcome(error, message, attempt, call, len(workers))
            if _is_aborted(attempt):
                self._announce_abort(attempt, result)
            elif isinstance(outcome, Permanent | Cancel):
                # Within the except block: Django's receiver logs the current exception.
                self._announce_failure(attempt, result, message)
            raise outcome from error
        if _is_aborted(attempt):
            self._announce_abort(attempt, result)
        else:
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
        if isinstance(meant, Snooze):
            return Snooze(meant.retry_after_s or 0, meant.message)
        if isinstance(meant, Permanent):
            return with_failure(Permanent(message), failure_of(meant))
        retry_after = meant.retry_after_s if isinstance(meant, Retryable) else None
        retries = self._retries(attempt, call)
        is_retried = retries > 0 or isinstance(meant, Retryable)
        if is_retried and not self._is_last(attempt, if_unknown=0 < retries < number):
            retry = with_failure(Retryable(message, retry_after=retry_after), failure_of(meant))
            if (delay_s := longest_delay_s(error)) > (retry_after or 0):
                # WP-17: as a second error, the delay cannot shorten the backoff of the first.
                return ExceptionGroup("retry", [retry, Retryable(message, retry_after=delay_s)])
            return retry
        return with_failure(Permanent(message), failure_of(meant))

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


@contextlib.contextmanager
def _restoring_locale() -> Iterator[None]:
    """Undoes a change of the language or time zone: a child runs all its tasks in one context."""
    language = translation.get_language()
    # Django cannot make a default zone of `TIME_ZONE = None`.
    zone = timezone.get_current_timezone() if settings.TIME_ZONE else None
    try:
        yield
    finally:
        if zone is not None:
            timezone.activate(zone)
        if language is None:
            translation.deactivate_all()
        elif translation.get_language() != language:
            translation.activate(language)


def _is_aborted(attempt: Attempt) -> bool:
    """Whether the server has ended the attempt, so that its function's outcome does not count."""
    return attempt.is_cancelled and attempt._run.stop in (Stop.ABORTED, Stop.LOST)


def _check_size(output: results.Output, attempt: Attempt) -> None:
    """The worker would refuse it only after `task_finished` has announced a success."""
    size, limit = len(results.CODEC.encode(output)[0]), attempt._host.max_output_bytes
    if size > limit:
        raise TooLargeError(
            f"the result takes {size} bytes, but the server's max_message_bytes leaves room for "
            f"{limit}; return a reference to the data instead"
        )


def _load_workers(alias: str, name: str) -> DjangoWorkers:
    """Returns the source of a backend's workers in a spawned child."""
    return DjangoWorkers(task_backends[alias], name=name)
