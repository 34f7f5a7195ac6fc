"""`run_task`: runs a handler to its task's end in this process, against scripted surroundings."""

from __future__ import annotations

import asyncio
import collections
import functools
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from cronoq._codec.payload import Codec
from cronoq._iterators import repeatable
from cronoq._proto import task_pb2, workers_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.app._task_function import TaskFunction
from cronoq.attempt import Attempt, Interceptor
from cronoq.failures import FailureInfo
from cronoq.outcomes import Cancel, Permanent, ReceiveTimeoutError, SubtaskFailedError, failure_of
from cronoq.spec import NO_PAYLOAD, TaskSpec, TaskStatus
from cronoq.steps._execution import REPLACE_CALL
from cronoq.steps._journal import Entry
from cronoq.steps._meaning import meaning_of
from cronoq.steps._running import RunningAttempt
from cronoq.steps._waits import entry_kind
from cronoq.transport._convert import fill_failure, read_spec
from cronoq.transport._reported import (
    Cancelled,
    Completed,
    Failed,
    Nacked,
    Outcome,
    Restarted,
    Suspension,
    clean_message,
)
from cronoq.worker._handlers import AnyHandler, Handler

from ._local_host import default_codec, entry_of, prepare, with_kind_defaults
from ._replayed_output import LAST_STEP
from ._simulated_task import WAIT_S_MAX, WAITS_MAX, SimulatedTask
from ._subtask_options import subtask_problem

DEFAULT_MAX_ATTEMPTS = 3
# So many entries that a replay passes by mean that names differ from attempt to attempt.
SKIPPED_MAX = 50

_logger = SafeLogger("cronoq")

Signals = Mapping[str, Any] | Iterable[tuple[str, Any]]
Execute = Callable[[Handler, Attempt, RunningAttempt], Awaitable[Outcome]]


@dataclass(slots=True)
class TaskRun:
    """How a task ended, or where it came to rest.

    Attributes:
        status: Terminal, or `BLOCKED` at a wait that nothing was scripted for, or `READY` after
            the last of `max_restarts`.
        message: Why it did not succeed.
        steps: Names of the steps that ran and were recorded, in order, once for each try.
        subtasks: What it submitted, by the name of the wait, with decoded payloads.
        compensations: What would now run, by name and in that order; likewise decoded.
        restarts: The payload of each restart.
        waiting_for: Names of the waits at which it is blocked.
        log: Its log lines.
        chunks: Its live output, decoded.
        failure: The code and details of its failure, if the handler gave any.
        snoozes: The delay of each snooze, in seconds.
    """

    codec: Codec = field(repr=False)
    status: TaskStatus = TaskStatus.RUNNING
    message: str = ""
    output: bytes = b""
    content_type: str = ""
    steps: list[str] = field(default_factory=list)
    subtasks: dict[str, TaskSpec] = field(default_factory=dict)
    compensations: dict[str, TaskSpec] = field(default_factory=dict)
    restarts: list[Any] = field(default_factory=list)
    waiting_for: list[str] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    chunks: list[Any] = field(default_factory=list)
    failure: FailureInfo | None = None
    snoozes: list[float] = field(default_factory=list)

    def value(self, as_type: Any = Any) -> Any:
        """Returns what a client would get as result.

        Raises:
            AssertionError: The task did not succeed.
        """
        if self.status is not TaskStatus.SUCCEEDED:
            raise AssertionError(self._state())
        return self.codec.decode(self.output, self.content_type, as_type)

    def _state(self) -> str:
        return f"the task is {self.status.name.lower()}: {self.message}".removesuffix(": ")


