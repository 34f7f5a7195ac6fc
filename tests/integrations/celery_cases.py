"""What the example project does only on cronoq. `test_celery.py` runs this beside a worker."""

# ruff: noqa: D103

import asyncio
import contextlib
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, timezone
from types import SimpleNamespace
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest
from celery import Celery, beat, bootsteps, chain, chord, schedules, signals
from celery.canvas import group as parallel
from celery.exceptions import (
    ChordError,
    ImproperlyConfigured,
    NotRegistered,
    TaskRevokedError,
    WorkerLostError,
)
from celery.utils import sysinfo
from celery.worker import state
from kombu import Exchange, Queue, binding, serialization
from kombu.common import Broadcast
from kombu.exceptions import ContentDisallowed, EncodeError, OperationalError
from msgspec.structs import replace
from proj import tasks
from proj.celery import app
from redbeat import RedBeatSchedulerEntry
from test_proj import eventually, get, notes

from cronoq import (
    BulkAction,
    Cancel,
    Permanent,
    Priority,
    Retryable,
    Snooze,
    TaskFilter,
    TaskSpec,
    TaskStatus,
    TaskUnknownError,
    Worker,
)
from cronoq.blocking import Client
from cronoq.celery import CeleryWorkers, _limits, _outcomes, _revoking, _runner
from cronoq.celery._broker import read_broker
from cronoq.celery._chords import count_if_missing, send_body_if_due
from cronoq.celery._counting import _is_first_run, count_members_once
from cronoq.celery._end_watch import EndWatch
from cronoq.celery._ends import record_end
from cronoq.celery._handover import Handover
from cronoq.celery._inspecting import _list_reserved
from cronoq.celery._marks import is_key_taken
from cronoq.celery._messages import read_message, read_request, warn_once
from cronoq.celery._notices import ignored_settings, repeat_notice
from cronoq.celery._outages import on_behalf_of
from cronoq.celery._outbox import AttemptClosed, Outbox
from cronoq.celery._prefetch import check_prefetch_allowed, prefetch_of
from cronoq.celery._preparing import prepare
from cronoq.celery._repeats import (
    check_expiry,
    cut_off_attempt,
    is_at_most_once,
    state_reached,
    stored_state,
)
from cronoq.celery._runner import Runner
from cronoq.celery._schedules import Beat
from cronoq.client import Client as AsyncClient
from cronoq.errors import CronoqError, PermissionDeniedError, UnsupportedError
from cronoq.operations import Gathered
from cronoq.steps._lease import Stop
from cronoq.views import AttemptRecord
from cronoq.worker import ChildDeath, Interrupted, RunOptions

client = Client(os.environ["CRONOQ_URL"].removeprefix("cronoq://"))


def tasks_of(result):
    return list(client.list(TaskFilter(tags={"celery_id": result.id})))


def statuses(result):
    return [client.wait(task, timeout=60).status for task in tasks_of(result)]


def other_app(**settings):
    # Another URL than the project's for the same server, so that the apps can be told apart.
    url = os.environ["CRONOQ_URL"].replace("://", f"://:{uuid.uuid4().hex}@")
    made = Celery("other", broker=url, set_as_current=False)
    made.conf.update(settings)
    return made


def test_the_server_holds_pool_kind_priority_and_start():
    result = tasks.send_mail.apply_async(["ann"], countdown=3600, priority=9)
    (task,) = tasks_of(result)
    assert (task.pool, task.kind, task.priority) == ("mail", "proj.tasks.send_mail", Priority.LOW)
    assert task.status == TaskStatus.SCHEDULED
    assert (task.next_run_at - task.created_at).total_seconds() == pytest.approx(3600, abs=60)
    result.revoke()
    assert statuses(result) == [TaskStatus.CANCELLED]


def test_with_a_maximum_priority_high_numbers_go_first():
    result = other_app(task_queue_max_priority=10).send_task("x", priority=9, countdown=3600)
    assert tasks_of(result)[0].priority == Priority.CRITICAL


def test_two_apps_with_one_url_publish_with_their_own_settings():
    ranked = other_app(task_queue_max_priority=10)
    plain = Celery("plain", broker=ranked.conf.broker_url, set_as_current=False)
    for sender, priority in (
        (plain, Priority.LOW),
        (ranked, Priority.CRITICAL),
        (plain, Priority.LOW),
    ):
        assert tasks_of(sender.send_task("x", priority=9, countdown=3600))[0].priority == priority


def test_options_of_a_task_that_have_no_effect_are_named():
    other = other_app(beat_cron_starting_deadline=5)
    options = {"acks_late": True, "acks_on_timeout": False, "retry_on_worker_lost": True}
    other.task(name="a.charge", shared=False, **options)(_publish_and_exit)
    named = {line.split()[0] for line in ignored_settings(other, has_processes=True)}
    assert {"beat_cron_starting_deadline", "acks_on_timeout", "retry_on_worker_lost"} <= named


def test_retries_are_tasks_under_one_id():
    result = tasks.fetch.delay(9)
    notes(result.id, 3)
    assert statuses(result) == [TaskStatus.SUCCEEDED, TaskStatus.SUCCEEDED, TaskStatus.FAILED]


def test_retries_keep_a_rescheduled_priority():
    result = tasks.fetch.apply_async([2], countdown=3600)
    client.reschedule(tasks_of(result)[0], delay=0.01, priority=Priority.LOW)
    assert get(result) == 2
    assert [task.priority for task in tasks_of(result)] == [Priority.LOW] * 3


def test_a_failure_has_its_traceback_and_can_be_redriven():
    result = tasks.divide.delay(1, 0)
    (task,) = tasks_of(result)
    end = client.wait(task, timeout=60)
    assert (end.status, "return x / y" in end.message) == (TaskStatus.FAILED, True)
    client.retry(task)
    assert notes(result.id, 2) == ["on_failure: division by zero"] * 2


def test_the_last_crash_reaches_the_result_and_the_chord():
    result = chord([tasks.crash.s(99)], tasks.total.s())()
    with pytest.raises(ChordError):
        get(app.AsyncResult(result.id))
    with pytest.raises(WorkerLostError, match="SIGKILL"):
        get(result.parent.results[0])
    assert statuses(result.parent.results[0]) == [TaskStatus.DEAD_LETTERED]
    attempts = client.detail(tasks_of(result.parent.results[0])[0]).attempts
    assert [each.was_last for each in attempts] == [False, False, True]


def test_only_a_redrive_repeats_an_at_most_once_task():
    result = tasks.charge_card.delay()
    (task,) = tasks_of(result)
    end = client.wait(task, timeout=60)
    assert (end.status, "SIGKILL" in end.message) == (TaskStatus.FAILED, True)
    client.retry(task)
    assert (statuses(result), get(app.AsyncResult(result.id))) == (
        [TaskStatus.SUCCEEDED],
        "charged",
    )


@pytest.mark.parametrize(
    ("outcomes", "first"),
    [
        (["lease_expired", "refused_too_often"], 1),
        (["lease_expired", "worker_lost"], 1),
        (["refused_too_often"], None),
        (["snoozed"], None),
        (["snoozed", "worker_lost"], 2),
        (["failed", "failed_permanently"], None),
        (["failed", "failed_permanently", "interrupted"], 3),
    ],
)
def test_the_attempt_that_may_have_begun_is_found(outcomes, first):
    records = [
        SimpleNamespace(number=n, outcome=each, was_last=False)
        for n, each in enumerate(outcomes, 1)
    ]
    history = SimpleNamespace(detail=lambda _: SimpleNamespace(attempts=records))
    found = cut_off_attempt(history, SimpleNamespace(task_id=1, number=len(records) + 1))
    assert (found and found.number) == first


def test_a_task_that_was_revoked_while_it_ran_is_repeated_only_by_a_redrive():
    result = tasks.rebuild_index.delay()
    (pid,) = notes(f"runs:{result.id}")
    result.revoke()
    tasks.note(f"proceed:{result.id}:2", "now")
    os.kill(int(pid), signal.SIGKILL)
    assert statuses(result) == [TaskStatus.CANCELLED]
    client.retry(tasks_of(result)[0])
    assert statuses(result) == [TaskStatus.SUCCEEDED]


def test_one_redrive_runs_a_task_that_was_revoked_while_it_ran_and_then_cancelled():
    """The cancel comes during the wait for a retry, so no attempt records it."""
    result = tasks.rebuild_index.delay()
    (pid,), (task,) = notes(f"runs:{result.id}"), tasks_of(result)
    result.revoke()
    tasks.note(f"proceed:{result.id}:2", "now")
    client.pause_pool("celery")
    try:
        os.kill(int(pid), signal.SIGKILL)
        eventually(lambda: client.detail(task).attempts)
        client.cancel(task)
    finally:
        client.resume_pool("celery")
    client.retry(task)
    assert statuses(result) == [TaskStatus.SUCCEEDED]


def test_a_function_that_ended_before_its_worker_did_keeps_its_state():
    before = datetime.now(UTC)
    result = tasks.add.delay(1, 1)
    assert statuses(result) == [TaskStatus.SUCCEEDED]
    request, attempt = SimpleNamespace(id=result.id, task=tasks.add), SimpleNamespace(task_id=0)
    assert state_reached(client, attempt, request, before) == "SUCCESS"
    assert state_reached(client, attempt, request, before + timedelta(days=1)) is None
    tasks.add.apply_async((1, 1), task_id=result.id, countdown=3600)
    assert state_reached(client, attempt, request, before) == "RETRY"


@pytest.mark.parametrize("zone", ["America/Los_Angeles", "Asia/Tokyo"])
def test_a_result_in_a_database_is_dated_in_the_apps_zone(zone, tmp_path):
    """Read as UTC, a new result is overlooked in the west, and an old one used in the east."""
    pytest.importorskip("sqlalchemy")
    backend = other_app(result_backend=f"db+sqlite:///{tmp_path}/results", timezone=zone).backend
    before = datetime.now(UTC)
    backend.mark_as_done("id", 1)
    assert stored_state(backend, "id", before) == "SUCCESS"
    assert stored_state(backend, "id", before + timedelta(hours=2)) is None


def test_at_most_once_follows_the_task_then_the_option():
    other = other_app()
    early, late, marked = (
        other.task(name=str(options), shared=False, **options)(_publish_and_exit)
        for options in ({}, {"acks_late": True}, {"at_most_once": True})
    )
    assert [is_at_most_once(task, True) for task in (early, late, marked)] == [True, False, True]
    assert [is_at_most_once(task, None) for task in (early, late, marked)] == [False, False, True]
    assert ("at_most_once" in repeat_notice(other), repeat_notice(app)) == (True, None)


@pytest.mark.parametrize(
    ("member", "point"),
    [
        *(("member", point) for point in ("stored", "counted", "published", "done")),
        ("member acks_late", "counted"),
        ("member ignore_result", "counted"),
    ],
)
def test_a_chord_outlives_a_member_that_is_killed_after_its_function(member, point):
    result = chord([app.signature(member, [point])], tasks.total.s())()
    assert statuses(result.parent.results[0]) == [TaskStatus.SUCCEEDED]
    assert (tasks_of(result.parent.results[0])[0].attempt, len(tasks_of(result))) == (2, 1)
    assert get(result) == 1


