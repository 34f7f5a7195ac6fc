"""Wraps the contract's methods as gRPC handlers: authentication, parsing and error mapping.

The caller is authenticated and its role checked before the request is examined. The methods come
from the service descriptor; one without an implementation answers `unsupported`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeAlias

import grpc
import msgspec
from google.protobuf import message_factory
from google.protobuf.descriptor import FileDescriptor, MethodDescriptor
from google.protobuf.message import DecodeError, Message

from cronoq_server.api.access import audit
from cronoq_server.api.access.auth import (
    ANONYMOUS,
    UNAUTHENTICATED,
    Authenticator,
    Operation,
    Principal,
    require,
)
from cronoq_server.api.backend import Backend, Call, Stream
from cronoq_server.api.call_context import (
    FORWARDED_KEY,
    FORWARDED_TO_KEY,
    CallContext,
    caller,
    current,
    missing_metadata,
)
from cronoq_server.api.errors import PROTOCOL_METADATA, abort
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.runtime.refusals import Refused

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]
Body: TypeAlias = Callable[[Any, Context], Awaitable[Any]]

log = logging.getLogger(__name__)

LARGE_BYTES = 256 * 1024
"""Messages up to this size are parsed without a look at how many members they have."""

MEMBERS_MAX = 10_000
"""Most members of a batch that any configuration allows."""

OPERATIONS: dict[str, Operation] = {
    "Submit": Operation.SUBMIT,
    "SubmitBatch": Operation.SUBMIT,
    "SubmitMany": Operation.SUBMIT,
    "SubmitColumns": Operation.SUBMIT,
    "SubmitStream": Operation.SUBMIT,
    "Signal": Operation.SIGNAL,
    "ReadFeed": Operation.WAIT,
    "PollLive": Operation.WAIT,
    "Cancel": Operation.CANCEL,
    "Retry": Operation.RETRY,
    "Redrive": Operation.RETRY,
    "RedriveMany": Operation.BULK,
    "Delete": Operation.DELETE,
    "Bulk": Operation.BULK,
    "Get": Operation.GET,
    "Describe": Operation.DESCRIBE,
    "ListTasks": Operation.LIST_TASKS,
    "Wait": Operation.WAIT,
    "WaitMany": Operation.WAIT,
    "Watch": Operation.WATCH,
    "WatchBatches": Operation.WATCH,
    "Work": Operation.WORK,
    "GetOutput": Operation.GET_OUTPUT,
    "GetJournal": Operation.GET_OUTPUT,
    "Snapshot": Operation.SNAPSHOT,
    "ListFailures": Operation.LIST_TASKS,
    "GetLoad": Operation.SNAPSHOT,
    "GetHistory": Operation.SNAPSHOT,
    "ListServers": Operation.SNAPSHOT,
    "ListWorkers": Operation.LIST_WORKERS,
    "ListWorkersPage": Operation.LIST_WORKERS,
    "ListPools": Operation.LIST_POOLS,
    "ListResources": Operation.LIST_RESOURCES,
    "ListRecurring": Operation.LIST_SCHEDULES,
    "ListRecurringPage": Operation.LIST_SCHEDULES,
    "GetRecurring": Operation.GET_SCHEDULE,
    "PreviewRecurring": Operation.PREVIEW_SCHEDULE,
    "AddRecurring": Operation.PUT_SCHEDULE,
    "PutRecurring": Operation.PUT_SCHEDULE,
    "RemoveRecurring": Operation.REMOVE_SCHEDULE,
    "PauseRecurring": Operation.PAUSE_SCHEDULE,
    "TriggerRecurring": Operation.TRIGGER_SCHEDULE,
    "BackfillRecurring": Operation.BACKFILL_SCHEDULE,
    "PausePool": Operation.PAUSE_POOL,
    "ResumePool": Operation.PAUSE_POOL,
    "SetResource": Operation.SET_RESOURCE,
    "ListOutboxes": Operation.OUTBOXES,
    "RetryOutbox": Operation.OUTBOXES,
    "DropOutbox": Operation.OUTBOXES,
    "Advance": Operation.MOVE_CLOCK,
    "Settle": Operation.MOVE_CLOCK,
    "SettleAttempts": Operation.MOVE_CLOCK,
}
"""The permission that each method needs; every method must be listed."""

SUBMITS = frozenset(
    {
        "Submit",
        "SubmitBatch",
        "SubmitMany",
        "SubmitColumns",
        "SubmitStream",
        "AddRecurring",
        "PutRecurring",
    }
)
"""Calls for which a key or a name in use is one of a pool that the caller may not use."""


class Malformed(msgspec.Struct, frozen=True):
    """Stands for a request that is not what it should be.

    Attributes:
        expected: The name of the message that was expected.
    """

    expected: str


Parse: TypeAlias = Callable[[bytes], Message | Malformed]


def bodies_of(backend: Backend) -> dict[str, Body]:
    """A backend's calls and streams as gRPC methods."""

    def unary(call: Call) -> Body:
        return lambda request, _context: call(request)

    def streaming(stream: Stream, *, headers_first: bool) -> Body:
        async def body(request: Any, context: Context) -> None:
            async with stream(request) as messages:
                if headers_first:
                    await context.send_initial_metadata((*PROTOCOL_METADATA, *missing_metadata()))
                async for message in messages:
                    await context.write(message)

        return body

    bodies = {name: unary(call) for name, call in backend.calls.items()}
    for name, stream in backend.streams.items():
        # Headers tell a watcher that its stream is open; other streams save that write.
        bodies[name] = streaming(stream, headers_first=name.startswith("Watch"))
    return bodies


