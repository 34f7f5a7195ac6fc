"""The invariants, each with a small checker that reports its first violation.

Checkers see four things: batches as the database accepts them, leases as workers get them,
answers as callers get them, and (in `accounts`) the engine's tables after its steps. They never
look at how the engine decides.

A call whose outcome is unknown may or may not have happened: no checker assumes either.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from cronoq_server.engine import effects
from cronoq_server.engine.core.policies import effective_retry
from cronoq_server.engine.dependencies.resolution import edge_holds
from cronoq_server.engine.filters import SCHEDULE_TAG
from cronoq_server.engine.model import (
    DEFAULT_RETRY,
    FIRST_TERMINAL,
    Dependency,
    Duration,
    EngineSettings,
    MissPolicy,
    Outcome,
    Overflow,
    Overlap,
    ResourceSettings,
    ScheduleSpec,
    Status,
    TaskRef,
    TaskSpec,
)
from cronoq_server.engine.mutations import ScheduleSaved, StatusChanged, TaskInserted
from cronoq_server.engine.schedules.cron import CatchUp
from cronoq_server.engine.workers.reports import REPORT_LOST
from cronoq_server.stores.base import Batch
from tests.sim.attempts import check_histories
from tests.sim.deploys import Deploys
from tests.sim.history import History
from tests.sim.kinds import Kinds
from tests.sim.quotas import Quotas
from tests.sim.schedules import ScheduleProgress
from tests.sim.sequences.oracle import SequenceOracle
from tests.sim.virtual_time import Timeline


@dataclass(frozen=True, slots=True)
class Violation:
    """An invariant that was broken."""

    invariant: str
    text: str


OUTAGE = "the endpoint is down"
"""The message of each failure that a worker reports as using no attempt."""


class Broken(Exception):
    """Ends a world: there is a violation to look at."""


class Known:
    """What everybody in a world agrees on, and what callers and workers did so far.

    Attributes:
        history: What was committed.
        settings: The engine's settings, but for epoch and high-water mark.
        timeline: The world's time.
        violations: What went wrong so far.
        started: Attempts that a handler ran: (task, attempt) → lease.
        nacked: Attempts that a worker has refused.
        succeeded: Attempts of which a worker said that they succeeded.
        failed_for_good: Tasks of which a worker said that trying again is of no use.
        cancelled: Tasks that a worker cancelled.
        asked_redrive: Tasks that callers wanted to be redriven.
        asked_cancel: Tasks, or keys, that callers wanted to be cancelled.
        asked_delete: Tasks, or keys, that callers wanted to be deleted.
        asked_postpone: Tasks that callers wanted to start later.
        priorities: For each task with an acknowledged new priority, its attempt then, and that.
        snoozes: Whether handlers snooze, and report outages; neither uses an attempt.
        bulk: Whether anything was done in bulk so far.
        set_forward: Whether a wall clock was ever set forward: a new leader may then take what
            ended for long past.
        first: Called right before the first violation is noted.
    """

    def __init__(self, settings: EngineSettings, timeline: Timeline) -> None:
        self.history = History()
        self.settings = settings
        self.timeline = timeline
        self.violations: list[Violation] = []
        self.started: dict[tuple[int, int], int] = {}
        self.nacked: set[tuple[int, int]] = set()
        self.succeeded: dict[tuple[int, int], None] = {}
        self.failed_for_good: dict[int, None] = {}
        self.cancelled: dict[int, None] = {}
        self.asked_redrive: dict[TaskRef, None] = {}
        self.asked_cancel: dict[TaskRef, None] = {}
        self.asked_delete: dict[TaskRef, None] = {}
        self.asked_postpone: dict[int, None] = {}
        self.priorities: dict[int, tuple[int, int]] = {}
        self.snoozes = False
        self.bulk = False
        self.set_forward = False
        self.first: Callable[[], object] = lambda: None
        self.pools = {pool.name: pool for pool in settings.pools}

    def broken(self, invariant: str, text: str) -> None:
        """Notes a violation."""
        if not self.violations:
            self.first()
        self.violations.append(Violation(invariant, text))

    def resource(self, name: str) -> ResourceSettings | None:
        """The rules of a resource, by its own name or as `name:value`."""
        stem = name.split(":", 1)[0]
        return next((r for r in self.settings.resources if r.name in (name, stem)), None)

    def budget(self, spec: TaskSpec) -> int:
        """Attempts that one budget of a task allows."""
        pool = effective_retry(self.pools[spec.pool].retry, DEFAULT_RETRY)
        return effective_retry(spec.retry, pool).max_attempts


# --- what the database accepts -------------------------------------------------------------------


class OneLeader:
    """At most one leader's writes are accepted, in one sequence."""

    invariant = "at most one leader commits"

    def __init__(self, known: Known) -> None:
        self._known = known

    def before(self, epoch: int, latest: int, batch: Batch) -> None:
        """Looks at a batch that was just accepted, against what was there before."""
        history = self._known.history
        if epoch != latest or epoch < history.epoch:
            self._known.broken(
                self.invariant, f"epoch {epoch} committed batch {batch.position} under {latest}"
            )
        if batch.position != history.position + 1:
            self._known.broken(self.invariant, f"batch {batch.position} follows {history.position}")