@pytest.mark.parametrize("is_counted", [True, False])
@pytest.mark.parametrize("other_ends", ["before", "after", "revoked"])
def test_a_backend_that_only_counts_sends_the_body_once(other_ends, is_counted):
    other = other_app(result_backend="cache+memory://")

    @other.task(shared=False)
    def two():
        return 2

    member = two.s().set(countdown=3600)
    result = chord([member, member.clone()], other.signature("body", countdown=3600), app=other)()
    cut_off, second = (tasks_of(each)[0] for each in result.parent.results)
    request = read_request(read_message(client.detail(cut_off).spec.payload, other), other)

    def run_second():
        attempt = SimpleNamespace(task_id=second.id, key=second.key, number=1, is_cancelled=False)
        attempt.payload, attempt.tags = client.detail(second).spec.payload, second.tags
        attempt.pool = second.pool
        with on_behalf_of(attempt):
            Runner(other, "celery@test").run(attempt)

    if other_ends == "before":
        run_second()
    with on_behalf_of(SimpleNamespace(task_id=cut_off.id, number=2)):
        other.backend.mark_as_done(request.id, 1, request._context if is_counted else None)
        count_if_missing(client, request, "SUCCESS")
        send_body_if_due(request)
    if other_ends == "revoked":
        result.parent.results[1].revoke()
        assert (tasks_of(result), result.state) == ([], "FAILURE")
        return
    if other_ends == "after":
        assert tasks_of(result) == []
        run_second()
    (body,) = tasks_of(result)
    assert read_message(client.detail(body).spec.payload, other).decode()[0] == [[1, 2]]


@pytest.mark.parametrize("end", ["revoke", "failure", "failure of a rerun"])
def test_a_chord_with_a_lost_count_fails_if_its_last_member_is_a_broken_chain(end):
    other = other_app(result_backend="cache+memory://")

    @other.task(name="broken", shared=False)
    def broken():
        raise ValueError("broken")

    steps = [broken.si().set(countdown=3600) for _ in range(3)]
    cut_off, first, _ = (step.freeze() for step in steps)
    members = [steps[0], chain(*steps[1:], app=other)]
    result = chord(members, other.signature("body", countdown=3600), app=other)()
    payload = client.detail(tasks_of(cut_off)[0]).spec.payload
    other.backend.mark_as_done(cut_off.id, 1)
    count_if_missing(client, read_request(read_message(payload, other), other), "SUCCESS")
    assert result.state == "PENDING"
    if end == "revoke":
        other.control.revoke(first.id)
    else:
        with pytest.raises(Permanent):
            run_here(other, first, number=1 if end == "failure" else 2)
    assert (tasks_of(result), result.state) == ([], "FAILURE")


def test_a_task_of_celery_batches_fails_instead_of_misreading_its_arguments():
    other = other_app(result_backend="cache+memory://")
    batches = type("Batches", (other.Task,), {"__module__": "celery_batches"})

    @other.task(base=batches, name="count", shared=False)
    def count(requests):
        return len(requests)

    result = count.apply_async(["hello"], countdown=3600)
    with pytest.raises(Permanent, match="celery-batches"):
        run_here(other, result)
    assert result.state == "FAILURE"


def test_a_task_runs_again_if_the_server_has_lost_what_it_published():
    other, runs = other_app(result_backend=app.conf.result_backend), []

    @other.task(name="note", shared=False)
    def note():
        runs.append(1)

    last = (note.si().set(countdown=3600) | note.si().set(countdown=3600))()
    run_here(other, last.parent)
    run_here(other, last.parent, number=2)
    assert runs == [1]
    lose(last)
    run_here(other, last.parent, number=2)
    assert (runs, len(tasks_of(last))) == ([1, 1], 1)


def test_a_chain_fails_if_the_server_has_lost_what_follows_an_at_most_once_task():
    other = other_app(result_backend=app.conf.result_backend)

    @other.task(name="charge", shared=False, at_most_once=True)
    def charge():
        pass

    last = (charge.si().set(countdown=3600) | charge.si().set(countdown=3600))()
    run_here(other, last.parent)
    lose(last)
    with pytest.raises(Permanent):
        run_here(other, last.parent, number=2)
    assert isinstance(last.result, WorkerLostError)


def test_a_chord_fails_if_the_server_has_lost_its_body():
    other = other_app(result_backend=app.conf.result_backend)

    @other.task(name="one", shared=False)
    def one():
        return 1

    member = one.s().set(countdown=3600)
    body = chord([member, member.clone()], other.signature("body", countdown=3600), app=other)()
    first, second = body.parent.results
    for each in first, second, first:
        run_here(other, each)
    assert (body.state, len(tasks_of(body))) == ("PENDING", 1)
    lose(body)
    run_here(other, first)
    assert isinstance(body.result, ChordError)


def lose(result):
    """Stands in for a failover that loses the commit of a publish."""
    (task,) = tasks_of(result)
    client.cancel(task)
    client.delete(task)


def test_an_eta_beyond_the_servers_range_parks_the_task():
    result = app.send_task("proj.tasks.add", (1, 2), eta=datetime(9999, 1, 1, tzinfo=UTC))
    (task,) = tasks_of(result)
    assert task.status == TaskStatus.SCHEDULED
    client.cancel(task)


def test_an_eta_before_1970_means_now():
    result = app.send_task("proj.tasks.add", (1, 2), eta=datetime(1960, 1, 1, tzinfo=UTC))
    assert result.get(timeout=120) == 3


def attempt_of(result, number=1):
    task = tasks_of(result)[0]
    attempt = SimpleNamespace(task_id=task.id, key=task.key, number=number, is_cancelled=False)
    attempt.payload, attempt.tags = client.detail(task).spec.payload, task.tags
    attempt.pool = task.pool
    return attempt


def run_here(other, result, number=1):
    """Runs a task that waits for its countdown, so that no worker takes it."""
    with on_behalf_of(attempt := attempt_of(result, number)):
        return Runner(other, "celery@test").run(attempt)


@pytest.mark.parametrize("first_end", ["succeeds", "fails"])
@pytest.mark.parametrize("backend", ["redis", "unordered redis", "counter"])
def test_a_member_that_runs_twice_counts_once(backend, first_end):
    other = other_app(
        result_backend="cache+memory://" if backend == "counter" else app.conf.result_backend,
        result_backend_transport_options={"result_chord_ordered": backend == "redis"},
        result_chord_join_timeout=0.1,
    )
    values = iter([0 if first_end == "fails" else 6, 3, 2, 1])

    @other.task(name="share", shared=False)
    def share():
        return 6 // next(values)

    member = share.s().set(countdown=3600)
    result = chord([member, member.clone()], other.signature("body", countdown=3600), app=other)()
    repeated, last = result.parent.results
    with pytest.raises(Permanent) if first_end == "fails" else contextlib.nullcontext():
        run_here(other, repeated)
    run_here(other, repeated, number=2)
    assert (tasks_of(result), result.state) == ([], "PENDING")
    run_here(other, last)
    run_here(other, last, number=2)
    (body,) = tasks_of(result)
    arguments = read_message(client.detail(body).spec.payload, other).decode()[0]
    assert (arguments, result.state) == ([[2 if first_end == "fails" else 1, 3]], "PENDING")


@pytest.mark.parametrize("is_ordered", [True, False])
def test_two_runs_of_a_member_that_end_together_count_once(is_ordered, monkeypatch):
    other = other_app(
        result_backend=app.conf.result_backend,
        result_backend_transport_options={"result_chord_ordered": is_ordered},
    )
    member = other.signature("x", countdown=3600)
    result = chord([member, member.clone()], other.signature("body", countdown=3600), app=other)()
    payload = client.detail(tasks_of(result.parent.results[0])[0]).spec.payload
    context = read_request(read_message(payload, other), other)._context
    backend, both_count = other.backend, threading.Barrier(2, timeout=60)
    encode = backend.encode_result
    count_members_once(backend)
    # Celery encodes the result just before it counts.
    monkeypatch.setattr(backend, "encode_result", lambda *a: (both_count.wait(), encode(*a))[1])
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda n: backend.on_chord_part_return(context, "SUCCESS", n), [1, 2]))
    assert tasks_of(result) == []


@pytest.mark.parametrize("overtaken_at", range(5))
def test_a_backend_that_only_counts_takes_at_most_one_run_for_the_first(overtaken_at):
    backend, group = other_app(result_backend="cache+memory://").backend, uuid.uuid4().hex
    calls, outcomes = iter(range(5)), []

    class Overtaken:
        def __getattr__(self, name):
            if next(calls) == overtaken_at:
                outcomes.append(_is_first_run(backend, group, "member"))
            return getattr(backend, name)

    outcomes.append(_is_first_run(Overtaken(), group, "member"))
    assert sorted(outcomes) in ([False, False], [False, True])


def test_a_cancel_in_the_server_reaches_the_result_the_chain_and_the_chord():
    first = tasks.add.s(1, 1).set(countdown=3600)
    first_result = first.freeze()
    result = chord([chain(first, tasks.add.s(1)), tasks.add.s(2, 2)], tasks.total.s())()
    client.cancel(tasks_of(first_result)[0].id)
    with pytest.raises(TaskRevokedError, match="cancelled"):
        get(first_result)
    with pytest.raises(ChordError):
        get(app.AsyncResult(result.id))


def app_with_errback(**settings):
    """Its backend is in this process, so that the worker's records do not show."""
    other, errors = other_app(result_backend="cache+memory://", **settings), []
    other.task(name="x", shared=False)(_publish_and_exit)

    @other.task(name="errback", shared=False)
    def errback(request, error, _traceback):
        errors.append((request.id, type(error)))

    return other, errback.s(), errors


def test_a_cancel_revokes_the_chain_and_calls_no_errback():
    other, errback, errors = app_with_errback()
    steps = [other.signature("x", countdown=3600).on_error(errback) for _ in range(2)]
    result = chain(*steps, app=other)()
    (task,) = tasks_of(result.parent)
    client.cancel(task.id)
    record_end(other, client, task.id)
    assert (result.parent.state, result.state, errors) == ("REVOKED", "REVOKED", [])


@pytest.mark.parametrize("is_last_revoked_ahead", [False, True])
def test_revoking_the_start_of_a_chain_ends_the_chain_and_its_chord(is_last_revoked_ahead):
    other, errback, errors = app_with_errback()
    steps = [other.signature("x", countdown=3600).on_error(errback) for _ in range(2)]
    first, last = (step.freeze().id for step in steps)
    result = chord([chain(*steps, app=other)], other.signature("body"), app=other)()
    if is_last_revoked_ahead:
        other.control.revoke(last)
    other.control.revoke(first)
    found = [other.backend.get_state(each) for each in (first, last, result.id)]
    assert (found, errors) == (["REVOKED", "REVOKED", "FAILURE"], [])


NESTED = {
    "group": lambda first, x: first | parallel(x(), x() | x()),
    "later chord": lambda first, x: first | parallel(x(), x()) | x() | x(),
    "inner chord": lambda first, x: chord([first], x()),
    "chain as body": lambda first, x: chord([first], x() | x()),
    "group as body": lambda first, x: chord([first], parallel(x(), x())),
    "group after body": lambda first, x: chain(chord([first], x()), x(), parallel(x(), x())),
}


@pytest.mark.parametrize("shape", NESTED)
def test_a_nested_end_fails_the_outer_chord_once_its_other_member_has_ended(shape):
    """Each task that will never run is counted exactly once."""
    other, errback, errors = app_with_errback()
    other.conf.result_backend = app.conf.result_backend
    first, sibling = (other.signature("x", countdown=3600) for _ in range(2))
    first_id, sibling_id = first.freeze().id, sibling.freeze().id
    members = [NESTED[shape](first, lambda: other.signature("x")), sibling]
    result = chord(members, other.signature("x").on_error(errback), app=other)()
    other.control.revoke(first_id)
    assert other.backend.get_state(result.id) == "PENDING"
    other.control.revoke(sibling_id)
    assert (other.backend.get_state(result.id), errors) == ("FAILURE", [(result.id, ChordError)])


