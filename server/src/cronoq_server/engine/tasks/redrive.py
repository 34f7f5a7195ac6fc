"""Redrives finished tasks, together with the subtasks that they wait for again.

A redrive gives a fresh budget; attempt numbers keep increasing. Its edges are checked again,
unknown parents count as satisfied, a past start is dropped, skipped children stay skipped. Specs
and journals come from the store: the engine keeps none of ended tasks. A whole tree is checked
before its first task changes. It is accepted at once, but may be deferred (`steps.deferral`).
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence

import msgspec

from cronoq_server.engine.changes.tried import note_tried, take_late
from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.policies import effective_retry
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.linking import key_arrived
from cronoq_server.engine.dependencies.resolution import pin_parents, save_link
from cronoq_server.engine.dependencies.restoring import check_edges, has_failure_branch
from cronoq_server.engine.effects import Redriven
from cronoq_server.engine.events import Found, Histories, Redrive
from cronoq_server.engine.filters import SCHEDULE_TAG
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    ErrorReason,
    PastAttempt,
    Refusal,
    Rewind,
    Status,
    TaskRef,
)
from cronoq_server.engine.mutations import (
    Ending,
    JournalEntry,
    JournalState,
    StatusChanged,
    StoredTask,
)
from cronoq_server.engine.schedules.redriven import forbids_overlap, precedes_chain, uses_sequence
from cronoq_server.engine.schedules.starts import is_fully_booked, start_of
from cronoq_server.engine.sequences.cycles import redrive_cycle
from cronoq_server.engine.sequences.members import loses_place
from cronoq_server.engine.sequences.options import sequence_of
from cronoq_server.engine.sequences.turns import take_turn
from cronoq_server.engine.steps.compensation import is_compensating
from cronoq_server.engine.steps.deferral import enter
from cronoq_server.engine.steps.journal import WARN_PERCENT, Journal
from cronoq_server.engine.steps.keys import restore_keys
from cronoq_server.engine.steps.registrations import listed, skipped_warning, stale_refusal
from cronoq_server.engine.steps.reopening import contenders, reopen_journal, reopen_waits, winners
from cronoq_server.engine.steps.repair import (
    Repair,
    changed_meanwhile,
    finished_steps,
    not_redrivable,
    plan_repair,
    to_abandon,
)
from cronoq_server.engine.steps.skipped import (
    dropped_below,
    gone_refusal,
    gone_warning,
    hold_warning,
    left_behind_warnings,
    owed_compensations,
    repeated_below,
    unrepaired_warning,
    unsuccessful,
)
from cronoq_server.engine.steps.suspension import suspend
from cronoq_server.engine.tasks.admission import derive_instants, drop_past
from cronoq_server.engine.tasks.ending import refuse_unknown
from cronoq_server.engine.tasks.missing import is_expired
from cronoq_server.engine.tasks.overrides import apply_overrides, keep_overrides
from cronoq_server.engine.tasks.readiness import settle
from cronoq_server.engine.tasks.tombstones import save_tombstone
from cronoq_server.engine.tasks.validation import resources_refusal
from cronoq_server.engine.trees.lineage import out_of_turn_warning, plan_lineage, return_to_tree
from cronoq_server.engine.trees.table import Role

REDRIVABLE = tuple(s for s in Status if s >= FIRST_TERMINAL and s != Status.SUCCEEDED)
"""Statuses from which a task can be redriven."""

_LATE_SUBTASK_WARNING = (
    "a subtask runs after any newer task of its sequence, and may overwrite its work"
)
_BRANCH_WARNING = "an `on_failure` child goes on, even if this task now succeeds"
_CHAIN_WARNING = "its chain was repaired, so later occurrences may have run, and go on if it fails"
_SLOT_WARNING = (
    "the pool is fully booked around its or a subtask's fixed start, so no slot is reserved; "
    "on_miss still applies"
)
_OVERLAP_WARNING = (
    "it or a subtask takes its turn in a sequence, so it may run beside another task of its "
    "schedule, whatever the overlap"
)


class _Plan(msgspec.Struct, frozen=True):
    """One task of a redrive that has passed every check."""

    stored: StoredTask
    end: StatusChanged
    rewind: Rewind | None
    repair: Repair
    waits: tuple[JournalEntry, ...]
    live_parents: list[tuple[int, int]]
    parents: tuple[int, ...]


def redrive(unit: UnitOfWork, event: Redrive) -> None:
    """Redrives one finished task."""
    state = unit.state
    known = state.tasks.resolve(event.target, event.scope)
    if isinstance(known, Task):
        doing = "is compensating" if is_compensating(state, known.id) else "has not ended"
        unit.refuse(event.call, ErrorReason.NOT_TERMINAL, f"task {known.id} {doing}")
        return
    stored = event.found.get(event.target) if event.found else None
    hidden = event.scope is not None and stored and stored.spec.pool not in event.scope
    if known is not None and stored is None:
        # It ended after the store was asked, or its end is not written yet.
        message = f"task {known.task_id} had not ended when this call came"
        unit.refuse(event.call, ErrorReason.NOT_TERMINAL, message)
        return
    if stored is None or stored.change is None or hidden or stored.task_id in state.tasks.deleted:
        refuse_unknown(unit, event.call, event.target)
        return
    if Status.SUCCEEDED in (stored.change.status, known.status if known is not None else 0):
        unit.reply(event.call, Redriven(False))
        return
    answer = redrive_stored(unit, stored, event.found, event.histories, event.rewind, event.dry_run)
    unit.reply(event.call, answer)


def redrive_stored(
    unit: UnitOfWork,
    stored: StoredTask,
    found: Found,
    histories: Histories | None,
    rewind: Rewind | None,
    dry_run: bool,
) -> Redriven | Refusal:
    """Makes an ended task live again with its subtasks, or changes nothing.

    Args:
        unit: The step.
        stored: The task.
        found: What the store holds of its parents.
        histories: What the store holds of its journal and its subtasks.
        rewind: Where its handler continues; None = where it stopped.
        dry_run: Whether only to answer.
    """
    histories = histories or Histories()
    if stored.task_id in histories.too_large:
        message = (
            f"the subtasks of task {stored.task_id} take over half of limits.max_memory_bytes; "
            "raise that, or redrive it from its start"
        )
        return Refusal(ErrorReason.QUEUE_FULL, message)
    lineage = plan_lineage(unit.state, stored, histories) if stored.spec.starter else None
    if isinstance(lineage, Refusal):
        return lineage
    plans = _plan_tree(unit, stored, found, histories, rewind)
    if isinstance(plans, Refusal):
        return plans
    repair, journal = plans[0].repair, plans[0].end.journal
    left_behind = list(left_behind_warnings(stored.task_id, _left_behind(plans), histories))
    left_behind += _unknown_loser_warnings(unit.state, plans, histories)
    live = unit.state.tasks.live
    if unrepaired := unrepaired_warning(repair.abandoned, histories, live):
        left_behind.append(unrepaired)
    if gone := gone_warning(repair, histories):
        left_behind.append(gone)
    holds = unit.state.sequences.holds
    if holds and (held := hold_warning(_left_behind(plans), histories, holds)):
        left_behind.append(held)
    may_overlap = _may_overlap(unit.state, plans)
    may_lack_slot = any(_lacks_slot(unit, plan) for plan in plans)
    full_journal = _full_journal_warning(unit.state, plans)
    kept_failure, fallback = _kept_failure_warning(plans), _fallback_warning(plans)
    schedule = dict(stored.spec.tags).get(SCHEDULE_TAG, "")
    is_overtaken = precedes_chain(unit.state, schedule, stored.task_id)
    has_expired = is_expired(stored, unit.now.wall)
    has_expired_subtask = any(is_expired(plan.stored, unit.now.wall) for plan in plans[1:])
    has_late_subtask = any(loses_place(unit.state, plan.stored) for plan in plans[1:])
    warnings = (
        "it has expired, and a redrive runs it all the same" if has_expired else "",
        "" if lineage is None else lineage.warning,
        "" if lineage is None else out_of_turn_warning(unit.state, stored, lineage),
        skipped_warning(repair.forgotten),
        _failed_compensation_warning(repair, histories, live),
        *left_behind,
        _overwrite_warning(unit.state, stored),
        "a subtask has expired, and a redrive runs it all the same" if has_expired_subtask else "",
        _LATE_SUBTASK_WARNING if has_late_subtask else "",
        _OVERLAP_WARNING if may_overlap else "",
        _BRANCH_WARNING if has_failure_branch(unit.state, stored) else "",
        _CHAIN_WARNING if is_overtaken else "",
        _SLOT_WARNING if may_lack_slot else "",
        kept_failure,
        fallback,
        full_journal,
        *_order_warnings(repair),
    )
    answer = Redriven(
        changed=True,
        forgotten=repair.forgotten,
        repeated_steps=(*finished_steps(repair.forgotten), *repeated_below(repair, histories)),
        dropped_signals=(
            *(signal.name for signal in repair.dropped),
            *dropped_below(repair, histories),
        ),
        unread_signals=tuple(name for _, name, _ in journal.unread) if journal else (),
        redriven_subtasks=tuple(plan.stored.task_id for plan in plans[1:]),
        cancelled_subtasks=tuple(each for each in to_abandon(repair, live) if each in live),
        repeats_failure=any(plan.repair.repeats_failure for plan in plans),
        starter_waits=lineage is not None and lineage.role == Role.NONE,
        warnings=tuple(filter(None, warnings)),
        may_leave_work=bool(left_behind),
        has_full_journal=bool(full_journal),
        has_expired=has_expired or has_expired_subtask,
        has_late_subtask=has_late_subtask,
        may_overlap=may_overlap,
        may_lack_slot=may_lack_slot,
        may_repeat_failure=bool(kept_failure),
        may_repeat_sibling=bool(repair.possible_siblings),
        may_keep_follower=bool(repair.possible_followers),
        has_unfinished_sibling=bool(repair.unfinished_siblings),
        may_have_fallback=bool(fallback),
    )
    if not dry_run:
        if lineage is not None:
            return_to_tree(unit, stored, lineage)
        for plan in plans:
            _revive(unit, plan, histories)
        unit.newly_awaited.append(stored.task_id)
        if may_overlap:  # `needs_turn` could not see its subtasks before they were live
            unit.give_turn(unit.state.tasks.live.get(stored.task_id))
    return answer


def _full_journal_warning(state: State, plans: list[_Plan]) -> str:
    for plan in plans:
        if plan.end.journal is None or (plan.rewind is not None and not plan.rewind.entry):
            continue
        # The redrive's marker takes a row too. The size of a result that did not fit is unknown.
        size = state.settings.max_journal_bytes * (100 - WARN_PERCENT) // 100
        if limit := Journal.restored(plan.end.journal).limit_passed(state.settings, 2, size):
            return (
                f"the next step of task {plan.stored.task_id} runs, but may then fail because "
                f"{limit}; raise that limit first, or redrive from the start"
            )
    return ""


def _order_warnings(repair: Repair) -> Iterator[str]:
    if names := list(repair.possible_siblings):
        yield (
            "the journal does not show whether these steps began beside the entry or after it; "
            f"they run again with new idempotency keys: {listed(names)}"
        )
    if names := list(repair.unfinished_siblings):
        yield (
            "these unfinished steps may have taken effect, and run again with new idempotency "
            f"keys: {listed(names)}"
        )
    if names := list(repair.possible_followers):
        yield (
            "these steps are kept since they once ran beside the entry, but may have used its "
            f"result after an earlier redrive: {listed(names)}"
        )


def _fallback_warning(plans: list[_Plan]) -> str:
    for plan in plans:
        if names := list(plan.repair.possible_fallbacks):
            return (
                f"these steps of task {plan.stored.task_id} began but left no record; a fallback "
                "among them may have taken effect, although the failure before it is forgotten: "
                f"{listed(names)}"
            )
        if attempt := plan.repair.unreported_attempt:
            return (
                f"attempt {attempt} of task {plan.stored.task_id} ended without a report; if it "
                "began a fallback, that may have taken effect, although the failure before it is "
                "forgotten"
            )
    return ""


def _failed_compensation_warning(repair: Repair, histories: Histories, live: Container[int]) -> str:
    owed = owed_compensations(repair.forgotten, histories, live)
    if not owed:
        return ""
    return (
        "compensations that had failed or were cancelled are forgotten, "
        f"and cannot be redriven afterwards: {owed}"
    )


def _kept_failure_warning(plans: list[_Plan]) -> str:
    """Names only the first such failure of a tree, since the remedy is the same for all."""
    for plan in plans:
        if name := plan.repair.doubtful_failure:
            return (
                f"task {plan.stored.task_id} keeps the failure of {name!r}, as its handler may "
                "have begun to act on it; if it now fails with that, redrive again"
            )
    return ""


def _lacks_slot(unit: UnitOfWork, plan: _Plan) -> bool:
    """Whether a task returns with a fixed start that its pool has no room to book."""
    spec, end = plan.stored.spec, plan.end
    start = start_of(spec, plan.stored.created_at)
    is_rescheduled = end.journal is not None and end.journal.not_before is not None
    if start is None or start <= unit.now.wall or end.attempt or is_rescheduled:
        return False
    return is_fully_booked(unit.state.capacity.pools[spec.pool], spec, start)


def _left_behind(plans: list[_Plan]) -> list[int]:
    """The unsuccessful subtasks for which no wait opens again."""
    reopened = {wait.subtask for plan in plans for wait in plan.waits}
    entries = (entry for plan in plans for entry in (*plan.repair.kept, *plan.repair.forgotten))
    return [subtask for subtask in unsuccessful(entries) if subtask not in reopened]


def _unknown_loser_warnings(state: State, plans: list[_Plan], histories: Histories) -> list[str]:
    """A subtask that is gone and still contends has refused the redrive, so these all lose."""
    return [
        f"subtask {entry.subtask} loses {entry.first!r}, but was pruned or deleted; "
        "if a redrive of its own had made it succeed, undo its work yourself"
        for plan in plans
        for entry in plan.repair.reopened
        if entry.subtask
        and entry.subtask not in histories.subtasks
        and entry.subtask not in histories.outputs
        and entry.subtask not in state.tasks.live
    ]


def _overwrite_warning(state: State, stored: StoredTask) -> str:
    """A redrive makes an old task the latest of its sequence."""
    if not loses_place(state, stored):
        return ""
    name = stored.spec.sequence
    return f"it runs after any newer task of sequence {name!r}, and may overwrite that one's work"


def _may_overlap(state: State, plans: list[_Plan]) -> bool:
    """Whether an occurrence is kept apart from others neither by `needs_turn` nor by a sequence."""
    spec = plans[0].stored.spec
    name = dict(spec.tags).get(SCHEDULE_TAG, "")
    if spec.starter or not forbids_overlap(state, name):
        return False
    if spec.sequence:
        return not state.schedules.has_all_in(name, sequence_of(spec))
    awaited = (wait.subtask for plan in plans for wait in plan.waits)
    return any(plan.stored.spec.sequence for plan in plans) or uses_sequence(state, awaited)


def _plan_tree(
    unit: UnitOfWork, root: StoredTask, found: Found, histories: Histories, rewind: Rewind | None
) -> list[_Plan] | Refusal:
    """Checks a task and the subtasks that are redriven with it; starters come first."""
    plans: list[_Plan] = []
    queue = [root]
    for stored in queue:
        plan = _plan(unit, stored, found, histories, rewind if stored is root else None)
        if isinstance(plan, Refusal):
            if stored is root:
                return plan
            return Refusal(plan.reason, f"subtask {stored.task_id}: {plan.message}", plan.details)
        plans.append(plan)
        for wait in (*plan.waits, *_doubtful_losers(unit.state, plan, histories)):
            subtask = _ended_subtask(unit.state, wait, histories) if wait.subtask else None
            if isinstance(subtask, Refusal):
                return subtask
            if subtask is not None:
                queue.append(subtask)
    return plans


def _doubtful_losers(state: State, plan: _Plan, histories: Histories) -> list[JournalEntry]:
    """The losers of a reopened `first` that may have succeeded; `_ended_subtask` refuses each."""
    contending = {wait.subtask for wait in plan.waits}
    return [
        entry
        for entry in plan.repair.reopened
        if entry.subtask not in contending
        and entry.subtask not in state.tasks.live
        and (stored := histories.subtasks.get(entry.subtask)) is not None
        and (_has_succeeded(stored) or _has_ended_since(state, stored))
    ]


def _ended_subtask(
    state: State, wait: JournalEntry, histories: Histories
) -> StoredTask | Refusal | None:
    """The subtask of a reopened wait if it has to be redriven; None if it lives or succeeded."""
    task_id, name = wait.subtask, f"subtask {wait.name!r} (task {wait.subtask})"
    if is_compensating(state, task_id):
        return not_redrivable(task_id, "compensated", f"{name} is compensating")
    if task_id in state.tasks.live:
        return None
    stored = histories.subtasks.get(task_id)
    if stored is not None and _has_ended_since(state, stored):
        return changed_meanwhile(task_id)
    if task_id in histories.outputs:
        return None
    if stored is None or task_id in state.tasks.deleted or _has_succeeded(stored):
        entry = f"entry {wait.first!r}" if wait.first else "that entry"
        message = (
            f"{name} was pruned or deleted; a redrive from {entry} starts a new one, which "
            "repeats its finished steps with new idempotency keys"
        )
        return not_redrivable(task_id, "subtask_gone", message)
    return stored


def _has_ended_since(state: State, stored: StoredTask) -> bool:
    """Whether a task that is not live has ended, or ended again, since it was read."""
    if stored.change is None or stored.change.status < FIRST_TERMINAL:
        return True
    return not _has_succeeded(stored) and is_outdated(state, stored.change)


def _has_succeeded(stored: StoredTask) -> bool:
    return stored.change is not None and stored.change.status == Status.SUCCEEDED


def _plan(
    unit: UnitOfWork, stored: StoredTask, found: Found, histories: Histories, rewind: Rewind | None
) -> _Plan | Refusal:
    state, end = unit.state, stored.change
    assert end is not None
    # This comes first, since a journal that another redrive has replaced seems damaged.
    if not stored.damage and is_outdated(state, end):
        return Refusal(
            ErrorReason.NOT_TERMINAL, f"task {stored.task_id} was redriven and has ended since"
        )
    rows = _rows_of(end, histories)
    if stored.damage or rows is None:
        part = "rows" if stored.damage else "journal rows"
        message = f"stored {part} of task {stored.task_id} are damaged, and kept for salvage"
        return not_redrivable(stored.task_id, "damaged", message)
    refusal = _refusal(state, stored, end)
    if refusal is not None:
        return refusal
    unresumable = histories.unresumable.intersection(
        row.subtask for row in rows if row.subtask not in state.tasks.live
    )
    repair = plan_repair(end, rows, rewind, unresumable)
    if isinstance(repair, Refusal):
        return repair
    if rewind and (stale := stale_refusal(stored, repair, rewind)):
        return stale
    if rewind and (gone := gone_refusal(stored.task_id, repair, rewind, histories)):
        return gone
    edges = check_edges(state, stored, found)
    if isinstance(edges, Refusal):
        return edges
    if len(succeeded := winners(repair, histories.outputs)) > 1:
        one, other = succeeded[:2]
        message = (
            f"subtasks {one.subtask} and {other.subtask} have both succeeded, but only one can win "
            f"{one.first!r}; a redrive from that entry starts new ones"
        )
        return not_redrivable(other.subtask, "several_winners", message)
    waits = contenders(repair, end.journal, histories.outputs, unit.now.wall)
    # A task with subtasks or compensations to look after goes on where it was.
    live_parents = [] if waits or repair.compensations else edges[0]
    if stored.spec.sequence and (cycle := redrive_cycle(state, stored, dict(live_parents))):
        return cycle
    return _Plan(stored, end, rewind, repair, waits, live_parents, edges[1])


def _rows_of(end: StatusChanged, histories: Histories) -> Sequence[JournalEntry] | None:
    """The rows of a task's journal; None if some are missing."""
    count = 0 if end.journal is None else end.journal.rows
    rows = histories.journals.get(end.task_id, ())
    return rows[:count] if len(rows) >= count else None


