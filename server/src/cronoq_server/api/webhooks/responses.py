"""What an endpoint's response means for the attempt, and for the endpoint's health."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC
from email.utils import parsedate_to_datetime
from enum import StrEnum
from http.client import responses as phrases
from typing import Final, NamedTuple

from cronoq_server.api.messages import validators
from cronoq_server.api.webhooks.bodies import (
    CHARSET,
    CutOff,
    codings_of,
    looks_like_utf8,
    output_of,
)
from cronoq_server.api.webhooks.endpoint import Response
from cronoq_server.engine import SECOND, Completed, Duration, Failed, FailureInfo, Instant

EXCERPT_MAX: Final = 500
"""Characters of an error's body that its message quotes."""

RETRY_AFTER_MIN_S: Final = 1.0
"""The header has whole seconds, so 0 or the present date may stand for almost one."""

UNIX_TIME_MIN: Final = 10**9
"""A `Retry-After` of over 31 years is a Unix time, which some rate limiters send."""

GATEWAY_TIMEOUT_MIN: Final = SECOND
"""A 502 or 503 that took this long may be a gateway's timeout, and not a refusal."""

_NUMBER: Final = re.compile(r"[0-9]+(\.[0-9]+)?")


class Result(StrEnum):
    """How a request ended; the values label a metric."""

    SUCCEEDED = "succeeded"
    REJECTED = "rejected"
    """The response fails the task at once."""
    FAILED = "failed"
    """425, invalid HTTP, or a 5xx that is not listed below: the application ran."""
    TIMED_OUT = "timed_out"
    """408, 504, 524, or no complete response in time: the application may still be at work."""
    UNAVAILABLE = "unavailable"
    """429 or 503: the endpoint declined the request."""
    DISCONNECTED = "disconnected"
    """502, a slow 503 or a broken connection: the application is away, or its response is lost."""
    UNREACHABLE = "unreachable"
    """There was no connection, so nothing was sent."""


_RETRIED: Final = {
    408: Result.TIMED_OUT,
    425: Result.FAILED,
    429: Result.UNAVAILABLE,
    502: Result.DISCONNECTED,
    503: Result.UNAVAILABLE,
    504: Result.TIMED_OUT,
    524: Result.TIMED_OUT,  # Cloudflare's
}


class Outcome(NamedTuple):
    """A request's result, and the report for its lease."""

    result: Result
    report: Completed | Failed


def classify(
    lease: int,
    response: Response,
    bytes_max: int,
    now: Instant,
    redact: Callable[[str], str],
    took: Duration = 0,
) -> Outcome:
    """The outcome of a request that got a response.

    Args:
        lease: The lease that it ends.
        response: What the endpoint answered.
        bytes_max: The size of the largest output.
        now: The wall instant, for a date in `Retry-After` if the response has no `Date`.
        redact: Removes secrets from a text.
        took: The time since the request began to be sent.
    """
    status = response.status
    if 200 <= status < 300:
        return _success(lease, response, bytes_max)
    message = f"the endpoint answered HTTP {status} {phrases.get(status, '')}".rstrip()
    if 300 <= status < 400:
        message += ", and redirects are not followed"
    elif not codings_of(response):
        text = " ".join(_error_text(response, redact).split())
        if text:
            message += f"\n{validators.clean(text[:EXCERPT_MAX])}"
    failure = FailureInfo(f"http_{status}")
    result = _RETRIED.get(status, Result.FAILED if 500 <= status < 600 else Result.REJECTED)
    if result is Result.REJECTED:
        return Outcome(result, Failed(lease, message, permanent=True, failure=failure))
    wait = retry_after(response.headers, now)
    runs_on = status in (504, 524)  # a gateway has given up, but the handler behind it has not
    if status in (502, 503) and took >= GATEWAY_TIMEOUT_MIN and wait is None:
        result, runs_on = Result.DISCONNECTED, True
    report = Failed(
        lease, message, retry_after=wait, keeps_backoff=True, still_running=runs_on, failure=failure
    )
    return Outcome(result, report)


def _error_text(response: Response, redact: Callable[[str], str]) -> str:
    """An error's body without secrets. Many servers mislabel UTF-8, so that comes first."""
    # A page in any charset may repeat the request's own bytes.
    body = redact(response.body.decode(errors="surrogateescape")).encode(errors="surrogateescape")
    charset = CHARSET.search(response.headers.get("content-type", ""))
    if charset and not looks_like_utf8(body):
        with suppress(LookupError, ValueError):
            return redact(body.decode(charset[1], errors="replace"))
    return body.decode(errors="replace")


def _success(lease: int, response: Response, bytes_max: int) -> Outcome:
    try:
        output, content_type = output_of(response, bytes_max)
    except CutOff:
        message = (
            f"the endpoint sent no complete response: it answered {response.status} without a "
            "length, and its JSON or compressed body is cut off or invalid"
        )
        return Outcome(Result.DISCONNECTED, Failed(lease, message, still_running=True))
    except ValueError as error:
        message = f"the endpoint answered {response.status}, but {error}"
        return Outcome(Result.REJECTED, Failed(lease, message, permanent=True))
    return Outcome(Result.SUCCEEDED, Completed(lease, output, content_type))


def retry_after(headers: Mapping[str, str], now: Instant) -> Duration | None:
    """The wait that `Retry-After` asks for, from a second to a day; None without a valid one.

    A date counts from the response's `Date`, since the endpoint's clock may differ from ours.
    """
    header = headers.get("retry-after", "")
    values = [value.strip() for value in header.split(",")]  # a gateway may add its own
    if all(_NUMBER.fullmatch(value) for value in values):
        wait_s = max(map(float, values))
        if wait_s >= UNIX_TIME_MIN:
            wait_s -= _sent_s(headers, now)
    elif (date_s := _unix_s(header)) is not None:
        wait_s = date_s - _sent_s(headers, now)
    else:
        return None
    return validators.clean_delay(max(RETRY_AFTER_MIN_S, wait_s))


def _sent_s(headers: Mapping[str, str], now: Instant) -> float:
    sent_s = _unix_s(headers.get("date", ""))
    return now / SECOND if sent_s is None else sent_s


def _unix_s(header: str) -> float | None:
    """The first date of a header that may have been sent twice; None if it is invalid."""
    try:
        date = parsedate_to_datetime(header.partition("GMT,")[0])
        return date.replace(tzinfo=date.tzinfo or UTC).timestamp()
    except ValueError, OverflowError:
        return None
