"""Reads the type hints of functions, also through their wrappers."""

from __future__ import annotations

import annotationlib
import contextlib
import datetime
import decimal
import functools
import inspect
import types
import typing
import uuid
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from cronoq._safe_logger import SafeLogger

from .hint_cache import order_of
from .readers import require_readable
from .records import first_record
from .type_parts import is_model

logger = SafeLogger("cronoq.worker")

NO_HINT: Any = object()
SENT_AS_STRINGS = (decimal.Decimal, uuid.UUID, datetime.date, datetime.time, datetime.timedelta)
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
        if isinstance(function, functools.partial):
            return inner_hints(function).get("return", NO_HINT)
    if isinstance(function, types.MethodType):
        function = function.__func__
    elif not isinstance(function, types.FunctionType):
        function = type(function).__call__
    try:
        hint = function.__annotations__.get("return", NO_HINT)
    except ImportError, NameError, TypeError:  # That evaluates the parameters' hints too.
        hint = _annotations(function).get("return", NO_HINT)
    except AttributeError:  # A builtin, or a hint in a submodule that is not imported.
        try:
            return _resolve(_annotations(function)["return"], function)
        except AttributeError, KeyError, NameError, TypeError:
            return NO_HINT
    if hint is NO_HINT or hint is Any or type(hint) is type:
        return hint
    # By code, since a nested function is a new object in every attempt.
    code = getattr(function, "__code__", function)
    known = _RESOLVED.get(id(code))
    if known is None or known[1] != hint or order_of(known[1]) != order_of(hint):
        if len(_RESOLVED) >= RESOLVED_MAX:
            _RESOLVED.clear()
        known = _RESOLVED[id(code)] = (code, hint, _resolve(hint, function))
    return known[2]


def _annotations(function: Callable[..., Any]) -> dict[str, Any]:
    """A function's annotations, with forward references for those that cannot be evaluated."""
    return annotationlib.get_annotations(function, format=annotationlib.Format.FORWARDREF)


def _resolve(hint: Any, function: Callable[..., Any]) -> Any:
    holder = types.SimpleNamespace(__annotations__={"return": hint})
    scope = getattr(function, "__globals__", {})
    hint = typing.get_type_hints(holder, scope, _type_parameters(function), include_extras=True)[
        "return"
    ]
    if typing.get_origin(hint) in (Awaitable, Coroutine):
        hint = (Any, *typing.get_args(hint))[-1]
    return Any if hint in (typing.NoReturn, typing.Never) else model_bound(hint)


def _type_parameters(function: Callable[..., Any]) -> dict[str, Any] | None:
    return {each.__name__: each for each in getattr(function, "__type_params__", ())} or None


def model_bound(hint: Any) -> Any:
    """Replaces a type variable that is bound to a pydantic model, which msgspec cannot read."""
    return hint.__bound__ if isinstance(hint, typing.TypeVar) and is_model(hint.__bound__) else hint


def is_untyped(hint: Any) -> bool:
    """Whether there is no hint, or a type variable that stands for anything."""
    if isinstance(hint, typing.TypeVar):
        return not (hint.__bound__ or hint.__constraints__)
    return hint is NO_HINT


def has_untyped_part(hint: Any) -> bool:
    """Whether a type variable that stands for anything is inside a hint, as in `list[T]`."""
    return not isinstance(hint, type) and any(map(is_untyped, getattr(hint, "__parameters__", ())))


def inner_hints(function: Callable[..., Any], also: tuple[Any, ...] = ()) -> dict[str, Any]:
    """Returns the hints behind partials and decorator objects, which `typing` does not see.

    It leaves out those that cannot be resolved, such as a bound connection's, and those that
    cannot be decoded, unless they are in `also`.
    """
    inner = _behind_wrappers(function)
    if inner is None:
        return {}
    hints = {}
    for name, annotation in _annotations(inner).items():
        holder = types.SimpleNamespace(__annotations__={name: annotation})
        with contextlib.suppress(Exception):  # An annotation may be any expression.
            hint = typing.get_type_hints(
                holder, getattr(inner, "__globals__", {}), _type_parameters(inner)
            )[name]
            if hint not in also:
                require_readable(hint)
            if hint not in (Any, object):
                hints[name] = hint
    return hints


def _behind_wrappers(function: Any) -> Any:
    """The function that is called in the end, or None if no wrapper hides its hints."""
    is_hidden = False
    while True:
        if isinstance(function, functools.partial):
            function, is_hidden = function.func, True
        elif inspect.isroutine(function):
            if not hasattr(function, "__wrapped__"):
                return function if is_hidden else None
            function = typing.cast("Any", function).__wrapped__
        elif hasattr(function, "__wrapped__") and _takes_any_call(function):
            function, is_hidden = function.__wrapped__, True
        else:
            return inspect.unwrap(type(function).__call__) if is_hidden else None


def _takes_any_call(wrapper: object) -> bool:
    """Whether an object names no parameters; one that does may convert them."""
    code = getattr(type(wrapper).__call__, "__code__", None)
    return code is not None and code.co_argcount + code.co_kwonlyargcount <= 1


def warn_if_untyped(function: Callable[..., Any], value: Any) -> None:
    """Warns if a function without a return hint returned an object."""
    is_text = isinstance(value, SENT_AS_STRINGS)
    if (lost := type(value) if is_text else first_record(value)) is not None:
        while isinstance(function, functools.partial):
            function = function.func
        name = getattr(function, "__qualname__", type(function).__name__)
        _warn_once(
            name, lost.__name__, "may arrive as a string" if is_text else "arrives as a dict"
        )


@functools.lru_cache(maxsize=RESOLVED_MAX)
def _warn_once(function: str, lost: str, effect: str) -> None:
    logger.warning("%s has no return hint, so its %s %s; add the hint", function, lost, effect)
