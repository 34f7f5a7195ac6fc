"""Runs blocking calls on the async client, using an event loop in a background thread.

A forked child has no such thread; the first call there makes its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import os
import queue
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable, Iterator
from functools import partial
from itertools import chain
from types import GeneratorType
from typing import Any, TypeVar

from cronoq.errors import ClosedError
from cronoq.transport._gevent import call_under, main_hub, run_loop

from ._log_queue import LogQueue
from ._snapshots import NextChunk

T = TypeVar("T")

_THREAD_NAME = "cronoq-blocking"
_LOG_QUEUE = LogQueue()
_DEADLOCK_CHECK_S = 1.0
_LOCKING_CODE = (logging.Handler.handle.__code__, logging.Handler.acquire.__code__)
# The loop's thread whose record is being handled. Calls to it could log again, without end.
_LOGGING_FOR = contextvars.ContextVar[threading.Thread]("cronoq_logging_for")


def _log_off_loop(logger: logging.Logger, record: logging.LogRecord) -> bool:
    """A filter that hands a loop's record to another thread, and waits only briefly for it.

    A log handler that makes a blocking call holds its lock until the loop has answered.
    """
    current = threading.current_thread()
    if current.name != _THREAD_NAME or _LOGGING_FOR.get(None) is current:
        return True
    context = contextvars.copy_context()
    context.run(_LOGGING_FOR.set, current)
    _LOG_QUEUE.put(logger, record, context)
    return False


for _logger in map(logging.getLogger, ("cronoq", "cronoq.client", "cronoq.worker")):
    # First, so that other filters see a record once.
    _logger.filters.insert(0, partial(_log_off_loop, _logger))


def _refuse_log_deadlock(loop_thread: threading.Thread | None) -> None:
    """Raises if the loop waits for a log handler whose lock the calling thread holds.

    The user's own loggers have no filter, and a hook or codec may log to them on the loop.
    """
    frame = sys._current_frames().get((loop_thread and loop_thread.ident) or 0)
    if frame is None or frame.f_code not in _LOCKING_CODE:
        return
    handler = frame.f_locals.get("self")
    is_owned = getattr(getattr(handler, "lock", None), "_is_owned", None)
    if is_owned is not None and is_owned():
        raise RuntimeError(
            f"a hook or codec logs to the {type(handler).__name__} that makes this blocking call, "
            "so neither can go on, and the call may yet take effect: keep those records from "
            "the handler with its level or a filter"
        )


class _Call[T]:
    """A coroutine that runs on the loop while another thread waits for it.

    Unlike with a concurrent future, the loop never needs a lock that the waiting thread may hold.
    A signal handler can interrupt that thread anywhere, and then wait for the loop.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        work: Coroutine[Any, Any, T],
        on_end: Callable[[], None] | None = None,
    ) -> None:
        self._loop = loop
        self._work = work
        self._on_end = on_end
        self._task: asyncio.Task[T] | None = None
        self._running = threading.Lock()
        self._running.acquire()
        self.schedule(self._start)
        if loop.is_closed() and self._task is None:  # by a signal handler, just now
            work.close()
            raise ClosedError("the client is closed")

    def schedule(self, callback: Callable[[], object]) -> None:
        """Runs a callback on the loop, unless that is closed."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(callback)

    def cancel(self) -> None:
        """Cancels the coroutine without waiting for it."""
        self.schedule(lambda: self._task and self._task.cancel())

    def result(self, loop_thread: threading.Thread | None = None) -> T:
        """Waits for the coroutine; an interrupt cancels it."""
        try:
            while not self._running.acquire(timeout=_DEADLOCK_CHECK_S):
                _refuse_log_deadlock(loop_thread)
        except BaseException:
            self.cancel()
            raise
        if self._task is None or self._task.cancelled():
            raise ClosedError("the client is closed")
        try:
            return self._task.result()
        finally:
            self._task = None  # Its error's traceback leads here, and to the call's arguments.

    def _start(self) -> None:
        self._task = self._loop.create_task(self._work)
        self._task.add_done_callback(self._end)

    def _end(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled():
            task.exception()  # Otherwise asyncio logs it if the caller has left.
        self._running.release()
        if self._on_end is not None:
            self._on_end()


class LoopThread:
    """An event loop that runs in the background, for callers that have none."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # A signal handler may call while its thread holds it.
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._hub = main_hub()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # Runs on any thread, so it must not lock or wait. At exit, globals may be gone.
        if is_finalizing() or self._loop is None or self._pid != os.getpid():
            return
        loop, self._loop = self._loop, None  # Another finalizer may still make a call.
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(lambda: loop.create_task(_stop_when_idle()))

    def _begin(
        self, work: Coroutine[Any, Any, T], on_end: Callable[[], None] | None = None
    ) -> _Call[T]:
        if sys.is_finalizing():  # Daemon threads no longer run.
            work.close()
            raise ClosedError("the client is closed, since the interpreter is shutting down")
        pid = os.getpid()
        current = threading.current_thread()
        if self._thread in (current, _LOGGING_FOR.get(current)) and self._pid == pid:
            work.close()
            raise RuntimeError("a blocking call on its own event loop never ends")
        if self._pid != pid:
            # Forked: the parent's loop has no thread here, and its lock may be held for ever.
            self._lock = threading.RLock()
            self._loop, self._hub = None, main_hub()
            self._pid = pid
        with self._lock:
            # Under the lock: what is begun before the end of the loop ends with it.
            return _Call(self._loop or call_under(self._hub, self._start), work, on_end)

    def _start(self) -> asyncio.AbstractEventLoop:
        loop = _new_loop_quietly()
        if self._loop is not None:  # A signal handler has made a call meanwhile.
            loop.close()
            return self._loop
        thread = threading.Thread(
            target=_run_and_close, args=(loop,), name=_THREAD_NAME, daemon=True
        )
        thread.start()
        self._loop, self._thread = loop, thread
        return loop

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine to its end; an interrupt cancels it.

        Raises:
            ClosedError: The loop was ended meanwhile.
            RuntimeError: Called from the loop itself, or from a log handler that it waits for.
        """
        return self._begin(work).result(self._thread)

    def feed(
        self,
        call: Callable[[Iterable[Any]], Coroutine[Any, Any, T]],
        chunks: Iterable[Iterable[Any]],
    ) -> T:
        """Runs `call` on the chunks' items, and reads each chunk on this thread when it is needed.

        A generator may use a database cursor or thread-local state. Reading it all at once would
        hold the whole list in memory. `call` must wait for each `NextChunk` among the items.
        """
        if isinstance(chunks, list):
            return self.run(call(chain.from_iterable(chunks)))
        unread = iter(chunks)
        wanted: queue.SimpleQueue[NextChunk | None] = queue.SimpleQueue()

        def items() -> Iterator[Any]:
            while True:
                wanted.put(chunk := NextChunk())
                if not chunk.is_read_soon():
                    yield chunk
                if chunk.items is None:
                    return
                yield from chunk.items

        running = self._begin(call(items()), lambda: wanted.put(None))
        try:
            while (chunk := self._next_wanted(wanted)) is not None:
                chunk.fill(next(unread, None))
                if chunk.is_late:
                    running.schedule(chunk.set)
        except BaseException:
            running.cancel()
            raise
        return running.result()

    def _next_wanted(self, wanted: queue.SimpleQueue[NextChunk | None]) -> NextChunk | None:
        while True:
            with contextlib.suppress(queue.Empty):
                return wanted.get(timeout=_DEADLOCK_CHECK_S)
            _refuse_log_deadlock(self._thread)

    def iterate(self, items: AsyncIterator[T]) -> Iterator[T]:
        """Iterates over an async iterator; leaving early closes it."""
        return _Items(self, items)

    def close(self) -> None:
        """Ends the loop and its thread, and with them the calls that other threads wait for."""
        if self._pid != os.getpid():
            return
        with self._lock:
            loop, thread = self._loop, self._thread
            self._loop = None
        if loop is None or thread is None:
            return
        _Call(loop, _cancel_others()).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()


class _Items(Generator[T]):
    """A blocking iterator that continues after an interrupt, which would finish a generator."""

    def __init__(self, thread: LoopThread, items: AsyncIterator[T]) -> None:
        self._thread: LoopThread | None = thread
        self._reader = _Reader(items)
        self._reading = threading.Lock()

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Passes `inspect.isgenerator`, by which libraries such as Pydantic 1 decide to iterate."""
        return GeneratorType

    def __getattr__(self, name: str) -> Any:
        """Has a native generator's attributes: `inspect.isawaitable` reads them."""
        native = (item for item in range(0))
        if name.startswith("gi_") and self._thread is None:
            native.close()
        return getattr(native, name)

    def send(self, _value: None = None, /) -> T:
        """Returns the next item."""
        if self._reading.locked():
            raise ValueError("generator already executing")
        with self._reading:
            if self._thread is None:
                raise StopIteration
            self._thread.run(self._reader.fill())
            outcome = self._reader.unread.pop()
        if isinstance(outcome, tuple):
            return outcome[0]
        self.close()
        raise outcome or StopIteration

    __next__ = send

    def throw(self, *error: Any) -> T:
        """Closes the iterator and raises the error."""
        self.close()
        return super().throw(*error)

    def close(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """The collector gets here on any thread, and at exit, so this must not lock or wait."""
        thread, self._thread, reader = self._thread, None, self._reader
        if thread is not None and (loop := thread._loop) is not None and not is_finalizing():
            with contextlib.suppress(RuntimeError):  # The loop has just been closed.
                loop.call_soon_threadsafe(
                    lambda: asyncio.run_coroutine_threadsafe(reader.close(), loop)
                )

    __del__ = close


class _Reader[T]:
    """The loop's side of `_Items`. It keeps what arrives for a caller that was interrupted."""

    def __init__(self, items: AsyncIterator[T]) -> None:
        self._items = items
        self._lock = asyncio.Lock()  # An interrupted read may not have ended yet.
        self.unread: list[tuple[T] | Exception | None] = []

    async def fill(self) -> None:
        """Makes `unread` hold an item, an error, or None for the end."""
        async with self._lock:
            if not self.unread:
                try:
                    self.unread.append(await _next(self._items))
                except Exception as error:  # noqa: BLE001 - the caller raises it
                    self.unread.append(error)

    async def close(self) -> None:
        """Closes the iterator."""
        async with self._lock:
            if (close := getattr(self._items, "aclose", None)) is not None:
                await close()


def read_here[T](items: Iterable[T]) -> Iterable[T]:
    """Reads a lazy argument on the calling thread; a single value stays as it is."""
    is_single = isinstance(items, str | bytes) or not isinstance(items, Iterable)
    return items if is_single else list(items)


def _new_loop_quietly() -> asyncio.AbstractEventLoop:
    """Drops asyncio's debug line: a log handler that makes a call would need this loop."""
    maker, logger = threading.get_ident(), logging.getLogger("asyncio")

    def is_of_another_thread(_record: logging.LogRecord) -> bool:
        return threading.get_ident() != maker

    logger.addFilter(is_of_another_thread)
    try:
        return asyncio.new_event_loop()
    finally:
        logger.removeFilter(is_of_another_thread)


def _run_and_close(loop: asyncio.AbstractEventLoop) -> None:
    run_loop(loop)
    loop.close()


async def _stop_when_idle() -> None:
    """Lets background work finish first, such as an `on_submit` hook."""
    while True:
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others)
        await asyncio.sleep(0)  # A dropped iterator is closed by a task that a callback starts.
        if len(asyncio.all_tasks()) == 1:
            break
    loop = asyncio.get_running_loop()
    await loop.shutdown_asyncgens()
    loop.stop()


async def _cancel_others() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


async def _next[T](items: AsyncIterator[T]) -> tuple[T] | None:
    try:
        return (await anext(items),)
    except StopAsyncIteration:
        return None
