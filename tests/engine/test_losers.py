"""A subtask loses a `first` only by being cancelled."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cronoq_server.engine import events
from cronoq_server.engine.model import SECOND, BulkAction, ErrorReason, Rewind, Status, TaskFilter
from cronoq_server.engine.tasks import readiness
from cronoq_server.runtime.histories import HistoryLoader
from cronoq_server.stores.codec import quarantined
from tests.engine.harness import spec
from tests.engine.journals import receive, sleep, subtask
from tests.engine.trees import Trees


class LedgerReader:
    """The reads of a store that a redrive makes, answered from a world's ledger."""

    def __init__(self, ledger):
        self._ledger = ledger

    async def load_tasks(self, ids):
        """See `Store.load_tasks`."""
        return [self._ledger.stored(each) for each in ids if each in self._ledger.rows]

    async def load_journal(self, task_id):
        """See `JournalStore.load_journal`."""
        return list(self._ledger.journals[task_id])


def successes(world, *tasks):
    """One message in which these tasks succeed."""
    reports = [events.Completed(world.lease_of(task).lease, b"", "") for task in tasks]
    return events.AttemptsReported(world.worker, reports)


@pytest.mark.parametrize("winner", ["timer", "timer behind others", "signal"])
def test_success_in_the_step_of_the_decision_comes_too_late(winner, monkeypatch):
    """EN-237."""
    world = Trees(checks=False)
    world.task = world.add(spec())
    waits = subtask("courier"), sleep(length=SECOND), receive()
    (courier,) = world.waits(world.task, *waits, first="race")
    world.registers(courier)
    if winner == "signal":
        world.step(events.Signal(world.call(), world.task, "go"), successes(world, courier))
    else:
        if winner == "timer behind others":
            monkeypatch.setattr(readiness, "STEP_TIMERS_MAX", 0)
        world.wall += SECOND
        world.step(successes(world, courier))
        monkeypatch.undo()
    world.end(world.compensation())

    assert world.status(courier) == Status.CANCELLED


def test_of_several_successes_in_one_message_only_the_first_counts():
    """EN-237: also below the loser."""
    world = Trees()
    world.task, other = world.add(spec(), spec())
    winner, loser, starter = world.waits(world.task, *map(subtask, "abc"), first="race")
    below = world.starts(starter)
    world.step(successes(world, other, winner, loser, below))

    assert [world.status(each) for each in (other, winner)] == [Status.SUCCEEDED] * 2
    assert [world.status(each) for each in (loser, starter, below)] == [Status.CANCELLED] * 3


def test_failure_that_wins_cancels_a_success_later_in_its_message():
    """EN-237."""
    world = Trees()
    world.task = world.add(spec())
    winner, loser = world.waits(world.task, *map(subtask, "ab"), first="race")
    failure = events.Failed(world.lease_of(winner).lease, "no", permanent=True)
    world.report(world.worker, failure, *successes(world, loser).reports)

    assert (world.status(winner), world.status(loser)) == (Status.FAILED, Status.CANCELLED)


@pytest.mark.parametrize("repaired", [1, 2])
def test_reopened_first_never_makes_a_loser_of_a_subtask_that_has_succeeded(repaired):
    """EN-237."""
    world = Trees()
    world.task = world.add(spec())
    parts = world.waits(world.task, receive(), *map(subtask, "ab"), first="race")
    world.force(world.task)
    for part in parts:
        world.handler_returns(part)
    for part in parts[-repaired:]:
        world.redrive(task=part)
        world.end(part, b"done")
    answer = world.redrive()

    if repaired == 1:
        assert [name for name, (_, content) in world.entries().items() if content] == ["b"]
    else:
        assert dict(answer.details)["cause"] == "several_winners"


def expired_race(**settings):
    """A world whose task was cancelled in a race with a timer that has passed, and the subtask."""
    world = Trees(**settings)
    world.task = world.add(spec())
    late = events.WaitSpec("late", limit_at=world.wall + SECOND)
    (courier,) = world.waits(world.task, subtask("courier"), late, first="race")
    world.force(world.task)
    world.handler_returns(courier)
    world.advance(SECOND)
    return world, courier


def test_reopened_first_warns_of_a_loser_that_is_gone():
    """It may have succeeded, but a refusal would also block every pruned, cancelled one."""
    world, courier = expired_race()
    event = world.redrive_event(None)
    del event.histories.subtasks[courier]
    (warning,) = world.ask(event).warnings

    assert str(courier) in warning


@pytest.mark.parametrize("of_starter", [False, True])
def test_redrive_that_was_overtaken_is_refused_after_the_record_has_left_memory(of_starter):
    """It would run a succeeded task again, or make a loser of it."""
    world, courier = expired_race(finished_max=0)
    overtaken = world.redrive_event(None, task=world.task if of_starter else courier)
    world.redrive(task=courier)
    world.end(courier, b"done")
    world.advance(1)

    assert world.ask(overtaken).reason == ErrorReason.NOT_TERMINAL


