"""Worker sessions: registration, disconnects and resumption.

A worker's name identifies nothing; sessions do. A session whose stream broke has no capacity, but
its leases stay valid for a full TTL, and a worker that comes back with the session's token keeps
those that it names, also under a new leader (`takeover`). A session that closed gracefully, or that
can't be resumed, fails its leases at once, except those that never reached its worker. After a
drain, that uses no attempt, unless the task has only one.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

from cronoq_server.engine.core.records import (
    HOLDER_BYTES,
    RESUMABLE_PROTOCOL,
    WEBHOOK_HOLDER_PREFIX,
    Attempt,
    Pool,
    Session,
    TimerKind,
)
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Dropped, Joined, NotJoined
from cronoq_server.engine.events import SlotsSet, WorkerJoined, WorkerLost
from cronoq_server.engine.kinds.declaring import worker_joined, worker_left
from cronoq_server.engine.model import SECOND, ErrorReason, Outcome, Refusal
from cronoq_server.engine.placement.worker_index import CHANGES_LABEL, EXTENDED_LABEL, JOURNAL_LABEL
from cronoq_server.engine.schedules import restoring
from cronoq_server.engine.steps.journal import CHANGES_PROTOCOL, EXTENDED_PROTOCOL, JOURNAL_PROTOCOL
from cronoq_server.engine.workers import pool_max, prefetch
from cronoq_server.engine.workers.aborted import handler_ended, handler_left_running, renew_permits
from cronoq_server.engine.workers.attempts import fail_retryable, give_back
from cronoq_server.engine.workers.isolation import is_suspect
from cronoq_server.engine.workers.numbering import note_unclaimed
from cronoq_server.engine.workers.reports import report_lost

REPORT_GRACE = 2 * SECOND
"""Time to deliver a result for an attempt whose timeout passed while no leader could take it."""

RESEND_GRACE = SECOND
"""Time to resend a result after a resume; the stream prolongs it while `Joined` is on its way."""

_ENDED = "the attempt was cancelled, timed out or lost its lease"


def joined(unit: UnitOfWork, event: WorkerJoined) -> None:
    """Registers a worker; a matching token resumes its previous session."""
    state = unit.state
    pool = state.capacity.pools.get(event.pool)
    if pool is None or not pool.configured:
        refusal = Refusal(ErrorReason.POOL_UNKNOWN, f"pool: there is no pool {event.pool!r}")
        unit.effects.append(NotJoined(event.session, refusal))
        return
    if _is_overtaken(state, event):
        unit.effects.append(Dropped(event.session))
        return
    session = Session(
        number=event.session,
        pool=event.pool,
        name=event.name,
        labels=event.labels,
        kinds=event.kinds,
        protocol=event.protocol,
        token=event.token,
        sdk=event.sdk,
        connected_at=unit.now.wall,
    )
    session.known_kinds = event.known_kinds
    session.reports_requests = event.is_webhook
    session.prefetch = prefetch.granted_prefetch(event)
    holder = b"" if event.resume is None else _holder(event.resume.token, event)
    if (expired := state.workers.lost.take(holder)) is not None:
        state.workers.add(expired)
    state.workers.lost.returned(session, state.workers.holders.get(holder))
    if event.heartbeat:
        session.heartbeat, session.heard_at = event.heartbeat, unit.lease_now
    adopted = _resume(unit, session, event)
    session.asked = session.concurrency = event.slots
    session.most_asked = max(session.most_asked, event.slots, event.max_slots)
    session.granted = grantable(state, pool, event.slots)
    pool.granted += session.granted
    prefetch.fill_slots(unit, session)
    if event.protocol >= RESUMABLE_PROTOCOL and not event.in_process:
        session.holder = _holder(session.token, event)
    state.workers.add(session)
    if pool.settings.max is not None:
        if pool.granted == session.granted:  # the first worker may find recovered attempts
            pool_max.count_all(state, session.pool)
        else:
            pool_max.count(state, session)
    labels = [f"{name}={value}" for name, value in session.labels]
    if event.protocol >= JOURNAL_PROTOCOL:
        labels.append(JOURNAL_LABEL)
    if event.protocol >= EXTENDED_PROTOCOL:
        labels.append(EXTENDED_LABEL)
    if event.protocol >= CHANGES_PROTOCOL:
        labels.append(CHANGES_LABEL)
    state.placement.session_joined(
        session.number, session.pool, labels, session.kinds, session.free
    )
    refused_kinds = worker_joined(unit, event)
    restoring.worker_joined(unit, event)
    unit.effects.append(
        Joined(
            session.number,
            session.granted,
            pool.settings.lease_ttl,
            session.token if event.protocol >= RESUMABLE_PROTOCOL else b"",
            adopted,
            session.reports_seen,
            (state.settings.max_journal_rows, state.settings.max_journal_bytes),
            refused_kinds,
            session.prefetch,
        )
    )


def grantable(state: State, pool: Pool, asked: int) -> int:
    """How many slots a session can be granted: the least of all bounds."""
    settings = pool.settings
    granted = min(asked, state.settings.max_slots_per_worker)
    if settings.max_slots_per_worker is not None:
        granted = min(granted, settings.max_slots_per_worker)
    return max(0, pool.usable(granted))


def _holder(token: bytes, event: WorkerJoined) -> bytes:
    """Identifies a session, also in the store, without revealing its token.

    The same token under another credential or for another pool is another holder.
    """
    identity = ascii((token, event.credential, event.pool)).encode()
    prefix = WEBHOOK_HOLDER_PREFIX if event.is_webhook else b""
    return prefix + blake2b(identity, digest_size=HOLDER_BYTES - len(prefix)).digest()


def _is_overtaken(state: State, event: WorkerJoined) -> bool:
    """Whether the worker has registered again since, while this message was stuck in a proxy.

    It would end the live stream, and give back the running leases that it cannot name.
    """
    if event.resume is None:
        return False
    number = state.workers.holders.get(_holder(event.resume.token, event))
    return number is not None and event.resume.number < state.workers.sessions[number].resume_number


def _resume(unit: UnitOfWork, session: Session, event: WorkerJoined) -> tuple[int, ...]:
    """Takes over the session that the token names: the leases that both sides know of."""
    resume = event.resume
    if resume is None or event.protocol < RESUMABLE_PROTOCOL:
        return ()
    state = unit.state
    state.workers.skip_leases(resume.leases)
    number = state.workers.holders.get(_holder(resume.token, event))
    # The token stays, also if its idle session is forgotten: should this answer be lost as well,
    # the worker comes back with the one it has, and the leases sent meanwhile are given back.
    # That needs a numbered registration, or a late one could displace the new session.
    if number is not None or (resume.number and len(resume.token) == len(event.token)):
        session.token, session.resume_number = resume.token, resume.number
    old = None if number is None else state.workers.sessions[number]
    adopted = []
    if old is None or old.is_recovered:
        adopted = _resume_forgotten(unit, session, resume.leases)
    if old is None:
        session.last_lease = max(adopted, default=0)
        return tuple(adopted)
    if old.connected:
        _disconnect(unit, old, is_clean=False)
        unit.effects.append(Dropped(old.number))
    session.reports_seen = old.reports_seen
    session.unread_until = unit.now.mono + RESEND_GRACE
    if old.is_recovered:  # the store does not have it, and `give_back` depends on it
        old.prefetch = session.prefetch
    named = set(resume.leases)
    for lease in list(old.leases):
        attempt = old.leases[lease]
        if lease not in named:
            if old.is_recovered:
                note_unclaimed(state, attempt.task)
            give_back(unit, old, attempt)
            if lease not in old.leases:
                continue
        del old.leases[lease]
        session.leases[lease] = attempt
        attempt.task.session = session.number
        if attempt.is_returned:
            continue
        if is_suspect(attempt.task):
            session.suspect = attempt.task
        if attempt.released:
            state.capacity.pools[session.pool].leases.renew(attempt, unit.lease_now)
        if old.is_recovered:
            _resume_timeout(unit, session, attempt)
        if session.reports_seen and attempt.task.id in state.steps.journals:
            unit.receipts[session.number] = session  # a step may wait for one that was lost
        adopted.append(lease)
    adopted += _resume_aborted(unit, old, session, named)
    session.waiting, session.most_asked = old.waiting, old.most_asked
    if event.slots < old.asked:
        prefetch.slots_lowered(unit, session)
    session.last_lease = max(adopted, default=0)
    unit.touched.pop(old.number, None)
    state.workers.remove(old)
    state.placement.set_taken(old.pool, old.number, 0)
    return tuple(adopted)


def _resume_timeout(unit: UnitOfWork, session: Session, attempt: Attempt) -> None:
    """Arms what is left of the timeout of an attempt that an earlier leader started."""
    timeout = attempt.task.spec.timeout
    if timeout is not None:
        if session.prefetch:  # the store has the instant of the lease, not of its start
            timeout += prefetch.WAIT_MAX
        at = max(attempt.began + timeout, unit.now.mono + REPORT_GRACE)
        unit.state.workers.start_timeout(attempt, at, TimerKind.LATE_TIMEOUT)


def _resume_aborted(unit: UnitOfWork, old: Session, session: Session, named: set[int]) -> list[int]:
    """Moves aborted handlers that still run to the new session; returns their leases.

    A worker never reports the end of a lease that is not adopted, so these are adopted and
    aborted again. Not so one with a dropped step: its worker would read `reports_seen` before the
    abort, and take the step for durable. It counts as running for one more lease TTL instead.
    """
    adopted = []
    for lease, held in list(old.stuck.items()):
        if lease not in named or lease in old.unrecorded:
            if lease in named:
                handler_left_running(unit, old, lease)
            handler_ended(unit, old, lease)
            continue
        session.stuck[lease] = held
        if held is not None:
            held.session = session.number
            renew_permits(unit, session, lease)
        elif lease in old.named_at:
            session.named_at[lease] = old.named_at[lease]
        unit.abort(session, lease, _ENDED)
        adopted.append(lease)
    return adopted


def _resume_forgotten(unit: UnitOfWork, session: Session, named: Sequence[int]) -> list[int]:
    """Adopts and aborts the leases of earlier leaders that the store no longer has; returns them.

    Their handlers may still fill slots. If a named lease is not below this leader's ids, the
    store has gone back in time, and the worker has to reset its `last_lease` (WP-34).
    """
    workers = unit.state.workers
    if not all(map(workers.is_of_earlier_leader, named)):
        return []
    forgotten = workers.held_by_nobody(named)
    for lease in forgotten:
        session.stuck[lease] = None
        unit.abort(session, lease, _ENDED)
    return forgotten


def lost(unit: UnitOfWork, event: WorkerLost) -> None:
    """A stream has ended."""
    state = unit.state
    session = state.workers.sessions.get(event.session)
    if session is None:
        return
    if session.connected:
        _disconnect(unit, session, is_clean=event.clean)
        if not event.clean:
            state.workers.lost.add(session, unit.now.wall)
    if event.clean or session.protocol < RESUMABLE_PROTOCOL:
        has_drained = session.is_draining and bool(session.holder) and not session.is_webhook
        for attempt in list(session.leases.values()):
            if not _may_have_run(session, attempt):
                give_back(unit, session, attempt)
            elif has_drained:
                report_lost(unit, session, attempt)
            else:
                message = "its worker's session ended"
                fail_retryable(unit, session, attempt, Outcome.WORKER_LOST, message)
        for lease in list(session.stuck):
            if has_drained and lease <= session.last_lease:
                handler_left_running(unit, session, lease)
            handler_ended(unit, session, lease)
    else:
        leases = state.capacity.pools[session.pool].leases
        for attempt in session.leases.values():
            if attempt.released:
                leases.renew(attempt, unit.lease_now)
        for lease in session.stuck:
            renew_permits(unit, session, lease)
    unit.touched[session.number] = session


def _may_have_run(session: Session, attempt: Attempt) -> bool:
    """Whether a handler may have started for a lease that a closed session left unreported.

    A worker that drains reports all it started before it closes (WP-42); the rest was on its way.
    """
    if session.protocol >= RESUMABLE_PROTOCOL and session.is_draining:
        return attempt.lease <= session.last_lease
    return attempt.released


def _disconnect(unit: UnitOfWork, session: Session, *, is_clean: bool) -> None:
    """A session without a stream is zero capacity."""
    session.connected = False
    pool = unit.state.capacity.pools[session.pool]
    pool.granted -= session.granted
    session.granted = 0
    unit.state.placement.session_left(session.number)
    worker_left(unit, session, is_clean=is_clean)
    restoring.worker_left(unit, session.number)


def slots_set(unit: UnitOfWork, event: SlotsSet) -> None:
    """A worker asks for more or fewer slots; 0 = it drains."""
    state = unit.state
    session = state.workers.sessions.get(event.session)
    if session is None or not session.connected:
        return
    session.unresponsive = False
    if event.slots < session.asked:
        prefetch.slots_lowered(unit, session)
    state.workers.set_outage(session, event.outage)
    session.asked = event.slots
    session.most_asked = max(session.most_asked, event.slots)
    if not event.outage:
        session.concurrency = event.slots
    _grant_again(unit, session)


def slot_limit_changed(unit: UnitOfWork) -> None:
    """Applies a reloaded limit to connected sessions, which keep the leases that they hold."""
    for session in unit.state.workers.sessions.values():
        if session.connected:
            _grant_again(unit, session)


def _grant_again(unit: UnitOfWork, session: Session) -> None:
    pool = unit.state.capacity.pools[session.pool]
    pool.granted -= session.granted
    session.granted = grantable(unit.state, pool, session.asked)
    pool.granted += session.granted
    unit.touched[session.number] = session
