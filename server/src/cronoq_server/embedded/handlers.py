"""Wraps a pool's functions in the SDK's `Handler`, which decodes, calls and maps exceptions."""

from __future__ import annotations

import functools
import inspect
import types
import typing
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

import cronoq
from cronoq._embedding import Handler, Stop, signature_of, task_option_names
from cronoq_server.safe_logger import SafeLogger

log = SafeLogger(__name__)

Function: TypeAlias = Callable[..., Any]


class EmbeddedAttempt(cronoq.Attempt):
    """The SDK's attempt, with two members that embedded programs may also use."""

    has_begun = True

    def cancel(self) -> None:
        """Makes the task end as cancelled when the handler returns."""
        self._run.interrupt(Stop.ABORTED)


class Handlers:
    """A pool's handlers: one for all kinds, or one per kind.

    Attributes:
        codec: Decodes payloads and encodes outputs.
        kinds: The kinds that are served; empty means all.
    """

    def __init__(
        self,
        pool: str,
        functions: Function | Mapping[str, Function],
        codec: cronoq.Codec,
        interceptors: Sequence[cronoq.Interceptor],
    ) -> None:
        def wrap(function: object) -> Handler:
            if not callable(function):
                raise TypeError(f"pool {pool!r}: a handler must be callable, not {function!r}")
            if isinstance(function, cronoq.TaskFunction):
                log.warning(
                    "pool %r: %r is called as a plain synchronous function, without the options "
                    "and schedule of @app.task; pass its `.handler()`, submit its arguments as a "
                    "dict, and give the options to `submit` or `put_schedule`",
                    pool,
                    function,
                )
            elif ignored := task_option_names(function):
                log.warning(
                    "pool %r: an embedded scheduler ignores the options of @app.task (%s); "
                    "give them to `submit` or `put_schedule` instead",
                    pool,
                    ", ".join(ignored),
                )
            return Handler(function, codec, interceptors, signature=_signature(function))

        self.codec = codec
        self._default: Handler | None = None
        self._by_kind: dict[str, Handler] = {}
        if isinstance(functions, Mapping):
            self._by_kind = {kind: wrap(function) for kind, function in functions.items()}
        else:
            self._default = wrap(functions)
        self.kinds = tuple(sorted(self._by_kind))

    def find(self, kind: str) -> Handler | None:
        """The handler of a kind."""
        return self._by_kind.get(kind, self._default)


def _signature(function: Function) -> tuple[tuple[str, ...], Any]:
    """The role of each parameter, and the payload's type.

    Accepts more than a worker does: builtins, hints that cannot be resolved, and a second
    parameter of any name for the attempt.
    """
    try:
        parameters = signature_of(function).parameters.values()
    except ValueError:  # a builtin without a signature
        return ("payload",), Any
    roles: list[str] = []
    payload_type = Any
    for parameter in [one for one in parameters if one.kind <= one.POSITIONAL_OR_KEYWORD][:2]:
        hint = _hint(function, parameter)
        if cronoq.Attempt in (hint, *typing.get_args(hint)) or (
            hint is Any and parameter.name == "attempt"
        ):
            roles.append("attempt")
        elif "payload" not in roles:
            roles.append("payload")
            payload_type = hint
        elif parameter.default in (parameter.empty, None):
            roles.append("attempt")
    return tuple(roles), payload_type


def _hint(function: Function, parameter: inspect.Parameter) -> Any:
    """One parameter's type; resolved alone, so that a broken hint beside it does not hide it."""
    if parameter.annotation is parameter.empty:
        return Any
    while isinstance(function, functools.partial):
        function = function.func
    target = inspect.unwrap(function)
    names = getattr(target if inspect.isroutine(target) else target.__call__, "__globals__", {})
    holder = types.SimpleNamespace(__annotations__={"value": parameter.annotation})
    try:
        return typing.get_type_hints(holder, names)["value"]
    except NameError, AttributeError, SyntaxError, TypeError:
        return Any
