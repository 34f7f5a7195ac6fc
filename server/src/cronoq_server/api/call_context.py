"""Per-call context: the caller, its deadline, and the shards missing from the response.

A transport sets the context before the call runs. It holds the caller's credential, so it is never
printed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextvars import ContextVar

from cronoq_server.api.access.auth import ANONYMOUS, Authenticator, Principal

FORWARDED_KEY = "cronoq-forwarded"
"""Metadata key of forwarded calls: the shard that forwarded."""

FORWARDED_TO_KEY = "cronoq-forwarded-to"
"""Metadata key of forwarded calls: the shard that they are meant for."""

FORWARDED_FOR_KEY = "cronoq-forwarded-for"
"""Metadata key of forwarded calls: the caller's address. Older shards ignore it."""

OMIT_FORGOTTEN_KEY = "cronoq-omit-forgotten"
"""Metadata key of forwarded calls: see `CallContext.omits_forgotten`. Older shards ignore it."""

PARKED_KEY = "cronoq-parked-ms"
"""Metadata key of forwarded calls: see `CallContext.parked_s`. Older shards ignore it."""

TRY_KEY = "cronoq-try"
"""Metadata key of `CallContext.try_id`, which is forwarded too."""

MISSING_KEY = "cronoq-unavailable-shards"
"""Metadata key, and HTTP header, that names the shards which an answer lacks."""

MARGIN_MIN_S = 0.05
MARGIN_MAX_S = 1.0
HOP_SHARE = 0.96
"""The part of a received timeout that is certain: gRPC may send a recent one that is 3 % longer."""


class CallContext:
    """What is known of one call besides its request.

    Attributes:
        who: The caller.
        authenticator: Rechecks the caller after a wait; None = nothing does.
        authorization: The credential as the caller sent it; None = none, or a certificate.
        forwarded: Whether another server forwarded the call.
        until: Loop time of the caller's deadline, in seconds; None = it has none.
        parked_s: How long a submit may wait for room; None = the deadline decides.
        missing: Names of the shards that the answer lacks, in the order found.
        barred: Those of them that the caller's credential cannot be forwarded to.
        omits_forgotten: Whether listings leave out the subtasks that their starters forgot.
        try_id: The metadata that names this try of the call; empty if there is none.
    """

    __slots__ = (
        "authenticator",
        "authorization",
        "barred",
        "forwarded",
        "missing",
        "omits_forgotten",
        "parked_s",
        "try_id",
        "until",
        "who",
    )

    def __init__(
        self,
        who: Principal = ANONYMOUS,
        authorization: str | None = None,
        remaining_s: float | None = None,
        *,
        forwarded: bool = False,
        omits_forgotten: bool = False,
        authenticator: Authenticator | None = None,
        try_id: str = "",
    ) -> None:
        self.who = who
        self.try_id = try_id
        self.authenticator = authenticator
        self.authorization = authorization
        self.forwarded = forwarded
        self.omits_forgotten = omits_forgotten
        self.until = None if remaining_s is None else _loop_time() + remaining_s
        self.parked_s: float | None = None
        self.barred: tuple[str, ...] = ()
        self.missing: list[str] = []

    def remaining_s(self) -> float | None:
        """Seconds until the caller's deadline, not below 0; None = it has none."""
        return None if self.until is None else max(0.0, self.until - _loop_time())

    def answer_within_s(self) -> float | None:
        """How long the call may block if its answer is still to arrive; None = no deadline."""
        remaining = self.remaining_s()
        if remaining is None:
            return None
        margin = min(MARGIN_MAX_S, max(MARGIN_MIN_S, remaining / 10))
        hops = 2 if self.forwarded else 1
        return min(max(remaining / 2, remaining - margin), HOP_SHARE**hops * remaining)

    def parking_s(self) -> float | None:
        """How long a submit may wait for room; None = the caller set no bound."""
        return self.answer_within_s() if self.parked_s is None else self.parked_s

    def add_missing(self, shards: Iterable[str]) -> None:
        """Notes shards that the answer lacks; each is named once."""
        self.missing += [name for name in shards if name not in self.missing]


current: ContextVar[CallContext | None] = ContextVar("call_context", default=None)
"""Of the call that this task serves; None for calls that the process makes itself."""


def call_context() -> CallContext:
    """The context of the current call; a call from within the process may do everything."""
    return current.get() or CallContext()


def caller() -> Principal:
    """Who makes the current call."""
    return call_context().who


def missing_shards() -> list[str]:
    """Names of the shards that the answer of the current call lacks."""
    return call_context().missing


def missing_metadata() -> tuple[tuple[str, str], ...]:
    """The metadata that names them; empty if the answer is complete."""
    names = missing_shards()
    return ((MISSING_KEY, ",".join(names)),) if names else ()


def _loop_time() -> float:
    return asyncio.get_running_loop().time()
