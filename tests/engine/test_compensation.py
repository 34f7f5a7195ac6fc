"""Compensations of tasks that do not succeed."""

from __future__ import annotations

import msgspec
import pytest

from cronoq_server.engine import events
from cronoq_server.engine.effects import Done
from cronoq_server.engine.model import (
    SECOND,
    BulkAction,
    EdgeCondition,
    ErrorReason,
    Overflow,
    PoolSettings,
    RetryPolicy,
    Rewind,
    Status,
    TaskFilter,
)
from tests.engine.harness import after, spec
from tests.engine.journals import Journals, sleep, subtask

TTL = 30 * SECOND


def register(world, *names, **fields):
    """The handler registers compensations whose kinds are their names."""
    for name in names:
        world.record(name, compensation=spec(name, **{"pool": "", "priority": 0, **fields}))


def start(*names, slots=4, world=None, **fields):
    """A running task with these compensations."""
    world = (world or Journals()).start(slots, protocol=6, **fields)
    register(world, *names)
    return world


def running(world):
    """The ids of the running tasks, by kind."""
    tasks = world.engine._state.tasks.live.values()
    return {task.spec.kind: task.id for task in tasks if task.status == Status.RUNNING}


def handlers_return(world):
    """Every aborted handler returns."""
    stuck = world.engine._state.workers.sessions[world.worker].stuck
    world.report(world.worker, *map(events.CancelledByWorker, list(stuck)))


def run_all(world, failing=()):
    """Runs the compensations as they come; returns their kinds in order."""
    order = []
    world.read_journals()
    while now := running(world):
        ((kind, task),) = now.items()
        order.append(kind)
        world.end(task, failure="broken" if kind in failing else None)
        world.read_journals()
    return order


ENDS = {
    Status.FAILED: lambda world: world.give_up(),
    Status.DEAD_LETTERED: lambda world: world.fail(world.worker, message="broken"),
    Status.CANCELLED: lambda world: (world.suspend(sleep()), world.cancel(world.task)),
}


@pytest.mark.parametrize("status", ENDS)
def test_compensations_run_in_reverse_before_the_task_ends_as_it_would_have(status):
    """EN-178."""
    world = start("release", "refund", key="order", retry=RetryPolicy(max_attempts=1))
    child = world.add(spec("child", dependencies=after(world.task, on=EdgeCondition.ON_COMPLETE)))
    waiter = world.wait(world.task)
    world.step(events.SlotsSet(world.worker, 4))
    ENDS[status](world)
    message = world.view(world.task).message

    world.read_journals()
    for kind in ("refund", "release"):
        assert world.view(world.task).compensating
        assert (world.reported(waiter), world.status(child)) == ([], Status.BLOCKED)
        assert world.submit(spec(key="order")).ids == [world.task]
        assert list(running(world)) == [kind]
        world.end(running(world)[kind])
    assert world.reported(waiter) == [(world.task, status)]
    assert world.view(world.task).message == message


def test_success_discards_the_registrations_even_if_the_starter_fails_later():
    """EN-178."""
    world = start()
    world.suspend(subtask())
    with world.acting_as(world.subtasks[0]):
        register(world, "undo")
        world.end(world.task)
    world.give_up()

    assert (run_all(world), world.status(world.task)) == ([], Status.FAILED)


def test_failed_compensation_stops_no_other_and_can_be_redriven():
    """EN-178."""
    world = start("release", "refund")
    world.give_up()

    assert run_all(world, failing=["refund"]) == ["refund", "release"]
    refund = world.subtasks[0]
    assert world.view(world.task).message == f"broken\ncompensation 'refund' failed (task {refund})"
    totals = world.ask(events.SnapshotQuery(world.call())).totals
    assert dict(totals.compensations) == {"failed": 1, "succeeded": 1}
    assert world.redrive(task=refund).changed


def test_registration_reported_twice_runs_once():
    """EN-178."""
    world = start("undo", "undo")
    world.give_up()

    assert run_all(world) == ["undo"]


def test_each_compensation_is_submitted_once_across_failovers():
    """EN-178."""
    world = start("a", "b", "c")
    world.give_up()
    for _ in range(3):
        world.fail_over()
        world.read_journals()
        (task,) = running(world).values()
        world.step(events.SlotsSet(world.worker, 0))
        world.end(task)

    assert [world.ledger.rows[each].spec.kind for each in world.subtasks] == ["c", "b", "a"]
    assert world.status(world.task) == Status.FAILED