class _Script:
    """What the test supplies, and which of it has not been used."""

    def __init__(
        self,
        signals: Signals,
        subtasks: Mapping[str, Any],
        steps: Mapping[str, Any],
        interceptors: Sequence[Interceptor],
    ) -> None:
        self.interceptors: Sequence[Interceptor] = repeatable(interceptors)
        self.signals: dict[str, collections.deque[Any]] = collections.defaultdict(collections.deque)
        for name, payload in signals.items() if isinstance(signals, Mapping) else signals:
            self.signals[name].append(payload)
        self.subtasks = subtasks
        self._steps = steps
        self.used: set[tuple[str, str]] = set()
        self.last_task_id = 1000

    def replace_call(self, name: str, call: functools.partial[Any]) -> Callable[[], Any]:
        LAST_STEP.set(name)
        if name not in self._steps:
            return call
        self.used.add(("step", name))
        given = self._steps[name]
        if _is_error(given):
            return functools.partial(_raise, given)
        if not callable(given):
            return lambda: given
        if call.func is asyncio.to_thread:
            return functools.partial(asyncio.to_thread, given, *call.args[1:], **call.keywords)
        return functools.partial(given, *call.args, **call.keywords)

    def unused(self) -> list[str]:
        names = [("step", name) for name in self._steps]
        names += [("subtask", name) for name in self.subtasks]
        names += [("signal", name) for name, unread in self.signals.items() if unread]
        return [f"{what} {name!r}" for what, name in names if (what, name) not in self.used]


def _is_error(value: object) -> bool:
    return issubclass(value if isinstance(value, type) else type(value), BaseException)


def _status_after(error: BaseException | type[BaseException]) -> TaskStatus:
    """How a task ends whose handler raises this error in every attempt."""
    kind = error if isinstance(error, type) else type(meaning_of(error))
    if issubclass(kind, Permanent):
        return TaskStatus.FAILED
    return TaskStatus.CANCELLED if issubclass(kind, Cancel) else TaskStatus.DEAD_LETTERED


def _raise(error: BaseException) -> None:
    raise error


def _warn_of_ignored_options(
    declared: TaskSpec, max_attempts: int | None, fields: Mapping[str, Any]
) -> None:
    """Logs, since `warnings.warn` would fail existing tests that treat warnings as errors."""
    budget = declared.retry.max_attempts if declared.retry else 0
    matters = {
        "retry": budget and budget != DEFAULT_MAX_ATTEMPTS and not max_attempts,
        "timeout": declared.timeout and "timeout_s" not in fields,
        "deadline": (declared.deadline_in or declared.deadline_at) and "deadline" not in fields,
    }
    for name in ("key", "priority", "tags"):
        matters[name] = getattr(declared, name) and name not in fields
    if ignored := [name for name, is_ignored in matters.items() if is_ignored]:
        _logger.warning(
            "run_task ignores the options of %r (%s); pass its .spec(...) as the payload",
            declared.kind,
            ", ".join(ignored),
        )


