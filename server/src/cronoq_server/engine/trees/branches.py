"""Records cancelled work: abandoned subtasks, aborted handlers, and tasks that end above them."""

from __future__ import annotations

from collections.abc import Iterator

from cronoq_server.engine.core.records import HeldPermits, Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.filters import is_compensation
from cronoq_server.engine.model import TaskFilter, TaskSpec
from cronoq_server.engine.schedules.redriven import forbids_overlap
from cronoq_server.engine.sequences.options import name_digest
from cronoq_server.engine.trees.table import Branch, Role, walk


def starters_from(state: State, task_id: int) -> Iterator[int]:
    """A task and the starters above it, nearest first, as far as the engine knows them."""
    while task_id:
        yield task_id
        known = state.trees.branches.get(task_id)
        if known is not None:
            task_id = known.starter
        else:
            task = state.tasks.live.get(task_id)
            task_id = 0 if task is None else task.spec.starter


def delays_occurrences(state: State, task_id: int) -> bool:
    """Whether the next occurrence of a schedule has to wait for the handlers of a task."""
    for each in starters_from(state, task_id):
        if each in state.schedules.live:
            if forbids_overlap(state, state.tasks.live[each].schedule):
                return True
        elif each in state.trees.ended and state.trees.ended[each].schedule:
            return True
    return False


def has_compensations(state: State, root: int) -> bool:
    """Whether a task or a live one below it has a compensation that is not submitted yet."""
    queue = [root]
    for task_id in queue:
        journal, branch = state.steps.journals.get(task_id), state.trees.branches.get(task_id)
        if journal is not None and journal.compensations:
            return True
        awaited = [w.subtask for w in journal.waits.values() if w.subtask] if journal else []
        queue += {*awaited, *(branch.below if branch else ())}
    return False


def serves_compensation(state: State, task: Task) -> bool:
    """Whether a task is a running compensation, or a subtask of one at any depth."""
    if not task.spec.starter:
        return is_compensation(task.spec)
    for task_id in starters_from(state, task.id):
        each, link = state.tasks.live.get(task_id), state.steps.subtasks.get(task_id)
        if link is not None:
            if link[1].compensates:
                return True
        elif each is not None and (is_compensation(each.spec) or _is_repair(state, each)):
            return True
    return False


def _is_repair(state: State, task: Task) -> bool:
    """Whether a task was redriven below an ended compensation, which only its role records."""
    branch, journal = state.trees.branches.get(task.id), state.steps.journals.get(task.id)
    is_ending = journal is not None and journal.ending is not None
    return bool(branch and branch.role == Role.UNDOING and task.put_back and not is_ending)


def branch_of(state: State, task: Task) -> Branch:
    """The branch of a task, which may just have ended; creates it with those above it."""
    trees = state.trees
    if task.id in trees.branches:
        return trees.branches[task.id]
    missing, above = [], 0
    for task_id in starters_from(state, task.spec.starter):
        if task_id in trees.branches:
            above = task_id
            break
        missing.append(task_id)
    for task_id in reversed(missing):
        above = trees.add(task_id, above, state.tasks.live.get(task_id, task).spec.pool).task_id
    return trees.add(task.id, above, task.spec.pool)


def abandon(unit: UnitOfWork, starter: Task, subtask_id: int, reason: str) -> None:
    """Has a subtask that nobody waits for any more cancelled, before the next event or report."""
    state = unit.state
    subtask = state.tasks.live.get(subtask_id)
    if subtask is not None:
        branch_of(state, starter)
        _cancel_later(unit, branch_of(state, subtask), reason, starter.id in unit.forced)
    elif subtask_id in state.trees.branches:
        _abandon_unlinked(unit, state.trees.branches[subtask_id], reason, force=False)


def _cancel_later(unit: UnitOfWork, branch: Branch, reason: str, force: bool) -> None:
    unit.state.trees.set_role(branch, Role.UNDOING)
    unit.abandoned.append((branch.task_id, reason))
    unit.newly_awaited.append(branch.task_id)
    if force:
        unit.forced.add(branch.task_id)


def _abandon_unlinked(unit: UnitOfWork, root: Branch, reason: str, *, force: bool) -> None:
    """Abandons the nearest live tasks below a branch: the redriven ones, or with `force` all."""
    live = unit.state.tasks.live
    if force or root.redriven:
        for branch in walk(root, lambda b: b.task_id not in live and (force or b.redriven > 0)):
            if branch is not root and branch.role and (force or branch.role == Role.REDRIVEN):
                _cancel_later(unit, branch, reason, force)


def abandon_all(unit: UnitOfWork, branch: Branch) -> None:
    """Has everything below the branch of an ended task cancelled, without compensations."""
    _abandon_unlinked(unit, branch, f"task {branch.task_id} was cancelled by force", force=True)