@pytest.mark.parametrize("how", ["returns", "loses its lease", "is unknown after a failover"])
def test_compensation_waits_for_the_cancelled_handler(how):
    """EN-179."""
    world = start("undo")
    assert world.cancel(world.task) == Done(True, compensating=True)
    if how == "is unknown after a failover":
        world.fail_over()
    world.advance(TTL - SECOND)
    assert world.reads == []

    if how == "returns":
        handlers_return(world)
    else:
        world.advance(2 * SECOND)
        world.join(protocol=6)
    world.read_journals()
    assert list(running(world)) == ["undo"]


def test_compensation_waits_for_a_handler_that_timed_out_earlier():
    """EN-179."""
    world = start("undo", timeout=SECOND)
    world.advance(SECOND + 1)
    assert world.status(world.task) == Status.RETRYING
    world.cancel(world.task)
    assert world.reads == []

    handlers_return(world)
    assert run_all(world) == ["undo"]


def test_starter_waits_for_handlers_and_compensations_at_any_depth():
    """EN-179."""
    world = start("outer")
    world.suspend(subtask("middle"))
    with world.acting_as(running(world)["middle"]):
        world.suspend(subtask("plain"), subtask("booking"))
    with world.acting_as(running(world)["booking"]):
        register(world, "inner")
        world.suspend(sleep())
    world.cancel(world.task)

    assert run_all(world) == ["inner"]
    handlers_return(world)
    assert run_all(world) == ["outer"]
    assert world.status(world.task) == Status.CANCELLED


def test_second_cancel_changes_nothing():
    """EN-180."""
    world = start("undo")
    world.give_up()

    assert world.cancel(world.task) == Done(False, compensating=True)
    assert (run_all(world), world.status(world.task)) == (["undo"], Status.FAILED)


def test_forced_cancel_skips_the_compensations_of_the_whole_tree():
    """EN-180."""
    world = start("outer")
    world.suspend(subtask())
    with world.acting_as(world.subtasks[0]):
        register(world, "inner")

    assert world.ask(events.Cancel(world.call(), world.task, force=True)) == Done(True)
    assert (world.engine._state.tasks.live, world.reads) == ({}, [])
    handlers_return(world)
    assert world.redrive().changed


def test_forced_cancel_ends_a_compensation_that_hangs():
    """EN-180."""
    world = start("release", "refund")
    world.give_up()
    world.read_journals()
    world.ask(events.Cancel(world.call(), world.task, force=True))

    assert world.status(world.task) == Status.FAILED
    assert [world.status(each) for each in world.subtasks] == [Status.CANCELLED]
    totals = world.ask(events.SnapshotQuery(world.call())).totals
    assert dict(totals.compensations) == {"failed": 1, "skipped": 1}


@pytest.mark.parametrize("force", [False, True])
def test_only_a_forced_bulk_cancel_ends_a_redriven_compensation(force):
    """EN-180: nobody waits for it any more, but it and its subtasks still undo an effect."""
    world = start("refund")
    world.give_up()
    run_all(world, failing=["refund"])
    refund = world.subtasks[0]
    world.redrive(task=refund)
    with world.acting_as(refund):
        world.suspend(subtask())
    done = world.ask(events.Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, 10, force=force))

    assert done.matched == (2 if force else 0)
    assert world.status(refund) == (Status.CANCELLED if force else Status.BLOCKED)


@pytest.mark.parametrize("force", [False, True])
def test_only_a_forced_paged_cancel_holds_back_a_redriven_compensation(force):
    """EN-240: the first page cancels the task before it in its sequence."""
    world = start()
    head = world.add(spec(sequence="s"))
    world.end(head, failure="broken")
    world.add(spec(delay=TTL))
    register(world, "refund", sequence="s")
    world.give_up()
    run_all(world, failing=["refund"])
    refund = world.subtasks[0]
    world.redrive(task=head)
    world.redrive(task=refund)
    assert world.status(refund) == Status.BLOCKED
    cancel = TaskFilter(), BulkAction.CANCEL
    cursor = world.ask(events.Bulk(world.call(), *cancel, 1, force=force)).next_after
    handlers_return(world)

    assert cursor
    assert world.status(refund) == (Status.BLOCKED if force else Status.RUNNING)
    world.ask(events.Bulk(world.call(), *cancel, 10, cursor, force=force))
    assert world.status(refund) == (Status.CANCELLED if force else Status.RUNNING)


