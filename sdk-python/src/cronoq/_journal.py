"""One attempt's view of its task's journal: replays recorded entries and records new ones.

The first failed step, misuse or suspension becomes the attempt's `verdict`. Every later call raises
it again, and it replaces whatever the handler returns. Used from the event loop and from threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import inspect
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Protocol

from ._hints import return_type
from ._outcome import StepRecord, clean_message
from ._payload import Codec
from ._proto import task_pb2, workers_pb2
from ._running import RunningAttempt
from ._transport import post
from .errors import UnsupportedError
from .outcomes import Permanent, StepFailedError, Suspended

NAME_MAX = 256
NAME_RULE = f"a name has 1 to {NAME_MAX} characters and no control characters"
_NAME = re.compile(rf"[^\x00-\x1f\x7f-\x9f\ud800-\udfff]{{1,{NAME_MAX}}}")
INFER: Any = type("Infer", (), {"__repr__": lambda _: "INFER"})()

# Makes a context manager around the function of a step; tracing sets it.
AROUND_STEP: contextvars.ContextVar[Callable[[str], contextlib.AbstractContextManager[Any]]] = (
    contextvars.ContextVar("cronoq_around_step", default=contextlib.nullcontext)
)
_INSIDE: contextvars.ContextVar[tuple[Journal, str] | None] = contextvars.ContextVar(
    "cronoq_inside_step", default=None
)

Entry = task_pb2.JournalEntry


class JournalHost(Protocol):
    """What a journal needs of the worker."""

    codec: Codec

    @property
    def has_journals(self) -> bool:
        """Whether the server keeps journals."""

    @property
    def is_stopping(self) -> bool:
        """Whether no further step may begin."""

    @property
    def max_output_bytes(self) -> int:
        """The most that one report may carry."""

    def record(self, run: RunningAttempt, record: StepRecord) -> None:
        """Reports a step, and calls its `on_durable` at the receipt; callable from any thread."""


class Journal:
    """The journal of one running attempt."""

    def __init__(
        self, run: RunningAttempt, host: JournalHost, entries: Iterable[Entry] = ()
    ) -> None:
        self.codec = host.codec
        self.verdict: BaseException | None = None
        self.open_waits: Sequence[workers_pb2.JournalWait] = ()
        self.calls = 0
        self.dropped_wait: str | None = None
        self._run = run
        self._host = host
        self._steps: dict[str, Entry] = {}
        self._waits: dict[str, Entry] = {}
        for entry in entries:
            if entry.kind == task_pb2.ENTRY_KIND_STEP:
                self._steps[entry.name] = entry
            elif entry.kind != task_pb2.ENTRY_KIND_SIGNAL:
                self._waits[entry.name] = entry
        self._lock = threading.RLock()
        self._used: set[tuple[str, str]] = set()
        self._running: set[str] = set()
        self._wakers: set[Callable[[], None]] = set()
        self._on_idle: Callable[[], None] | None = None
        self._is_closed = False

    def fail(self, message: str) -> BaseException:
        """Fails the task for good, unless there is a verdict already; returns what to raise."""
        return self._decide(Permanent(message))

    def fail_unawaited(self, name: str) -> BaseException:
        """Fails the task, which would otherwise skip a wait such as an approval."""
        return self.fail(
            f"wait {name!r} was never awaited: add await, or in a sync handler use "
            "sleep_blocking, receive_blocking or subtask_blocking"
        )

    def check(self) -> BaseException | None:
        """Returns the verdict that keeps the handler from going on or succeeding, if any."""
        if self.dropped_wait is not None:
            return self.fail_unawaited(self.dropped_wait)
        return self.verdict

    def _decide(self, verdict: BaseException) -> BaseException:
        with self._lock:
            if self.verdict is None:
                self.verdict = verdict
            return self.verdict

    def _claim(self, what: str, name: str) -> None:
        """The checks that every call begins with."""
        self.calls += 1
        if (verdict := self.check()) is not None:
            raise verdict
        if self._run.stop is not None or self._is_closed:
            raise asyncio.CancelledError
        if not self._host.has_journals:
            text = f"{what} {name!r}: unsupported: this server or its store keeps no journals"
            self.fail(text)
            raise UnsupportedError(text)
        if not is_name(name):
            raise self.fail(f"{what} {name!r:.300}: {NAME_RULE}")
        inside = _INSIDE.get()
        if inside is not None and inside[0] is self:
            raise self.fail(f"{what} {name!r} is inside step {inside[1]!r}: steps do not nest")
        if self.open_waits:
            raise self.fail(
                f"{what} {name!r} began beside wait {self.open_waits[0].name!r}: "
                "one wait at a time, or several in one all()"
            )
        if (what, name) in self._used:
            raise self.fail(f"{what} name {name!r} is used twice; in a loop, add the index to it")
        self._used.add((what, name))

    def decode(
        self, name: str, content: bytes, content_type: str, as_type: Any, *, is_signal: bool = False
    ) -> Any:
        """Decodes the content of an entry, or fails the task."""
        try:
            return self.codec.decode(content, content_type, as_type)
        except Exception as error:
            # WP-54: a redrive recognizes the wording for a signal.
            what = f"the signal for '{name}'" if is_signal else f"the result of {name!r}"
            raise self.fail(f"{what} is not decodable: {error}") from error

    # --- steps ----------------------------------------------------------------------------------

    async def step(self, name: str, call: functools.partial[Any], as_type: Any) -> Any:
        """See `Attempt.step`."""
        entry, as_type = self._begin_step(name, call, as_type)
        if entry is not None:
            return self._replay(entry, as_type)
        try:
            try:
                with self._inside(name):
                    value = call()
                    if inspect.isawaitable(value):
                        value = await value
            except Permanent as error:
                value = _Failure(error)
            durable, wake = _waker()
            with self._waking(wake):
                value = self._record(name, value, as_type, wake)
                await durable
        finally:
            self._end_step(name)
        return self._result(name, value)

    def step_blocking(self, name: str, call: functools.partial[Any], as_type: Any) -> Any:
        """See `Attempt.step_blocking`."""
        if asyncio._get_running_loop() is not None:
            raise self.fail(f"step {name!r}: step_blocking would block the event loop; await step")
        entry, as_type = self._begin_step(name, call, as_type)
        if entry is not None:
            return self._replay(entry, as_type)
        try:
            try:
                with self._inside(name):
                    value = call()
                    if inspect.iscoroutine(value):
                        value = asyncio.run(value)
            except Permanent as error:
                value = _Failure(error)
            durable = threading.Event()
            with self._waking(durable.set):
                value = self._record(name, value, as_type, durable.set)
                durable.wait()
        finally:
            self._end_step(name)
        return self._result(name, value)

    def _begin_step(
        self, name: str, call: functools.partial[Any], as_type: Any
    ) -> tuple[Entry | None, Any]:
        """Returns the step's entry if it has one, and the type of its result."""
        with self._lock:
            self._claim("step", name)
            function = call.args[0] if call.func is asyncio.to_thread and call.args else call.func
            try:
                as_type = return_type(function) if as_type is INFER else as_type
            except NameError as error:
                raise self.fail(f"step {name!r}: return hint: {error}; pass as_type") from error
            if name not in self._steps:
                if self._host.is_stopping:
                    raise self._decide(Suspended())
                self._running.add(name)
            return self._steps.get(name), as_type

    def _replay(self, entry: Entry, as_type: Any) -> Any:
        if entry.state == task_pb2.ENTRY_STATE_FAILED:
            raise StepFailedError(entry.message, entry.name)
        return self.decode(entry.name, entry.content, entry.content_type, as_type)

    @contextlib.contextmanager
    def _inside(self, name: str) -> Iterator[None]:
        token = _INSIDE.set((self, name))
        try:
            with AROUND_STEP.get()(name):
                yield
        except Permanent:
            raise
        except (Exception, SystemExit) as error:
            self._decide(error)
            raise
        finally:
            _INSIDE.reset(token)

    def _record(self, name: str, value: Any, as_type: Any, wake: Callable[[], None]) -> Any:
        """Reports a result, and returns it as later attempts will see it."""
        if type(value) is _Failure:
            if value.error is self.verdict:
                raise value.error  # A misuse inside the step is not the step's result.
            record = StepRecord(name, b"", "", value.message, wake)
        else:
            output, content_type = self._encode(name, value)
            value = self.decode(name, output, content_type, as_type)
            record = StepRecord(name, output, content_type, "", wake)
        self._host.record(self._run, record)
        return value

    def _encode(self, name: str, value: Any) -> tuple[bytes, str]:
        try:
            output, content_type = self.codec.encode(value)
        except Exception as error:
            raise self.fail(f"step {name!r}: result not encodable: {error}") from error
        if type(output) is not bytes or type(content_type) is not str or not content_type.isascii():
            raise self.fail(f"step {name!r}: result not encodable: the codec gave no bytes")
        if len(output) > (limit := self._host.max_output_bytes):
            raise self.fail(f"step {name!r}: result too large ({len(output)} > {limit})")
        return output, content_type

    def _end_step(self, name: str) -> None:
        with self._lock:
            self._running.discard(name)
            if self._on_idle is not None and not self._running:
                self._on_idle()

    def _result(self, name: str, value: Any) -> Any:
        # WP-52: after an abort, a receipt does not mean that the record was taken.
        if self._run.stop is not None:
            raise asyncio.CancelledError
        if type(value) is _Failure:
            raise StepFailedError(value.message, name) from value.error
        return value

    # --- waits ----------------------------------------------------------------------------------

    def begin_waits(self, waits: Sequence[workers_pb2.JournalWait]) -> list[Entry] | None:
        """Returns the entries if all waits are over; else the caller has to `suspend`."""
        with self._lock:
            for wait in waits:
                self._claim("wait", wait.name)
            pending = [wait for wait in waits if not self._is_over(wait)]
            if not pending:
                return [self._waits[wait.name] for wait in waits]
            if self._running:
                step = min(self._running)
                raise self.fail(f"wait {pending[0].name!r} began while step {step!r} is running")
            size = workers_pb2.Suspend(waits=pending).ByteSize()
            if size > (limit := self._host.max_output_bytes):
                raise self.fail(f"waits too large ({size} > {limit})")
            self.open_waits = pending
            return None

    def _wait_entry(self, wait: workers_pb2.JournalWait) -> Entry | None:
        return self._waits.get(wait.name)

    def _is_over(self, wait: workers_pb2.JournalWait) -> bool:
        entry = self._wait_entry(wait)
        if entry is not None and entry.kind != entry_kind(wait):
            raise self.fail(f"wait {wait.name!r} is recorded as another kind; give it a new name")
        return entry is not None and entry.state != task_pb2.ENTRY_STATE_OPEN

    def suspend(self) -> BaseException:
        """Ends the attempt with the open waits; returns what to raise."""
        return self._decide(Suspended())

    # --- the attempt's end ----------------------------------------------------------------------

    @contextlib.contextmanager
    def _waking(self, wake: Callable[[], None]) -> Iterator[None]:
        """Calls `wake` if the attempt is told to stop before the block ends."""
        self._wakers.add(wake)
        if self._run.stop is not None:
            wake()
        try:
            yield
        finally:
            self._wakers.discard(wake)

    def interrupt(self) -> None:
        """Wakes whoever waits for a receipt: the attempt was told to stop."""
        for wake in self._wakers.copy():
            wake()

    def _close(self, on_idle: Callable[[], None]) -> bool:
        with self._lock:
            self._is_closed = True
            # Up to megabytes, which should not wait for the cycle collector.
            self._steps.clear()
            self._waits.clear()
            self._on_idle = on_idle
            return bool(self._running)

    async def close(self) -> None:
        """Waits for steps that outlive the handler, so that no retry runs beside them."""
        idle, wake = _waker()
        if self._close(wake):
            with self._waking(wake), contextlib.suppress(asyncio.CancelledError):
                await idle

    def close_blocking(self) -> None:
        """See `close`."""
        idle = threading.Event()
        if self._close(idle.set):
            with self._waking(idle.set):
                idle.wait()


class _Failure:
    """The result of a step that raised `Permanent`."""

    def __init__(self, error: Permanent) -> None:
        self.error = error
        self.message = clean_message(str(error.message)) or "failed"


def is_name(name: object) -> bool:
    """Whether a server accepts this name."""
    return isinstance(name, str) and _NAME.fullmatch(name) is not None


def entry_kind(wait: workers_pb2.JournalWait) -> task_pb2.EntryKind.ValueType:
    """The kind of entry that a wait becomes."""
    if wait.HasField("subtask"):
        return task_pb2.ENTRY_KIND_SUBTASK
    return task_pb2.ENTRY_KIND_RECEIVE if wait.signal else task_pb2.ENTRY_KIND_SLEEP


def _waker() -> tuple[asyncio.Future[None], Callable[[], None]]:
    """A future of the running loop, and a function that resolves it from any thread."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[None] = loop.create_future()
    return future, functools.partial(_resolve, future)


def _resolve(future: asyncio.Future[None]) -> None:
    if asyncio._get_running_loop() is not future.get_loop():
        post(future.get_loop(), _resolve, future)
    elif not future.done():
        future.set_result(None)
