"""The life of an attempt: dispatch, its end, retries, and being given back. `expiry` times it.

Rules a change must keep:

1. An attempt ends once, through `end_attempts`, which gives slot and resources back;
   whatever comes for its lease later is stale: ignored, counted, never an error.
2. A lease's clocks start when its dispatch has been released, not when it was decided. That
   also holds for one that is aborted meanwhile, since its worker still gets it and starts it.
3. A handler that was told to stop keeps its slot and permits until it has ended (`aborted`);
   protocol 3 can't report that, so there they are free at once.
4. A lease that waits in its worker takes no slot, and its timeout does not run (`prefetch`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import cast

from msgspec.structs import replace

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.policies import (
    RETRY_AFTER_MAX,
    backoff,
    effective_retry,
    noting_cut,
)
from cronoq_server.engine.core.records import (
    RESUMABLE_PROTOCOL,
    Attempt,
    Session,
    Task,
    TimerKind,
)
from cronoq_server.engine.core.totals import Total
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Lease
from cronoq_server.engine.events import (
    Released,
    RequestBegun,
    Unsent,
)
from cronoq_server.engine.model import SECOND, Duration, FailureInfo, Outcome, PastAttempt, Status
from cronoq_server.engine.mutations import HISTORY_MAX
from cronoq_server.engine.placement import score
from cronoq_server.engine.steps.budget import last_attempt, renew_after_steps
from cronoq_server.engine.steps.keys import choose_keys
from cronoq_server.engine.tasks.ending import finish
from cronoq_server.engine.workers import isolation, overruns, pool_max, prefetch, withholding
from cronoq_server.engine.workers.aborted import (
    delay_retry,
    handler_ended,
    hold_permits,
    kept_until,
    occurrence_deadline,
    renew_permits,
)
from cronoq_server.engine.workers.numbering import skip_past
from cronoq_server.engine.workers.unstarted import (
    is_undo_wanted,
    needs_undo,
    restore_start_limits,
    send_limit,
    undo_start,
)

EXCLUDE_AFTER_ABORT = SECOND
"""How long a retry is kept for other workers than the one that may be frozen."""

LEADER_LOST = "the server that led this attempt was lost"

_STARTED = Cause.STARTED
_TIMEOUT = TimerKind.TIMEOUT
_GIVEN_BACK = Cause.GIVEN_BACK


def dispatch(unit: UnitOfWork) -> None:
    """Starts what may start now."""
    state = unit.state
    passed_over: list[Task] = []
    if state.fences.by_id:
        withholding.offer_again(unit)
    if state.workers.estimate_ends:
        overruns.charge(unit)
    while True:
        for session in unit.touched.values():
            if session.suspect is not None:
                isolation.admit_next(unit, session)
            if session.connected:
                if session.waiting:
                    prefetch.fill_slots(unit, session)
                state.placement.slots(session.number, session.free)
            elif not session.leases and not any(session.stuck.values()):
                state.workers.remove(session)
                state.workers.lost.set_aside(session)
            if state.capacity.pools[session.pool].settings.max is not None:
                pool_max.count(state, session)
        unit.touched.clear()
        if not (state.workers.may_dispatch and unit.may_dispatch):
            return
        placed = cast("list[tuple[Task, int]]", state.placement.run(unit.now.mono))
        if placed and state.fences.by_id:
            placed = withholding.admit(unit, placed, passed_over)
        if placed and (started := isolation.admit(unit, placed)):
            _start(unit, started)
        if not unit.touched:  # else a task was turned away, and its slot is free again
            break
    for task in passed_over:
        unit.requeue(task)
    if unit.finishers and (selected := prefetch.select(unit)):
        published = len(unit.events)
        _start(unit, selected, is_ahead=True)
        del unit.events[published:]  # watchers hear of each when it gets its slot
        prefetch.sent_ahead(unit, unit.attempts[-len(selected) :])


def _start(unit: UnitOfWork, started: list[tuple[Task, int]], *, is_ahead: bool = False) -> None:
    """Gives each placed task a lease of its session."""
    state = unit.state
    by_pool: defaultdict[str, list[Task]] = defaultdict(list)
    sessions, wall, mono = state.workers.sessions, unit.now.wall, unit.now.mono
    pools, changed = state.capacity.pools, unit.changed
    dispatches, attempts, journals = unit.dispatches, unit.attempts, state.steps.journals
    leases, evicted = state.workers.take_leases(len(started)), state.memory.evicted
    for (task, number), lease in zip(started, leases, strict=True):
        is_first = not task.attempt
        send_by = None
        if task.offers is not None and task.offers.same_attempt:
            task.offers.same_attempt, task.offers.is_repeat = False, True
        else:
            if is_first and (task.expires_at is not None or task.miss_at is not None):
                state.disarm(task)
                send_by = send_limit(task, wall)
            task.attempt += 1
            if task.offers is not None:
                task.offers.nacks, task.offers.is_repeat = 0, False
            if task.miss_at is not None:
                state.capacity.pools[task.spec.pool].quality.starts.count(
                    int(wall <= task.miss_at), 1
                )
        if task.offers is not None:
            skip_past(task, task.offers.last_lost)
            if send_by is not None:
                task.offers.first_number = task.attempt
        attempt = Attempt(lease=lease, task=task, began=mono)
        session = sessions[number]
        session.leases[lease] = attempt
        attempts.append(attempt)
        task.lease = lease
        task.session = number
        task.retry_at = None
        task.message = ""
        changed[task.id] = task
        spec = task.spec
        pool = pools[spec.pool]
        by_pool[spec.pool].append(task)
        waited = task.uncounted_wait(mono)
        journal_rows = journal_bytes = generation = 0
        tried: tuple[str, ...] = ()
        if (key_prefix := spec.step_key_prefix) and not state.settings.store_journals:
            key_prefix = ""
        if key_prefix and is_first:
            choose_keys(state, task, session)
        if journals and (journal := journals.get(task.id)):
            journal_rows, journal_bytes = journal.fill_for(session.protocol)
            generation, tried = journal.generation, journal.tried
            if journal.has_id_keys:
                key_prefix = ""
            if journal.woke:
                journal.woke = False
                pool.quality.woke.count(waited)
            if session.prefetch and not is_first:
                task.own_offers().started_before = task.started_at
        task.started_at = wall
        offer = Lease(
            lease,
            task.id,
            task.attempt,
            spec,
            pool.settings.lease_ttl,
            task.deadline_at,
            task.progress,
            state.graph.parents[task.id] if spec.dependencies else (),
            waited,
            journal_rows,
            state.steps.cache.entries(task.id) if journal_rows else (),
            journal_bytes,
            generation,
            last_attempt(state, task) if task.attempt >= task.attempts_max else None,
            evicted.get(task.id, 0) if evicted else 0,
            tried,
            key_prefix,
            task.created_at,
            task.put_back,
            send_by,
        )
        dispatches[number].append(offer)
    if state.starts.held:
        for task, _ in started:
            state.starts.unhold(task)
    state.totals.events[Total.DISPATCHED] += len(started)
    _count_starts(unit, by_pool, is_ahead=is_ahead)
    for name, tasks in by_pool.items():
        if pools[name].settings.fair_share and not is_ahead:
            overruns.watch(unit, tasks)
    unit.transition_all([task for task, _ in started], _STARTED)


def _count_starts(unit: UnitOfWork, by_pool: dict[str, list[Task]], *, is_ahead: bool) -> None:
    """Counts per pool the dispatches, their waits, and how many came in the order of scores."""
    mono = unit.now.mono
    for name, tasks in by_pool.items():
        in_order = len(tasks)
        for before, task in pairwise(tasks):
            if before.priority != task.priority or before.since > task.since:
                in_order -= score(before, mono) < score(task, mono)
        pool = unit.state.capacity.pools[name]
        pool.dispatched += len(tasks)
        pool.quality.adherence.count(in_order, len(tasks))
        if is_ahead:  # their waits go on in the worker
            continue
        waits = [task.uncounted_wait(mono) for task in tasks]
        pool.quality.count_waits(waits)
        unit.state.tally.started(tasks, waits, unit.now.wall)


def released(unit: UnitOfWork, event: Released) -> None:
    """The leases of these steps have gone out: their TTLs and timeouts start now."""
    workers, pools, now = unit.state.workers, unit.state.capacity.pools, unit.lease_now
    for attempt in workers.take_released(event.step):
        task = attempt.task
        if task.lease != attempt.lease:
            held = workers.take_aborted_early(attempt.lease)
            if held is not None and held.session in workers.sessions:
                renew_permits(unit, workers.sessions[held.session], held.lease)
            continue
        attempt.released = True
        pools[task.spec.pool].leases.renew(attempt, now)
        timeout = task.spec.timeout
        if attempt.is_returned:
            give_back(unit, workers.sessions[task.session], attempt)
        elif timeout is not None:
            session = workers.sessions[task.session]
            if attempt.lease not in session.waiting and not session.reports_requests:
                workers.start_timeout(attempt, unit.now.mono + timeout, _TIMEOUT)


def request_begun(unit: UnitOfWork, event: RequestBegun) -> None:
    """Starts the timeout of a webhook's attempt, unless it runs already."""
    workers = unit.state.workers
    session = workers.sessions.get(event.session)
    attempt = None if session is None else session.leases.get(event.lease)
    if attempt is None or event.lease in workers.timed:
        return
    if (timeout := attempt.task.spec.timeout) is not None:
        workers.start_timeout(attempt, unit.now.mono + timeout, _TIMEOUT)


