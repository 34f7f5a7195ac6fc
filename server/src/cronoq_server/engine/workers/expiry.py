"""The clocks of leases: heartbeats renew them, and they expire or time out."""

from __future__ import annotations

from cronoq_server.engine.core.records import (
    RESUMABLE_PROTOCOL,
    Attempt,
    HeldPermits,
    Session,
    TimerKind,
)
from cronoq_server.engine.core.totals import Total
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.events import (
    HeartbeatsRead,
)
from cronoq_server.engine.model import SECOND, Outcome, Status
from cronoq_server.engine.workers import prefetch
from cronoq_server.engine.workers.aborted import (
    handler_ended,
    kept_until,
    permits_expired,
    renew_permits,
)
from cronoq_server.engine.workers.attempts import LEADER_LOST, end_from_outside, give_back

_TIMEOUT = TimerKind.TIMEOUT

UNREAD_GRACE = 3 * SECOND
UNREAD_GRACE_MAX = 120 * SECOND
"""Timeouts wait this long after a stream was last unread, but at most this long in all."""

STALLED_AFTER = SECOND // 20
STALL_GRACE = SECOND // 2
"""A timeout that is noticed this much too late is put off by this much, once."""


def heartbeats(unit: UnitOfWork, event: HeartbeatsRead) -> None:
    """Renews the leases that a heartbeat names, and detects those that never arrived."""
    session = unit.state.workers.sessions.get(event.session)
    if session is None:
        return
    if event.is_assumed:
        _renew_all(unit, session)
        session.beat_seen = event.number or session.beat_seen
        if event.is_unread:
            session.unread_until = unit.now.mono + UNREAD_GRACE
        session.renewed_ms = event.age_ms or session.renewed_ms
        unit.receipts[session.number] = session
        return
    if event.is_unread:  # it renews nothing, since the worker may have died in its upload
        unit.state.workers.note_uploading(session, unit.now.mono)
        return
    if session.unresponsive:
        session.unresponsive = False
        unit.touched[session.number] = session
    leases, pools, now = session.leases, unit.state.capacity.pools, unit.lease_now
    session.heard_at = now
    for lease in event.leases:
        attempt = leases.get(lease)
        if attempt is None:
            renew_permits(unit, session, lease)
        elif attempt.released:
            pools[attempt.task.spec.pool].leases.renew(attempt, now)
    for lease, progress in event.progress:
        attempt = leases.get(lease)
        if attempt is not None:
            attempt.task.progress = progress
            if unit.state.calls.watches:
                unit.publish(attempt.task)
        elif (held := session.stuck.get(lease)) is not None:
            # A handler's last progress arrives after its timeout; the retry waits for its report.
            task = unit.state.tasks.live.get(held.of_task)
            if task is not None and task.status == Status.RETRYING and task.attempt == held.attempt:
                task.progress = progress
                unit.state.memory.reweigh(task)
    if session.protocol >= RESUMABLE_PROTOCOL:
        if event.last_lease > session.last_lease:
            _renew_unread(unit, session, event.last_lease)
        session.last_lease = event.last_lease
        session.beat_seen = event.number or session.beat_seen
        unit.receipts[session.number] = session
        _find_lost(unit, session, event)
    if session.waiting and session.is_draining:
        prefetch.named_while_draining(unit, session, event.leases)


def _renew_unread(unit: UnitOfWork, session: Session, last_read: int) -> None:
    """On a slow link they would expire on their way, and so would their retries behind them."""
    pools = unit.state.capacity.pools
    for lease, attempt in session.leases.items():
        if lease > last_read and attempt.released:
            pools[attempt.task.spec.pool].leases.renew(attempt, unit.lease_now)


def _renew_all(unit: UnitOfWork, session: Session) -> None:
    pools = unit.state.capacity.pools
    for attempt in session.leases.values():
        if attempt.released:
            pools[attempt.task.spec.pool].leases.renew(attempt, unit.lease_now)
    for lease, held in session.stuck.items():
        if held is not None:
            renew_permits(unit, session, lease)


def _find_lost(unit: UnitOfWork, session: Session, event: HeartbeatsRead) -> None:
    """Leases that were read but are neither named nor reported were lost on their way."""
    named = set(event.leases)
    last = event.last_lease
    if last > unit.state.workers.newest_lease:  # from before a restore, so it proves nothing
        last = max(named, default=0)
    for lease in [x for x in session.leases if x <= last and x not in named]:
        give_back(unit, session, session.leases[lease])
    for lease in [x for x in session.stuck if x <= last and x not in named]:
        handler_ended(unit, session, lease)


def expire(unit: UnitOfWork, lag: int) -> None:
    """Ends expired leases and timed-out attempts; runs after the step's events.

    What came due within the last `lag` is left, since a punctual report may still be queued.
    """
    state = unit.state
    for leases in state.workers.lease_lists.values():
        while (node := leases.first_due(unit.lease_now - lag)) is not None:
            assert isinstance(node, Attempt | HeldPermits)
            until = kept_until(state, node) if isinstance(node, Attempt) else node.kept_until
            if until is not None and unit.now.mono < until:
                leases.renew(node, unit.lease_now)
            elif isinstance(node, Attempt):
                _lease_expired(unit, node)
            elif node.lease in state.workers.aborted_early:
                leases.renew(node, unit.lease_now)
            else:
                permits_expired(unit, node)
    workers, mono = state.workers, unit.now.mono
    if workers.timed:
        for at, kind, lease in workers.timeouts.due(mono - lag):
            if (until := _report_awaited_until(unit, workers.timed[lease], lag)) > mono - lag:
                workers.start_timeout(workers.timed[lease], until, TimerKind.LATE_TIMEOUT)
            elif kind == _TIMEOUT and mono - lag - at > STALLED_AFTER:
                # The leader stalled past it, so a report that came in time may still be unread.
                workers.start_timeout(
                    workers.timed[lease], mono + STALL_GRACE, TimerKind.LATE_TIMEOUT
                )
            else:
                _timed_out(unit, workers.timed[lease])


def _report_awaited_until(unit: UnitOfWork, attempt: Attempt, lag: int) -> int:
    """Puts off a timeout while its worker's reports wait for the server, or behind uploads."""
    workers, number = unit.state.workers, attempt.task.session
    until = workers.sessions[number].unread_until
    if (uploads := workers.uploads.get(number)) is not None:
        heard_until = unit.now.mono - lag
        until = max(until, uploads.awaited_until(attempt.lease, workers.newest_lease, heard_until))
    return min(until, attempt.began + (attempt.task.spec.timeout or 0) + UNREAD_GRACE_MAX)


def _lease_expired(unit: UnitOfWork, attempt: Attempt) -> None:
    unit.state.totals.events[Total.LEASE_EXPIRIES] += 1
    if unit.state.workers.sessions[attempt.task.session].is_recovered:
        outcome, message = Outcome.LEADER_LOST, f"{LEADER_LOST}, and its worker did not return"
    else:
        outcome, message = Outcome.LEASE_EXPIRED, "lease expired: no heartbeat in time"
        unit.expired.add(attempt.task.session)
    end_from_outside(unit, attempt, outcome, message)


def _timed_out(unit: UnitOfWork, attempt: Attempt) -> None:
    unit.state.totals.events[Total.TIMEOUTS] += 1
    message = f"timeout: ran longer than {(attempt.task.spec.timeout or 0) / SECOND:g} s"
    end_from_outside(unit, attempt, Outcome.TIMED_OUT, message)
