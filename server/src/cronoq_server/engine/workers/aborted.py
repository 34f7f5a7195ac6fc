"""Aborted handlers that may still be running: each keeps its slot and its permits.

Both are released when the worker reports on the lease, stops naming it in heartbeats, or closes its
session. Permits are also released after a lease TTL without a heartbeat, so that a dead worker
cannot hold them forever. Its tree is not quiet as long as it has its permits, see `trees`. A retry
outside a sequence waits only until the lease would have expired, since a handler may hang for ever.
"""

from __future__ import annotations

from cronoq_server.engine.core.records import Attempt, HeldPermits, Session, Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Instant, Status
from cronoq_server.engine.placement.resources import Needs
from cronoq_server.engine.tasks.readiness import became_ready
from cronoq_server.engine.trees.branches import (
    delays_occurrences,
    handler_aborted,
    handler_released,
)


def occupy_permits(state: State, task: Task) -> Needs:
    """Takes the permits of a task once more, whether or not they are free."""
    if all(account.is_bucket for account, _ in task.demand.needs):
        return ()
    needs = state.capacity.resources.needs(task.spec.resources)
    state.capacity.resources.occupy(needs)
    # Tokens are not given back, and a bucket that is needed cannot be erased.
    state.capacity.resources.unneed(tuple(pair for pair in needs if pair[0].is_bucket))
    return tuple(pair for pair in needs if not pair[0].is_bucket)


def hold_unknown(unit: UnitOfWork, pool: str, task: Task | None) -> HeldPermits:
    """Holds a task's permits, if it has any, for one lease TTL."""
    needs = () if task is None else occupy_permits(unit.state, task)
    held = HeldPermits(pool=pool, session=0, lease=0, needs=needs, since=unit.lease_now)
    unit.state.capacity.pools[pool].leases.renew(held, unit.lease_now)
    return held


def hold_webhook_slot(unit: UnitOfWork, pool: str, until: Instant | None) -> None:
    """Holds a slot for an earlier leader's request, if its `webhook_deadline` is still ahead.

    No task or session refers to the hold, so it ends by time alone and cannot leak.
    """
    if until is not None and unit.now.mono < until:
        held = hold_unknown(unit, pool, None)
        held.kept_until, held.is_slot = until, True
        unit.touched.update(unit.state.workers.count_lost_requests(pool, 1))


def webhook_deadline(state: State, pool: str, sent_at: Instant) -> Instant | None:
    """Until when a request without a response may be at work; None without a webhook.

    An endpoint resumes no lease, so its silence does not mean that its handler is gone.
    """
    timeout = dict(state.settings.webhook_timeouts).get(pool)
    return None if timeout is None else sent_at + timeout


def kept_until(state: State, attempt: Attempt) -> Instant | None:
    """The `webhook_deadline` of a recovered attempt that keeps other tasks waiting."""
    task = attempt.task
    if not state.workers.sessions[task.session].is_recovered:
        return None
    if not task.spec.sequence and all(account.is_bucket for account, _ in task.demand.needs):
        return occurrence_deadline(state, attempt)
    return webhook_deadline(state, task.spec.pool, attempt.began)


def occurrence_deadline(state: State, attempt: Attempt) -> Instant | None:
    """The `webhook_deadline` of an attempt that the next occurrence must not overlap."""
    until = webhook_deadline(state, attempt.task.spec.pool, attempt.began)
    return until if until is not None and delays_occurrences(state, attempt.task.id) else None


def hold_permits(unit: UnitOfWork, task: Task, until: Instant | None = None) -> HeldPermits:
    """Takes a task's permits on behalf of its handler, and makes its tree wait for that."""
    held = hold_unknown(unit, task.spec.pool, task)
    held.session, held.lease, held.of_task = task.session, task.lease, task.id
    held.kept_until, held.attempt = until, task.attempt
    if task.session:
        held.holder = unit.state.workers.sessions[task.session].holder
    handler_aborted(unit, task, held)
    return held