def _refusal(state: State, stored: StoredTask, end: StatusChanged) -> Refusal | None:
    spec = stored.spec
    if end.superseded_by:
        message = f"task {stored.task_id} was superseded by task {end.superseded_by}"
        return not_redrivable(stored.task_id, "superseded", message)
    if not state.capacity.has_pool(spec.pool):
        return Refusal(ErrorReason.POOL_UNKNOWN, f"pool: there is no pool {spec.pool!r} any more")
    lacking = resources_refusal(state, spec, is_new=False)
    if lacking is not None and lacking.reason == ErrorReason.RESOURCE_UNKNOWN:
        return lacking
    if spec.key and state.tasks.keys.get(spec.key, stored.task_id) in state.tasks.live:
        return Refusal(ErrorReason.KEY_IN_USE, f"key: {spec.key!r} is the key of another live task")
    return None


def _pin_again(unit: UnitOfWork, task: Task, parents: tuple[int, ...]) -> None:
    """A key may name another parent by now, whose end does not list this child."""
    pin_parents(unit.state, task, parents)
    targets = {edge.target for edge in task.spec.dependencies}
    for parent in parents:
        if parent and parent not in targets and parent not in unit.state.tasks.live:
            save_link(unit, parent, task.id)


def _revive(unit: UnitOfWork, plan: _Plan, histories: Histories) -> None:
    state, spec, end = unit.state, plan.stored.spec, plan.end
    save_tombstone(unit, end.task_id, plan.stored)
    task = _adopt(unit, plan.stored, end)
    state.tally.redriven(task, end, unit.now.wall)
    journal = None
    has_journal = end.journal and (end.journal.rows or end.journal.tried)
    if has_journal or (plan.rewind and state.settings.store_journals):
        stored, rows = end.journal or JournalState(0, 0), histories.journals.get(task.id, ())
        journal = reopen_journal(unit, task, stored, rows, plan.repair, plan.rewind)
    keep_overrides(state, task, end.journal)
    has_children = end.children or task.id in state.graph.child_ids or task.id in state.graph.pinned
    if has_children and state.settings.store_journals:
        # Children that this end has released may ask for it, also after a redrive of their own.
        state.steps.journal(task).earlier_end = Ending(end.status, end.message, failure=end.failure)
    if spec.step_key_prefix:
        restore_keys(state, task, end)
    if (late := take_late(unit, task.id)) and plan.rewind is None:
        note_tried(unit, task, late)
    link = state.steps.subtasks.get(task.id)
    is_dormant = link is not None and link[0].id in state.trees.deferred
    if is_dormant or task.attempt:
        state.trees.defer(task)
    if is_dormant:
        state.steps.journal(task).dormant = True
    else:
        enter(unit, task)
    for child in end.children:
        state.graph.show_child(task.id, child)
        save_link(unit, task.id, child)
    for parent, condition in plan.live_parents:
        state.graph.add_edge(parent, task, condition)
    task.unmet = len(plan.live_parents)
    if spec.dependencies:
        _pin_again(unit, task, plan.parents)
    if journal is not None and plan.waits:
        task.due_at = task.miss_at = None
        state.unbook(task)
        journal.suspended = True  # which `take_turn` has to know before the waits open
        take_turn(unit, task)
        reopen_waits(unit, task, journal, plan.repair.reopened, plan.waits, histories.outputs)
        suspend(unit, task, journal)
    elif task.unmet:
        unit.transition(task, Cause.WAITS_FOR_PARENTS)
    else:
        settle(unit, task)
    unit.changed[task.id] = task
    if spec.key:
        key_arrived(unit, task)


