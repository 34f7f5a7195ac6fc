"""Runs blocking calls on the async client, using an event loop in a background thread.

A forked child has no such thread; the first call there makes its own.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import os
import queue
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from itertools import chain
from typing import Any, TypeVar

from cronoq.errors import ClosedError
from cronoq.transport._gevent import run_loop

T = TypeVar("T")

_END = object()
_ABANDONED = object()


class LoopThread:
    """An event loop that runs in the background, for callers that have none."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pid = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._feeders: set[threading.Thread] = set()

    def _begin(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        if sys.is_finalizing():  # Daemon threads no longer run.
            work.close()
            raise ClosedError("the client is closed, since the interpreter is shutting down")
        caller = threading.current_thread()
        if (caller is self._thread or caller in self._feeders) and self._pid == os.getpid():
            work.close()
            raise RuntimeError(
                "a blocking call on its own event loop never ends; "
                "if a generator for submit_many makes it, pass a list instead"
            )
        if self._pid != os.getpid():
            # Forked: the parent's loop has no thread here, and its lock may be held for ever.
            self._lock = threading.Lock()
            self._loop = None
            self._feeders = set()
            self._pid = os.getpid()
        with self._lock:
            if self._loop is None:
                loop = self._loop = asyncio.new_event_loop()
                self._thread = threading.Thread(
                    target=run_loop, args=(loop,), name="cronoq-blocking", daemon=True
                )
                self._thread.start()
            # Under the lock: what is begun before the end of the loop ends with it.
            return asyncio.run_coroutine_threadsafe(work, self._loop)

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine to its end; an interrupt cancels it.

        Raises:
            ClosedError: The loop was ended meanwhile.
            RuntimeError: Called from the loop itself, which would wait for ever.
        """
        return _result(self._begin(work))

    def feed(
        self,
        call: Callable[[Iterable[Any]], Coroutine[Any, Any, T]],
        chunks: Iterable[Iterable[Any]],
    ) -> T:
        """Runs `call` on the chunks' items, and reads each chunk on this thread when it is needed.

        A generator may use a database cursor or thread-local state. Reading it all at once would
        hold the whole list in memory.
        """
        if isinstance(chunks, list):
            return self.run(call(chain.from_iterable(chunks)))
        unread, caller = iter(chunks), threading.current_thread()
        wanted: queue.SimpleQueue[bool] = queue.SimpleQueue()
        answers: queue.SimpleQueue[Any] = queue.SimpleQueue()

        def take() -> Any:
            wanted.put(True)
            item = answers.get()
            if item is _ABANDONED:
                raise asyncio.CancelledError
            return item

        future = None
        try:
            future = self._begin(call(chain.from_iterable(iter(take, _END))))
            future.add_done_callback(lambda _: wanted.put(False))
            try:
                self._feeders.add(caller)
                while wanted.get() and (item := next(unread, _END)) is not _END:
                    answers.put(item)
            finally:
                self._feeders.discard(caller)  # From here on, a signal handler may make calls.
            answers.put(_END)
        except BaseException:
            answers.put(_ABANDONED)
            if future is not None:
                future.cancel()
            raise
        return _result(future)

    def iterate(self, items: AsyncIterator[T]) -> Iterator[T]:
        """Iterates over an async iterator; leaving early closes it."""
        try:
            while (item := self.run(_next(items))) is not None:
                yield item[0]
        finally:
            # The collector gets here on any thread, and at exit, so this must not lock or wait.
            loop, close = self._loop, getattr(items, "aclose", None)
            if loop is not None and close is not None:
                with contextlib.suppress(RuntimeError):  # The loop has just been closed.
                    loop.call_soon_threadsafe(
                        lambda: asyncio.run_coroutine_threadsafe(_close(close), loop)
                    )

    def close(self) -> None:
        """Ends the loop and its thread, and with them the calls that other threads wait for."""
        if self._pid != os.getpid():
            return
        with self._lock:
            loop, thread = self._loop, self._thread
            self._loop = None
        if loop is None or thread is None:
            return
        asyncio.run_coroutine_threadsafe(_cancel_others(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def read_here(items: Iterable[T]) -> Iterable[T]:
    """Reads a lazy argument on the calling thread; a single value stays as it is."""
    is_single = isinstance(items, str | bytes) or not isinstance(items, Iterable)
    return items if is_single else list(items)


def _result(future: concurrent.futures.Future[T]) -> T:
    try:
        return future.result()
    except concurrent.futures.CancelledError as error:
        raise ClosedError("the client is closed") from error
    except BaseException:
        future.cancel()
        raise


async def _close(close: Callable[[], Coroutine[Any, Any, None]]) -> None:
    await close()


async def _cancel_others() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


async def _next(items: AsyncIterator[T]) -> tuple[T] | None:
    try:
        return (await anext(items),)
    except StopAsyncIteration:
        return None