def test_bulk_cancel_leaves_running_compensations_alone():
    """EN-180."""
    world = start("undo")
    world.give_up()
    world.read_journals()
    world.ask(events.Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, 10))

    assert run_all(world) == ["undo"]


def test_compensations_take_none_of_a_bulk_cancels_limit():
    """EN-240: the console's limit is its count, so a counted task would start beyond it."""
    world = start("undo")
    world.give_up()
    world.read_journals()
    world.add(spec(sequence="s", delay=TTL), spec("behind", sequence="s"))
    cancel = TaskFilter(), BulkAction.CANCEL
    count = world.ask(events.Bulk(world.call(), *cancel, 10, dry_run=True)).matched
    done = world.ask(events.Bulk(world.call(), *cancel, count, caller_limit=count))

    assert (list(running(world)), done.matched) == (["undo"], count)


@pytest.mark.parametrize("dry_run", [True, False])
@pytest.mark.parametrize("status", ENDS)
def test_bulk_cancel_refuses_a_task_that_compensates_for_a_failure(status, dry_run):
    """EN-180: it counts as cancelled only what a single cancel reports as such."""
    world = start("undo", retry=RetryPolicy(max_attempts=1))
    ENDS[status](world)
    world.read_journals()
    page = events.Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, 10, dry_run=dry_run)
    done = world.ask(page)

    assert (done.matched, done.refused) == (1, status != Status.CANCELLED)
    assert done.changed == (status == Status.CANCELLED and not dry_run)


def test_full_pool_sheds_no_compensation():
    """EN-170."""
    pool = PoolSettings("default", max_pending=2, overflow=Overflow.SHED_LOWEST)
    world = start("undo", world=Journals(pool), priority=4)
    world.step(events.SlotsSet(world.worker, 0))
    world.give_up()
    world.read_journals()

    assert world.submit(spec(priority=1)).reason == ErrorReason.SHED_NONE


@pytest.mark.parametrize(
    ("rewind", "is_allowed"),
    [(None, False), (Rewind("book"), False), (Rewind("release"), True), (Rewind(), True)],
)
def test_compensated_task_is_redriven_only_from_before_its_first_registration(rewind, is_allowed):
    """EN-181."""
    world = start("release")
    world.record("book")
    register(world, "refund")
    world.give_up()
    run_all(world)

    answer = world.redrive(rewind)
    if is_allowed:
        assert world.entries() == {}
        world.give_up()
        assert world.status(world.task) == Status.FAILED
    else:
        assert (answer.reason, dict(answer.details)["cause"]) == ("not_redrivable", "compensated")
        assert answer.message.endswith("compensation, 'release'")


def skipped_refund():
    """A task that registered a refund with a hashed key, and was then cancelled by force."""
    world = start()
    world.record("reserve")
    register(world, "refund", payload=b'"9f86d081884c7d65"')
    for name in ("authorize", "charge", "ship"):
        world.record(name)
    world.ask(events.Cancel(world.call(), world.task, force=True))
    handlers_return(world)
    return world


@pytest.mark.parametrize("entry", ["authorize", "charge", "ship"])
def test_going_back_keeps_a_compensation_only_if_the_operator_confirms_it(entry):
    """EN-181."""
    world = skipped_refund()

    refusal = world.redrive(Rewind(entry))
    assert dict(refusal.details)["cause"] == "stale_compensation"
    assert "'refund'" in refusal.message
    assert world.status(world.task) == Status.CANCELLED

    assert world.redrive(Rewind(entry, keep_compensations=True)).warnings == ()
    world.give_up()
    assert run_all(world) == ["refund"]


CHARGE_KEY = "ID-0-26c6cf03380bb6b1"


def encoded(value, codec="json"):
    """The fields of a spec with this payload."""
    payload = getattr(msgspec, codec).encode(value)
    return {"payload": payload, "content_type": f"application/{codec};form=plain"}


