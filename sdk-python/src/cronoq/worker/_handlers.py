"""Calls a handler, and maps its return value or exception to an outcome.

A handler takes nothing, the payload, the attempt, or both. Which is which follows from its type
hints: a parameter annotated `Attempt` (or named `attempt` without a hint) gets the attempt, the
other one the payload, decoded into the type that its hint names.
"""

from __future__ import annotations

import annotationlib
import asyncio
import concurrent.futures
import contextlib
import functools
import inspect
import operator
import sys
import typing
from collections.abc import Callable, Sequence
from typing import Any

from cronoq import _forks
from cronoq._codec.hints import inner_hints
from cronoq._codec.payload import Codec, is_strict
from cronoq._codec.text_bytes import refuse_or_warn
from cronoq._codec.unapplied import function_name, unapplied_in_parameters
from cronoq._frozen_errors import KeepingErrors
from cronoq._proto import admin_pb2
from cronoq._safe_logger import SafeLogger
from cronoq._signal_exit import is_signal_exit
from cronoq.attempt import CURRENT, Attempt, Interceptor
from cronoq.errors import PayloadError
from cronoq.steps._anyio_threads import warn_if_abandoned
from cronoq.steps._attempt_threads import threads_ended
from cronoq.steps._meaning import describe, drop_tracebacks, reason_of
from cronoq.steps._outages import outage_in
from cronoq.steps._running import RunningAttempt
from cronoq.transport._reported import Completed, Failed, Outcome

from ._declarations import Definition
from ._executor import own_executor_calls_ended
from ._handler_errors import outcome_of_error
from ._shutdown import may_come_from_signal

logger = SafeLogger("cronoq.worker")

AnyHandler = Callable[..., Any]

_ATTEMPT_HINTS = (Attempt, Attempt | None)
_LOOSE_HINTS = (Any | None, object | None)
_INTERRUPTS = (KeyboardInterrupt, GeneratorExit)