class _Driver:
    """Runs one task; a subtask that is scripted as a handler gets a driver of its own."""

    def __init__(self, script: _Script, codec: Codec, execute: Execute, max_restarts: int) -> None:
        self._script = script
        self._codec = codec
        self._execute = execute
        self._max_restarts = max_restarts
        self._result = TaskRun(codec)
        self._skipped_s = 0.0
        self._first_seen_s: dict[int, float] = {}  # `_skipped_s` at the first wait for an instant
        self._task: SimulatedTask

    async def run(
        self, handler: AnyHandler, payload: Any, max_attempts: int | None, fields: Mapping[str, Any]
    ) -> TaskRun:
        payload = with_kind_defaults(handler, payload)
        fields = dict(fields)
        outputs, on_progress = fields.pop("outputs", None) or {}, fields.pop("on_progress", None)
        prepared, lease = prepare(handler, payload, self._codec, fields, self._script.interceptors)
        if isinstance(handler, TaskFunction) and not isinstance(payload, TaskSpec):
            _warn_of_ignored_options(handler._spec, max_attempts, fields)
        retry = payload.retry if isinstance(payload, TaskSpec) else None
        budget = max_attempts or (retry.max_attempts if retry else 0) or DEFAULT_MAX_ATTEMPTS
        task = self._task = SimulatedTask(self._codec, lease, budget, outputs, on_progress)
        result = self._result
        while result.status is TaskStatus.RUNNING:
            known = {(what, first or name) for what, first, name in task.entries}
            run = task.next_attempt()
            outcome = await self._execute(prepared, Attempt(run, task), run)
            assert run.journal is not None
            _require_replayed(known - run.journal.called, outcome)
            if not task.refusal:
                await self._follow(outcome)
            if task.refusal:
                self._end(TaskStatus.FAILED, task.refusal)
        result.steps = task.steps
        result.log, result.chunks = task.kept_lines.values, task.kept_chunks.values
        if result.status.is_terminal and result.status is not TaskStatus.SUCCEEDED:
            result.compensations = dict(reversed(task.compensations.items()))
        return result

    def _end(
        self, status: TaskStatus, message: str = "", failure: FailureInfo | None = None
    ) -> None:
        message = clean_message(message)
        self._result.status, self._result.message, self._result.failure = status, message, failure

    async def _follow(self, outcome: Outcome) -> None:
        task, result = self._task, self._result
        match outcome:
            case Completed() | Restarted() if task.recorded:
                task.forget_unrecorded_output()
                return  # The last step is replayed too.
            case Completed(output, content_type):
                if len(output) > (limit := task.max_output_bytes):
                    task.refusal = f"output too large ({len(output)} > {limit})"
                result.output, result.content_type = output, content_type
                self._end(TaskStatus.SUCCEEDED)
            case Restarted(payload, content_type):
                task.restart(payload, content_type)
                result.restarts.append(self._codec.decode(payload, content_type, Any))
                if len(result.restarts) >= self._max_restarts:
                    self._end(TaskStatus.READY, f"it has restarted {self._max_restarts} times")
            case Failed(message, permanent=True):
                self._end(TaskStatus.FAILED, message, outcome.failure_info)
            case Nacked(message, unknown_change) if unknown_change:
                self._end(TaskStatus.FAILED, message)
            case Failed(message) | Nacked(message):
                failed = outcome if isinstance(outcome, Failed) else task.reject(message)
                if failed is not None and failed.snoozed:
                    result.snoozes.append(failed.retry_after_s or 0)
                if failed is not None and not task.may_retry(failed):
                    self._end(TaskStatus.DEAD_LETTERED, failed.message, failed.failure_info)
            case Cancelled(reason):
                self._end(TaskStatus.CANCELLED, reason)
            case Suspension(waits, first):
                if not waits:
                    task.forget_unrecorded_output()
                    return  # It was stopped to be replayed.
                await self._wait(waits, first)
        task.pass_on_progress()

    async def _wait(self, waits: Sequence[workers_pb2.JournalWait], first: str) -> None:
        task = self._task
        task.renew_budget()
        if len(waits) > WAITS_MAX:
            task.refusal = f"{len(waits)} waits exceed max_waits ({WAITS_MAX})"
        elif any(math.inf > _limit_s(wait) > WAIT_S_MAX for wait in waits):
            task.refusal = "a wait's limit exceeds one year"
        for wait in waits:
            if wait.HasField("limit_unix_ns"):
                self._first_seen_s.setdefault(wait.limit_unix_ns, self._skipped_s)
            if wait.HasField("subtask") and not task.refusal:
                task.refusal = subtask_problem(wait.name, wait.subtask, wait.kind_defaults)
        if task.refusal:
            return
        if first:
            # If a wait is over already, a server opens only that one.
            waits = [wait for wait in waits if self._is_over_at_once(wait)][:1] or waits
        for wait in waits:
            if wait.HasField("subtask"):
                self._result.subtasks[wait.name] = task.decoded(wait.subtask)
        ending = waits
        if first:
            task.lease.journal += 2 * (len(waits) - 1)
            ending = [min(waits, key=self._left_s)]
        blocked, longest_s = [], 0.0
        for wait in ending:
            longest_s = max(longest_s, self._left_s(wait))
            if (entry := await self._entry(wait)) is None:
                blocked += [one.name for one in waits] if first else [wait.name]
            else:
                entry.kind, entry.first = entry_kind(wait), first
                is_signal = bool(wait.signal) and entry.state == task_pb2.ENTRY_STATE_DONE
                task.add("wait", entry, rows=2 + is_signal)
        self._skipped_s += longest_s
        if blocked:
            self._result.waiting_for = blocked
            self._end(TaskStatus.BLOCKED, f"nothing is scripted for {', '.join(blocked)}")

    def _left_s(self, wait: workers_pb2.JournalWait) -> float:
        """How soon a wait ends.

        An instant comes nearer only from its first wait on: the handler may have just computed it
        from the real clock, which earlier waits have not moved.
        """
        if self._is_scripted(wait):
            return -math.inf
        if not wait.HasField("limit_unix_ns"):
            return _limit_s(wait)
        return max(0.0, _limit_s(wait) - self._skipped_s + self._first_seen_s[wait.limit_unix_ns])

    def _is_over_at_once(self, wait: workers_pb2.JournalWait) -> bool:
        return not wait.HasField("subtask") and (self._is_scripted(wait) or _limit_s(wait) == 0)

    def _is_scripted(self, wait: workers_pb2.JournalWait) -> bool:
        if wait.HasField("subtask"):
            return bool({wait.name, wait.subtask.kind} & self._script.subtasks.keys())
        return bool(self._script.signals.get(wait.signal))

    async def _entry(self, wait: workers_pb2.JournalWait) -> Entry | None:
        """How a wait ends; None if it never does."""
        if not self._is_scripted(wait):
            if _limit_s(wait) == math.inf:
                return None
            return entry_of(wait.name, ReceiveTimeoutError() if wait.signal else None, self._codec)
        if wait.signal:
            return entry_of(wait.name, self._script.signals[wait.signal].popleft(), self._codec)
        name = wait.name if wait.name in self._script.subtasks else wait.subtask.kind
        self._script.used.add(("subtask", name))
        given = self._script.subtasks[name]
        if _is_error(given):
            if not isinstance(given, SubtaskFailedError):
                text = getattr(given, "__name__", str(given))
                given = SubtaskFailedError(
                    text, status=_status_after(given), failure=failure_of(given)
                )
        elif callable(given):
            return await self._run_subtask(wait, given)
        return entry_of(wait.name, given, self._codec)

    async def _run_subtask(self, wait: workers_pb2.JournalWait, handler: Any) -> Entry | None:
        message = wait.subtask
        payload = message.payload if message.content_type else NO_PAYLOAD
        spec = replace(
            read_spec(message), payload=payload, skip_kind_defaults=not wait.kind_defaults
        )
        starter = self._task.lease
        self._script.last_task_id += 1
        fields: dict[str, Any] = {
            "task_id": self._script.last_task_id,
            "pool": message.pool or starter.pool,
            "priority": message.priority or starter.priority,
            "trace_context": message.trace_context or starter.trace_context,
        }
        driver = _Driver(self._script, self._codec, self._execute, self._max_restarts)
        ended = await driver.run(handler, spec, message.retry.max_attempts, fields)
        if not ended.status.is_terminal:
            return None
        entry = Entry(name=wait.name, message=ended.message, task_id=fields["task_id"])
        entry.content, entry.content_type = ended.output, ended.content_type
        entry.status = ended.status  # type: ignore[assignment]
        fill_failure(entry.failure, ended.failure)
        has_succeeded = ended.status is TaskStatus.SUCCEEDED
        entry.state = task_pb2.ENTRY_STATE_DONE if has_succeeded else task_pb2.ENTRY_STATE_FAILED
        return entry