def test_bulk_delete_takes_a_redriven_task_whose_end_is_damaged():
    """The store's stand-in for that end names no redrive."""
    world, courier = expired_race(finished_max=0)
    world.redrive(task=courier)
    world.end(courier, b"done")
    world.advance(1)
    damaged = replace(world.ledger.stored(courier), change=quarantined(courier, world.wall))
    page = events.Bulk(world.call(), TaskFilter(), BulkAction.DELETE, 10, found=(damaged,))

    assert world.ask(page).changed == 1


@pytest.mark.parametrize("read", ["cancelled", "running", "without its output"])
def test_reopened_first_does_not_overlook_a_success(read):
    """EN-237: the timer would win, since the redrive has read no output of the subtask."""
    world, courier = expired_race()
    redrives = {"cancelled": world.redrive_event(None)}
    world.redrive(task=courier)
    redrives["running"] = world.redrive_event(None)
    world.end(courier, b"done")
    redrives["without its output"] = world.redrive_event(None)
    redrives[read].histories.outputs.clear()
    cause = dict(world.ask(redrives[read]).details)["cause"]

    assert cause == ("subtask_gone" if read == "without its output" else "changed")


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("how", ["lost", "interrupted", "loses now", "forgotten", "undone", "runs"])
async def test_redrive_names_the_skipped_compensation_of_a_subtask_that_it_leaves(how, is_nested):
    """A subtask that runs again keeps its compensation."""
    world = Trees()
    world.task = world.add(spec())
    late = events.WaitSpec("late", limit_at=world.wall + SECOND)
    (courier,) = world.waits(world.task, subtask("courier"), late, first="race")
    undoer = world.starts(courier) if is_nested else courier
    world.registers(undoer)
    world.waits(undoer, receive())
    if how in ("lost", "interrupted", "undone"):
        world.advance(SECOND)
    if how == "interrupted":
        world.compensation()
    elif how == "undone":
        world.end(world.compensation())
    world.force(world.task)
    if how == "loses now":
        world.advance(SECOND)
    event = world.redrive_event(Rewind("") if how == "forgotten" else None, dry_run=True)
    loader = HistoryLoader(LedgerReader(world.ledger), 2**20)
    await loader.add(event.found[world.task], event.rewind)
    answer = world.ask(replace(event, histories=loader.histories))

    named = [warning.rpartition(": ")[2] for warning in answer.warnings]
    assert named == ([] if how in ("undone", "runs") else [f"'undo' of task {undoer}"])


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("is_repaired", [False, True])
async def test_going_back_names_the_failed_compensation_of_a_subtask(is_repaired, is_nested):
    """It cannot be redriven once a starter above it is forgotten. A bulk redrive warns too."""
    world = Trees()
    world.task = world.add(spec())
    leg = world.starts(world.task)
    undoer = world.starts(leg) if is_nested else leg
    world.registers(undoer)
    world.waits(undoer, receive())
    world.cancel(world.task)
    undo = world.compensation()
    world.end(undo, failure="down")
    if is_repaired:
        world.redrive(task=undo)
        world.end(undo)
    event = world.redrive_event(Rewind(""), dry_run=True)
    stored = event.found[world.task]
    loader = HistoryLoader(LedgerReader(world.ledger), 2**20)
    await loader.add(stored, event.rewind)
    single = world.ask(replace(event, histories=loader.histories))
    page = events.Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 9, found=(stored,))
    bulk = world.ask(replace(page, rewind=event.rewind, histories=loader.histories))

    expected = [] if is_repaired else [True]
    assert [f"undo (task {undo})" in each for each in single.warnings] == expected
    assert ["failed or skipped compensations" in each for each in bulk.warnings] == expected


async def test_redrive_says_that_it_has_not_checked_all_that_it_leaves(monkeypatch):
    """Each tree of a page has its own limit, and a bulk redrive warns too."""
    monkeypatch.setattr("cronoq_server.runtime.histories.ROWS_AT_ONCE", 2)
    world = Trees()
    loader = HistoryLoader(LedgerReader(world.ledger), 2**20)
    for names, is_cut in ("abc", True), ("ab", False):
        world.task = world.add(spec())
        world.waits(world.task, *map(subtask, names))
        world.force(world.task)
        event = world.redrive_event(Rewind(""), dry_run=True)
        stored = event.found[world.task]
        await loader.add(stored, event.rewind)
        single = world.ask(replace(event, histories=loader.histories))
        page = events.Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 9, found=(stored,))
        bulk = world.ask(replace(page, rewind=event.rewind, histories=loader.histories))

        assert ["to check them all" in each for each in single.warnings] == [True] * is_cut
        assert ["skipped compensations" in each for each in bulk.warnings] == [True] * is_cut


