"""Walks the dataclasses, structs and models in values, and checks that reading keeps them."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import typing
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from .pydantic import differs, renamed_base
from .table_models import is_table
from .type_parts import is_model, is_record, is_union, mentions_model, parts_of, unwrap

SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
_NESTING_CHECKED = 3


def model_parts(hints: list[Any]) -> Iterator[Any]:
    """Like `parts_of`, but also enters models. It uses up the list."""
    entered = set()
    while hints:
        # pydantic resolves names that `typing` cannot.
        with contextlib.suppress(NameError, TypeError):
            for part in parts_of(hints.pop()):
                yield part
                if is_model(part) and part not in entered:
                    entered.add(part)
                    hints += [field.annotation for field in part.model_fields.values()]


@functools.lru_cache(maxsize=1024)
def field_names(cls: Any) -> tuple[str, ...]:
    """The fields of a record's class; none for any other."""
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    if is_model(cls):
        return tuple(cls.model_fields)
    return tuple(getattr(cls, "__struct_fields__", ()))


@functools.lru_cache(maxsize=1024)
def class_defaults(cls: Any) -> tuple[tuple[str, Any], ...]:
    """The defaults that msgspec leaves on the class when it decodes, and omits when it encodes."""
    if not dataclasses.is_dataclass(cls) or not cls.__dictoffset__:  # type: ignore[union-attr]
        return ()
    return tuple(
        (field.name, field.default)
        for field in dataclasses.fields(cls)
        if field.default is not dataclasses.MISSING
        and getattr(cls, field.name, dataclasses.MISSING) is field.default
    )


def children_of(value: Any) -> Sequence[Any]:
    """The items of a container, or the values of a record's fields."""
    if isinstance(value, dict | frozendict):
        return list(value.values())
    if isinstance(value, list | tuple | set | frozenset):
        return list(value)
    return [getattr(value, name, None) for name in field_names(value.__class__)]


def with_defaults(value: Any) -> Any:
    """Copies the `class_defaults` into each record of a value."""
    children = children_of(value)
    if not SCALARS.issuperset(map(type, children)):
        for child in children:
            if type(child) not in SCALARS:
                with_defaults(child)
    for name, default in class_defaults(value.__class__):
        value.__dict__.setdefault(name, default)
    return value


def first_record(value: Any) -> type | None:
    """The class of a record that is a value, or the first member of its collections."""
    for _ in range(_NESTING_CHECKED):
        if not isinstance(value, dict | frozendict | list | tuple):
            break
        value = next(iter(value.values() if isinstance(value, dict | frozendict) else value), None)
    return value.__class__ if field_names(value.__class__) else None


def require_same_fields(original: Any, decoded: Any, records: frozenset[type]) -> None:
    """Raises TypeError if decoding turned a record into one of a class that lacks its fields."""
    was, now = original.__class__, decoded.__class__
    if is_record(now):
        names = field_names(now)
        if was is not now:
            lost = [name for name in field_names(was) if name not in names]
            if is_model(now) and renamed_base(was, frozenset([now])):
                unread = original.model_fields_set.intersection(names) - decoded.model_fields_set
                lost += (n for n in unread if differs(getattr(original, n), getattr(decoded, n)))
            if issubclass(was, now) and lost:
                raise TypeError(
                    f"{was.__name__} would be read as {now.__name__}, without {', '.join(lost)}"
                )
            if was in records and not issubclass(was, now):
                raise TypeError(f"{was.__name__} would be read as {now.__name__}")
        before = [getattr(original, name, None) for name in names]
    elif isinstance(original, dict | frozendict | list | tuple):
        before = list(children_of(original))
    else:
        return
    if not SCALARS.issuperset(map(type, before)):
        for one, other in zip(before, children_of(decoded), strict=False):
            require_same_fields(one, other, records)


def rival_records(hint: Any) -> frozenset[type]:
    """The records that pydantic may confuse, since it takes the first union member that fits."""
    rivals: set[type] = set()
    for union in filter(is_union, model_parts([hint] if mentions_model(hint) else [])):
        for these, those in itertools.permutations(map(_outer_records, typing.get_args(union)), 2):
            rivals.update(*(pair for pair in itertools.product(these, those) if _may_read(*pair)))
    return frozenset(rivals)


def _outer_records(hint: Any, outer: tuple[Any, ...] = ()) -> list[type]:
    """`outer` ends the descent into a recursive alias."""
    if is_record(inner := unwrap(hint)):
        return [inner]
    return [
        record
        for each in typing.get_args(inner)
        if each not in outer
        for record in _outer_records(each, (*outer, hint))
    ]


def _may_read(reader: Any, writer: Any) -> bool:
    """False if a required field or a tag keeps a model from reading what another writes."""
    if reader is writer or is_table(reader) or not (is_model(reader) and is_model(writer)):
        return reader is not writer
    has_aliases = any(
        field.serialization_alias or field.validation_alias
        for field in writer.model_fields.values()
    )
    for name, field in reader.model_fields.items():
        if (other := writer.model_fields.get(name)) is None:
            if field.is_required() and not (field.validation_alias or has_aliases):
                return False
        elif _tags(field) and _tags(other) and not _tags(field) & _tags(other):
            return False
    return True


def _tags(field: Any) -> set[object]:
    is_literal = typing.get_origin(field.annotation) is typing.Literal
    return set(typing.get_args(field.annotation)) if is_literal else set()


def mistaken_record(original: Any, decoded: Any, rivals: frozenset[type]) -> str:
    """Names a record that was read as a rival; empty if none was.

    Classes are counted, not compared by position, since sets and validators reorder items.
    """
    before, after = _count(original, rivals), _count(decoded, rivals)
    for was, now in zip(before - after, after - before, strict=False):
        remedy = (
            "use models without a table" if is_table(now) else "give each a Literal field as a tag"
        )
        return f"{was.__name__} would be read as {now.__name__}; {remedy}"
    return ""


def has_iterator(value: Any) -> bool:
    """Whether encoding a value could use up a part of it."""
    return any(issubclass(cls, Iterator) for cls in set(_classes_in(value, _all_parts)))


def _all_parts(value: Any) -> Sequence[Any]:
    if isinstance(value, deque | Mapping):
        return [*(value.values() if isinstance(value, Mapping) else value)]
    hidden = ("__pydantic_extra__", "__pydantic_private__") if is_model(value.__class__) else ()
    return [*children_of(value), *(getattr(value, name, None) for name in hidden)]


def _count(value: Any, classes: frozenset[type]) -> Counter[type]:
    found: Counter[type] = Counter()
    for cls, count in Counter(_classes_in(value, children_of)).items():
        if declared := next((base for base in cls.__mro__ if base in classes), None):
            found[declared] += count
    return found


def _classes_in(value: Any, parts: Callable[[Any], Sequence[Any]]) -> Iterator[type]:
    pending, seen = [value], set[int]()
    for part in pending:
        if (cls := part.__class__) not in SCALARS:
            yield cls
            if id(part) not in seen:
                seen.add(id(part))
                pending += parts(part)