def unsent(unit: UnitOfWork, event: Unsent) -> None:
    """These leases never left: each is offered again within its attempt, or frees its slot."""
    session = unit.state.workers.sessions.get(event.session)
    if session is None:
        return
    for lease in event.leases:
        attempt = session.leases.get(lease)
        if attempt is not None:
            if session.reports_requests:
                refund_tokens(unit, attempt)
            give_back(unit, session, attempt)
        elif lease in session.stuck:
            handler_ended(unit, session, lease)


def refund_tokens(unit: UnitOfWork, attempt: Attempt) -> None:
    """Returns the tokens of a webhook's attempt whose request was never sent."""
    resources = unit.state.capacity.resources
    resources.refund_since(attempt.task.demand.needs, attempt.began, unit.now.mono)


def fail_retryable(
    unit: UnitOfWork,
    session: Session,
    attempt: Attempt,
    outcome: Outcome,
    message: str,
    retry_after: Duration | None = None,
    failure_place: str = "",
    failure: FailureInfo | None = None,
) -> None:
    """Ends an attempt that may be tried again, if its budget allows.

    Args:
        unit: The step.
        session: Who held it.
        attempt: What ended.
        outcome: How, for the history.
        message: Human-readable reason.
        retry_after: Wait asked for by the worker; replaces the backoff, up to 24 h.
        failure_place: Where the handler failed, if its worker said so.
        failure: Its code and details, which are kept only if this was the last attempt.
    """
    end_attempt(unit, session, attempt)
    if retry_after and _may_retry(unit, attempt.task, failure_place):
        message = noting_cut(message, retry_after)
    record_attempt(unit, attempt.task, session.name, outcome, message)
    retry_or_dead_letter(unit, attempt.task, message, retry_after, failure_place, failure)


