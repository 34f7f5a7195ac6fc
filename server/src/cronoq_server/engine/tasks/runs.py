"""Runs: similar tasks that are admitted, recovered or completed one right after the other.

A run updates counts and indexes once instead of once per task. It has no rules of its own: its
outcome is exactly that of handling its tasks one by one, and a task that needs more (timers,
dependencies, a journal, a schedule) is never part of one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.policies import learned_mean_of
from cronoq_server.engine.core.records import Attempt, Finished, Session, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.totals import Total
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Result
from cronoq_server.engine.events import Completed, Found, Report
from cronoq_server.engine.model import Status, TaskSpec
from cronoq_server.engine.mutations import OutputStored, StoredTask, TaskInserted
from cronoq_server.engine.tasks.readiness import all_became_ready

RUN_MIN: Final = 3
"""Fewer tasks are cheaper one by one."""

_RETRY_AFTER: Final = 16
"""Items handled singly after a failed search, so that mixed work does not pay for searches."""


def outside_runs(count: int, take_run: Callable[[int], int], first: int = 0) -> Iterable[int]:
    """Yields the indexes below `count` that the caller has to handle singly.

    From `first` on, `take_run` is offered indexes and returns how many items it has handled.
    """
    return range(count) if count < RUN_MIN else _between_runs(count, take_run, first)


def _between_runs(count: int, take_run: Callable[[int], int], first: int) -> Iterator[int]:
    index, single_until = 0, first
    while index < count:
        if single_until <= index <= count - RUN_MIN:
            taken = take_run(index)
            index += taken
            single_until = index + (first if taken else _RETRY_AFTER)
        else:
            yield index
            index += 1


def is_plain(task: Task) -> bool:
    """Whether a new task is ready at once, with no timer and no tie to another."""
    spec = task.spec
    has_timer = task.due_at is not None or task.expires_at is not None
    return not (has_timer or task.schedule or spec.dependencies or spec.starter)


def _is_like(spec: TaskSpec, model: TaskSpec) -> bool:
    return replace(spec, payload=model.payload, key=model.key, priority=model.priority) == model


def admit_like(
    unit: UnitOfWork, model: Task, specs: Sequence[TaskSpec], start: int, found: Found
) -> list[int]:
    """Admits the specs from `start` on that are like a task just admitted; returns their ids."""
    if not is_plain(model):
        return []
    state, wall = unit.state, unit.now.wall
    pool = state.capacity.pools[model.spec.pool]
    room = min(
        len(specs) - start,
        state.settings.max_pending_total - state.capacity.pending,
        pool.settings.max_pending - pool.pending,
        state.ids.left(),
    )
    run: list[TaskSpec] = []
    keys: set[str] = set()
    for index in range(start, start + room):
        spec = specs[index]
        if not _is_like(spec, model.spec):
            break
        if key := spec.key:
            if (
                key in keys
                or key in state.tasks.keys
                or key in state.graph.awaited
                or (found and key in found)
            ):
                break
            keys.add(key)
        run.append(spec)
    if len(run) < RUN_MIN:
        return []
    ids, blank = state.ids.take_many(len(run)), replace(model, status=0)
    tasks = [
        replace(blank, id=task_id, priority=spec.priority, spec=spec)
        for task_id, spec in zip(ids, run, strict=True)
    ]
    state.adopt_run(tasks)
    unit.inserted += [TaskInserted(task.id, wall, task.spec) for task in tasks]
    state.totals.events[Total.SUBMITTED] += len(tasks)
    all_became_ready(unit, tasks)
    return ids


def recover_like(state: State, model: Task, live: Sequence[StoredTask], start: int) -> list[Task]:
    """Adopts the tasks from `start` on that are like `model`, the one before them."""
    if live[start - 1].change is not None or not is_plain(model):
        return []
    tasks: list[Task] = []
    for index in range(start, len(live)):
        stored = live[index]
        spec, at = stored.spec, stored.created_at
        if stored.change is not None or not _is_like(spec, model.spec):
            break
        if at != model.created_at:
            if spec.deadline_in is not None:
                break
            model = replace(model, created_at=at)
        tasks.append(replace(model, id=stored.task_id, priority=spec.priority, spec=spec))
    if len(tasks) < RUN_MIN:
        return []
    state.adopt_run(tasks)
    return tasks


def complete(unit: UnitOfWork, session: Session, reports: Sequence[Report], start: int) -> int:
    """Takes the successes of similar tasks from `start` on; returns how many."""
    state, leases = unit.state, session.leases
    first = leases.get(reports[start].lease)
    if first is None or state.capacity.pools[first.task.spec.pool].settings.fair_share:
        return 0
    demand, tenant, tags = first.task.demand, first.task.spec.tenant, first.task.spec.tags
    run: dict[int, Attempt] = {}
    outputs: list[OutputStored] = []
    for index in range(start, len(reports)):
        report = reports[index]
        attempt = leases.get(report.lease)
        if attempt is None or type(report) is not Completed or report.lease in run:
            break
        task = attempt.task
        spec = task.spec
        if task.demand is not demand or spec.tenant != tenant or spec.tags != tags:
            break
        if task.id in state.starts.booked or task.schedule or spec.dependencies or spec.starter:
            break
        if task.id in state.graph.children or task.id in state.steps.journals:
            break
        run[report.lease] = attempt
        outputs.append(OutputStored(task.id, report.output, report.content_type))
    if len(run) < RUN_MIN:
        return 0
    tasks = _end_attempts(unit, session, list(run.values()))
    _succeed(unit, tasks, outputs)
    return len(run)


def _end_attempts(unit: UnitOfWork, session: Session, attempts: list[Attempt]) -> list[Task]:
    """`attempts.end_attempt` for a run, whose run times are learned; returns its tasks."""
    state, mono, spec = unit.state, unit.now.mono, attempts[0].task.spec
    pool = state.capacity.pools[spec.pool]
    for attempt in attempts:
        del session.leases[attempt.lease]
        attempt.task.lease = attempt.task.session = 0
        pool.leases.remove(attempt)
        if attempt.timeout is not None:
            state.workers.end_timeout(attempt)
    times = [mono - attempt.began for attempt in attempts]
    pool.quality.ran.count_all(times)
    pool.means[spec.kind] = learned_mean_of(pool.means.get(spec.kind), times)
    pool.mean = learned_mean_of(pool.mean, times)
    if spec.tenant:
        for used in times:
            pool.tenants.usage[spec.tenant].charge(used, mono)
    tasks = [attempt.task for attempt in attempts]
    state.placement.finished_run(tasks)
    unit.touched[session.number] = session
    return tasks


def _succeed(unit: UnitOfWork, tasks: list[Task], outputs: list[OutputStored]) -> None:
    """`ending.finish` for a run."""
    state, wall, mono, status = unit.state, unit.now.wall, unit.now.mono, Status.SUCCEEDED
    records = []
    for task, output in zip(tasks, outputs, strict=True):
        task_id, spec = task.id, task.spec
        task.message = ""
        unit.changed[task_id] = task
        ended = Finished(
            task_id, spec.key, spec.pool, status, task.attempt, wall, "", True, mono, spec.tenant
        )
        records.append(ended)
        for call in state.calls.take_waiters(task_id):
            unit.add_result(call, Result(task_id, status, "", output.output, output.content_type))
    unit.outputs += outputs
    unit.transition_all(tasks, Cause.COMPLETED)
    state.retire_run(tasks, records)