class Handler:
    """A function of the user, and how to call it."""

    def __init__(
        self,
        function: AnyHandler,
        codec: Codec,
        interceptors: Sequence[Interceptor],
        signature: tuple[tuple[str, ...], Any] | None = None,
    ) -> None:
        """Reads the signature, unless `signature` gives the parameters' roles and payload type.

        Raises:
            TypeError: The signature is none that a worker can call.
            ValueError: The codec is strict, and the payload's parameter has a constraint.
        """
        self.is_async = is_async(function)
        self._function = function
        self._codec = codec
        self._interceptors = tuple(interceptors)
        self._roles, self._payload_type = signature or _read_signature(function)
        self._payload_at = self._roles.index("payload") if "payload" in self._roles else None
        if signature is None and self._payload_at is not None:
            payload = list(signature_of(function).parameters.values())[self._payload_at]
            if reason := unapplied_in_parameters(function, [payload]):
                refuse_or_warn(function_name(function), reason, strict=is_strict(codec))
        self._defaults = [
            (at, list(signature_of(function).parameters.values())[at].default)
            for at, role in enumerate(self._roles)
            if role == "default"
        ]

    def _readable(self, attempt: Attempt, run: RunningAttempt) -> list[Any] | Failed:
        """The arguments, or how the attempt ends without them (WP-14)."""
        arguments: list[Any] = [attempt] * len(self._roles)
        if self._payload_at is None:
            return arguments
        try:
            payload = self._codec.decode(run.payload, run.content_type, self._payload_type)
        except PayloadError as error:
            logger.error("task %d failed: %s", attempt.task_id, error)
            return Failed(reason_of(error), permanent=True)
        # A codec is the user's, and so are the types that it makes.
        except BaseException as error:
            if _must_propagate(error):
                raise
            if outage := outage_in(error, "the payload cannot be unwrapped"):
                ended = outcome_of_error(outage, attempt, run)
                assert isinstance(ended, Failed)
                return ended
            logger.exception("the codec failed")
            return Failed(f"payload not decodable: {describe(error)}", permanent=True)
        arguments[self._payload_at] = payload
        for at, default in self._defaults:
            arguments[at] = default
        return arguments

    def _unreadable(self, failed: Failed, attempt: Attempt, run: RunningAttempt) -> Outcome:
        """Shows the interceptors an attempt whose payload cannot be read; they cannot save it."""
        token = CURRENT.set(attempt)
        try:
            with contextlib.suppress(PayloadError), _around(self._interceptors, attempt):
                raise PayloadError(failed.message)
        except BaseException as error:
            if _must_propagate(error):
                raise
            logger.exception("an interceptor failed")
        finally:
            CURRENT.reset(token)
        return _explained(failed, run)

    def _completed(self, task_id: int, value: Any) -> Outcome:
        try:
            output, content_type = self._codec.encode(value)
        except PayloadError as error:
            message = f"output not encodable: {reason_of(error)}"
            if inspect.iscoroutine(value):
                value.close()
                message += "; await it, and make any decorator of an async handler async too"
            logger.error("task %d failed: %s", task_id, message)
            return Failed(message, permanent=True)
        # A codec is the user's: to run the handler again would do its work twice for no other end.
        except BaseException as error:
            if _must_propagate(error):
                raise
            logger.exception("the codec failed")
            return Failed(f"output not encodable: {describe(error)}", permanent=True)
        if type(output) is not bytes or type(content_type) is not str or not content_type.isascii():
            # One bad report would take the whole message with it.
            return Failed("output not encodable: the codec gave no bytes", permanent=True)
        return Completed(output, content_type)

    async def run_async(
        self, attempt: Attempt, run: RunningAttempt, *, is_test: bool = False
    ) -> Outcome:
        """Runs an async handler to its end; cancellation is one of its ends.

        With `is_test`, even the handler's own `KeyboardInterrupt` or `GeneratorExit` is raised.
        """
        arguments = self._readable(attempt, run)
        if isinstance(arguments, Failed):
            return self._unreadable(arguments, attempt, run)
        # What an interceptor that takes in an exception leaves behind.
        value: Any = None
        token, run.is_in_async_handler = CURRENT.set(attempt), True
        try:
            if self._interceptors:
                with _around(self._interceptors, attempt), _forks.boundary:
                    value = await self._function(*arguments)
            else:
                with _forks.boundary:
                    value = await self._function(*arguments)
        # Whatever a handler raises is its attempt's end, never the worker's.
        except BaseException as error:
            if _must_propagate(error) or (is_test and isinstance(error, _INTERRUPTS)):
                raise
            if isinstance(error, asyncio.CancelledError):
                warn_if_abandoned(run, error)
            await _work_ended(attempt, run)
            return _explained(outcome_of_error(error, attempt, run), run, error)
        finally:
            run.is_in_async_handler = False
            CURRENT.reset(token)
        if run.journal is None and not run.threads and not run.executor_calls:
            return self._completed(run.task_id, value)
        await _work_ended(attempt, run)
        return self._returned(value, attempt, run)

    def run_blocking(
        self,
        attempt: Attempt,
        run: RunningAttempt,
        call: AnyHandler = operator.call,
        *,
        is_test: bool = False,
    ) -> Outcome:
        """Runs a sync handler to its end, on the calling thread; `call` calls the function."""
        arguments = self._readable(attempt, run)
        if isinstance(arguments, Failed):
            return self._unreadable(arguments, attempt, run)
        value: Any = None
        token = CURRENT.set(attempt)
        try:
            if self._interceptors:
                with _around(self._interceptors, attempt), _forks.boundary:
                    value = call(self._function, *arguments)
            else:
                with _forks.boundary:
                    value = call(self._function, *arguments)
        # Whatever a handler raises is its attempt's end, never the thread's.
        except BaseException as error:
            if is_test and _must_propagate(error):
                raise
            _work_ended_blocking(run)
            return _explained(outcome_of_error(error, attempt, run), run, error)
        finally:
            CURRENT.reset(token)
        _work_ended_blocking(run)
        return self._returned(value, attempt, run)

    def _returned(self, value: Any, attempt: Attempt, run: RunningAttempt) -> Outcome:
        if run.journal is not None and (verdict := run.journal.check()) is not None:
            return _explained(outcome_of_error(verdict, attempt, run), run)
        if run.stop is not None and _has_unfinished_step(run):
            # WP-53: the stop has cut off a step, which a success would leave undone for good.
            return _explained(outcome_of_error(asyncio.CancelledError(), attempt, run), run)
        return _explained(self._completed(run.task_id, value), run)


def _must_propagate(error: BaseException) -> bool:
    """Whether an error ends the program, coroutine or test around a handler, and is no failure."""
    if isinstance(error, KeyboardInterrupt):
        return may_come_from_signal(error)
    if isinstance(error, SystemExit):
        return is_signal_exit(error)
    if isinstance(error, GeneratorExit):
        # Closing a coroutine raises a new one in each frame; the handler's own has passed several.
        return error.__traceback__ is None or error.__traceback__.tb_next is None
    pytest = sys.modules.get("pytest")
    return pytest is not None and isinstance(error, pytest.fail.Exception | pytest.skip.Exception)


