"""Answers questions about a JSON Schema's keywords; it knows nothing of generated types."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote

_SCALAR_TYPES = ("string", "integer", "null", "boolean", "number")
_REPEATABLE = {"pattern", "multipleOf"}
NULL_DIFFERS = "x-cronoq-null-differs"
_NOT_THE_TYPE = ("$defs", "definitions", "$schema", "$id", "default", "description", NULL_DIFFERS)

# With `properties`, these are all applicators of JSON Schema from draft 7 to 2020-12.
_IN_PLACE = ("allOf", "anyOf", "oneOf", "not", "if", "then", "else")
_DEPENDENT = ("dependencies", "dependentRequired", "dependentSchemas")
ITEM_KEYWORDS = ("prefixItems", "items", "additionalItems", "unevaluatedItems")
MAP_KEYWORDS = ("additionalProperties", "patternProperties")
_NOT_INSPECTED = (
    *ITEM_KEYWORDS,
    *MAP_KEYWORDS,
    *("contains", "propertyNames", "unevaluatedProperties"),
    *("$ref", "$dynamicRef", "$recursiveRef", "x-cronoq-undescribed"),
)

Schema = dict[str, Any]


def adds_structure(start: Schema, properties: Schema) -> bool:
    """Whether a schema may describe more of a value than these properties do."""
    waiting: list[tuple[Any, Schema]] = [(start, properties)]
    while waiting:
        schema, known = waiting.pop()
        if not isinstance(schema, dict):
            continue
        names = [*list_of(schema, "required"), *dict_of(schema, "properties")]
        for keyword in _DEPENDENT:
            for name, one in dict_of(schema, keyword).items():
                names += [name, *one] if isinstance(one, list) else [name]
                waiting.append((one, known))
        constants = [schema.get("const"), *list_of(schema, "enum")]
        if (
            any(schema.get(keyword, False) is not False for keyword in _NOT_INSPECTED)
            or any(isinstance(name, str) and name not in known for name in names)
            or any(isinstance(one, dict | list) for one in constants)
            or (isinstance(count := schema.get("minProperties"), int) and count > len(known))
        ):
            return True
        for keyword in schema.keys() & _IN_PLACE:
            waiting += ((one, known) for one in list_of(schema, keyword) or [schema[keyword]])
        waiting += ((one, {}) for one in dict_of(schema, "properties").values())
    return False


def has_length(schema: Schema, length: int) -> bool:
    """Whether a tuple always has all of its listed items, and no others."""
    further = "items" if list_of(schema, "prefixItems") else "additionalItems"
    if not schema.keys() & {further, "unevaluatedItems", "maxItems"}:
        # For a fixed tuple, older zod states no bound, and msgspec's `array_like` only the lower.
        return bool(schema.get("minItems", length) == length)
    rest = schema.get(further, schema.get("unevaluatedItems"))
    return schema.get("minItems") == length and (rest is False or schema.get("maxItems") == length)


def has_own_references(schema: Schema) -> bool:
    """Whether a schema refers to a root or to definitions, and could mean its own."""
    return any(
        one == "#" or schema.keys() & reference_steps(one)[:1] for one in references_in(schema)
    )


def with_own_constraints(schema: Schema) -> Schema:
    """Dissolves an `allOf` that only lists constraints, as zod writes for two patterns."""
    members = list_of(schema, "allOf")
    if not members or not all(type(one) is dict and one.keys() <= _REPEATABLE for one in members):
        return schema
    if schema.get("format") == "date-time":
        return {"type": "string"}  # The patterns may refuse the text that an instant writes.
    return {
        key: value for one in (*members, schema) for key, value in one.items() if key != "allOf"
    }


def can_replace(schema: Any, other: Any) -> bool:
    """Whether a schema's type keeps all of a value that also matches another schema."""
    is_scalar = isinstance(schema, dict) and schema.get("type") in _SCALAR_TYPES
    if is_scalar and schema["type"] == "number":  # A float would round the other's integers.
        return isinstance(other, dict) and other.get("type") == "number"
    return is_scalar or canonical(schema) == canonical(other)


def allows_any_property(schema: Schema) -> bool:
    """Whether an object expressly takes further properties of any type."""
    return schema.get("additionalProperties") in (True, {})


def map_values(schema: Schema) -> list[Any]:
    """The schemas of an object's properties that have no fixed name."""
    further = dict_of(schema, "additionalProperties")
    return [*dict_of(schema, "patternProperties").values(), *([further] if further else [])]


def is_null_type(schema: Any) -> bool:
    """Whether a schema's only type is null."""
    return isinstance(schema, dict) and schema.get("type") == "null"


def reference_steps(reference: str) -> list[str]:
    """The unescaped parts of a reference's JSON Pointer."""
    steps = unquote(reference).split("/")[1:]
    return [step.replace("~1", "/").replace("~0", "~") for step in steps]


def type_keywords(schema: Any) -> Any:
    """A schema without the definitions and notes that do not affect its type."""
    return without(schema, *_NOT_THE_TYPE) if isinstance(schema, dict) else schema


def without(schema: Schema, *keywords: str) -> Schema:
    """A copy of a schema without these keywords."""
    return {name: value for name, value in schema.items() if name not in keywords}


def canonical(schema: Any) -> str:
    """A digest of a schema's `type_keywords`."""
    return hashlib.sha256(json.dumps(type_keywords(schema), sort_keys=True).encode()).hexdigest()


def references_in(value: Any) -> Iterator[str]:
    """Every `$ref` at any depth, in a stable order."""
    waiting = [value]
    while waiting:
        if isinstance(current := waiting.pop(), dict):
            if isinstance(current.get("$ref"), str):
                yield current["$ref"]
            waiting += (current[key] for key in sorted(current))
        elif isinstance(current, list):
            waiting += current


def text_of(schema: Schema, keyword: str) -> str:
    """A keyword's string; empty if it has none."""
    return value if isinstance(value := schema.get(keyword), str) else ""


def list_of(schema: Schema, keyword: str) -> list[Any]:
    """A keyword's array; empty if it has none."""
    return value if isinstance(value := schema.get(keyword), list) else []


def dict_of(schema: Schema, keyword: str) -> Schema:
    """A keyword's object; empty if it has none."""
    return value if isinstance(value := schema.get(keyword), dict) else {}
