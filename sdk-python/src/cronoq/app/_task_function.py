"""`TaskFunction`: the wrapper that `@app.task` returns."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Coroutine
from multiprocessing.reduction import ForkingPickler
from typing import (
    Any,
    Concatenate,
    Generic,
    ParamSpec,
    Protocol,
    TypeAlias,
    TypeVar,
    TypeVarTuple,
    Unpack,
    overload,
)

import msgspec

from cronoq._codec.hints import model_bound, warn_if_untyped
from cronoq._codec.payload import Codec
from cronoq._codec.schemas import schema_of
from cronoq._iterators import repeatable_options
from cronoq._unset import is_unset
from cronoq.attempt import Attempt, Permanent
from cronoq.client import TaskOptions
from cronoq.errors import PayloadError
from cronoq.kinds import KindSpec, declarable_options
from cronoq.spec import TaskCall, TaskSpec
from cronoq.worker._handlers import is_async

from ._arguments import Arguments
from ._generated_defaults import warn_of_generated
from ._handles import AppHandle
from ._merging import merged_options
from ._schedules import Cron

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T", covariant=True)
Ts = TypeVarTuple("Ts")
Async: TypeAlias = Coroutine[Any, Any, R]

DESCRIPTION_MAX = 4096
_OPTION_NAMES = "_cronoq_option_names"


class Submitter(Protocol):
    """What a task function needs of its `App`."""

    codec: Codec
    check_arguments: bool
    send_defaults: bool
    _worker_options: dict[str, Any]

    async def submit(
        self, task: TaskFunction[..., Any], /, *args: Any, **kwargs: Any
    ) -> AppHandle[Any]:
        """Submits a call."""


class TaskFunction(Generic[P, T]):  # noqa: UP046 - declared covariant
    """A function that can be submitted as a task, or called directly.

    Attributes:
        function: What was decorated.
        kind: The task kind.
        schedule: Its cron schedule, if any.
    """

    __name__: str

    def __init__(
        self,
        app: Submitter,
        function: Callable[P, T],
        kind: str,
        options: dict[str, Any],
        schedule: Cron | None,
    ) -> None:
        """Reads the signature; `App.task` is what makes these.

        Raises:
            TypeError: It is a method, or there is no such option.
        """
        functools.update_wrapper(self, function)
        for name in _METHODS.intersection(vars(self)):  # Copied from the function's attributes.
            del vars(self)[name]
        self.function = function
        self.kind = kind
        self.schedule = schedule
        self._app = app
        self._arguments = Arguments(function, kind)
        options = repeatable_options(options)
        self._spec = _spec(kind, options)
        # A copy from `options` has the flag already: only the definition's own options count.
        self._options = {"skip_kind_defaults": bool(declarable_options(self._spec)), **options}

    def __repr__(self) -> str:
        return f"TaskFunction({self.kind!r})"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls the function directly, without submitting a task."""
        return self.function(*args, **kwargs)

    @property
    def pool(self) -> str:
        """The pool of its tasks; empty is the server's default."""
        return self._spec.pool

    @property
    def returns(self) -> Any:
        """The type that results are decoded into."""
        hint = model_bound(self._arguments.hints.get("return", Any))
        return None if hint is type(None) else hint

    @property
    def _is_async_task(self) -> bool:
        """Read by `is_async` when this is registered again, under another kind."""
        return is_async(self.function)

    @property
    def _unstoppable_kind(self) -> str:
        """Its kind if only a child process can enforce its timeout; it cannot poll an attempt."""
        is_plain = self._spec.timeout and not is_async(self.function)
        return self.kind if is_plain and not self._arguments.attempt_names else ""

    def options(self, **options: Unpack[TaskOptions]) -> TaskFunction[P, T]:
        """Returns the same function with other options for its tasks; see `TaskSpec`.

        Raises:
            TypeError: There is no such option.
        """
        whole = merged_options(self._options, options)
        return TaskFunction(self._app, self.function, self.kind, whole, self.schedule)

    def spec(self, /, *args: P.args, **kwargs: P.kwargs) -> TaskSpec:
        """Returns a call as a task spec, for batches, dependencies and blocking clients.

        Raises:
            TypeError: The arguments do not bind; names the one that does not.
            PayloadError: An argument cannot be encoded, or does not fit its hint; names it.
        """
        values = self._arguments.bind(args, kwargs, with_defaults=self._app.send_defaults)
        payload, content_type = self._arguments.encode(
            values, self._app.codec, check=self._app.check_arguments
        )
        return _spec(self.kind, self._options, payload, content_type)

    @overload
    def call(
        self: TaskFunction[P, Async[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> TaskCall[R]: ...
    @overload
    def call(self: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> TaskCall[R]: ...
    def call(self, /, *args: Any, **kwargs: Any) -> TaskCall[Any]:
        """`spec` with the type of the result, into which `Attempt.subtask` then decodes it."""
        return TaskCall(**msgspec.structs.asdict(self.spec(*args, **kwargs)), returns=self.returns)

    @overload
    async def submit(
        self: TaskFunction[P, Async[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> AppHandle[R]: ...
    @overload
    async def submit(
        self: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AppHandle[R]: ...
    async def submit(self, /, *args: Any, **kwargs: Any) -> AppHandle[Any]:
        """Submits a call; see `App.submit`."""
        return await self._app.submit(self, *args, **kwargs)

    def declaration(self) -> KindSpec:
        """Returns what a worker declares for this function; its docstring is the description.

        Raises:
            TypeError: A type hint cannot be resolved.
        """
        is_partial = isinstance(self.function, functools.partial)  # Its docstring is its class's.
        docstring = "" if is_partial else inspect.cleandoc(self.function.__doc__ or "")
        return KindSpec(
            self.kind,
            description=docstring[:DESCRIPTION_MAX] or None,
            options=declarable_options(self._spec),
            payload_schema=self._arguments.schema(),
            result_schema=schema_of(self.returns, is_result=True) or {},
        )

    def handler(self) -> Callable[..., Any]:
        """Returns what a worker calls for a task of this kind.

        Raises:
            TypeError: A type hint cannot be resolved.
        """
        self._arguments.attempt_names  # noqa: B018 - resolves the hints, now rather than later
        self._arguments.warn_if_unreadable(self._app.codec)
        function: Callable[..., Any] = self.function
        read, checked = self._read, self._checked
        if is_async(function):

            async def run_async(attempt: Attempt) -> Any:
                bound = read(attempt)
                return checked(await function(*bound.args, **bound.kwargs))

            return self._with_option_names(run_async)

        def run(attempt: Attempt) -> Any:
            bound = read(attempt)
            return checked(function(*bound.args, **bound.kwargs))

        return self._with_option_names(run)

    def _with_option_names(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Notes on a handler which options it leaves behind, for `task_option_names`."""
        names = [
            name
            for name, value in self._options.items()
            if name not in ("pool", "skip_kind_defaults") and not is_unset(value)
        ]
        if self.schedule is not None:
            names.append("schedule")
        setattr(handler, _OPTION_NAMES, names)
        return handler

    def _checked(self, value: Any) -> Any:
        if "return" not in self._arguments.hints:
            warn_if_untyped(self.function, value)
        try:
            self._arguments.check_result(value, self._app.codec)
        except PayloadError as error:
            raise Permanent(str(error)) from error
        return value

    def _read(self, attempt: Attempt) -> Any:
        """The arguments of an attempt. Those that cannot be read will be no better next time."""
        try:
            values = self._arguments.decode(attempt.payload, attempt.content_type, self._app.codec)
            if attempt.number > 1:
                warn_of_generated(values.values())
            return self._arguments.call_with(values, attempt)
        except PayloadError as error:
            raise Permanent(str(error)) from error


_METHODS = frozenset(name for name in vars(TaskFunction) if not name.startswith("__"))


class TaskDecorator(Protocol):
    """What `@app.task(…)` returns.

    Callers leave out a function's `Attempt`. Types cannot say that without losing the names of the
    other parameters, so the arguments of such a function are checked only at run time.
    """

    @overload
    def __call__(self, function: Callable[[*Ts, Attempt], R], /) -> TaskFunction[..., R]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[Attempt, P], R], /
    ) -> TaskFunction[..., R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> TaskFunction[P, R]: ...


def task_function(task: Any) -> TaskFunction[..., Any]:
    """Returns a task function as it is; raises TypeError for anything else."""
    if isinstance(task, TaskFunction):
        return task
    name = getattr(task, "__name__", repr(task))
    raise TypeError(f"submit: {name} is not a task function: decorate it with @app.task")


def task_option_names(handler: object) -> list[str]:
    """Names the options, except the pool, of the task function that returned this handler."""
    return getattr(handler, _OPTION_NAMES, []) if inspect.isfunction(handler) else []


def _spec(
    kind: str, options: dict[str, Any], payload: bytes = b"", content_type: str = ""
) -> TaskSpec:
    whole = {**options, "content_type": content_type}
    for name, value in options.items():
        # A loop may change it for its next spec. `isinstance` would evaluate a lazy object.
        if issubclass(type(value), (dict, list, set)):
            whole[name] = value.copy()
    try:
        return TaskSpec(kind, payload, **whole)
    except TypeError as error:
        raise TypeError(f"task {kind!r}: {error}; options are those of TaskSpec") from None


def _reduce_for_process_pool(task: TaskFunction[Any, Any]) -> Any:
    """By name, as a function. Other picklers, such as cloudpickle, may have to send its code."""
    name = getattr(task, "__qualname__", "")
    is_global = getattr(sys.modules.get(task.__module__), name, None) is task
    return name if is_global else task.__reduce_ex__(2)


ForkingPickler.register(TaskFunction, _reduce_for_process_pool)
