"""Tells a transform's passing error, as of its key service, from bytes that it can never handle."""

from __future__ import annotations

from cronoq._codec.payload import is_from_transform
from cronoq.errors import PayloadError
from cronoq.outcomes import Retryable

from ._meaning import reason_of


def outage_in(error: BaseException, what: str) -> Retryable | None:
    """Returns what fails only the attempt, if a codec's error is an outage."""
    if isinstance(error, PayloadError) and not is_from_transform(error):
        error = error.__cause__ or error  # The SDK has wrapped it.
    if not isinstance(error, ConnectionError | TimeoutError | Retryable):
        return None
    if not is_from_transform(error):
        return None
    retry_after = error.retry_after if isinstance(error, Retryable) else None
    return Retryable(f"{what}: {reason_of(error)}", retry_after=retry_after)
