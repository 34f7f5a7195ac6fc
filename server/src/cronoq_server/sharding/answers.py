"""Converts a peer's gRPC error into the equivalent local refusal."""

from __future__ import annotations

import grpc
from google.rpc import error_details_pb2, status_pb2
from grpc_status import rpc_status

from cronoq_server.engine.model import ErrorReason, Refusal
from cronoq_server.sharding.topology import Shard


def reason_of(error: grpc.aio.AioRpcError) -> ErrorReason | None:
    """The reason that a server gave; None if it gave none."""
    status = _status_of(error)
    found = None if status is None else read_status(status)
    return None if found is None else found.reason


def is_unrouted(error: grpc.aio.AioRpcError) -> bool:
    """Whether it is a plain HTTP 404, which a proxy may answer while its server restarts.

    gRPC calls it UNIMPLEMENTED and hides the response's headers, so a test pins its text.
    """
    has_code = error.code() is grpc.StatusCode.UNIMPLEMENTED
    return has_code and error.details() == "Received http2 header with status: 404"


def is_unimplemented(error: grpc.aio.AioRpcError) -> bool:
    """Whether a server answered UNIMPLEMENTED."""
    return error.code() is grpc.StatusCode.UNIMPLEMENTED and not is_unrouted(error)


def read_status(status: status_pb2.Status) -> Refusal | None:
    """The refusal that a status holds; None if it holds none that is known here."""
    for detail in status.details:
        if not detail.Is(error_details_pb2.ErrorInfo.DESCRIPTOR):
            continue
        entry = error_details_pb2.ErrorInfo()
        detail.Unpack(entry)
        if entry.reason in ErrorReason.__members__:
            details = tuple(sorted(entry.metadata.items()))
            return Refusal(ErrorReason[entry.reason], status.message, details)
    return None


def refusal_of(error: grpc.aio.AioRpcError, shard: Shard) -> Refusal:
    """The refusal for a forwarded call that failed.

    Args:
        error: How it failed.
        shard: Where.
    """
    status = _status_of(error)
    found = None if status is None else read_status(status)
    if found is not None and found.reason not in (ErrorReason.NOT_LEADER, ErrorReason.STOPPING):
        return found
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        message = f"shard {shard.name!r} did not answer in time; the outcome is unknown"
    elif is_unrouted(error):
        message = (
            "a proxy or web server answered HTTP 404: it has no route to a cronoq server"
            f" at the endpoint of shard {shard.name!r}"
        )
    elif is_unimplemented(error):
        message = f"the servers of shard {shard.name!r} do not offer this call"
        return Refusal(ErrorReason.UNSUPPORTED, message)
    elif error.code() is grpc.StatusCode.UNAUTHENTICATED:
        return Refusal(ErrorReason.UNAUTHENTICATED, "a shard did not accept the credential")
    elif error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED and "larger than max" in str(
        error.details()
    ):
        # gRPC itself refused it, so a retry would not help. Only the wording, which a test pins,
        # distinguishes this from an overloaded peer or proxy.
        message = f"the message exceeds max_message_bytes on the way to shard {shard.name!r}"
        return Refusal(ErrorReason.TOO_LARGE, message)
    else:
        message = f"shard {shard.name!r} can't be reached; the outcome of a change is unknown"
    return Refusal(ErrorReason.SHARD_UNAVAILABLE, message, (("shard", shard.name),))


def _status_of(error: grpc.aio.AioRpcError) -> status_pb2.Status | None:
    try:
        status: status_pb2.Status | None = rpc_status.from_call(error)
    except ValueError:  # the details contradict the status: somebody in between changed it
        return None
    return status
