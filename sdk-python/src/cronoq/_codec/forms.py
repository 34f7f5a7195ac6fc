"""Converts values from the forms of other languages and codecs to the one that a hint reads.

Only a payload that its decoder has refused comes here:

    bytes       a list of numbers (Rust), a `Buffer` object (TypeScript), base64 text
    list[int]   binary, which Go writes in MessagePack for an array of bytes
    str         a MessagePack timestamp, which is text in JSON
    timedelta   a duration with years, which pydantic writes for each 365 days
    dict keys   numbers or bools and their texts, which are the same key in JSON
"""

from __future__ import annotations

import base64
import contextlib
import functools
import math
import re
from datetime import datetime
from itertools import repeat
from typing import Any

import msgspec
from msgspec import inspect as info

from .times import check_timestamps, without_carries

BOOL_KEYS = {"1": True, "0": False, "true": True, "false": False}

_JSON = "application/json"
# Fractions stay unparsed, so that a `Decimal` keeps every digit.
_read_json = msgspec.json.Decoder(float_hook=lambda text: msgspec.Raw(text.encode())).decode
_type_info = functools.lru_cache(maxsize=1024)(info.type_info)
_RECORDS = (info.StructType, info.DataclassType, info.TypedDictType)
_LISTS = (info.ListType, info.SetType, info.FrozenSetType, info.VarTupleType)
_BINARY = (info.BytesType, info.ByteArrayType, info.MemoryViewType)
_YEARS = re.compile(r"(-?P)(\d{1,9})Y(?:(\d{1,9})D)?(T.*)?")


def in_wanted_form(payload: bytes, media: str, wanted: Any, *, has_url_safe: bool) -> bytes:
    """Returns a payload with its values converted; raises as msgspec does if it is malformed."""
    hint = _type_info(wanted)
    altchars = b"-_" if has_url_safe else None
    if media == _JSON:
        # The hook gets the bool keys, which msgspec does not write.
        return msgspec.json.encode(_converted(_read_json(payload), hint, altchars), enc_hook=int)
    payload = without_carries(payload)
    check_timestamps(payload)
    return msgspec.msgpack.encode(_converted(msgspec.msgpack.decode(payload), hint, altchars))


def as_json(value: Any) -> bytes:
    """Returns plain values as JSON; raises ValueError for one that JSON would change."""
    _require_plain(value)
    return msgspec.json.encode(value)


def _require_plain(value: Any) -> None:
    if isinstance(value, bytes) or (isinstance(value, float) and value - value != 0):
        raise ValueError("JSON has no bytes, NaN or infinity")
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            _require_plain(item)


def _converted(value: Any, hint: info.Type, altchars: bytes | None) -> Any:
    match hint, value:
        case info.Metadata(), _:
            return _converted(value, hint.type, altchars)
        case info.UnionType(), _:
            members = [one for one in hint.types if not isinstance(one, info.NoneType)]
            if len(members) > 1:
                members = [one for one in members if _is_member_for(value, one)]
            return _converted(value, members[0], altchars) if len(members) == 1 else value
        case info.BytesType() | info.ByteArrayType(), _:
            return _bytes(value, altchars)
        case info.StrType(), datetime():
            return msgspec.to_builtins(value)
        case info.TimeDeltaType(), str() if found := _YEARS.fullmatch(value):
            start, years, days, time = found.groups("")
            return f"{start}{365 * int(years) + int(days or 0)}D{time}"
        case info.DictType() | info.FrozenDictType(), dict():
            pairs = {
                _key(key, hint.key_type, altchars): _converted(item, hint.value_type, altchars)
                for key, item in value.items()
            }
            if len(pairs) < len(value):
                raise ValueError("two keys would become one")
            return pairs
        case _, bytes() if _is_integer_list(hint):
            return list(value)
        case info.TupleType(), list() if len(value) == len(hint.item_types):
            return list(map(_converted, value, hint.item_types, repeat(altchars)))
        case _, list() if isinstance(hint, _LISTS):
            return [_converted(item, hint.item_type, altchars) for item in value]
        case info.NamedTupleType() | info.StructType(array_like=True), list():
            types = [field.type for field in hint.fields]
            if isinstance(hint, info.StructType) and hint.tag is not None:
                types.insert(0, info.AnyType())
            return [*map(_converted, value, types, repeat(altchars)), *value[len(types) :]]
        case _, dict() if isinstance(hint, _RECORDS):
            fields = {field.encode_name: field.type for field in hint.fields}
            return {
                key: _converted(item, fields[key], altchars) if key in fields else item
                for key, item in value.items()
            }
    return value


def _is_member_for(value: Any, member: info.Type) -> bool:
    """Whether a union reads an object, an array, binary or text as this member."""
    if isinstance(member, info.Metadata):
        return _is_member_for(value, member.type)
    if isinstance(value, str):
        return isinstance(member, info.TimeDeltaType)
    if isinstance(value, bytes):
        return isinstance(member, _BINARY) or _is_integer_list(member)
    if isinstance(member, info.StructType) and member.array_like:
        return isinstance(value, list) and (member.tag is None or value[:1] == [member.tag])
    if isinstance(value, list):
        return isinstance(member, (*_LISTS, info.TupleType, info.NamedTupleType))
    if not isinstance(value, dict):
        return False
    if isinstance(member, info.StructType) and member.tag_field is not None:
        return bool(value.get(member.tag_field, member.tag) == member.tag)
    return isinstance(member, (*_RECORDS, info.DictType, info.FrozenDictType))


def _is_integer_list(hint: info.Type) -> bool:
    return isinstance(hint, info.ListType) and isinstance(hint.item_type, info.IntType)


def _bytes(value: Any, altchars: bytes | None) -> Any:
    if isinstance(value, str):
        # Translated here, since `b64decode` warns of a text with letters of both alphabets.
        letters = bytes.maketrans(altchars, b"+/") if altchars else None
        with contextlib.suppress(ValueError):
            return base64.b64decode(value.encode().translate(letters), validate=True)
    return value if (data := listed_bytes(value)) is None else data


def listed_bytes(value: Any) -> bytes | None:
    """Returns the bytes that a list of numbers or a `Buffer` object stands for."""
    if isinstance(value, dict) and value.get("type") == "Buffer":
        value = value.get("data")
    try:
        return bytes(value) if isinstance(value, list) else None
    except ValueError, TypeError:
        return None


def _has_only_integers(hint: info.Type) -> bool:
    match hint:
        case info.Metadata():
            return _has_only_integers(hint.type)
        case info.EnumType():
            return all(isinstance(member.value, int) for member in hint.cls)
        case info.LiteralType():
            return all(isinstance(value, int) for value in hint.values)
        case _:
            return isinstance(hint, info.IntType)


def _key(key: Any, hint: info.Type, altchars: bytes | None) -> Any:
    if isinstance(hint, info.StrType) and type(key) is int:
        return str(key)
    if isinstance(hint, info.StrType) and type(key) is float and math.isfinite(key):
        return msgspec.json.encode(key).decode()
    if isinstance(hint, info.StrType) and type(key) is bool:
        return str(key).lower()
    if isinstance(hint, info.BoolType) and isinstance(key, str):
        return BOOL_KEYS.get(key, key)
    if isinstance(hint, info.FloatType) and isinstance(key, str):
        with contextlib.suppress(msgspec.DecodeError):
            return msgspec.json.decode(key, type=float)
    if isinstance(key, str) and _has_only_integers(hint):
        with contextlib.suppress(ValueError):
            return int(key) if str(int(key)) == key else key
    return _converted(key, hint, altchars)
