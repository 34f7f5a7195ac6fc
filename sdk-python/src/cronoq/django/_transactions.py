"""Runs a callback once every open transaction of this thread has committed."""

from __future__ import annotations

import functools
import itertools
import weakref
from collections.abc import Callable, Collection
from typing import Any

from django.db import OperationalError, connections

from cronoq._safe_logger import SafeLogger
from cronoq.errors import DeadlineError, ExhaustedError, ShedNoneError, UnavailableError

logger = SafeLogger("cronoq.client")

_MANUAL: weakref.WeakSet[Any] = weakref.WeakSet()
"""The connections that report their manual commits."""
_FOLLOWED: weakref.WeakSet[Any] = weakref.WeakSet()
"""The connections that report rollbacks to savepoints, aborted transactions and failed hooks."""
_IDLE, _IN_ERROR = 0, 3
"""No transaction and an aborted one, in libpq and so in both versions of psycopg."""
_MYSQL_DEADLOCK = 1213
_ORDER = itertools.count(1)
"""Numbers hooks, savepoints and calls of `on_commit` in the order in which they occur."""


def open_transactions(own: Collection[str]) -> list[Any]:
    """The connections whose rollback discards a task that is enqueued now.

    Two kinds of transactions may never commit, and count only for the aliases in `own`: that of a
    `TestCase`, and the implicit one of a database whose `AUTOCOMMIT` is off.
    """
    used = {one.alias for one in connections.all(initialized_only=True)}
    found = []
    for alias in sorted({*used, *own}):
        connection = connections[alias]
        by_default = connection.settings_dict["AUTOCOMMIT"]
        if connection.in_atomic_block:
            is_open = alias in own or not all(
                one._from_testcase for one in connection.atomic_blocks
            )
        elif connection.connection is None:
            is_open = alias in own and not by_default
        else:
            is_open = not connection.autocommit and (alias in own or by_default)
        if is_open:
            found.append(connection)
    return found


class Pending:
    """Calls `on_commit` after each commit, with the connections that have yet to commit.

    A call is repeated if one of them rolls back to a savepoint between the enqueue and that call.

    Only Django's lists of commit hooks refer to it, so it is gone when all transactions have ended.

    Attributes:
        result: What it is for.
    """

    def __init__(
        self, result: Any, transactions: list[Any], on_commit: Callable[[list[Any]], None]
    ) -> None:
        self.result = result
        self._on_commit = on_commit
        self._last_call = 0
        self._hooks: dict[Any, weakref.ref[_Hook]] = {}
        for connection in transactions:
            hook = _Hook(self, connection)
            self._hooks[connection] = weakref.ref(hook)
            _register(connection, hook)

    @property
    def is_rolled_back(self) -> bool:
        """Whether one of the transactions has dropped its hook, or is bound to."""
        return any(hook() is None or one.needs_rollback for one, hook in self._hooks.items())

    def committed(self, connection: Any) -> None:
        """Notes the commit of one transaction."""
        if self._hooks.pop(connection, None) is not None:
            self._call()

    def outlived(self, connection: Any, savepoint: int) -> None:
        """Notes a rollback to a savepoint that is newer than the task."""
        if connection in self._hooks and savepoint < self._last_call:
            self._call()

    def _call(self) -> None:
        if not self.is_rolled_back:
            self._on_commit(list(self._hooks))
            self._last_call = next(_ORDER)


class _Hook:
    def __init__(self, pending: Pending, connection: Any) -> None:
        self.pending = pending
        self.number = next(_ORDER)
        self.is_manual = not (connection.in_atomic_block and connection.commit_on_exit)
        self._connection = connection
        self.has_timed_out = False

    def __call__(self) -> None:
        try:
            self.pending.committed(self._connection)
        except (UnavailableError, DeadlineError, ExhaustedError) as error:
            self.has_timed_out = not isinstance(error, ShedNoneError)
            raise


def _run_remaining(hooks: list[_Hook]) -> None:
    """Runs the hooks that an error has skipped. The caller raises it; later ones are logged."""
    for hook in hooks:
        try:
            hook()  # One that has run does nothing.
        except Exception:
            logger.exception("enqueueing a task failed after the commit")
        if hook.has_timed_out:
            return  # Each further submit could wait as long.


