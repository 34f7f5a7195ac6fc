"""The journal calls of an `Attempt`: steps, waits, compensations and restarts.

After a wait or a failure the handler starts again from the top, and each call that the journal
knows by name returns its recorded result.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import math
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime, timedelta
from typing import Any, NoReturn, ParamSpec, Protocol, TypeVar, Unpack, overload

from cronoq._codec.given_types import type_to_send
from cronoq._codec.payload import Codec, require_decodable
from cronoq._proto import needs, task_pb2, workers_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.errors import CronoqError
from cronoq.options import Seconds, seconds
from cronoq.outcomes import Suspended
from cronoq.spec import NO_PAYLOAD, TaskCall, TaskOptions, TaskSpec
from cronoq.transport._convert import fill_spec, given_payload, make_spec, unix_ns
from cronoq.transport._reported import Restarted

from ._execution import CALL_ERRORS, ChangedExecution, CompensationExecution, StepExecution
from ._journal import NAME_RULE, REFUSAL_PAUSE_S, WORKFLOWS_SINCE, Journal, JournalHost, is_name
from ._lease import FIRST_USE
from ._options import INFER, Inferred, Step
from ._outages import outage_in
from ._running import RunningAttempt
from ._waits import AllWaits, FirstWait, Wait, WaitError, Winner

__all__ = ["JournalCalls", "Step", "Wait", "Winner"]

P = ParamSpec("P")
T = TypeVar("T")
T1 = TypeVar("T1")
T2 = TypeVar("T2")
T3 = TypeVar("T3")

_OPTIONS_IN_LEASE = ("pool", "key", "priority", "timeout", "tags", "deadline_in", "deadline_at")

_FNV_OFFSET = 0xCBF29CE484222325
_FNV_PRIME = 0x100000001B3


class _ToThread(Protocol):
    """`asyncio.to_thread`, through which pyright does not infer a step's arguments by itself."""

    async def __call__(self, func: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...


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

    # --- steps ----------------------------------------------------------------------------------

    @overload
    async def step(
        self,
        name: str | Step[Inferred],
        function: _ToThread,
        inner: Callable[P, T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    async def step(
        self,
        name: str | Step[Inferred],
        function: Callable[P, Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    async def step(
        self,
        name: str | Step[Inferred],
        function: Callable[P, T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    async def step(
        self, name: Step[T], function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    async def step(
        self,
        name: str | Step[Any],
        function: Callable[..., object],
        /,
        *args: Any,
        as_type: type[T],
        **kwargs: Any,
    ) -> T: ...
    @overload
    async def step(
        self,
        name: str | Step[Any],
        function: Callable[..., object],
        /,
        *args: Any,
        as_type: Any,
        **kwargs: Any,
    ) -> Any: ...
    async def step(
        self, name: str | Step[Any], function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Returns the result recorded under `name`, or calls the function and records its result.

        An exception other than `Permanent` is not recorded, and fails the attempt even if the
        handler catches it. So does cancelling a running step. An error is raised only once no other
        step is running.

        Args:
            name: Unique among the steps of this task; a `Step` also gives retries and a timeout.
            function: Called on the event loop, and awaited if it is async.
            args: For the function.
            kwargs: For the function, except for `as_type`; see `Step`.

        Raises:
            StepFailedError: The function raised `Permanent` or used up the step's own tries, now
                or in an earlier attempt.
            UnsupportedError: The server keeps no journals.
        """
        return await self._execution(name, function, args, kwargs).run()

    @overload
    def step_blocking(
        self,
        name: str | Step[Inferred],
        function: Callable[P, Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    def step_blocking(
        self,
        name: str | Step[Inferred],
        function: Callable[P, T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    def step_blocking(
        self, name: Step[T], function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    def step_blocking(
        self,
        name: str | Step[Any],
        function: Callable[..., object],
        /,
        *args: Any,
        as_type: type[T],
        **kwargs: Any,
    ) -> T: ...
    @overload
    def step_blocking(
        self,
        name: str | Step[Any],
        function: Callable[..., object],
        /,
        *args: Any,
        as_type: Any,
        **kwargs: Any,
    ) -> Any: ...
    def step_blocking(
        self, name: str | Step[Any], function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """`step` for handlers that run in threads."""
        return self._execution(name, function, args, kwargs).run_blocking()

    def _execution(
        self, name: str | Step[Any], function: Any, args: Sequence[Any], kwargs: dict[str, Any]
    ) -> StepExecution:
        step: Step[Any] = name if isinstance(name, Step) else Step(name)
        if not callable(function):
            raise self._journal.fail(
                f"step {step.name!r}: pass the function and its arguments, uncalled"
            )
        if "as_type" in kwargs:
            step = copy.copy(step)
            step.as_type = kwargs.pop("as_type")
        return StepExecution(self._journal, step, functools.partial(function, *args, **kwargs))

    @property
    def step_name(self) -> str | None:
        """The name of the step whose function the caller is in; None outside a step."""
        step = None if self._run.journal is None else self._run.journal.running.current
        return None if step is None else step.name

    def idempotency_key(self, name: str | None = None) -> str:
        """Returns the key of the step `name` for outside systems: at most 48 ASCII characters.

        It is the same in every attempt, and after a plain redrive. A restart, or a redrive from an
        entry, changes it for the steps that then have no record.

        Raises:
            ValueError: There is no `name`, and the caller is in no step whose name it could take.
        """
        if name is None:
            if (step := self._journal.running.current) is None:
                raise ValueError("idempotency_key: outside a step, name is required")
            if (running := step.steps.by_name) and step.name not in running:
                raise ValueError(
                    f"idempotency_key: this code was started by step {step.name!r}, which has "
                    "ended, and may now work for another; take the key in the step, and pass it on"
                )
            if asyncio._get_running_loop() is not None and asyncio.current_task() is not step.task:
                # Not an error: a step's own child tasks look the same as a shared queue's.
                step.keys_taken_elsewhere += step.task is not None
                if step.keys_taken_elsewhere > 1 and len(running) > 1:
                    _warn_of_shared_key(self._run.kind)
            name = step.name
        entry = self._journal.steps.get(name)
        generation = self._run.message.generation if entry is None else entry.generation
        digest = _FNV_OFFSET
        for byte in name.encode():
            digest = (digest ^ byte) * _FNV_PRIME % 2**64
        prefix = self._run.message.step_key_prefix or self._run.task_id
        return f"{prefix}-{generation}-{digest:016x}"

    async def changed(self, name: str, *, before: str) -> bool:
        """Returns whether to run new code, and records the answer as the step `name`.

        Args:
            name: Unique among the steps of this task.
            before: The step or wait that follows the new code. The answer is False for a task that
                has recorded or tried it already.
        """
        return bool(await ChangedExecution(self._journal, name, before).run())

    def changed_blocking(self, name: str, *, before: str) -> bool:
        """`changed` for handlers that run in threads."""
        return bool(ChangedExecution(self._journal, name, before).run_blocking())

    # --- compensation and restarts --------------------------------------------------------------

    async def compensate(
        self,
        name: str,
        task: str | TaskSpec,
        payload: Any = NO_PAYLOAD,
        **options: Unpack[TaskOptions],
    ) -> None:
        """Registers a subtask that runs if this task fails or is cancelled; does not suspend.

        Register it before the effect that it undoes. Compensations run last first.

        Args:
            name: Unique among the steps of this task.
            task: Its kind or a whole spec; see `subtask`.
            payload: Value for its handler.
            options: See `subtask`.
        """
        await self._compensation(name, task, payload, options).run()

    def compensate_blocking(
        self,
        name: str,
        task: str | TaskSpec,
        payload: Any = NO_PAYLOAD,
        **options: Unpack[TaskOptions],
    ) -> None:
        """`compensate` for handlers that run in threads."""
        self._compensation(name, task, payload, options).run_blocking()

    def _compensation(
        self, name: str, task: str | TaskSpec, payload: Any, options: TaskOptions
    ) -> StepExecution:
        message, spec = task_pb2.TaskSpec(), self._spec(task, payload, options)
        self._fill_subtask(f"compensation {name!r}", message, spec)
        return CompensationExecution(self._journal, name, message, not spec.skip_kind_defaults)

    async def restart(self, payload: Any = NO_PAYLOAD) -> NoReturn:
        """Continues this task from the top with a new payload, an empty journal and a fresh budget.

        It keeps its id, key, options and unread signals, and drops its compensations. Running steps
        end first.

        Args:
            payload: Value for the handler; for a task function, `function.spec(...)`.
        """
        if self._journal.take_pause():
            await asyncio.sleep(REFUSAL_PAUSE_S)
        await self._journal.order.catch_up(self._journal.run)
        try:
            raise self._restarting(payload)
        except CALL_ERRORS as error:
            await self._journal.hold_back(error, [])
            raise

    def restart_blocking(self, payload: Any = NO_PAYLOAD) -> NoReturn:
        """`restart` for handlers that run in threads."""
        self._journal.pause_blocking()
        try:
            raise self._restarting(payload)
        except CALL_ERRORS as error:
            self._journal.hold_back_blocking(error, [])
            raise

    def _restarting(self, payload: Any) -> BaseException:
        journal = self._journal
        with journal.lock:
            journal.require("restart", WORKFLOWS_SINCE)
            journal.end_replay()
            spec = payload if isinstance(payload, TaskSpec) else TaskSpec(payload=payload)
            if spec.kind not in ("", self._run.kind):
                return journal.fail(f"restart: a {self._run.kind!r} cannot become a {spec.kind!r}")
            for option in ("delay", "not_before", "start_in", "start_at"):
                if getattr(spec, option):
                    _warn_of_immediate_restart(option, self._run.kind)
            for option in _OPTIONS_IN_LEASE:
                if _differs(spec, option, self._run, journal.codec):
                    _warn_of_kept_option(option, self._run.kind)
            content, media, given = b"", "", spec.content_type
            if given_payload(spec) is not NO_PAYLOAD:
                content, media = journal.encode("restart: payload", spec.payload, given)
            if given and media:
                given = type_to_send(spec.payload, given, media)
            journal.warn_of_dropped_signals()
            journal.ending = Restarted(content, given or media)
            return journal.decide(Suspended())

    @property
    def journal_fill(self) -> float:
        """How full the journal is, from 0 to 1, by rows or bytes; `restart` empties it."""
        return self._journal.fill(self._run.message)

    @property
    def is_replaying(self) -> bool:
        """Whether an earlier attempt has been here; log lines and chunks are then dropped."""
        return self._run.journal is not None and self._run.journal.is_replaying

    # --- waits ----------------------------------------------------------------------------------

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

    @overload
    def receive_blocking(
        self,
        signal: str,
        as_type: type[T],
        *,
        timeout: Seconds | datetime | None = None,
        name: str | None = None,
    ) -> T: ...
    @overload
    def receive_blocking(
        self,
        signal: str,
        as_type: Any = Any,
        *,
        timeout: Seconds | datetime | None = None,
        name: str | None = None,
    ) -> Any: ...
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

    @overload
    def subtask(
        self, task: TaskCall[T], *, name: str | None = None, **options: Unpack[TaskOptions]
    ) -> Wait[T]: ...
    @overload
    def subtask(
        self,
        task: str | TaskSpec,
        payload: Any = NO_PAYLOAD,
        *,
        as_type: type[T],
        name: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Wait[T]: ...
    @overload
    def subtask(
        self,
        task: str | TaskSpec,
        payload: Any,
        as_type: type[T],
        *,
        name: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Wait[T]: ...
    @overload
    def subtask(
        self,
        task: str | TaskSpec,
        payload: Any = NO_PAYLOAD,
        as_type: Any = INFER,
        *,
        name: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Wait[Any]: ...
    def subtask(
        self,
        task: str | TaskSpec,
        payload: Any = NO_PAYLOAD,
        as_type: Any = INFER,
        *,
        name: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Wait[Any]:
        """Submits a task once, suspends until it has ended, and returns its output.

        Args:
            task: Its kind or a whole spec, such as `function.call(...)` of an `App`.
            payload: Value for its handler.
            as_type: Type to decode its output into; for a `call`, by default the return hint.
            name: Unique among the waits of this task; by default the kind.
            options: See `TaskSpec`; no key and no dependencies. Pool, priority, tenant and trace
                default to this task's.

        Raises:
            SubtaskFailedError: It ended without success.
        """
        spec = self._spec(task, payload, options)
        if as_type is INFER:
            as_type = spec.returns if isinstance(spec, TaskCall) else Any
        return self._make_wait(spec.kind if name is None else name, as_type, spec=spec)

    @overload
    def subtask_blocking(
        self, task: TaskCall[T], *, name: str | None = None, **options: Unpack[TaskOptions]
    ) -> T: ...
    @overload
    def subtask_blocking(
        self,
        task: str | TaskSpec,
        payload: Any = NO_PAYLOAD,
        *,
        as_type: type[T],
        name: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> T: ...
    @overload
    def subtask_blocking(
        self,
        task: str | TaskSpec,
        payload: Any,
        as_type: type[T],
        *,
        name: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> T: ...
    @overload
    def subtask_blocking(
        self,
        task: str | TaskSpec,
        payload: Any = NO_PAYLOAD,
        as_type: Any = INFER,
        *,
        name: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Any: ...
    def subtask_blocking(
        self,
        task: str | TaskSpec,
        payload: Any = NO_PAYLOAD,
        as_type: Any = INFER,
        *,
        name: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Any:
        """`subtask` for handlers that run in threads."""
        return self.all_blocking(self.subtask(task, payload, as_type, name=name, **options))[0]

    # As for `asyncio.gather`, tuples let type checkers unpack what is a list at run time.
    @overload
    async def all(self, a: Wait[T], b: Wait[T1], /) -> tuple[T, T1]: ...
    @overload
    async def all(self, a: Wait[T], b: Wait[T1], c: Wait[T2], /) -> tuple[T, T1, T2]: ...
    @overload
    async def all(
        self, a: Wait[T], b: Wait[T1], c: Wait[T2], d: Wait[T3], /
    ) -> tuple[T, T1, T2, T3]: ...
    @overload
    async def all(self, *waits: Wait[T]) -> list[T]: ...
    async def all(self, *waits: Wait[Any]) -> Any:
        """Suspends until all waits are over; returns their results, or raises the first error."""
        return await AllWaits(self._journal, waits).run()

    @overload
    def all_blocking(self, a: Wait[T], b: Wait[T1], /) -> tuple[T, T1]: ...
    @overload
    def all_blocking(self, a: Wait[T], b: Wait[T1], c: Wait[T2], /) -> tuple[T, T1, T2]: ...
    @overload
    def all_blocking(
        self, a: Wait[T], b: Wait[T1], c: Wait[T2], d: Wait[T3], /
    ) -> tuple[T, T1, T2, T3]: ...
    @overload
    def all_blocking(self, *waits: Wait[T]) -> list[T]: ...
    def all_blocking(self, *waits: Wait[Any]) -> Any:
        """`all` for handlers that run in threads; takes `sleep`, `receive` and `subtask`."""
        return AllWaits(self._journal, waits).run_blocking()

    async def all_settled(self, *waits: Wait[T]) -> list[T | WaitError]:
        """Suspends until all waits are over; returns the result or the error of each."""
        return list(await AllWaits(self._journal, waits, raises=False).run())

    def all_settled_blocking(self, *waits: Wait[T]) -> list[T | WaitError]:
        """`all_settled` for handlers that run in threads."""
        return list(AllWaits(self._journal, waits, raises=False).run_blocking())

    async def first(self, name: str, *waits: Wait[T]) -> Winner[T]:
        """Suspends until one of the waits is over, and returns it or raises its error.

        A losing receive takes no signal, and a losing subtask is cancelled. If several are over at
        once, the order of the arguments decides.

        Args:
            name: Unique among the waits of this task.
            waits: Their names need to be unique only among themselves.
        """
        winner: Winner[T] = await FirstWait(self._journal, name, waits).run()
        return winner

    def first_blocking(self, name: str, *waits: Wait[T]) -> Winner[T]:
        """`first` for handlers that run in threads."""
        winner: Winner[T] = FirstWait(self._journal, name, waits).run_blocking()
        return winner

    def _spec(self, task: str | TaskSpec, payload: Any, options: TaskOptions) -> TaskSpec:
        if callable(task):
            raise self._journal.fail(f"subtask {task!r}: pass a kind, or function.spec(arguments)")
        if isinstance(payload, TaskSpec) and isinstance(task, str):
            _warn_of_spec_as_payload(task)
        return make_spec(task, payload, options)

    def _fill_subtask(self, what: str, message: task_pb2.TaskSpec, spec: TaskSpec) -> None:
        try:
            fill_spec(message, spec, self._journal.codec)
        except CronoqError as error:
            if outage := outage_in(error, what):
                raise self._journal.decide(outage) from error
            raise self._journal.fail(f"{what}: {error}") from error
        if message.key or message.deps:
            raise self._journal.fail(f"{what}: a subtask has no key and no dependencies")
        if message.supersede == task_pb2.SUPERSEDE_WAITING:
            _warn_of_no_debounce(message.kind)
        if (need := needs.of_task_spec(message)).version:
            self._journal.require(f"{what}: {need.field}", need.version)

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
            if as_type is not Any and as_type is not None:
                require_decodable(journal.codec, as_type)
        except (CronoqError, TypeError, ValueError, OverflowError) as error:
            raise journal.fail(f"wait {name!r}: {error}") from error
        if spec is not None:
            self._fill_subtask(f"wait {name!r}", message.subtask, spec)
            message.kind_defaults = not spec.skip_kind_defaults
        if not math.isfinite(message.limit_s):
            raise journal.fail(f"wait {name!r}: {limit} is not a duration")
        return Wait(journal, message, as_type)


@functools.lru_cache(maxsize=1024)
def _warn_of_spec_as_payload(kind: str) -> None:
    SafeLogger("cronoq.worker").warning(
        "the task of kind %r gets a TaskSpec as its payload; to run that spec, "
        "pass it instead of the kind, as in subtask(spec, name=...)",
        kind,
    )


@functools.lru_cache(maxsize=1024)
def _warn_of_shared_key(kind: str) -> None:
    SafeLogger("cronoq.worker").warning(
        "%r repeatedly calls idempotency_key() in asyncio tasks that one of its concurrent steps "
        "has started; work from a shared queue gets that step's key for every step, so take the "
        "key in the step's function, and pass it on",
        kind,
    )


@functools.lru_cache(maxsize=1024)
def _warn_of_no_debounce(kind: str) -> None:
    SafeLogger("cronoq.worker").warning(
        'supersede="waiting" has no effect on the subtask %r; to debounce it, submit it in a step',
        kind,
    )


@functools.lru_cache(maxsize=1024)
def _warn_of_immediate_restart(option: str, kind: str) -> None:
    SafeLogger("cronoq.worker").warning(
        "%s has no effect on a restart of %r; to pause, call attempt.sleep before it", option, kind
    )


@functools.lru_cache(maxsize=1024)
def _warn_of_kept_option(option: str, kind: str) -> None:
    SafeLogger("cronoq.worker").warning(
        "%s has no effect on a restart of %r; the task keeps its options", option, kind
    )


def _differs(spec: TaskSpec, option: str, run: RunningAttempt, codec: Codec) -> bool:
    """Whether a spec sets an option to something other than the running task has."""
    if (value := getattr(spec, option)) in (None, ""):
        return False
    given, own = task_pb2.TaskSpec(), run.own_message()
    try:
        fill_spec(given, TaskSpec(**{option: value}), codec)
    except CronoqError:
        return True
    normal = task_pb2.PRIORITY_NORMAL
    is_same = {
        "pool": given.pool == own.pool,
        "key": given.key == run.key,
        "priority": (given.priority or normal) == (own.priority or normal),
        "timeout": math.isclose(given.timeout_s, own.timeout_s, abs_tol=1e-6),
        "tags": dict(given.tags).items() <= dict(own.tags).items(),
        "deadline_in": False,  # it would count from now
        "deadline_at": given.deadline_unix_ns == own.deadline_unix_ns,
    }
    return not is_same[option]
