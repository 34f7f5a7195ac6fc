"""Rebuilds the branches after a failover, before any task has its status."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from cronoq_server.engine.core.records import WEBHOOK_HOLDER_PREFIX, HeldPermits, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.restoring import has_started
from cronoq_server.engine.filters import is_compensation
from cronoq_server.engine.mutations import RecoveredChunk, StatusChanged, StoredBranch
from cronoq_server.engine.placement.resources import Resource
from cronoq_server.engine.trees.branches import await_handler, branch_of, delays_occurrences
from cronoq_server.engine.trees.table import Branch, Role
from cronoq_server.engine.workers.aborted import hold_unknown, hold_webhook_slot, webhook_deadline
from cronoq_server.engine.workers.takeover import expect_aborted


def restore_trees(
    unit: UnitOfWork,
    chunks: Iterable[RecoveredChunk],
    subtasks: Iterable[Task],
    changes: Mapping[int, StatusChanged],
) -> None:
    """Restores stored branches, and derives those that live tasks call for.

    Args:
        unit: The step.
        chunks: What the store holds besides tasks.
        subtasks: All live subtasks, in id order.
        changes: The last change of each live task that has started or was redriven.
    """
    state = unit.state
    rows = {row.id: row for c in chunks for row in c.trees if isinstance(row, StoredBranch)}
    noted = _noted_in_journals(unit, changes)
    has_permits = any(row.permits for row in rows.values())
    accounts = {one.digest: one for one in state.capacity.resources.all()} if has_permits else {}
    for task_id in sorted(rows.keys() | noted.keys()):  # a starter has a lower id than its subtask
        _restore(unit, rows.get(task_id) or noted[task_id], accounts).stored = rows.get(task_id)
    for task in subtasks:
        if task.id not in state.steps.subtasks:
            _restore_role(unit, task)
        if task.id in rows and rows[task.id].is_left_to_force:
            unit.forced.add(task.id)  # for this step only, which also clears the row's flag
            if state.trees.branches[task.id].role == Role.UNDOING:
                _abandon_orphan(unit, task)
    for task_id, change in changes.items():
        if _is_deferred(change):
            state.trees.defer(state.tasks.live[task_id])


def _is_deferred(change: StatusChanged) -> bool:
    if change.journal is not None:
        return change.journal.deferred
    return change.attempt > 0 and not has_started(change)


def _noted_in_journals(
    unit: UnitOfWork, changes: Mapping[int, StatusChanged]
) -> dict[int, StoredBranch]:
    """The branches that follow from journals of version 0.5, or of a store without branches."""
    live = unit.state.tasks.live
    found: dict[int, StoredBranch] = {}
    for task_id in sorted(unit.state.steps.journals.keys() & changes.keys()):
        task, noted = live[task_id], changes[task_id].journal
        if noted is None or not (noted.lingering or noted.awaited):
            continue
        unit.changed[task_id] = task
        if noted.lingering:
            spec = task.spec
            found[task_id] = StoredBranch(task_id, spec.starter, spec.pool, has_handlers=True)
        for subtask in noted.awaited:
            if subtask in live and (starter := live[subtask].spec.starter) not in live:
                found[starter] = StoredBranch(starter, task_id, task.spec.pool)
    return found


def _restore(unit: UnitOfWork, row: StoredBranch, accounts: Mapping[bytes, Resource]) -> Branch:
    state = unit.state
    task = state.tasks.live.get(row.id)
    if row.starter in state.tasks.live:
        branch_of(state, state.tasks.live[row.starter])
    elif row.starter:
        state.trees.add(row.starter, 0, row.pool)
    branch = state.trees.add(row.id, row.starter, row.pool)
    branch.owner, branch.forced_at = row.owner, row.forced_at
    if row.is_undoing and task is not None and row.id not in state.steps.subtasks:
        state.trees.set_role(branch, Role.UNDOING)
    if row.sequence and (row.has_handlers or row.position is not None):
        branch.sequence, branch.position = state.sequences.unnamed(row.sequence), row.position
    if row.blocks_followers:
        state.trees.block_followers(branch, row.schedule)
    for lease, holder in row.leases or ((0, b""),) * row.has_handlers:
        await_handler(unit, branch, _hold(unit, row, lease, holder, accounts), is_hung=row.is_hung)
    for lease, holder in row.released:
        state.trees.add_released(branch, _hold(unit, row, lease, holder, accounts))
    if row.is_deleted:
        state.trees.mark_deleted(branch)
    return branch


def _hold(
    unit: UnitOfWork,
    row: StoredBranch,
    lease: int,
    holder: bytes,
    accounts: Mapping[bytes, Resource],
) -> HeldPermits:
    """Takes the permits of one aborted handler, and expects its worker."""
    state = unit.state
    task = state.tasks.live.get(row.id)
    held = hold_unknown(unit, _pool(state, row), task)
    if task is None:
        held.needs = state.capacity.resources.occupy_stored(row.permits, row.templates, accounts)
    if held.needs or row.sequence or delays_occurrences(state, row.id):
        # The row does not say when its request was sent.
        held.kept_until = webhook_deadline(state, row.pool, unit.now.mono)
        if not holder or holder.startswith(WEBHOOK_HOLDER_PREFIX):
            hold_webhook_slot(unit, held.pool, held.kept_until)
    if holder and held.pool == row.pool:
        expect_aborted(unit, held, row.id, lease, holder)
    return held


def _pool(state: State, row: StoredBranch) -> str:
    """The pool whose lease TTL applies; the row's own may no longer be configured."""
    return row.pool if row.pool in state.capacity.pools else next(iter(state.capacity.pools))


def _restore_role(unit: UnitOfWork, task: Task) -> None:
    """Gives a role to a subtask for which no wait is open."""
    state = unit.state
    branch, journal = branch_of(state, task), state.steps.journals.get(task.id)
    if branch.role and not state.steps.is_dormant(task.id):
        return
    is_undoing = is_compensation(task.spec) or (journal is not None and journal.ending is not None)
    has_lost = journal is not None and journal.lost  # an offline cancel decided its `first`
    is_redriven = task.put_back and not has_lost and not state.steps.is_dormant(task.id)
    state.trees.set_role(branch, Role.REDRIVEN if is_redriven and not is_undoing else Role.UNDOING)
    if not is_redriven:  # unless it compensates, its starter is damaged or was cancelled offline
        _abandon_orphan(unit, task)


def _abandon_orphan(unit: UnitOfWork, task: Task) -> None:
    unit.abandoned.append((task.id, f"its starter, task {task.spec.starter}, has ended"))
