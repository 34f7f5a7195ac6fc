"""Cancels, deletes, redrives or reschedules one page of the tasks that match a filter."""

from __future__ import annotations

from collections.abc import Container, Iterator
from itertools import islice

from msgspec.structs import replace

from cronoq_server.engine.core.records import Session, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.planning import resolve_parent
from cronoq_server.engine.effects import BulkResult
from cronoq_server.engine.events import Bulk, Found
from cronoq_server.engine.filters import may_pass, passes
from cronoq_server.engine.insight.queries import within
from cronoq_server.engine.insight.views import scan
from cronoq_server.engine.model import FIRST_TERMINAL, BulkAction, Refusal, Status, TaskFilter
from cronoq_server.engine.mutations import StoredFence, StoredTask
from cronoq_server.engine.steps.repair import needs_fresh_rows
from cronoq_server.engine.tasks.bulk_warnings import (
    ended_children,
    refusal_warning,
    warnings_after,
    warnings_before,
)
from cronoq_server.engine.tasks.cancellation import cancel_abandoned, cancel_task
from cronoq_server.engine.tasks.deletion import delete_stored
from cronoq_server.engine.tasks.fences import Fence
from cronoq_server.engine.tasks.redrive import REDRIVABLE, is_outdated, redrive_stored
from cronoq_server.engine.tasks.redrive_order import parents_first
from cronoq_server.engine.tasks.rescheduling import must_come_back, reschedule_page, store_refusal
from cronoq_server.engine.tasks.retention import forget_task
from cronoq_server.engine.tasks.selection import keep_fence, lift_fence
from cronoq_server.engine.tasks.tombstones import save_tombstone
from cronoq_server.engine.trees.branches import owned_work, serves_compensation
from cronoq_server.engine.workers.undecided import answer_after
from cronoq_server.engine.workers.withholding import withhold, withhold_reserved


def bulk(unit: UnitOfWork, event: Bulk) -> None:
    """Applies an action to one page."""
    if event.ids is not None:
        unit.reply(event.call, _cancel_ids(unit, event.ids, within(event.filter, event.scope)))
    elif event.action == BulkAction.CANCEL:
        _cancel(unit, event)
    elif event.action == BulkAction.DELETE:
        unit.reply(event.call, _delete_page(unit, event))
    elif event.action == BulkAction.RESCHEDULE:
        _reschedule(unit, event)
    else:
        unit.reply(event.call, _redrive_page(unit, event))


def candidates(state: State, event: Bulk) -> tuple[list[Task], int]:
    """The live tasks that a page may select, and the cursor after them."""
    wanted = within(event.filter, event.scope)
    if event.selected is None:
        # Later pages would cancel the compensations that earlier ones have started.
        is_unforced_cancel = event.action == BulkAction.CANCEL and not event.force
        exempt = serves_compensation if is_unforced_cancel else None
        found, following = scan(
            state, wanted, event.after, event.limit, newest_first=False, is_exempt=exempt
        )
        return [task for task in found if event.covers(task.id)], event.cursor(following)
    ids = event.selected[: event.limit]
    live = [state.tasks.live[task_id] for task_id in ids if task_id in state.tasks.live]
    shown = state.workers.shown_status
    found = [task for task in live if may_pass(task.spec, shown(task), wanted, task.message)]
    return found, ids[-1] if len(ids) < len(event.selected) else event.found_next


def _reschedule(unit: UnitOfWork, event: Bulk) -> None:
    if refusal := store_refusal(unit.state):
        unit.reply(event.call, refusal)
        return
    tasks, following = candidates(unit.state, event)
    later = {task.id: task for task in tasks if must_come_back(unit, event, task)}
    now = [task for task in tasks if task.id not in later]
    newest_id = unit.state.ids.last
    result = reschedule_page(unit, event, now, following)
    answer_after(unit, event, replace(result, newest_id=newest_id), later.values())


def _cancel_ids(unit: UnitOfWork, ids: tuple[int, ...], allowed: TaskFilter) -> BulkResult:
    """Needs no fence, since nothing is dispatched before the step ends."""
    state = unit.state
    live = [state.tasks.live[task_id] for task_id in sorted({*ids}) if task_id in state.tasks.live]
    found = [task for task in live if passes(task.spec, task.status, allowed)]
    matched, found = len(found), [task for task in found if not serves_compensation(state, task)]
    cancelled = tuple(task.id for task in found if not _is_failing(state, task))
    # Starters go first, or they would record a subtask's failure. So do children, or they would
    # be skipped.
    for task in sorted(found, key=lambda task: (_depth(state, task), -task.id)):
        if task.status < FIRST_TERMINAL:
            cancel_task(unit, task)
    cancel_abandoned(unit)
    refused = matched - len(cancelled)
    return BulkResult(matched, len(cancelled), 0, refused=refused, cancelled_ids=cancelled)


