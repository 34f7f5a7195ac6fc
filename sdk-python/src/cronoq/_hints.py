"""Reads the type that a step's function says it returns."""

from __future__ import annotations

import functools
import inspect
import types
import typing
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

RESOLVED_MAX = 1024
_RESOLVED: dict[int, tuple[object, Any, Any]] = {}


def return_type(function: Callable[..., Any]) -> Any:
    """Returns the return hint, or `Any` without one; the other hints need not resolve.

    Raises:
        NameError: The hint names something that the function's module does not have.
    """
    while isinstance(function, functools.partial):
        function = function.func
    if isinstance(function, type):
        return function
    if hasattr(function, "__wrapped__"):
        function = inspect.unwrap(function)
    if isinstance(function, types.MethodType):
        function = function.__func__
    elif not isinstance(function, types.FunctionType):
        function = type(function).__call__
    hint = getattr(function, "__annotations__", {}).get("return", Any)
    if hint is Any or type(hint) is type:
        return hint
    # By code, since a nested function is a new object in every attempt.
    code = getattr(function, "__code__", function)
    known = _RESOLVED.get(id(code))
    if known is None or known[1] != hint:
        if len(_RESOLVED) >= RESOLVED_MAX:
            _RESOLVED.clear()
        known = _RESOLVED[id(code)] = (code, hint, _resolve(hint, function))
    return known[2]


def _resolve(hint: Any, function: Callable[..., Any]) -> Any:
    holder = types.SimpleNamespace(__annotations__={"return": hint})
    scope = getattr(function, "__globals__", {})
    hint = typing.get_type_hints(holder, scope, include_extras=True)["return"]
    if typing.get_origin(hint) in (Awaitable, Coroutine):
        return (Any, *typing.get_args(hint))[-1]
    return hint
