"""Fixed starts: what is booked at admission, when a slot is held, what a missed start means.

A booking is checked against the pool's `max`, not against connected workers; a pool without `max`
has no limit. It covers the interval from start - tolerance to start + expected duration +
tolerance, and is released when the task's first attempt ends, when the start is missed, or when the
task ends in any other way. From `max_hold` before the start one suitable slot is kept free.
"""

from __future__ import annotations

from collections.abc import Iterable

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Pool, Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.planning import PlannedTask
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    SECOND,
    ErrorReason,
    Instant,
    MissPolicy,
    PoolSettings,
    Refusal,
    TaskSpec,
)
from cronoq_server.engine.schedules.table import Stretch
from cronoq_server.engine.tasks.missing import end_unstarted

DEFAULT_TOLERANCE = SECOND
"""How late a fixed start may be when its spec does not say."""


def tolerance_of(spec: TaskSpec) -> int:
    """How late, and how early, a fixed start may be, in nanoseconds."""
    return DEFAULT_TOLERANCE if spec.tolerance is None else spec.tolerance


def bookable(settings: PoolSettings) -> int | None:
    """How many bookings may overlap; None = no limit."""
    if settings.max is None:
        return None
    # Rounded first, because 90 * 0.7 is 62.99999999999999.
    return max(1, int(round(settings.max * settings.reservable_fraction, 6)))


def _stretch(pool: Pool, spec: TaskSpec, start: Instant) -> Stretch:
    expected = spec.duration_hint
    if expected is None:
        expected = pool.means.get(spec.kind, pool.settings.default_duration)
    tolerance = tolerance_of(spec)
    return start - tolerance, start + max(1, expected) + tolerance


def start_of(spec: TaskSpec, created_at: Instant) -> Instant | None:
    """The wall instant of a fixed start, if the spec has one."""
    if spec.start_at is not None:
        return spec.start_at
    return None if spec.start_in is None else created_at + spec.start_in


def overrides_delay(task: Task) -> bool:
    """Whether a new task has a fixed start that is earlier than its delay would allow."""
    spec, start = task.spec, start_of(task.spec, task.created_at)
    due = task.created_at + spec.delay if spec.delay else spec.not_before
    return start is not None and due is not None and start < due


def is_fully_booked(pool: Pool, spec: TaskSpec, start: Instant) -> bool:
    """Whether one more booking around `start` would exceed the pool's reservable share."""
    limit = bookable(pool.settings)
    return limit is not None and pool.bookings.most(*_stretch(pool, spec, start)) >= limit


def book_all(
    unit: UnitOfWork, plan: list[PlannedTask], leaving: Iterable[Task]
) -> dict[int, Stretch] | Refusal:
    """Books the fixed starts of a batch, all or none; the bookings of `leaving` do not count.

    Returns:
        The interval booked for each new task that has a start, by its index; or the refusal.
    """
    pools, stretches = unit.state.capacity.pools, unit.state.starts.booked
    freed = [(pools[old.spec.pool], stretches[old.id]) for old in leaving if old.id in stretches]
    for pool, stretch in freed:
        pool.bookings.remove(*stretch)
    outcome = _book(unit, plan)
    for pool, stretch in freed:  # the batch may still be refused
        pool.bookings.add(*stretch)
    return outcome


def _book(unit: UnitOfWork, plan: list[PlannedTask]) -> dict[int, Stretch] | Refusal:
    booked: dict[int, Stretch] = {}
    for planned in plan:
        spec = planned.spec
        pool = unit.state.capacity.pools[spec.pool]
        start = start_of(spec, unit.now.wall)
        limit = bookable(pool.settings)
        if start is None or limit is None or planned.unsatisfiable_reason:
            continue
        stretch = _stretch(pool, spec, start)
        if pool.bookings.most(*stretch) >= limit:
            give_back_all(unit.state, plan, booked)
            return Refusal(
                ErrorReason.RESERVATION_CONFLICT,
                f"start: pool {spec.pool!r} has {limit} fixed starts booked around that time, "
                "which is as many as it may",
                (("index", str(planned.index)),),
            )
        pool.bookings.add(*stretch)
        booked[planned.index] = stretch
    return booked


def give_back_all(state: State, plan: list[PlannedTask], booked: dict[int, Stretch]) -> None:
    """Releases the bookings of a refused batch."""
    for planned in plan:
        stretch = booked.get(planned.index)
        if stretch is not None:
            state.capacity.pools[planned.spec.pool].bookings.remove(*stretch)


def book_again(state: State, task: Task) -> None:
    """Restores a task's booking. Only a redriven task, which had given it up, needs room."""
    pool = state.capacity.pools[task.spec.pool]
    if task.miss_at is None or bookable(pool.settings) is None:
        return
    assert task.due_at is not None
    if task.put_back and is_fully_booked(pool, task.spec, task.due_at):
        return
    stretch = _stretch(pool, task.spec, task.due_at)
    state.assign_booking(task, stretch)
    pool.bookings.add(*stretch)


def watch_start(unit: UnitOfWork, task: Task) -> None:
    """Arranges for a slot to be held before a task's fixed start."""
    assert task.due_at is not None
    hold_at = task.due_at - unit.state.capacity.pools[task.spec.pool].settings.max_hold
    if hold_at <= unit.now.wall:
        hold(unit, task)
    else:
        unit.state.timers.wall.arm(hold_at, TimerKind.HOLD, task)


def hold(unit: UnitOfWork, task: Task) -> None:
    """Keeps a suitable slot for this task, unless it is redriven and finds no room."""
    if task.put_back and task.id not in unit.state.starts.booked:
        assert task.due_at is not None
        if is_fully_booked(unit.state.capacity.pools[task.spec.pool], task.spec, task.due_at):
            return
        book_again(unit.state, task)
    unit.state.starts.hold(task)
    unit.state.placement.hold(task)


def hold_if_on_time(unit: UnitOfWork, task: Task) -> None:
    """Keeps a slot for a ready task that can still meet its fixed start.

    A task that was due when it was created, such as an occurrence, waits its turn instead.
    """
    if task.miss_at is None or task.miss_at < unit.now.wall:
        return
    if task.due_at is None or task.due_at <= task.created_at:
        return
    if not (task.attempt or task.id in unit.state.starts.held or task.schedule):
        hold(unit, task)


def miss_if_late(unit: UnitOfWork, task: Task) -> None:
    """Applies the miss policy to a new task whose start is already past.

    Its timer would fire only in the next step, after a free slot had taken the task.
    """
    if task.miss_at is not None and task.miss_at < unit.now.wall and task.status < FIRST_TERMINAL:
        start_missed(unit, task)


def start_missed(unit: UnitOfWork, task: Task) -> None:
    """A fixed start passed by more than its tolerance: the miss policy decides."""
    unit.state.capacity.pools[task.spec.pool].quality.starts.count(0, 1)
    policy = task.spec.on_miss
    if policy == MissPolicy.SKIP:
        end_unstarted(unit, task, Cause.MISSED, "missed its fixed start")
    elif policy == MissPolicy.FAIL:
        end_unstarted(unit, task, Cause.FAILED_PERMANENTLY, "missed its fixed start")
    else:
        task.miss_at = None
        if task.id in unit.state.starts.held:
            unit.state.starts.unhold(task)
            unit.state.placement.unhold(task)
        unit.state.unbook(task)
