"""Keeps the digits of a JSON number for a `Decimal`, which pydantic reads through a float.

Such a number is quoted where only a `Decimal` sees it. A union or a validator may treat text
differently, so there the rounding is reported instead.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Iterable
from decimal import Decimal
from itertools import repeat
from typing import Any

import msgspec

from .core_schemas import Node, core_schema_of, definitions_of, nodes_in
from .text_bytes import refuse_or_warn
from .time_units import value_parts
from .type_parts import mentions_model

_SHAPES = bytes.maketrans(b"123456789.E", b"0000000000e")
_LONG_DIGITS, _LONG_EXPONENT = b"0" * 16, b"0e000"
_WRAPPERS = ("definitions", "nullable", "default", "model", "dataclass", "function-after")
_ROUNDED = "a Decimal loses digits of a number; send it as a string"


class _LongNumber:
    """A number that a float would change."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.is_quoted = False


@functools.lru_cache(maxsize=1024)
def decimal_schema(wanted: Any) -> Node | None:
    """The schema of a type that pydantic reads, if it has a `Decimal`."""
    if not mentions_model(wanted):
        return None
    schema = core_schema_of(wanted)
    return schema if _has_decimal(schema, {}) else None


def read_decimals(
    decode: Callable[[bytes], Any], payload: bytes, schema: Node, wanted: Any, *, strict: bool
) -> Any:
    """Decodes JSON with exact decimals; warns of a rounded one, or raises ValueError if strict."""
    plain = _parse_if_long(payload)
    if plain is None:
        return decode(payload)
    has_quoted, doubtful = _quote(plain, schema)
    try:
        value = decode(msgspec.json.encode(plain, enc_hook=_written) if has_quoted else payload)
    except Exception:  # A constraint or a validator may take only the rounded number.
        if not has_quoted:
            raise
        value, is_rounded = decode(payload), True
    else:
        is_rounded = bool(doubtful) and not _are_floats(doubtful, value)
    if is_rounded:
        refuse_or_warn(str(wanted), _ROUNDED, strict=strict)
    return value


@functools.lru_cache(maxsize=1024)
def has_decimal_in_json_field(wanted: Any) -> bool:
    """Whether a type has a `Decimal` inside a pydantic `Json`."""
    if (schema := decimal_schema(wanted)) is None:
        return False
    fields = (node for node in nodes_in(schema, {}) if node["type"] == "json")
    return any(_has_decimal(node, definitions_of(schema)) for node in fields)


def check_json_fields(sent: Any, value: Any, wanted: Any, *, strict: bool) -> None:
    """Warns of a `Decimal` rounded from JSON inside a string, or raises ValueError if strict."""
    texts = (part.encode() if isinstance(part, str) else part for part in value_parts(sent))
    parts = value_parts([_parse_if_long(text) for text in texts if isinstance(text, bytes)])
    rounded = {float(part.text) for part in parts if isinstance(part, _LongNumber)}
    if rounded and _has_as_decimal(value_parts(value), rounded):
        refuse_or_warn(str(wanted), _ROUNDED, strict=strict)


def _parse_if_long(payload: bytes) -> Any:
    """The plain values of valid JSON that has a `_LongNumber`; otherwise None."""
    if not _may_have_long(payload):
        return None
    has_long = False

    def number(text: str) -> object:
        nonlocal has_long
        if _fits_float(text):
            return msgspec.Raw(text)
        has_long = True
        return _LongNumber(text)

    try:  # Not msgspec, since pydantic also reads NaN.
        plain = json.loads(payload.decode(), parse_float=number, parse_constant=msgspec.Raw)
    except ValueError, RecursionError:
        return None
    return plain if has_long else None


def _may_have_long(payload: bytes) -> bool:
    """Rules out most payloads without a Python call for each float."""
    shapes = payload.translate(_SHAPES, b"+-")
    if _LONG_DIGITS not in shapes and _LONG_EXPONENT not in shapes:
        return False
    texts: list[str] = []
    try:
        msgspec.json.Decoder(float_hook=texts.append).decode(payload)
        sent = ",".join(texts)
        shortest = msgspec.json.encode(msgspec.json.decode(f"[{sent}]")).decode()[1:-1]
    except msgspec.DecodeError, ValueError, RecursionError:
        return True
    return sent != shortest and not all(map(_fits_float, set(texts) - set(shortest.split(","))))


