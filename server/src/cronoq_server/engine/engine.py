"""The step: events and an instant in, mutations and effects out.

## Theory of operation

The driver calls `Engine.step` with everything that has happened since the last step. The handlers
change the state at once, but postpone all work that is cheaper, or only correct, when the whole
step is known: a task is written once however often it changed, and a slot that a report frees goes
to the best task of the whole step. They leave that work in a `UnitOfWork`, whose docstring says who
fills and who empties each field. The phases run in this order:

    1 timers      what is due by the clock: delays, backoffs, sleeps, schedules
    2 events      submits, reports, cancels and reads, in the order given
    3 expiry      leases and timeouts; after the events, so that a heartbeat prevents an expiry
      ┌──▶
    4 │ settle    parked submits, cancels, quiet trees, ended waits, unblocked and held-back tasks
    5 │ dispatch  ready tasks enter their queues, and free slots get leases
      └─── again, if that made room for a parked submit
    6 result      mutations, effects, and the instant of the next timer

The driver commits the mutations, and only then performs the effects. So nobody learns of a state
that a crash could take back, although the engine may already be several steps ahead.

## Example

A worker with one slot runs task 1, and a client waits for its result. Task 2 depends on it. One
step gets two events: the worker's report that task 1 has succeeded, and a submit of task 3 with a
high priority.

| phase | what happens | fields |
| --- | --- | --- |
| 2 | Task 1 ends. | `changed`, `outputs`, `results`, `receipts` |
| 2 | Its slot is free, and task 2 has no open edge. | `touched`, `unblocked` |
| 2 | Task 3 is admitted, and is ready. | `inserted`, `replies`, `newly_ready` |
| 4 | Task 2 becomes ready. | from `unblocked` to `newly_ready` |
| 5 | Both enter the queue, and task 3 gets the slot. | `changed`, `dispatches`, `attempts` |

Had the report dispatched at once, task 2 would have taken the slot. The step returns four
mutations: the new task 3, the end of task 1, the start of task 3, and the output of task 1. Task 2
has none, since `ready` follows from its parent's end. The effects are the worker's receipt, its
lease, the submit's reply and the client's result.

The engine raises only on a broken invariant, and then its leader must stop. Everything a caller
can do wrong is a refusal, as a value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec

from cronoq_server.engine import events, filters
from cronoq_server.engine.alerts.changes import list_alerts, set_alert
from cronoq_server.engine.capacity import changes, declared
from cronoq_server.engine.capacity.idle_names import forget_idle_names, list_idle_names
from cronoq_server.engine.core.policies import Random
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.timers import NEVER
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Effect, MemoryView, PoolView, TaskView
from cronoq_server.engine.insight import load, queries, views
from cronoq_server.engine.insight.tally import Tally
from cronoq_server.engine.kinds import declaring, pausing
from cronoq_server.engine.kinds.defaults import KindDefaults
from cronoq_server.engine.kinds.views import get_kind, list_kinds
from cronoq_server.engine.memory import fan_out, guards, limits, payloads, upkeep
from cronoq_server.engine.memory.limits import recovery_budget
from cronoq_server.engine.memory.pressure import Pressure
from cronoq_server.engine.memory.recovery import lighten
from cronoq_server.engine.model import SECOND, EngineSettings, Instant, Now, TaskFilter, TaskRef
from cronoq_server.engine.mutations import Mutation, RecoveredChunk, StoredTask
from cronoq_server.engine.schedules import recurring, restoring
from cronoq_server.engine.sequences import holds
from cronoq_server.engine.steps import recording, signals, suspension
from cronoq_server.engine.tasks import (
    admission,
    bulk,
    cancellation,
    deciding,
    deletion,
    overflow,
    readiness,
    recovery,
    redrive,
    rescheduling,
    retention,
    validation,
)
from cronoq_server.engine.trees import settling
from cronoq_server.engine.workers import attempts, expiry, numbering, reports, sessions

LISTENING_GAP: int = SECOND
"""A longer gap between steps counts as a stall of the leader, during which leases do not age."""

SCHEDULE_STALL: int = 5 * SECOND
"""After a longer gap between steps, a wait for the store no longer explains a schedule's delay."""

