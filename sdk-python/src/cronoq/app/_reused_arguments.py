"""Finds task functions that share an object which changed between their declarations.

Options and a schedule's arguments are read when they are used, since a program may fill them later.
That can look just like a loop that reuses one dict, so they are not copied.
"""

from __future__ import annotations

import dataclasses
import operator
from collections.abc import Mapping
from typing import Any

import msgspec

from cronoq._codec.type_parts import is_model
from cronoq._safe_logger import SafeLogger

logger = SafeLogger("cronoq.worker")

# By id, each container followed by its items. Holding the container keeps its id unique.
Contents = dict[int, list[Any]]


class DeclaredArguments:
    """A base class, so that its slot is no field of a dataclass. Copies leave it unset."""

    __slots__ = ("_contents",)

    def _note_arguments(self, *arguments: object) -> None:
        object.__setattr__(self, "_contents", _contents_of(*arguments))


class ReuseCheck:
    """Compares each declaration of an app with the earlier ones."""

    def __init__(self) -> None:
        self._last: dict[int, tuple[str, list[Any]]] = {}

    def add(self, kind: str, options: Mapping[str, Any], cron: DeclaredArguments | None) -> None:
        """Warns if an earlier declaration had one of these objects with other contents."""
        contents: Contents = _contents_of(*options.values()) | getattr(cron, "_contents", {})
        for key, items in contents.items():
            other, before = self._last.get(key, (kind, items))
            self._last[key] = kind, items
            if len(before) != len(items) or not all(map(operator.is_, before, items, strict=False)):
                logger.warning(
                    "the schedules or options of %r and %r share a %s that changed between their "
                    "declarations, so both get its last contents; give each its own copy",
                    other,
                    kind,
                    type(items[0]).__name__,
                )


def _contents_of(*values: object) -> Contents:
    contents: Contents = {}
    pending = list(values)
    for value in pending:
        if id(value) not in contents and (items := _items_of(value)):
            contents[id(value)] = [value, *items]
            pending += items
    return contents


def _items_of(value: Any) -> list[Any]:
    cls = type(value)  # `isinstance` would evaluate a lazy object.
    if issubclass(cls, dict):
        return [*dict.keys(value), *dict.values(value)]
    if cls in (list, tuple, set):
        return list(value)
    if issubclass(cls, msgspec.Struct):
        return list(msgspec.structs.astuple(value))
    if dataclasses.is_dataclass(cls):
        return [getattr(value, field.name, None) for field in dataclasses.fields(cls)]
    return [vars(value)] if is_model(cls) else []
