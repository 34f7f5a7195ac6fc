"""Finds the parts of type hints that decoding does not apply.

They are only reported, since a program may rely on the plain, unchecked values.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Reversible
from typing import Any

import msgspec

from .type_parts import is_record, is_typed_dict, is_union, mentions_model, parts_of, record_types

_META_LIMITS = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")
_CONSTRAINT_MODULES = ("annotated_types", "pydantic.types", "pydantic.functional_validators")
# These check nothing that msgspec does not.
_MARKERS = ("Discriminator", "Doc", "FailFast", "SkipValidation", "Strict", "Tag", "Unit")
_JSON_VALUES: tuple[object, ...] = ({}, [], "", 0.0, True, None)


@functools.lru_cache(maxsize=1024)
def unapplied_in_type(wanted: Any, *, is_json: bool) -> str | None:
    """Says which part of a type msgspec ignores."""
    if mentions_model(wanted):
        return None
    # pydantic cannot take over its dataclasses: stored payloads have msgspec's form.
    names = [cls.__name__ for cls in record_types(wanted) if hasattr(cls, "__pydantic_fields__")]
    if names:
        return (
            f"pydantic's aliases and validation do not apply to {min(names)}; make it a BaseModel"
        )
    hints = [wanted]
    with contextlib.suppress(TypeError):  # A protocol that cannot be checked at run time.
        for part in parts_of(wanted):
            if typing.get_origin(part) in (Iterable, Reversible):
                items = (item for hint in typing.get_args(part) for item in parts_of(hint))
                if not all(_arrives_untyped(item, is_json=is_json) for item in items):
                    return f"the item type of {part} is not applied; use list or Sequence"
            elif _has_extra_items(part):
                return f"the extra items of {part.__name__} are dropped; use a dict or a BaseModel"
            elif is_record(part) or is_typed_dict(part):
                hints += typing.get_type_hints(part, include_extras=True).values()
    if any(_is_pydantic_constraint(extra) for hint in hints for extra in _extras_of(hint)):
        return "pydantic's constraints and validators are not applied outside a BaseModel"
    return None


def _has_extra_items(hint: Any) -> bool:
    items = getattr(hint, "__extra_items__", None) if is_typed_dict(hint) else None
    if typing.get_args(items) == (typing.Never,):  # `ReadOnly[Never]`
        return False
    modules = typing, sys.modules.get("typing_extensions")
    return items not in (None, typing.Never, *(getattr(m, "NoExtraItems", None) for m in modules))


def unapplied_in_parameters(
    function: Callable[..., Any], parameters: Iterable[inspect.Parameter]
) -> str | None:
    """Says which parameter has a constraint, since parameters are decoded by their bare types."""
    layers = list(_layers(function))
    if any(hasattr(one, "raw_function") for one in layers):
        return None  # pydantic's `validate_call` applies them.
    scope = getattr(layers[-1], "__globals__", {})
    for parameter in parameters:
        hint, holder = None, types.SimpleNamespace(__annotations__={"it": parameter.annotation})
        with contextlib.suppress(Exception):  # An annotation may be any expression.
            hint = typing.get_type_hints(holder, scope, include_extras=True)["it"]
        is_field = type(parameter.default).__module__ == "pydantic.fields"
        if is_field or any(map(_is_constraint, _extras_of(hint))):
            return (
                f"the constraint, validator or Field of parameter {parameter.name!r} is not "
                "applied; move it into a BaseModel, or a Struct for msgspec.Meta"
            )
    return None


def function_name(function: Callable[..., Any]) -> str:
    """Names a callable without its `repr`, in which a bound argument may be a secret."""
    *_, inner = _layers(function)
    return getattr(inner, "__qualname__", type(inner).__name__)


def _layers(function: Any) -> Iterator[Any]:
    """A callable and those that it wraps, from the outside in."""
    yield function
    if isinstance(function, functools.partial):
        yield from _layers(function.func)
    elif inspect.isclass(function):
        return
    elif hasattr(function, "__wrapped__"):
        yield from _layers(function.__wrapped__)
    elif callable(function) and not inspect.isroutine(function):
        yield from _layers(type(function).__call__)


def _arrives_untyped(hint: Any, *, is_json: bool) -> bool:
    """Whether one level of a type needs no conversion from what the format has."""
    cls = typing.get_origin(hint) or hint
    if not isinstance(cls, type) or cls is Any or is_union(hint) or is_typed_dict(cls):
        return True
    return (cls is bytes and not is_json) or any(isinstance(one, cls) for one in _JSON_VALUES)


def _extras_of(hint: Any, aliases: tuple[Any, ...] = ()) -> Iterator[Any]:
    """The metadata of each `Annotated` in a hint, without those of fields."""
    origin: object = typing.get_origin(hint)
    alias: Any = origin or hint
    if type(alias).__name__ == "TypeAliasType" and alias not in aliases:  # it may be recursive
        with contextlib.suppress(NameError):
            yield from _extras_of(alias.__value__, (*aliases, alias))
    if origin is typing.Annotated:
        yield from hint.__metadata__
    if origin is not typing.ClassVar:
        for part in typing.get_args(hint):
            yield from _extras_of(part, aliases)


def _is_constraint(extra: object) -> bool:
    if isinstance(extra, msgspec.Meta):
        return any(getattr(extra, name) is not None for name in _META_LIMITS)
    return _is_pydantic_constraint(extra)


def _is_pydantic_constraint(extra: Any) -> bool:
    """Whether pydantic would check or convert a value because of this metadata."""
    module = type(extra).__module__
    if module == "pydantic.fields":
        return any(type(one).__name__ not in _MARKERS for one in getattr(extra, "metadata", ()))
    return module in _CONSTRAINT_MODULES and type(extra).__name__ not in _MARKERS
