"""A failure's code and details on the wire."""

from __future__ import annotations

from typing import Final

import msgspec

from cronoq_server._proto import task_pb2
from cronoq_server.api.messages import validators
from cronoq_server.engine import FailureInfo

DETAILS_MAX: Final = 4096
"""Bytes of details, without the spaces between their tokens."""


def read_failure(
    text: str, given: task_pb2.FailureInfo, limit: int = validators.MESSAGE_MAX
) -> tuple[str, FailureInfo | None]:
    """A failure's cleaned message, and its code and details.

    A report is never refused, so details that cannot be kept are dropped, and the message says so.
    """
    if not (given.code or given.details):
        return validators.clean(text, limit), None
    code, details, problem = validators.clean(given.code, validators.LABEL_MAX), b"", ""
    try:
        given.details.decode()
        # On one line, since HTTP streams embed it as it is. Numbers keep their digits.
        details = given.details and msgspec.json.format(given.details, indent=-1)
    except UnicodeDecodeError, msgspec.DecodeError, RecursionError:
        problem = "they are not JSON"
    if len(details) > DETAILS_MAX:
        details, problem = b"", f"they have {len(details)} bytes, and the limit is {DETAILS_MAX}"
    message = validators.clean(text, limit) or "failed"
    if problem:
        message += f"\nits details were dropped: {problem}"
    return message, FailureInfo(code, details) if code or details else None


def failure_message(failure: FailureInfo | None) -> task_pb2.FailureInfo | None:
    """The message of a failure's code and details."""
    if failure is None:
        return None
    return task_pb2.FailureInfo(code=failure.code, details=failure.details_json)


def fill_failure(target: task_pb2.FailureInfo, failure: FailureInfo) -> None:
    """Copies a failure's code and details."""
    target.code, target.details = failure.code, failure.details_json
