"""What a new leader does with attempts that were running under the previous leader.

A running task's row names its lease and its holder. The new leader rebuilds each holder as a
session whose stream broke: the attempts stay running, with their permits, for one lease TTL, and
the worker resumes them as it would after any other break. The same goes for the leases of
aborted handlers, which branches name.
"""

from __future__ import annotations

from cronoq_server.engine.core.records import (
    HOLDER_BYTES,
    RESUMABLE_PROTOCOL,
    Attempt,
    HeldPermits,
    Session,
    Task,
)
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Outcome
from cronoq_server.engine.mutations import StatusChanged
from cronoq_server.engine.workers.aborted import hold_permits, hold_webhook_slot, kept_until
from cronoq_server.engine.workers.attempts import LEADER_LOST, record_attempt, retry_or_dead_letter


def take_over(unit: UnitOfWork, task: Task, change: StatusChanged) -> None:
    """Keeps a recovered attempt for its worker, or counts it as used if it can't be resumed."""
    if change.holder and change.lease:
        session = _session_of(unit, task.spec.pool, change.holder[:HOLDER_BYTES])
        if session.pool == task.spec.pool and change.lease not in session.leases:
            _keep(unit, session, task, change)
            return
    if not change.lease:
        # Written by an older version or a store that keeps no leases: the handler may still run.
        hold_permits(unit, task)
    record_attempt(unit, task, "", Outcome.LEADER_LOST, LEADER_LOST)
    retry_or_dead_letter(unit, task, LEADER_LOST)


def expect_aborted(
    unit: UnitOfWork, held: HeldPermits, task_id: int, lease: int, holder: bytes
) -> None:
    """Lets a worker resume an aborted handler, and so report its end and the steps it has tried."""
    session = _session_of(unit, held.pool, holder)
    if session.pool == held.pool and lease not in session.stuck:
        held.session, held.lease, held.holder, held.of_task = session.number, lease, holder, task_id
        held.is_inherited = True
        session.stuck[lease] = held


def _keep(unit: UnitOfWork, session: Session, task: Task, change: StatusChanged) -> None:
    state, now, spec = unit.state, unit.now, task.spec
    pool = state.capacity.pools[spec.pool]
    # The clock of the leader before may have been ahead of this one.
    began = now.mono - max(0, now.wall - (change.started_at or change.at))
    attempt = Attempt(
        lease=change.lease, task=task, began=began, released=True, may_have_written=True
    )
    session.leases[attempt.lease] = attempt
    task.lease = attempt.lease
    task.session = session.number
    hint = spec.duration_hint
    task.expected = pool.settings.default_duration if hint is None else hint
    state.placement.restore_running(task)
    pool.leases.renew(attempt, unit.lease_now)
    if session.is_webhook:
        hold_webhook_slot(unit, spec.pool, kept_until(state, attempt))


def _session_of(unit: UnitOfWork, pool: str, holder: bytes) -> Session:
    state = unit.state
    number = state.workers.holders.get(holder)
    if number is not None:
        return state.workers.sessions[number]
    number = -1 - len(state.workers.holders)
    session = Session(
        number=number,
        pool=pool,
        name="",
        labels=(),
        kinds=(),
        protocol=RESUMABLE_PROTOCOL,
        token=b"",
        sdk="",
        connected_at=unit.now.wall,
    )
    session.holder = holder
    session.connected = False
    state.workers.add(session)
    return session
