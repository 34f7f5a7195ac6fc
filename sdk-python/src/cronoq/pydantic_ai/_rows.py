"""Follows the attributes of SQLAlchemy's rows, which come and go without an assignment.

A commit expires them, and the next read loads them again. Replayed as a deletion and an
assignment, that would blank the row, or write old values to the database.
"""

from __future__ import annotations

import sys
from typing import Any


def _state_of(row: Any, name: Any) -> Any:
    """That of a stored row which maps this attribute; otherwise None."""
    if "sqlalchemy.orm" not in sys.modules:
        return None
    state = getattr(row, "__dict__", {}).get("_sa_instance_state")
    return state if state is not None and state.has_identity and name in state.manager else None


def is_mapped(row: Any, name: Any) -> bool:
    """Whether it is an attribute of a stored row, whose read may query the database."""
    return _state_of(row, name) is not None


def marks(row: Any, name: Any, *, was_there: bool) -> dict[str, bool]:
    """What the change of an attribute gets if it was no assignment."""
    if (state := _state_of(row, name)) is None or name in state.committed_state:
        return {}
    if name not in vars(row):
        return {"expired": True}
    return {} if was_there else {"loaded": True}


def expire(row: Any, name: str) -> None:
    """Lets the next read load the attribute."""
    if (state := _state_of(row, name)).persistent:
        state.session.expire(row, [name])
    else:
        vars(row).pop(name, None)


def load(row: Any, name: str, value: Any) -> None:
    """Sets the attribute as a query would, so that no flush writes it."""
    sys.modules["sqlalchemy.orm"].attributes.set_committed_value(row, name, value)