def test_a_nested_group_is_revoked_with_its_chain():
    """Its members are the chain's result."""
    other = other_app(result_backend="cache+memory://")
    first, *members = (other.signature("x", countdown=3600) for _ in range(3))
    first_id = first.freeze().id
    result = (first | parallel(members)).delay()
    other.control.revoke(first_id)
    assert [each.state for each in result.results] == ["REVOKED", "REVOKED"]


def test_a_link_that_was_revoked_ahead_stays_so_behind_one_that_ignores_results():
    other = other_app(result_backend=app.conf.result_backend)
    other.task(name="quiet", shared=False, ignore_result=True)(_publish_and_exit)
    steps = [other.signature(name, countdown=3600) for name in ("quiet", "x")]
    first, last = (step.freeze().id for step in steps)
    result = chord([chain(*steps, app=other)], other.signature("body"), app=other)()
    other.control.revoke([last, first])
    assert [other.backend.get_state(each) for each in (last, result.id)] == ["REVOKED", "FAILURE"]


@pytest.fixture
def as_if_started(monkeypatch):
    detail = Client.detail

    def with_an_attempt(own, task_id):
        found = detail(own, task_id)
        return replace(found, task=replace(found.task, attempt=1))

    monkeypatch.setattr(Client, "detail", with_an_attempt)


@pytest.mark.usefixtures("as_if_started")
@pytest.mark.parametrize("end", ["terminate", "cancel"])
def test_the_successor_of_a_task_that_has_ended_is_published_only_by_a_redrive(end):
    other, runs = other_app(result_backend="cache+memory://"), []

    @other.task(name="link", shared=False)
    def link(name):
        runs.append(name)
        if runs == ["a"] and end == "terminate":  # The worker has yet to hear of it.
            other.control.revoke(link.request.id, terminate=True)
        elif runs == ["a"]:
            client.cancel(task.id)
            record_end(other, client, task.id)

    result = chain(*(link.si(name).set(countdown=3600) for name in "abc"), app=other)()
    first, second = result.parent.parent, result.parent
    (task,) = tasks_of(first)
    with pytest.raises(Retryable):
        run_here(other, first)
    assert tasks_of(second) == []
    assert (runs, second.state, result.state) == (["a"], "REVOKED", "REVOKED")
    run_here(other, first, number=2)
    run_here(other, second)
    assert runs == ["a", "a", "b"]


@pytest.mark.usefixtures("as_if_started")
@pytest.mark.parametrize("successor", ["unpublished", "waiting", "ended"])
@pytest.mark.parametrize("end", ["revoke", "cancel", "next attempt"])
def test_the_end_of_a_cut_off_link_spares_a_published_successor(end, successor, monkeypatch):
    other, _, _ = app_with_errback()
    steps = [other.signature("x", countdown=3600) for _ in range(3)]
    result = chain(*steps, app=other)()
    first, second = result.parent.parent, result.parent
    (task,) = tasks_of(first)
    if successor != "unpublished":
        other.send_task("x", task_id=second.id, countdown=3600)
    if successor == "ended":
        client.cancel(tasks_of(second)[0].id)
    if end == "revoke":
        other.control.revoke(first.id)
    elif end == "cancel":
        client.cancel(task.id)
        record_end(other, client, task.id)
    else:
        monkeypatch.setattr("cronoq.celery._runner.is_revoked", lambda *_: True)
        with pytest.raises(Cancel):
            run_here(other, first, number=2)
    rest = "REVOKED" if successor == "unpublished" else "PENDING"
    assert (first.state, second.state, result.state) == ("REVOKED", rest, rest)


@pytest.mark.parametrize("stop", [Stop.ABORTED, Stop.STOPPED])
def test_a_function_that_outlasts_its_cancellation_does_not_continue_its_chain(stop):
    other = other_app(result_backend="cache+memory://")

    @other.task(name="stubborn", shared=False)
    def stubborn():
        return other.send_task("x", task_id=f"cleanup-{stubborn.request.id}", countdown=3600).id

    result = chain(*(stubborn.si().set(countdown=3600) for _ in range(2)), app=other)()
    (task,) = tasks_of(result.parent)
    attempt = SimpleNamespace(task_id=task.id, key=task.key, number=1, is_cancelled=True)
    attempt.payload, attempt.cancel_reason = client.detail(task).spec.payload, "stop"
    attempt._run, attempt.tags, attempt.pool = SimpleNamespace(stop=stop), task.tags, task.pool
    with on_behalf_of(attempt), contextlib.suppress(Interrupted):
        Runner(other, "celery@test").run(attempt)
    cleanups = tasks_of(SimpleNamespace(id=f"cleanup-{result.parent.id}"))
    assert (len(cleanups), len(tasks_of(result))) == (1, int(stop is Stop.STOPPED))


@pytest.fixture
def revoked():
    """The ids for which this process sends `task_revoked`."""
    ids = []

    def receive(request, **_):
        ids.append(request.id)

    signals.task_revoked.connect(receive)
    yield ids
    signals.task_revoked.disconnect(receive)


def run_rounds(*watches):
    for watch in watches * 4:
        watch.run_round()


def test_one_worker_records_the_ends_from_a_time_without_workers(monkeypatch, revoked):
    monkeypatch.setattr("cronoq.celery._end_watch._PAUSE_PER_LISTING", 0)
    monkeypatch.setattr("cronoq.celery._end_watch.TURN_S", 3600)
    now = datetime.now(UTC)
    monkeypatch.setattr(EndWatch, "_horizon", lambda _: now)
    other, _, _ = app_with_errback(task_ignore_result=True)

    prefix = uuid.uuid4().hex

    def own():
        return [each for each in revoked if each.startswith(prefix)]

    def cancel_one():
        result = other.send_task("x", task_id=f"{prefix}:{len(own())}", countdown=3600)
        client.cancel(tasks_of(result)[0].id)
        return result.id

    first, watches = cancel_one(), [EndWatch(other, "celery") for _ in range(3)]
    run_rounds(*watches[:2])
    assert own() == [first]
    watches[0]._save(turn_s=0)
    second = cancel_one()
    run_rounds(watches[2])
    assert own() == [first, second]
    other.backend.forget(watches[2]._record_id)
    run_rounds(watches[2])
    assert own() == [first, second]


def test_workers_agree_however_they_spell_the_endpoint():
    urls = (f"cronoq://{host}:{os.environ['CLOSED_PORT']}" for host in ("127.0.0.1", "localhost"))
    first, second = (EndWatch(other_app(broker_write_url=url), "celery") for url in urls)
    assert first._record_id == second._record_id != EndWatch(other_app(), "mail")._record_id


@pytest.mark.parametrize(
    ("listed", "own_name", "own_host", "warns"),
    [
        (["a"], "b", "alias", False),
        ([], "b", "queue", True),
        (["a"], "a", "queue", True),
        (None, "b", "queue", False),
        (None, "b", "alias", True),
    ],
)
def test_a_worker_warns_if_another_servers_worker_has_the_turn(
    listed, own_name, own_host, warns, caplog, monkeypatch
):
    def workers():
        if listed is None:
            raise PermissionDeniedError("no such role")
        return Gathered([SimpleNamespace(name=name) for name in listed], ())

    server = SimpleNamespace(inspect_client=SimpleNamespace(workers=workers))
    monkeypatch.setattr("cronoq.celery._end_watch.broker_of", lambda _: server)
    monkeypatch.setattr("cronoq.celery._end_watch.TURN_S", 3600)
    monkeypatch.setattr("cronoq.celery._end_watch._CHECK_HOLDER_AFTER_S", 0)
    other, pool = other_app(result_backend="cache+memory://"), uuid.uuid4().hex
    for name, host in ("a", "queue"), (own_name, own_host):
        server.endpoint = f"http://{host}:1"
        EndWatch(other, pool, session=name).run_round()
    assert ("another server" in caplog.text) == warns


@pytest.mark.parametrize(
    ("count", "is_taken_over"), [(1, False), (1, True), (600, False), (1100, True)]
)
def test_an_end_by_a_clock_that_is_behind_is_recorded(monkeypatch, count, is_taken_over):
    now, ends, recorded = datetime.now(UTC), [], []
    server = SimpleNamespace(client=SimpleNamespace(list=lambda _: ends), endpoint="")
    clock = SimpleNamespace(now_s=1.0)
    clock.time = clock.monotonic = lambda: clock.now_s
    monkeypatch.setattr("cronoq.celery._end_watch.broker_of", lambda _: server)
    monkeypatch.setattr("cronoq.celery._end_watch.time", clock)
    monkeypatch.setattr(EndWatch, "_record", lambda _, task_id: recorded.append(task_id))
    other, pool = other_app(result_backend="cache+memory://"), uuid.uuid4().hex
    watch = EndWatch(other, pool)

    def pass_minutes(minutes):
        for _ in range(minutes):
            run_rounds(watch)
            clock.now_s += 60

    for instants in [now] * count, [now - timedelta(minutes=30)]:
        for each in instants:
            ends.append(SimpleNamespace(id=len(ends), tags={"celery_id": "x"}, finished_at=each))
        pass_minutes(5)
        if is_taken_over:
            watch = EndWatch(other, pool)
    pass_minutes(62)
    assert recorded == list(range(count + 1))
    assert (watch._done.all, watch._read()["pages"]) == (set(), {})


def test_a_worker_that_cannot_read_the_recorded_ends_says_so_and_repeats_none(monkeypatch, caplog):
    fields, recorded = {"tags": {"celery_id": "x"}, "finished_at": datetime.now(UTC)}, []
    ends = [SimpleNamespace(id=number, **fields) for number in range(600)]
    server = SimpleNamespace(client=SimpleNamespace(list=lambda _: ends), endpoint="")
    monkeypatch.setattr("cronoq.celery._end_watch.broker_of", lambda _: server)
    monkeypatch.setattr(EndWatch, "_record", lambda _, task_id: recorded.append(task_id))
    other, pool = other_app(result_backend="cache+memory://"), uuid.uuid4().hex
    run_rounds(first := EndWatch(other, pool))
    first._save(turn_s=0)
    (page,) = first._read()["pages"]
    other.backend.forget(f"{first._record_id}-{page}")
    run_rounds(EndWatch(other, pool))
    assert (len(recorded), caplog.text.count("has lost the list")) == (600, 1)


def test_a_chord_that_has_ended_leaves_no_notes_in_redis():
    other = other_app(result_backend=app.conf.result_backend, result_expires=None)

    @other.task(name="one", shared=False)
    def one():
        return 1

    member = one.s().set(countdown=3600)
    result = chord([member, member.clone()], other.signature("body", countdown=3600), app=other)()
    notes_key, found = other.backend.get_key_for_group(result.parent.id, ".d"), []
    for each in result.parent.results:
        run_here(other, each)
        found.append(other.backend.client.exists(notes_key))
    assert (found, len(tasks_of(result))) == ([1, 0], 1)


@pytest.mark.parametrize("is_spared", [False, True])
def test_a_revoked_task_that_ran_and_ignores_results_is_recorded_once(
    monkeypatch, revoked, is_spared
):
    other, _, _ = app_with_errback(task_ignore_result=True, result_chord_join_timeout=0.01)
    result = chord([other.signature("x", countdown=3600)], other.signature("body"), app=other)()
    (member,) = result.parent.results
    if is_spared:  # as a running task is without `terminate`
        monkeypatch.setattr("cronoq.celery._revoking.WAITING", (TaskStatus.RETRYING,))
    other.control.revoke(member.id)
    (task,) = tasks_of(member)
    assert task.status.is_terminal != is_spared
    if is_spared:
        client.cancel(task.id)
    detail = client.detail(task)
    ran = replace(detail, task=replace(detail.task, attempt=1))
    record_end(other, SimpleNamespace(detail=lambda _: ran, list=client.list), task.id)
    assert (revoked, other.backend.get_state(result.id)) == ([member.id], "FAILURE")


