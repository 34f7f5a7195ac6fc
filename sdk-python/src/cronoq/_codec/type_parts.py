"""Walks a type hint and classifies its parts."""

from __future__ import annotations

import dataclasses
import functools
import types
import typing
from collections.abc import Iterator
from typing import Any, Literal

import msgspec

from .pydantic import model_base


def unwrap(hint: Any) -> Any:
    """Looks through `Annotated`, `NewType` and `type` statements."""
    while True:
        if typing.get_origin(hint) is typing.Annotated:
            hint = hint.__origin__
        elif isinstance(hint, typing.NewType):
            hint = hint.__supertype__
        elif type(hint).__name__ == "TypeAliasType":
            hint = hint.__value__
        else:
            return hint


def is_union(hint: Any) -> bool:
    """Whether a hint is a union, in either notation."""
    return typing.get_origin(hint) in (typing.Union, types.UnionType)


def allows_bytes(hint: Any) -> bool:
    """Whether raw bytes are a value of a type."""
    hint = unwrap(hint)
    return hint is bytes or (is_union(hint) and any(map(allows_bytes, typing.get_args(hint))))


def parts_of(hint: Any, seen: set[type] | None = None) -> Iterator[Any]:
    """A hint and all hints inside it, those of fields included."""
    seen = set() if seen is None else seen
    if type(hint).__name__ == "TypeAliasType":
        if hint in seen:
            return
        seen.add(hint)
    yield (hint := unwrap(hint))
    origin = typing.get_origin(hint)
    inner = [] if origin is Literal else list(typing.get_args(hint))
    cls = origin or hint
    has_fields = dataclasses.is_dataclass(cls) or typing.is_typeddict(cls)
    if isinstance(cls, type) and cls not in seen and (has_fields or _is_struct(cls)):
        seen.add(cls)
        if origin is not None:
            yield cls
        inner += [
            field
            for field in typing.get_type_hints(cls).values()
            if typing.get_origin(field) is not typing.ClassVar
        ]
    for part in inner:
        yield from parts_of(part, seen)


def is_typed_dict(hint: Any) -> bool:
    """Unlike `typing.is_typeddict`, this also knows those of typing_extensions."""
    return isinstance(hint, type) and issubclass(hint, dict) and hasattr(hint, "__total__")


def _is_struct(cls: type) -> bool:
    return issubclass(cls, msgspec.Struct)


def is_model(hint: Any) -> bool:
    """Whether a hint is a pydantic model."""
    model = model_base()
    return model is not None and isinstance(hint, type) and issubclass(hint, model)


def mentions_model(wanted: Any) -> bool:
    """Whether a type has a model anywhere, so that pydantic reads all of it."""
    return model_base() is not None and any(map(is_model, parts_of(wanted)))


def is_record(hint: Any) -> bool:
    """Whether a hint is a dataclass, struct or model."""
    return isinstance(hint, type) and (
        dataclasses.is_dataclass(hint) or _is_struct(hint) or is_model(hint)
    )


@functools.lru_cache(maxsize=1024)
def record_types(wanted: Any) -> frozenset[type]:
    """The dataclasses, structs and models in a type."""
    return frozenset(filter(is_record, parts_of(wanted)))