class Ids:
    """Ids are never used twice, and rise."""

    invariant = "ids rise and are never reused"

    def __init__(self, known: Known) -> None:
        self._known = known

    def before(self, _epoch: int, _latest: int, batch: Batch) -> None:
        """Looks at the ids of a batch."""
        history, last = self._known.history, self._known.history.high_water
        shard = self._known.settings.shard
        for row in batch.inserted:
            if row.task_id <= last or row.task_id in history.rows:
                self._known.broken(self.invariant, f"id {row.task_id} follows {last}")
            if shard is not None and row.task_id >> 56 != shard:
                self._known.broken(self.invariant, f"id {row.task_id} is not of shard {shard}")
            last = row.task_id


class Transitions:
    """Each change of a task is one that may happen, once."""

    invariant = "state transitions happen exactly once"

    def __init__(self, known: Known) -> None:
        self._known = known

    def before(self, _epoch: int, _latest: int, batch: Batch) -> None:
        """Looks at the changes of a batch."""
        known, history = self._known, self._known.history
        fresh: dict[int, TaskInserted] = {row.task_id: row for row in batch.inserted}
        for task_id, change in batch.changed.items():
            row = fresh.get(task_id) or history.rows.get(task_id)
            if row is None:
                known.broken(self.invariant, f"task {task_id} changes, but was never inserted")
                continue
            before = history.changes.get(task_id)
            text = self._wrong(row.spec, before, change)
            if text:
                known.broken(self.invariant, f"task {task_id}: {text} ({before} -> {change})")

    def _wrong(self, spec: TaskSpec, before: StatusChanged | None, change: StatusChanged) -> str:
        known = self._known
        budget = known.budget(spec)
        had, allowed = (0, budget) if before is None else (before.attempt, before.attempts_max)
        if before is not None and before.status == Status.RUNNING:
            allowed += any(
                p.number == had
                and (
                    p.outcome in (Outcome.INTERRUPTED, Outcome.SNOOZED)
                    or p.message == OUTAGE
                    or (p.message == REPORT_LOST and budget > 1)
                )
                for p in change.history
            )
            # A leader that took the attempt over skips its number at a nack, at no cost (EN-50).
            is_skipped = (change.attempt, change.attempts_max) == (had + 1, allowed + 1)
            allowed += is_skipped and (change.task_id, had) in known.nacked
        if change.task_id in known.asked_postpone and all(p.number != had for p in change.history):
            allowed += change.attempts_max == allowed + 1  # an attempt that was given back
        was_only_leased = (
            before is not None
            and before.status == Status.RUNNING
            and (change.task_id, had) not in known.started
        )
        if change.attempt < had - was_only_leased:
            return "attempt numbers rise"
        if change.attempt > had + 1:
            return "attempts are counted one by one"
        if change.attempt > change.attempts_max:
            return "no attempt beyond the budget"
        ended = before is not None and before.status >= FIRST_TERMINAL
        if change.attempts_max != allowed or ended:
            wanted = self._was_asked(change.task_id, spec)
            if not wanted:
                return "only a redrive leaves an end, or gives another budget"
            if change.attempts_max - budget not in (had, change.attempt):
                return "a redrive gives exactly one budget more"
        return self._unfounded(spec, change)

    def _was_asked(self, task_id: int, spec: TaskSpec) -> bool:
        known = self._known
        return known.bulk or task_id in known.asked_redrive or spec.key in known.asked_redrive

    def _unfounded(self, spec: TaskSpec, change: StatusChanged) -> str:
        """Why this end has no reason in what callers and workers did; empty = it has."""
        known, status, task_id = self._known, change.status, change.task_id
        if status == Status.SUCCEEDED and (task_id, change.attempt) not in known.succeeded:
            return "succeeded, but no worker said so"
        if status == Status.DEAD_LETTERED and change.attempt != change.attempts_max:
            return "dead-lettered with attempts left"
        if (
            status == Status.FAILED
            and task_id not in known.failed_for_good
            and not (spec.on_miss == MissPolicy.FAIL and not change.attempt)
        ):
            return "failed for good, but nobody said so"
        if status == Status.SHED and known.pools[spec.pool].overflow not in (
            Overflow.SHED_LOWEST,
            Overflow.SHED_OLDEST,
        ):
            return "shed from a pool that sheds nothing"
        if status == Status.MISSED and change.attempt:
            return "missed, though it had started"
        if status == Status.CANCELLED and not (
            known.bulk
            or change.superseded_by
            or task_id in known.asked_cancel
            or spec.key in known.asked_cancel
            or task_id in known.cancelled
        ):
            return "cancelled, but nobody asked for it"
        return ""


