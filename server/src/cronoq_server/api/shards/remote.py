"""Forwards calls to another shard, with the caller's own credential.

Rules a change must keep:

1. A forwarded call is marked, and its receiver forwards it no further.
2. It may take as long as the caller waits, less a margin for the way back.
3. A change is sent once. It is sent again only where the peer says that it executed nothing.
4. A call names the protocol version that its request needs, so an older peer refuses it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeAlias, TypeVar, cast
from urllib.parse import quote

import grpc
from google.protobuf import message_factory
from google.protobuf.message import Message

from cronoq_server._proto import admin_pb2, needs, tasks_pb2, workers_pb2
from cronoq_server.api.access import audit
from cronoq_server.api.call_context import (
    FORWARDED_FOR_KEY,
    FORWARDED_KEY,
    FORWARDED_TO_KEY,
    HOP_SHARE,
    OMIT_FORGOTTEN_KEY,
    PARKED_KEY,
    TRY_KEY,
    call_context,
)
from cronoq_server.api.engine_client import WAIT_TIMEOUT
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.runtime.allocation import OUT_OF_MEMORY
from cronoq_server.runtime.refusals import Refused
from cronoq_server.sharding.answers import is_unimplemented, reason_of, refusal_of
from cronoq_server.sharding.peers import Metadata, Peer, Unsent

WAY_BACK_S: Final = 0.05
"""What a forwarded call leaves of its caller's time for the way back."""

TIMEOUT_MAX_S: Final = 1e8
"""gRPC takes a deadline beyond the year 2262 for one that has passed."""

METHODS: Final[dict[str, tuple[str, type[Message]]]] = {
    method.name: (
        f"/{service.full_name}/{method.name}",
        message_factory.GetMessageClass(method.output_type),
    )
    for file in (tasks_pb2.DESCRIPTOR, admin_pb2.DESCRIPTOR, workers_pb2.DESCRIPTOR)
    for service in file.services_by_name.values()
    for method in service.methods
}
"""Path and response type of each method that can be forwarded."""

WAITS: Final = ("Wait", "WaitMany")


Request = TypeVar("Request")
Response = TypeVar("Response")
Result = TypeVar("Result", covariant=True)


@dataclass(frozen=True)
class Method(Generic[Request, Result]):  # noqa: UP046 - declared covariant
    """A call as routing sees it: its name for other shards, and its function for this one.

    `least` is what it needs of another shard even if the request's own fields need less.
    """

    name: str
    local: Callable[[Request], Result]
    least: needs.Need | None = None


Unary: TypeAlias = Method[Request, Awaitable[Response]]


def too_old(shard: str, need: needs.Need) -> Refusal:
    """The refusal of a request that needs a newer server than a shard has."""
    text = f"{need.field}: shard {shard!r} runs an older server; this needs protocol {need.version}"
    details = (("field", need.field), ("protocol", str(need.version)), ("shard", shard))
    return Refusal(ErrorReason.UNSUPPORTED, text, details)