CLOCK_DRIFT_MAX: int = SECOND
"""Drift between wall and monotonic clock at which deadlines are recomputed.

Urgency starts rising at least five seconds ahead, so this is early enough, and rare enough for an
operation that visits every task.
"""


class Step(msgspec.Struct, frozen=True):
    """The output of one step.

    Attributes:
        number: The step's number, rising by one.
        mutations: Write these, all or none, before any effect is seen.
        effects: Do these, in order, once the write is durable.
        wake_at: Step again when either reading is reached, even if nothing happens.
        forgotten: Ids and keys of the finished tasks that have expired from memory. Their ends
            may not be durable yet.
    """

    number: int
    mutations: tuple[Mutation, ...]
    effects: tuple[Effect, ...]
    wake_at: Now
    forgotten: Sequence[TaskRef] = ()


class Engine:
    """The pure state machine of one leadership."""

    is_batch_full: bool = False
    """Set by the driver before a step: the next commit has no room, so due schedules wait."""

    report_lag: int = 0
    """Set likewise: how long the oldest report or registration outside the step has waited."""

    def __init__(self, settings: EngineSettings, rng: Random) -> None:
        """An engine without any tasks; `restore` comes first, then any number of steps.

        Args:
            settings: Its rules.
            rng: Its only source of randomness.
        """
        self._state = State(settings, rng)
        self._number = 0
        self._offset: int | None = None
        self._handlers: dict[type, Callable[[UnitOfWork, Any], None]] = {
            events.Submit: admission.submit,
            events.AttemptsReported: reports.reported,
            events.HeartbeatsRead: expiry.heartbeats,
            events.Released: attempts.released,
            events.RequestBegun: attempts.request_begun,
            events.Unsent: attempts.unsent,
            events.PayloadsMissing: payloads.payloads_missing,
            events.WorkerJoined: sessions.joined,
            events.WorkerLost: sessions.lost,
            events.SlotsSet: sessions.slots_set,
            events.FeedsWritten: numbering.feeds_written,
            events.Cancel: cancellation.cancel,
            events.Get: queries.get,
            events.GetRelatives: queries.get_relatives,
            events.ListTasks: queries.list_tasks,
            events.Wait: queries.wait,
            events.Watch: queries.watch,
            events.Unwatch: queries.unwatch,
            events.Forget: queries.forget,
            events.SnapshotQuery: queries.take_snapshot,
            events.ListWorkers: queries.list_workers,
            events.GetOutput: queries.get_output,
            events.Signal: signals.signal,
            events.GetJournal: recording.get_journal,
            events.JournalUnreadable: recording.journal_unreadable,
            events.JournalRead: suspension.journal_read,
            events.Redrive: redrive.redrive,
            events.Reschedule: rescheduling.reschedule,
            events.Delete: deletion.delete,
            events.ReplaceKeys: deletion.replace_keys,
            events.ForgetBuckets: deletion.forget_buckets,
            events.ForgetCustomer: deletion.forget_customer,
            events.ListIdleNames: list_idle_names,
            events.ForgetIdleNames: forget_idle_names,
            events.Bulk: bulk.bulk,
            events.PutSchedule: recurring.put,
            events.RemoveSchedule: recurring.remove,
            events.GetSchedule: recurring.get,
            events.ListSchedules: recurring.list_all,
            events.PauseSchedule: recurring.pause,
            events.TriggerSchedule: recurring.trigger,
            events.BackfillSchedule: recurring.backfill,
            events.KeysFound: recurring.keys_found,
            events.SetPoolPaused: changes.set_pool_paused,
            events.DeclareCapacity: declared.declare_capacity,
            events.DeclareKinds: declaring.declare,
            events.RemoveKind: declaring.remove,
            events.SetKindPaused: pausing.set_paused,
            events.GetKind: get_kind,
            events.ListKinds: list_kinds,
            events.ListHolds: holds.list_holds,
            events.ReleaseSequence: holds.release,
            events.ResizeResource: changes.resize_resource,
            events.ListAlerts: list_alerts,
            events.SetAlert: set_alert,
            events.GetLoad: load.get_load,
            events.ListResources: changes.list_resources,
            events.Reconfigured: _reconfigure,
            events.Prune: retention.prune,
            events.ClockSet: _clock_set,
            events.DispatchStopped: _dispatch_stopped,
            events.DispatchRested: _dispatch_rested,
            events.EndsRead: _ends_read,
            events.MemoryRead: upkeep.memory_read,
        }
        for kind in guards.GUARDED:
            self._handlers[kind] = guards.guarded(self._handlers[kind])
        self._restoration: recovery.Restoration | None = recovery.Restoration(self._state)

    def load(self, chunk: RecoveredChunk) -> None:
        """Loads one recovered chunk; call `restore` after the last."""
        assert self._restoration is not None, "it was restored"
        self._restoration.take(lighten(self._state, chunk))

    def restore(self, recovered: Iterable[RecoveredChunk], now: Now) -> Step:
        """Loads the remaining chunks and derives every task's status.

        Its step is committed before anything is served.
        """
        restoration = self._restoration
        assert restoration is not None, "it was restored"
        for chunk in recovered:
            restoration.take(lighten(self._state, chunk))
        self._restoration = None
        self._state.timers.stepped(now.mono)
        self._offset = now.wall - now.mono
        unit = UnitOfWork(self._state, now)
        restoration.settle(unit)
        upkeep.weigh_recovered(self._state)
        return self._finish(unit)

    def step(self, happened: Sequence[events.Event], now: Now) -> Step:
        """Handles events in order, and everything that is due at `now`.

        Args:
            happened: What has happened since the last step.
            now: Not before the last step's `mono`.

        Raises:
            InvariantError: An invariant is broken; its leader must stop.
        """
        state = self._state
        self._keep_time(now)
        unit = UnitOfWork(state, now, happened)
        unit.may_dispatch = readiness.wake(unit)
        if unit.due_schedules or state.schedules.has_due or state.schedules.held:
            recurring.fire_due(unit, is_batch_full=self.is_batch_full)
        handlers = self._handlers
        for event in happened:
            if unit.abandoned:  # the loser of a `first` must not take a later report
                cancellation.cancel_abandoned(unit)
            handlers[type(event)](unit, event)
        if unit.abandoned:
            cancellation.cancel_abandoned(unit)
        expiry.expire(unit, self.report_lag)
        if state.workers.undecided:
            deciding.decide(unit)
        if state.kinds.outdated:
            declaring.replace_outdated(unit)
        if state.schedules.versions.outdated:
            restoring.restore_outdated(unit)
        return self._finish(unit)

    def wants(self, event: events.Event) -> tuple[list[int], list[str]]:
        """Ids and keys that must be looked up in the store before `event` may enter."""
        state = self._state
        if type(event) is events.Redrive or type(event) is events.Delete:
            return redrive.lookups(state, event.target)
        if not state.settings.store_remembers:
            return [], []
        if type(event) is events.Submit:
            return validation.wants(state, event)
        if type(event) is events.BackfillSchedule:
            return [], recurring.backfill_keys(state, event)
        return [], []

    def awaits_keys(self, schedule: str, due_by: Instant) -> bool:
        """Whether a change to a schedule, made at `due_by`, would overtake an occurrence."""
        return recurring.awaits_keys(self._state, schedule, due_by)

    @property
    def remembers_more(self) -> bool:
        """Whether it has room for more ended tasks."""
        state = self._state
        most = min(state.settings.finished_max, limits.finished_that_fit(state))
        return len(state.tasks.finished) < most

    def kind_defaults(
        self, wall: Instant, report: Callable[[Effect], object] | None = None
    ) -> KindDefaults | None:
        """The defaults of kinds, for a submit that enters at `wall`; None if no kind has any.

        They may be ahead of the store, but are committed before the tasks that get them.
        `report` hears of those that are left out.
        """
        return KindDefaults(self._state, wall, report) if self._state.kinds.options else None

    @property
    def tally(self) -> Tally:
        """The notes for the stored figures; taken between two steps, and also after `close`."""
        return self._state.tally

    def with_resources(self, wanted: TaskFilter) -> TaskFilter:
        """See `filters.with_resources`; for the resources that are configured or declared."""
        configured = self._state.capacity.configured.values()
        return filters.with_resources(wanted, ((one.name, one.per_value) for one in configured))

    def has_pool(self, name: str) -> bool:
        """Whether a pool is configured or declared."""
        return self._state.capacity.has_pool(name)

    def resource_kind(self, name: str) -> tuple[str, bool] | None:
        """The `kind` and `per_value` that a resource keeps for the rest of the term."""
        rules = self._state.capacity.rules_in_use(name)
        if rules is None:
            return None
        return "token_bucket" if rules.permits is None else "semaphore", rules.per_value

    def memory(self) -> MemoryView:
        """What its tables take."""
        return upkeep.view(self._state)

    def memory_shortage(self) -> str:
        """For people: which submits are refused for lack of memory; empty if none are."""
        return limits.shortage(self._state)

    @property
    def pressure(self) -> Pressure:
        """What it knows of the process's real memory, which outlasts a leadership."""
        return self._state.memory.pressure

    def payload_room(self) -> int:
        """Bytes that are left of the budget for payloads."""
        budget = recovery_budget(self._state)
        return 1 << 62 if budget is None else max(0, budget - self._state.memory.live)

    @property
    def has_evicted_histories(self) -> bool:
        """Whether the message of a live task may be abridged."""
        return self._state.memory.abridger.largest > 0

    def cancel_candidates(self, event: events.Bulk) -> tuple[list[TaskView], int]:
        """The tasks that a page of a bulk call may select, and the cursor after them."""
        tasks, following = bulk.candidates(self._state, event)
        return [views.task_view(self._state, task, ()) for task in tasks], following

    def ended_parents(self, task: StoredTask, found: events.Found) -> set[int]:
        """The ids that a task's dependencies name now, except those of live tasks."""
        return bulk.ended_parents(self._state, task, found)

    def leases(self) -> list[int]:
        """The leases of all running attempts, durable or not; for a test clock."""
        return [
            lease for session in self._state.workers.sessions.values() for lease in session.leases
        ]

    def orphans(self) -> list[views.Orphan]:
        """Pools and resources that tasks or schedules use and the configuration lacks."""
        return views.orphans(self._state)

    def remembers(self, task_id: int) -> bool:
        """Whether a task is in memory, live or finished."""
        return task_id in self._state.tasks.live or task_id in self._state.tasks.finished

    def pool_views(self, now: Now) -> tuple[PoolView, ...]:
        """The counts of all pools, also once it takes no more events."""
        return views.snapshot(self._state, None, now).pools

    def last_attempt_number(self, task_id: int) -> int | None:
        """The highest number that a task will not use again; None if it is not in memory."""
        return numbering.last_attempt_number(self._state, task_id)

    def last_attempts_with_journal(self) -> Iterable[tuple[int, int]]:
        """Ids in order, each with its last attempt number; consume them before the next step."""
        return numbering.last_attempts_with_journal(self._state)

    def may_write(self, session: int, task_id: int, attempt: int, lost_at: int) -> bool:
        """Whether feed entries from a session are certainly of a run that the store knows."""
        return numbering.may_write(self._state, session, task_id, attempt, lost_at)

    def close(self) -> None:
        """Drops all state, so that records that the garbage collector does not track are freed."""
        self._restoration = None
        self._state.close()

    def _keep_time(self, now: Now) -> None:
        """Gaps between steps don't age leases; a jump of the wall clock moves deadlines."""
        state = self._state
        gap = now.mono - state.timers.last_mono
        assert gap >= 0, "the monotonic clock went back"
        if self._number and gap > LISTENING_GAP:
            state.workers.note_stall(gap - LISTENING_GAP)
            if gap > SCHEDULE_STALL:
                state.schedules.key_checks.note_time_skipped()
        offset = now.wall - now.mono
        if self._offset is None or abs(offset - self._offset) > CLOCK_DRIFT_MAX:
            readiness.clock_moved(state, now)
            state.schedules.key_checks.note_time_skipped()
            self._offset = offset

    def _finish(self, unit: UnitOfWork) -> Step:
        """Settles what the events left open, dispatches, and puts the step together."""
        state = self._state
        has_lent = False
        while True:
            if state.calls.parked:
                admission.unpark(unit)
            settling.settle(unit)
            if state.memory.held.tasks:
                fan_out.release(unit)
            readiness.enqueue_ready(unit)
            attempts.dispatch(unit)
            if state.calls.reserved and not has_lent and overflow.has_idle_reservation(state):
                unit.room_made = has_lent = True  # an idle pool lends its reserved room
            # Dispatch makes room in the queue, and tasks admitted then may start at once.
            if not (unit.room_made and state.calls.parked):
                break
        changes.sample_pools(unit)
        changes.save_buckets(unit)
        self._number += 1
        if unit.attempts:
            state.workers.hold_until_released(self._number, unit.attempts)
        mutations = unit.mutations()
        upkeep.end_step(unit, len(mutations))
        forgotten = retention.forget_expired(state, unit.now.mono)
        step = Step(self._number, mutations, unit.all_effects(), self._wake_at(unit), forgotten)
        state.timers.stepped(unit.now.mono)
        return step

    def _wake_at(self, unit: UnitOfWork) -> Now:
        state = self._state
        if not unit.may_dispatch or recurring.has_backlog(state) or state.memory.sweep_after:
            return unit.now
        mono = state.timers.mono.next()
        if state.memory.held.tasks:
            mono = min(mono, state.memory.held.check_at)
        if state.sequences.watch.check_at:
            mono = min(mono, state.sequences.watch.check_at)
        for leases in state.workers.lease_lists.values():
            due = leases.next()
            if due != NEVER:
                # While leases are out the engine is woken often enough to notice a pause.
                mono = min(mono, due + state.workers.stalled, unit.now.mono + LISTENING_GAP)
        if state.workers.expects_idle_heartbeats or state.schedules.key_checks.behind_since:
            # Otherwise idle time would count as a pause.
            mono = min(mono, unit.now.mono + LISTENING_GAP)
        mono = min(mono, state.workers.timeouts.next(), changes.next_sample(state))
        if state.capacity.is_sampling_suspended and not state.settings.store_remembers:
            since = state.tasks.retained_since
            if since is not None:  # Its key is free only after a step.
                mono = min(mono, since + state.settings.key_retention + 1)
        if state.workers.undecided:
            mono = min(mono, state.workers.undecided[0].until)
        if state.kinds.outdated:
            mono = min(mono, state.kinds.next_replacement())
        for restore_at in state.schedules.versions.outdated.values():
            if restore_at > unit.now.mono:  # An overdue one waits for the store's answer.
                mono = min(mono, restore_at)
        if state.workers.may_dispatch:
            # Else nothing could be started then, and asking for it again and again would never end.
            change = state.placement.next_change()
            if change is not None:
                mono = min(mono, change)
        return Now(state.timers.wall.next(), mono)


def _clock_set(unit: UnitOfWork, _event: events.ClockSet) -> None:
    recurring.clock_set(unit)


def _dispatch_stopped(unit: UnitOfWork, _event: events.DispatchStopped) -> None:
    unit.state.workers.stop()


def _ends_read(unit: UnitOfWork, event: events.EndsRead) -> None:
    recovery.remember_more(unit, event.tasks)


def _dispatch_rested(unit: UnitOfWork, event: events.DispatchRested) -> None:
    unit.state.workers.rest(event.resting)


def _reconfigure(unit: UnitOfWork, event: events.Reconfigured) -> None:
    slot_limit = unit.state.settings.max_slots_per_worker
    changes.reconfigure(unit, event)
    if event.settings.max_slots_per_worker != slot_limit:
        sessions.slot_limit_changed(unit)