def _depth(state: State, task: Task) -> int:
    """The number of starters that wait above a task."""
    depth = 0
    while (link := state.steps.subtasks.get(task.id)) is not None:
        task, depth = link[0], depth + 1
    return depth


def _cancel(unit: UnitOfWork, event: Bulk) -> None:
    """Cancels a page, and delays the aborts that would free a slot for a selected task.

    A filter without `running` still aborts subtasks, but must wait for prefetched tasks.
    """
    state, wanted = unit.state, within(event.filter, event.scope)
    earlier = {lease for aborts in unit.aborts.values() for lease, _ in aborts}
    newest_id = state.ids.last
    result, later = _cancel_page(unit, event)
    result = replace(result, newest_id=newest_id)
    if event.dry_run or not _spares_leased(wanted):
        answer_after(unit, event, result, later)
        return
    sessions = {session.number: session for session, _ in unit.aborted}
    if (fence := state.fences.find(wanted, event.force)) is not None:
        later += [
            task
            for session in sessions.values()
            for task in _waiting_in(state, session, event)
            if task.id > result.next_after
            and event.covers(task.id)
            and passes(task.spec, Status.READY, wanted, task.message)
        ]
        fence.has_waited |= bool(later)
    delayed: dict[int, list[tuple[int, str]]] = {}
    for number in sorted(sessions.keys() & {task.session for task in later if task.lease}):
        for lease, reason in unit.aborts.pop(number, ()):
            is_due = lease in earlier or lease in sessions[number].waiting
            (unit.aborts if is_due else delayed).setdefault(number, []).append((lease, reason))
    answer_after(unit, event, result, later, delayed)


def _spares_leased(wanted: TaskFilter) -> bool:
    return bool(wanted.statuses) and Status.RUNNING not in wanted.statuses


def _waiting_in(state: State, session: Session, event: Bulk) -> Iterator[Task]:
    """The tasks that wait in a worker, except those that are exempt from this cancel."""
    for lease in list(session.waiting):
        attempt = session.leases.get(lease)
        if attempt is not None and (event.force or not serves_compensation(state, attempt.task)):
            yield attempt.task


def _cancel_page(unit: UnitOfWork, event: Bulk) -> tuple[BulkResult, list[Task]]:
    """Also returns the prefetched tasks that may be cancelled only if they have not started."""
    wanted = within(event.filter, event.scope)
    found, following = candidates(unit.state, event)
    if not event.force:
        # A search has selected its tasks in an earlier step.
        found = [task for task in found if not serves_compensation(unit.state, task)]
    state = unit.state
    refused = 0 if event.force else sum(_is_failing(state, task) for task in found)
    if event.dry_run:
        # It changes nothing, so each task is counted on one page: its own, or else the first.
        below = owned_work(state, wanted, event.last_id) if event.force and not event.after else []
        others = sum(not (event.covers(t.id) and passes(t.spec, t.status, wanted)) for t in below)
        return BulkResult(len(found) + others, 0, following, refused=refused), []
    bound = found[-1].id if 0 < event.caller_limit <= len(found) else event.last_id
    later: list[Task] = []
    if _spares_leased(wanted):
        later = [task for task in found if task.lease]
        found = [task for task in found if not task.lease]
    if event.force:
        below = owned_work(state, wanted, event.last_id)
        found = list({task.id: task for task in (*found, *below)}.values())
    fence = state.fences.find(wanted, event.force)
    if fence is None:
        fence = Fence(StoredFence(0, wanted, event.force), state.ids.last)
        state.fences.add(fence)
    fence.bound = bound
    if not event.after:
        fence.cancelled_early.clear()
    found = [task for task in found if task.id not in fence.cancelled_early]
    unit.aborted.clear()
    held_slots, claims = state.placement.held_slots(), state.placement.claims()
    # Other events of this step may have ended tasks too.
    ended_before = {task.id for task in unit.changed.values() if task.status >= FIRST_TERMINAL}
    was = _subtask_statuses(state, found) if following and wanted.statuses else {}
    for task in found:
        # An earlier one's end may have skipped this one.
        if task.status < FIRST_TERMINAL:
            cancel_task(unit, task, force=event.force)
    cancel_abandoned(unit)
    if following:
        counted = len(found) + len(later)
        counted += _ended_ahead(unit, event, [*found, *later], following, ended_before, was)
        room = max(0, event.caller_limit - counted) if event.caller_limit else None
        for task in islice(_next_in_workers(unit, event, following), room):
            cancel_task(unit, task, force=event.force)
            cancel_abandoned(unit)
            fence.cancelled_early.add(task.id)
            found.append(task)
    matched = len(found) + _ended_ahead(unit, event, [*found, *later], following, ended_before, was)
    # Such a caller need not come back, and a fence would stall other tasks until it expires.
    has_reached_limit = 0 < event.caller_limit <= matched + len(later)
    is_last = not following or scan(state, wanted, following, 1, newest_first=False) == ([], 0)
    if is_last or has_reached_limit or not (fence.until or state.ids.left()):
        lift_fence(unit, fence)
    else:
        _await_next_page(unit, fence)
        withhold_reserved(unit, fence, held_slots, claims)
    # Without the fence, a further page would find the tasks that this cancel has unblocked.
    cursor = 0 if is_last else following
    return BulkResult(matched, matched - refused, cursor, refused=refused), later


