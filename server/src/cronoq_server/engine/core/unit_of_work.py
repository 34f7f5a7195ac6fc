"""Collects the changes, mutations and effects of the current step.

Handlers change the state only together with the unit of work: a task whose change must be durable
is put into `changed`, and written once at the end, however often it changed within the step.
Effects are gathered per receiver, so that one session or call gets one effect per step.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from cronoq_server.engine.core.lifecycle import Cause, next_status
from cronoq_server.engine.core.records import Attempt, Session, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.effects import (
    Answer,
    CancelAttempt,
    Dispatch,
    Effect,
    JournalNearlyFull,
    Lease,
    Publish,
    ReadJournal,
    Receipt,
    Reply,
    Result,
    Results,
    StatusEvent,
)
from cronoq_server.engine.events import Event, Report
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    PENDING,
    Duration,
    EntryKind,
    ErrorReason,
    FailureInfo,
    Now,
    Outcome,
    Pairs,
    Refusal,
    Status,
)
from cronoq_server.engine.mutations import (
    JournalAppended,
    JournalEntry,
    JournalState,
    Mutation,
    OutputStored,
    ScheduleSaved,
    StatusChanged,
    StoredAttempts,
    TreeRow,
    TreesChanged,
)
from cronoq_server.engine.schedules.table import Schedule
from cronoq_server.engine.steps.journal import Journal, size_of
from cronoq_server.engine.trees.table import Role, walk

_RUNNING = Status.RUNNING
_RETRYING = Status.RETRYING
_LIVES_AGAIN = Status.READY
_PENDING = tuple(int(status in PENDING) for status in range(len(Status) + 1))


class UnitOfWork:
    """What a step will return, while its events are being handled.

    The numbers are the phases of a step, which `engine.py` describes.

    Fixed for the step:

    - `state`: the tables. `now`: both clocks. `lease_now`: the leases' own clock, which pauses
      while the leader is stalled.
    - `happened`: its events.
    - `may_dispatch`: false if phase 1 left timers over, since a ready task might have expired.

    Work for a later phase, in the order in which it is taken out:

    | field | holds | filled by | emptied by |
    | --- | --- | --- | --- |
    | `due_schedules` | names of schedules | timers | `recurring.fire_due`, 1 |
    | `replaced` | superseded tasks that had not started | admission | the end of each admission |
    | `abandoned` | subtasks to cancel | a starter's end, a `first` | `cancel_abandoned`, 2 and 4 |
    | `aborted` | attempts told to stop | ends from outside | the page of a bulk cancel |
    | `overdue` | parked calls out of time | timers | `admission.unpark`, 4 |
    | `room_made` | whether a queue shrank | starts and ends | `admission.unpark`, 4 |
    | `to_supersede` | superseded tasks that had started | admission | `settling.settle`, 4 |
    | `waits_changed` | suspended tasks with an ended wait | waits, trees | `settle_waits`, 4 |
    | `unblocked` | tasks whose edge or turn came | ends, trees | `settle_unblocked`, 4 |
    | `newly_awaited` | trees to check for deadlocks | cancels, redrives | `settling.settle`, 4 |
    | `newly_ready` | tasks outside their queues | readiness | `enqueue_ready`, 5 |
    | `touched` | sessions whose free slots changed | reports, sessions | `attempts.dispatch`, 5 |
    | `finishers` | sessions that may get leases ahead | reports | `prefetch.select`, 5 |

    Notes of `prefetch`, by session: `unnoted` has the step's reports that it has yet to look at,
    and `mean_run_times` the means by kind of attempts whose single times are unknown.

    Notes about tasks that end, which the rest of the step reads:

    - `forced`: their compensations are skipped. `failures`: their codes and details.
    - `superseded`: the task that superseded each. `closed_journals`: their journals.
    - `not_taken`: they are skipped as `on_failure` branches that were not needed.

    What `mutations` writes in phase 6, in this order:

    - `inserted`: new tasks. `saved`: schedules, by name.
    - `others`: journal rows, deletions and settings.
    - `tree_rows`: fences and late steps by id, with None for one to remove.
    - `changed`: tasks, each once with its last state. `outputs`: the outputs of successes.

    What `all_effects` returns in phase 6, in this order:

    - `effects`: those that need no merging, such as the answer to a worker's registration.
    - `aborts`: handlers to stop, by session; `expired` has the sessions that let a lease expire.
    - `receipts`: sessions whose reports are confirmed.
    - `dispatches`: leases, by session. `attempts` has the same as records; their leases count
      from when the step is released.
    - `replies`: answers to calls. `results`: ended tasks, by waiting call.
    - `events`: transitions, for watchers.

    The rows also store the new retry time of each task in `retried_early` that has not changed.
    """

    __slots__ = (
        "abandoned",
        "aborted",
        "aborts",
        "attempts",
        "changed",
        "closed_journals",
        "dispatches",
        "due_schedules",
        "effects",
        "events",
        "expired",
        "failures",
        "finishers",
        "forced",
        "happened",
        "inserted",
        "lease_now",
        "may_dispatch",
        "mean_run_times",
        "newly_awaited",
        "newly_ready",
        "not_taken",
        "now",
        "others",
        "outputs",
        "overdue",
        "receipts",
        "replaced",
        "replies",
        "results",
        "retried_early",
        "room_made",
        "saved",
        "state",
        "superseded",
        "to_supersede",
        "touched",
        "tree_rows",
        "unblocked",
        "unnoted",
        "waits_changed",
    )

    def __init__(self, state: State, now: Now, happened: Sequence[Event] = ()) -> None:
        self.state = state
        self.happened = happened
        self.now = now
        self.lease_now = now.mono - state.workers.stalled
        self.inserted: list[Mutation] = []
        self.changed: dict[int, Task] = {}
        self.outputs: list[OutputStored] = []
        self.effects: list[Effect] = []
        self.replies: list[Effect] = []
        self.results: defaultdict[int, list[Result]] = defaultdict(list)
        self.dispatches: defaultdict[int, list[Lease]] = defaultdict(list)
        self.attempts: list[Attempt] = []
        self.aborts: dict[int, list[tuple[int, str]]] = {}
        self.receipts: dict[int, Session] = {}
        self.events: list[StatusEvent] = []
        self.newly_ready: list[Task] = []
        self.touched: dict[int, Session] = {}
        self.finishers: dict[int, Session] = {}
        self.unnoted: dict[int, list[Report]] | None = None
        self.mean_run_times: dict[int, dict[str | None, Duration]] = {}
        self.unblocked: list[Task] = []
        self.saved: dict[str, Schedule] = {}
        self.others: list[Mutation] = []
        self.due_schedules: list[str] = []
        self.overdue: list[int] = []
        self.waits_changed: dict[int, Task] = {}
        self.abandoned: list[tuple[int, str]] = []
        self.to_supersede: list[tuple[int, str]] = []
        self.replaced: list[tuple[Task, str]] = []
        self.failures: dict[int, FailureInfo] = {}
        self.superseded: dict[int, int] = {}
        self.aborted: list[tuple[Session, Task]] = []
        self.newly_awaited: list[int] = []
        self.tree_rows: dict[int, TreeRow | None] = {}
        self.forced: set[int] = set()
        self.not_taken: set[int] = set()
        self.expired: set[int] = set()
        self.retried_early: list[Task] = []  # ready before their stored `retry_at`
        self.closed_journals: dict[int, Journal] = {}
        self.room_made = False
        self.may_dispatch = True

    def transition(self, task: Task, cause: Cause) -> None:
        """Moves a task along the lifecycle table and keeps the counts."""
        self._move((task,), task.spec.pool, task.status, cause)

    def transition_all(self, tasks: Sequence[Task], cause: Cause) -> None:
        """`transition` for each task in turn."""
        if not tasks:
            return
        group: list[Task] = []
        pool_name, before = tasks[0].spec.pool, tasks[0].status
        for task in tasks:
            if task.status is not before or task.spec.pool != pool_name:
                self._move(group, pool_name, before, cause)
                group, pool_name, before = [], task.spec.pool, task.status
            group.append(task)
        self._move(group, pool_name, before, cause)

    def _move(self, tasks: Sequence[Task], pool_name: str, before: int, cause: Cause) -> None:
        state = self.state
        pool = state.capacity.pools[pool_name]
        after = next_status(before, cause)
        pool.counts[before] -= len(tasks)
        pool.counts[after] += len(tasks)
        change = _PENDING[after] - _PENDING[before]
        by_class = pool.pending_by_class
        tenants = []
        for task in tasks:
            task.status = after
            by_class[task.priority] += change
            if task.spec.tenant:
                tenants.append(task.spec.tenant)
        if tenants:
            pool.tenants.moved(tenants, before, after)
        if after == _RETRYING:
            pool.snoozed.update([task.id for task in tasks if _waits_without_failure(task)])
        elif before == _RETRYING and pool.snoozed:
            pool.snoozed.difference_update([task.id for task in tasks])
        if change:
            if change < 0:
                self.room_made = True
            state.capacity.count_pending(pool, change * len(tasks))
            if pool.by_class:
                for task in tasks:
                    if task.id not in state.sheddable:
                        pool.protected_by_class[task.priority] += change
        if state.calls.watches:
            for task in tasks:
                self.publish(task)

    def give_turn(self, task: Task | None) -> None:
        """Has the new head of a sequence, if there is one, moved on at the end of the step."""
        if task is not None:
            self.unblocked.append(task)

    def requeue(self, task: Task) -> None:
        """Puts a ready task back at its old place, except for the workers that it excludes."""
        mono, deadline = self.now.mono, task.deadline_at
        latest = None if deadline is None else deadline - task.expected + mono - self.now.wall
        self.state.placement.push_back(task, mono, latest, task.expected, task.excluded(mono))

    def publish(self, task: Task) -> None:
        """Emits the task's current status to watchers."""
        spec, is_cancelled = task.spec, task.status == Status.CANCELLED
        self.events.append(
            StatusEvent(
                task.id,
                spec.pool,
                spec.key,
                task.status,
                task.attempt,
                self.now.wall,
                task.message,
                task.progress,
                self.state.sequences.superseded.get(task.id, 0) if is_cancelled else 0,
                self.failures.get(task.id),
            )
        )

    def append(self, task: Task, journal: Journal, entry: JournalEntry) -> None:
        """Writes a journal row, and the journal's state with its task."""
        journal.rows += 1
        journal.size += size_of(entry)
        self.others.append(JournalAppended(task.id, journal.rows, entry))
        self.state.steps.cache.append(task.id, journal.rows, entry)
        self.changed[task.id] = task
        if entry.kind == EntryKind.SIGNAL:
            return  # it counts once a receive has taken it, which writes another row
        if not journal.warned and journal.is_nearly_full(self.state.settings):
            journal.warned = True
            self.effects.append(
                JournalNearlyFull(task.id, journal.handler_rows, journal.handler_size)
            )

    def read_journal(self, task: Task, journal: Journal) -> None:
        """Asks for a journal's rows, which come back once this step is durable."""
        journal.reading = self.state.steps.next_read()
        self.effects.append(ReadJournal(task.id, journal.reading, journal.rows))

    def reply(self, call: int, answer: Answer) -> None:
        """Answers a call."""
        self.replies.append(Reply(call, answer))

    def refuse(self, call: int, reason: ErrorReason, message: str, details: Pairs = ()) -> None:
        """Refuses a call."""
        self.replies.append(Reply(call, Refusal(reason, message, details)))

    def abort(self, session: Session, lease: int, reason: str) -> None:
        """Tells a worker to stop a handler."""
        self.aborts.setdefault(session.number, []).append((lease, reason))

    def withdraw(self, session: Session, lease: int) -> bool:
        """Takes a lease out of this step's dispatches; returns whether it was there."""
        leases = self.dispatches.get(session.number, [])
        for index, offer in enumerate(leases):
            if offer.lease == lease:
                del leases[index]
                if not leases:
                    del self.dispatches[session.number]
                return True
        return False

    def mutations(self) -> tuple[Mutation, ...]:
        """Everything this step must write: new tasks, then last changes, then outputs."""
        wall = self.now.wall
        rows = self.inserted
        if self.saved:
            rows += [ScheduleSaved(schedule.stored) for schedule in self.saved.values()]
        rows += self.others
        if self.tree_rows or self.state.trees.has_unsaved:
            rows += self._trees_changed()
        changed, due = self.changed, None
        if self.retried_early:
            due = {task.id: task for task in self.retried_early if task.id not in changed}
            changed = changed | due
        if not changed:
            return tuple(rows)
        outputs = {row.task_id for row in self.outputs}
        sessions, child_ids = self.state.workers.sessions, self.state.graph.child_ids
        journals, closed = self.state.steps.journals, self.closed_journals
        superseded, superseding = self.superseded, self.state.sequences.superseded
        failures = self.failures
        not_taken = self.not_taken if self.state.settings.store_journals else ()
        for task in changed.values():
            status = task.status
            at, stored = wall, None
            if (journals or closed) and (journal := journals.get(task.id) or closed.get(task.id)):
                stored = self._journal_state(task, journal)
                if status == Status.READY:
                    at -= self.now.mono - task.since  # so that it keeps its place after a failover
            if not_taken and status == Status.SKIPPED and task.id in not_taken:
                stored = replace(stored or JournalState(0, 0), not_taken=True)
            holder, retry_at = b"", task.retry_at
            children: tuple[int, ...] = ()
            if status == _RUNNING:
                holder = sessions[task.session].stored_holder(task.lease)
                offers = task.offers
                first = 1 if offers is None else offers.first_number
                if task.attempt == first and (offers is None or not offers.is_repeat):
                    retry_at = task.miss_at or task.expires_at
            elif due and task.id in due:
                status, retry_at = Status.RETRYING, wall  # READY would be read as a redrive
            elif status < _RUNNING:
                # What is derived from spec and parents is not written: a redrive says only that
                # the task lives again, and an open attempt is a retry without `retry_at`.
                if status == Status.READY and stored is None:
                    at -= self.now.mono - task.since  # it was given back: it keeps its place
                status = Status.RETRYING if task.same_attempt else _LIVES_AGAIN
            elif child_ids and status >= FIRST_TERMINAL:
                children = tuple(child_ids.get(task.id, ()))
            newcomer = 0
            if superseded or superseding:
                newcomer = superseded.get(task.id) or superseding.get(task.id, 0)
            rows.append(
                StatusChanged(
                    task.id,
                    status,
                    task.attempt,
                    task.attempts_max,
                    at,
                    task.started_at,
                    retry_at,
                    task.message,
                    task.progress,
                    task.history,
                    task.id in outputs,
                    task.put_back,
                    task.lease,
                    holder,
                    children,
                    stored,
                    newcomer,
                    failures.get(task.id) if failures else None,
                )
            )
        rows += self.outputs
        return tuple(rows)

    def _trees_changed(self) -> list[TreesChanged]:
        branches, removed = self.state.trees.take_unsaved(self.state.tasks.live)
        saved: tuple[TreeRow, ...] = (*branches, *(row for row in self.tree_rows.values() if row))
        removed += [row_id for row_id, row in self.tree_rows.items() if row is None]
        is_stored = self.state.settings.store_trees and (saved or removed)
        return [TreesChanged(saved, tuple(removed))] if is_stored else []

    def _journal_state(self, task: Task, journal: Journal) -> JournalState:
        trees = self.state.trees
        stored = journal.stored(task.attempt > 0 and not task.unmet, task.id in trees.deferred)
        if self.state.settings.store_trees or task.id not in trees.branches:
            return stored
        if not (journal.compensations or journal.ending):
            return stored
        root, *below = walk(trees.branches[task.id])
        awaited = tuple(branch.task_id for branch in below if branch.role == Role.UNDOING)
        return replace(stored, awaited=awaited, lingering=any(b.handlers for b in (root, *below)))

    def all_effects(self) -> tuple[Effect, ...]:
        """Effects in the order in which they are performed."""
        effects = self.effects
        for session, aborts in self.aborts.items():
            effects.append(CancelAttempt(session, tuple(aborts), session in self.expired))
        for seen in self.receipts.values():
            effects.append(Receipt(seen.number, seen.reports_seen, seen.beat_seen, seen.renewed_ms))
        for session, leases in self.dispatches.items():
            effects.append(Dispatch(session, leases))
        effects += self.replies
        for call, results in self.results.items():
            last = self.state.calls.answered(call, len(results))
            if last:
                self.state.timers.mono.disarmed()
            effects.append(Results(call, results, last=last))
        if self.events:
            effects.append(Publish(self.events))
        return tuple(effects)


def _waits_without_failure(task: Task) -> bool:
    """Whether a retrying task has snoozed, or was put off after a redrive or a wait.

    Those two leave it without a message, whereas a failure gives it that of its last attempt.
    """
    if not task.history:
        return not task.message
    last = task.history[-1]
    if task.message or isinstance(last, StoredAttempts):  # an evicted history does not tell
        return last.outcome == Outcome.SNOOZED
    return bool(last.message)