@pytest.mark.parametrize("has_result", [False, True])
def test_a_lost_last_attempt_fails_unless_its_function_has_ended(has_result):
    other, errback, errors = app_with_errback()
    member = other.signature("x", countdown=3600).on_error(errback)
    result = chord([member], other.signature("body", countdown=3600), app=other)()
    (lost,) = result.parent.results
    detail = client.detail(tasks_of(lost)[0])
    info = replace(detail.task, status=TaskStatus.DEAD_LETTERED, attempt=1)
    server = SimpleNamespace(detail=lambda _: replace(detail, task=info), list=client.list)
    if has_result:
        other.backend.mark_as_done(lost.id, 1)
    for _ in range(2):
        record_end(other, server, info.id)
    assert (lost.state, result.state, len(tasks_of(result)), errors) == (
        ("SUCCESS", "PENDING", 1, [])
        if has_result
        else ("FAILURE", "FAILURE", 0, [(lost.id, WorkerLostError)])
    )


@pytest.mark.parametrize("has_result", [False, True])
@pytest.mark.parametrize("is_old_server", [False, True])
def test_one_redrive_runs_an_at_most_once_task_whose_last_attempt_was_lost(
    monkeypatch, is_old_server, has_result
):
    """Only a server of 0.5 needs the loss to be recorded first. A stored result stands."""
    other, runs = other_app(result_backend="cache+memory://"), []

    @other.task(name="charge", shared=False, at_most_once=True)
    def charge():
        runs.append(charge.request.id)

    result = charge.apply_async(countdown=3600)
    detail = client.detail(tasks_of(result)[0])
    lost = AttemptRecord(
        number=1,
        worker="gone",
        started_at=detail.task.created_at - timedelta(minutes=1),
        ended_at=None,
        outcome="lease_expired",
        message="",
        was_last=not is_old_server,
    )
    info = replace(detail.task, status=TaskStatus.DEAD_LETTERED, attempt=1)
    ended = replace(detail, task=info, attempts=[lost])
    monkeypatch.setattr(Client, "detail", lambda *_: ended)
    if has_result:
        other.backend.mark_as_done(result.id, None)
    if is_old_server:
        record_end(other, client, info.id)
    assert (run_here(other, result, number=2)["state"], len(runs)) == ("SUCCESS", not has_result)
    if not has_result:  # The redriven attempt is cut off too.
        other.backend.forget(result.id)
        ended = replace(ended, attempts=[lost, replace(lost, number=2, was_last=False)])
        with pytest.raises(Permanent, match="attempt 2 was cut off"):
            run_here(other, result, number=3)


def charge_with_hook(monkeypatch, outcome, hook=None, **settings):
    """Returns an app, a waiting task and its runs. The server shows one attempt with `outcome`."""
    other, runs = other_app(**settings), []
    hooks = {"on_success": hook} if hook else {}

    @other.task(name="charge", shared=False, at_most_once=True, **hooks)
    def charge():
        runs.append(charge.request.id)

    charge.on_failure = lambda *_: runs.append("on_failure")
    result, detail = charge.apply_async(countdown=3600), Client.detail
    record = AttemptRecord(
        number=1,
        worker="gone",
        started_at=datetime.now(UTC) - timedelta(minutes=1),
        ended_at=None,
        outcome=outcome,
        message="",
        was_last=True,
    )

    def ended(*arguments):
        found = detail(*arguments)
        info = replace(found.task, status=TaskStatus.DEAD_LETTERED, attempt=1)
        return replace(found, task=info, attempts=[record])

    monkeypatch.setattr(Client, "detail", ended)
    return other, result, runs


RETURN_SETTINGS = [
    {},
    {"result_backend": "cache+memory://"},
    {"result_backend": "cache+memory://", "task_ignore_result": True},
]


@pytest.mark.parametrize("outcome", ["lease_expired", "cancelled_by_client", "failed_permanently"])
@pytest.mark.parametrize("settings", RETURN_SETTINGS)
def test_no_redrive_repeats_an_at_most_once_task_that_was_cut_off_in_a_hook(
    monkeypatch, settings, outcome
):
    def cut_off(*_):
        raise AttemptClosed

    other, result, runs = charge_with_hook(monkeypatch, outcome, cut_off, **settings)
    with pytest.raises(Retryable):
        run_here(other, result)
    if outcome == "failed_permanently":
        death = ChildDeath("time_limit", "", is_final=True)
        Runner(other, "celery@test").record_death(attempt_of(result), death, age_s=60)
    else:
        record_end(other, client, tasks_of(result)[0].id)
    assert not settings or result.state in ("PENDING", "SUCCESS")
    assert (run_here(other, result, number=2)["state"], runs) == ("SUCCESS", [result.id])


def test_the_note_of_a_return_is_written_outside_the_time_limits(monkeypatch):
    limits, at_write = [], []
    monkeypatch.setattr(_limits, "set_time_limits", lambda _, **new: limits.append(new) or True)
    monkeypatch.setattr(_runner, "set_time_limits", lambda _: None)
    monkeypatch.setattr(_outcomes, "write_note", lambda *_: at_write.append(limits[-1]["hard"]))
    other, result, _ = charge_with_hook(monkeypatch, "", task_time_limit=8, **RETURN_SETTINGS[-1])
    run_here(other, result)
    assert (at_write, limits[-1]["hard"]) == ([None], 8)


def test_no_redrive_repeats_an_at_most_once_task_whose_ignored_result_was_not_reported(monkeypatch):
    other, result, runs = charge_with_hook(monkeypatch, "lease_expired", **RETURN_SETTINGS[-1])
    assert [run_here(other, result, number=n)["state"] for n in (1, 2)] == ["SUCCESS"] * 2
    assert runs == [result.id]


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
@pytest.mark.parametrize("settings", RETURN_SETTINGS)
def test_one_redrive_does_not_repeat_an_at_most_once_task_whose_hook_has_raised(
    monkeypatch, settings
):
    errors = [OSError("down")]

    def raise_once(*_):
        if errors:
            raise errors.pop()

    other, result, runs = charge_with_hook(
        monkeypatch, "failed_permanently", raise_once, **settings
    )
    with contextlib.suppress(Permanent):
        assert run_here(other, result)["state"] == "SUCCESS"
        return  # Since Celery 5.7, a hook cannot fail its task.
    with pytest.raises(Permanent, match="after the function had returned"):
        run_here(other, result, number=2)
    assert (run_here(other, result, number=3)["state"], runs.count(result.id)) == ("SUCCESS", 2)


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
@pytest.mark.parametrize("error", [EncodeError("no JSON"), OSError("down")])
def test_an_at_most_once_task_whose_result_was_not_stored_needs_two_redrives(monkeypatch, error):
    other, result, runs = charge_with_hook(monkeypatch, "failed_permanently", **RETURN_SETTINGS[1])
    with monkeypatch.context() as broken:
        broken.setattr(type(other.backend), "mark_as_done", Mock(side_effect=error))
        with pytest.raises(Permanent):
            run_here(other, result)
    with pytest.raises(Permanent, match="attempt 1 failed after the function had returned"):
        run_here(other, result, number=2)
    assert runs.count(result.id) == 1
    assert (run_here(other, result, number=3)["state"], runs.count(result.id)) == ("SUCCESS", 2)


def test_a_cancel_in_a_hook_warns_of_no_repeat(monkeypatch, caplog):
    def cancel(*_):
        client.cancel(tasks_of(result)[0])
        raise AttemptClosed

    other, result, _ = charge_with_hook(monkeypatch, "cancelled_by_client", cancel)
    with pytest.raises(Retryable):
        run_here(other, result)
    assert [each.message for each in caplog.records if each.name == "cronoq.celery"] == []


def test_a_forgotten_result_does_not_let_a_redrive_repeat_an_at_most_once_task(monkeypatch):
    other, result, runs = charge_with_hook(
        monkeypatch, "cancelled_by_client", lambda *_: None, **RETURN_SETTINGS[1]
    )
    run_here(other, result)
    result.forget()
    assert (run_here(other, result, number=2)["state"], runs) == ("SUCCESS", [result.id])


def test_an_at_most_once_task_whose_chain_a_cancel_held_back_needs_two_redrives(monkeypatch):
    """Its function runs on, as on a thread, and an ended task takes no signal."""
    other, result, runs = charge_with_hook(monkeypatch, "cancelled_by_client", **RETURN_SETTINGS[1])
    client.cancel(tasks_of(result)[0])
    with monkeypatch.context() as cancelled:
        cancelled.setattr(Outbox, "send_callbacks", Mock(side_effect=AttemptClosed))
        with pytest.raises(Retryable):
            run_here(other, result)
    with pytest.raises(Permanent, match="after the function had returned"):
        run_here(other, result, number=2)
    assert runs == [result.id]


@pytest.mark.parametrize(
    ("outcome", "kept_s", "is_refused"),
    [
        ("cancelled_by_client", 30, True),
        ("cancelled_by_client", 3600, False),
        ("cancelled_by_client", None, False),
        ("failed_permanently", 30, False),
    ],
)
def test_a_redrive_is_refused_once_the_result_of_a_stopped_attempt_may_have_expired(
    monkeypatch, outcome, kept_s, is_refused
):
    settings = RETURN_SETTINGS[1] | {"result_expires": kept_s}
    other, result, runs = charge_with_hook(monkeypatch, outcome, **settings)
    with pytest.raises(Permanent, match="expired") if is_refused else contextlib.nullcontext():
        run_here(other, result, number=2)
    assert len(runs) == (not is_refused)


def test_a_time_limit_after_a_published_chain_is_noted_beyond_the_results(monkeypatch):
    other, result, runs = charge_with_hook(monkeypatch, "failed_permanently", **RETURN_SETTINGS[1])
    with monkeypatch.context() as until_expiry:
        until_expiry.setattr(_runner, "settle", lambda *_: _outcomes.Outcome(1, "SUCCESS"))
        death = ChildDeath("time_limit", "", is_final=True)
        Runner(other, "celery@test").record_death(attempt_of(result), death)
    assert (run_here(other, result, number=2)["state"], runs) == ("SUCCESS", [])


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_a_published_chain_outlives_a_late_failure_of_a_head_that_ignores_its_result(monkeypatch):
    other, _, _ = app_with_errback()

    @other.task(name="quiet", shared=False, ignore_result=True)
    def quiet():
        pass

    steps = [other.signature(name, countdown=3600, immutable=True) for name in ("quiet", "x")]
    result = chain(*steps, app=other)()
    monkeypatch.setattr(type(other.backend), "mark_as_done", Mock(side_effect=OSError("down")))
    with pytest.raises(Permanent):
        run_here(other, result.parent)
    assert (len(tasks_of(result)), result.state) == (1, "PENDING")


