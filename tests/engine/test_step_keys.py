"""The step keys of subtasks and occurrences, through lost commits, redrives and older workers."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cronoq_server.api.messages.worker_frames import COLUMNS_MIN, lease_columns
from cronoq_server.api.webhooks.requests import message_id_of
from cronoq_server.engine.events import (
    BackfillSchedule,
    Failed,
    RemoveSchedule,
    Restarted,
    SlotsSet,
)
from cronoq_server.engine.model import SECOND, EntryKind, Overlap, Rewind, Status
from cronoq_server.stores.forks import FORK_TERMS
from tests.engine.harness import spec
from tests.engine.journals import Journals, subtask
from tests.engine.test_schedules import MINUTE, put, stored


def start(protocol=8):
    """A running starter."""
    return Journals().start(slots=32, protocol=protocol)


def call(world, starter, name):
    """Has a running task start a subtask; returns its id."""
    with world.acting_as(starter):
        world.suspend(subtask(name))
    return world.subtasks[-1]


def key_start(world, task):
    """What the keys of the running attempt begin with."""
    assert world.status(task) == Status.RUNNING
    lease = world.lease_of(task)
    return lease.step_key_prefix or lease.task_id, lease.generation


def fail_and_replace_the_worker(world, task, protocol):
    """The attempt fails, and another leader with another worker takes over."""
    world.report(world.worker, Failed(world.lease_of(task).lease, "broken"))
    world.protocol = protocol
    world.fail_over()
    world.advance(5 * SECOND)


def test_subtasks_that_are_created_again_after_a_loss_have_their_keys():
    """WP-88."""
    world = start()
    world.suspend()
    world.report(world.worker, Failed(world.held, "broken"))
    replica, runs = world.ledger.copy(), []
    for _ in range(2):
        world.ledger = replica.copy()
        world.settings = replace(world.settings, epoch=world.settings.epoch + FORK_TERMS)
        world.fail_over()
        world.advance(5 * SECOND)
        child = call(world, world.task, "pay")
        child_keys = key_start(world, child)
        grandchild = call(world, child, "pay")
        runs.append(({child, grandchild}, child_keys, key_start(world, grandchild)))

    (lost_ids, *lost_keys), (new_ids, *new_keys) = runs
    assert lost_ids.isdisjoint(new_ids)
    assert new_keys == lost_keys
    assert new_keys[0] != new_keys[1]
    assert new_keys[0] == ("slf7jtiqqpqubuxfgsdt", 0)  # the same in every release


def test_subtasks_of_other_names_starters_and_generations_have_other_keys():
    """A restart and going back each begin a generation."""
    world = start()
    other = world.add(spec())
    found = [key_start(world, call(world, other, "pay"))]
    for name in ("pay", "ship"):
        found.append(key_start(world, call(world, world.task, name)))
        world.end(world.subtasks[-1])

    world.report(world.worker, Restarted(world.held, b"", ""))
    found.append(key_start(world, call(world, world.task, "pay")))
    world.end(world.subtasks[-1])
    for rewind in (Rewind("pay"), Rewind()):
        world.give_up()
        world.redrive(rewind)
        found.append(key_start(world, call(world, world.task, "pay")))
        world.end(world.subtasks[-1])

    assert len(set(found)) == len(found) == 6


def test_a_compensation_has_other_keys_than_the_subtask_of_its_name():
    """Steps and waits have separate names."""
    world = start()
    paying = key_start(world, call(world, world.task, "pay"))
    world.end(world.subtasks[-1])
    world.record("pay", compensation=spec("refund"))
    world.give_up()
    world.read_journals()

    assert world.ledger.journals[world.task][-1].kind == EntryKind.COMPENSATION
    refunding = key_start(world, world.subtasks[-1])
    assert refunding != paying
    assert refunding[0] != world.subtasks[-1]


@pytest.mark.parametrize("protocol", [7, 8])
def test_only_going_back_changes_the_keys_of_a_redriven_subtask(protocol):
    """On whichever worker it began."""
    world = start(protocol)
    child = call(world, world.task, "pay")
    prefix, _ = key_start(world, child)
    for rewind, generation in ((None, 0), (Rewind(), 1), (None, 1)):
        world.end(child, failure="declined")
        world.protocol = 8
        world.fail_over()
        world.advance(60 * SECOND)
        if world.status(world.task) == Status.RUNNING:
            world.give_up(waits=["pay"])
        world.redrive(rewind, child)
        assert key_start(world, child) == (prefix, generation)


def test_a_subtask_that_began_on_an_older_worker_keeps_the_keys_with_its_id():
    """WP-88."""
    world = start(protocol=7)
    child = call(world, world.task, "pay")
    assert key_start(world, child) == (child, 0)

    for protocol in (8, 7):
        fail_and_replace_the_worker(world, child, protocol)
        assert key_start(world, child) == (child, 0)


@pytest.mark.parametrize("event", ["retry", "failover", "redrive"])
def test_a_subtask_that_began_with_its_prefix_goes_to_no_older_worker(event):
    """That worker would put the id into the keys."""
    world = start()
    world.suspend(subtask("pay"), subtask("ship"))
    child = world.subtasks[0]
    before = key_start(world, child)
    world.step(SlotsSet(world.worker, 0))
    world.join(protocol=7)
    if event == "failover":
        fail_and_replace_the_worker(world, child, 7)
    elif event == "redrive":
        world.end(child, failure="declined")
        world.redrive(task=child)
    else:
        world.report(world.worker, Failed(world.lease_of(child).lease, "broken"))
        world.advance(5 * SECOND)

    assert world.status(child) == Status.READY
    world.join(protocol=8)
    assert key_start(world, child) == before


def test_a_subtask_that_an_earlier_release_stored_has_the_keys_with_its_id():
    """It may have run already."""
    world = start()
    world.step(SlotsSet(world.worker, 0))
    child = call(world, world.task, "pay")
    row = world.ledger.rows[child]
    world.ledger.rows[child] = replace(row, spec=replace(row.spec, step_key_prefix=""))
    world.fail_over()

    assert key_start(world, child) == (child, 0)


def test_leases_in_columns_have_their_own_prefixes():
    """The prefix is part of what leases share."""
    world = start()
    world.suspend(*(replace(subtask(), name=f"part {n}") for n in range(COLUMNS_MIN)))
    leases = [world.lease_of(task) for task in world.subtasks]

    (message,) = lease_columns(leases, 30 * SECOND, 1 << 20, task_columns=True)
    columns = message.lease_columns
    sent = [columns.shared[index].step_key_prefix for index in columns.shared_indexes]
    assert sent == [lease.step_key_prefix for lease in leases]
    assert len(set(sent)) == COLUMNS_MIN


def next_occurrence(world):
    """Sets the clock to the next instant, so that no lease expires; returns the task."""
    world.jump_wall(stored(world).next_at - world.wall)
    return stored(world).last_task


def test_occurrences_that_are_created_again_after_a_loss_have_their_keys():
    """Also their subtasks, and although a put in between was lost. A namesake has others."""
    world = start()
    put(world, overlap=Overlap.ALLOW)
    replica, wall, runs = world.ledger.copy(), world.wall, []
    for change in ("put again", "none", "remove and put"):
        world.ledger, world.wall = replica.copy(), wall + 1
        world.settings = replace(world.settings, epoch=world.settings.epoch + FORK_TERMS)
        world.fail_over()
        world.join(32, protocol=8)
        if change == "remove and put":
            world.ask(RemoveSchedule(world.call(), "s"))
        if change != "none":
            put(world, overlap=Overlap.ALLOW)
        task = next_occurrence(world)
        keys = [key_start(world, task), key_start(world, call(world, task, "pay"))]
        runs.append([*keys, key_start(world, next_occurrence(world))])

    assert runs[0] == runs[1]
    assert len({*runs[0], *runs[2]}) == 6


def test_a_backfill_has_the_keys_with_its_ids():
    """It may repeat an instant on purpose."""
    world = start()
    put(world)
    world.ask(BackfillSchedule(world.call(), "s", world.wall - MINUTE, world.wall))
    task = stored(world).last_task
    assert key_start(world, task) == (task, 0)


def test_an_occurrence_that_began_on_an_older_worker_keeps_the_keys_with_its_id():
    """WP-88."""
    world = start(protocol=7)
    put(world)
    task = next_occurrence(world)
    fail_and_replace_the_worker(world, task, 8)
    assert key_start(world, task) == (task, 0)


def test_a_webhook_id_outlasts_a_loss_but_no_redrive():
    """It also differs in another store, whose root has the same id."""
    world = start(protocol=7)
    put(world)
    world.report(world.worker, Failed(world.held, "broken"))
    replica, wall, runs = world.ledger.copy(), world.wall, []
    for number, younger_by in enumerate((0, 0, 1)):
        world.ledger, world.wall = replica.copy(), wall + number
        root = world.ledger.rows[world.task]
        world.ledger.rows[world.task] = replace(root, created_at=root.created_at + younger_by)
        world.settings = replace(world.settings, epoch=world.settings.epoch + FORK_TERMS)
        world.fail_over()
        world.step(SlotsSet(world.worker, 32))
        world.advance(5 * SECOND)
        child = call(world, world.task, "pay")
        runs.append([message_id_of(world.lease_of(t)) for t in (child, next_occurrence(world))])
    assert runs[0] == runs[1]

    ids = {*runs[0], runs[2][0]}
    for rewind in (None, Rewind()):
        world.end(child, failure="declined")
        world.give_up(waits=["pay"])
        world.redrive(rewind)
        child = call(world, world.task, "pay") if rewind else child
        ids.add(message_id_of(world.lease_of(child)))
    assert len(ids) == 5


@pytest.mark.parametrize("protocols", [(4, 8), (8, 4)])
def test_without_journals_a_prefix_is_only_for_the_webhook_id(protocols):
    """Any worker may get the retry, and has the same keys."""
    world = Journals(store_journals=False).start(protocol=protocols[0], step_key_prefix="sabc")
    assert key_start(world, world.task) == (world.task, 0)
    fail_and_replace_the_worker(world, world.task, protocols[1])

    assert key_start(world, world.task) == (world.task, 0)
    assert world.lease_of(world.task).spec.step_key_prefix == "sabc"
    assert world.ledger.changes[world.task].journal is None