def _limit_s(wait: workers_pb2.JournalWait) -> float:
    if wait.HasField("limit_unix_ns"):
        return max(0.0, wait.limit_unix_ns / 1e9 - time.time())
    return max(0.0, wait.limit_s) if wait.HasField("limit_s") else math.inf


def _require_replayed(skipped: set[tuple[str, str]], outcome: Outcome) -> None:
    if len(skipped) > (0 if isinstance(outcome, Completed | Restarted) else SKIPPED_MAX):
        what, name = min(skipped)
        raise AssertionError(
            f"{what} {name!r} was recorded, but a replay did not reach it: a name or a decision "
            "depends on something outside the steps"
        )


async def _drive(
    execute: Execute,
    handler: AnyHandler,
    payload: Any,
    script: _Script,
    codec: Codec | None,
    max_attempts: int | None,
    max_restarts: int,
    fields: Mapping[str, Any],
) -> TaskRun:
    driver = _Driver(script, codec or default_codec(handler, payload), execute, max_restarts)
    token = REPLACE_CALL.set(script.replace_call)
    try:
        result = await driver.run(handler, payload, max_attempts, fields)
    finally:
        REPLACE_CALL.reset(token)
    if unused := script.unused():
        raise AssertionError(f"scripted but never used: {', '.join(unused)}; {result._state()}")
    return result