@pytest.mark.parametrize(
    ("fields", "entry", "is_allowed"),
    [
        ({"payload": b""}, "charge", True),
        (encoded({"order_id": 7, "notify": True}), "charge", True),
        (encoded(["tea"], "msgpack"), "charge", True),
        (encoded({"charge_key": CHARGE_KEY}), "ship", True),
        (encoded({"charge_key": CHARGE_KEY}), "charge", False),
        (encoded({CHARGE_KEY: 7}), "charge", False),
        (encoded([CHARGE_KEY, "9f86d081"]), "ship", False),
        (encoded(2676412545), "charge", False),
        ({"tags": (("charge", CHARGE_KEY),)}, "charge", False),
        (encoded(7) | {"content_type": "application/json;transform=aes"}, "ship", False),
        (encoded(7) | {"payload": b"[" * 4000}, "ship", False),
    ],
)
def test_going_back_keeps_a_compensation_that_can_hold_no_changing_key(fields, entry, is_allowed):
    """EN-181."""
    world = start(**encoded({"order": 7, "items": ["tea"]}))
    payload = fields.get("payload", b"").replace(b"ID", b"%d" % world.task)
    register(world, "refund", **fields | {"payload": payload})
    world.record("charge")
    world.record("ship")
    world.ask(events.Cancel(world.call(), world.task, force=True))
    handlers_return(world)

    answer = world.redrive(Rewind(entry))
    if is_allowed:
        world.give_up()
        assert run_all(world) == ["refund"]
    else:
        assert dict(answer.details)["cause"] == "stale_compensation"


def test_plain_redrive_keeps_a_compensation_without_confirmation():
    """It changes no idempotency key."""
    assert skipped_refund().redrive().changed


def test_confirmation_does_not_keep_a_compensation_that_has_run():
    """EN-181."""
    world = start("release", "refund")
    world.give_up()
    run_all(world)

    refusal = world.redrive(Rewind("refund", keep_compensations=True))

    assert dict(refusal.details)["cause"] == "compensated"


@pytest.mark.parametrize("rewind", [Rewind("refund"), Rewind()])
def test_going_back_warns_of_the_skipped_compensations_that_it_forgets(rewind):
    """Nothing else will undo their effects."""
    (warning,) = skipped_refund().redrive(rewind).warnings

    assert warning.endswith(": 'refund'")


def test_starter_of_a_compensated_subtask_is_not_redriven():
    """EN-181."""
    world = start()
    world.suspend(subtask())
    (child,) = world.subtasks
    with world.acting_as(child):
        register(world, "undo")
        world.give_up()
    world.read_journals()
    world.end(running(world)["undo"])
    world.give_up(waits=["sub"])

    assert dict(world.redrive().details) == {"cause": "compensated", "task_id": str(child)}


def test_registration_reserves_its_rows():
    """EN-168."""
    world = start("undo", world=Journals(max_journal_rows=4))
    world.record("fits")
    world.record("does not")
    handlers_return(world)

    assert run_all(world) == ["undo"]
    assert len(world.ledger.journals[world.task]) == 4


def test_invalid_registration_fails_the_task_before_its_effect():
    """EN-168."""
    world = start()
    register(world, "undo", pool="gone")

    assert "no pool" in world.view(world.task).message
    assert world.status(world.task) == Status.FAILED


def test_damaged_journal_ends_the_task_and_says_so():
    """EN-168."""
    world = start("undo")
    world.give_up()
    (read,) = world.reads
    world.step(events.JournalRead(read.task_id, read.number, None))

    assert world.status(world.task) == Status.FAILED
    assert "compensations failed" in world.view(world.task).message


@pytest.mark.parametrize("began", ["after", "beside", "beside, without a record"])
def test_rewind_places_a_compensation_by_the_attempt_that_registered_it(began):
    """EN-173: that the release ran after a later attempt is no reason to charge again."""
    world = Journals().start(4, protocol=8)
    siblings = ("charge",) if began == "beside, without a record" else ()
    world.record("release", compensation=spec("release"), siblings=siblings)
    if not siblings:
        overlaps = int(began == "beside")
        world.record("charge", failure="down", will_retry=True, tries=1, overlaps=overlaps)
    world.suspend()
    world.record("charge")
    world.suspend()
    world.give_up()
    assert run_all(world) == ["release"]

    answer = world.redrive(Rewind("release"))
    assert ("charge" in [entry.name for entry in answer.forgotten]) == (began == "after")
    assert not answer.warnings
