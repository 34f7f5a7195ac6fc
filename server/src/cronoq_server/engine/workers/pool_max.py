"""Counts what each session takes of its pool's `max`, which placement enforces at dispatch.

Placement adds each start itself. Every other change touches the session, which is counted anew.
"""

from __future__ import annotations

from cronoq_server.engine.core.records import Session
from cronoq_server.engine.core.state import State


def count(state: State, session: Session) -> None:
    """Updates the count of a session whose pool has a `max`."""
    state.placement.set_taken(session.pool, session.number, slots_taken(session))


def count_all(state: State, pool: str) -> None:
    """Counts every session of a pool, including those of an earlier leader."""
    for session in state.workers.sessions.values():
        if session.pool == pool:
            count(state, session)


def slots_taken(session: Session) -> int:
    """How many slots of the pool's `max` a session takes.

    Like permits, a slot is free after a lease TTL of silence: a frozen worker's stream may stay
    open for ever.
    """
    if not session.connected and session.is_webhook:  # its successor has the `lost_requests`
        return 0
    expired = [lease for lease, held in session.stuck.items() if held is None]
    taken = session.busy - sum(lease not in session.waiting for lease in expired)
    if session.waiting:  # the worker starts these without asking
        unexpired = len(session.leases) + len(session.stuck) - len(expired)
        taken = max(taken, min(unexpired, session.most_asked))
    return max(taken, min(session.granted, taken + session.withheld + session.lost_requests))
