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


def _cancelled(*specs: TaskSpec) -> tuple[World, list[int]]:
    world = World()
    world.ask(Submit(world.call(), list(specs), SubmitMode.BATCH, world.mono))
    world.ask(Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, 100))
    return world, sorted(world.ledger.ends)


def _page(world: World, *, dry_run: bool = False) -> BulkResult:
    ended = [world.ledger.stored(i) for i in sorted(world.ledger.ends)]
    event = Bulk(
        call=world.call(),
        filter=TaskFilter(),
        action=BulkAction.RETRY,
        limit=100,
        dry_run=dry_run,
        found=tuple(ended),
        parents={task.spec.key: task for task in ended if task.spec.key},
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
