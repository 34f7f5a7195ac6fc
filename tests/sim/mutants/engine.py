"""Bugs in the engine."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from cronoq_server.engine import ids
from cronoq_server.engine.capacity.bucket_levels import BucketLevels
from cronoq_server.engine.capacity.table import Capacity
from cronoq_server.engine.core.records import Session
from cronoq_server.engine.core.timers import TimerHeap
from cronoq_server.engine.placement import Placement
from cronoq_server.engine.placement.fifo_queue import FifoQueue
from cronoq_server.engine.placement.resources import Resources
from cronoq_server.engine.schedules import progress, recurring
from cronoq_server.engine.tasks import admission, recovery
from cronoq_server.engine.workers import attempts, reports, sessions

if TYPE_CHECKING:
    from tests.sim.mutants import Patch


def lost_semaphore_release(patch: Patch) -> None:
    """Of several resources only the first comes back."""
    give = Resources.give

    def give_first(self: Resources, needs: Any) -> None:
        give(self, needs[:1])

    patch(Resources, "give", give_first)


def attempt_not_counted(patch: Patch) -> None:
    """The attempt that ran when its leader was lost is not counted as used."""
    take_over = recovery.take_over

    def faulty_take_over(unit: Any, task: Any, change: Any) -> None:
        task.attempt -= 1
        take_over(unit, task, change)

    patch(recovery, "take_over", faulty_take_over)


def fifo_broken(patch: Patch) -> None:
    """A task that comes back to its old place is put at the end of the line."""
    push = FifoQueue.push

    def push_last(self: FifoQueue, task: Any) -> None:
        if task.since <= self._last:
            self._last, self._last_id = task.since, task.id - 1
        push(self, task)

    patch(FifoQueue, "push", push_last)


def id_reuse(patch: Patch) -> None:
    """A new leadership begins with the first id again."""
    init = ids.IdSource.__init__

    def begin(self: ids.IdSource, shard: int | None, *_bounds: int) -> None:
        init(self, shard, 1, 0)

    patch(ids.IdSource, "__init__", begin)


def double_dispatch_on_resume(patch: Patch) -> None:
    """What a worker says that it runs is taken for lost, and offered again."""
    resume = sessions._resume

    def forget(unit: Any, session: Any, event: Any) -> Any:
        if event.resume is not None:
            event = replace(event, resume=replace(event.resume, leases=()))
        return resume(unit, session, event)

    patch(sessions, "_resume", forget)


def token_changed_by_resume(patch: Patch) -> None:
    """A worker that has not heard that it was resumed has a token that is worth nothing."""
    resume = sessions._resume

    def change(unit: Any, session: Any, event: Any) -> Any:
        adopted = resume(unit, session, event)
        session.token = event.token
        return adopted

    patch(sessions, "_resume", change)


def overlap_guard_lost_at_failover(patch: Patch) -> None:
    """A recovered task is no longer known as an occurrence of its schedule."""
    take = recovery.Restoration.take

    def forget(self: Any, chunk: Any) -> None:
        take(self, chunk)
        for stored in chunk.live:
            task = self._state.tasks.live[stored.task_id]
            if task.schedule:
                self._state.schedules.remove_occurrence(task)

    patch(recovery.Restoration, "take", forget)


def dependency_edge_missed(patch: Patch) -> None:
    """Of several parents the last one is not waited for."""
    tie = admission.link

    def tie_fewer(unit: Any, task: Any, newcomer: Any, created: Any) -> None:
        tie(unit, task, newcomer, created)
        if task.unmet > 1:
            task.unmet -= 1

    patch(admission, "link", tie_fewer)


def timer_lost(patch: Patch) -> None:
    """Of several timers that are due in one step, only the first go off."""
    due = TimerHeap.due

    def due_some(self: Any, now: int) -> Iterator[Any]:
        for number, entry in enumerate(due(self, now)):
            if number < 2:
                yield entry

    patch(TimerHeap, "due", due_some)


def retry_beyond_the_maximum(patch: Patch) -> None:
    """The budget is compared one off."""
    fail = attempts.fail_retryable

    def fail_once_more(unit: Any, session: Any, attempt: Any, *rest: Any) -> None:
        task = attempt.task
        allowed = task.attempts_max
        task.attempts_max += 1
        fail(unit, session, attempt, *rest)
        task.attempts_max = allowed

    patch(attempts, "fail_retryable", fail_once_more)
    patch(reports, "fail_retryable", fail_once_more)


def attempts_ended_by_failover(patch: Patch) -> None:
    """A new leader does not wait for the workers of running attempts."""
    take_over = recovery.take_over
    patch(
        recovery,
        "take_over",
        lambda unit, task, change: take_over(unit, task, replace(change, holder=b"")),
    )


def token_bound_to_its_leader(patch: Patch) -> None:
    """A new leader waits for the workers, but does not recognise them."""
    take_over = recovery.take_over

    def garble(unit: Any, task: Any, change: Any) -> None:
        take_over(unit, task, replace(change, holder=change.holder[::-1]))

    patch(recovery, "take_over", garble)


def permits_lost_at_failover(patch: Patch) -> None:
    """Recovered attempts hold no permits."""
    restore = Placement.restore_running

    def without_permits(self: Placement, task: Any) -> None:
        restore(self, task)
        self.resources.give(task.demand.needs)

    patch(Placement, "restore_running", without_permits)


def permits_of_ended_lost_at_failover(patch: Patch) -> None:
    """A new leader holds no permits for the aborted handler of a task that has ended."""
    patch(Resources, "occupy_stored", lambda *_: ())


def permits_freed_at_abort(patch: Patch) -> None:
    """A handler that was told to stop loses its permits while it still runs."""
    hold = attempts.hold_permits

    def hold_nothing(unit: Any, task: Any, until: int | None = None) -> Any:
        held, resources = hold(unit, task, until), unit.state.capacity.resources
        resources.give(held.needs)
        resources.unneed(held.needs)
        held.needs = ()
        return held

    patch(attempts, "hold_permits", hold_nothing)


def undelivered_lease_counted(patch: Patch) -> None:
    """Leases on their way to a stopping worker fail their attempts."""
    patch(sessions, "_may_have_run", lambda _session, attempt: attempt.released)


def interruption_counted(patch: Patch) -> None:
    """What the stop of an older SDK cuts off counts as a failure."""
    patch(reports, "WORKER_STOPPED", None)


def frozen_worker_gets_work(patch: Patch) -> None:
    """A session that let a lease expire goes on offering its slots."""
    patch(Session, "free", property(lambda session: max(0, session.granted - session.busy)))


def schedules_wait_for_the_old_clock(patch: Patch) -> None:
    """Schedules stay where a clock that was ahead left them."""
    patch(recurring, "clock_set", lambda *_: None)


def progress_in_due_instants(patch: Patch) -> None:
    """An edited schedule goes on with whatever its new jitter makes due after the edit."""
    edited = progress.edited

    def from_now(old: Any, new: Any, owed_max: int) -> Any:
        stored, times = edited(old, new, owed_max).stored, new.timetable
        after = min(stored.put_at, times._first_nominal_from(stored.put_at + 1) - 1)
        return progress.continued(
            stored, type(times)(times.spec, times.nominal, after), stored.put_at
        )

    patch(progress, "edited", from_now)


def buckets_refilled_at_failover(patch: Patch) -> None:
    """No level is written."""
    patch(BucketLevels, "changes", lambda *_: None)


def resize_refuses_tasks(patch: Patch) -> None:
    """Only the current size of a resource counts at admission."""
    patch(Capacity, "largest_request", lambda *_: 0)


def paused_kind_starts(patch: Patch) -> None:
    """The pause of a kind is stored, and placement never hears of it."""
    patch(Placement, "set_kind_paused", lambda *_args, **_named: None)


def nobody_declares_again(patch: Patch) -> None:
    """An old worker's declaration outlasts that worker."""
    patch(sessions, "worker_left", lambda *_args, **_named: None)
