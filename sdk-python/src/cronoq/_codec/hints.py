"""Reads the type that a function says it returns."""

from __future__ import annotations

import functools
import inspect
import logging
import types
import typing
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from .readers import first_record

logger = logging.getLogger("cronoq.worker")

NO_HINT: Any = object()
RESOLVED_MAX = 1024
_RESOLVED: dict[int, tuple[object, Any, Any]] = {}


def return_type(function: Callable[..., Any]) -> Any:
    """Returns the return hint, or `NO_HINT`; the other hints need not resolve.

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
    hint = getattr(function, "__annotations__", {}).get("return", NO_HINT)
    if hint is NO_HINT or hint is Any or type(hint) is type:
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
        hint = (Any, *typing.get_args(hint))[-1]
    return Any if hint in (typing.NoReturn, typing.Never) else hint


def warn_if_untyped(function: Callable[..., Any], value: Any) -> None:
    """Warns if a function without a return hint returned an object."""
    if (record := first_record(value)) is not None:
        while isinstance(function, functools.partial):
            function = function.func
        _warn_once(getattr(function, "__qualname__", type(function).__name__), record.__name__)


@functools.lru_cache(maxsize=RESOLVED_MAX)
def _warn_once(function: str, record: str) -> None:
    logger.warning(
        "%s has no return hint, so its %s arrives as a dict; add the hint", function, record
    )
