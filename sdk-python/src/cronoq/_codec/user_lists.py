"""Handles classes that extend both `UserList` and `list`, as that of Django's form errors does.

Their items are in an attribute, while msgspec writes those of the built-in list, which is empty.
"""

from __future__ import annotations

import copy
from collections import UserList
from typing import Any

import msgspec

from .leaves import by_class, is_plain, written_attributes

_EMPTY_PACKED = 0x90


def is_user_list(cls: type) -> bool:
    """Whether a class extends both."""
    return list in cls.__mro__ and UserList in cls.__mro__


def has_user_list(value: Any, encoded: bytes, *, is_json: bool) -> bool:
    """Whether an encoded value has one. Most values and programs are spared the search."""
    return (
        (b"[]" in encoded if is_json else _EMPTY_PACKED in encoded)
        and any(map(is_user_list, UserList.__subclasses__()))
        and not is_plain(value)
        and _contains_one(value)
    )


def with_plain_lists(value: Any) -> Any:
    """Returns a copy of a value without a cycle, with a plain list in the place of each."""
    if isinstance(value, dict):
        return {key: with_plain_lists(item) for key, item in dict.items(value)}
    if isinstance(value, frozendict):
        return with_plain_lists(dict(value))
    if isinstance(value, list | tuple):
        return list(map(with_plain_lists, value))
    if not _contains_one(value):
        return value
    record = copy.copy(value)
    if isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            msgspec.structs.force_setattr(record, name, with_plain_lists(getattr(value, name)))
    else:
        for name in written_attributes(value.__class__):
            object.__setattr__(record, name, with_plain_lists(getattr(value, name)))
    return record


def _contains_one(value: Any) -> bool:
    return any(is_user_list(cls) for cls, _ in by_class(value))