def retry_or_dead_letter(
    unit: UnitOfWork,
    task: Task,
    message: str,
    retry_after: Duration | None = None,
    failure_place: str = "",
    failure: FailureInfo | None = None,
) -> None:
    """Schedules the next attempt of a task whose failure was just recorded, if it has one left."""
    if not _may_retry(unit, task, failure_place):
        *earlier, last = task.history
        unit.state.memory.set_history(task, (*earlier, replace(last, was_last=True)))
        finish(unit, task, Cause.ATTEMPTS_USED_UP, message, failure)
        return
    wait = next_backoff(unit, task) if retry_after is None else min(retry_after, RETRY_AFTER_MAX)
    unit.state.totals.events[Total.RETRIES] += 1
    retry_after_wait(unit, task, message, wait)


def _may_retry(unit: UnitOfWork, task: Task, failure_place: str) -> bool:
    renew_after_steps(unit.state, task, failure_place)  # a second call changes nothing
    return task.attempt < task.attempts_max


def next_backoff(unit: UnitOfWork, task: Task) -> Duration:
    """How long its retry policy has a task wait after the attempt that has just failed."""
    state = unit.state
    policy = effective_retry(task.spec.retry, state.capacity.pools[task.spec.pool].retry)
    return backoff(policy, task.attempt - task.attempts_max + policy.max_attempts, state.rng)


def retry_after_wait(unit: UnitOfWork, task: Task, message: str, wait: Duration) -> None:
    """Has the next attempt of a task whose attempt has ended start after `wait`."""
    state, now = unit.state, unit.now
    state.unbook(task)
    task.message = message
    task.retry_at = now.wall + wait
    task.since = now.mono + wait
    unit.transition(task, Cause.WILL_RETRY)
    unit.changed[task.id] = task
    state.timers.mono.arm(task.since, TimerKind.BACKOFF, task)


def give_back(
    unit: UnitOfWork, session: Session, attempt: Attempt, *, is_refused: bool = False
) -> None:
    """An attempt that never ran: its task takes its old place, and gets the same number again.

    With `is_refused`, its handler may have been called. A lease whose start must be undone
    stays with its session until it is released.
    """
    task = attempt.task
    # A commit keeps only a task's last change. If it had both start and give-back, a caller could
    # be shown an attempt that the store never held.
    if not (attempt.released or is_refused) and needs_undo(task, session):
        attempt.is_returned = True
        return
    wants_undo = session.reports_requests or is_undo_wanted(task, session)
    may_undo = wants_undo and attempt.released and not is_refused
    if attempt.lease not in session.waiting:
        task.own_offers().counted_until = unit.now.mono if is_refused else attempt.began
    end_attempt(unit, session, attempt)
    if not (may_undo and undo_start(unit, task, session)):
        task.own_offers().same_attempt = True
    unit.transition(task, _GIVEN_BACK)
    unit.changed[task.id] = task  # or the next leader would take the attempt for running
    unit.requeue(task)
    if not task.attempt:
        restore_start_limits(unit, task)


