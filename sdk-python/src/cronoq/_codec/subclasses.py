"""Converts subclasses of built-in types, which msgspec refuses, to and from their base."""

from __future__ import annotations

import functools
import sys
import types
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, get_args, get_origin

import msgspec

from cronoq._safe_logger import SafeLogger

_logger = SafeLogger("cronoq")

# Through the base's own methods: a subclass may override `__str__`, or return itself from it.
# `datetime` precedes `date`, its base.
_TO_BASE: Mapping[type, Callable[[Any], Any]] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: lambda value: bytes(memoryview(value)),
    bytearray: lambda value: bytes(memoryview(value)),
    datetime: lambda value: datetime.combine(datetime.date(value), datetime.timetz(value)),
    date: lambda value: date(value.year, value.month, value.day),
    time: lambda value: time.fromisoformat(time.isoformat(value)),
    timedelta: lambda value: timedelta.__pos__(value),
    Decimal: Decimal,
}
_BASES = (*_TO_BASE, dict, list, tuple, set, frozenset)


def to_base(value: object) -> Any:
    """Returns a value as an instance of its built-in base; raises TypeError if it has none."""
    for base, convert in _TO_BASE.items():
        if isinstance(value, base):
            return convert(value)
    raise TypeError(f"{type(value).__name__} has no JSON form")


def base_of(wanted: object) -> type | None:
    """Returns the built-in base of a class, if it has one."""
    if not isinstance(wanted, type):
        return None
    return next((base for base in _BASES if issubclass(wanted, base)), None)


@functools.lru_cache(maxsize=1024)
def typed_base(wanted: Any) -> Any:
    """Returns the base of a collection with the types of its items, such as `list[date]`, or None.

    A class with its own constructor has none, since it may convert the items itself.
    """
    if get_origin(wanted) is Counter and get_args(wanted):
        return types.GenericAlias(dict, (*get_args(wanted), int | float))
    base: Any = base_of(wanted)
    if base is None or (wanted.__init__, wanted.__new__) != (base.__init__, base.__new__):
        return None
    for cls in wanted.__mro__:
        for parent in vars(cls).get("__orig_bases__", ()):
            if get_origin(parent) is base:
                return parent
    return None


@functools.lru_cache(maxsize=1024)
def warn_of_plain_items(wanted: Any) -> None:
    """Warns once that a collection's items could not be restored."""
    _logger.warning(
        "a %s cannot be read as %s, so its items stay plain values",
        wanted.__name__,
        typed_base(wanted),
    )


def keep_unknown_keys(plain: Any, typed: Any) -> None:
    """Puts back the keys that the `TypedDict`s in a collection do not declare.

    Raises:
        msgspec.ValidationError: Keys were merged or replaced, so an item may be lost.
    """
    if isinstance(plain, dict) and isinstance(typed, dict):
        is_replaced = not (typed.keys() <= plain.keys() or plain.keys() <= typed.keys())
        keys = (*typed, *plain) if is_replaced else typed
        if any(type(key) is not str for key in keys):  # Converted keys keep their order.
            if len(typed) < len(plain):
                raise msgspec.ValidationError("two keys of a mapping have the same value")
            keep_unknown_keys(list(plain.values()), list(typed.values()))
            return
        if is_replaced:
            raise msgspec.ValidationError("a renamed key cannot be told from an undeclared one")
        known = dict(typed)
        typed.clear()
        typed.update(plain | known)
        for key, item in known.items():
            keep_unknown_keys(plain.get(key), item)
    elif isinstance(plain, list) and isinstance(typed, list | tuple):
        for sent, item in zip(plain, typed, strict=False):
            if isinstance(sent, dict | list):
                keep_unknown_keys(sent, item)


def is_from_pendulum(cls: type) -> bool:
    """Whether it is, or extends, a class of pendulum."""
    return any(base.__module__.startswith("pendulum.") for base in cls.__mro__)


def has_months(duration: Any) -> bool:
    """Whether `timedelta` holds only an estimate of it. An interval, with its start, is exact."""
    cls = type(duration)
    if not (issubclass(cls, timedelta) and is_from_pendulum(cls)):
        return False
    return not hasattr(duration, "start") and bool(duration.years or duration.months)


def from_base(wanted: Any, value: Any) -> Any:
    """Converts a value for msgspec, which refuses what is not of the wanted type afterwards."""
    base = base_of(wanted)
    if base is None:
        return value
    value = msgspec.convert(value, base)
    if isinstance(value, datetime) and value.tzinfo and is_from_pendulum(wanted):
        # Its arithmetic drops a zone of another library.
        zone = sys.modules["pendulum"].instance(value).tzinfo
        return wanted(*value.timetuple()[:6], value.microsecond, tzinfo=zone)
    if isinstance(value, date | time):
        return wanted.fromisoformat(value.isoformat())
    if isinstance(value, timedelta):
        return wanted(value.days, value.seconds, value.microseconds)
    return wanted(value)
