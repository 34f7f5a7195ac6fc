"""Tells whether an object has changed in place, without copying it or running its code.

A deep copy may be unequal to its original, or release its resources. A snapshot of `deps` leaves
out what a replay could not restore, which is just what matters here.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import io
import itertools
import logging
import operator
import pathlib
import random
import types
from collections.abc import Buffer, Iterator
from typing import Any

from ._foreign import CODE, LOCKS

SIZE_MAX = 500_000
_SCALARS = (str, bytes, int, float)
# Through these, most of the process is in reach.
_LEAVES = (
    *(*_SCALARS, *CODE, LOCKS, types.FrameType, types.CodeType),
    *(asyncio.AbstractEventLoop, asyncio.Future, logging.Logger),
    pathlib.PurePath,  # It is immutable, but fills caches when it is read.
)


class Contents:
    """All that an object refers to, at one moment."""

    def __init__(self, value: Any) -> None:
        self._value = value
        self._before = _reachable(value)

    def has_changed(self) -> bool:
        """True also if the object is too large to tell."""
        before, now = self._before, _reachable(self._value)
        if before is None or now is None or len(before) != len(now):
            return True
        return not all(map(_is_same, before, now, strict=True))


def _is_same(one: Any, other: Any) -> bool:
    return one is other or (type(one) is type(other) and type(one) in _SCALARS and one == other)


def _reachable(root: Any) -> list[Any] | None:
    found: list[Any] = []
    pending, seen = [root], set()
    while pending:
        found.append(value := pending.pop())
        if id(value) not in seen and not issubclass(type(value), _LEAVES):
            seen.add(id(value))
            parts = _parts(value)
            found.append(len(parts))
            pending += parts
        if len(found) + len(pending) > SIZE_MAX:
            return None
    return found


def _parts(value: Any) -> list[Any]:
    parts: list[Any] = []
    with contextlib.suppress(AttributeError):  # First, since reading it changes the referents.
        parts.append(object.__getattribute__(value, "__dict__"))
    if issubclass(type(value), dict):
        parts += value  # The collector skips keys that are strings, and an ordered one's order.
    elif issubclass(type(value), Buffer):
        with contextlib.suppress(BufferError, ValueError):
            parts.append(hash(memoryview(value).tobytes()))
    elif issubclass(type(value), random.Random):
        parts.append(hash(random.Random.getstate(value)))
    elif issubclass(type(value), io.StringIO | io.BytesIO):
        parts += () if value.closed else (value.tell(), hash(value.getvalue()))
    elif type(value) is itertools.count:
        parts.append(repr(value))
    elif type(value).__module__ == "builtins" and issubclass(type(value), Iterator):
        with contextlib.suppress(OverflowError):
            parts.append(operator.length_hint(value))
    elif type(value).__module__ == "_hashlib":
        with contextlib.suppress(AttributeError, TypeError):
            parts.append(value.digest())
    return parts + gc.get_referents(value)
