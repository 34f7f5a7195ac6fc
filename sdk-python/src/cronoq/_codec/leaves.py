"""Finds the bytes, texts and times that a value has outside models.

The JSON encoder has no hook for bytes, and a loop in Python costs several times the encoding. So a
value is searched one level at a time, with calls that each handle a whole level in C.
"""

from __future__ import annotations

import dataclasses
import decimal
import enum
import functools
import gc
import operator
import sys
import uuid
from collections.abc import Iterable, Iterator
from datetime import datetime, time
from itertools import chain, compress, repeat
from typing import Any

import msgspec

TIMES = (datetime, time)
_OTHER_SCALARS = frozenset({int, float, bool, type(None)})
_DICTS = (dict, frozendict)
_LISTS = (list, tuple, set, frozenset)
# The garbage collector knows the members of these, and nothing else that they refer to.
_PLAIN = _OTHER_SCALARS | {str, dict, *_LISTS}
_SCALARS = _OTHER_SCALARS | {str}
_BYTES = (bytes, bytearray, memoryview)
_pack = msgspec.msgpack.Encoder().encode


def leaves_of(value: Any) -> tuple[list[str], list[bytes]]:
    """The texts and bytes, without keys, of a value that has been encoded, and so has no cycle."""
    texts, data = list[str](), list[bytes]()
    for kind, values in by_class(value):
        if kind is str:
            texts += values
        elif issubclass(kind, _BYTES):
            data += map(bytes, values)
    return texts, data


def by_class(value: Any, *, with_keys: bool = False) -> Iterator[tuple[type, list[Any]]]:
    """The parts of a value without a cycle, in groups of one class; no numbers or None."""
    level = [value]
    while level:
        kinds, below = list(map(type, level)), list[Any]()
        for kind in set(kinds) - _OTHER_SCALARS:
            values = list(compress(level, map(operator.is_, kinds, repeat(kind))))
            yield kind, values
            if kind is not str and not issubclass(kind, _BYTES):
                below += _parts_of(values, kind)
            if with_keys and issubclass(kind, _DICTS):
                below += chain.from_iterable(values)
        level = below


def times_of(value: Any) -> list[datetime | time]:
    """The times, also in keys, of a value without a cycle. Faster than `by_class`."""
    found: list[datetime | time] = []
    level = [value]
    while level:
        groups: dict[type, list[Any]] = {}
        for part in level:
            if (kind := type(part)) not in _SCALARS:
                groups.setdefault(kind, []).append(part)
        level = []
        for kind, values in groups.items():
            if kind in _PLAIN:
                level += gc.get_referents(*values)
            elif issubclass(kind, TIMES):
                found += values
            elif (numpy := sys.modules.get("numpy")) and issubclass(kind, numpy.ndarray):
                level += [array.tolist() for array in values if array.dtype.hasobject]
            elif kind not in (decimal.Decimal, uuid.UUID):
                level += _parts_of(values, kind)
                if issubclass(kind, _DICTS):
                    level += chain.from_iterable(values)
    return found


def leaves_as_bytes(value: Any) -> Iterator[bytes]:
    """The leaves and keys, except numbers, of a value that may have cycles."""
    pending, seen = [value], set[int]()
    for part in pending:
        if isinstance(part, str):
            yield part.encode(errors="replace")
        elif isinstance(part, (*_BYTES, msgspec.Raw)):
            yield bytes(part)
        elif isinstance(part, msgspec.msgpack.Ext):
            yield bytes(part.data)
        elif type(part) not in _OTHER_SCALARS and id(part) not in seen:
            seen.add(id(part))
            pending += list(_parts_of([part], type(part))) or [str(part)]
            if isinstance(part, _DICTS):
                pending += part


def may_have_bytes(value: Any, packed: bytes | None) -> bool:
    """Rules out most values faster than `leaves_of` would; `packed` saves packing it again."""
    try:
        packed = packed or _pack(value)
    except TypeError, OverflowError:  # It has a model, or another value that needs a conversion.
        return True
    # MessagePack's markers of binary, which numbers and text may have by chance.
    return (0xC4 in packed or 0xC5 in packed or 0xC6 in packed) and not is_plain(value)


def is_plain(value: Any) -> bool:
    """Whether a value without a cycle has only text, numbers and built-in collections."""
    level = [value]
    while level and _PLAIN.issuperset(map(type, level)):
        level = gc.get_referents(*level)
    return not level


def _parts_of(values: list[Any], kind: Any) -> Iterable[Any]:
    """What the encoder writes for some values of one class."""
    if issubclass(kind, _DICTS):
        base: Any = dict if issubclass(kind, dict) else frozendict
        return chain.from_iterable(map(base.values, values))
    if issubclass(kind, _LISTS):
        return chain.from_iterable(values)
    if issubclass(kind, msgspec.Struct):
        return chain.from_iterable(map(msgspec.structs.astuple, values))
    if kind in (decimal.Decimal, uuid.UUID):
        return map(str, values)
    if issubclass(kind, str):
        return map(str.__str__, values)
    names = written_attributes(kind)
    return chain.from_iterable(map(getattr, values, repeat(name), repeat(None)) for name in names)


@functools.lru_cache(maxsize=1024)
def written_attributes(kind: type) -> tuple[str, ...]:
    if issubclass(kind, enum.Enum):
        return ("value",)
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    # The private fields of an attrs class are not written, so they may form a cycle.
    fields = getattr(kind, "__attrs_attrs__", ())
    return tuple(field.name for field in fields if not field.name.startswith("_"))