def test_a_cancel_reaches_the_links_of_a_chain_whose_head_ignores_its_result():
    other, _, _ = app_with_errback()
    other.task(name="quiet", shared=False, ignore_result=True)(_publish_and_exit)
    steps = [other.signature(name, countdown=3600) for name in ("quiet", "quiet", "x")]
    result = chain(*steps, app=other)()
    (task,) = tasks_of(result.parent.parent)
    client.cancel(task.id)
    record_end(other, client, task.id)
    states = [other.backend.get_state(each.id) for each in (result.parent, result)]
    assert states == ["PENDING", "REVOKED"]


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
@pytest.mark.parametrize(("refusals", "state"), [(1, "FAILURE"), (2, "FAILURE"), (3, "PENDING")])
def test_a_failure_that_the_tracer_cannot_store_is_recorded_once(monkeypatch, refusals, state):
    """The tracer tries twice. A backend that keeps refusing does not make the task run again."""
    other, errors, tracebacks = other_app(result_backend="cache+memory://"), [], []
    store = other.backend.store_result

    def refusing_store(*arguments, **options):
        tracebacks.append(options.get("traceback"))
        if len(tracebacks) <= refusals:
            raise OSError("refused")
        return store(*arguments, **options)

    @other.task(name="divide", shared=False)
    def divide():
        return 1 / 0

    @other.task(name="errback", shared=False)
    def errback(_request, error, _traceback):
        errors.append(error)

    result = divide.apply_async(countdown=3600, link_error=errback.s())
    monkeypatch.setattr(other.backend, "store_result", refusing_store)
    with pytest.raises(Permanent):
        run_here(other, result)
    assert (result.state, len(errors), any(tracebacks[2:])) == (state, state == "FAILURE", False)


def test_a_worker_warns_when_it_removes_the_schedules_of_an_app_with_its_name(caplog):
    def start(*entries):
        every_month = {"task": "x", "schedule": timedelta(days=30)}
        other = other_app(beat_schedule=dict.fromkeys(entries, every_month))
        other.main = "twin"
        caplog.clear()
        asyncio.run(prepare(other, Beat(other), {"celery"}))
        return [line for line in caplog.messages if "another app of the same name" in line]

    assert start("report") == start("report") == []
    (warning,) = start()
    assert "twin:report" in warning


@pytest.mark.parametrize(
    ("default_queue", "task", "served", "pool", "level"),
    [
        ("mail", "x", "mail", "celery", "ERROR"),
        ("celery", "y", "mail", "celery", "ERROR"),
        ("celery", "x", "mail", "mail", "WARNING"),
        ("mail", "y", "celery", "mail", "WARNING"),
    ],
)
def test_an_entry_of_another_app_with_the_name_is_not_replaced(
    default_queue, task, served, pool, level, caplog
):
    name = uuid.uuid4().hex

    def start(default_queue, task, queue, served):
        entry = {"task": task, "schedule": timedelta(days=30), "options": {"queue": queue}}
        other = other_app(beat_schedule={"report": entry}, task_default_queue=default_queue)
        other.main = name
        caplog.clear()
        asyncio.run(prepare(other, Beat(other), {served}))
        return [each.levelname for each in caplog.records if "its own name" in each.getMessage()]

    assert start("celery", "x", "celery", "celery") == []
    assert start("celery", "x", "celery", "celery") == []
    assert start(default_queue, task, "mail", served) == [level]
    assert client.schedule(f"{name}:report").schedule.pool == pool
    client.remove_schedule(f"{name}:report")


def twin(name, entry, **settings):
    """Returns an app whose worker has just started."""
    report = {"task": "x", "schedule": timedelta(days=30)}
    other = other_app(beat_schedule={} if entry is None else {"report": report | entry}, **settings)
    other.main = name
    asyncio.run(prepare(other, Beat(other), {other.conf.task_default_queue}))
    return other


@pytest.mark.parametrize(
    "entry", [None, {"args": [1]}, {"schedule": 86_400}, {"options": {"queue": "mail"}}, "beat"]
)
def test_both_twins_tell_of_an_entry_that_one_takes_from_the_other(entry, caplog):
    first = twin(uuid.uuid4().hex, {})
    watch = Beat(first).watch()
    twin(first.main, {})
    client.pause_schedule(f"{first.main}:report")
    asyncio.run(watch.check())
    assert "own name" not in caplog.text
    if entry == "beat":
        Handover(first).record()
    else:
        twin(first.main, entry)
        assert "own name" in caplog.text
    caplog.clear()
    for _ in range(2):
        asyncio.run(watch.check())
    assert caplog.text.count("own name") == 1
    client.remove_schedule(f"{first.main}:report")


@pytest.mark.parametrize("entry", [{}, {"task": "y"}, {"args": [1]}, {"options": {"countdown": 9}}])
def test_a_beat_tells_of_an_entry_that_it_leaves_to_a_twin(entry, caplog):
    first = twin(uuid.uuid4().hex, entry)
    twin(first.main, {})
    caplog.clear()
    signals.beat_init.send(sender=(service := beat.Service(first, scheduler_cls=beat.Scheduler)))
    service.scheduler.apply_entry(service.scheduler.schedule["report"])
    client.remove_schedule(f"{first.main}:report")
    assert ("own name" in caplog.text) == bool(entry)


@pytest.mark.parametrize(
    "cause", ["", "not as another has saved", "leaves the entry", "has waited"]
)
def test_an_occurrence_tells_of_a_run_that_is_lost(cause, caplog, monkeypatch):
    later = {"options": {"countdown": 3600}}
    first = twin(uuid.uuid4().hex, later)
    if cause == "not as another has saved":
        twin(first.main, {"task": "y"})
    elif cause == "leaves the entry":  # to a twin's beat without an admin's token
        Handover(first).announce(set())
    elif cause:
        monkeypatch.setattr(first, "now", lambda: datetime.now(UTC) + timedelta(days=31))
    template = client.schedule(f"{first.main}:report").spec.template
    client.remove_schedule(f"{first.main}:report")
    task = client.get(client.submit(replace(template, delay=3600)).id)
    attempt = SimpleNamespace(task_id=task.id, key=task.key, tags=task.tags, number=1, payload=b"")
    attempt._host = SimpleNamespace(codec=SimpleNamespace(decode=lambda *_: "report"))
    caplog.clear()
    with contextlib.suppress(Cancel):
        Beat(first).run_occurrence(attempt)
    assert (cause in caplog.text, bool(caplog.text)) == (True, bool(cause))


def test_arguments_that_each_import_computes_make_no_twin(caplog):
    name = uuid.uuid4().hex
    for _ in range(2):
        twin(name, {"args": [datetime.now(UTC), uuid.uuid4()]})
    client.remove_schedule(f"{name}:report")
    assert "own name" not in caplog.text


def test_an_entry_without_a_pool_is_not_blamed_on_a_twin(caplog):
    other = twin(uuid.uuid4().hex, {"options": {"queue": "nowhere"}})
    entries = Beat(other)
    asyncio.run(prepare(other, entries, {"celery"}))
    asyncio.run(entries.watch().check())
    assert "own name" not in caplog.text


def test_twins_with_other_queues_that_use_beat_spare_the_schedules():
    name, options = twin(uuid.uuid4().hex, {}).main, {"cronoq": {"schedules": False}}
    second = twin(name, {}, task_default_queue="mail", broker_transport_options=options)
    service = beat.Service(second, scheduler_cls=beat.Scheduler)
    assert schedules_of(service) == ["report"]
    with pytest.raises(SystemExit, match="own name"):
        signals.beat_init.send(sender=service)
    assert schedules_of(service) == ["report"]


def test_a_worker_starts_while_a_beat_takes_over(monkeypatch):
    other = other_app(beat_schedule={"report": {"task": "x", "schedule": timedelta(days=30)}})
    other.main = uuid.uuid4().hex
    assert asyncio.run(prepare(other, Beat(other), {"celery"})) == 1
    handover, read = Handover(other), AsyncClient.schedule

    async def read_after_takeover(own, name, **options):
        monkeypatch.undo()
        await asyncio.to_thread(handover.record)
        return await read(own, name, **options)

    monkeypatch.setattr(AsyncClient, "schedule", read_after_takeover)
    asyncio.run(prepare(other, Beat(other), {"celery"}))
    assert [info.name for info in client.schedules() if other.main in info.name] == [handover.name]
    handover.withdraw()


def test_a_revoked_task_whose_result_is_forgotten_is_not_recorded_again():
    other, errback, errors = app_with_errback()
    result = other.send_task("x", countdown=3600, link_error=errback)
    result.revoke()
    result.forget()
    record_end(other, client, tasks_of(result)[0].id)
    assert (result.state, errors) == ("PENDING", [])


def test_a_record_that_was_interrupted_before_the_count_is_completed():
    other, _, _ = app_with_errback()
    result = chord([other.signature("x", countdown=3600)], other.signature("body"), app=other)()
    (member,) = result.parent.results
    client.cancel(tasks_of(member)[0].id)
    other.backend.mark_as_revoked(member.id)
    record_end(other, client, tasks_of(member)[0].id)
    assert result.state == "FAILURE"


def test_a_cancel_leaves_the_result_to_a_later_task_with_the_id():
    other, _, _ = app_with_errback()
    first, _ = (other.send_task("x", task_id="report:1", countdown=3600) for _ in range(2))
    cancelled = tasks_of(first)[0]
    client.cancel(cancelled.id)
    record_end(other, client, cancelled.id)
    assert first.state == "PENDING"


@pytest.mark.parametrize("autoretry_for", [(), (Exception,)])
def test_a_snooze_is_no_failure(autoretry_for):
    other, errback, errors = app_with_errback()

    @other.task(name="poll", shared=False, autoretry_for=autoretry_for)
    def poll():
        raise Snooze(30, "not ready")

    result = poll.apply_async(countdown=3600, link_error=errback)
    with pytest.raises(Snooze, match="not ready"):
        run_here(other, result)
    assert (result.state, errors) == ("RETRY", [])


@pytest.mark.parametrize("autoretry_for", [(), (Exception,)])
@pytest.mark.parametrize(("divisor", "code"), [(1, 0), (0, 1)])
def test_the_end_of_a_forked_child_is_not_the_tasks(divisor, code, autoretry_for):
    other = other_app(result_backend=app.conf.result_backend)

    @other.task(name="fork", shared=False, autoretry_for=autoretry_for)
    def fork():
        if (pid := os.fork()) == 0:
            signal.alarm(20)
            return 1 / divisor
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), result.state

    result = fork.apply_async(countdown=3600)
    run_here(other, result)
    assert (other.AsyncResult(result.id).result, len(tasks_of(result))) == ([code, "PENDING"], 1)


def test_revoke_warns_of_a_signal_that_it_does_not_send(caplog):
    app.control.revoke(str(uuid.uuid4()), terminate=True)
    assert "does not send" not in caplog.text
    app.control.revoke(str(uuid.uuid4()), terminate=True, signal="SIGUSR1")
    assert "does not send the signal SIGUSR1" in caplog.text


def test_a_thread_warns_of_the_time_limit_of_a_call(caplog):
    (task,) = tasks_of(tasks.add.apply_async((1, 1), countdown=3600, time_limit=60))
    attempt = SimpleNamespace(task_id=1, key=task.key, number=1, is_cancelled=False, _host=None)
    attempt.payload = client.detail(task).spec.payload
    warn_once.cache_clear()
    Runner(app, "celery@test").run(attempt)
    assert "time limits are not enforced" in caplog.text


def test_a_hard_limit_is_not_retried():
    result = tasks.hang.delay()
    assert statuses(result) == [TaskStatus.FAILED]
    assert tasks_of(result)[0].attempt == 1


@pytest.mark.parametrize("options", [{"countdown": 3600}, {"countdown": 0.1, "expires": 0.01}])
def test_a_revoked_or_expired_member_ends_its_chord(options):
    result = chord([tasks.add.s(1, 1), tasks.add.s(2, 2).set(**options)], tasks.total.s())()
    if "expires" not in options:
        result.parent.results[1].revoke()
    with pytest.raises(ChordError):
        get(app.AsyncResult(result.id))