def _next_in_workers(unit: UnitOfWork, event: Bulk, following: int) -> Iterator[Task]:
    """The selected tasks of later pages that wait in a worker, or whose subtasks do.

    Only workers in which this page frees a slot count: no fence can withhold it from their queues.
    `unit.aborted` grows as the caller cancels these tasks.
    """
    state, wanted = unit.state, within(event.filter, event.scope)
    seen: set[int] = set()
    for session, _ in unit.aborted:
        if session.number in seen:
            continue
        seen.add(session.number)
        for waiting in _waiting_in(state, session, event):
            line = [waiting]
            while (link := state.steps.subtasks.get(line[-1].id)) is not None:
                line.append(link[0])
            # The topmost one, or it would record its subtask's failure.
            for task in reversed(line):
                if (
                    task.id > following
                    and event.covers(task.id)
                    and not (task.lease and _spares_leased(wanted))
                    and passes(task.spec, state.workers.shown_status(task), wanted, task.message)
                ):
                    yield task
                    break


def _subtask_statuses(state: State, tasks: list[Task]) -> dict[int, int]:
    """The status of each subtask that these tasks await, at any depth."""
    statuses: dict[int, int] = {}
    starters = [task.id for task in tasks]
    for starter in starters:
        journal = state.steps.journals.get(starter)
        for wait in journal.waits.values() if journal else ():
            if wait.subtask not in statuses and (task := state.tasks.live.get(wait.subtask)):
                statuses[task.id] = state.workers.shown_status(task)
                starters.append(task.id)
    return statuses


def _ended_ahead(
    unit: UnitOfWork,
    event: Bulk,
    page: list[Task],
    following: int,
    ended_before: Container[int],
    was: dict[int, int],
) -> int:
    """Counts the selected children and subtasks that a page has ended: no later one finds them."""
    if not following:
        return 0
    wanted, counted = within(event.filter, event.scope), {task.id for task in page}
    count = sum(
        passes(task.spec, was.get(task.id, Status.BLOCKED), wanted)
        for task in unit.changed.values()
        if task.id > following
        and task.id not in counted
        and task.id not in ended_before
        and event.covers(task.id)
        # A skipped task was blocked; the earlier status of a cancelled one may not be known.
        and (
            task.status == Status.SKIPPED
            or (task.status == Status.CANCELLED and (task.id in was or not wanted.statuses))
        )
    )
    return min(count, max(0, event.caller_limit - len(page))) if event.caller_limit else count


def _is_failing(state: State, task: Task) -> bool:
    """Whether a task compensates for a failure, which a cancel does not replace."""
    journal = state.steps.journals.get(task.id)
    ending = None if journal is None else journal.ending
    return ending is not None and ending.status != Status.CANCELLED


def _await_next_page(unit: UnitOfWork, fence: Fence) -> None:
    state = unit.state
    if not fence.until:
        state.fences.remove(fence)
        fence.stored = replace(fence.stored, id=state.ids.take())
        unit.tree_rows[fence.stored.id] = fence.stored
        state.fences.add(fence)
    keep_fence(unit, fence)
    for session, task in unit.aborted:
        withhold(state, fence, session, task)


def _delete_page(unit: UnitOfWork, event: Bulk) -> BulkResult:
    state, wanted = unit.state, within(event.filter, event.scope)
    changed = refused = 0
    matching: list[StoredTask] = []
    selected = None if event.selected is None else set(event.selected)
    specs = []
    warnings: tuple[str, ...] = ()
    for stored in event.found or ():
        task_id, change = stored.task_id, stored.change
        if change is None or task_id in state.tasks.live or task_id in state.tasks.deleted:
            continue
        ended = state.tasks.finished.get(task_id)
        if is_outdated(state, change):
            continue  # redriven and ended again since the look-up
        if not passes(stored.spec, change.status, wanted, change.message, change.at):
            continue
        if not event.covers(task_id) or (selected is not None and task_id not in selected):
            continue
        matching.append(stored)
        if event.dry_run:
            specs.append((task_id, stored.spec))
        if task_id in state.graph.pinned or task_id in event.kept:
            refused += 1
            continue
        if task_id in state.sequences.holds:
            warnings = ("some tasks hold their sequences; deleting them lets the next tasks run",)
        if event.dry_run:
            continue
        save_tombstone(unit, task_id, stored)
        if ended is not None:
            forget_task(state, ended)
        delete_stored(unit, task_id)
        changed += 1
    return BulkResult(
        matched=len(matching),
        changed=changed,
        next_after=event.cursor(event.found_next),
        refused=refused,
        warnings=warnings,
        specs=tuple(specs),
        last_end=_last_end(event, matching),
    )


