"""The workers whose connections broke lately, for operators and for a late resume."""

from __future__ import annotations

from typing import Final, NamedTuple

from cronoq_server.engine.core.records import Session
from cronoq_server.engine.model import SECOND, Instant

KEPT: Final = 3600 * SECOND
POOL_MAX: Final = 20
SET_ASIDE_MAX: Final = 256


class Loss(NamedTuple):
    """A session that ended without a goodbye, at a wall instant and with so many attempts."""

    session: int
    name: str
    at: Instant
    attempts: int


class LostWorkers:
    """The latest losses of each pool, oldest first."""

    def __init__(self) -> None:
        self._by_pool: dict[str, list[Loss]] = {}
        self._set_aside: dict[bytes, Session] = {}

    def add(self, session: Session, wall: Instant) -> None:
        """Notes a loss. Those of idle workers are the first to make room."""
        losses = self._by_pool[session.pool] = self.of(session.pool, wall)
        started = len(session.leases.keys() - session.waiting)
        if session.unresponsive:  # a frozen worker's leases may expire before its connection breaks
            started += len(session.stuck.keys() - session.waiting)
        losses.append(Loss(session.number, session.name, wall, started))
        if len(losses) > POOL_MAX:
            losses.remove(next((one for one in losses if not one.attempts), losses[0]))

    def set_aside(self, session: Session) -> None:
        """Keeps an expired session if its aborted handlers may still fill their worker's slots."""
        if session.stuck and session.holder and not (session.is_webhook or session.is_recovered):
            self._set_aside[session.holder] = session
            if len(self._set_aside) > SET_ASIDE_MAX:
                del self._set_aside[next(iter(self._set_aside))]

    def take(self, holder: bytes) -> Session | None:
        """The session that `set_aside` has kept for a holder."""
        return self._set_aside.pop(holder, None)

    def returned(self, session: Session, resumed: int | None) -> None:
        """Forgets the loss of the session that a new one resumes, and those with its name."""
        if losses := self._by_pool.get(session.pool):
            losses[:] = [
                one
                for one in losses
                if one.session != resumed and not (one.name and one.name == session.name)
            ]

    def of(self, pool: str, wall: Instant) -> list[Loss]:
        """The losses of the last hour."""
        return [one for one in self._by_pool.get(pool, ()) if wall - one.at < KEPT]