def handler_left_running(unit: UnitOfWork, session: Session, lease: int) -> None:
    """Nobody will report the end of this handler: it counts as running for another TTL or more."""
    attempt = session.leases.get(lease)
    if attempt is not None:
        task = attempt.task
        permits = hold_unknown(unit, task.spec.pool, task)
        permits.kept_until = occurrence_deadline(unit.state, attempt)
        handler_aborted(unit, task, permits)
    elif (held := session.stuck.get(lease)) is not None:
        renew_permits(unit, session, lease)
        held.session = held.lease = 0
        unit.state.trees.forget_holder(held)
        session.stuck[lease] = None


def delay_retry(unit: UnitOfWork, held: HeldPermits, attempt: Attempt) -> None:
    """Puts off a task's next attempt until its handler ends or its lease would have expired."""
    task, latest = attempt.task, attempt.at + unit.state.workers.stalled
    if latest > task.since:
        held.retry = (task, task.since, latest)
        _move_retry(unit, task, latest)


def move_retry(unit: UnitOfWork, task: Task, at: Instant) -> None:
    """Ends a backoff at another mono instant. The retry still waits for an aborted handler."""
    branch = unit.state.trees.branches.get(task.id)
    if branch is not None and branch.handlers and (latest := min(task.since, branch.hung_at)) > at:
        *_, held = branch.handlers
        held.retry, at = (task, at, latest), latest
    unit.changed[task.id] = task
    _move_retry(unit, task, at)


def _move_retry(unit: UnitOfWork, task: Task, at: Instant) -> None:
    unit.state.timers.mono.disarmed()
    if at <= unit.now.mono and task.id not in unit.changed:
        unit.retried_early.append(task)
        task.retry_at = None
        became_ready(unit, task, unit.now.mono)
    else:
        at = max(at, unit.now.mono)
        task.since, task.retry_at = at, unit.now.wall + at - unit.now.mono
        unit.changed[task.id] = task
        unit.state.timers.mono.arm(at, TimerKind.BACKOFF, task)


def renew_permits(unit: UnitOfWork, session: Session, lease: int) -> None:
    """The aborted handler of this lease may still run: its permits get a full TTL."""
    held = session.stuck.get(lease)
    if held is not None:
        unit.state.capacity.pools[held.pool].leases.renew(held, unit.lease_now)
    elif lease in session.stuck:
        session.named_at.setdefault(lease, unit.lease_now)


def handler_ended(unit: UnitOfWork, session: Session, lease: int) -> None:
    """Releases the slot and the permits of an aborted handler."""
    held = session.stuck.pop(lease)
    session.named_at.pop(lease, None)
    session.unrecorded.pop(lease, None)
    session.waiting.pop(lease, None)
    if held is not None:
        _release(unit, held)
    if not session.stuck:
        session.unresponsive = False  # it owes no message any more that could clear this
    unit.touched[session.number] = session


def permits_expired(unit: UnitOfWork, held: HeldPermits) -> None:
    """No heartbeat named the handler in time: it keeps only its slot."""
    _release(unit, held)
    session = unit.state.workers.sessions.get(held.session)
    if session is not None:
        session.stuck[held.lease] = None
        session.unresponsive = True
        unit.touched[session.number] = session


def _release(unit: UnitOfWork, held: HeldPermits) -> None:
    state = unit.state
    state.capacity.pools[held.pool].leases.remove(held)
    state.capacity.resources.give(held.needs)
    state.capacity.resources.unneed(held.needs)
    if held.is_slot:
        unit.touched.update(state.workers.count_lost_requests(held.pool, -1))
    if held.task_id:
        handler_released(unit, held)
    elif held.released_from:
        state.trees.remove_released(held)
    if held.retry is not None:
        task, due, latest = held.retry
        if task.status == Status.RETRYING and task.since == latest:
            _move_retry(unit, task, due)
