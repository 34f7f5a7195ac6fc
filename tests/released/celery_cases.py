"""The example Celery project with parts of the last release; `./justw campaign celery` runs it."""

# ruff: noqa: D103

import os
import uuid
from unittest import mock

import pytest
from celery import chain, chord
from celery.exceptions import TaskRevokedError
from deployment import TIMEOUT, Deployment, eventually
from kombu.exceptions import OperationalError
from test_operations import REDBEAT, entries, publishers

RELEASED = {"PYTHONPATH": os.environ["RELEASED_PATH"]}


@pytest.fixture
def site(tmp_path):
    """A current server."""
    with Deployment("cronoq", tmp_path) as deployment:
        deployment.start()
        yield deployment


@pytest.fixture
def old_site(tmp_path):
    """A released server."""
    with Deployment("cronoq", tmp_path) as deployment:
        with mock.patch.dict(os.environ, RELEASED):
            deployment.start()
        yield deployment


def start_old_worker(site, queue="celery", **settings):
    command = "cronoq.cli", "worker", "proj.celery:app", f"--pool={queue}"
    settings.setdefault("broker_transport_options", {"cronoq": {}})
    with mock.patch.dict(os.environ, RELEASED):
        return site.start_python("old", *command, **settings)


def check_canvas(site, *queues):
    """Takes the queues in turn, and ends in the first."""

    def add(number, *arguments):
        queue = queues[number % len(queues)]
        return site.app.signature("proj.tasks.add", arguments, queue=queue)

    assert site.get(chain(add(0, 1, 1), add(1, 1), add(2, 1), app=site.app).delay()) == 4
    body = site.app.signature("proj.tasks.total", queue=queues[0])
    assert site.get(chord([add(n, n, 1) for n in range(4)], body, app=site.app)()) == 10


def check_revoke(site, queue):
    """Revokes a waiting task, one that is not published yet, and a running one."""
    waiting = site.task("note", "revoked").apply_async(countdown=3600, queue=queue)
    waiting.revoke()
    task_id = str(uuid.uuid4())
    site.app.control.revoke(task_id)
    ahead = site.task("note", "revoked").apply_async(task_id=task_id, queue=queue)
    running = site.task("send_newsletter").apply_async(queue=queue)
    site.notes(f"runs:{running.id}")  # The only child has passed the second task.
    running.revoke(terminate=True)
    for result in (waiting, ahead, running):
        with pytest.raises(TaskRevokedError):
            site.get(result)
    assert not site.app.backend.client.exists("notes:revoked")


def test_tasks_on_a_released_server(old_site, caplog):
    old_site.start_worker()
    check_canvas(old_site, "celery")
    check_revoke(old_site, "celery")
    assert "is revoked only" not in caplog.text
    assert old_site.get(old_site.task("crash", 1).delay()) == 2


def test_inspect_on_a_released_server(old_site, caplog):
    old_site.start_worker()
    inspect = old_site.app.control.inspect(timeout=TIMEOUT)
    (node,) = inspect.ping()
    assert "too old to notice a frozen worker" in caplog.text
    running = old_site.task("send_newsletter").delay()
    later = old_site.task("add", 1, 1).apply_async(countdown=3600)
    old_site.notes(f"runs:{running.id}")
    assert [each["id"] for each in inspect.active()[node]] == [running.id]
    assert [each["request"]["id"] for each in inspect.scheduled()[node]] == [later.id]
    assert [each["name"] for each in inspect.active_queues()[node]] == ["celery"]
    with pytest.raises(OperationalError, match="too old"):
        inspect.registered()


@pytest.mark.parametrize("is_admin", [True, False])
def test_beat_on_a_released_server(old_site, is_admin):
    old_site.start_worker(beat_schedule=entries("report"))
    assert publishers(old_site, "report") == {"worker"}
    old_site.start_beat(REDBEAT, beat_schedule=entries("report", "extra"), is_admin=is_admin)
    old_site.notes("extra")
    assert publishers(old_site, "report") == {"beat"}


def test_tasks_and_inspect_in_a_mixed_fleet(site, caplog):
    start_old_worker(site, "mail")
    site.start_worker()
    check_canvas(site, "celery", "mail")
    check_canvas(site, "mail", "celery")
    check_revoke(site, "mail")
    check_revoke(site, "celery")
    site.app.conf.task_routes = {"x": {"queue": "mail"}}
    (queues,) = site.app.control.inspect(timeout=TIMEOUT).active_queues().values()
    assert [each["name"] for each in queues] == ["celery"]
    assert "of cronoq 0.5 or run no Celery app" in caplog.text


def test_a_released_worker_refuses_at_most_once(site, capfd):
    worker = start_old_worker(site, broker_transport_options={"cronoq": {"at_most_once": True}})
    assert worker.wait(TIMEOUT) != 0
    assert "at_most_once" in capfd.readouterr().err


def test_celerys_scheduler_in_a_mixed_fleet(site):
    start_old_worker(site, beat_schedule=entries("report"))
    assert publishers(site, "report") == {"old"}
    site.start_worker(beat_schedule=entries("report"))
    site.start_beat(beat_schedule=entries("report", "extra"))
    site.notes("extra")
    assert publishers(site, "report") <= {"old", "worker"}


def test_another_scheduler_in_a_mixed_fleet(site, capfd):
    """A released worker that starts after the takeover saves its schedules again."""
    site.start_beat(REDBEAT, beat_schedule=entries("report"))
    site.start_worker(beat_schedule=entries("report"))
    site.notes("report")
    start_old_worker(site, beat_schedule=entries("report"))
    eventually(lambda: "may have run twice" in capfd.readouterr().err)
    assert publishers(site, "report") == {"beat"}


def test_a_beat_without_an_admin_token_names_the_entries_that_run_twice(site, capfd):
    site.start_beat(REDBEAT, beat_schedule=entries("report"), is_admin=False)
    start_old_worker(site, beat_schedule=entries("report"))
    eventually(lambda: "runs their schedules too: proj:report" in capfd.readouterr().err)