def _has_unfinished_step(run: RunningAttempt) -> bool:
    """Whether a step has begun and has no outcome. A withdrawn one no longer counts as called."""
    if (journal := run.journal) is None:
        return False
    return any(("step", name) in journal.called for name in journal.changes.tried)


async def _work_ended(attempt: Attempt, run: RunningAttempt) -> None:
    """Waits for steps and threads that outlive the handler, so that no retry runs beside them."""
    if (journal := run.journal) is not None:
        with contextlib.suppress(asyncio.CancelledError):  # Only a stop raises it.
            await journal.order.catch_up(run)
        journal.close()
    while True:
        try:
            if journal is not None:
                if run.stop is not None:
                    journal.running.cancel_tasks()
                await journal.running.idle()
            await threads_ended(run)
            await own_executor_calls_ended(run)
            return
        except asyncio.CancelledError:
            # WP-16: an abort frees no slot. Any other cancellation is that of the event loop.
            if run.stop is None or attempt._host.is_stopped:
                return


def _work_ended_blocking(run: RunningAttempt) -> None:
    if run.journal is not None:
        run.journal.close()
        run.journal.running.idle_blocking()
    if run.threads:
        concurrent.futures.wait(run.threads.copy())


def _explained(
    outcome: Outcome, run: RunningAttempt, error: BaseException | None = None
) -> Outcome:
    """Completes an outcome from the journal, and frees what the attempt held."""
    if error is not None:
        drop_tracebacks(error)
    if run.journal is not None:
        outcome = run.journal.explain(outcome)
        run.journal.release()
    return outcome


class Handlers:
    """The handlers of a worker, by kind.

    Attributes:
        known_kinds: What the default handler is known to handle, for listings of workers.
        schedules: The names of the schedules that the program declares.
        schedule_declarations: Those that it has put, for the server to restore.
        heartbeat_s: Heartbeats are sent this often also while no handler runs, so that listings
            show a frozen worker. Keepalive pings would end at a proxy.
        background_kinds: Kinds whose tasks `until_empty` does not wait for.
    """

    def __init__(self) -> None:
        self.known_kinds: list[str] = []
        self.schedules: list[str] = []
        self.schedule_declarations: list[admin_pb2.RecurringRequest] = []
        self.heartbeat_s = 20.0
        self.background_kinds: set[str] = set()
        self._by_kind: dict[str, Handler] = {}
        self._default: Handler | None = None
        self.definitions: list[Definition] = []

    def __bool__(self) -> bool:
        return bool(self._by_kind) or self._default is not None

    def add(self, kind: str, handler: Handler) -> None:
        """Takes the handler of a kind; raises ValueError if there is one."""
        if kind in self._by_kind:
            raise ValueError(f"kind {kind!r} has a handler already")
        self._by_kind[kind] = handler

    def add_default(self, handler: Handler) -> None:
        """Takes the handler of all other kinds; raises ValueError if there is one."""
        if self._default is not None:
            raise ValueError("there is a default handler already")
        self._default = handler

    def find(self, kind: str) -> Handler | None:
        """Returns who handles a kind, if anyone."""
        return self._by_kind.get(kind, self._default)

    def declared_kinds(self) -> list[str]:
        """Returns the kinds that the server may send; none means any."""
        return [] if self._default is not None else sorted(self._by_kind)


def _around(interceptors: Sequence[Interceptor], attempt: Attempt) -> contextlib.ExitStack:
    with contextlib.ExitStack() as stack:
        for interceptor in interceptors:
            if not hasattr(manager := interceptor(attempt), "__enter__"):
                raise TypeError(f"interceptors must be synchronous context managers: {manager!r}")
            stack.enter_context(KeepingErrors(manager))
        return stack.pop_all()


def is_async(function: AnyHandler) -> bool:
    """Returns whether a handler is to be awaited."""
    if isinstance(function, functools.partial) and is_async(function.func):
        return True
    if isinstance(function, staticmethod):
        return is_async(function.__func__)
    if getattr(function, "_is_async_task", False) is True:  # A `TaskFunction`.
        return True
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004 - an object with an async __call__
    )


