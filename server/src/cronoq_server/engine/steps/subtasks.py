"""Validates and submits the tasks that a handler starts: subtasks and compensations."""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import TaskSpec
from cronoq_server.engine.schedules.starts import book_again
from cronoq_server.engine.sequences.cycles import subtask_cycle
from cronoq_server.engine.sequences.options import options_refusal
from cronoq_server.engine.tasks.admission import new_task
from cronoq_server.engine.tasks.readiness import settle
from cronoq_server.engine.tasks.validation import resources_refusal


def subtask_problem(state: State, starter: Task, spec: TaskSpec, ids_needed: int) -> str:
    """Why a subtask cannot be submitted; empty if it can."""
    if spec.key or spec.dependencies:
        return "a subtask has no key and no dependencies"
    if spec.pool and not state.capacity.has_pool(spec.pool):
        return f"pool: there is no pool {spec.pool!r}"
    if state.ids.left() < ids_needed:
        return "no task id is left in this range"
    if spec.sequence and (cycle := subtask_cycle(state, starter, spec)):
        return cycle
    refusal = resources_refusal(state, spec) or options_refusal(spec, state.settings.store_holds)
    return "" if refusal is None else refusal.message


def submit_subtask(unit: UnitOfWork, starter: Task, spec: TaskSpec) -> Task:
    """Admits a subtask, regardless of queue bounds.

    Call `miss_if_late` on it once its starter's waits are open, since that may end it.
    """
    inherited = replace(
        spec,
        pool=spec.pool or starter.spec.pool,
        priority=spec.priority or starter.priority,
        tenant=spec.tenant or starter.spec.tenant,
        trace_context=spec.trace_context or starter.spec.trace_context,
        starter=starter.id,
    )
    subtask = new_task(unit, unit.state.ids.take(), inherited)
    book_again(unit.state, subtask)
    settle(unit, subtask)
    return subtask