async def _run_shielded(prepared: Handler, attempt: Attempt, run: RunningAttempt) -> Outcome:
    """Uses a task of its own, so that cancelling the test is not taken for a failed attempt."""
    running = asyncio.create_task(prepared.run_async(attempt, run, is_test=True))
    try:
        return await asyncio.shield(running)
    finally:
        running.cancel()


async def run_task(
    handler: AnyHandler,
    payload: Any = NO_PAYLOAD,
    *,
    signals: Signals = (),
    subtasks: Mapping[str, Any] | None = None,
    steps: Mapping[str, Any] | None = None,
    codec: Codec | None = None,
    max_attempts: int | None = None,
    max_restarts: int = 100,
    interceptors: Sequence[Interceptor] = (),
    **fields: Any,
) -> TaskRun:
    """Runs a handler until its task ends, replaying it after every step.

    Sleeps and backoffs pass at once, and a receive without a signal times out. A `first` is won by
    the first wait that has a signal or no time left, then by the first scripted subtask, and then
    by the shortest limit. A server's default limits apply.

    Args:
        handler: A handler, or a task function of an `App`.
        payload: What a client would submit; for a task function, `function.spec(...)`.
        signals: Payloads by name, or pairs of name and payload to send a name several times.
        subtasks: By the wait's name or the kind: an output, an exception, or a handler to run.
        steps: By name: a result, an exception, or a function to call with the step's arguments.
        codec: When None, the app's or JSON.
        max_attempts: When None, that of the spec or the one that its kind declares, or 3.
        max_restarts: Stops an endless task after so many.
        interceptors: Entered around each attempt; those of an app apply only if given here.
        fields: Attributes of the attempts, `outputs` and `on_progress`, as for `run_handler`.

    Raises:
        AssertionError: Something scripted was never used, or a replay took another path.
    """

    async def execute(prepared: Handler, attempt: Attempt, run: RunningAttempt) -> Outcome:
        if not prepared.is_async:
            return await asyncio.to_thread(prepared.run_blocking, attempt, run, is_test=True)
        return await _run_shielded(prepared, attempt, run)

    script = _Script(signals, subtasks or {}, steps or {}, interceptors)
    return await _drive(
        execute, handler, payload, script, codec, max_attempts, max_restarts, fields
    )


def run_task_blocking(
    handler: AnyHandler,
    payload: Any = NO_PAYLOAD,
    *,
    signals: Signals = (),
    subtasks: Mapping[str, Any] | None = None,
    steps: Mapping[str, Any] | None = None,
    codec: Codec | None = None,
    max_attempts: int | None = None,
    max_restarts: int = 100,
    interceptors: Sequence[Interceptor] = (),
    **fields: Any,
) -> TaskRun:
    """`run_task` for tests without an event loop; a sync handler runs on the calling thread."""
    runner = asyncio.Runner()  # As in a worker, all replays share one loop.

    async def execute(prepared: Handler, attempt: Attempt, run: RunningAttempt) -> Outcome:
        if prepared.is_async:
            return runner.run(_run_shielded(prepared, attempt, run))
        return prepared.run_blocking(attempt, run, is_test=True)

    script = _Script(signals, subtasks or {}, steps or {}, interceptors)
    driving = _drive(execute, handler, payload, script, codec, max_attempts, max_restarts, fields)
    try:
        driving.send(None)  # With this `execute` it never suspends, so it needs no loop.
    except StopIteration as end:
        result: TaskRun = end.value
        return result
    finally:
        runner.close()
    raise AssertionError("the driver suspended")
