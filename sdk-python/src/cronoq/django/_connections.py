"""Gives each task working connections to databases and caches."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, ParamSpec, TypeVar

from asgiref import sync  # type: ignore[import-not-found,unused-ignore]
from django import db
from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.memcached import BaseMemcachedCache
from django.db.backends.signals import connection_created

from cronoq._safe_logger import SafeLogger
from cronoq.worker import Interrupted
from cronoq.worker.processes._unblocking import call_unblockable

P = ParamSpec("P")
T = TypeVar("T")

logger = SafeLogger("cronoq.worker")

_TAKE_S = 0.1
_COPYING = (3, 4, 8)  # libpq repeats these statuses until the data is transferred.
_IS_CHECK_QUEUED = threading.Event()


@contextlib.contextmanager
def clean_connections(*, is_alone: bool) -> Iterator[None]:
    """Keeps a block's connections free of what came before, and leaves nothing to the next.

    Caches are closed only if it `is_alone`, since a backend may close all threads' sockets.
    """
    db.reset_queries()
    _close_dead_connections()
    _check_shared_thread(is_alone=is_alone)
    if is_alone:
        _close_caches()  # The import or a start hook may have used them long ago.
        connection_created.connect(_make_interruptible)
        for connection in db.connections.all(initialized_only=True):
            _make_interruptible(connection)
    try:
        yield
    finally:
        roll_back()
        db.close_old_connections()
        if is_alone:
            _close_caches()


def _make_interruptible(connection: Any, **_signal: object) -> None:
    if connection.vendor == "postgresql" and _cancelling not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _cancelling)  # `execute_wrapper` removes the last.


def _cancelling[T](execute: Callable[..., T], sql: Any, params: Any, many: bool, context: Any) -> T:
    """PostgreSQL goes on with an interrupted statement, which keeps its locks and can commit."""
    raw = context["connection"].connection
    if hasattr(raw, "cancel") and not hasattr(raw, "pgconn"):  # psycopg2 waits in libpq.
        return call_unblockable(lambda: execute(sql, params, many, context), raw.cancel)
    try:
        return execute(sql, params, many, context)
    except Interrupted:
        with contextlib.suppress(AttributeError, context["connection"].Database.Error):
            getattr(raw, "cancel_safe", raw.cancel)()  # `--kill-grace` bounds the wait.
            # Until its results are read, the task's cleanup cannot use the connection.
            while (result := raw.pgconn.get_result()) is not None and result.status not in _COPYING:
                pass
        raise


def _check_shared_thread(*, is_alone: bool) -> None:
    """Under a task's own `asyncio.run`, the async ORM runs on one thread that all tasks share.

    The check is not awaited, since another task may occupy that thread, but it precedes this task's
    calls there. Beside other tasks it closes only what is dead, since they may be using the rest.
    """

    def check() -> None:
        _IS_CHECK_QUEUED.clear()
        if is_alone:
            roll_back()
        for connection in db.connections.all(initialized_only=True):
            if not connection.in_atomic_block:
                _close_if_dead(connection)
        if is_alone:  # Only now, or a dead one would return to its pool.
            db.close_old_connections()

    executor = sync.SyncToAsync.single_thread_executor
    if getattr(executor, "_threads", None) and not _IS_CHECK_QUEUED.is_set():
        _IS_CHECK_QUEUED.set()
        with contextlib.suppress(RuntimeError):  # The interpreter is exiting.
            executor.submit(check)


def return_pooled() -> None:
    """Returns the connections that an import has taken: this thread runs no task."""
    for connection in db.connections.all(initialized_only=True):
        is_pooled = connection.settings_dict.get("OPTIONS", {}).get("pool")
        if is_pooled and connection.autocommit and not connection.in_atomic_block:
            connection.close()


def close_before_fork() -> None:
    """Closes the connections that two processes must not share."""
    for connection in db.connections.all(initialized_only=True):
        connection.close()
        if connection.settings_dict.get("OPTIONS", {}).get("pool"):
            getattr(connection, "close_pool", lambda: None)()
    for cache in caches.all(initialized_only=True):
        cache.close()
        if isinstance(cache, BaseMemcachedCache):
            BaseMemcachedCache.close(cache)  # That of `PyLibMCCache` does nothing.


def _close_caches() -> None:
    for cache in caches.all(initialized_only=True):
        try:
            cache.close()
        except Exception:  # It must not replace a task's outcome.
            logger.exception("closing a cache failed")


def roll_back() -> None:
    """Ends what stays open without `AUTOCOMMIT`, after a raw `BEGIN` or in an open `atomic`."""
    for connection in db.connections.all(initialized_only=True):
        if connection.in_atomic_block:
            with contextlib.suppress(db.Error):
                connection.close()
            del db.connections[connection.alias]  # It would refuse to connect again.
        elif connection.connection is not None:
            connection.run_on_commit = []  # A task may have enqueued before its first statement.
            is_as_configured = connection.autocommit == connection.settings_dict["AUTOCOMMIT"]
            if not (_has_rolled_back(connection) and is_as_configured):
                connection.close()


def _has_rolled_back(connection: Any) -> bool:
    if connection.vendor == "postgresql" and hasattr(connection.connection, "info"):
        # A rollback would also undo the `SET` of a `connection_created` receiver.
        return _is_idle_postgresql(connection)
    try:
        connection.rollback()
    except db.Error:
        return False
    return True


def _is_idle_postgresql(connection: Any) -> bool:
    """Whether psycopg says that no transaction is open."""
    return getattr(getattr(connection.connection, "info", None), "transaction_status", None) == 0


class ClosingExecutor(ThreadPoolExecutor):
    """Closes its threads' connections at the end of its block; a pool would never get them back.

    A call that outlasts asyncio's own wait for it closes its connections when it returns.
    """

    def __init__(self) -> None:
        super().__init__(thread_name_prefix="asyncio")
        self._idle: dict[int, list[Any]] = {}
        self._is_over = False
        self._idle_lock = threading.Lock()

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Notes the connections of the thread that makes the call."""

        def call() -> T:
            with self._idle_lock:
                self._idle.pop(threading.get_ident(), None)
            try:
                return function(*args, **kwargs)
            finally:
                with self._idle_lock:
                    self._idle[threading.get_ident()] = db.connections.all(initialized_only=True)
                if self._is_over:
                    self._close_idle()

        return super().submit(call)

    def __exit__(self, *_error: object) -> None:
        self._is_over = True
        self._close_idle()

    def _close_idle(self) -> None:
        with self._idle_lock:
            while self._idle:
                for connection in self._idle.popitem()[1]:
                    connection.inc_thread_sharing()
                    with contextlib.suppress(db.Error):
                        connection.close()