class Keys:
    """A key names one task while that one lives or is remembered."""

    invariant = "a key is unique while its task is live or retained"

    def __init__(self, known: Known) -> None:
        self._known = known
        self._ended_at: dict[int, int] = {}

    def before(self, _epoch: int, _latest: int, batch: Batch) -> None:
        """Looks at the keys of new tasks."""
        known, history = self._known, self._known.history
        now = known.timeline.now
        for row in batch.inserted:
            key = row.spec.key
            for other in history.by_key.get(key, ()) if key else ():
                if other in history.live and self._is_live(other, batch):
                    known.broken(self.invariant, f"{key!r}: {row.task_id} beside live {other}")
                elif self._is_retained(other, now, row, history):
                    known.broken(self.invariant, f"{key!r}: {row.task_id} beside retained {other}")
        for task_id, change in batch.changed.items():
            if change.status >= FIRST_TERMINAL:
                self._ended_at[task_id] = now

    def _is_live(self, other: int, batch: Batch) -> bool:
        """A live one may have ended, and have been forgotten, within the same batch."""
        change = batch.changed.get(other)
        return change is None or change.status < FIRST_TERMINAL

    def _is_retained(self, other: int, now: int, row: TaskInserted, history: History) -> bool:
        known = self._known
        ended = self._ended_at.get(other)
        if ended is None or other in history.deleted or known.set_forward:
            return False
        if len(history.rows) > known.settings.finished_max:
            return False
        return now - ended < known.settings.key_retention - MARGIN and row.task_id > other


MARGIN: Duration = 60_000_000_000
"""What a batch may take from its steps to the database."""


