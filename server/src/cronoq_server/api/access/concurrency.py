"""Concurrency limits on requests, waiters and streams.

A request is short: it is answered with the next commit. A waiter (a wait, or a submit parked on a
full queue) is long but cheap, so its limit is much higher. A stream belongs to a worker or watcher.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Literal

from cronoq_server.api.access.handover import Handover, StreamKey
from cronoq_server.config import LimitsConfig
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.runtime.refusals import Refused

Kind = Literal["requests", "waiters", "streams"]

PARKED_AFTER_S = 1.0
"""A submit without an answer after this long is taken to be parked."""


class ConcurrencyLimiter:
    """Counts active calls and refuses those beyond the limit."""

    def __init__(self, limits: LimitsConfig) -> None:
        self._inside: Counter[Kind] = Counter()
        self._most: dict[Kind, int] = {}
        self._replaceable: dict[StreamKey, set[object]] = {}  # a stream has a waiter in each shard
        self._replaced: set[object] = set()
        self.replace(limits)

    def replace(self, limits: LimitsConfig) -> None:
        """Applies new limits; active calls are not affected."""
        self._most = {
            "requests": limits.max_concurrent_requests,
            "waiters": limits.max_waiters,
            "streams": limits.max_concurrent_streams,
        }

    def request(self, *, may_park: bool = False) -> _Entry:
        """Counts a short call, which may turn out to be parked."""
        return _Entry(self, "requests", may_park)

    @contextmanager
    def waiter(self, handover: Handover | None = None) -> Iterator[None]:
        """Counts a call that waits. Those that it replaces make room at once, before they end."""
        key, replaces = (handover.key, handover.replaces) if handover else (None, [])
        self.enter("waiters", is_successor=bool(replaces))
        for replaced in replaces:
            self._replaced.update(self._replaceable.pop(replaced, ()))
        token = object()
        if key is not None:
            self._replaceable.setdefault(key, set()).add(token)
        try:
            yield
        finally:
            self.leave("waiters")
            if token in self._replaced:
                self._replaced.remove(token)
            elif key is not None:
                self._replaceable[key].remove(token)
                if not self._replaceable[key]:
                    del self._replaceable[key]

    def stream(self) -> _Entry:
        """Counts a worker's or watcher's stream."""
        return _Entry(self, "streams")

    def inside(self, kind: Kind) -> int:
        """The number of active calls of a kind."""
        return self._inside[kind]

    def enter(self, kind: Kind, *, is_successor: bool = False) -> None:
        """Counts one more active call.

        Successors and replaced waiters overlap briefly, and may exceed the limit up to twofold.

        Raises:
            Refused: There are too many already.
        """
        inside, most = self._inside[kind], self._most[kind]
        staying = inside - len(self._replaced) if kind == "waiters" else inside
        if inside >= 2 * most or (staying >= most and not is_successor):
            reason = (
                ErrorReason.TOO_MANY_STREAMS if kind == "streams" else ErrorReason.TOO_MANY_REQUESTS
            )
            text = f"the server has {most} {kind} already, try again later"
            raise Refused(Refusal(reason, text, (("limit", str(most)),)))
        self._inside[kind] += 1

    def leave(self, kind: Kind) -> None:
        """Counts one active call less."""
        self._inside[kind] -= 1


class _Entry:
    """Counts one call for the duration of the context."""

    __slots__ = ("_kind", "_limiter", "_may_park", "_parking")

    def __init__(self, limiter: ConcurrencyLimiter, kind: Kind, may_park: bool = False) -> None:
        self._limiter = limiter
        self._kind = kind
        self._may_park = may_park
        self._parking: asyncio.TimerHandle | None = None

    def __enter__(self) -> None:
        self._limiter.enter(self._kind)
        if self._may_park:
            loop = asyncio.get_running_loop()
            self._parking = loop.call_later(PARKED_AFTER_S, self._park)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._parking is not None:
            self._parking.cancel()
        self._limiter.leave(self._kind)

    def _park(self) -> None:
        """Reclassifies the request as a waiter, unless the waiters are at their limit."""
        try:
            self._limiter.enter("waiters")
        except Refused:
            return
        self._limiter.leave(self._kind)
        self._kind = "waiters"