def _read_signature(function: AnyHandler) -> tuple[tuple[str, ...], Any]:
    """Returns the role of each parameter, and the payload's type."""
    name = getattr(function, "__qualname__", repr(function))
    hints = type_hints(function, name)
    roles: list[str] = []
    payload_type: Any = Any
    unfilled = ""
    for parameter in signature_of(function).parameters.values():
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY:
            if parameter.default is parameter.empty:
                raise TypeError(f"handler {name}: parameter {parameter.name!r} is keyword-only")
            if hints.get(parameter.name) in _ATTEMPT_HINTS:
                unfilled = parameter.name
            continue
        hint = hints.get(parameter.name, parameter.empty)
        is_optional = parameter.default is not parameter.empty and "payload" in roles
        if hint in _ATTEMPT_HINTS or (hint is parameter.empty and parameter.name == "attempt"):
            if is_optional and ("attempt" in roles or _is_left_to_decorator(function, parameter)):
                roles.append("default")
                unfilled = parameter.name
            else:
                roles.append("attempt")
        elif is_optional:
            roles.append("default")
        else:
            roles.append("payload")
            payload_type = Any if hint is parameter.empty else hint
    if roles.count("payload") > 1 or roles.count("attempt") > 1:
        raise TypeError(f"handler {name}: takes at most the attempt and one payload")
    if unfilled and "attempt" not in roles:
        logger.warning(
            "handler %s: the worker does not pass %r; make it positional and required",
            name,
            unfilled,
        )
    while roles and roles[-1] == "default":
        roles.pop()
    return tuple(roles), payload_type


def _is_left_to_decorator(function: AnyHandler, attempt: inspect.Parameter) -> bool:
    """Whether a decorator may pass an optional attempt itself, or take only the payload.

    It does neither if the outermost callable asks for the attempt, by hint or else by name.
    """
    hint = _outer_hints(function).get(attempt.name)
    if hint is Attempt or (hint is None and attempt.name == "attempt"):
        return False
    while isinstance(function, functools.partial) and not hasattr(function, "__wrapped__"):
        function = function.func
    return hasattr(function, "__wrapped__")


def _outer_hints(function: AnyHandler) -> dict[str, Any]:
    has_own = inspect.isroutine(function) or inspect.isclass(function)
    return typing.get_type_hints(function if has_own else type(function).__call__)


def signature_of(function: AnyHandler, *, follow_wrapped: bool = True) -> inspect.Signature:
    """Returns a signature, even if its annotations name types that are not defined yet."""
    if follow_wrapped:
        function = _with_plain_partials(function)
    return inspect.signature(
        function, follow_wrapped=follow_wrapped, annotation_format=annotationlib.Format.FORWARDREF
    )


def bound_keywords(function: AnyHandler) -> frozenset[str]:
    """Returns the keywords that partials bind, which a signature shows as defaults."""
    inner = _with_plain_partials(function)
    if not isinstance(inner, functools.partial):
        return frozenset()
    return bound_keywords(inner.func).union(inner.keywords)


def _with_plain_partials(function: AnyHandler) -> AnyHandler:
    """Undoes `update_wrapper` on partials, which hides their bound arguments from `inspect`."""
    inner = inspect.unwrap(
        function,
        stop=lambda each: (
            isinstance(each, functools.partial)
            or inspect.ismethod(each)
            or hasattr(each, "__signature__")
        ),
    )
    if not isinstance(inner, functools.partial) or hasattr(inner, "__signature__"):
        return function
    args = inner.args
    if hasattr(inner, "__wrapped__"):
        try:
            parameters = signature_of(inner.func).parameters
        except ValueError:  # a builtin without a signature
            return function
        binds_further = isinstance(inner.func, functools.partial) and (
            inspect.unwrap(inner.func) is inspect.unwrap(inner)
        )
        if not binds_further and list(parameters) != list(
            signature_of(inner.__wrapped__).parameters
        ):
            return function  # It stands for another function, as a decorator does.
        if any(each.kind is each.VAR_POSITIONAL for each in parameters.values()):
            args = ()  # Such calls fit anyway, and stored payloads use these names.
    return functools.partial(_with_plain_partials(inner.func), *args, **inner.keywords)


def type_hints(function: AnyHandler, name: str) -> dict[str, Any]:
    """Returns the hints of a handler; raises TypeError if one cannot be resolved."""
    try:
        hints = _outer_hints(function)
    except NameError as error:
        raise TypeError(
            f"handler {name}: a type hint cannot be resolved ({error}); define the type at module "
            "level"
        ) from error
    for parameter, hint in inner_hints(function, also=_ATTEMPT_HINTS).items():
        if parameter == "attempt" and (hint in _LOOSE_HINTS or isinstance(hint, typing.TypeVar)):
            continue  # Its name says more than such a hint.
        own = hints.get(parameter, Any)
        if own is Any or isinstance(own, typing.TypeVar):
            hints[parameter] = hint
    return hints
