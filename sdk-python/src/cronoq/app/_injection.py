"""Recognizes the parameters that a decorator fills in if a call omits them."""

from __future__ import annotations

import contextlib
import inspect
import types
import typing
from collections.abc import Callable
from typing import Any

from cronoq._codec.unapplied import _layers

_FIELDS = "pydantic.fields"


def is_provided(function: Callable[..., Any], parameter: inspect.Parameter) -> bool:
    """Whether it has a marker of dependency-injector, which looks only at keyword arguments."""
    return any(map(_is_provide, (parameter.default, *_metadata(function, parameter))))


def has_field_default(function: Callable[..., Any], parameter: inspect.Parameter) -> bool:
    """Whether pydantic's `Field` stands for its default."""
    if parameter.default is not parameter.empty:
        return type(parameter.default).__module__ == _FIELDS
    # In a hint, only `validate_call` reads it.
    return any(hasattr(layer, "raw_function") for layer in _layers(function)) and any(
        not extra.is_required()
        for extra in _metadata(function, parameter)
        if type(extra).__module__ == _FIELDS and hasattr(extra, "is_required")  # not in pydantic 1
    )


def _is_provide(marker: Any) -> bool:
    if type(marker).__module__.startswith(("fastapi.", "fast_depends.")):  # `Depends(Provide[…])`
        marker = getattr(marker, "dependency", None)
    return type(marker).__module__ == "dependency_injector.wiring"


def _metadata(function: Callable[..., Any], parameter: inspect.Parameter) -> tuple[Any, ...]:
    """That of an outermost `Annotated`, which `type_hints` strips."""
    *_, inner = _layers(function)
    hint = parameter.annotation
    holder = types.SimpleNamespace(__annotations__={"it": hint})
    with contextlib.suppress(Exception):  # An annotation may be any expression.
        scope = getattr(inner, "__globals__", {})
        hint = typing.get_type_hints(holder, scope, include_extras=True)["it"]
    return hint.__metadata__ if typing.get_origin(hint) is typing.Annotated else ()
