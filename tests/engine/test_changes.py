"""What `changed` needs: the steps that a task has tried, and workers that know its changes."""

from __future__ import annotations

import pytest

from cronoq_server.engine import events
from cronoq_server.engine.changes import table
from cronoq_server.engine.changes.outdated import NEWER_WORKER_WAIT, PAUSE
from cronoq_server.engine.changes.tried import TRIED_BYTES_MAX
from cronoq_server.engine.events import CancelledByWorker, Failed, Nacked, Restarted
from cronoq_server.engine.model import SECOND, Now, RetryPolicy, Rewind, Status
from cronoq_server.engine.mutations import TreesChanged
from tests.engine.journals import Journals, receive


def start(max_attempts=3, **fields):
    """A task with this budget on a worker of protocol 8."""
    return Journals().start(protocol=8, retry=RetryPolicy(max_attempts=max_attempts), **fields)


def fail(world, **fields):
    """The attempt fails, and the backoff passes."""
    world.report(world.worker, Failed(world.held, "broken", **fields))
    if world.status(world.task) == Status.RETRYING:
        world.leap(world.view(world.task).next_run_at - world.wall)


def tried(world):
    """What the running attempt's lease names."""
    assert world.status(world.task) == Status.RUNNING
    return world.lease_of(world.task).tried


@pytest.mark.parametrize(
    "report",
    [{"tried": ("charge",)}, {"tried": ("charge",), "interrupted": True}, {"place": "step:charge"}],
    ids=["failure", "interruption", "older worker"],
)
def test_a_lease_names_the_step_that_an_earlier_attempt_tried(report):
    """WP-91."""
    world = start()
    world.checks = "interrupted" not in report  # A new leader would end the backoff of 0 earlier.
    fail(world, **report)
    fail(world, place="call:1")

    assert tried(world) == ("charge",)


def test_a_tried_step_survives_a_failover_until_it_is_recorded():
    """WP-91."""
    world = start(5)
    world.report(world.worker, Failed(world.held, "broken", tried=("charge", "mail")))
    world.fail_over()
    world.advance(5 * SECOND)
    assert tried(world) == ("charge", "mail")

    world.record("mail")
    fail(world)
    assert tried(world) == ("charge",)


def test_a_step_that_a_timeout_aborted_was_tried():
    """WP-91."""
    world = start(timeout=SECOND)
    lease = world.held
    world.advance(SECOND)
    world.report(world.worker, CancelledByWorker(lease, tried=("charge",)))
    world.advance(world.view(world.task).next_run_at - world.wall)

    assert tried(world) == ("charge",)


def cancelled_during_charge(*, is_released=False):
    """The task is cancelled, and its handler has not reported yet."""
    world = start()
    report = CancelledByWorker(world.held, tried=("charge",))
    world.cancel(world.task)
    if is_released:
        assert world.ask(events.Cancel(world.call(), world.task, force=True)).released
    return world, report


@pytest.mark.parametrize("case", ["plain", "failover", "released", "early redrive", "rewind"])
def test_a_step_that_a_cancel_aborted_was_tried(case):
    """WP-91: its report comes after the end of the task."""
    world, report = cancelled_during_charge(is_released=case == "released")
    if case == "early redrive":
        world.redrive()
    world.report(world.worker, report)
    if case == "failover":
        world.fail_over()
    if case != "early redrive":
        world.redrive(Rewind() if case == "rewind" else None)

    assert (tried(world), world.ledger.trees) == (() if case == "rewind" else ("charge",), {})


@pytest.mark.parametrize("case", ["delete", "prune", "overflow"])
def test_late_steps_are_not_kept_for_ever(case, monkeypatch):
    """WP-91."""
    if case == "overflow":
        monkeypatch.setattr(table, "LATE_BYTES_MAX", 0)
    world, report = cancelled_during_charge()
    world.report(world.worker, report)
    if case == "overflow":
        assert world.ledger.trees == {}
        return

    def removed_by(event):
        step = world.engine.step([event], Now(world.wall, world.mono))
        return [i for row in step.mutations if isinstance(row, TreesChanged) for i in row.removed]

    (row_id,) = world.ledger.trees
    assert removed_by(events.Prune(1, world.wall, 10)) == []
    prune, delete = events.Prune(2, world.wall + 1, 10), events.Delete(2, world.task)
    assert removed_by(prune if case == "prune" else delete) == [row_id]


@pytest.mark.parametrize(("rewind", "expected"), [(None, ("charge",)), (Rewind(), ())])
def test_only_going_back_forgets_what_was_tried(rewind, expected):
    """WP-91."""
    world = start(1)
    fail(world, tried=("charge",))
    world.redrive(rewind)

    assert tried(world) == expected


def test_the_failures_that_a_redrive_forgets_were_tried():
    """WP-91."""
    world = start()
    world.record("charge", failure="declined")
    world.give_up(steps=["charge"])
    world.redrive()
    assert (world.entries(), tried(world)) == ({}, ("charge",))

    world.suspend(receive("approval", SECOND))
    world.advance(SECOND)
    world.give_up(waits=["approval"])
    world.redrive()
    assert tried(world) == ("charge", "approval")