def _close_dead_connections() -> None:
    """Also those that the database has closed: a worker may be idle for hours."""
    db.close_old_connections()
    for connection in db.connections.all(initialized_only=True):
        _close_if_dead(connection)
    # Between tasks, pooled connections belong to no thread.
    for alias, database in settings.DATABASES.items():
        if database.get("OPTIONS", {}).get("pool") and db.connections[alias].vendor == "postgresql":
            pool = getattr(db.connections[alias], "pool", None)
            if pool is not None and not pool.closed:
                _check_pool(pool)


def _close_if_dead(connection: Any) -> None:
    if connection.connection is None:
        return
    was_idle = not connection.autocommit and _is_idle_postgresql(connection)
    if not connection.is_usable():
        connection.close()
    elif was_idle:
        connection.rollback()  # The check has begun a transaction.


def _check_pool(pool: Any) -> None:
    """Tries each idle connection. `pool.check()` also adds one, before psycopg-pool 3.3.4."""
    from psycopg import Error

    for _ in range(pool.get_stats()["pool_available"]):
        if not pool.get_stats()["pool_available"]:  # Other threads have taken them.
            return
        try:
            connection = pool.getconn(timeout=_TAKE_S)
        except Error:  # With `CONN_HEALTH_CHECKS`, the pool has found a dead one itself.
            continue
        try:
            pool.check_connection(connection)
        except Error:
            connection.close()  # The pool replaces it.
        finally:
            pool.putconn(connection)