def test_a_reschedule_past_expires_is_refused():
    """The worker would discard the task."""
    result = tasks.add.apply_async((1, 1), countdown=3600, expires=7200)
    (task,) = tasks_of(result)
    with pytest.raises(CronoqError, match="would expire"):
        client.reschedule(task, delay=7201)
    client.reschedule(task, delay=0.01)
    assert get(result) == 2


def test_a_redrive_drops_expires():
    """Also for the retry that the redriven task asks for."""
    result = tasks.fetch.apply_async([1], expires=-1)
    assert (statuses(result), result.state) == ([TaskStatus.CANCELLED], "REVOKED")
    client.retry(tasks_of(result)[0])
    assert statuses(result)[0] == TaskStatus.SUCCEEDED
    assert statuses(result) == [TaskStatus.SUCCEEDED] * 2


def test_one_redrive_runs_an_expired_task_that_was_cancelled_while_it_waited():
    """It has no attempt that would show the redrive."""
    client.pause_pool("celery")
    try:
        result = tasks.fetch.apply_async([1], expires=-1)
        (task,) = tasks_of(result)
        client.cancel(task)
    finally:
        client.resume_pool("celery")
    assert not client.detail(task).redriven
    client.retry(task)
    assert statuses(result)[0] == TaskStatus.SUCCEEDED
    assert statuses(result) == [TaskStatus.SUCCEEDED] * 2
    assert client.detail(task).redriven


def test_a_task_that_its_worker_may_not_read_expires():
    def refuse(_):
        raise TaskUnknownError("there is no such task")

    request = SimpleNamespace(
        request_dict={}, expires=datetime(2020, 1, 1, tzinfo=UTC), maybe_expire=lambda: True
    )
    attempt = SimpleNamespace(task_id=1, number=1)
    assert check_expiry(SimpleNamespace(detail=refuse), attempt, request)


@pytest.mark.parametrize(("outcome", "end"), [("snoozed", "SUCCESS"), ("worker_lost", "REVOKED")])
def test_a_repeated_task_expires_unless_it_has_snoozed(outcome, end, monkeypatch):
    """Celery discards an expired message that is delivered again."""
    other, _, _ = app_with_errback()

    @other.task(name="poll", shared=False)
    def poll():
        pass

    result = poll.apply_async(countdown=3600, expires=-1)
    record = SimpleNamespace(number=1, outcome=outcome, was_last=False)
    detail = replace(client.detail(tasks_of(result)[0]), attempts=[record])
    monkeypatch.setattr(Client, "detail", lambda *_: detail)
    with contextlib.suppress(Cancel):
        run_here(other, result, number=2)
    assert result.state == end


def test_terminate_stops_the_function():
    result = tasks.import_rows.delay()
    eventually(lambda: result.state == "PROGRESS")
    result.revoke(terminate=True)
    assert notes(f"postrun:{result.id}") == ["none"]
    assert statuses(result) == [TaskStatus.CANCELLED]


def test_task_revoked_has_a_signal_only_for_a_terminated_task():
    """As in Celery, where receivers log the signal's name."""
    seen = {}

    def receive(request, terminated, signum, **_):
        seen[request.id] = terminated, signum

    running, waiting = tasks.import_rows.delay(), tasks.import_rows.apply_async(countdown=3600)
    eventually(lambda: running.state == "PROGRESS")
    signals.task_revoked.connect(receive)
    try:
        app.control.revoke([running.id, waiting.id], terminate=True)
    finally:
        signals.task_revoked.disconnect(receive)
    assert seen == {running.id: (True, signal.SIGTERM), waiting.id: (False, None)}


@pytest.mark.parametrize("retries", [0, 1])
def test_terminate_frees_no_slot_for_a_later_id(retries):
    """A retry is found by its tag, and a first try by its key."""
    running = tasks.import_rows.delay()
    waiting = tasks.add.apply_async((1, 1), countdown=3600, retries=retries)
    eventually(lambda: running.state == "PROGRESS")
    ends, ids = [], [running.id, waiting.id]
    _revoking.revoke(app, client, ids * 2, terminate=True, on_end=lambda end: ends.append(end.id))
    assert ends == [waiting.id, running.id]


def test_revoke_cancels_a_list_before_it_records_an_end():
    """Otherwise the workers outrun it."""
    results, seen = [tasks.add.apply_async((1, 1), countdown=3600) for _ in range(2)], []

    def look(_):
        seen.extend(tasks_of(result)[0].status for result in results)

    _revoking.revoke(app, client, [result.id for result in results], terminate=False, on_end=look)
    assert seen == [TaskStatus.CANCELLED] * 4


def test_a_task_that_revokes_a_list_terminates_itself_last():
    """Its own end interrupts the call."""
    own, sibling = (tasks.add.apply_async((1, 1), countdown=3600) for _ in range(2))
    ids = [own.id, sibling.id, str(uuid.uuid4())]

    def interrupt(request):
        if request.id == own.id:
            raise KeyboardInterrupt

    with (
        on_behalf_of(SimpleNamespace(task_id=tasks_of(own)[0].id)),
        pytest.raises(KeyboardInterrupt),
    ):
        _revoking.revoke(app, client, ids, terminate=True, on_end=interrupt)
    assert [app.AsyncResult(each).state for each in ids] == ["REVOKED"] * 3


def test_a_task_can_be_revoked_before_its_chain_publishes_it():
    result = chain(tasks.import_rows.s(), tasks.note.si("never"))()
    result.revoke()
    tasks.note(f"proceed:{result.parent.id}", "now")
    eventually(lambda: tasks_of(result))
    assert (statuses(result), result.state) == ([TaskStatus.CANCELLED], "REVOKED")


@pytest.mark.parametrize("task_id", [str(uuid.uuid4()), "invoice:7", "é" * 100])
def test_a_revocation_before_the_publish_needs_no_result_backend(task_id):
    other = other_app()
    other.control.revoke(task_id)
    result = other.send_task("proj.tasks.note", [task_id], task_id=task_id, countdown=3600)
    assert statuses(result) == [TaskStatus.CANCELLED]
    detail = client.detail(tasks_of(result)[0])
    assert "revoked" in tasks_of(result)[0].message
    assert read_request(read_message(detail.spec.payload, app), app).maybe_expire()  # for 0.5
    marks = client.list(TaskFilter(kinds=["celery.mark"]))
    assert {mark.status for mark in marks} == {TaskStatus.CANCELLED}


def test_the_redrive_of_a_task_that_was_revoked_ahead_says_what_to_do():
    app.control.revoke(task_id := str(uuid.uuid4()))
    result = tasks.add.apply_async([1, 1], task_id=task_id)
    assert statuses(result) == [TaskStatus.CANCELLED]
    client.retry(tasks_of(result)[0])
    assert statuses(result) == [TaskStatus.CANCELLED]
    assert "with a new id" in tasks_of(result)[0].message


def test_a_redrive_runs_a_revoked_task_that_another_task_has_published():
    client.pause_pool("celery")
    try:
        result = tasks.add.apply_async([1, 1], parent_id=str(uuid.uuid4()))
        result.revoke()
    finally:
        client.resume_pool("celery")
    assert statuses(result) == [TaskStatus.CANCELLED]
    client.retry(tasks_of(result)[0])
    assert statuses(result) == [TaskStatus.SUCCEEDED]


@pytest.mark.parametrize(("since", "is_stopped"), [([], False), (["snoozed"], True)])
def test_a_revocation_after_a_redrive_outlasts_the_servers_mark(monkeypatch, since, is_stopped):
    """Only the result backend knows of it after a long snooze."""
    records = [
        SimpleNamespace(number=n, outcome=each, was_last=n == 1)
        for n, each in enumerate(["failed", *since], 1)
    ]
    history = SimpleNamespace(detail=lambda _: SimpleNamespace(attempts=records, redriven=True))
    monkeypatch.setattr(_revoking, "is_key_taken", lambda *_: False)
    monkeypatch.setattr(_revoking, "has_revocation", lambda *_: True)
    request = SimpleNamespace(id="child", parent_id="parent")
    attempt = SimpleNamespace(task_id=1, key="", number=len(records) + 1)
    assert _revoking.is_revoked(app, history, request, attempt) == is_stopped


def test_a_bulk_redrive_revives_nothing_that_revoke_has_left():
    other, since = other_app(), datetime.now(UTC)
    for _ in range(2):
        other.send_task("x", countdown=3600).revoke()
    other.control.revoke(str(uuid.uuid4()))
    internal = TaskFilter(kinds=["celery.mark", "celery.revocation"], ended_since=since)
    assert client.bulk(BulkAction.RETRY, internal).matched == 0


def reminders(task_id):
    waiting = client.list(TaskFilter(kinds=["celery.revocation"], statuses=[TaskStatus.SCHEDULED]))
    return [each for each in waiting if task_id.encode() in client.detail(each).spec.payload]


@pytest.mark.parametrize("exists", [False, True])
def test_a_revocation_outlasts_the_servers_retention_and_a_purge(exists):
    other, task_id = other_app(broker_url=os.environ["FORGETFUL_URL"]), str(uuid.uuid4())
    other.control.purge()
    if exists:
        other.send_task("x", task_id=task_id, countdown=3600)
    other.control.revoke(task_id)
    other.send_task("x", countdown=3600).revoke()
    with Client(os.environ["FORGETFUL_URL"].removeprefix("cronoq://")) as forgetful:
        with other.connection() as connection:
            assert connection.channel().queue_declare("celery", passive=True).message_count == 0
        other.send_task("x", countdown=3600)
        assert other.control.purge() == 1
        witness = TaskSpec("x", pool="celery", key=task_id, delay=3600)  # It ends after the marks.
        forgetful.submit(witness).cancel()
        eventually(lambda: not forgetful.submit(witness).duplicate)
        other.send_task("x", task_id=task_id)
        (task,) = forgetful.list(TaskFilter(statuses=[TaskStatus.READY]))
        payload = forgetful.detail(task).spec.payload
        other.task(name="x", shared=False)(_publish_and_exit)
        with pytest.raises(Cancel, match="revoked"):
            Runner(other, "celery@test").run(
                SimpleNamespace(payload=payload, key=task.key, number=1, is_cancelled=False)
            )


def test_the_workers_setting_extends_a_revocation(monkeypatch):
    def left_s(reminder):
        return (reminder.next_run_at - reminder.created_at).total_seconds()

    task_id = uuid.uuid4().hex
    monkeypatch.setattr(state, "REVOKE_EXPIRES", 7200)
    app.control.revoke(task_id)
    (first,) = reminders(task_id)
    assert left_s(first) == pytest.approx(7200, abs=600)
    # The worker has Celery's default, and gets the reminder now instead of in two hours.
    spec = client.detail(first).spec
    client.submit(TaskSpec(spec.kind, spec.payload, pool=spec.pool)).result(timeout=60)
    assert left_s(reminders(task_id)[-1]) == pytest.approx(10_800, abs=600)


def test_a_revoked_task_can_be_deleted_once_its_revocation_is_cancelled():
    result = other_app().send_task("x", task_id=f"order:{uuid.uuid4().hex}", countdown=3600)
    result.revoke()
    (task,), (reminder,) = tasks_of(result), reminders(result.id)
    with pytest.raises(CronoqError, match=rf"task {reminder.id} \(celery.revocation\).*cancel it"):
        client.delete(task.id)
    client.cancel(reminder.id)
    assert client.delete(task.id)


