"""Keeps what a program has declared to be no state of its agents."""

from __future__ import annotations

from typing import Any

_CLASSES: set[type] = set()
_ATTRIBUTES: dict[type, set[str]] = {}


def transient(kind: type, /, *attributes: str) -> None:
    """Does what `__cronoq_transient__` does, for a class that is not yours and its subclasses.

    Args:
        kind: The class of objects in `deps`.
        attributes: Those that a replay neither restores nor checks; without any, the whole object.

    Raises:
        TypeError: The arguments are not a class and strings.
    """
    if not (issubclass(type(kind), type) and all(isinstance(name, str) for name in attributes)):
        raise TypeError("transient() takes a class and the names of its attributes")
    if attributes:
        _ATTRIBUTES.setdefault(kind, set()).update(attributes)
    else:
        _CLASSES.add(kind)


def is_transient(value: Any) -> bool:
    """Whether the whole object is declared."""
    return not _CLASSES.isdisjoint(type(value).__mro__)


def transient_names(kind: type) -> set[str]:
    """The declared attributes of a class and its bases."""
    names: set[str] = set()
    for base in kind.__mro__:
        own = vars(base).get("__cronoq_transient__", ())
        names.update([own] if isinstance(own, str) else own, _ATTRIBUTES.get(base, ()))
    return names