@pytest.mark.parametrize("rewind", [None, Rewind("")])
async def test_going_back_names_a_failed_compensation_below_a_success(rewind):
    """The subtask in between has handled the failure, and its own registration is not owed."""
    world = Trees()
    world.task = world.add(spec())
    leg = world.starts(world.task)
    world.registers(leg)
    undoer = world.starts(leg)
    world.registers(undoer)
    world.end(undoer, failure="full")
    undo = world.compensation()
    world.end(undo, failure="down")
    world.end(leg)
    world.cancel(world.task)
    event = world.redrive_event(rewind, dry_run=True)
    loader = HistoryLoader(LedgerReader(world.ledger), 2**20)
    await loader.add(event.found[world.task], rewind)
    answer = world.ask(replace(event, histories=loader.histories))

    assert [f"undo (task {undo})" in each for each in answer.warnings] == [True] * bool(rewind)


@pytest.mark.parametrize("fails_over", [False, True])
def test_going_back_waits_for_a_compensation_that_is_being_repaired(fails_over):
    """EN-173: cancelling it would lose the refund, and submitting it again would double it."""
    world = Trees()
    world.task = world.add(spec())
    world.registers(world.task)
    world.end(world.task, failure="broken")
    undo = world.compensation()
    world.end(undo, failure="down")
    world.step(events.SlotsSet(world.worker, 0))
    world.redrive(task=undo)

    answer = world.ask(world.redrive_event(Rewind("")))
    if fails_over:
        world.fail_over()
    else:
        world.step(events.SlotsSet(world.worker, 2))

    assert answer.cancelled_subtasks == ()
    assert ["only if they fail" in each for each in answer.warnings] == [True]
    assert world.status(world.task) == Status.BLOCKED
    world.end(undo)
    assert (world.status(undo), world.status(world.task)) == (Status.SUCCEEDED, Status.RUNNING)


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("is_nested", [False, True])
async def test_going_back_to_a_failed_subtask_replaces_siblings_that_cannot_resume(
    is_deleted, is_nested
):
    """EN-172: a success is kept, and a plain failure keeps its id. A gone one needs consent."""
    world = Trees()
    world.task = world.add(spec())
    done, plain, *starters = world.waits(world.task, *map(subtask, "abcd"))
    world.end(done)
    world.end(plain, failure="down")
    broken = [world.waits(each, subtask())[0] for each in starters] if is_nested else starters
    for each in broken:
        if not is_deleted:
            world.registers(each)
        world.end(each, failure="down")
        if not is_deleted:
            world.end(world.compensation(), failure="down")
    for each in starters if is_nested else ():
        with world.acting_as(each):
            world.give_up(waits=["sub"])
    world.give_up(waits="bcd")
    for each in broken if is_deleted else ():
        world.ask(events.Delete(world.call(), each))

    assert (await go_back(world, "a")).reason == ErrorReason.NOT_REDRIVABLE
    answer = await go_back(world, "with-gone:c" if is_deleted else "c")
    assert list(answer.redriven_subtasks) == [plain]
    assert set(world.entries()) == {"a", "b"}
    assert answer.warnings


async def go_back(world, entry):
    """Redrives the task from an entry, with the histories that the runtime loads."""
    event = world.redrive_event(Rewind(entry))
    loader = HistoryLoader(LedgerReader(world.ledger), 2**20)
    await loader.add(event.found[world.task], event.rewind)
    return world.ask(replace(event, histories=loader.histories))


@pytest.mark.parametrize("is_nested", [False, True])
async def test_going_back_repeats_no_gone_subtask_that_was_not_named(is_nested):
    """EN-172: `pay` had charged before it failed, and its journal no longer shows that."""
    world = Trees()
    world.task = world.add(spec())
    pay, ship = world.waits(world.task, subtask("pay"), subtask("ship"))
    (charging,) = world.waits(pay, subtask("card")) if is_nested else (pay,)
    with world.acting_as(charging):
        world.record("charge")
        world.give_up()
    if is_nested:
        with world.acting_as(pay):
            world.give_up(waits=["card"])
    world.end(ship, failure="down")
    world.give_up(waits=["pay", "ship"])
    world.ask(events.Delete(world.call(), charging))

    refusal = await go_back(world, "ship")
    assert dict(refusal.details) == {"cause": "subtask_gone", "task_id": str(charging)}
    assert "'with-gone:ship'" in refusal.message
    assert world.status(world.task) == Status.FAILED
    answer = await go_back(world, "with-gone:ship")
    assert [entry.name for entry in answer.forgotten] == ["pay", "ship"]
