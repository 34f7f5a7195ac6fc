"""Test helpers: run a handler without a server, or start a server with a manual clock.

The handler is called just as a worker would call it: its signature is read, the payload goes
through the codec, and its end becomes an outcome. The server is the program `cronoq-server`, in
memory, on a free port.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import shutil
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from cronoq._codec.payload import Codec
from cronoq._proto import task_pb2, testing_pb2, workers_pb2
from cronoq.attempt import Attempt, Interceptor
from cronoq.client._frozen_clock import FROZEN_CLOCKS, FrozenClock
from cronoq.failures import FailureInfo
from cronoq.options import ClientOptions, Seconds, or_environment, seconds
from cronoq.spec import NO_PAYLOAD, TaskSpec
from cronoq.steps._running import RunningAttempt
from cronoq.transport._calls import Caller, Response
from cronoq.transport._client_connection import Connection
from cronoq.transport._connection import Method
from cronoq.transport._convert import instant_of, read_spec
from cronoq.transport._endpoint import parse_configured
from cronoq.transport._reported import (
    Cancelled,
    Completed,
    Failed,
    Nacked,
    Outcome,
    Restarted,
    Suspension,
)
from cronoq.views import Progress
from cronoq.worker._handlers import AnyHandler, Handler

from ._local_host import LocalHost, default_codec, prepare, with_kind_defaults
from ._task_driver import TaskRun, run_task, run_task_blocking

__all__ = [
    "HandlerOutcome",
    "OpenWait",
    "TaskRun",
    "TestServer",
    "find_server",
    "run_handler",
    "run_handler_blocking",
    "run_task",
    "run_task_blocking",
    "start_test_server",
]


@dataclass(frozen=True, slots=True)
class OpenWait:
    """What a suspended handler waits for: a signal, a subtask, or else only its limit."""

    signal: str = ""
    subtask: TaskSpec | None = None
    limit_s: float | None = None
    limit_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class HandlerOutcome:
    """How a handler ended.

    Attributes:
        output: What it returned, encoded; None if it did not return.
        content_type: Of the output.
        failure: Message of a failure; None if it did not fail.
        is_permanent: Whether the failure ends the task.
        retry_after_s: Wait that the handler asked for, with a failure or a snooze.
        is_cancelled: Whether the handler cancelled its task.
        rejection: Reason for which the handler gave the attempt back.
        waits: What it is suspended for, by name; empty if it is not suspended.
        journal: The given journal and the steps of this attempt, to pass to the next.
        log: Its log lines.
        chunks: Its live output, decoded.
        first: Name of the `first` that `waits` belong to; empty if it waits for all.
        restart: The encoded payload and content type with which it restarted; None if it did not.
        failure_info: The code and details of a failure, if it was given any.
        snooze: Reason for which the handler put its task off; None if it did not.
    """

    codec: Codec
    output: bytes | None = None
    content_type: str = ""
    failure: str | None = None
    is_permanent: bool = False
    retry_after_s: float | None = None
    is_cancelled: bool = False
    rejection: str | None = None
    waits: Mapping[str, OpenWait] = field(default_factory=dict, hash=False)
    journal: dict[str, Any] = field(default_factory=dict, compare=False)
    log: Sequence[str] = field(default=(), compare=False)
    chunks: Sequence[Any] = field(default=(), compare=False)
    first: str = ""
    restart: TaskSpec | None = None
    failure_info: FailureInfo | None = None
    snooze: str | None = None

    def value(self, as_type: Any = Any) -> Any:
        """Returns what a client would get as result.

        Raises:
            AssertionError: The handler did not return.
        """
        if self.waits:
            raise AssertionError(f"the handler waits for {list(self.waits)}: add them to journal=")
        if self.output is None:
            raise AssertionError(f"the handler did not succeed: {self.failure or self}")
        return self.codec.decode(self.output, self.content_type, as_type)


def _prepare(
    handler: AnyHandler,
    payload: Any,
    host: LocalHost,
    fields: dict[str, Any],
    interceptors: Sequence[Interceptor],
) -> tuple[Handler, Attempt, RunningAttempt]:
    payload = with_kind_defaults(handler, payload)
    prepared, lease = prepare(handler, payload, host.codec, fields, interceptors)
    run = host.begin(lease)
    return prepared, Attempt(run, host), run


def _handler_outcome(outcome: Outcome, host: LocalHost) -> HandlerOutcome:
    make = functools.partial(
        HandlerOutcome, host.codec, journal=host.journal, log=host.lines, chunks=host.chunks
    )
    match outcome:
        case Completed(output, content_type):
            return make(output=output, content_type=content_type)
        case Failed(reason, retry_after_s=retry_after_s, snoozed=True):
            return make(snooze=reason, retry_after_s=retry_after_s)
        case Failed(message, permanent, retry_after_s):
            return make(
                failure=message,
                is_permanent=permanent,
                retry_after_s=retry_after_s,
                failure_info=outcome.failure_info,
            )
        case Nacked(reason):
            return make(rejection=reason)
        case Cancelled():
            return make(is_cancelled=True)
        case Suspension(waits, first):
            return make(waits={wait.name: _open_wait(wait) for wait in waits}, first=first)
        case Restarted(payload, content_type):
            return make(restart=TaskSpec(payload=payload, content_type=content_type))


def _open_wait(wait: workers_pb2.JournalWait) -> OpenWait:
    return OpenWait(
        wait.signal,
        read_spec(wait.subtask) if wait.HasField("subtask") else None,
        wait.limit_s if wait.HasField("limit_s") else None,
        instant_of(wait.limit_unix_ns) if wait.HasField("limit_unix_ns") else None,
    )


async def run_handler(
    handler: AnyHandler,
    payload: Any = NO_PAYLOAD,
    *,
    codec: Codec | None = None,
    outputs: Mapping[int, Any] | None = None,
    on_progress: Callable[[Progress], object] | None = None,
    journal: Mapping[str, Any] | None = None,
    interceptors: Sequence[Interceptor] = (),
    **fields: Any,
) -> HandlerOutcome:
    """Runs a handler as a worker would: a sync one in a thread.

    Args:
        handler: A handler, or a task function of an `App`.
        payload: What a client would submit; for a task function, `function.spec(...)`.
        codec: When None, the app's or JSON.
        outputs: Outputs of parents by task id; a `ParentResult` for one that did not succeed.
        on_progress: Called with each progress the handler reports.
        journal: Results of steps and waits by name: a value, None for a sleep that is over, or a
            `StepFailedError`, `ReceiveTimeoutError` or `SubtaskFailedError`. A wait that has the
            name of an earlier step is given as `wait:NAME`, and a `first` as its `Winner`.
        interceptors: Entered around each attempt; those of an app apply only if given here.
        fields: Attributes of the attempt: `task_id`, `number`, `kind`, `key`, `is_last` and so on.
    """
    host = LocalHost(
        codec or default_codec(handler, payload), outputs or {}, on_progress, journal or {}
    )
    cancellations: list[asyncio.CancelledError] = []

    @contextlib.contextmanager
    def noting(_attempt: Attempt) -> Iterator[None]:
        try:
            yield
        except asyncio.CancelledError as error:
            cancellations.append(error)
            raise

    prepared, attempt, run = _prepare(handler, payload, host, fields, [noting, *interceptors])
    if not prepared.is_async:
        return _handler_outcome(
            await asyncio.to_thread(prepared.run_blocking, attempt, run, is_test=True), host
        )
    # In the test's own task, to which fixtures bind sessions and context variables.
    outcome = await prepared.run_async(attempt, run, is_test=True)
    if cancellations and (test := asyncio.current_task()) and test.cancelling():
        raise cancellations[0]
    return _handler_outcome(outcome, host)


def run_handler_blocking(
    handler: AnyHandler,
    payload: Any = NO_PAYLOAD,
    *,
    codec: Codec | None = None,
    outputs: Mapping[int, Any] | None = None,
    on_progress: Callable[[Progress], object] | None = None,
    journal: Mapping[str, Any] | None = None,
    interceptors: Sequence[Interceptor] = (),
    **fields: Any,
) -> HandlerOutcome:
    """Runs a sync handler as a worker would, on the calling thread; see `run_handler`."""
    host = LocalHost(
        codec or default_codec(handler, payload), outputs or {}, on_progress, journal or {}
    )
    prepared, attempt, run = _prepare(handler, payload, host, fields, interceptors)
    return _handler_outcome(prepared.run_blocking(attempt, run, is_test=True), host)


_SERVING = "serving gRPC on "
_ADVANCE = Method("Testing", "Advance", task_pb2.Empty)
_SETTLE = Method("Testing", "Settle", task_pb2.Empty)
_SETTLE_ATTEMPTS = Method("Testing", "SettleAttempts", testing_pb2.SettleAttemptsResponse)
# To advance is to do everything that falls due on the way.
_ADVANCE_TIMEOUT_S = 300.0


class TestServer:
    """An in-memory server with a manual clock; see `start_test_server`.

    Attributes:
        endpoint: Where it listens, for clients and workers.
    """

    __test__ = False  # pytest: this is not a test.

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        _, token = or_environment(endpoint, None)
        try:
            options = ClientOptions(endpoint=endpoint, token=token)
        except ValueError:  # A malformed token is no obstacle without authentication.
            options = ClientOptions(endpoint=endpoint)
        self._connection = Connection(options, parse_configured(endpoint, tls=False))
        self._caller = Caller(options, self._connection)
        self._clock = FROZEN_CLOCKS[self._connection.endpoint] = FrozenClock()

    async def advance(self, by: Seconds) -> None:
        """Moves its clock forward and returns when all that fell due has been done.

        On the way it waits up to 2 s of real time for each attempt that it starts, and 20 s in all.

        Args:
            by: How far, seconds or a timedelta.

        Raises:
            ValueError: The duration is negative.
        """
        if seconds(by) < 0:
            raise ValueError("advance: time goes forward only")
        self._clock.advances += 1
        await self._call(_ADVANCE, testing_pb2.AdvanceRequest(seconds=seconds(by)))

    async def settle(self, *, handlers: bool = False, timeout: Seconds = 10.0) -> None:
        """Returns when everything that is due has been done.

        Args:
            handlers: Also wait until no attempt is running.
            timeout: Real time that those get, seconds.

        Raises:
            TimeoutError: Attempts were still running by then.
        """
        if not handlers:
            await self._call(_SETTLE, task_pb2.Empty())
            return
        request = testing_pb2.SettleAttemptsRequest(timeout_s=seconds(timeout))
        if running := (await self._call(_SETTLE_ATTEMPTS, request, request.timeout_s)).running:
            raise TimeoutError(f"settle: {running} attempts still run after {request.timeout_s} s")

    def advance_blocking(self, by: Seconds) -> None:
        """Moves its clock forward, for tests without an event loop; see `advance`."""
        asyncio.run(self.advance(by))

    def settle_blocking(self, *, handlers: bool = False, timeout: Seconds = 10.0) -> None:
        """Returns when everything that is due has been done; see `settle`."""
        asyncio.run(self.settle(handlers=handlers, timeout=timeout))

    async def _call(self, method: Method[Response], request: Any, waits_s: float = 0) -> Response:
        ends_at = asyncio.get_running_loop().time() + _ADVANCE_TIMEOUT_S + waits_s
        return await self._caller.call(method, request, idempotent=False, ends_at=ends_at)

    def close(self) -> None:
        """Closes the connection to it."""
        FROZEN_CLOCKS.pop(self._connection.endpoint, None)
        self._connection.close()


def find_server() -> str:
    """Returns the server's program: CRONOQ_SERVER of the environment, or `cronoq-server`.

    The latter is looked for beside this Python interpreter, then on the path.

    Raises:
        FileNotFoundError: It was not found; the message says how to install it.
    """
    if named := os.environ.get("CRONOQ_SERVER"):
        return named
    beside = str(Path(sys.executable).parent)
    path = os.pathsep.join((beside, os.environ.get("PATH", os.defpath)))
    found = shutil.which("cronoq-server", path=path)
    if found is None:
        raise FileNotFoundError(
            "cronoq-server was not found: in a clone of cronoq, run pip install ./server, "
            "or name one in CRONOQ_SERVER"
        )
    return found


@contextlib.asynccontextmanager
async def start_test_server(
    *, command: str | None = None, args: Sequence[str] = ()
) -> AsyncIterator[TestServer]:
    """Starts `cronoq-server --test-clock` on a free port of this machine, for a `with` block.

    Args:
        command: The program; when None, what `find_server` finds.
        args: More arguments, such as `--config` and a path.

    Raises:
        FileNotFoundError: There is no such program; says how to get it.
        OSError: The program cannot be started.
        RuntimeError: It exited during startup; the message includes its output.
    """
    program = command or find_server()
    fixed = ("--test-clock", "--grpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0")
    # The server would take that variable for a setting.
    environment = {name: value for name, value in os.environ.items() if name != "CRONOQ_SERVER"}
    environment["CRONOQ_TEST_WATCH_STDIN"] = "1"  # It exits when this process dies.
    process = await asyncio.create_subprocess_exec(
        program, *fixed, *args, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=environment
    )
    stderr_lines: list[str] = []
    reading = asyncio.ensure_future(_read_all(process.stderr, stderr_lines))
    try:
        server = TestServer(await _serving_endpoint(process, reading, stderr_lines))
        try:
            async with server._clock.cleanups:
                yield server
        finally:
            server.close()
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
        await process.wait()
        await reading


async def _serving_endpoint(
    process: Process, reading: asyncio.Future[None], stderr_lines: list[str]
) -> str:
    assert process.stdout is not None
    async for line in process.stdout:
        text = line.decode(errors="replace").strip()
        if text.startswith(_SERVING):
            return text.removeprefix(_SERVING)
        stderr_lines.append(text)
    await reading
    raise RuntimeError("the server ended before it served:\n" + "\n".join(stderr_lines))


async def _read_all(source: asyncio.StreamReader | None, stderr_lines: list[str]) -> None:
    """Reads to the end, so that the server is not held up; keeps the beginning."""
    assert source is not None
    async for line in source:
        if len(stderr_lines) < 100:
            stderr_lines.append(line.decode(errors="replace").rstrip())
