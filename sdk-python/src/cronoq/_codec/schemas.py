"""Derives JSON Schemas from type hints, with the library that also decodes each hint."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any, Never, NoReturn, get_args

import msgspec
from msgspec import inspect as info

from .core_schemas import IS_SET, is_declarable
from .subclasses import base_of
from .type_parts import is_union, mentions_model

Schema = dict[str, Any]

_UNDESCRIBED = "x-cronoq-undescribed"
"""Marks a schema that allows any value only because its type could not be described."""

_DEFS = "#/$defs/"
_RECORDS = (info.StructType, info.DataclassType, info.TypedDictType, info.NamedTupleType)


def schema_of(hint: Any, *, is_result: bool = False) -> Schema | None:
    """Returns the schema of a type, or None if nothing is known of its values."""
    definitions: dict[str, Schema] = {}
    schema = _add(hint, definitions, is_result=is_result)
    return with_definitions(schema, definitions) if schema else None


def with_definitions(schema: Schema, definitions: Mapping[str, Schema]) -> Schema:
    """Returns a schema together with the named types that it refers to."""
    return {**schema, "$defs": dict(definitions)} if definitions else schema


def schemas_of(hints: Mapping[str, Any]) -> tuple[dict[str, Schema], dict[str, Schema]]:
    """Returns a schema for each hint, and the named types that they share.

    A hint that its library cannot describe gets a schema that allows any value.
    """
    definitions: dict[str, Schema] = {}
    # Sorted, so that types of one name keep their numbers when the hints are reordered.
    schemas = {name: _add(hints[name], definitions) for name in sorted(hints)}
    return {name: schemas[name] for name in hints}, definitions


def _add(hint: Any, definitions: dict[str, Schema], *, is_result: bool = False) -> Schema:
    if hint is NoReturn or hint is Never:  # The result of a handler that always restarts.
        return {}
    try:
        schema, own = (
            _by_pydantic(hint, is_result=is_result) if mentions_model(hint) else _by_msgspec(hint)
        )
        _sort_default_sets([schema, *own.values()], own)
    except Exception:  # noqa: BLE001 - both libraries run code of the user's types
        # msgspec refuses a union of dataclasses, which this SDK decodes member by member.
        members = [
            _add(member, definitions, is_result=is_result)
            for member in get_args(hint)
            if is_union(hint)
        ]
        if not members or any(_UNDESCRIBED in member for member in members):
            return {_UNDESCRIBED: True}
        return {"anyOf": members} if all(members) else {}
    names = _free_names(own, definitions)
    definitions.update({names[name]: _renamed(part, names) for name, part in own.items()})
    return _renamed(schema, names)  # type: ignore[no-any-return]


def _sort_default_sets(part: Any, definitions: Mapping[str, Schema]) -> None:
    """A set's order depends on the hash seed, and would change the declaration at every start."""
    if isinstance(part, list):
        for member in part:
            _sort_default_sets(member, definitions)
    elif isinstance(part, dict):
        if not is_declarable(part.get("default")):
            del part["default"]
        elif "default" in part:
            part["default"] = _with_sorted_sets(part["default"], [part], definitions)
        for keyword in ("items", "prefixItems", "anyOf", "oneOf"):
            _sort_default_sets(part.get(keyword), definitions)
        _sort_default_sets(list(part.get("properties", {}).values()), definitions)


def _with_sorted_sets(value: Any, schemas: list[Any], definitions: Mapping[str, Schema]) -> Any:
    """Sorts the arrays in a value that are sets, whichever of these schemas it has."""
    options: list[Schema] = []
    pending = list(schemas)
    while pending:
        if isinstance(one := pending.pop(), dict) and one not in options:
            options.append(one)
            pending += [*one.get("anyOf", ()), *one.get("oneOf", ())]
            pending.append(definitions.get(one.get("$ref", "").removeprefix(_DEFS)))

    def member(key: str | int) -> Any:
        return _with_sorted_sets(value[key], [_at(one, key) for one in options], definitions)

    if isinstance(value, dict):
        return {key: member(key) for key in value}
    if not isinstance(value, list | tuple):
        return value
    members = [member(index) for index in range(len(value))]
    is_set = {one.get(IS_SET) for one in options if one.get("type") == "array"} == {True}
    return sorted(members, key=repr) if is_set else members


def _at(schema: Schema, key: str | int) -> Any:
    """The schema of a property or an item, if there is one."""
    if isinstance(key, str):
        return schema.get("properties", {}).get(key, schema.get("additionalProperties"))
    return dict(enumerate(schema.get("prefixItems", ()))).get(key, schema.get("items"))