def test_revoked_tasks_with_random_ids_share_a_reminder(monkeypatch):
    monkeypatch.setattr("cronoq.celery._reminders._SHARED", {})  # An earlier one may be closing.
    other = other_app()
    results = [other.send_task("x", task_id=each, countdown=3600) for each in (None, None, "no:8")]
    for result in results:
        result.revoke()
    (first,), (second,), (chosen,) = (reminders(result.id) for result in results)
    assert first.id == second.id != chosen.id


def test_messages_that_cannot_run_fail_in_both_places():
    serialization.register("raw-text", json.dumps, json.loads, "text/x-unaccepted")
    with pytest.raises(NotRegistered):
        get(app.send_task("proj.tasks.unknown"))
    with pytest.raises(ContentDisallowed):
        get(tasks.add.apply_async((1, 1), serializer="raw-text"))
    end = client.submit("proj.tasks.add", {"x": 1}, pool="celery").wait(timeout=60)
    assert (end.status, "not a Celery message" in end.message) == (TaskStatus.FAILED, True)


def _publish_and_exit():
    tasks.note.delay("forked")


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_fork_after_a_publish_can_publish():
    assert get(tasks.add.delay(1, 1)) == 2
    process = multiprocessing.get_context("fork").Process(target=_publish_and_exit)
    process.start()
    process.join(60)
    assert (process.exitcode, len(notes("forked"))) == (0, 1)
    assert get(tasks.add.delay(1, 2)) == 3


def test_a_crontab_needs_both_day_fields_in_the_apps_zone():
    (report,) = (info for info in client.schedules() if info.pool == "mail")
    due = report.next_at.astimezone(ZoneInfo("Europe/Berlin"))
    assert (due.weekday(), due.day <= 7, due.hour, due.minute) == (0, True, 7, 30)
    assert client.schedule(report.name).spec.both_days
    published = client.result(client.trigger_schedule(report.name), timeout=60)
    assert get(app.AsyncResult(published))["to"] == "team@example.com"
    assert "proj:removed" not in [info.name for info in client.schedules()]


def start_beat(scheduler=beat.Scheduler, **kinds):
    """Returns a beat of a new app, of whose entries a worker has saved `saved`."""
    topic = uuid.uuid4().hex
    entries = {
        name: {"task": "proj.tasks.note", "schedule": kind(86_400), "args": [topic, name]}
        for name, kind in kinds.items()
    }
    other = other_app(beat_schedule=entries)
    other.main = topic
    client.put_schedule(next(Beat(other).specs()))
    service = beat.Service(other, scheduler_cls=scheduler)
    signals.beat_init.send(sender=service)
    return service


def published_by(service):
    for entry in list(service.scheduler.schedule.values()):
        service.scheduler.apply_entry(entry)
    published = client.list(TaskFilter(kinds=["proj.tasks.note"]))
    headers = (json.loads(client.detail(task).spec.payload)["headers"] for task in published)
    texts = [each["argsrepr"] for each in headers if service.app.main in each["argsrepr"]]
    return sorted(text.split("'")[3] for text in texts)


def schedules_of(service):
    names = (info.name.partition(":") for info in client.schedules())
    return [name for prefix, _, name in names if prefix == service.app.main]


def test_beat_publishes_only_what_the_server_does_not():
    class Custom(schedules.schedule):
        pass

    service = start_beat(saved=schedules.schedule, unsaved=schedules.schedule, custom=Custom)
    assert published_by(service) == ["custom", "unsaved"]
    client.remove_schedule(f"{service.app.main}:saved")
    assert "saved" in published_by(service)


def test_another_scheduler_takes_over_until_celerys_own_returns():
    class Other(beat.Scheduler):
        pass

    service = start_beat(Other, saved=schedules.schedule)
    service.sync()
    assert (published_by(service), schedules_of(service)) == (["saved"], ["left-to-celery-beat"])
    signals.beat_init.send(sender=beat.Service(service.app, scheduler_cls=beat.Scheduler))
    assert schedules_of(service) == []


def test_beat_removes_a_schedule_that_an_old_worker_saves_again(monkeypatch):
    class Other(beat.Scheduler):
        pass

    monkeypatch.setattr("cronoq.celery._beat_process._RENEW_EVERY_S", 3600)
    service = start_beat(Other, saved=schedules.schedule)
    client.put_schedule(next(Beat(service.app).specs()))
    eventually(lambda: schedules_of(service) == ["left-to-celery-beat"])
    service.sync()


def test_beat_finds_the_occurrences_that_an_old_worker_runs_after_its_announcement():
    url = os.environ["FORGETFUL_URL"]
    entry = {"task": "x", "schedule": timedelta(days=30), "options": {"queue": "mail"}}
    other = other_app(broker_url=url, beat_schedule={"report": entry})
    other.main, endpoint = uuid.uuid4().hex, url.removeprefix("cronoq://")
    handover, (spec,) = Handover(other), Beat(other).specs()

    async def run_as_an_old_worker(own):
        worker = Worker(endpoint=endpoint, pool="mail")
        worker.handler(handover.kind)(lambda: None)
        async with worker:
            await asyncio.to_thread(own.result, own.trigger_schedule(spec.name), timeout=60)

    with Client(endpoint) as own:
        own.put_schedule(spec)
        asyncio.run(run_as_an_old_worker(own))
        handover.announce({"mail"})
        own.cancel(own.trigger_schedule(spec.name))
        assert handover.ignored_by_workers() == []
        asyncio.run(run_as_an_old_worker(own))
        assert handover.ignored_by_workers() == [spec.name]


def test_an_announcement_outlasts_its_key_and_beat_notices_its_loss():
    url, name = os.environ["FORGETFUL_URL"], uuid.uuid4().hex
    handover = Handover(Celery(name, broker=url, set_as_current=False))
    assert not handover.has_lapsed()
    handover.announce(set())
    with Client(url.removeprefix("cronoq://")) as forgetful:
        witness = TaskSpec("x", pool="celery", key=name, delay=3600)  # It ends after the mark.
        forgetful.submit(witness).cancel()
        eventually(lambda: not forgetful.submit(witness).duplicate)
        forgetful.cancel(name)
        assert not handover.has_lapsed()
        forgetful.delete(handover._marks["celery"])
    assert handover.has_lapsed()


def test_a_project_that_names_another_scheduler_leaves_all_entries_to_beat():
    schedule = {"report": {"task": "x", "schedule": 60}}
    entries = Beat(other_app(beat_schedule=schedule, beat_scheduler="redbeat.RedBeatScheduler"))
    assert (entries.server_entries(), entries.other_entries()) == ([], ["report"])


def test_a_crontab_in_a_zone_without_a_name_is_left_to_beat():
    schedule = {"report": {"task": "x", "schedule": schedules.crontab(0, 3)}}
    entries = Beat(other_app(beat_schedule=schedule, timezone=timezone(timedelta(hours=9), "JST")))
    assert (entries.server_entries(), entries.other_entries()) == ([], ["report"])


def test_an_entry_that_never_fires_does_not_stop_the_others():
    never, leap = schedules.crontab(0, 3), schedules.crontab(0, 3, "*", 29, 2)
    never.day_of_month, never.month_of_year = {30, 31}, {2}  # Celery 5.7 refuses these arguments.
    given = {"never": never, "leap": leap, "text": "30"}
    schedule = {name: {"task": "x", "schedule": when} for name, when in given.items()}
    entries = Beat(other_app(beat_schedule=schedule))
    assert (entries.server_entries(), entries.other_entries()) == (["leap"], ["never", "text"])


def test_an_entry_with_the_fields_of_another_scheduler_is_left_to_beat():
    entry = {"task": "proj.tasks.add", "schedule": 60}
    entries = Beat(other_app(beat_schedule={"plain": entry, "off": {**entry, "enabled": False}}))
    assert (entries.server_entries(), entries.other_entries()) == (["plain"], ["off"])


def test_the_server_follows_or_reports_the_edits_in_redbeat():
    entry = {"task": "proj.tasks.add", "schedule": schedules.crontab(0, 3), "args": (1, 2)}
    other = other_app(
        beat_schedule=dict.fromkeys(["same", "edited", "off"], entry),
        redbeat_redis_url=app.conf.result_backend,
    )
    edits = {"same": {}, "edited": {"args": [2, 2]}, "off": {"enabled": False}, "added": {}}
    for name, fields in edits.items():
        RedBeatSchedulerEntry(name, **entry | fields, app=other).save()
    added, edited, off = Beat(other).stored_notices()
    assert added == "added is only in RedBeat: run `celery beat` for it"
    assert edited.endswith("RedBeat differs in: arguments")
    assert off == "the server does not run off, which is disabled in RedBeat"
    host = SimpleNamespace(codec=SimpleNamespace(decode=lambda *_: "off"))
    with pytest.raises(Cancel, match="disabled in RedBeat"):
        Beat(other).run_occurrence(SimpleNamespace(payload=b'"off"', _host=host))


def test_exchanges_route_by_the_apps_queues():
    topic = Exchange("events", type="topic")
    queues = [Queue("mail", topic, "mail.#"), Queue("celery", topic, "other.#"), Broadcast("all")]
    other = other_app(task_queues=queues)
    result = other.send_task("x", exchange="events", routing_key="mail.sent", countdown=3600)
    assert [task.pool for task in tasks_of(result)] == ["mail"]
    with pytest.raises(OperationalError, match="no queue is bound"):
        other.send_task("x", exchange="events", routing_key="unbound")
    with pytest.raises(UnsupportedError, match="broadcast"):
        other.send_task("x", queue="all")
    with pytest.raises(UnsupportedError, match="no 'headers' exchanges"):
        other.send_task("x", queue=Queue("matched", Exchange("by", type="headers")))


@pytest.mark.parametrize("exchange_type", ["direct", "topic"])
def test_exchanges_route_by_a_queues_list_of_bindings(exchange_type):
    """The queue gets its messages although this process has never published to it by name."""
    orders = Exchange("orders", type=exchange_type)
    bindings = [binding(orders, "paid"), binding(orders, "sent")]
    other = other_app(task_queues=[Queue("celery", orders, "paid"), Queue("mail", bindings)])
    for key, pools in {"paid": ["celery", "mail"], "sent": ["mail"]}.items():
        result = other.send_task("x", exchange="orders", routing_key=key, countdown=3600)
        submitted = tasks_of(result)
        assert sorted(task.pool for task in submitted) == pools
        for task in submitted:
            client.cancel(task.id)


def test_a_queue_that_only_a_call_names_gets_its_retries():
    """With a topic exchange for such queues, a retry names the exchange and not the queue."""
    result = other_app().send_task("x", exchange="mail", routing_key="mail", countdown=3600)
    (task,) = tasks_of(result)
    assert task.pool == "mail"
    client.cancel(task.id)
    with pytest.raises(OperationalError, match="no queue is bound"):
        other_app(task_create_missing_queues=False).send_task("x", exchange="a", routing_key="a")


@pytest.mark.parametrize(
    ("options", "pool"),
    [
        ({"exchange": "media", "routing_key": "video.cut"}, "mail"),
        ({"exchange": "media", "routing_key": "unbound"}, "celery"),
        ({"exchange": "media", "routing_key": "video.subtitles"}, "celery"),  # two queues
        ({"routing_key": "video.cut"}, "celery"),  # The default queue's exchange is direct.
        ({"queue": "text", "routing_key": "video.cut"}, "mail"),
        ({"queue": "text"}, "text"),
    ],
)
def test_an_occurrence_waits_in_the_queue_that_gets_its_task(options, pool):
    topic = Exchange("media", type="topic")
    other = other_app(
        task_queues=[Queue("mail", topic, "video.#"), Queue("text", topic, "#.subtitles")],
        beat_schedule={"cut": {"task": "x", "schedule": 60, "options": options}},
    )
    assert Beat(other).queue_of("cut") == pool