def _register(connection: Any, hook: _Hook) -> None:
    if connection not in _FOLLOWED:
        _FOLLOWED.add(connection)
        _follow_savepoints(connection)
        _follow_failed_hooks(connection)
        if connection.vendor == "postgresql":
            _follow_aborts(connection)
        if connection.vendor in ("postgresql", "sqlite"):
            _follow_implicit_rollbacks(connection)
        if connection.vendor == "mysql":
            _follow_deadlocks(connection)
    if not hook.is_manual:
        connection.on_commit(hook)
        return
    # Django has no hook for a manual commit, but it does clear this list at a rollback.
    connection.ensure_connection()
    connection.run_on_commit.append((set(connection.savepoint_ids), hook, False))
    if connection not in _MANUAL:
        _MANUAL.add(connection)
        for name in "commit", "set_autocommit":
            setattr(connection, name, _then_manual_hooks(connection, getattr(connection, name)))


def _follow_savepoints(connection: Any) -> None:
    """Drops the hooks that a rollback undoes; Django does so only for savepoints of `atomic`."""
    create, roll_back = connection.savepoint, connection.savepoint_rollback
    numbers: dict[str, int] = {}  # A savepoint that is missing here is older than every hook.

    def savepoint() -> Any:
        name = create()
        if connection.run_on_commit:
            numbers[name] = next(_ORDER)
        else:
            numbers.clear()
        return name

    def savepoint_rollback(sid: str) -> None:
        roll_back(sid)
        if connection._savepoint_allowed():
            connection.run_on_commit = [
                entry
                for entry in connection.run_on_commit
                if not isinstance(entry[1], _Hook) or entry[1].number < numbers.get(sid, 0)
            ]
            for entry in connection.run_on_commit:
                if isinstance(entry[1], _Hook):
                    entry[1].pending.outlived(connection, numbers[sid])

    connection.savepoint, connection.savepoint_rollback = savepoint, savepoint_rollback


def _follow_aborts(connection: Any) -> None:
    """After a failed statement, PostgreSQL rolls back at COMMIT, and Django sees a success."""
    original = connection.commit

    def commit() -> None:
        session = connection.connection
        is_aborted = session is not None and session.info.transaction_status == _IN_ERROR
        original()
        if is_aborted:
            _drop_hooks(connection)

    connection.commit = commit


def _follow_implicit_rollbacks(connection: Any) -> None:
    """A COMMIT that fails may roll back unknown to Django, and in SQLite so may any statement."""

    def call(function: Callable[..., Any], *args: Any) -> Any:
        was_open = _is_in_transaction(connection)
        try:
            return function(*args)
        except Exception:
            if was_open and not _is_in_transaction(connection):
                _drop_hooks(connection)
            raise

    original = connection.commit
    connection.commit = functools.wraps(original)(lambda: call(original))
    if connection.vendor == "sqlite":
        connection.execute_wrappers.insert(0, call)  # `execute_wrapper` pops the last one.


def _follow_deadlocks(connection: Any) -> None:
    """MySQL rolls back a deadlock's victim, and its next statement begins a new transaction."""

    def call(execute: Callable[..., Any], *args: Any) -> Any:
        try:
            return execute(*args)
        except OperationalError as error:
            if error.args[:1] == (_MYSQL_DEADLOCK,):
                _drop_hooks(connection)
            raise

    connection.execute_wrappers.insert(0, call)


def _is_in_transaction(connection: Any) -> bool:
    if (session := connection.connection) is None or connection.closed_in_transaction:
        return False
    if connection.vendor == "sqlite":
        return bool(session.in_transaction)
    return bool(session.info.transaction_status != _IDLE)


def _drop_hooks(connection: Any) -> None:
    connection.run_on_commit = [
        entry for entry in connection.run_on_commit if not isinstance(entry[1], _Hook)
    ]


def _follow_failed_hooks(connection: Any) -> None:
    """Django drops the hooks after one that raises, although their data is committed."""
    original = connection.run_and_clear_commit_hooks

    def run_and_clear_commit_hooks() -> None:
        connection.validate_no_atomic_block()
        hooks = [entry[1] for entry in connection.run_on_commit if isinstance(entry[1], _Hook)]
        try:
            original()
        except Exception:
            _run_remaining(hooks)
            raise

    connection.run_and_clear_commit_hooks = run_and_clear_commit_hooks


def _then_manual_hooks(connection: Any, method: Callable[..., None]) -> Callable[..., None]:
    """Wraps a method that ends a transaction successfully; turning autocommit on is one."""

    @functools.wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        method(*args, **kwargs)
        if method.__name__ != "commit" and not connection.autocommit:
            return
        hooks, others = [], []
        for entry in connection.run_on_commit:
            if isinstance(entry[1], _Hook) and entry[1].is_manual:
                hooks.append(entry[1])
            else:
                others.append(entry)
        connection.run_on_commit = others
        try:
            for hook in hooks:
                hook()
        except Exception:
            _run_remaining(hooks)
            raise

    return wrapper
