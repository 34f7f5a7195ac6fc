"""Bulk redrives of graphs whose children have lower ids than their parents."""

from __future__ import annotations

import pytest

from cronoq_server.engine.effects import BulkResult
from cronoq_server.engine.events import Bulk, Submit, SubmitMode
from cronoq_server.engine.model import (
    BulkAction,
    Dependency,
    EdgeCondition,
    Status,
    TaskFilter,
    TaskSpec,
)
from tests.engine.harness import World, spec

PARENT = spec(key="parent")
CLEANUP = spec(dependencies=(Dependency("parent", EdgeCondition.ON_COMPLETE),))


def _cancelled(*specs: TaskSpec) -> tuple[World, list[int]]:
    world = World()
    world.ask(Submit(world.call(), list(specs), SubmitMode.BATCH, world.mono))
    world.ask(Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, 100))
    return world, sorted(world.ledger.ends)


def _page(world: World, limit: int = 100, after: int = 0, *, dry_run: bool = False) -> BulkResult:
    ended = [world.ledger.stored(i) for i in sorted(world.ledger.ends) if i > after]
    event = Bulk(
        call=world.call(),
        filter=TaskFilter(),
        action=BulkAction.RETRY,
        limit=limit,
        after=after,
        dry_run=dry_run,
        found=tuple(ended[:limit]),
        found_next=ended[limit - 1].task_id if len(ended) > limit else 0,
        parents={task.spec.key: task for task in ended if task.spec.key},
        later_parents=frozenset(task.task_id for task in ended[limit:]),
    )
    answer: BulkResult = world.ask(event)
    return answer


@pytest.mark.parametrize("condition", EdgeCondition)
def test_a_child_waits_for_a_later_parent(condition: EdgeCondition) -> None:
    """EN-116: the parent's old end neither starts nor refuses it, and its sequence keeps order."""
    child = spec(dependencies=(Dependency("parent", condition),), sequence="s")
    world, ids = _cancelled(child, spec(sequence="s"), PARENT)
    assert _page(world, dry_run=True).refused == 0
    assert _page(world).changed == 3
    assert [world.status(i) for i in ids] == [Status.BLOCKED, Status.BLOCKED, Status.READY]


def test_a_page_ends_before_a_child_whose_parent_is_beyond_it() -> None:
    """EN-116: the next page then has both."""
    world, (_, child, _) = _cancelled(spec(), CLEANUP, PARENT)
    first = _page(world, 2)
    second = _page(world, 2, first.next_after)
    assert (first.changed, second.changed, second.next_after) == (1, 2, 0)
    assert not first.warnings + second.warnings
    assert world.status(child) == Status.BLOCKED


def test_a_graph_that_fits_no_page_is_refused() -> None:
    """EN-116: the cursor still advances."""
    world, (child, _) = _cancelled(CLEANUP, PARENT)
    answer = _page(world, 1, dry_run=True)
    assert (answer.next_after, answer.refused) == (child, 1)
    assert len(answer.warnings) == 1
