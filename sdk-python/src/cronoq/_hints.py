"""Reads the type that a step's function says it returns."""

from __future__ import annotations

import functools
import inspect
import types
import typing
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any


def return_type(function: Callable[..., Any]) -> Any:
    """Returns the return hint, or `Any` without one; the other hints need not resolve.

    Raises:
        NameError: The hint names something that the function's module does not have.
    """
    while isinstance(function, functools.partial):
        function = function.func
    if isinstance(function, type):
        return function
    function = inspect.unwrap(function)
    if not inspect.isroutine(function):
        function = type(function).__call__
    hint = getattr(function, "__annotations__", {}).get("return", Any)
    if hint is not Any and type(hint) is not type:
        holder = types.SimpleNamespace(__annotations__={"return": hint})
        scope = getattr(function, "__globals__", {})
        hint = typing.get_type_hints(holder, scope, include_extras=True)["return"]
        if typing.get_origin(hint) in (Awaitable, Coroutine):
            return (Any, *typing.get_args(hint))[-1]
    return hint