def _adopt(unit: UnitOfWork, stored: StoredTask, end: StatusChanged) -> Task:
    """Puts an ended task into the tables of live ones, with a fresh budget and no status."""
    state, spec = unit.state, stored.spec
    retry = effective_retry(spec.retry, state.capacity.pools[spec.pool].retry)
    task = Task(
        id=stored.task_id,
        priority=spec.priority,
        since=unit.now.mono,
        demand=state.demand(spec),
        spec=spec,
        created_at=stored.created_at,
        attempt=end.attempt,
        attempts_max=end.attempt + retry.max_attempts,
        started_at=end.started_at,
        progress=end.progress,
        history=_closed(end.history),
        put_back=state.ids.take() if state.ids.left() else state.ids.last,
    )
    derive_instants(task)
    state.adopt(task)
    state.tasks.note_redriven(task)
    apply_overrides(state, task, end.journal)
    drop_past(task, unit.now.wall)
    if task.id in state.trees.branches:
        state.trees.touch(state.trees.branches[task.id])
    unit.closed_journals.pop(task.id, None)
    return task


def _closed(history: tuple[PastAttempt, ...]) -> tuple[PastAttempt, ...]:
    """Marks where a redrive came; a task that ended while it waited has no record of that end."""
    if not history:
        return history
    return (*history[:-1], msgspec.structs.replace(history[-1], was_last=True))


def is_outdated(state: State, change: StatusChanged) -> bool:
    """Whether a task was redriven and has ended again since this change was looked up."""
    ended = state.tasks.finished.get(change.task_id)
    if ended is None:
        is_readable = change.attempts_max > 0  # the stand-in for a damaged row has no `put_back`
        return is_readable and change.put_back < state.tasks.redriven.get(change.task_id, 0)
    if change.journal is not None and change.at != ended.finished_at:
        return True  # its journal has grown, even without an attempt
    return (ended.status, ended.attempt) != (change.status, change.attempt)


def lookups(state: State, target: TaskRef) -> tuple[list[int], list[str]]:
    """What of the store a redrive or a deletion needs: nothing for a live task."""
    if isinstance(state.tasks.resolve(target, None), Task):
        return [], []
    return ([], [target]) if isinstance(target, str) else ([target], [])