def test_purge_cancels_waiting_tasks():
    other = other_app(task_default_queue="mail")
    result = other.send_task("x", countdown=3600)
    assert other.control.purge() >= 1
    assert statuses(result) == [TaskStatus.CANCELLED]


def test_what_is_missing_names_its_replacement():
    with pytest.raises(UnsupportedError, match="cronoq workers"):
        app.control.inspect().conf()
    with pytest.raises(UnsupportedError, match="token bucket"):
        app.control.rate_limit("proj.tasks.add", "1/s")
    with pytest.raises(UnsupportedError, match="Flower"), app.connection() as connection:
        app.events.Receiver(connection).capture()
    with pytest.raises(OperationalError, match=r'\[\[pools\]\]\nname = "video"'):
        tasks.add.apply_async((1, 1), queue="video")
    with pytest.raises(ImproperlyConfigured, match="rpc://"):
        other_app(result_backend="rpc://").send_task("x")


@pytest.mark.parametrize("user", ["secret#x", "user:secret#x", ":a[secret]b", ":secret/x"])
def test_an_unescaped_token_is_refused(user):
    """No part of it is taken for the host or quoted in the error."""
    with pytest.raises(ImproperlyConfigured, match="percent-encode") as caught:
        read_broker(f"cronoq://{user}@host:1", {})
    assert "secret" not in str(caught.value)


def test_port_zero_is_refused():
    """It does not stand for the default port."""
    with pytest.raises(ImproperlyConfigured, match="port"):
        read_broker("cronoq://host:0", {})


def test_celerys_worker_exits_and_names_the_command():
    command = [sys.executable, "-m", "celery", "-A", "proj", "worker", "--pool=solo"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode != 0
    assert "run `cronoq worker" in done.stderr


@pytest.mark.parametrize("how", ["exit", "reject"])
def test_a_late_task_is_redelivered(how):
    assert get(app.send_task("comes back", [how])) == 2


def test_limits_that_are_set_after_a_task_was_bound_apply():
    other = other_app()
    task = other.task(shared=False, lazy=False, soft_time_limit=1)(_publish_and_exit)
    other.conf.update(task_time_limit=3, task_soft_time_limit=2)
    request = SimpleNamespace(task=task, time_limits=(None, None))
    assert Runner(other, "celery@test")._limits(request) == (3, 1)
    task.time_limit = 0
    assert Runner(other, "celery@test")._limits(request) == (None, 1)


def test_another_apps_occurrence_is_passed_to_its_default_queue_once():
    tags = {"celery_default_queue": "mail"}
    sent = client.submit("celery.beat:shop", "digest", pool="celery", tags=tags, expires_in=600)
    assert client.wait(sent, timeout=60).status == TaskStatus.SUCCEEDED
    (passed,) = [
        one
        for one in client.list(TaskFilter(tags=tags))
        if one.kind == "celery.beat:shop" and one.id != sent.id
    ]
    assert (passed.pool, client.detail(passed).spec.payload) == ("mail", b'"digest"')
    assert client.detail(passed).spec.expires_in == 600
    assert "entry of another app" in client.wait(passed, timeout=60).message


def test_ignored_settings_are_listed():
    class Probe(bootsteps.StartStopStep):
        pass

    assert list(ignored_settings(app, has_processes=True)) == []
    other = other_app(worker_send_task_events=True)
    other.steps["worker"].add(Probe)
    other.task(rate_limit="1/s", shared=False)(_publish_and_exit)
    first_words = [line.split()[0] for line in ignored_settings(other, has_processes=True)]
    assert first_words == ["worker_send_task_events", "bootsteps", "rate_limit"]


@pytest.mark.skipif(not hasattr(sysinfo, "cpu_budget"), reason="new in Celery 5.7")
@pytest.mark.parametrize(
    ("setting", "library", "sizes"),
    [("auto", None, (2, None)), ("auto", "gevent", (None, 16)), (None, None, (64, None))],
)
def test_the_concurrency_auto_keeps_to_the_cpu_quota(monkeypatch, setting, library, sizes):
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(os, "process_cpu_count", lambda: 16)
    monkeypatch.setattr(sysinfo, "cgroup_cpu_quota", lambda: 1.5)
    monkeypatch.setattr("cronoq.celery._workers.patched_by", lambda: library)
    workers = object.__new__(CeleryWorkers)  # Its constructor changes the whole process.
    workers.app = other_app(worker_concurrency=setting)
    workers._beat = Beat(workers.app)
    options = workers.run_options(RunOptions())
    assert (options.processes or None, options.slots) == sizes


@pytest.mark.parametrize(
    ("settings", "prefetch"),
    [
        ({}, 0),
        ({"worker_prefetch_multiplier": 4}, 12),
        ({"worker_prefetch_multiplier": "64"}, 192),
        ({"worker_prefetch_multiplier": 1}, 0),
        ({"worker_prefetch_multiplier": 0}, 10_000),
        ({"worker_disable_prefetch": True}, 0),
    ],
)
def test_the_multiplier_decides_the_prefetch(settings, prefetch):
    other = other_app(**settings)
    for task in other.tasks.values():  # The project's tasks are shared with every app.
        task.at_most_once = False
    assert prefetch_of(other, 3) == prefetch


def test_a_task_that_runs_at_most_once_rules_prefetching_out():
    other = other_app(worker_prefetch_multiplier=8)
    other.task(name="a.charge", at_most_once=True, shared=False)(_publish_and_exit)
    assert prefetch_of(other, 3) == 0
    assert "multiplier is ignored" in next(ignored_settings(other, has_processes=True))
    with pytest.raises(ValueError, match=r"a\.charge"):
        check_prefetch_allowed(other)


def test_inspect_lists_reserved_tasks_and_warns_at_its_limit(monkeypatch, caplog):
    result = tasks.add.apply_async((1, 1), countdown=3600)
    monkeypatch.setattr("cronoq.celery._inspecting.is_reserved", lambda _: True)
    monkeypatch.setattr("cronoq.celery._inspecting.TASKS_MAX", 1)
    (found,) = _list_reserved(client, TaskFilter(pools=["celery"], tags={"celery_id": result.id}))
    assert (found.id, "only among" in caplog.text) == (tasks_of(result)[0].id, True)


def test_a_reserved_task_is_revoked():
    """On a very slow machine it is not prefetched, and is revoked in the queue."""
    url = os.environ["FORGETFUL_URL"]
    other, endpoint = other_app(broker_url=url), url.removeprefix("cronoq://")
    *_, victim = (other.send_task(name, queue="mail") for name in ["quick"] * 6 + ["slow", "quick"])
    worker = Worker(endpoint=endpoint, pool="mail", prefetch=8)
    worker.handler("quick")(lambda: None)
    revoked = asyncio.Event()

    @worker.handler("slow")
    async def revoke_the_next():
        await asyncio.to_thread(other.control.revoke, victim.id)
        tasks_after.extend(await asyncio.to_thread(lambda: list(own.list(unfinished))))
        revoked.set()

    async def work():
        async with asyncio.timeout(100), worker:
            await revoked.wait()

    unfinished = TaskFilter(
        tags={"celery_id": victim.id}, statuses=[TaskStatus.READY, TaskStatus.RUNNING]
    )
    tasks_after = []
    with Client(endpoint) as own:
        asyncio.run(work())
    assert tasks_after == []


def test_all_reserved_tasks_are_marked_while_the_first_cancel_waits(monkeypatch):
    results = [tasks.add.apply_async((1, 1), countdown=3600) for _ in range(2)]
    cancel, both_wait, marked = _revoking._cancel, threading.Barrier(2, timeout=60), []

    def cancel_when_given_back(own, task, wanted):
        marked.append(is_key_taken(client, _revoking._reserved_key(task.tags["celery_id"])))
        both_wait.wait()
        return cancel(own, task, wanted)

    monkeypatch.setattr(_revoking, "is_reserved", lambda _: True)
    monkeypatch.setattr(_revoking, "_cancel", cancel_when_given_back)
    app.control.revoke([result.id for result in results])
    assert (marked, [result.state for result in results]) == ([True] * 2, ["REVOKED"] * 2)


def test_revoke_outlasts_a_silent_worker(monkeypatch):
    """The server refuses the cancel until the worker gives the task back."""
    result = tasks.add.apply_async((1, 1), countdown=3600)
    bulk, refusals = Client.bulk, [SimpleNamespace(changed=0, refused=1)] * 2
    monkeypatch.setattr(_revoking, "is_reserved", lambda _: True)
    monkeypatch.setattr(Client, "bulk", lambda *given: refusals.pop() if refusals else bulk(*given))
    result.revoke()
    assert (result.state, tasks_of(result)[0].status) == ("REVOKED", TaskStatus.CANCELLED)


def test_a_cancel_that_fails_keeps_no_other_reserved_task_from_its_record(monkeypatch):
    first, second = (tasks.add.apply_async((1, 1), countdown=3600) for _ in range(2))
    cancel = _revoking._cancel

    def cancel_only_the_second(own, task, wanted):
        if task.tags["celery_id"] == first.id:
            raise RuntimeError("refused")
        return cancel(own, task, wanted)

    monkeypatch.setattr(_revoking, "is_reserved", lambda _: True)
    monkeypatch.setattr(_revoking, "_cancel", cancel_only_the_second)
    with pytest.raises(RuntimeError, match="refused"):
        app.control.revoke([first.id, second.id])
    assert (first.state, second.state) == ("PENDING", "REVOKED")


def test_the_redrive_of_a_task_that_was_revoked_while_reserved_runs(monkeypatch):
    result = tasks.add.apply_async((1, 1), countdown=3600)
    (task,) = tasks_of(result)
    payload = client.detail(task).spec.payload
    monkeypatch.setattr(_revoking, "is_reserved", lambda _: True)
    result.revoke()
    assert statuses(result) == [TaskStatus.CANCELLED]
    attempt = SimpleNamespace(
        task_id=1, payload=payload, key=task.key, number=1, is_cancelled=False
    )
    assert Runner(app, "celery@test").run(attempt, waited_s=0.5) == {"state": "SUCCESS"}


@pytest.mark.parametrize("is_reserved", [True, False])
def test_a_long_wait_in_the_worker_stops_only_a_task_revoked_there(is_reserved, monkeypatch):
    """One that was cancelled in the queue can only have come to the worker by a redrive."""
    result = tasks.add.apply_async((1, 1), countdown=3600)
    (task,) = tasks_of(result)
    payload = client.detail(task).spec.payload
    if is_reserved:
        monkeypatch.setattr("cronoq.celery._revoking._cancel", lambda *_: False)
    result.revoke()
    attempt = SimpleNamespace(
        task_id=1, payload=payload, key=task.key, number=1, is_cancelled=False
    )
    if is_reserved:
        client.cancel(task.id)
        with pytest.raises(Cancel, match="revoked"):
            Runner(app, "celery@test").run(attempt, waited_s=0.5)
    else:
        assert Runner(app, "celery@test").run(attempt, waited_s=0.5) == {"state": "SUCCESS"}


def test_an_outage_is_an_operational_error():
    other = other_app(
        broker_url=f"cronoq://127.0.0.1:{os.environ['CLOSED_PORT']}",
        broker_transport_options={"cronoq": {"timeout": 0.1}},
    )
    with pytest.raises(OperationalError):
        other.send_task("x")
    with pytest.raises(OperationalError):
        other.control.revoke("x")


def test_the_redis_package_is_optional():
    """Projects with another result backend, or none, do not install it."""
    program = "import sys; sys.modules['redis'] = None; import cronoq.celery"
    subprocess.run([sys.executable, "-c", program], check=True)
