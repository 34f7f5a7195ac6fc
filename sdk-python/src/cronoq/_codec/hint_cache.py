"""Caches by type hint. `A | B` equals `B | A`, but the first member that fits reads a value."""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


def order_of(hint: Any) -> Hashable:
    """A key that differs for equal hints whose unions list their members in different orders."""
    if isinstance(hint, type) or not (members := getattr(hint, "__args__", None)):
        return cast("Hashable", hint)
    return tuple(map(order_of, members))


def cached_by_hint(position: int) -> Callable[[F], F]:
    """An `lru_cache` that respects the order of unions in the argument at `position`."""

    def decorate(function: F) -> F:
        cached = functools.lru_cache(maxsize=1024)(lambda _order, arguments: function(*arguments))

        # Saves walking the hint for each payload. The key keeps the hint, and so its id, alive.
        @functools.lru_cache(maxsize=1024)
        def by_identity(_id: int, arguments: tuple[Any, ...]) -> Any:
            return cached(order_of(arguments[position]), arguments)

        @functools.wraps(function)
        def call(*arguments: Any) -> Any:
            return by_identity(id(arguments[position]), arguments)

        return cast("F", call)

    return decorate