def _last_end(event: Bulk, tasks: list[StoredTask]) -> int:
    """Only a bounded call gets it, since released programs may compare whole answers."""
    if event.last_id is None:
        return 0
    return max((task.change.at for task in tasks if task.change is not None), default=0)


def redrive_candidates(state: State, event: Bulk) -> list[StoredTask]:
    """The ended tasks that a page of a redrive matches, subtasks included."""
    wanted, earlier = within(event.filter, event.scope), event.revived or ()
    return [
        stored
        for stored in event.found or ()
        if matches_redrive(stored, wanted)
        and event.covers(stored.task_id)
        and stored.task_id not in earlier
        and stored.task_id not in state.tasks.live
        and stored.task_id not in state.tasks.deleted
    ]


def _redrive_page(unit: UnitOfWork, event: Bulk) -> BulkResult:
    """Subtasks are skipped, since their starters may have handled the failure."""
    state, earlier = unit.state, event.revived or ()
    matching = redrive_candidates(state, event)
    roots = subtasks = refused = repeated = 0
    following = event.cursor(event.found_next)
    warnings: set[str] = set()
    accepted: list[StoredTask] = []
    revived = {one.task_id for one in (event.parents or {}).values() if one.task_id in earlier}
    if event.lacks_parents:
        warnings.add(
            "some parents are too far behind their children for one page, and count with their "
            "old ends; redrive those parents first, narrow the filter, or give no limit"
        )
    selected = {task.task_id for task in matching if not task.spec.starter}
    parents = {t.task_id: ended_parents(state, t, event.parents) & selected for t in matching}
    for stored, cursor in parents_first(matching, parents):
        if stored.spec.starter:
            subtasks += 1
            continue
        if_accepted = list(warnings_before(state, event, stored))
        # The real call has made these parents live by now, so their ends refuse nothing.
        known = _without_parents(event, stored, revived) if event.dry_run else stored
        answer = redrive_stored(
            unit, known, event.parents, event.histories, event.rewind, event.dry_run
        )
        if isinstance(answer, Refusal) and event.earlier_parents:
            if_accepted.append("some tasks were counted as if none of their parents is refused")
            assumed = _without_parents(event, known, event.earlier_parents)
            answer = redrive_stored(
                unit, assumed, event.parents, event.histories, event.rewind, event.dry_run
            )
        if isinstance(answer, Refusal):
            if needs_fresh_rows(answer) and event.after < cursor:
                following = cursor  # the next page reads it again
                break
            refused += 1
            warnings.add(refusal_warning(answer))
        else:
            accepted.append(stored)
            revived.update((stored.task_id, *answer.redriven_subtasks))
            warnings.update(if_accepted, warnings_after(event, answer))
            if event.dry_run:
                repeated += len(answer.repeated_steps)
        roots += 1
    changed = 0 if event.dry_run else roots - refused
    return BulkResult(
        matched=roots,
        changed=changed,
        next_after=following,
        skipped_subtasks=subtasks,
        refused=refused,
        repeated_steps=repeated,
        warnings=tuple(sorted(warnings)),
        ended_children=ended_children(state, accepted),
        revived=() if event.revived is None else tuple(sorted(revived)),
        last_end=_last_end(event, matching),
    )


def ended_parents(state: State, task: StoredTask, found: Found) -> set[int]:
    """The ids that a task's dependencies name now, except those of live tasks."""
    ids = (resolve_parent(state, task.spec, edge.target, found) for edge in task.spec.dependencies)
    return {parent for parent in ids if parent and parent not in state.tasks.live}


def matches_redrive(stored: StoredTask, wanted: TaskFilter) -> bool:
    """Whether a redrive by this filter selects a task, as the store has it."""
    return (
        (end := stored.change) is not None
        and end.status in REDRIVABLE
        and not end.superseded_by
        and passes(stored.spec, end.status, wanted, end.message, end.at)
    )


def _without_parents(event: Bulk, stored: StoredTask, ids: Container[int]) -> StoredTask:
    """A task without its edges to these parents."""
    parents, edges = event.parents or {}, stored.spec.dependencies
    kept = tuple(
        e for e in edges if e.target not in parents or parents[e.target].task_id not in ids
    )
    return replace(stored, spec=replace(stored.spec, dependencies=kept))