def _free_names(own: Mapping[str, Schema], taken: Mapping[str, Schema]) -> dict[str, str]:
    """Numbers the named types if one of them differs from an earlier type of its name."""
    names, number = {name: name for name in own}, 1
    while any(
        names[name] in taken and taken[names[name]] != _renamed(part, names)
        for name, part in own.items()
    ):
        number += 1
        names = {name: f"{name}{number}" if name in taken else name for name in own}
    return names


def _renamed(part: Any, names: Mapping[str, str]) -> Any:
    """A schema as it is declared: with the final names, and without `IS_SET`."""
    if isinstance(part, dict):
        return {key: _renamed(value, names) for key, value in part.items() if key != IS_SET}
    if isinstance(part, list):
        return [_renamed(value, names) for value in part]
    if isinstance(part, str) and part.startswith(_DEFS):
        name = part.removeprefix(_DEFS)
        return _DEFS + names.get(name, name)
    return part


def _by_pydantic(hint: Any, *, is_result: bool) -> tuple[Schema, dict[str, Schema]]:
    import pydantic

    from .model_schemas import PayloadSchema, ResultSchema

    generator = ResultSchema if is_result else PayloadSchema
    # Also for results: this SDK writes models in the form that validates back.
    schema = pydantic.TypeAdapter(hint).json_schema(mode="validation", schema_generator=generator)
    return schema, schema.pop("$defs", {})


def _by_msgspec(hint: Any) -> tuple[Schema, dict[str, Schema]]:
    (schema,), definitions = msgspec.json.schema_components([hint], schema_hook=_of_subclass)
    _correct(info.type_info(hint), schema, definitions, set())
    return schema, definitions


def _of_subclass(cls: type) -> Schema:
    if cls is object:  # msgspec takes an empty answer for no answer.
        return {"title": cls.__name__}
    base = base_of(cls)
    return {"title": cls.__name__, _UNDESCRIBED: True} if base is None else _by_msgspec(base)[0]


def _correct(
    hint: info.Type, schema: Any, definitions: Mapping[str, Schema], seen: set[str]
) -> None:
    """Gives each `datetime` its format, and lets flags combine.

    msgspec states that format only if a time zone is required, and lists only single flags.
    """
    hint = _bare(hint)
    if not isinstance(schema, dict):
        return
    if "$ref" in schema:
        if schema["$ref"] in seen or not isinstance(hint, (*_RECORDS, info.EnumType)):
            return
        seen.add(schema["$ref"])
        schema = definitions[schema["$ref"].removeprefix(_DEFS)]
    if isinstance(hint, info.DateTimeType) and hint.tz is None:
        schema["format"] = "date-time"
    if isinstance(hint, info.EnumType) and issubclass(hint.cls, enum.Flag) and "enum" in schema:
        del schema["enum"]
        schema["type"] = "integer"
    if isinstance(hint, info.SetType | info.FrozenSetType):
        schema["uniqueItems"] = schema[IS_SET] = True
    for part, its_schema in _parts(hint, schema):
        _correct(part, its_schema, definitions, seen)


def _parts(hint: info.Type, schema: Schema) -> list[tuple[info.Type, Any]]:
    """The types directly inside a type, each with its schema."""
    if isinstance(hint, info.CollectionType):
        return [(hint.item_type, schema.get("items"))]
    if isinstance(hint, info.TupleType):
        return list(zip(hint.item_types, schema.get("prefixItems", ()), strict=False))
    if isinstance(hint, info.DictType):
        return [(hint.value_type, schema.get("additionalProperties"))]
    if isinstance(hint, _RECORDS) and "properties" in schema:
        return [(field.type, schema["properties"][field.encode_name]) for field in hint.fields]
    if isinstance(hint, _RECORDS):  # An array, whose first item may be a tag.
        items = reversed(schema.get("prefixItems", ()))
        return list(zip((field.type for field in reversed(hint.fields)), items, strict=False))
    if isinstance(hint, info.UnionType):
        return _members(hint, schema)
    return []


def _members(union: info.UnionType, schema: Schema) -> list[tuple[info.Type, Any]]:
    """The schema lists the structs last, several as a group. None's place varies by version."""
    others: list[info.Type] = []
    structs: list[info.Type] = []
    for member in map(_bare, union.types):
        if isinstance(member, info.StructType) and not member.array_like:
            structs.append(member)
        elif not isinstance(member, info.NoneType):
            others.append(member)
    options = [one for one in schema["anyOf"] if one.get("type") != "null"]
    if structs and "anyOf" in options[-1]:
        options[-1:] = options[-1]["anyOf"]
    return list(zip(others + structs, options, strict=False))


def _bare(hint: info.Type) -> info.Type:
    while isinstance(hint, info.Metadata):
        hint = hint.type
    return hint
