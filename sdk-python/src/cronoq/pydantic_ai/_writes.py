"""Notices the SQLAlchemy writes that a call leaves uncommitted and that a replay cannot repeat.

A replay repeats only plain assignments to the rows in `deps`. Any other write is lost if the
attempt ends before the commit. Running it again is no remedy, since the journal cannot tell whether
that commit has happened. Only the process that ran the call knows.
"""

from __future__ import annotations

import contextlib
import re
import sys
import threading
import uuid
import weakref
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from ._foreign import slots_of
from ._snapshots import Snapshot, first_places

REMEMBERED_MAX = 10_000
"""The calls whose open transactions a process keeps track of."""

_COMMENTS = re.compile(r"/\*.*?\*/|--[^\n]*|'[^']*'", re.DOTALL)
_WRITE = re.compile(
    r"\s*(with\b.*[()]\s*)?(insert|update|delete|merge|replace|truncate)\s+[^\s(]",
    re.IGNORECASE | re.DOTALL,
)
_TARGET = re.compile(
    r"\s*(?:insert|update|delete|merge|replace|truncate)\s+"
    r"(?:(?:or\s+\w+|ignore|into|from|table|only)\s+)*([^\s(;]+)",
    re.IGNORECASE,
)
_TEMPORARY = re.compile(
    r"\s*create\s+(?:(?:global|local)\s+)?temp(?:orary)?\s+table\s+"
    r"(?:if\s+not\s+exists\s+)?([^\s(;]+)",
    re.IGNORECASE,
)
_WATCHES = ContextVar["tuple[Watch, ...]"]("cronoq.pydantic_ai.watches", default=())
_COMMITS: weakref.WeakKeyDictionary[Any, _Transaction] = weakref.WeakKeyDictionary()
_REMEMBERED: dict[str, Uncommitted] = {}
_LISTENING: set[str] = set()
_lock = threading.Lock()


@dataclass(eq=False)
class _Transaction:
    """Outlives that of a connection or a session."""

    reference: weakref.ref[Any]
    is_committed: bool = False

    @property
    def is_open(self) -> bool:
        found = self.reference()
        return found is not None and found.is_active


@dataclass
class Uncommitted:
    """The transactions that a call has left open; its record has the `token`."""

    transactions: list[_Transaction]
    token: str = field(default_factory=lambda: uuid.uuid4().hex)

    def note_interruption(self) -> None:
        """The run ends with an error or a wait. A rollback before that was the program's choice."""
        if remaining := [one for one in self.transactions if one.is_open]:
            with _lock:
                _REMEMBERED[self.token] = Uncommitted(remaining, self.token)
                if len(_REMEMBERED) > REMEMBERED_MAX:
                    del _REMEMBERED[next(iter(_REMEMBERED))]


def is_lost(token: str) -> bool:
    """Whether this process has seen the writes of an interrupted run end without a commit."""
    known = _REMEMBERED.get(token)
    return known is not None and not all(x.is_open or x.is_committed for x in known.transactions)


class Watch:
    """The writes of one call."""

    def __init__(self, deps: Snapshot) -> None:
        self._rows: set[Any] = set()  # the states of those in `deps`
        self._earlier: dict[Any, set[Any]] = {}  # what each session had pending before the call
        self._repeated_flushes: list[Any] = []
        self.temporary_tables: set[str] = set()  # those that the call has created for itself
        self._written: dict[Any, list[Any]] = {}  # by connection: transactions; None at a savepoint
        if (orm := sys.modules.get("sqlalchemy.orm")) is None:
            return
        # A session is usually in a transient attribute, which the snapshot leaves out.
        found = [one.value for _, one in first_places(deps).values()]
        found += [inner for one in found for inner in _attributes_of(one)]
        self._rows = {one for one in found if issubclass(type(one), orm.InstanceState)}
        found += [inner for one in found for inner in _attributes_of(one)]  # as an AsyncSession has
        for one in (*found, *(state.session for state in self._rows)):
            if issubclass(type(one), orm.Session):
                self.note_session(one)

    def note_session(self, session: Any) -> None:
        """What it has pending so far is not the call's."""
        if session not in self._earlier:
            with contextlib.suppress(RuntimeError):  # Another call's thread is using it.
                self._earlier[session] = self._pending_in(session)

    def _pending_in(self, session: Any) -> set[Any]:
        """The unflushed writes that a replay would not repeat."""
        sql = sys.modules["sqlalchemy"]
        pending: set[Any] = {(sql.inspect(row), None) for row in (*session.new, *session.deleted)}
        for row in filter(session.is_modified, session.dirty):
            state = sql.inspect(row)
            for name in list(state.committed_state):
                value = state.dict.get(name)
                is_sql = isinstance(value, sql.ClauseElement | sql.ColumnOperators)
                if is_sql or state not in self._rows:
                    pending.add((state, name, id(value)))
        return pending

    def _has_pending(self, session: Any) -> bool:
        with contextlib.suppress(KeyError, RuntimeError):  # See `note_session`.
            return not self._earlier[session] >= self._pending_in(session)
        return False

    def note_flush(self, session: Any, flush: Any) -> None:
        """Its statements count only if some of them are the call's, and are not repeated."""
        if not self._has_pending(session):
            self._repeated_flushes.append(flush)

    def note_statement(self, connection: Any) -> None:
        """One that writes."""
        self._repeated_flushes = list(filter(_is_flushing, self._repeated_flushes))
        transaction = connection.get_transaction()
        if not self._repeated_flushes and transaction is not None:
            written = self._written.setdefault(connection, [])
            if transaction not in written[-1:]:
                written.append(transaction)

    def note_savepoint(self, connection: Any) -> None:
        """It begins."""
        self._written.setdefault(connection, []).append(None)

    def end_savepoint(self, connection: Any, *, is_kept: bool) -> None:
        """The innermost one ends."""
        written = self._written.get(connection, [])
        start = max((n for n, one in enumerate(written) if one is None), default=None)
        if not is_kept:
            del written[start:]
        elif start is not None:
            del written[start]

    def uncommitted(self) -> Uncommitted | None:
        """What the call leaves behind, if anything."""
        found = {one for written in self._written.values() for one in written}
        found.update(one.get_transaction() for one in self._earlier if self._has_pending(one))
        if not (remaining := [one for one in found if one is not None and one.is_active]):
            return None
        with _lock:
            return Uncommitted(
                [_COMMITS.setdefault(one, _Transaction(weakref.ref(one))) for one in remaining]
            )