def service_handler(
    file: FileDescriptor,
    name: str,
    bodies: Mapping[str, Body],
    authenticator: Authenticator,
    shard: str = "",
) -> grpc.GenericRpcHandler:
    """The handler of one service at a server of `shard`, with a body for each method offered."""
    service = file.services_by_name[name]
    methods = {
        method.name: _method(method, bodies.get(method.name), authenticator, shard)
        for method in service.methods
    }
    return grpc.method_handlers_generic_handler(service.full_name, methods)


def _method(
    method: MethodDescriptor, body: Body | None, authenticator: Authenticator, shard: str
) -> grpc.RpcMethodHandler[Any, Any]:
    build: Any = {
        (False, False): grpc.unary_unary_rpc_method_handler,
        (False, True): grpc.unary_stream_rpc_method_handler,
        (True, True): grpc.stream_stream_rpc_method_handler,
    }[method.client_streaming, method.server_streaming]
    parse = parser(message_factory.GetMessageClass(method.input_type))
    handler: grpc.RpcMethodHandler[Any, Any] = build(
        _guarded(body or _unsupported, method, authenticator, parse, shard),
        # A single message is parsed once its sender is known; a stream's are read after that.
        request_deserializer=parse if method.client_streaming else None,
        response_serializer=message_factory.GetMessageClass(method.output_type).SerializeToString,
    )
    return handler


def parser(message: type[Message]) -> Parse:
    """Parses messages; invalid bytes become `Malformed`, so that the caller gets a clear error."""
    from_string = message.FromString
    malformed = Malformed(message.DESCRIPTOR.full_name)
    fields = message.DESCRIPTOR.fields_by_name
    fields_per_member = 4 if "payloads" in fields else 1 if "tasks" in fields else 0

    def parse(content: bytes) -> Message | Malformed:
        if fields_per_member and len(content) > LARGE_BYTES:
            content = content[: end_of_fields(content, fields_per_member * (MEMBERS_MAX + 1))]
        try:
            return from_string(content)
        except DecodeError:
            return malformed

    return parse


def end_of_fields(content: bytes, most: int) -> int:
    """Where the first `most` fields of a message end; its own end if it has no more.

    Two million empty tasks fit into 4 MiB, and parsing them takes a second and half a gigabyte. The
    truncated message is still refused, as too large or as malformed.
    """
    at, size = 0, len(content)
    for _ in range(most):
        if at >= size:
            return size
        tag, at = _varint(content, at)
        match tag & 7:
            case 0:
                _, at = _varint(content, at)
            case 1:
                at += 8
            case 2:
                length, at = _varint(content, at)
                at += length
            case 5:
                at += 4
            case _:
                pass  # a group: what is in it counts like what is not
    return min(at, size)


