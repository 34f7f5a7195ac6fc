"""The journal calls of an `Attempt`: steps, sleeps, signals and subtasks.

After a wait or a failure the handler starts again from the top, and each call that the journal
knows by name returns its recorded result.
"""

from __future__ import annotations

import asyncio
import functools
import math
from collections.abc import Awaitable, Callable, Generator, Sequence
from datetime import datetime, timedelta
from typing import Any, Generic, TypeVar, Unpack, overload

from ._convert import fill_spec, make_spec, read_status, unix_ns
from ._journal import INFER, NAME_RULE, Entry, Journal, JournalHost, is_name
from ._proto import task_pb2, workers_pb2
from ._running import FIRST_USE, RunningAttempt
from .errors import CronoqError
from .options import Seconds, seconds
from .outcomes import ReceiveTimeoutError, SubtaskFailedError
from .spec import NO_PAYLOAD, TaskOptions, TaskSpec

__all__ = ["JournalCalls", "Wait"]

T = TypeVar("T")


class Wait(Generic[T]):
    """A sleep, receive or subtask. Must be awaited or passed to `Attempt.all`."""

    __slots__ = ("_as_type", "_calls_before", "_journal", "_message")

    def __init__(self, journal: Journal, message: workers_pb2.JournalWait, as_type: Any) -> None:
        self._journal = journal
        self._message = message
        self._as_type = as_type
        self._calls_before = journal.calls

    def __del__(self) -> None:
        # A wait that was kept across a journal call is either used, or was collected for an
        # `all` that a failed step prevented.
        if self._journal.calls == self._calls_before:
            self._journal.dropped_wait = self._message.name

    def __bool__(self) -> bool:
        raise self._journal.fail_unawaited(self._message.name)

    def __repr__(self) -> str:
        return f"Wait({self._message.name!r})"

    def __await__(self) -> Generator[Any, None, T]:
        results: list[T] = yield from _wait(self._journal, (self,)).__await__()
        return results[0]

    def _result(self, entry: Entry) -> Any:
        if entry.kind == task_pb2.ENTRY_KIND_SLEEP:
            return None
        if entry.state == task_pb2.ENTRY_STATE_DONE:
            is_signal = entry.kind == task_pb2.ENTRY_KIND_RECEIVE
            return self._journal.decode(
                entry.name, entry.content, entry.content_type, self._as_type, is_signal=is_signal
            )
        if entry.kind == task_pb2.ENTRY_KIND_RECEIVE:
            raise ReceiveTimeoutError(f"no signal {self._message.signal!r} in time", entry.name)
        status = read_status(entry.status or task_pb2.TASK_STATUS_FAILED)
        text = f"subtask {entry.name!r} {status.name.lower()}: {entry.message}".removesuffix(": ")
        raise SubtaskFailedError(text, entry.name, entry.task_id, status, entry.message)


def _results(journal: Journal, waits: Sequence[Wait[Any]]) -> list[Any] | None:
    if not all(isinstance(wait, Wait) for wait in waits):
        raise journal.fail("all() takes sleeps, receives and subtasks, each as one argument")
    entries = journal.begin_waits([wait._message for wait in waits])
    if entries is None:
        return None
    return [wait._result(entry) for wait, entry in zip(waits, entries, strict=True)]


async def _wait(journal: Journal, waits: Sequence[Wait[Any]]) -> list[Any]:
    results = _results(journal, waits)
    if results is not None:
        return results
    try:
        # Calls gathered with this one get to fail now, instead of silently running in sequence.
        await asyncio.sleep(0)
    finally:
        verdict = journal.suspend()
    raise verdict


