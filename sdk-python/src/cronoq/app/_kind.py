"""`Kind`: the typed definition of a task whose payload is one value, as in the other SDKs."""

from __future__ import annotations

import copy
import typing
from collections.abc import Awaitable, Callable
from itertools import zip_longest
from typing import Any, Protocol, Self, Unpack

from cronoq import blocking
from cronoq._codec.schemas import schema_of
from cronoq._iterators import repeatable_options
from cronoq.client import Client, TaskOptions
from cronoq.kinds import KindSpec, declarable_options
from cronoq.spec import NO_PAYLOAD, TaskCall, TaskSpec
from cronoq.transport._convert import enum_values
from cronoq.worker import Worker
from cronoq.worker._declarations import Definition
from cronoq.worker._handlers import signature_of

from ._blocking import BlockingApp
from ._handles import AppHandle, BlockingHandle
from ._merging import merged_options


class HasClient(Protocol):
    """An `App`."""

    @property
    def client(self) -> Client:
        """Its client."""


class Kind[In, Out]:
    """A kind of task with the types of its payload and result, usually run by another language.

        FULFIL = Kind[Order, Receipt]("fulfil", pool="shop")
        receipt = await (await FULFIL.submit(client, order)).result()

    Use `None` for a task without a payload or without a result.

    Attributes:
        name: The name under which tasks are submitted and handled.
        description: What the task does.
    """

    def __init__(
        self,
        name: str,
        *,
        description: str = "",
        declare_schemas: bool = True,
        **options: Unpack[TaskOptions],
    ) -> None:
        """Defines a kind.

        Args:
            name: The task kind.
            description: What the task does; declared by a worker that handles it.
            declare_schemas: Whether such a worker declares the schemas of the two types. Generated
                definitions turn it off, to keep the schemas that they were made from.
            options: Default options for its tasks, see `TaskSpec`. With none but the pool, they get
                those that the kind's workers have declared.

        Raises:
            TypeError: There is no such option.
        """
        self.name: str = enum_values(name)
        self.description = description
        self._declares_schemas = declare_schemas
        self._options = repeatable_options(options)
        self._declared = declarable_options(TaskSpec(**self._options))

    def __class_getitem__(cls, hints: Any) -> Any:
        # `typing` caches subscripts, and so may return a union with its members in another order.
        alias = super().__class_getitem__(hints)  # type: ignore[misc]
        given = hints if isinstance(hints, tuple) else (hints,)
        pairs = zip_longest(given, alias.__args__)
        return alias.copy_with(tuple(own if own == cached else cached for own, cached in pairs))

    def __repr__(self) -> str:
        return f"Kind({self.name!r})"

    @property
    def pool(self) -> str:
        """The pool of its tasks; empty is the server's default."""
        return str(enum_values(self._options.get("pool", "")))

    @property
    def _types(self) -> tuple[Any, ...]:
        # `typing` records the subscript on the instance after `__init__`.
        given = typing.get_args(getattr(self, "__orig_class__", None)) or (Any, Any)
        return tuple(None if hint is type(None) else hint for hint in given)

    def options(self, **options: Unpack[TaskOptions]) -> Self:
        """Returns the same kind with further options for its tasks; they are not declared."""
        other = copy.copy(self)
        other._options = merged_options(self._options, repeatable_options(options))
        return other

    def call(self, payload: In, **options: Unpack[TaskOptions]) -> TaskCall[Out]:
        """Returns a task, for a subtask, a compensation, a batch, a schedule or the outbox."""
        payload_type, result_type = self._types
        whole = merged_options(self._options, options)
        whole.setdefault("skip_kind_defaults", self._declared is not None)
        return TaskCall(
            self.name,
            NO_PAYLOAD if payload_type is None else payload,
            returns=result_type,
            **whole,
        )

    def spec(self, payload: In, **options: Unpack[TaskOptions]) -> TaskSpec:
        """`call` without the type of the result."""
        return self.call(payload, **options)

    async def submit(
        self, client: Client | HasClient, payload: In, **options: Unpack[TaskOptions]
    ) -> AppHandle[Out]:
        """Submits a task through a client or an app; see `Client.submit`."""
        client = client if isinstance(client, Client) else client.client
        call = self.call(payload, **options)
        return AppHandle(client, await client.submit(call), call.returns)

    def submit_blocking(
        self, client: blocking.Client | BlockingApp, payload: In, **options: Unpack[TaskOptions]
    ) -> BlockingHandle[Out]:
        """`submit` for programs without an event loop."""
        client = client.client if isinstance(client, BlockingApp) else client
        call = self.call(payload, **options)
        return BlockingHandle(client.submit(call), call.returns)

    def handle(self, worker: Worker, function: Callable[[In], Awaitable[Out] | Out]) -> None:
        """Makes a function the worker's handler of this kind, which the worker then declares.

        The function gets the payload; `current_attempt()` returns its attempt.

        Raises:
            TypeError: The function cannot be called with the payload alone.
            ValueError: The kind has a handler already.
        """
        if not _takes_one_argument(function):
            raise TypeError(
                f"the handler of kind {self.name!r} must be callable with the payload alone; "
                "cronoq.current_attempt() returns its attempt"
            )
        definition = Definition(self.pool, self.declaration)
        worker._handle_typed(self.name, function, self._types[0], definition)

    def declaration(self) -> KindSpec:
        """Returns what a worker declares for this kind."""
        payload_schema = result_schema = None
        if self._declares_schemas and hasattr(self, "__orig_class__"):
            # Declaring none would keep the schema of a previous type.
            payload_type, result_type = self._types
            payload_schema = schema_of(payload_type) or {}
            result_schema = schema_of(result_type, is_result=True) or {}
        return KindSpec(
            self.name,
            description=self.description or None,
            options=self._declared,
            payload_schema=payload_schema,
            result_schema=result_schema,
        )


def _takes_one_argument(function: Callable[..., Any]) -> bool:
    """False only if such a call is sure to fail."""
    # A decorator may supply arguments of what it wraps, whose signature it may also advertise.
    if hasattr(function, "__signature__"):
        return True
    try:
        signature = signature_of(function, follow_wrapped=False)
    except TypeError, ValueError:
        return callable(function)  # Some builtins have no signature.
    try:
        signature.bind(None)
    except TypeError:
        return False
    return True