def _varint(content: bytes, at: int) -> tuple[int, int]:
    """A number at some place, and where it ends."""
    number = shift = 0
    while at < len(content) and shift < 64:
        digit = content[at]
        number |= (digit & 0x7F) << shift
        shift += 7
        at += 1
        if digit < 0x80:
            break
    return number, at


def _guarded(
    body: Body, method: MethodDescriptor, authenticator: Authenticator, parse: Parse, shard: str
) -> Body:
    """Wraps every method: protocol version, authentication, malformed requests, refusals."""
    submitting, operation = method.name in SUBMITS, OPERATIONS[method.name]
    # A submit is never cut off by a revocation: its caller would not learn the outcome.
    serve = _held(body, authenticator) if method.server_streaming and not submitting else body

    async def call(request: Any, context: Context) -> Any:
        context.set_trailing_metadata(PROTOCOL_METADATA)
        try:
            who = identify(authenticator, context)
            require(who, operation)
            call_context = _call_context(who, context, shard)
            current.set(call_context)
            audit.origin.set(context.peer())
            message = request if method.client_streaming else parse(request)
            if isinstance(message, Malformed):
                raise Refused(malformed(message))
            answer = await serve(message, context)
            if call_context.missing:
                context.set_trailing_metadata((*PROTOCOL_METADATA, *missing_metadata()))
            return answer
        except Refused as refused:
            refusal = refused.refusal
        # gRPC keeps the abort's exception in a cycle, and with it this frame: it holds no request.
        request = message = None
        return await abort(context, refusal, submitting=submitting)

    return call


def _held(body: Body, authenticator: Authenticator) -> Body:
    """Around a stream: it ends when its caller's credential is revoked."""

    async def serve(request: Any, context: Context) -> Any:
        task = asyncio.current_task()
        assert task is not None
        with authenticator.holding(caller(), task.cancel) as hold:
            try:
                return await body(request, context)
            except asyncio.CancelledError:
                if not hold.is_revoked:
                    raise
                task.uncancel()
                log.info(
                    "a stream of %s ended: its credential was revoked",
                    hold.who.name,
                    extra={"action": "stream_revoked", "who": hold.who.name},
                )
                raise Refused(UNAUTHENTICATED) from None

    return serve


def identify(authenticator: Authenticator, context: Context) -> Principal:
    """Who makes a call.

    Raises:
        Refused: It comes without a valid credential.
    """
    if not authenticator.is_on:
        return ANONYMOUS
    authorization = None
    for key, value in context.invocation_metadata() or ():
        if key == "authorization":
            authorization = value if isinstance(value, str) else value.decode("latin-1")
            break
    names = context.auth_context().get("peer_dns", ()) if authorization is None else ()
    return authenticator.identify(authorization, [name.decode("latin-1") for name in names])


def _call_context(who: Principal, context: Context, shard: str) -> CallContext:
    """The context of a call that reached a server of `shard`.

    Raises:
        Refused: It was forwarded to another shard, whose endpoint leads here.
    """
    authorization, forwarded = None, False
    for key, value in context.invocation_metadata() or ():
        if key == "authorization":
            authorization = value if isinstance(value, str) else value.decode("latin-1")
        elif key == FORWARDED_KEY:
            forwarded = True
        elif key == FORWARDED_TO_KEY and value != shard:
            text = f"the endpoint of shard {value!r} leads to a server that does not belong to it"
            raise Refused(Refusal(ErrorReason.SHARD_UNAVAILABLE, f"{text}; nothing was executed"))
    return CallContext(who, authorization, context.time_remaining(), forwarded=forwarded)


def malformed(request: Malformed) -> Refusal:
    """Why a message that can't be read is refused."""
    text = f"the message is not a valid {request.expected} (texts must be UTF-8)"
    return Refusal(ErrorReason.INVALID_FIELD, text, (("message", request.expected),))


async def _unsupported(_request: Any, _context: Context) -> None:
    raise Refused(Refusal(ErrorReason.UNSUPPORTED, "this server does not offer this call"))
