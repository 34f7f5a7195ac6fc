"""The rules of prefetching, checked against an engine's tables after each of its steps.

What only a worker can see, such as a timeout that counts its wait, is checked in `worker.py`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

from cronoq_server.engine.core.records import Session, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.effects import Dispatch, Lease, Reply
from cronoq_server.engine.engine import Step
from cronoq_server.engine.events import (
    AttemptsReported,
    Bulk,
    Event,
    Nacked,
    Recorded,
    SetKindPaused,
    SetPoolPaused,
)
from cronoq_server.engine.filters import passes
from cronoq_server.engine.model import SECOND, BulkAction, Instant, Now, Status, TaskFilter
from cronoq_server.engine.mutations import StatusChanged, TaskInserted
from cronoq_server.engine.placement.urgency import rank_of

FREE_SLOT = "a free slot comes first"
NO_HOARDING = "a session holds ahead what it has just finished"
ORDER = "leases go ahead in the queue's order"
NEVER_AHEAD = "some tasks are never leased ahead"
NO_ROOM = "some sessions get nothing ahead"
GIVE_BACK = "a give-back costs nothing"
NOT_STARTED = "a task that was given back has not started"
NOT_RUNNING = "waiting in a worker is not running"
STOPPED = "what a pause or a cancel of ready tasks selects does not start after the answer"

WINDOW = SECOND // 10
BYTES_MAX = 16 << 20
ONE_PAGE = 1000
"""A bulk call with this limit reaches all tasks of a world."""


def has_prefetch(seed: int) -> bool:
    """Whether a seed's workers prefetch. Not drawn, so that other seeds keep their worlds."""
    return seed % 13 in (7, 12)


def in_burst(at: Instant) -> Instant:
    """Moves an instant into one of a few bursts, so that work and faults meet a backlog."""
    return at - at % (20 * SECOND) + at % (2 * SECOND)


class _Sent(NamedTuple):
    """A lease ahead, and what a give-back must leave as it was."""

    task: Task
    kept: tuple[int, ...]
    attempt_before: int | None  # None unless the lease is known to have begun a new attempt


def _kept(task: Task) -> tuple[int, ...]:
    nacks = task.offers.nacks if task.offers else 0
    number = task.attempt + (task.status == Status.READY and not task.same_attempt)
    return number, task.attempts_max, task.since, len(task.history), nacks


def _fits(state: State, session: Session, task: Task) -> bool:
    """Whether a session may run a task, by what users can see of both."""
    spec, capacity = task.spec, state.capacity
    return (
        spec.pool == session.pool
        and not capacity.pools[spec.pool].paused
        and (spec.pool, spec.kind) not in capacity.paused_kinds
        and (not session.kinds or spec.kind in session.kinds)
        and set(spec.labels) <= set(session.labels)
        and (session.protocol >= 8 or not any("=" not in one for one in task.demand.labels))
        and task.demand.is_possible
    )


