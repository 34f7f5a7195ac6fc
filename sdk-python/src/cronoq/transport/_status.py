"""Decodes gRPC statuses into the SDK's exceptions.

Does not import `grpc`: `_transport` must enable fork support before that first happens.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from google.rpc import code_pb2, error_details_pb2, status_pb2

from cronoq.errors import CronoqError, ErrorReason, error_for

_STATUS_KEY = "grpc-status-details-bin"
_ERROR_DOMAIN = "cronoq"
# gRPC derives these from the HTTP/2 error code of a stream reset. It hides whether headers or
# trailers arrived, so a reset differs from a proxy's refusal only in its text.
_RESET_CODES = ("INTERNAL", "RESOURCE_EXHAUSTED", "PERMISSION_DENIED")
_PROXY_OUTAGE = re.compile(r"Stream removed|Received http2 header with status: (408|5\d\d)$")
_NO_ROUTE = (
    "a proxy or web server answered HTTP 404: it has no route to a cronoq server at this endpoint"
)


def is_unrouted(call: Any) -> bool:
    """True for a plain HTTP 404, which a proxy may answer while its server restarts.

    gRPC calls it UNIMPLEMENTED and hides the response's headers, so a test pins its text.
    """
    is_unimplemented: bool = call.code().name == "UNIMPLEMENTED"
    return is_unimplemented and call.details() == "Received http2 header with status: 404"


def call_error(call: Any) -> CronoqError:
    """Returns the exception for a call that failed."""
    if is_unrouted(call):
        return error_for("UNAVAILABLE", _NO_ROUTE, executed=False)
    code: str = call.code().name
    message = call.details() or code.lower()
    reason: ErrorReason | None = None
    details: dict[str, str] = {}
    is_answer = False
    for key, value in _metadata_of(call):
        if key == _STATUS_KEY and isinstance(value, bytes):
            is_answer = True
            reason, found = read_error_info(value)
            details.update(found)
        elif key.startswith("cronoq-"):
            details[key] = value.decode("utf-8", "replace") if isinstance(value, bytes) else value
    if not is_answer and code == "RESOURCE_EXHAUSTED" and "larger than max" in message:
        reason = ErrorReason.TOO_LARGE  # gRPC's own size limit: no retry can help.
    # Only gRPC's text tells a cut answer from a proxy's permanent 400 or 413; a test pins it.
    if not is_answer and code in _RESET_CODES and "RST_STREAM" in message:
        code = "UNAVAILABLE"  # How a proxy ends an open stream whose server has died.
    if not is_answer and code == "UNKNOWN" and _PROXY_OUTAGE.match(message):
        code = "UNAVAILABLE"  # No status arrived, or a proxy's 5xx that gRPC does not map.
    if not is_answer and message == "CANCELLED":
        message = "the call was cut off, as when a server stops; its outcome is unknown"
    if not is_answer and code == "DEADLINE_EXCEEDED":
        message = f"no answer before the call's deadline ({message})"
    # What has status details came from a server, whatever its text quotes.
    executed = False if not is_answer and _was_never_sent(code, message) else None
    if not is_answer and executed is None and message.startswith("Stream removed"):
        message = f"the call was cut off, so its outcome is unknown: {message}"
    return error_for(code, message, reason=reason, details=details, executed=executed)


def _metadata_of(call: Any) -> Iterator[tuple[str, str | bytes]]:
    yield from call.initial_metadata() or ()
    yield from call.trailing_metadata() or ()


def read_error_info(status: bytes) -> tuple[ErrorReason | None, dict[str, str]]:
    """Returns reason and details of a serialized google.rpc.Status."""
    from google.protobuf.message import DecodeError

    try:
        return error_info_of(status_pb2.Status.FromString(status))
    except DecodeError:
        return None, {}


def error_info_of(status: status_pb2.Status) -> tuple[ErrorReason | None, dict[str, str]]:
    """Returns reason and details of a google.rpc.Status; none when it carries none of ours."""
    from google.protobuf.message import DecodeError

    for detail in status.details:
        info = error_details_pb2.ErrorInfo()
        try:
            is_info = detail.Unpack(info)
        except DecodeError:
            continue  # It says nothing; the status itself still says that the call failed.
        if is_info and info.domain == _ERROR_DOMAIN:
            return ErrorReason.from_wire(info.reason), dict(info.metadata)
    return None, {}


def status_error(status: status_pb2.Status, place: str = "") -> CronoqError:
    """Returns the exception for a status that travels inside a message.

    Args:
        status: The status.
        place: Where in the request the server says the fault is, such as `tasks[3].`. It is left
            out: the caller knows of one task only, not of the request that carried it.
    """
    reason, details = error_info_of(status)
    if place:
        details.pop("index", None)
        details = {name: text.removeprefix(place) for name, text in details.items()}
    code = _CODE_NAMES.get(status.code, "UNKNOWN")
    message = status.message.removeprefix(place)
    return error_for(code, message, reason=reason, details=details)


_CODE_NAMES: dict[int, str] = {number: name for name, number in code_pb2.Code.items()}

# What gRPC says when there was no connection to send the call on.
_NEVER_SENT = (
    "failed to connect to all addresses",
    "connections to all backends failing",
    "dns resolution failed",
    "errors resolving",
    "name resolution",
    "connection refused",
)


def _was_never_sent(code: str, message: str) -> bool:
    if code != "UNAVAILABLE":
        return False
    text = message.lower()
    return any(mark in text for mark in _NEVER_SENT)
