"""Validates and submits the tasks that a handler starts: subtasks and compensations."""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import SupersedeIgnored
from cronoq_server.engine.kinds.defaults import KindDefaults
from cronoq_server.engine.marks import inherited_marks
from cronoq_server.engine.model import Status, Supersede, TaskSpec
from cronoq_server.engine.schedules.starts import book_again
from cronoq_server.engine.sequences.nesting import cycle_with_starter, deadlock, is_member
from cronoq_server.engine.sequences.options import options_refusal
from cronoq_server.engine.steps.keys import prefix_for
from cronoq_server.engine.tasks.admission import new_task
from cronoq_server.engine.tasks.ending import finish
from cronoq_server.engine.tasks.readiness import settle
from cronoq_server.engine.tasks.validation import resources_refusal
from cronoq_server.engine.trees.branches import starters_from


def subtask_problem(state: State, starter: Task, spec: TaskSpec, ids_needed: int) -> str:
    """Why a subtask cannot be submitted; empty if it can."""
    return structure_problem(state, starter, spec, ids_needed) or capacity_problem(state, spec)


def capacity_problem(state: State, spec: TaskSpec, *, is_new: bool = True) -> str:
    """Which pool or resource a subtask lacks; empty if none."""
    if spec.pool and not state.capacity.has_pool(spec.pool):
        return f"pool: there is no pool {spec.pool!r}"
    refusal = resources_refusal(state, spec, is_new=is_new)
    return "" if refusal is None else refusal.message


def structure_problem(state: State, starter: Task, spec: TaskSpec, ids_needed: int) -> str:
    """Why a subtask cannot be created with any pools and resources; empty if it can."""
    if spec.key or spec.dependencies:
        return "a subtask has no key and no dependencies"
    if state.ids.left() < ids_needed:
        return "no task id is left in this range"
    if spec.sequence:
        starters = starters_from(state, starter.id)
        if cycle := cycle_with_starter(state, _inherited(starter, spec), starters):
            return cycle
    refusal = options_refusal(spec, state.settings.store_holds)
    return "" if refusal is None else refusal.message


def with_kind_defaults(unit: UnitOfWork, starter: Task, spec: TaskSpec) -> TaskSpec:
    """A subtask with the defaults of its kind, except for the priority, which is its starter's."""
    state = unit.state
    options = state.kinds.options.get((spec.pool or starter.spec.pool, spec.kind))
    if options is None:
        return spec
    defaults = KindDefaults(state, unit.now.wall, unit.effects.append)
    placed = replace(spec, pool=spec.pool or starter.spec.pool)
    if options.sequence and not spec.sequence:
        member = replace(_inherited(starter, spec), sequence=options.sequence)
        if cycle_with_starter(state, member, starters_from(state, starter.id)):
            defaults.left_out(placed, "sequence", "a starter above it is in that sequence")
            options = replace(options, sequence="")
    return replace(spec, **defaults.changes(options, placed, has_priority=True))


def submit_subtask(
    unit: UnitOfWork, starter: Task, spec: TaskSpec, name: str, *, compensates: bool = False
) -> Task:
    """Admits the subtask of the wait or compensation of this name, regardless of queue bounds.

    Call `miss_if_late` and `fail_if_deadlocked` once its starter's waits are open: they may end it.
    """
    if spec.supersede == Supersede.WAITING:
        unit.effects.append(SupersedeIgnored(spec.kind))
    prefix = prefix_for(unit.state, starter, name, compensates=compensates)
    subtask = new_task(unit, unit.state.ids.take(), _inherited(starter, spec, prefix))
    book_again(unit.state, subtask)
    settle(unit, subtask)
    return subtask


def _inherited(starter: Task, spec: TaskSpec, step_key_prefix: str = "") -> TaskSpec:
    return replace(
        spec,
        pool=spec.pool or starter.spec.pool,
        priority=spec.priority or starter.priority,
        tenant=spec.tenant or starter.spec.tenant,
        trace_context=spec.trace_context or starter.spec.trace_context,
        starter=starter.id,
        step_key_prefix=step_key_prefix,
        starter_marks=inherited_marks(starter.spec),
    )


def fail_if_deadlocked(unit: UnitOfWork, task: Task) -> None:
    """Fails a subtask that would wait for its turn for ever."""
    is_behind = task.status == Status.BLOCKED and task.spec.starter and is_member(unit.state, task)
    if is_behind and (why := deadlock(unit.state, task)):
        journal = unit.state.steps.journals.get(task.id)
        if journal is None or journal.ending is None:
            finish(unit, task, Cause.FAILED_PERMANENTLY, why)
