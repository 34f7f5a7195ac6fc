"""A thread with one SQLite connection, so that the event loop never waits for the disk.

Rules a change must keep:

1. A connection is used by its own thread only, one operation after the other.
2. Work that is cancelled is interrupted, and waited for: when `run` returns, it has no effect any
   more, or has had all of it.
3. After an error that leaves doubt about a connection it is closed; the next work opens another.
   A write that was rolled back for lack of room leaves none.
"""

from __future__ import annotations

import asyncio
import sqlite3
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

from cronoq_server.stores.base import Unavailable

T = TypeVar("T")

Work = Callable[[sqlite3.Connection], T]

_NO_ROOM = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE)
"""SQLite reports an exceeded quota as a failed write."""


class _Job[T]:
    """One piece of work, and the future of its caller."""

    __slots__ = ("future", "is_dropped", "work")

    def __init__(self, work: Callable[[], T]) -> None:
        self.work = work
        self.future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.is_dropped = False


class DbThread:
    """A thread and its connection.

    Not an executor: its three chained futures take two more turns of the loop per commit.
    """

    def __init__(self, name: str, connect: Callable[[], sqlite3.Connection]) -> None:
        """The thread and its connection are started by the first work."""
        self._connect = connect
        self._jobs: SimpleQueue[_Job[Any] | None] = SimpleQueue()
        self._name = name
        self._is_started = False
        self._lock = threading.Lock()
        self._running: _Job[Any] | None = None
        self._db: sqlite3.Connection | None = None
        self._closed = False

    @property
    def is_connected(self) -> bool:
        """Whether the connection is open, so that work would not open one."""
        return self._db is not None

    async def run(self, work: Work[T]) -> T:
        """Runs work on the thread.

        Raises:
            Unavailable: The database could not do it now, or the thread was closed.
        """
        if self._closed:
            raise Unavailable("this store was closed")
        job = self._submit(partial(self._do, work))
        try:
            return await job.future
        except asyncio.CancelledError:
            if self._interrupt(job):
                job.future = job.future.get_loop().create_future()
                await _ended(job.future)
            raise

    async def close(self) -> None:
        """Ends the thread after its queued work, and closes the connection."""
        if self._closed:
            return
        self._closed = True
        if not self._is_started:
            return
        job = self._submit(self._disconnect)
        self._jobs.put(None)
        await _ended(job.future)

    def _submit(self, work: Callable[[], T]) -> _Job[T]:
        if not self._is_started:
            try:
                threading.Thread(target=self._serve, name=self._name, daemon=True).start()
            except RuntimeError as error:
                raise Unavailable(f"no thread for the store: {error}") from error
            self._is_started = True
        job = _Job(work)
        self._jobs.put(job)
        return job

    def _serve(self) -> None:
        while (job := self._jobs.get()) is not None:
            self._execute(job)
            del job  # or an idle thread would hold on to its last batch

    def _execute(self, job: _Job[Any]) -> None:
        with self._lock:
            if job.is_dropped:
                return
            self._running = job
        result = failure = None
        try:
            result = job.work()
        except BaseException as error:  # noqa: BLE001 - raised in the caller
            failure = error
        with self._lock:
            self._running = None
        with suppress(RuntimeError):  # the caller's loop is closed
            job.future.get_loop().call_soon_threadsafe(_resolve, job, result, failure)

    def _do(self, work: Work[T]) -> T:
        try:
            if self._db is None:
                self._db = self._connect()
            return work(self._db)
        except sqlite3.Error as error:
            self._tidy(error)
            raise Unavailable(f"SQLite: {error}") from error

    def _interrupt(self, job: _Job[Any]) -> bool:
        """Drops a job; returns whether it is running, so that its end has to be awaited."""
        with self._lock:
            job.is_dropped = True
            if self._running is job and self._db is not None:
                self._db.interrupt()
            return self._running is job

    def _tidy(self, error: sqlite3.Error) -> None:
        extended = getattr(error, "sqlite_errorcode", 0)
        if self._db is None or self._db.in_transaction:
            self._disconnect()
        elif extended in _NO_ROOM:
            # It stays open: should someone delete the log to make room, only it can save that.
            self._empty_log(self._db)
        elif extended & 0xFF not in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_INTERRUPT):  # primary code
            self._disconnect()

    def _empty_log(self, db: sqlite3.Connection) -> None:
        """The log may be what fills the disk, and SQLite checkpoints only after a commit."""
        try:
            (timeout_ms,) = db.execute("PRAGMA busy_timeout").fetchone()
            db.execute("PRAGMA busy_timeout = 0")
            checkpoint(db)
            db.execute(f"PRAGMA busy_timeout = {timeout_ms}")
        except sqlite3.Error:
            self._disconnect()

    def _disconnect(self) -> None:
        with self._lock:
            db, self._db = self._db, None
        if db is not None:
            db.close()


def _resolve(job: _Job[Any], result: object, failure: BaseException | None) -> None:
    if job.future.done():
        return
    if failure is None:
        job.future.set_result(result)
    else:
        job.future.set_exception(failure)


def checkpoint(db: sqlite3.Connection) -> str:
    """Moves the log into the database; returns why that failed, or an empty string."""
    try:
        ((is_busy, _, _),) = db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    except sqlite3.Error as error:
        return str(error)
    return "database is locked" if is_busy else ""


@contextmanager
def transaction(db: sqlite3.Connection, mode: str = "IMMEDIATE") -> Iterator[None]:
    """Runs the block in a transaction."""
    db.execute(f"BEGIN {mode}")
    try:
        yield
        db.execute("COMMIT")
    except BaseException as error:
        if isinstance(error, sqlite3.OperationalError):
            # An interrupt lasts, and would stop the rollback, while a frame holds an open cursor.
            traceback.clear_frames(error.__traceback__)
        if db.in_transaction:
            db.execute("ROLLBACK")
        raise


async def _ended[T](future: asyncio.Future[T]) -> None:
    """Waits for the operation to finish, even if the waiter is cancelled."""
    while not future.done():
        try:
            await asyncio.wait({future})
        except asyncio.CancelledError:
            continue
    if not future.cancelled():
        future.exception()