def _fits_float(text: str) -> bool:
    try:
        return (short := repr(float(text))) == text or Decimal(short) == Decimal(text)
    except ArithmeticError:
        return False


def _written(number: _LongNumber) -> object:
    return number.text if number.is_quoted else msgspec.Raw(number.text)


def _quote(plain: Any, schema: Node) -> tuple[bool, list[_LongNumber]]:
    """Quotes the numbers of decimals. Returns whether there were any, and those that may be."""
    definitions, has_decimal = definitions_of(schema), dict[int, bool]()
    has_quoted, doubtful = False, list[Any]()
    pending = [(plain, schema)]
    for part, node in pending:
        if id(node) not in has_decimal:
            has_decimal[id(node)] = _has_decimal(node, definitions)
        if not (has_decimal[id(node)] and isinstance(part, _LongNumber | list | dict)):
            continue
        if node["type"] == "definition-ref":
            pending.append((part, definitions[node["schema_ref"]]))
        elif node["type"] == "decimal" and isinstance(part, _LongNumber):
            part.is_quoted = has_quoted = True
        elif (inner := _inner(part, node)) is not None:
            pending += inner
        else:
            doubtful.append(part)
    return has_quoted, [one for one in value_parts(doubtful) if isinstance(one, _LongNumber)]


def _inner(part: Any, node: Node) -> Iterable[tuple[Any, Node]] | None:
    """What a schema passes on unseen, and to which schemas; None if that is not certain."""
    match node["type"], part:
        case kind, _ if kind in _WRAPPERS:
            if not node.get("custom_init") and node.get("on_error", "raise") == "raise":
                return [(part, node["schema"])]
        case "json-or-python", _:
            return [(part, node["json_schema"])]
        case "list" | "set" | "frozenset", list() if "items_schema" in node:
            return zip(part, repeat(node["items_schema"]))
        case "tuple", list() if "variadic_item_index" not in node:
            return zip(part, node["items_schema"], strict=False)
        case "tuple", list() if len(node["items_schema"]) == 1:
            return zip(part, repeat(node["items_schema"][0]))
        case "dict", dict() if "values_schema" in node:
            return zip(part.values(), repeat(node["values_schema"]))
        case "model-fields" | "typed-dict", dict() if "extras_schema" not in node:
            return _fields(part, node["fields"])
        case "dataclass-args", dict():
            return _fields(part, {field["name"]: field for field in node["fields"]})
        case _:
            pass
    return None


def _fields(sent: dict[str, Any], fields: dict[str, Node]) -> list[tuple[Any, Node]] | None:
    """Pairs values with their schemas, if keys and fields match one to one."""
    schemas: dict[str, Node] = {}
    for name, field in fields.items():
        if not isinstance(alias := field.get("validation_alias", name), str):
            return None
        keys = sent.keys() & {name, alias}
        if len(keys) > 1 or keys & schemas.keys():
            return None
        for key in keys:
            schemas[key] = field["schema"]
    return [(sent[key], schema) for key, schema in schemas.items()]


def _has_decimal(schema: Node, definitions: dict[str, Node]) -> bool:
    return any(node["type"] == "decimal" for node in nodes_in(schema, definitions))


def _are_floats(numbers: list[_LongNumber], value: Any) -> bool:
    """Whether a value has all of these numbers as floats, and none as a rounded `Decimal`."""
    parts, rounded = value_parts(value), {float(number.text) for number in numbers}
    floats = {part for part in parts if isinstance(part, float)}
    return rounded <= floats and not _has_as_decimal(parts, rounded)


def _has_as_decimal(parts: list[object], rounded: set[float]) -> bool:
    decimals = {part for part in parts if isinstance(part, Decimal) and part.is_finite()}
    return not decimals.isdisjoint(Decimal(repr(one)) for one in rounded)
