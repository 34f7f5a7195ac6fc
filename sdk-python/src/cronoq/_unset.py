"""Tells whether a task option was left empty, without evaluating it."""

from __future__ import annotations

from collections import ChainMap, UserDict
from types import MappingProxyType

_EMPTIABLE = (str, bool, tuple, list, dict, set, ChainMap, MappingProxyType, UserDict)


def is_unset(value: object) -> bool:
    """Looks only into standard types: others may be lazy, which even `isinstance` evaluates."""
    return value is None or (issubclass(type(value), _EMPTIABLE) and not value)