def owner_digests(spec: TaskSpec) -> tuple[bytes, ...]:
    """What the branch of an ended task keeps for `owned_work`."""
    return name_digest(spec.tenant), *(name_digest(*pair) for pair in spec.tags)


def is_by_owner(wanted: TaskFilter) -> bool:
    """Whether a filter selects by tenant or tags, and otherwise at most by pools."""
    by_owner = TaskFilter(pools=wanted.pools, tenants=wanted.tenants, tags=wanted.tags)
    return wanted == by_owner and bool(wanted.tenants or wanted.tags)


def owned_work(state: State, wanted: TaskFilter, last_id: int | None) -> list[Task]:
    """The nearest live tasks below the ended ones that a filter selects by tenant and tags alone.

    Subtasks inherit no tags, so the filter itself would miss them. `last_id` bounds the ended ones.
    """
    if not is_by_owner(wanted):
        return []
    tags = {name_digest(*pair) for pair in wanted.tags}
    tenants = {name_digest(tenant) for tenant in wanted.tenants}
    live = state.tasks.live
    found: dict[int, Task] = {}
    for root in state.trees.branches.values():
        if (
            root.below
            and root.task_id not in live
            and (last_id is None or root.task_id <= last_id)
            and (not wanted.pools or root.pool in wanted.pools)
            and (not tenants or not tenants.isdisjoint(root.owner))
            and tags.issubset(root.owner)
        ):
            for branch in walk(root, lambda each: each.task_id not in live):
                if branch.role and branch.task_id in live:
                    found[branch.task_id] = live[branch.task_id]
    return list(found.values())


def task_compensates(unit: UnitOfWork, task: Task, reason: str) -> None:
    """A task stays live only for its compensations."""
    trees = unit.state.trees
    branch = trees.branches.get(task.id)
    if branch is not None:
        _abandon_unlinked(unit, branch, reason, force=False)
        if branch.role:
            trees.set_role(branch, Role.UNDOING)
        unit.newly_awaited.append(task.id)


def task_ended(unit: UnitOfWork, task: Task, position: int | None) -> None:
    """Makes what follows an ended task wait for its tree.

    Args:
        unit: The step.
        task: It has a branch, has abandoned its subtasks, and has not left its sequence yet.
        position: Its position in its sequence; None = it is in none.
    """
    state = unit.state
    branch = state.trees.branches[task.id]
    reason = f"its starter, task {task.id}, has ended"
    _abandon_unlinked(unit, branch, reason, force=task.id in unit.forced)
    branch.owner, branch.forced_at = owner_digests(task.spec) if branch.below else (), 0
    state.trees.set_role(branch, Role.NONE)
    if branch.blocks:
        state.trees.block_followers(branch, name_digest(task.schedule) if task.schedule else b"")
    if position is not None and branch.position is None and not branch.is_quiet:
        branch.sequence, branch.position = state.sequences.ref(task.spec), position
        state.sequences.claim(branch.sequence, task.id, position, before=task.id)
        unit.newly_awaited.append(task.id)


def handler_aborted(unit: UnitOfWork, task: Task, held: HeldPermits) -> None:
    """A handler may outlive its attempt."""
    branch = branch_of(unit.state, task)
    if task.spec.sequence and branch.sequence is None:
        branch.sequence = unit.state.sequences.ref(task.spec)
    await_handler(unit, branch, held, is_hung=False)


def await_handler(unit: UnitOfWork, branch: Branch, held: HeldPermits, *, is_hung: bool) -> None:
    """Makes a branch wait for a handler."""
    state = unit.state
    since = unit.now.mono
    if held.kept_until is not None and delays_occurrences(state, branch.task_id):
        since = max(since, held.kept_until)
    hung_at = 0 if is_hung else since + state.capacity.pools[held.pool].leases.length
    state.trees.add_handler(branch, held, hung_at)
    if hung_at:
        state.timers.mono.arm(hung_at, TimerKind.HUNG, branch.task_id)
    if branch.sequence is not None:
        state.sequences.count_handler(branch.sequence, 1)


def handler_released(unit: UnitOfWork, held: HeldPermits) -> None:
    """An aborted handler has returned or lost its lease, or a forced cancel gives it up."""
    state = unit.state
    branch = state.trees.branches[held.task_id]
    was_armed = bool(branch.hung_at)
    state.trees.remove_handler(branch, held)
    if was_armed:
        state.timers.mono.disarmed()
    if branch.sequence is not None:
        unit.give_turn(state.sequences.count_handler(branch.sequence, -1))
        if not branch.handlers and branch.position is None:
            branch.sequence = None