class Edges:
    """A task starts only when its dependencies hold, and is skipped only when one never can."""

    invariant = "dependencies decide"

    def __init__(self, known: Known) -> None:
        self._known = known

    def after(self, batch: Batch) -> None:
        """Looks at changes of tasks with dependencies, once all ends of the batch are known."""
        known, history = self._known, self._known.history
        for task_id, change in batch.changed.items():
            spec = history.rows[task_id].spec
            if not spec.dependencies or task_id in history.redriven:
                continue
            if change.status == Status.RUNNING and change.attempt == 1:
                for edge in spec.dependencies:
                    if known.set_forward and not known.settings.store_remembers:
                        continue  # a parent may have been forgotten, which counts as satisfied
                    if not self._held(edge.target, edge.condition):
                        known.broken(self.invariant, f"task {task_id} started before {edge}")
                    elif self._contradicts(task_id, edge, True):
                        known.broken(self.invariant, f"task {task_id} started in spite of {edge}")
            elif change.status == Status.SKIPPED and not self._is_doomed(task_id, spec):
                known.broken(self.invariant, f"task {task_id} was skipped for no reason: {change}")

    def _contradicts(self, task_id: int, edge: Dependency, held: bool) -> bool:
        """Whether the end that counts for an edge by id says that it did not hold, or that it did.

        That is the parent's last end when the task came, or else its first one after that, whatever
        became of the parent when it was redriven.
        """
        history, parent = self._known.history, edge.target
        if not isinstance(parent, int) or parent in history.deleted:
            return False
        end = history.decisive_end(parent, history.inserted_at[task_id])
        return end is not None and end != 0 and edge_holds(edge.condition, end) is not held

    def _parents(self, target: TaskRef) -> Iterable[int]:
        return self._known.history.by_key.get(target, ()) if isinstance(target, str) else (target,)

    def _held(self, target: TaskRef, condition: int) -> bool:
        history = self._known.history
        return any(
            parent in history.deleted or edge_holds(condition, status)
            for parent in self._parents(target)
            for _, status in history.ends.get(parent, ())
        )

    def _is_doomed(self, task_id: int, spec: TaskSpec) -> bool:
        ends, by_key = self._known.history.ends, self._known.history.by_key
        if any(name == SCHEDULE_TAG for name, _ in spec.tags):
            return True
        for edge in spec.dependencies:
            if isinstance(edge.target, str) and (
                edge.target not in by_key or self._known.pools[spec.pool].await_unknown_dependencies
            ):
                return True
            for parent in self._parents(edge.target):
                if any(
                    not edge_holds(edge.condition, s) for _, s in ends.get(parent, ())
                ) and not self._contradicts(task_id, edge, False):
                    return True
        return False


