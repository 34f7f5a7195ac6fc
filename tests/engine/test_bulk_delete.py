"""The counts of a bulk delete."""

from __future__ import annotations

import pytest

from cronoq_server.engine import events
from cronoq_server.engine.model import BulkAction, Dependency, EdgeCondition, TaskFilter
from tests.engine.harness import World, spec


@pytest.mark.parametrize("dry_run", [False, True])
def test_the_parent_of_a_live_task_is_counted_as_refused(dry_run):
    """A dry run promises only what the real call deletes."""
    world = World()
    parent, other = world.add(spec(), spec())
    world.add(spec(dependencies=(Dependency(parent, EdgeCondition.ON_COMPLETE),)))
    for task in (parent, other):
        world.ask(events.Cancel(world.call(), task))
    found = (world.ledger.stored(parent), world.ledger.stored(other))

    answer = world.ask(
        events.Bulk(world.call(), TaskFilter(), BulkAction.DELETE, 10, dry_run=dry_run, found=found)
    )

    assert (answer.matched, answer.refused, answer.changed) == (2, 1, 0 if dry_run else 1)
