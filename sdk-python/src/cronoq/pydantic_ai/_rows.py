"""Follows the attributes of SQLAlchemy's rows, which come and go without an assignment.

A commit expires them, and the next read loads them again. Replayed as a deletion and an
assignment, that would blank the row, or write old values to the database.
"""

from __future__ import annotations

import sys
import threading
import weakref
from typing import Any

_FLUSHED = "cronoq_flushed"
_watched: weakref.WeakSet[Any] = weakref.WeakSet()
_watching = threading.Lock()


def _state_of(row: Any, name: Any) -> Any:
    """That of a stored row which maps this attribute; otherwise None."""
    if "sqlalchemy.orm" not in sys.modules:
        return None
    if (state := getattr(row, "__dict__", {}).get("_sa_instance_state")) is None:
        return None
    if state.class_ not in _watched:
        _watch(state.mapper)
    return state if state.has_identity and name in state.manager else None


def _watch(mapper: Any) -> None:
    """Notes the transaction of each flushed assignment, which would otherwise look like a load."""

    def flushing(_mapper: Any, _connection: Any, state: Any) -> None:
        flushed = dict.fromkeys(state.committed_state, weakref.ref(state.session.get_transaction()))
        state.info[_FLUSHED] = _Flushed(state.info.get(_FLUSHED, {}) | flushed)

    with _watching:
        if mapper.class_ not in _watched:
            sys.modules["sqlalchemy"].event.listen(mapper, "before_update", flushing, raw=True)
            _watched.add(mapper.class_)


class _Flushed(dict[str, Any]):
    """Part of a row's state, which must still pickle."""

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, ()


def _is_uncommitted(state: Any, name: str) -> bool:
    flushed_in = state.info.get(_FLUSHED, {}).get(name, lambda: None)()
    return name in state.committed_state or (flushed_in is not None and flushed_in.is_active)


def is_mapped(row: Any, name: Any) -> bool:
    """Whether it is an attribute of a stored row, whose read may query the database."""
    return _state_of(row, name) is not None


def marks(row: Any, name: Any) -> dict[str, bool]:
    """What the change of an attribute gets if it was no assignment."""
    if (state := _state_of(row, name)) is None or name in state.committed_state:
        return {}
    if name not in vars(row):
        return {"expired": True}
    is_loaded = name in state.mapper.column_attrs and not _is_uncommitted(state, name)
    return {"loaded": True} if is_loaded else {}


def expire(row: Any, name: str) -> None:
    """Lets the next read load the attribute."""
    if (state := _state_of(row, name)).persistent:
        state.session.expire(row, [name])
    else:
        vars(row).pop(name, None)


def load(row: Any, name: str, value: Any) -> None:
    """Sets the attribute as a query would, so that no flush writes it."""
    sys.modules["sqlalchemy.orm"].attributes.set_committed_value(row, name, value)
