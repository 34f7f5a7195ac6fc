"""Plausible bugs in trees, each with the invariant that it breaks."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any
from unittest import mock

from msgspec.structs import replace

from cronoq_server.engine.changes import outdated, tried
from cronoq_server.engine.model import Refusal, Status
from cronoq_server.engine.sequences import deadlocks, members, nesting, superseding, turns, undoing
from cronoq_server.engine.steps import compensation
from cronoq_server.engine.steps.repair import not_redrivable
from cronoq_server.engine.tasks import cancellation, selection
from cronoq_server.engine.trees import branches, following, lineage, recovery
from cronoq_server.engine.trees.table import Branch, Trees
from cronoq_server.engine.workers import aborted, reports, sessions
from tests.sim.mutants import Mutant, Patch
from tests.sim.trees.bulk_cancels import SELECTED
from tests.sim.trees.changes import CHANGED, GIVEN_BACK, TRIED
from tests.sim.trees.oracle import (
    COMPENSATION,
    DEBOUNCE,
    DEPENDANT,
    DRAINED,
    ENDS,
    LOSER,
    NO_CYCLE,
    OCCURRENCE,
    ORPHAN,
    REDRIVE,
    SEQUENCE,
)
from tests.sim.trees.redrives import ABANDONED, RECEIVED, REFUSED, UNDONE, WARNED
from tests.sim.trees.turns import EARLY, GAP, REOPENED, TURN, UNDO_TURN


def _around(function: Callable[..., Any], wrapper: Callable[..., Any]) -> Mutant:
    """Replaces a function in every engine module. `wrapper` also gets the original."""

    def mutant(patch: Patch) -> None:
        for name, module in list(sys.modules.items()):
            if (
                name.startswith("cronoq_server.engine.")
                and vars(module).get(function.__name__) is function
            ):
                patch(module, function.__name__, lambda *a, **k: wrapper(function, *a, **k))

    return mutant


def _returns(function: Callable[..., Any], value: Any = None) -> Mutant:
    return _around(function, lambda *_, **__: value)


def _no_tree_awaited(is_exempt: Callable[[Any], Any]) -> Mutant:
    return _around(
        following.awaited_tree,
        lambda real, state, task: None if is_exempt(task) else real(state, task),
    )


def _always_first(is_exempt: Callable[[Any, Any], Any]) -> Mutant:
    return _around(
        turns._is_first, lambda real, state, task: is_exempt(state, task) or real(state, task)
    )


def _has_reopened_waits(state: Any, task: Any) -> bool:
    journal = state.steps.journals.get(task.id)
    return task.id in state.trees.deferred and journal is not None and journal.suspended


def _every_dormant_holder_wakes(patch: Patch) -> None:
    real = deadlocks._WaitGraph.break_cycle_from

    def break_cycle_from(graph: Any, node: int) -> list[int]:
        return [node] if deadlocks._is_dormant_holder(graph._state, node) else real(graph, node)

    patch(deadlocks._WaitGraph, "break_cycle_from", break_cycle_from)


def _compensates_at_once(real: Callable[..., None], *arguments: Any) -> None:
    with mock.patch.object(Branch, "is_quiet", new=True):
        real(*arguments)


def _losers_cancelled_after_the_reports(patch: Patch) -> None:
    patch(reports, "cancel_abandoned", lambda _: None)
    patch(cancellation, "cancel_abandoned", lambda _: None)


def _abandoned_are_redriven(real: Callable[..., Any], state: Any, task: Any, stored: Any) -> Any:
    found = real(state, task, stored)
    is_abandoned = isinstance(found, Refusal) and dict(found.details).get("cause") in (
        "lost",
        "forgotten",
    )
    above = tuple(lineage._Starter(each, None, 0, False) for each in stored.starters.values())
    if is_abandoned and above and not above[-1].stored.spec.starter:
        return lineage.Lineage(above, lineage.Role.REDRIVEN, "it was abandoned")
    return found


def _changing(**fields: Any) -> Callable[..., Any]:
    """A wrapper that changes the result, unless that is a refusal."""

    def wrapper(real: Callable[..., Any], *arguments: Any) -> Any:
        found = real(*arguments)
        return found if isinstance(found, Refusal) else replace(found, **fields)

    return wrapper


def _refused_below_any_end(real: Callable[..., Any], state: Any, subtask: Any, *rest: Any) -> Any:
    if subtask.spec.starter in state.tasks.live:
        return real(state, subtask, *rest)
    return not_redrivable(subtask.task_id, "forgotten", "its starter has ended")


def _no_gap(status: Status) -> Mutant:
    return _around(
        members._leaves_gap, lambda real, state, task: task.status != status and real(state, task)
    )


def _giving_back_counts(
    real: Callable[..., None], unit: Any, session: Any, attempt: Any, change: str
) -> None:
    real(unit, session, attempt, change)
    attempt.task.attempts_max = max(attempt.task.attempts_max - 1, attempt.task.attempt + 1)


BREAKS: dict[str, tuple[Mutant, str]] = {
    "sequence-ignores-the-tree": (
        _around(branches.task_ended, lambda real, unit, task, _: real(unit, task, None)),
        SEQUENCE,
    ),
    "trees-not-recovered": (
        _around(recovery.restore_trees, lambda real, unit, _, *rest: real(unit, (), *rest)),
        SEQUENCE,
    ),
    "dependant-ignores-the-tree": (
        _no_tree_awaited(lambda task: task.spec.dependencies and not task.schedule),
        DEPENDANT,
    ),
    "occurrence-ignores-the-tree": (_no_tree_awaited(lambda task: task.schedule), OCCURRENCE),
    "redrive-ignores-the-tree": (_no_tree_awaited(lambda task: task.put_back), REDRIVE),
    "compensation-ignores-the-tree": (
        _around(compensation.advance, _compensates_at_once),
        COMPENSATION,
    ),
    "compensation-ignores-its-turn": (_returns(undoing._first_missing), UNDO_TURN),
    "dormant-subtask-does-not-join": (
        _around(undoing.take_turns, lambda _, unit, task: undoing.awaited_turn(unit.state, task)),
        UNDO_TURN,
    ),
    "redriven-subtask-outlives-its-starter": (_returns(branches._abandon_unlinked), ORPHAN),
    "losers-cancelled-after-the-reports": (_losers_cancelled_after_the_reports, LOSER),
    "abandoned-subtask-redriven": (
        _around(lineage.plan_lineage, _abandoned_are_redriven),
        ABANDONED,
    ),
    "redriven-after-compensation": (
        _around(lineage._read_starter, _changing(has_compensated=False)),
        UNDONE,
    ),
    "refused-below-any-end": (_around(lineage.plan_lineage, _refused_below_any_end), REFUSED),
    "wait-not-opened-again": (_returns(lineage._still_waits, value=False), RECEIVED),
    "no-warning": (_around(lineage.plan_lineage, _changing(warning="")), WARNED),
    "subtasks-reopen-at-once": (_always_first(_has_reopened_waits), REOPENED),
    "every-dormant-holder-wakes": (_every_dormant_holder_wakes, EARLY),
    "subtasks-ignore-their-turn": (
        _always_first(lambda _, task: task.spec.starter and not task.put_back),
        TURN,
    ),
    "debounced-subtask-supersedes": (
        _around(
            superseding._superseded_by,
            lambda real, state, spec: real(state, replace(spec, starter=0)),
        ),
        DEBOUNCE,
    ),
    "pages-are-independent": (_returns(selection.fence_before), SELECTED),
    "missed-task-holds-nothing": (_no_gap(Status.MISSED), GAP),
    "skipped-task-holds-nothing": (_no_gap(Status.SKIPPED), GAP),
    "drain-frees-the-sequence": (_returns(aborted.handler_left_running), DRAINED),
    "tried-steps-not-kept": (_returns(tried.note_tried), TRIED),
    "change-goes-to-any-worker": (lambda patch: patch(sessions, "CHANGES_PROTOCOL", 7), CHANGED),
    "giving-back-counts": (_around(outdated.given_back, _giving_back_counts), GIVEN_BACK),
    "subtask-waits-behind-its-starter": (_returns(nesting.key_to_pass, 0), ENDS),
    "cycles-of-sequences-not-found": (_returns(nesting.deadlock, ""), ENDS),
    "cycles-of-dependencies-not-found": (_returns(deadlocks._search, value=False), ENDS),
    "every-waiting-head-fails": (
        lambda patch: patch(deadlocks._WaitGraph, "break_cycle_from", lambda _, head: [head]),
        NO_CYCLE,
    ),
    "hung-handler-awaited-for-ever": (
        lambda patch: patch(Trees, "mark_hung", lambda *_: None),
        ENDS,
    ),
    "force-releases-nothing": (_returns(cancellation.release_tree), ENDS),
}

MUTANTS = {name: mutant for name, (mutant, _) in BREAKS.items()}
