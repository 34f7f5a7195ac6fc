"""Deploys, outages and beat. Each test runs on Redis with Celery's worker, and on cronoq.

Where a test sleeps, that is the length of the disturbance; no assertion depends on it.
"""

import configparser
import contextlib
import os
import signal
import subprocess
import time

import pytest
from celery import chain
from deployment import PROJECT, TIMEOUT, Deployment, eventually

BROKERS = ["redis", "cronoq"]
REDBEAT = "--scheduler=redbeat.RedBeatScheduler"
DATABASE = "--scheduler=django_celery_beat.schedulers:DatabaseScheduler"
DJANGO = {"DJANGO_SETTINGS_MODULE": "django_settings"}


def entries(*names):
    task = "proj.tasks.note_publisher"
    return {name: {"task": task, "schedule": 1.0, "args": [name]} for name in names}


@pytest.fixture(params=BROKERS)
def site(request, tmp_path):
    """A broker without workers."""
    with Deployment(request.param, tmp_path) as deployment:
        deployment.start()
        yield deployment


@pytest.fixture(params=BROKERS, scope="module")
def running(request, tmp_path_factory):
    """A broker and a worker that the quick tests share; the last of them stops the worker."""
    with Deployment(request.param, tmp_path_factory.mktemp("site")) as deployment:
        deployment.start()
        yield deployment, deployment.start_worker(beat_schedule=entries("report"), timeout=1)


def stop_as_systemd(process):
    """Sends SIGTERM to the processes that `worker.service` selects."""
    unit = configparser.ConfigParser(interpolation=None)
    unit.read(PROJECT / "worker.service")
    assert unit["Service"]["TimeoutStopSec"] == "infinity"
    pids = [process.pid]
    if unit["Service"].get("KillMode", "control-group") == "control-group":
        for pid in pids:
            listed = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=False)
            pids += map(int, listed.stdout.split())
    for pid in pids:
        os.kill(pid, signal.SIGTERM)


def check_deploy(site, worker, task_s):
    result = site.task("send_newsletter").delay()
    site.notes(f"runs:{result.id}")
    stop_as_systemd(worker)
    with pytest.raises(subprocess.TimeoutExpired):
        worker.wait(task_s)
    site.note(f"proceed:{result.id}")
    assert site.get(result) == [0, "ann bob"]
    assert worker.wait(TIMEOUT) == 0
    assert site.notes(f"runs:{result.id}") == ["run"]


def check_chain(site, outage, outage_s):
    """The first task returns during the outage, so that its successor cannot be published."""
    first = site.task("send_newsletter")
    first_id = first.freeze().id
    result = chain(first, site.task("note", f"after:{first_id}"), app=site.app).delay()
    site.notes(f"runs:{first_id}")
    with outage(site):
        site.note(f"proceed:{first_id}")
        time.sleep(outage_s)
    assert site.get(result) == 1
    assert site.get(site.app.AsyncResult(first_id)) == [0, "ann bob"]
    site.wait_for_queue()
    assert site.notes(f"runs:{first_id}") == ["run"]
    assert site.notes(f"after:{first_id}") == [result.id]


@contextlib.contextmanager
def frozen(site):
    site.broker.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        site.broker.send_signal(signal.SIGCONT)


def publishers(site, name):
    """Returns who publishes an entry from now on. It runs once if that is one process."""
    for _ in range(2):  # A worker may be about to publish it.
        site.wait_for_queue()
    site.forget_notes(name)
    return set(site.notes(name, 3))


def test_a_chain_survives_an_outage_that_outlasts_a_publish(running):
    check_chain(running[0], frozen, 2)


def test_an_entry_runs_once_with_a_scheduler_on_the_command_line(running):
    site, _ = running
    beat = site.start_beat(REDBEAT, beat_schedule=entries("report", "only in beat"))
    assert site.notes("only in beat")
    assert publishers(site, "report") == {"beat"}
    site.kill(beat)


def test_systemd_lets_a_task_and_its_subprocess_finish(running):
    check_deploy(*running, task_s=1)


@pytest.mark.long
def test_a_deploy_waits_for_a_long_task(site):
    check_deploy(site, site.start_worker(), task_s=36)


@pytest.mark.long
def test_a_task_without_acks_late_is_not_repeated_after_the_loss_of_its_machine(site):
    worker = site.start_worker()
    result = site.task("send_newsletter").delay()
    site.notes(f"runs:{result.id}")
    site.kill(worker)
    site.start_worker()
    time.sleep(35)  # longer than a lease
    site.note(f"proceed:{result.id}")
    site.wait_for_queue()
    assert site.notes(f"runs:{result.id}") == ["run"]
    assert result.state != "SUCCESS"


@pytest.mark.long
def test_a_frozen_worker_does_not_answer_a_ping(site):
    worker = site.start_worker()
    eventually(lambda: site.app.control.ping(timeout=5, limit=1))
    worker.send_signal(signal.SIGSTOP)
    time.sleep(6)  # shorter than the server's keepalive
    assert site.app.control.ping(timeout=2) == []
    worker.send_signal(signal.SIGCONT)
    eventually(lambda: site.app.control.ping(timeout=5, limit=1))  # Redis may drop one


@pytest.mark.long
def test_a_chain_survives_an_outage_of_twelve_seconds(site):
    site.start_worker()
    check_chain(site, frozen, 12)


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "admins", "scheduler"),
    [
        ("worker", "worker+beat", "default"),
        ("beat", "worker+beat", "default"),
        ("worker", "worker", "default"),
        ("worker", "beat", "default"),
        ("worker", "nobody", "default"),
        ("beat", "worker+beat", "redbeat"),
        ("beat", "worker", "redbeat"),
    ],
)
def test_each_entry_runs_once_whoever_starts_first_or_may_save(site, first, admins, scheduler):
    def start_worker():
        site.start_worker(beat_schedule=entries("report"), is_admin="worker" in admins)

    if first == "worker":
        start_worker()
    schedule = entries("report", "only in beat")
    arguments = [REDBEAT] if scheduler == "redbeat" else []
    site.start_beat(*arguments, beat_schedule=schedule, is_admin="beat" in admins)
    if first == "beat":
        start_worker()
    site.notes("only in beat")
    assert len(publishers(site, "report")) == 1
    assert publishers(site, "only in beat") == {"beat"}


@pytest.mark.long
@pytest.mark.parametrize("is_admin", [True, False])
def test_an_entry_that_is_disabled_in_django_celery_beat_stays_so(site, is_admin):
    def django(*command):
        assert site.start_python("django", "django", *command, env=DJANGO).wait(TIMEOUT) == 0

    def start_beat():
        return site.start_beat(DATABASE, beat_schedule=schedule, env=DJANGO, is_admin=is_admin)

    schedule = entries("report", "disabled")
    django("migrate", "--verbosity=0")
    worker, beat = site.start_worker(beat_schedule=schedule), start_beat()
    while "beat" not in site.notes("disabled"):
        site.forget_notes("disabled")
    site.kill(beat)
    update = "PeriodicTask.objects.filter(name='disabled').update(enabled=False)"
    django("shell", "-c", f"from django_celery_beat.models import PeriodicTask; {update}")
    # A deploy in which the worker returns before beat.
    worker.terminate()
    worker.wait(TIMEOUT)
    site.start_worker(beat_schedule=schedule)
    site.wait_for_queue()
    site.forget_notes("disabled")
    start_beat()
    assert publishers(site, "report") == {"beat"}
    assert not site.app.backend.client.exists("notes:disabled")