class Occurrences:
    """Schedules: nothing beside what the overlap rule allows."""

    invariant = "an overlap guard holds, also across failovers"

    def __init__(self, known: Known) -> None:
        self._known = known
        self._specs: dict[str, ScheduleSpec] = {}  # as of the batch before

    def after(self, batch: Batch) -> None:
        """Looks at new occurrences, and at what runs side by side."""
        history = self._known.history
        for row in batch.inserted:
            name = _schedule_of(row.spec)
            if name and row.spec.start_at is not None:
                self._is_alone(name, row, batch)
        for task_id, change in batch.changed.items():
            if change.status == Status.RUNNING:
                name = _schedule_of(history.rows[task_id].spec)
                if name:
                    self._is_in_line(name, task_id)
                    self._has_waited(name, change)
        self._specs = {name: stored.spec for name, stored in history.schedules.items()}

    def _overlap(self, name: str) -> int:
        stored = self._known.history.schedules.get(name)
        return 0 if stored is None else stored.spec.overlap

    def _is_alone(self, name: str, row: TaskInserted, batch: Batch) -> None:
        history = self._known.history
        if self._overlap(name) != Overlap.SKIP:
            return
        # A put later in the batch may have replaced the spec under which it was created.
        spec = self._specs.get(name, history.schedules[name].spec)
        for saved in (each.schedule for each in batch.others if isinstance(each, ScheduleSaved)):
            if saved.spec.name == name:
                has_it = saved.last_task >= row.task_id
                # A put first creates what was due under the old spec.
                if not (has_it and saved.put_at == row.created_at):
                    spec = saved.spec
                if has_it:
                    break
        if spec.overlap != Overlap.SKIP:
            return
        if row.spec.dependencies and spec.catch_up == CatchUp.ALL:
            return  # SC-49: it queues behind the one before
        for other in history.occurrences[name]:
            if other < row.task_id and other in history.live:
                change = batch.changed.get(other)
                if change is not None and change.status == Status.READY:
                    continue  # redriven by hand, maybe later in this very batch
                self._known.broken(self.invariant, f"{name}: {row.task_id} beside live {other}")

    def _has_waited(self, name: str, change: StatusChanged) -> None:
        """EN-118: a redriven occurrence starts after all that were live at its redrive."""
        history, task_id = self._known.history, change.task_id
        if self._overlap(name) in (0, Overlap.ALLOW) or history.rows[task_id].spec.sequence:
            return
        for other in history.occurrences[name] if change.put_back else ():
            last = history.changes.get(other)
            if other in history.live and max(other, last.put_back if last else 0) < change.put_back:
                self._known.broken(self.invariant, f"{name}: redriven {task_id} passes {other}")

    def _is_in_line(self, name: str, task_id: int) -> None:
        history = self._known.history
        if self._overlap(name) not in (Overlap.QUEUE, Overlap.QUEUE_ON_SUCCESS):
            return
        for other in history.occurrences[name]:
            if other == task_id or other not in history.running:
                continue
            pair = (task_id, other)
            if any(one in history.redriven and history.rows[one].spec.sequence for one in pair):
                continue
            self._known.broken(self.invariant, f"{name}: {task_id} runs beside {other}")


def _schedule_of(spec: TaskSpec) -> str:
    return next((value for name, value in spec.tags if name == SCHEDULE_TAG), "")


# --- what workers get ----------------------------------------------------------------------------


class Handlers:
    """What reaches a handler is durable, counted, and reaches it once."""

    def __init__(self, known: Known) -> None:
        self._known = known

    def given(self, worker: str, lease: effects.Lease) -> None:
        """A worker has received a lease."""
        known, history = self._known, self._known.history
        who = f"{worker} got attempt {lease.attempt} of {lease.task_id}"
        if lease.task_id not in history.rows:
            known.broken("nothing is dispatched before it is durable", f"{who}: no such task")
        elif history.attempt(lease.task_id) < lease.attempt:
            known.broken("nothing is dispatched before it is durable", f"{who}: not written")
        elif lease.spec.payload != history.rows[lease.task_id].spec.payload:
            known.broken("a worker gets the payload that was submitted", who)
        attempt, priority = known.priorities.get(lease.task_id, (lease.attempt, 0))
        if lease.attempt > attempt and lease.spec.priority != priority:
            known.broken("an acknowledged priority holds", f"{who} in class {lease.spec.priority}")

    def ran(self, worker: str, lease: effects.Lease) -> None:
        """A worker has begun to run an attempt."""
        known, name = self._known, (lease.task_id, lease.attempt)
        if name in known.started:
            known.broken(
                "an attempt runs once",
                f"{worker} runs attempt {lease.attempt} of {lease.task_id} under {lease.lease}, "
                f"which ran under {known.started[name]}",
            )
        known.started[name] = lease.lease


# --- what callers get ----------------------------------------------------------------------------