def test_the_names_are_bounded():
    """WP-91."""
    world = start()
    names = tuple(f"{index:0127}" for index in range(1000))
    fail(world, tried=names)

    assert tried(world) == names[: TRIED_BYTES_MAX // 128]


def test_a_task_with_a_change_goes_only_to_workers_of_protocol_8_until_it_restarts():
    """WP-92."""
    world = start(5)
    world.record("audit added", b"true", before="charge")
    world.report(world.worker, Failed(world.held, "broken", tried=("audit",)))
    world.protocol = 7
    world.fail_over()
    world.advance(5 * SECOND)
    assert world.status(world.task) == Status.READY

    newer = world.join(protocol=8)
    world.report(newer, Restarted(world.held, b"", ""))
    assert tried(world) == ()
    assert not world.engine._state.steps.journals[world.task].has_change


@pytest.mark.parametrize(
    ("protocol", "content_type", "status"),
    [
        (8, "application/msgpack", Status.READY),
        (8, "application/msgpack;form=json;transform=zlib", Status.READY),
        (8, "application/json", Status.RUNNING),
        (7, "application/msgpack", Status.RUNNING),
    ],
)
def test_an_older_worker_replays_no_messagepack_of_protocol_8(protocol, content_type, status):
    """Go 0.5.1 would read 500 cents, whose JSON form is 5 dollars, as 5 cents."""
    world = Journals().start(protocol=protocol)
    world.report(world.worker, events.Recorded(world.held, "price", b"\x05", content_type))
    world.report(world.worker, Failed(world.held, "broken"))
    world.protocol = 7
    world.fail_over()
    world.advance(5 * SECOND)
    assert world.status(world.task) == status

    world.join(protocol=8)
    assert world.status(world.task) == Status.RUNNING


def test_a_record_can_exclude_older_workers():
    """The adapter for agents of 0.5.1 would tell the model that a recorded refund has failed."""
    world = Journals().start(protocol=8)
    world.report(world.worker, events.Recorded(world.held, "pay", excludes_older_workers=True))
    world.report(world.worker, Failed(world.held, "broken"))
    world.protocol = 7
    world.fail_over()
    world.advance(5 * SECOND)
    assert world.status(world.task) == Status.READY
    world.join(protocol=8)
    assert world.status(world.task) == Status.RUNNING


def give_back(world):
    """The handler does not know the change, and the pause passes."""
    session = world.engine._state.tasks.live[world.task].session
    world.report(session, Nacked(world.held, "outdated", "audit added"))
    world.advance(PAUSE)


def test_many_outdated_workers_cost_a_task_no_attempt():
    """WP-92."""
    world = start(1)
    world.record("audit added", b"true", before="charge")
    for _ in range(9):
        world.join(protocol=8)
    for _ in range(10):
        give_back(world)
    view = world.view(world.task)
    assert (view.status, view.attempt) == (Status.READY, 10)
    assert "'audit added'" in view.message

    world.join(protocol=8)
    assert world.status(world.task) == Status.RUNNING


def test_without_a_newer_worker_the_task_fails_and_can_be_redriven():
    """WP-92."""
    world = start()
    world.record("audit added", b"true", before="charge")
    give_back(world)
    world.leap(NEWER_WORKER_WAIT - 2 * PAUSE)
    assert world.status(world.task) == Status.READY

    world.advance(PAUSE)
    give_back(world)
    assert world.status(world.task) == Status.FAILED
    assert "'audit added'" in world.ledger.changes[world.task].message

    world.redrive()
    give_back(world)
    assert world.status(world.task) == Status.READY
    assert list(world.entries()) == ["audit added"]


@pytest.mark.parametrize("failovers", [1, 2])
def test_a_handler_that_an_earlier_leader_aborted_reports_what_it_tried(failovers):
    """EN-233."""
    world, report = cancelled_during_charge()
    for _ in range(failovers):
        world.crash()
    world.worker = world.resume(world.worker, report.lease, protocol=8)
    assert world.joined[world.worker].adopted == (report.lease,)
    assert [lease for lease, _ in world.aborts[world.worker]] == [report.lease]
    world.redrive()
    world.report(world.worker, report)

    assert tried(world) == ("charge",)


def test_a_task_that_has_left_memory_keeps_what_it_tried():
    """WP-91."""
    world = Journals(finished_max=0).start(protocol=8)
    report = CancelledByWorker(world.held, tried=("charge",))
    world.cancel(world.task)
    assert not world.engine.remembers(world.task)
    world.report(world.worker, report)
    world.redrive()

    assert tried(world) == ("charge",)


@pytest.mark.parametrize("failovers", [0, 1, 2])
def test_what_a_deleted_task_tried_is_not_stored(failovers):
    """WP-91."""
    world, report = cancelled_during_charge()
    assert world.ask(events.Delete(world.call(), world.task)).changed
    for _ in range(failovers):
        world.crash()
        world.worker = world.resume(world.worker, report.lease, protocol=8)
    world.report(world.worker, report)

    assert not world.engine._state.late_steps.by_task
