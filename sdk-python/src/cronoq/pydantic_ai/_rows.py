"""Follows the attributes of SQLAlchemy's rows, which come and go without an assignment.

A commit expires them, and the next read loads them again. Replayed as a deletion and an
assignment, that would blank the row, or write old values to the database.
"""

from __future__ import annotations

import sys
import threading
import weakref
from typing import Any

_ASSIGNED = "cronoq_assigned"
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
    """Notes assignments until they expire; after a flush, nothing else tells one from a load."""
    listen = sys.modules["sqlalchemy"].event.listen

    def assigned(state: Any, _value: Any, _old: Any, event: Any) -> None:
        state.info.setdefault(_ASSIGNED, set()).add(event.key)

    def expired(state: Any, names: Any) -> None:
        state.info[_ASSIGNED] = state.info.get(_ASSIGNED, set()) - set(names or state.manager)

    with _watching:
        if mapper.class_ not in _watched:
            for column in mapper.column_attrs:
                listen(getattr(mapper.class_, column.key), "set", assigned, raw=True)
            listen(mapper.class_, "expire", expired, raw=True)
            _watched.add(mapper.class_)


def is_mapped(row: Any, name: Any) -> bool:
    """Whether it is an attribute of a stored row, whose read may query the database."""
    return _state_of(row, name) is not None


def marks(row: Any, name: Any) -> dict[str, bool]:
    """What the change of an attribute gets if it was no assignment."""
    if (state := _state_of(row, name)) is None or name in state.committed_state:
        return {}
    if name not in vars(row):
        return {"expired": True}
    is_loaded = name in state.mapper.column_attrs and name not in state.info.get(_ASSIGNED, ())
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