@contextlib.contextmanager
def watching(deps: Snapshot) -> Iterator[Watch]:
    """Surrounds a call, and the threads that it starts."""
    _listen()
    token = _WATCHES.set((*_WATCHES.get(), watch := Watch(deps)))
    try:
        yield watch
    finally:
        _WATCHES.reset(token)


def _attributes_of(value: Any) -> list[Any]:
    """Passes by a proxy's `__getattr__`, which may connect."""
    found: list[Any] = []
    with contextlib.suppress(Exception):
        found += list(object.__getattribute__(value, "__dict__").values())
    for name in slots_of(type(value)):
        with contextlib.suppress(Exception):
            found.append(object.__getattribute__(value, name))
    return found


def _is_flushing(flush: Any) -> bool:
    transaction = getattr(flush, "transaction", None)  # A flush without work gets none.
    return transaction is not None and transaction.is_active


def _listen() -> None:
    with _lock:
        for module, (target, listeners) in _LISTENERS.items():
            if module not in _LISTENING and hasattr(sys.modules.get(module), target):
                _LISTENING.add(module)
                for name, listener in listeners.items():
                    kind = getattr(sys.modules[module], target)
                    sys.modules["sqlalchemy.event"].listen(kind, name, listener)


def _executed(connection: Any, cursor: Any, statement: str, *_: Any) -> None:
    if not (watches := _WATCHES.get()):
        return
    text = _COMMENTS.sub(" ", statement)
    if created := _TEMPORARY.match(text):
        for watch in watches:
            watch.temporary_tables.add(_table_of(created))
    write = _WRITE.match(text)
    if write and not _has_changed_nothing(write, cursor) and not _autocommits(connection):
        target = _TARGET.match(text, write.start(2))
        for watch in watches:
            if target is None or _table_of(target) not in watch.temporary_tables:
                watch.note_statement(connection)


def _table_of(found: re.Match[str]) -> str:
    return found[1].rpartition(".")[2].strip('"`').lower()


def _has_changed_nothing(write: re.Match[str], cursor: Any) -> bool:
    """The count of rows misses those of a `WITH` or `TRUNCATE`, and may await `RETURNING`."""
    is_counted = not write[1] and write[2].lower() != "truncate" and cursor.description is None
    return is_counted and cursor.rowcount == 0


def _autocommits(connection: Any) -> bool:
    with contextlib.suppress(AttributeError, NotImplementedError):  # Not each dialect can tell.
        driver = connection.connection.dbapi_connection
        return bool(connection.dialect.detect_autocommit_setting(driver))
    return bool(connection._is_autocommit_isolation())


def _savepoint(connection: Any, *_: Any) -> None:
    for watch in _WATCHES.get():
        watch.note_savepoint(connection)


def _released(connection: Any, *_: Any) -> None:
    for watch in _WATCHES.get():
        watch.end_savepoint(connection, is_kept=True)


def _rolled_back(connection: Any, *_: Any) -> None:
    for watch in _WATCHES.get():
        watch.end_savepoint(connection, is_kept=False)


def _committed(holder: Any, *_: Any) -> None:
    transaction = holder.get_transaction()
    if transaction is not None and (known := _COMMITS.get(transaction)) is not None:
        known.is_committed = True


def _session_committed(session: Any) -> None:
    if not session.in_nested_transaction():
        _committed(session)


def _attaching(session: Any, *_: Any) -> None:
    for watch in _WATCHES.get():
        watch.note_session(session)


def _flushing(session: Any, flush: Any, *_: Any) -> None:
    for watch in _WATCHES.get():
        watch.note_flush(session, flush)


_LISTENERS: dict[str, tuple[str, dict[str, Any]]] = {
    "sqlalchemy": (
        "Engine",
        {
            "after_cursor_execute": _executed,
            "savepoint": _savepoint,
            "release_savepoint": _released,
            "rollback_savepoint": _rolled_back,
            "commit": _committed,
            "commit_twophase": _committed,
        },
    ),
    "sqlalchemy.orm": (
        "Session",
        {
            "before_attach": _attaching,
            "before_flush": _flushing,
            "after_commit": _session_committed,
        },
    ),
}
