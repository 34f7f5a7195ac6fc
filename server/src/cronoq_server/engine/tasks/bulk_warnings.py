"""The warnings of a bulk redrive. They name no task, so that those of all pages can be merged."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from cronoq_server.engine.core.state import State
from cronoq_server.engine.dependencies.restoring import has_failure_branch, unchecked_conditions
from cronoq_server.engine.effects import Redriven
from cronoq_server.engine.events import Bulk
from cronoq_server.engine.filters import SCHEDULE_TAG
from cronoq_server.engine.model import EdgeCondition, ErrorReason, Refusal, Status
from cronoq_server.engine.mutations import StoredTask
from cronoq_server.engine.schedules.redriven import precedes_chain
from cronoq_server.engine.sequences.members import loses_place
from cronoq_server.engine.steps.registrations import skipped_warning
from cronoq_server.engine.steps.repair import failed_compensations

_BY_CAUSE: Final = {
    "compensated": (
        "compensations may have undone their work; "
        "redrive them from their start or their first compensation"
    ),
    "stale_compensation": (
        "a compensation that they keep may not undo the new run; redrive them from its entry"
    ),
    "several_winners": "several subtasks of a `first` have succeeded; redrive them from its entry",
    "subtask_gone": (
        "a subtask was pruned or deleted, and a new one would repeat its finished steps; "
        "a task's own dry run says how to start one"
    ),
    "superseded": "they or their subtasks were superseded",
    "holds_sequence": (
        "they hold a sequence and depend on a task behind them; "
        "release the sequence, then redrive them"
    ),
    "damaged": "their stored rows are damaged",
}
_BY_REASON: Final = {
    ErrorReason.INVALID_FIELD: "their journals have no entry of that name",
    ErrorReason.KEY_IN_USE: "other live tasks have their keys",
    ErrorReason.POOL_UNKNOWN: "a pool that they need is gone",
    ErrorReason.RESOURCE_UNKNOWN: "a resource that they need is gone",
    ErrorReason.DEPENDENCY_IMPOSSIBLE: "a parent did not end as they require",
    ErrorReason.DEPENDENCY_UNKNOWN: "a parent is not stored, and may not have failed",
    ErrorReason.CYCLE: "they would wait in a cycle with a task of their sequence",
    ErrorReason.NOT_TERMINAL: "they changed during this call",
    ErrorReason.QUEUE_FULL: "they need too much memory",
}


def refusal_warning(refusal: Refusal) -> str:
    """Why tasks are not redriven."""
    why = _BY_CAUSE.get(dict(refusal.details).get("cause", "")) or _BY_REASON.get(refusal.reason)
    return f"some tasks are refused because {why or 'of a cause that their own dry run names'}"


def warnings_before(state: State, event: Bulk, stored: StoredTask) -> Iterator[str]:
    """Those that follow from the state before a task's redrive."""
    # The conditions of a task that has run were met then.
    has_run = stored.change is not None and stored.change.attempt > 0
    unchecked = unchecked_conditions(state, stored, event.parents)
    if not has_run and unchecked - {EdgeCondition.ON_COMPLETE}:
        yield "some parents are not found, and count as satisfied however they ended"
    elif unchecked:
        yield "some parents are not found, so their outcomes cannot be read"
    if precedes_chain(state, dict(stored.spec.tags).get(SCHEDULE_TAG, ""), stored.task_id):
        yield "some chains were repaired, so later occurrences may have run first"
    if has_failure_branch(state, stored):
        yield "some `on_failure` children go on, even if their parents now succeed"
    if loses_place(state, stored):
        yield "some tasks run after any newer task of their sequence, and may overwrite its work"


def warnings_after(event: Bulk, done: Redriven) -> Iterator[str]:
    """Those that follow from its answer."""
    if skipped_warning(done.forgotten):
        yield "some compensations that never ran are forgotten; a task's own dry run names them"
    repaired = event.histories.repaired if event.histories else ()
    if any(task_id not in repaired for task_id in failed_compensations(done.forgotten)):
        yield (
            "some compensations that had failed or were cancelled are forgotten, "
            "and cannot be redriven afterwards"
        )
    if done.may_leave_work:
        yield (
            "some subtasks may be left with failed or skipped compensations, "
            "a hold on their sequence or an unknown end; see a task's own dry run"
        )
    if event.rewind is None and done.dropped_signals:
        yield "some signals are dropped; if one had an id, send it again with a new one"
    elif done.dropped_signals:
        yield "some signals that were received are dropped, and must be sent again"
    if done.has_expired:
        yield "some tasks have expired, and a redrive runs them all the same"
    if done.has_late_subtask:
        yield "some subtasks run after any newer task of their sequence, and may overwrite its work"
    if done.has_full_journal:
        yield "some journals are nearly full, so their next step may run without being recorded"
    if done.may_overlap:
        yield "some tasks may run beside others of their schedule, whatever its overlap"
    if done.may_lack_slot:
        yield "some fixed starts get no reserved slot, as their pool is fully booked at that time"
    if done.may_repeat_sibling:
        yield (
            "some finished steps may have begun beside the entry, "
            "but run again with new idempotency keys"
        )
    if done.has_unfinished_sibling:
        yield "some unfinished steps may have taken effect, and run again with new idempotency keys"
    if done.may_keep_follower:
        yield (
            "some finished steps are kept since they once ran beside the entry, "
            "but may have used its result after an earlier redrive"
        )
    if done.may_have_fallback:
        yield (
            "some tasks forget a failure whose fallback may have taken effect without a record; "
            "a task's own dry run names it"
        )
    if done.may_repeat_failure:
        yield (
            "some tasks keep a failure that their handlers may have begun to act on; "
            "if they now fail with it, redrive them again"
        )
    if done.repeats_failure:
        yield "some tasks will replay to the same recorded failure unless their code has changed"


def ended_children(state: State, parents: Sequence[StoredTask]) -> tuple[int, ...]:
    """The children that are skipped, or that only the store knows."""
    children: set[int] = set()
    for parent in parents:
        children.update(parent.change.children if parent.change else ())
        children.update(state.graph.child_ids.get(parent.task_id, ()))
    live, finished = state.tasks.live, state.tasks.finished
    return tuple(
        child
        for child in sorted(children)
        if child not in live and (child not in finished or finished[child].status == Status.SKIPPED)
    )
