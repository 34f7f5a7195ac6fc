"""Rewrites the unions that hold bytes, in place, so that Go and Rust have types for them.

Raw JSON does not know which of its strings are base64, and would send those on as text.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from .model import (
    Definition,
    Enumeration,
    Field,
    ListOf,
    MapOf,
    Nullable,
    Record,
    Scalar,
    TupleOf,
    Type,
    Union,
    parts,
    reachable,
)
from .text import pascal

MERGE_DEPTH_MAX = 8
"""Levels of merged types; recursive members could combine in very many ways."""


def holds_bytes(of: Type) -> bool:
    """Whether a type has bytes at any depth."""
    return any(one in (Scalar.BYTES, Scalar.BYTE_LIST) for one in reachable(of))


def use_byte_lists(definitions: list[Definition]) -> None:
    """Turns the bytes inside unions into `Scalar.BYTE_LIST`."""
    unions: list[Type] = [one for one in _all_types(definitions) if isinstance(one, Union)]
    for one in list(reachable(TupleOf("", unions))):
        _replace_parts(one, lambda part: Scalar.BYTE_LIST if part is Scalar.BYTES else part)


def merge_records(definitions: list[Definition]) -> list[Definition]:
    """Turns each union of records with bytes into one record with the fields of all."""
    merger = _Merger()
    merged: dict[Type, Type] = {
        one: merger.merge(one)
        for one in sorted(
            (one for one in _all_types(definitions) if isinstance(one, Union)),
            key=lambda one: one.rank,
        )
        if one.records == one.members and holds_bytes(one)
    }
    merged = {union: one for union, one in merged.items() if not _has_bare_raw_bytes(one)}

    def new(of: Type) -> Type:
        return merged.get(of, of)

    for one in list(reachable(TupleOf("", [*_all_types(definitions), *merged.values()]))):
        _replace_parts(one, new)
    return [Definition(one.kind, new(one.payload), new(one.result)) for one in definitions]


class _Merger:
    """Finds one type for the values of several."""

    def __init__(self) -> None:
        self._records: dict[frozenset[Type], Record] = {}

    def merge(self, union: Union, depth: int = 0) -> Type:
        """Returns a union if the members have no common type."""
        members = list(dict.fromkeys(union.members))
        if len(members) == 1:
            return members[0]
        if depth > MERGE_DEPTH_MAX:
            return union
        if any(isinstance(one, Nullable) for one in members):
            items = [one.item if isinstance(one, Nullable) else one for one in members]
            return Nullable(self.merge(replace(union, members=items), depth))
        if any(isinstance(one, Union) for one in members):
            groups = [one.members if isinstance(one, Union) else [one] for one in members]
            items = [one for group in groups for one in group]
            return self.merge(replace(union, members=items), depth)
        if len(set(map(type, members))) > 1:
            return union
        if containers := [one for one in members if isinstance(one, ListOf | MapOf)]:
            items = [one.item for one in containers]
            return type(containers[0])(self.merge(replace(union, members=items), depth + 1))
        enums = [one for one in members if isinstance(one, Enumeration)]
        if len({one.is_text for one in enums}) == 1:
            values = dict.fromkeys(value for one in enums for value in one.values)
            return Enumeration(union.place, union.names, "", list(values))
        return self._record(union, depth) if union.records else union

    def _record(self, union: Union, depth: int) -> Record:
        if known := self._records.get(members := frozenset(union.members)):
            return known
        self._records[members] = record = Record(union.place, union.names, union.description)
        record.is_open = any(one.is_open for one in union.records)
        by_key: dict[str, list[Field]] = {}
        for member in union.records:
            for field in member.fields:
                by_key.setdefault(field.key, []).append(field)
        merged = {}
        for key, fields in sorted(by_key.items()):  # No name depends on a position.
            names = [name + pascal(key) for name in union.names]
            types = [one.type for one in fields]
            found = self.merge(Union(f"{union.place}.{key}", names, "", types), depth + 1)
            is_required = sum(one.is_required for one in fields) == len(union.members)
            null_differs = not is_required and any(map(_needs_null, fields))
            merged[key] = Field(key, found, is_required, fields[0].description, null_differs)
        record.fields += (merged[key] for key in by_key)
        return record


def _has_bare_raw_bytes(of: Type) -> bool:
    """Whether bytes can be a whole `json.RawMessage`, which would take binary for JSON text."""
    outside_unions = reachable(of, lambda one: [] if isinstance(one, Union) else parts(one))
    return any(isinstance(one, Union) and Scalar.BYTE_LIST in one.members for one in outside_unions)


def _needs_null(field: Field) -> bool:
    allows_null = isinstance(field.type, Nullable) or field.type in (Scalar.ANY, Scalar.NULL)
    return field.null_differs or (field.is_required and allows_null)


def _all_types(definitions: list[Definition]) -> list[Type]:
    roots = [root for one in definitions for root in (one.payload, one.result)]
    return list(reachable(TupleOf("", roots)))


def _replace_parts(of: Type, new: Callable[[Type], Type]) -> None:
    if isinstance(of, ListOf | MapOf | Nullable):
        of.item = new(of.item)
    elif isinstance(of, TupleOf):
        of.items = list(map(new, of.items))
    elif isinstance(of, Union):
        of.members = list(map(new, of.members))
    elif isinstance(of, Record):
        of.fields = [replace(one, type=new(one.type)) for one in of.fields]