class JournalCalls:
    """The part of `Attempt` that uses the journal."""

    __slots__ = ("_host", "_run")

    _host: JournalHost
    _run: RunningAttempt

    @property
    def _journal(self) -> Journal:
        run = self._run
        if run.journal is None:
            with FIRST_USE:
                if run.journal is None:
                    run.journal = Journal(run, self._host)
        return run.journal

    @overload
    async def step(
        self, name: str, function: Callable[..., Awaitable[T]], /, *args: Any, **kwargs: Any
    ) -> T: ...
    @overload
    async def step(
        self, name: str, function: Callable[..., T], /, *args: Any, **kwargs: Any
    ) -> T: ...
    async def step(
        self,
        name: str,
        function: Callable[..., Any],
        /,
        *args: Any,
        as_type: Any = INFER,
        **kwargs: Any,
    ) -> Any:
        """Returns the result recorded under `name`, or calls the function and records its result.

        An exception other than `Permanent` is not recorded, and fails the attempt even if the
        handler catches it.

        Args:
            name: Unique among the steps of this task; 1 to 256 characters.
            function: Called on the event loop, and awaited if it is async.
            args: For the function.
            as_type: Type to decode the record into; by default the function's return hint.
            kwargs: For the function.

        Raises:
            StepFailedError: The function raised `Permanent`, now or in an earlier attempt.
            UnsupportedError: The server keeps no journals.
        """
        return await self._journal.step(name, self._bind(name, function, args, kwargs), as_type)

    def step_blocking(
        self,
        name: str,
        function: Callable[..., T],
        /,
        *args: Any,
        as_type: Any = INFER,
        **kwargs: Any,
    ) -> T:
        """`step` for handlers that run in threads."""
        call = self._bind(name, function, args, kwargs)
        result: T = self._journal.step_blocking(name, call, as_type)
        return result

    def _bind(
        self, name: str, function: Any, args: Sequence[Any], kwargs: dict[str, Any]
    ) -> functools.partial[Any]:
        if not callable(function):
            raise self._journal.fail(
                f"step {name!r}: pass the function and its arguments, uncalled"
            )
        return functools.partial(function, *args, **kwargs)

    def sleep(self, name: str, duration: Seconds | datetime) -> Wait[None]:
        """Suspends the task for a duration of up to a year, or until an instant."""
        wait = self._make_wait(name, None, limit=duration)
        if not wait._message.HasField("limit_s") and not wait._message.HasField("limit_unix_ns"):
            raise self._journal.fail(f"wait {name!r}: {duration} is not a duration")
        return wait

    def sleep_blocking(self, name: str, duration: Seconds | datetime) -> None:
        """`sleep` for handlers that run in threads."""
        self.all_blocking(self.sleep(name, duration))

    @overload
    def receive(
        self,
        signal: str,
        as_type: type[T],
        *,
        timeout: Seconds | datetime | None = None,
        name: str | None = None,
    ) -> Wait[T]: ...
    @overload
    def receive(
        self,
        signal: str,
        as_type: Any = Any,
        *,
        timeout: Seconds | datetime | None = None,
        name: str | None = None,
    ) -> Wait[Any]: ...
    def receive(
        self,
        signal: str,
        as_type: Any = Any,
        *,
        timeout: Seconds | datetime | None = None,
        name: str | None = None,
    ) -> Wait[Any]:
        """Suspends the task until it has a signal, and returns that signal's payload.

        Args:
            signal: The name given to `Client.signal`.
            as_type: Type to decode the payload into.
            timeout: A duration or an instant; no limit when None.
            name: Unique among the waits of this task; by default the signal's.

        Raises:
            ReceiveTimeoutError: The time ran out first.
        """
        if not is_name(signal):
            raise self._journal.fail(f"signal {signal!r:.300}: {NAME_RULE}")
        if isinstance(as_type, int | float | timedelta | datetime):
            raise self._journal.fail(f"signal {signal!r}: {as_type} is not a type; pass timeout=")
        wait = self._make_wait(signal if name is None else name, as_type, limit=timeout)
        wait._message.signal = signal
        return wait

    def receive_blocking(
        self,
        signal: str,
        as_type: Any = Any,
        *,
        timeout: Seconds | datetime | None = None,
        name: str | None = None,
    ) -> Any:
        """`receive` for handlers that run in threads."""
        return self.all_blocking(self.receive(signal, as_type, timeout=timeout, name=name))[0]

    def subtask(
        self,
        task: str | TaskSpec,
        payload: Any = NO_PAYLOAD,
        as_type: Any = Any,
        *,
        name: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Wait[Any]:
        """Submits a task once, suspends until it has ended, and returns its output.

        Args:
            task: Its kind or a whole spec, such as `function.spec(...)` of an `App`.
            payload: Value for its handler.
            as_type: Type to decode its output into.
            name: Unique among the waits of this task; by default the kind.
            options: See `TaskSpec`; no key and no dependencies. Pool, priority, tenant and trace
                default to this task's.

        Raises:
            SubtaskFailedError: It ended without success.
        """
        if callable(task):
            raise self._journal.fail(f"subtask {task!r}: pass a kind, or function.spec(arguments)")
        spec = make_spec(task, payload, options)
        return self._make_wait(spec.kind if name is None else name, as_type, spec=spec)

    def subtask_blocking(
        self,
        task: str | TaskSpec,
        payload: Any = NO_PAYLOAD,
        as_type: Any = Any,
        *,
        name: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Any:
        """`subtask` for handlers that run in threads."""
        return self.all_blocking(self.subtask(task, payload, as_type, name=name, **options))[0]

    async def all(self, *waits: Wait[Any]) -> list[Any]:
        """Suspends until all waits are over; returns their results, or raises the first error."""
        return await _wait(self._journal, waits)

    def all_blocking(self, *waits: Wait[Any]) -> list[Any]:
        """`all` for handlers that run in threads; takes `sleep`, `receive` and `subtask`."""
        results = _results(self._journal, waits)
        if results is None:
            raise self._journal.suspend()
        return results

    def _make_wait(
        self,
        name: str,
        as_type: Any,
        *,
        limit: Seconds | datetime | None = None,
        spec: TaskSpec | None = None,
    ) -> Wait[Any]:
        journal = self._journal
        try:
            message = workers_pb2.JournalWait(name=name)
            if isinstance(limit, datetime):
                message.limit_unix_ns = unix_ns(limit)
            elif limit is not None:
                message.limit_s = seconds(limit)
            if spec is not None:
                fill_spec(message.subtask, spec, journal.codec)
        except (CronoqError, TypeError, ValueError, OverflowError) as error:
            raise journal.fail(f"wait {name!r}: {error}") from error
        if not math.isfinite(message.limit_s):
            raise journal.fail(f"wait {name!r}: {limit} is not a duration")
        return Wait(journal, message, as_type)