class Answers:
    """What was answered is durable: no crash can take it back."""

    invariant = "what was acknowledged or shown is durable"

    def __init__(self, known: Known) -> None:
        self._known = known

    def admitted(self, specs: list[TaskSpec], answer: effects.Admitted) -> None:
        """A submit was acknowledged."""
        rows = self._known.history.rows
        for index, task_id in enumerate(answer.ids):
            if not task_id:
                continue
            row = rows.get(task_id)
            if row is None:
                self._known.broken(self.invariant, f"task {task_id} was acknowledged, not written")
            elif index in answer.duplicates:
                if row.spec.key != specs[index].key:
                    self._known.broken(
                        self.invariant, f"{task_id} is no duplicate of {specs[index]}"
                    )
            elif (
                replace(row.spec, inherited=None, await_limit=0, parent_scope=None) != specs[index]
            ):
                self._known.broken(self.invariant, f"task {task_id} was written differently")

    def cancelled(self, target: TaskRef) -> None:
        """A cancel was acknowledged: the task ended as cancelled."""
        history = self._known.history
        ids = history.by_key.get(target, ()) if isinstance(target, str) else (target,)
        # Redriven in the batch that cancelled it, its end leaves no trace.
        if any(history.has_ended(i, Status.CANCELLED) or i in history.redriven for i in ids):
            return
        if not any(i in self._known.asked_redrive for i in (*ids, target)) and not self._known.bulk:
            self._known.broken(self.invariant, f"{target} was said to be cancelled, it is not")

    def denied(self, target: TaskRef | None) -> None:
        """Somebody was told that there is no such task, though there was one when they asked."""
        known = self._known
        row = known.history.rows.get(target) if isinstance(target, int) else None
        if row is None or target in known.asked_delete or row.spec.key in known.asked_delete:
            return
        known.broken("a task that is there is known", f"there is no task {target}, it was said")

    def shown(self, view: effects.TaskView) -> None:
        """A task was shown."""
        self.saw(view.task_id, view.status, view.attempt)

    def saw(self, task_id: int, status: int, attempt: int) -> None:
        """Somebody was told that a task stands so."""
        history = self._known.history
        if task_id not in history.rows:
            self._known.broken(self.invariant, f"task {task_id} was shown, not written")
        elif history.attempt(task_id) < attempt:
            self._known.broken(
                self.invariant, f"attempt {attempt} of {task_id} was shown, not written"
            )
        elif status >= FIRST_TERMINAL and not self._may_have_ended(task_id, status):
            self._known.broken(
                self.invariant, f"task {task_id} was shown as {Status(status).name}, it never was"
            )

    def _may_have_ended(self, task_id: int, status: int) -> bool:
        history, known = self._known.history, self._known
        if history.has_ended(task_id, status):
            return True
        key = history.rows[task_id].spec.key
        return known.bulk or task_id in known.asked_redrive or key in known.asked_redrive


class Oracle:
    """All checkers together.

    Attributes:
        known: What they know.
        handlers: Watches what workers get.
        answers: Watches what callers get.
        occurrences: Watches what schedules create.
        schedules: Counts their instants.
        deploys: Watches what spans leaders and workers.
    """

    def __init__(self, known: Known) -> None:
        self.known = known
        self.handlers = Handlers(known)
        self.answers = Answers(known)
        self._before = (OneLeader(known), Ids(known), Transitions(known), Keys(known))
        self.occurrences = Occurrences(known)
        self.deploys = Deploys(known)
        self.schedules = ScheduleProgress(known.broken)
        self.kinds = Kinds(known.history, known.broken)
        quotas = Quotas(known.history, known.broken)
        self._after = (Edges(known), self.occurrences, self.schedules, quotas, self.deploys)
        self._sequences = SequenceOracle(known.broken)

    def committed(self, epoch: int, latest: int, batch: Batch) -> None:
        """The database has accepted a batch of a writer, while `latest` is its last epoch."""
        for checker in self._before:
            checker.before(epoch, latest, batch)
        check_histories(self.known.history.changes, batch, self.known.broken)
        self.known.history.write(epoch, batch)
        for later in self._after:
            later.after(batch)
        self._sequences.committed(batch)
        self.kinds.after(batch)

    def check_end(self, waiting: Iterable[str]) -> None:
        """The world has healed and come to rest: everything must have ended."""
        known, history = self.known, self.known.history
        for task_id in history.live:
            known.broken(
                "every task ends",
                f"task {task_id} has not: {history.changes.get(task_id)} of "
                f"{history.rows[task_id].spec}",
            )
        for who in waiting:
            known.broken("every wait gets its end", who)
