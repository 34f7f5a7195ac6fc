"""Aborted handlers that may still be running: each keeps its slot and its permits.

Both are released when the worker reports on the lease, stops naming it in heartbeats, or closes its
session. Permits are also released after a lease TTL without a heartbeat, so that a dead worker
cannot hold them forever.
"""

from __future__ import annotations

from cronoq_server.engine.records import HeldPermits, Session, Task
from cronoq_server.engine.state import State
from cronoq_server.engine.unit_of_work import UnitOfWork


def hold_permits(unit: UnitOfWork, task: Task) -> HeldPermits | None:
    """Takes a task's permits on behalf of its handler; None if it uses no semaphore."""
    if all(account.is_bucket for account, _ in task.demand.needs):
        return None
    state = unit.state
    needs = state.resources.needs(task.spec.resources)
    state.resources.occupy(needs)
    held = HeldPermits(pool=task.spec.pool, session=task.session, lease=task.lease, needs=needs)
    state.pools[held.pool].leases.renew(held, unit.lease_now)
    return held


def renew_permits(unit: UnitOfWork, session: Session, lease: int) -> None:
    """The aborted handler of this lease may still run: its permits get a full TTL."""
    held = session.stuck.get(lease)
    if held is not None:
        unit.state.pools[held.pool].leases.renew(held, unit.lease_now)


def handler_ended(unit: UnitOfWork, session: Session, lease: int) -> None:
    """Releases the slot and the permits of an aborted handler."""
    held = session.stuck.pop(lease)
    session.unrecorded.pop(lease, None)
    if held is not None:
        _release(unit.state, held)
    if not session.stuck:
        session.unresponsive = False  # it owes no message any more that could clear this
    unit.touched[session.number] = session


def permits_expired(unit: UnitOfWork, held: HeldPermits) -> None:
    """No heartbeat named the handler in time: it keeps only its slot."""
    _release(unit.state, held)
    session = unit.state.sessions.get(held.session)
    if session is not None:
        session.stuck[held.lease] = None
        session.unresponsive = True
        unit.touched[session.number] = session


def _release(state: State, held: HeldPermits) -> None:
    state.pools[held.pool].leases.remove(held)
    state.resources.give(held.needs)
    state.resources.unneed(held.needs)
