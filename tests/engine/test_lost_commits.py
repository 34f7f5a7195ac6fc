"""What a worker brings along from commits that the store has lost."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cronoq_server.engine.events import Completed, FeedsWritten
from cronoq_server.engine.model import SECOND, RetryPolicy, Status
from cronoq_server.stores.forks import FORK_TERMS, Fork, Lineage
from tests.engine.harness import World, spec


@pytest.mark.parametrize("skipped_epochs", [FORK_TERMS, -1])
def test_a_lost_attempt_is_fenced_and_its_report_ignored(skipped_epochs: int) -> None:
    """The new attempt has the same number. Even a repeated epoch gives it a higher lease."""
    world = World(checks=False)
    task = world.add(spec())
    replica = world.ledger.copy()
    old = world.join()
    lost, before = world.lease(old), world.joined[old]

    world.ledger = replica
    world.settings = replace(world.settings, epoch=world.settings.epoch + skipped_epochs)
    world.crash()
    world.joined[old] = before
    session = world.resume(old, lost.lease, slots=2)
    again = world.lease(session)
    assert (again.task_id, again.attempt) == (task, lost.attempt)
    assert again.lease > lost.lease

    world.report(session, Completed(lost.lease, b"stale", ""))
    assert world.status(task) == Status.RUNNING


def test_tokens_rise_from_term_to_term_whatever_the_clocks_do() -> None:
    """Through long terms, forks that are dated too early, and raises."""
    world = World(checks=False)
    world.add(*[spec()] * 8)
    tokens = [world.lease(world.join()).lease]
    lineage, epoch, position = Lineage(), world.settings.epoch, 5
    for years, keeps_cursors in ((56, True), (0, False), (55, True)):
        at, start = years * 365 * 86_400 * SECOND, (len(lineage.forks) + 1) << 40
        fork = Fork(start, at, "", epoch, position, 0, 0, keeps_cursors)
        lineage, position = Lineage(forks=(*lineage.forks, fork)), start
        epoch += FORK_TERMS if keeps_cursors else 4096
        for commits in (10**9, 0):
            epoch += 1
            floor = lineage.lease_floor(epoch, position)
            world.settings = replace(world.settings, epoch=epoch - 1, lease_floor=floor)
            world.crash()
            first = world.lease(world.join()).lease
            tokens += [first, first + 1000 * commits + 1]
            position += commits
    assert tokens == sorted(set(tokens))
    assert tokens[-1] < 1 << 63


@pytest.mark.parametrize(("apart_s", "commits"), [(15, 0), (86_400, 10**8)])
def test_tokens_rise_after_a_restore_that_undoes_many_forks(apart_s: int, commits: int) -> None:
    """No server remembers them, and it comes a second after the last."""
    forks, at, epoch, position = [], 56 * 365 * 86_400 * SECOND, 1, 5
    for history in range(1, 30):
        at += apart_s * SECOND
        forks.append(Fork(history << 40, at, "", epoch, position, 0, 0))
        epoch, position = epoch + FORK_TERMS + 1, (history << 40) + commits
    lost = Lineage(forks=tuple(forks)).lease_floor(epoch + 1, forks[-1].position)

    restored = Lineage(forks=(Fork(1 << 40, at + SECOND, "", 1, 5, 0, 0),))
    assert restored.lease_floor(FORK_TERMS + 2, 1 << 40) > lost


@pytest.mark.parametrize(("cause", "number"), [("", 1), ("wrote", 2), ("was taken over", 2)])
def test_a_nack_keeps_the_number_only_if_nothing_was_written(cause: str, number: int) -> None:
    """EN-50: also through a failover, and at no cost to the budget."""
    world = World()
    task = world.add(spec(retry=RetryPolicy(max_attempts=2)))
    session = world.join()
    lease = world.lease(session).lease
    if cause == "wrote":
        world.step(FeedsWritten(session, ((task, 1),)))
    elif cause:
        before = world.joined[session]
        world.crash()
        world.joined[session] = before
        session = world.resume(session, lease)
    world.nack(session, lease)
    world.crash()

    assert world.lease(world.join()).attempt == number
    assert world.view(task).attempts_max == number + 1


@pytest.mark.parametrize(("lost", "number"), [(1, 2), (3, 4), (1 << 31, 1)])
def test_a_number_with_lost_entries_is_skipped(lost: int, number: int) -> None:
    """EN-50: at no cost to the budget, and within bounds."""
    world = World()
    task = world.add(spec(retry=RetryPolicy(max_attempts=2)))
    world.step(FeedsWritten(world.join(0), (), ((task, lost),)))

    assert world.lease(world.join()).attempt == number
    assert world.view(task).attempts_max == number + 1