def end_attempt(unit: UnitOfWork, session: Session, attempt: Attempt) -> None:
    """`end_attempts` for one attempt."""
    end_attempts(unit, session, (attempt,))


def end_attempts(unit: UnitOfWork, session: Session, attempts: Sequence[Attempt]) -> list[Task]:
    """Ends leases of a session, and releases their slots, resources and timers.

    Returns:
        Their tasks.
    """
    state, mono = unit.state, unit.now.mono
    pool = state.capacity.pools[session.pool]
    tasks = [attempt.task for attempt in attempts]
    ran = prefetch.leave_line(unit, session, attempts) if session.waiting else None
    times = [mono - attempt.began for attempt in attempts]
    leases, charges = session.leases, []
    for attempt in attempts:
        task = attempt.task
        del leases[attempt.lease]
        task.lease = task.session = 0
        if task.spec.tenant:
            charges.append((task.spec.tenant, mono - attempt.began))
        if attempt.released:
            pool.leases.remove(attempt)
    if charges:
        pool.tenants.charge(charges, mono)
    if state.workers.timed:
        state.workers.end_timeouts(attempts)
    if pool.settings.fair_share:
        state.placement.settle(session.pool, tasks, times)
    pool.quality.ran.count_all(times if ran is None else ran)
    state.placement.finished(*tasks)
    unit.touched[session.number] = session
    return tasks


def record_attempt(
    unit: UnitOfWork, task: Task, worker: str, outcome: Outcome, message: str
) -> None:
    """Adds the last attempt, which did not succeed, to its task's history."""
    now = unit.now.wall
    past = PastAttempt(task.attempt, worker, task.started_at or 0, now, outcome, message)
    unit.state.memory.set_history(task, (*task.history[-(HISTORY_MAX - 1) :], past))
    unit.state.tally.attempt_ended(task, outcome, message, now)


def end_from_outside(
    unit: UnitOfWork, attempt: Attempt, outcome: Outcome, message: str, cause: Cause | None = None
) -> None:
    """Ends an attempt that its worker may still run, and tells the worker to stop.

    With a `cause` the task ends by it; without, the attempt counts as failed and retryable.
    """
    session = unit.state.workers.sessions[attempt.task.session]
    lease, task = attempt.lease, attempt.task
    # A step's aborts go out before its leases, and a worker ignores the abort of an unknown lease.
    may_run = attempt.released or not (unit.withdraw(session, lease) or attempt.is_returned)
    if may_run and session.protocol >= RESUMABLE_PROTOCOL:
        if not session.stuck:
            ttl = unit.state.capacity.pools[session.pool].leases.length
            since = attempt.at - ttl if attempt.released else unit.lease_now
            session.heard_at = max(since, session.heard_at or since) if session.heartbeat else since
        if outcome in (Outcome.LEASE_EXPIRED, Outcome.LEADER_LOST):
            session.stuck[lease] = None
            session.unresponsive = True
        else:
            until = kept_until(unit.state, attempt) or occurrence_deadline(unit.state, attempt)
            permits = session.stuck[lease] = hold_permits(unit, task, until)
            if not attempt.released:
                unit.state.workers.note_aborted_early(permits)
            unit.aborted.append((session, task))
    if cause is None:
        fail_retryable(unit, session, attempt, outcome, message)
    else:
        end_attempt(unit, session, attempt)
        record_attempt(unit, attempt.task, session.name, outcome, message)
        finish(unit, task, cause, message)
    if may_run and session.connected:
        unit.abort(session, lease, message)
        if task.status == Status.RETRYING and not session.unresponsive:
            _prefer_other_workers(unit, session, task)
    held = session.stuck.get(lease)
    if held is not None and task.status == Status.RETRYING:
        delay_retry(unit, held, attempt)


def _prefer_other_workers(unit: UnitOfWork, session: Session, task: Task) -> None:
    """Offers a retry to other workers first, if there are any: this one may be frozen."""
    if unit.state.capacity.pools[session.pool].granted > session.granted:
        until = task.since + EXCLUDE_AFTER_ABORT
        task.refused(session.number, until)
        unit.state.timers.mono.arm(until, TimerKind.EXCLUSION, task)
