"""Tells whether a task option was left empty, without evaluating it."""

from __future__ import annotations

from types import MappingProxyType

_EMPTIABLE = (str, bool, tuple, list, dict, set, MappingProxyType)


def is_unset(value: object) -> bool:
    """Looks only into built-in types: others may be lazy, which even `isinstance` evaluates."""
    return value is None or (issubclass(type(value), _EMPTIABLE) and not value)