class RemoteShard:
    """One other shard; its refusals are raised as `Refused`, like local ones."""

    def __init__(self, peer: Peer, own: str) -> None:
        """Forwards to `peer` for a server of the shard named `own`."""
        self._peer = peer
        self._marks = ((FORWARDED_KEY, own), (FORWARDED_TO_KEY, peer.shard.name))

    async def ask(
        self, method: Unary[Request, Response], request: Request, extra_s: float | None = 0
    ) -> Response:
        """`send` for a call of the table."""
        message = cast("Message", request)
        return cast("Response", await self.send(method.name, message, extra_s, method.least))

    async def send(
        self, method: str, request: Message, extra_s: float | None, least: needs.Need | None = None
    ) -> Any:
        """Makes one call.

        Args:
            method: Its name in the contract.
            request: What is asked.
            extra_s: How long it may take beyond `peer_timeout_s`; None = as long as the caller
                waits.
            least: See `Method`.
        """
        path, response = METHODS[method]
        need, timeout_s = needs.of_request(request), self._timeout(extra_s)
        if least is not None and least.version > need.version:
            need = least
        path += need.suffix
        try:
            return await self._peer.call(path, request, response, self._metadata(), timeout_s)
        except grpc.aio.AioRpcError as error:
            raise self._refused(method, need, error) from error
        except Unsent as error:
            raise Refused(OUT_OF_MEMORY) from error

    async def listen(
        self, method: str, request: Message, extra_s: float | None = None
    ) -> AsyncGenerator[Any]:
        """Makes one call with a stream of responses; see `send`.

        Once `extra_s` has passed, each response has `peer_timeout_s` to arrive. A deadline for
        the whole call would count the time that a slow reader takes against the peer.
        """
        path, response = METHODS[method]
        need = needs.of_request(request)
        # The caller's deadline ends an endless stream; an earlier one would look like a lost shard.
        timeout_s = None if extra_s is None else self._timeout(None)
        path += need.suffix
        stream = self._peer.stream(path, request, response, self._metadata(), timeout_s)
        if extra_s is not None:
            stream = self._until_silent(stream, asyncio.get_running_loop().time() + extra_s)
        try:
            async with aclosing(stream):
                async for message in stream:
                    yield message
        except grpc.aio.AioRpcError as error:
            raise self._refused(method, need, error) from error
        except Unsent as error:
            raise Refused(OUT_OF_MEMORY) from error

    async def _until_silent(self, stream: AsyncGenerator[Any], due: float) -> AsyncGenerator[Any]:
        """Ends like a call past its deadline if the peer keeps its reader waiting after `due`."""
        loop = asyncio.get_running_loop()
        async with aclosing(stream):
            while True:
                try:
                    async with asyncio.timeout_at(max(due, loop.time()) + self._peer.timeout_s):
                        message = await anext(stream, None)
                except TimeoutError:
                    code, nothing = grpc.StatusCode.DEADLINE_EXCEEDED, grpc.aio.Metadata()
                    raise grpc.aio.AioRpcError(code, nothing, nothing) from None
                if message is None:
                    return
                yield message

    def _timeout(self, extra_s: float | None) -> float | None:
        # The peer counts on only a share of the timeout, which must cover the whole wait.
        most_s = None if extra_s is None else extra_s / HOP_SHARE**2 + self._peer.timeout_s
        remaining = call_context().remaining_s()
        if remaining is None:
            return most_s
        left = min(max(0.0, remaining - WAY_BACK_S), TIMEOUT_MAX_S)
        return left if most_s is None else min(most_s, left)

    def _metadata(self) -> Metadata:
        context, metadata = call_context(), list(self._marks)
        if origin := audit.origin.get():
            metadata.append((FORWARDED_FOR_KEY, quote(origin, safe=":%")))  # metadata is ASCII
        if context.omits_forgotten:
            metadata.append((OMIT_FORGOTTEN_KEY, "1"))
        if context.try_id:
            metadata.append((TRY_KEY, context.try_id))
        if context.parked_s is not None:
            metadata.append((PARKED_KEY, str(round(1000 * context.parked_s))))
        if context.authorization is not None:
            scheme, _, token = context.authorization.partition(" ")
            # Authentication ignores white space around it, most of which gRPC refuses.
            value = f"{scheme} {token.strip()}".rstrip()
            if value.isascii() and value.isprintable():  # Any other passed only unchecked.
                metadata.append(("authorization", value))
        return tuple(metadata)

    def _refused(self, method: str, need: needs.Need, error: grpc.aio.AioRpcError) -> Refused:
        if need.suffix and is_unimplemented(error) and not reason_of(error):
            return Refused(too_old(self._peer.shard.name, need))
        refusal = refusal_of(error, self._peer.shard)
        if method in WAITS and refusal.reason is ErrorReason.SHARD_UNAVAILABLE:
            left = call_context().remaining_s()
            if left is not None and left <= 2 * WAY_BACK_S:
                return Refused(WAIT_TIMEOUT)  # the caller's deadline ended it, not the shard
        return Refused(refusal)
