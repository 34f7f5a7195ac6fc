"""Which tasks a bulk cancel that is under way holds back, and for how long. See `fences`."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from cronoq_server.engine.core.records import Session, Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.filters import passes
from cronoq_server.engine.model import Instant, Status
from cronoq_server.engine.mutations import RecoveredChunk, StoredFence
from cronoq_server.engine.placement.resources import Needs
from cronoq_server.engine.tasks.fences import FENCE_TTL, Fence
from cronoq_server.engine.trees.branches import serves_compensation


def fence_before(state: State, task: Task, status: Status = Status.BLOCKED) -> Fence | None:
    """The fence of a bulk cancel that selects a task that waits, or a starter that waits for it.

    `status` is what the task is without a fence. The filter must allow that too: otherwise blocking
    the task would make the next page cancel one that the caller has not selected.
    """
    if not state.fences.by_id:
        return None
    line, is_exempt = [task], serves_compensation(state, task)
    while (link := state.steps.subtasks.get(line[-1].id)) is not None:
        line.append(link[0])
    for fence in state.fences.by_id.values():
        wanted = fence.stored.filter
        if (
            task.id <= fence.last_id
            and (not wanted.statuses or status in wanted.statuses)
            and (fence.stored.force or not is_exempt)
            and any(
                passes(each.spec, _listed_as(each), wanted, each.message)
                for each in filter(fence.covers, line)
            )
        ):
            return fence
    return None


def fence_sparing(state: State, task: Task, wall: Instant) -> Fence | None:
    """The fence of a bulk cancel that would select a blocked task only once it is unblocked.

    Otherwise a cancel of ready tasks would go through whole sequences, one page after another.
    """
    is_due = task.due_at is None or task.due_at <= wall
    next_statuses = (Status.READY, Status.RUNNING) if is_due else (Status.SCHEDULED,)
    for fence in state.fences.by_id.values():
        wanted = fence.stored.filter
        if (
            task.id <= fence.last_id
            and fence.covers(task)
            and not passes(task.spec, Status.BLOCKED, wanted, task.message)
            and (fence.stored.force or not serves_compensation(state, task))
            and any(passes(task.spec, status, wanted, task.message) for status in next_statuses)
        ):
            return fence
    return None


def _listed_as(task: Task) -> Status:
    """The status in which the next page finds a task that a fence holds back."""
    return Status.READY if task.status == Status.READY else Status.BLOCKED


def keep_fence(unit: UnitOfWork, fence: Fence) -> None:
    """Keeps a fence until the next page is due."""
    state = unit.state
    fence.last_id, fence.until = state.ids.last, unit.now.mono + FENCE_TTL
    state.timers.mono.arm(fence.until, TimerKind.FENCE, fence.stored.id)


def save_kept(unit: UnitOfWork) -> None:
    """Stores the tasks that fences have begun to keep blocked, in one new row for each fence."""
    state = unit.state
    for fence in state.fences.by_id.values():
        if fence.unsaved and state.ids.left():
            row = replace(fence.stored, id=state.ids.take(), kept=tuple(fence.unsaved))
            unit.tree_rows[row.id] = row
            fence.rows.append(row.id)
            fence.unsaved.clear()


def lift_fence(unit: UnitOfWork, fence: Fence) -> None:
    """Ends a bulk cancel, and gives back what it has withheld."""
    state = unit.state
    state.fences.remove(fence)
    unit.unblocked += fence.waiting.values()
    if fence.until:
        unit.tree_rows.update(dict.fromkeys((fence.stored.id, *fence.rows)))
    release_withheld(unit, fence.withheld)
    release_withheld(unit, fence.passed_over)
    for account in fence.accounts:
        state.capacity.resources.stop_withholding(account)


def release_withheld(unit: UnitOfWork, withheld: list[tuple[Session, Needs]]) -> None:
    """Gives back the slots and permits in one of a fence's lists, and empties it."""
    state = unit.state
    for session, needs in withheld:
        session.withheld -= 1
        if session.number in state.workers.sessions:
            unit.touched[session.number] = session
        state.capacity.resources.give(needs)
        state.capacity.resources.unneed(needs)
    withheld.clear()


def restore_fences(unit: UnitOfWork, chunks: Iterable[RecoveredChunk]) -> None:
    """Gives each caller that was between two pages time to find the new leader."""
    state = unit.state
    rows = [row for chunk in chunks for row in chunk.trees if isinstance(row, StoredFence)]
    for row in sorted(rows, key=lambda row: row.id):
        state.ids.pass_over(row.id)
        fence = state.fences.find(row.filter, row.force)
        if fence is None:
            fence = Fence(row, is_recovered=True)
            state.fences.add(fence)
            keep_fence(unit, fence)
        else:
            fence.rows.append(row.id)
        fence.kept.update(row.kept)