class PrefetchOracle:
    """Watches one engine."""

    def __init__(self, broken: Callable[[str, str], None], count: Callable[[str], None]) -> None:
        self._broken = broken
        self._count = count
        self._finishes: defaultdict[int, list[Instant]] = defaultdict(list)
        self._sent: dict[int, _Sent] = {}
        self._waiting: set[int] = set()
        self._stops: dict[int, tuple[Instant, set[int]]] = {}  # waiting leases by call
        self._written: dict[int, int] = {}  # attempt numbers by task, before the current step

    def stepped(self, state: State, happened: Sequence[Event], step: Step, now: Now) -> None:
        """Looks at a step's reports, and at the leases that it sends ahead."""
        for event in happened:
            if type(event) is AttemptsReported:
                self._reported(event, now)
            elif self._waiting:
                self._note_stop(event, now)
        if self._sent:
            self._check_clocks(state, now)
        for effect in step.effects:
            if type(effect) is Dispatch:
                session = state.workers.sessions[effect.session]
                if ahead := [each for each in effect.leases if each.lease in session.waiting]:
                    self._sent_ahead(state, session, ahead, now)
            elif type(effect) is Reply and effect.call in self._stops:
                asked_at, leases = self._stops.pop(effect.call)
                if (left := leases & self._waiting) and now.mono < asked_at + 2 * SECOND:
                    self._broken(STOPPED, f"leases {sorted(left)} still wait")
        for row in step.mutations:
            if type(row) is TaskInserted:
                self._written[row.task_id] = 0
            elif type(row) is StatusChanged:
                self._written[row.task_id] = row.attempt

    def _note_stop(self, event: Event, now: Now) -> None:
        """Notes the waiting leases that a call must keep from starting after its answer."""
        if type(event) is SetPoolPaused and event.paused:
            wanted = TaskFilter(pools=(event.pool,))
        elif type(event) is SetKindPaused and event.paused:
            wanted = TaskFilter(pools=(event.pool,), kinds=(event.name,))
        elif type(event) is Bulk and event.action == BulkAction.CANCEL and event.limit >= ONE_PAGE:
            wanted = event.filter
        else:
            return
        waiting = ((lease, self._sent[lease].task) for lease in self._waiting)
        if leases := {lease for lease, task in waiting if passes(task.spec, Status.READY, wanted)}:
            self._count("call met a waiting lease")
            self._stops[event.call] = (now.mono, leases)

    def _reported(self, event: AttemptsReported, now: Now) -> None:
        for report in event.reports:
            if not isinstance(report, Nacked | Recorded):
                self._finishes[event.session].append(now.mono)
            elif type(report) is Nacked and report.unstarted and report.lease in self._sent:
                task, kept, before = self._sent[report.lease]
                if task.status not in (Status.READY, Status.RUNNING):
                    continue  # cancelled or rescheduled in the same step
                self._count("lease given back")
                if _kept(task) != kept or any(event.session == s for s, _ in task.refusals):
                    self._broken(GIVE_BACK, f"{task.id}: {kept} -> {_kept(task)}, {task.offers}")
                if before is not None and task.status == Status.READY:
                    self._count("start undone")
                    if (task.attempt, task.started_at is not None) != (before, before > 0):
                        self._broken(NOT_STARTED, f"{task.id}: {before} -> {task.attempt}")

    def _check_clocks(self, state: State, now: Now) -> None:
        """A lease waits only while all slots are taken, and its run time begins after that."""
        for lease, (task, *_) in list(self._sent.items()):
            if task.lease != lease:
                del self._sent[lease]
                self._waiting.discard(lease)
                continue
            session = state.workers.sessions[task.session]
            if lease in session.waiting:
                if session.connected and session.busy < session.asked:
                    self._broken(NOT_RUNNING, f"lease {lease} waits beside a free slot")
            elif lease in self._waiting:
                self._waiting.remove(lease)
                if session.leases[lease].began != now.mono:
                    self._broken(NOT_RUNNING, f"the run time of lease {lease} includes its wait")

    def _sent_ahead(self, state: State, session: Session, leases: list[Lease], now: Now) -> None:
        self._check_session(state, session, now)
        # One that became ready at this instant may have got in after the leases went.
        ready = [
            task
            for task in state.tasks.live.values()
            if task.status == Status.READY
            and task.since < now.mono
            and not (task.refusals or task.spec.inherited)
        ]
        for lease in leases:
            task = state.tasks.live[lease.task_id]
            self._count("leased ahead")
            before = lease.attempt - 1
            is_new = self._written.get(task.id) == before
            self._sent[lease.lease] = _Sent(task, _kept(task), before if is_new else None)
            self._waiting.add(lease.lease)
            self._check_task(task, lease)
            self._check_free_slots(state, task, ready)
            self._check_order(state, session, task, ready, now)

    def _check_session(self, state: State, session: Session, now: Now) -> None:
        finishes = self._finishes[session.number]
        finishes[:] = [at for at in finishes if at > now.mono - WINDOW]
        held, who = len(session.waiting), f"session {session.number}"
        if held > min(session.prefetch, len(finishes)):
            self._broken(NO_HOARDING, f"{who} holds {held} after {len(finishes)} reports")
        if sum(session.waiting.values()) > BYTES_MAX:
            self._broken(NO_HOARDING, f"{who} holds {sum(session.waiting.values())} bytes")
        if session.granted < session.asked or session.is_draining:
            self._broken(NO_ROOM, f"{who} has {session.granted} of {session.asked} slots")
        for task_id in state.starts.held:
            task = state.tasks.live[task_id]
            # A parked submit gets in after the leases that make room for it.
            if task.created_at != now.wall and _fits(state, session, task):
                self._broken(NO_ROOM, f"{who} could serve the fixed start of {task_id}")

    def _check_task(self, task: Task, lease: Lease) -> None:
        spec = task.spec
        reasons = {
            "a token bucket": any(account.is_bucket for account, _ in task.demand.needs),
            "a fixed start": spec.start_at is not None or spec.start_in is not None,
            "an expiry": spec.expires_in is not None,
            "supersede": bool(spec.supersede),
            "a past attempt": bool(task.history),
            "no further attempt": lease.last_attempt is not None,
        }
        for reason in (reason for reason, holds in reasons.items() if holds):
            self._broken(NEVER_AHEAD, f"{task.id} has {reason}")

    def _check_free_slots(self, state: State, task: Task, ready: list[Task]) -> None:
        accounts = {name for name, _ in task.spec.resources}
        rivals = [each for each in ready if not accounts.isdisjoint(dict(each.spec.resources))]
        for other in state.workers.sessions.values():
            if other.free <= state.placement.held(other.pool) or state.placement.is_full(
                other.pool
            ):
                continue
            for each in rivals if task.refusals else (task, *rivals):
                if _fits(state, other, each):
                    text = f"{task.id} went ahead; {each.id} has a slot at session {other.number}"
                    self._broken(FREE_SLOT, text)

    def _check_order(
        self, state: State, session: Session, task: Task, ready: list[Task], now: Now
    ) -> None:
        """Tenants of a fair pool take turns, so only tasks of one tenant and class compare."""
        if task.deadline_at is not None:
            return  # its urgency was forgotten when it left the queue
        is_fair = state.capacity.pools[session.pool].settings.fair_share
        for other in ready:
            is_rival = not is_fair or (other.spec.tenant, other.priority) == (
                task.spec.tenant,
                task.priority,
            )
            if (
                is_rival
                and _fits(state, session, other)
                and not any(account.closed for account, _ in other.demand.needs)
                and rank_of(other, now.mono) < rank_of(task, now.mono)
            ):
                self._broken(ORDER, f"{task.id} passed {other.id} at session {session.number}")
