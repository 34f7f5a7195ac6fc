"""What has no counterpart on Redis: drains that run out of time, restarts and expired leases."""

import contextlib
import time

import pytest
from celery import chain
from celery.exceptions import WorkerLostError
from deployment import TIMEOUT, Deployment, eventually
from test_operations import DJANGO, check_chain, entries

pytestmark = pytest.mark.long


@pytest.fixture
def site(tmp_path):
    with Deployment("cronoq", tmp_path) as deployment:
        deployment.start()
        yield deployment


@pytest.mark.parametrize("end", ["drain", "kill"])
def test_the_next_worker_records_the_loss_of_an_at_most_once_task(site, end):
    worker = site.start_worker("--drain-timeout=0")
    result = site.task("send_newsletter").delay()
    site.notes(f"runs:{result.id}")
    if end == "drain":
        worker.terminate()
    else:
        site.kill(worker)
    site.start_worker()
    with pytest.raises(WorkerLostError, match="at most once"):
        site.get(result)
    assert site.notes(f"runs:{result.id}") == ["run"]


def test_entries_that_django_celery_beat_holds_back_do_not_run_before_beat_does(site, capfd):
    edits = {
        "disabled": {"enabled": False},
        "expired": {"expires": "2001-01-01T00:00Z"},
        "later": {"start_time": "2999-01-01T00:00Z"},
        "once": {"one_off": True},
    }
    rows = edits | {"report": {"args": '["edited"]'}, "added": {}}
    store = (
        "from django_celery_beat.models import *\n"
        "every = IntervalSchedule.objects.create(every=1, period='seconds')\n"
        f"for name, fields in {rows!r}.items(): PeriodicTask.objects.create(\n"
        "    name=name, task='proj.tasks.note_publisher', interval=every, **fields)"
    )
    for command in (("migrate", "--verbosity=0"), ("shell", "-c", store)):
        assert site.start_python("django", "django", *command, env=DJANGO).wait(TIMEOUT) == 0
    site.start_worker(beat_schedule=entries(*edits, "report"), env=DJANGO)
    site.notes("report", 3)
    assert not site.app.backend.client.exists(*(f"notes:{name}" for name in edits))
    log = capfd.readouterr().err
    assert [name for name in edits if f"does not run {name}, which" not in log] == []
    assert "added is only in django-celery-beat" in log
    assert "django-celery-beat differs in: arguments" in log


@contextlib.contextmanager
def killed(site):
    site.kill(site.broker)
    yield
    site.start_broker()


def test_a_chain_survives_a_server_that_is_down_for_twelve_seconds(tmp_path):
    """Celery fails the first task if Redis refuses connections."""
    # The lease leaves a busy machine time to start the server.
    with Deployment("cronoq", tmp_path, lease_s=90) as site:
        site.start()
        site.start_worker()
        check_chain(site, killed, 12)


@pytest.mark.parametrize("mode", ["--processes=1", "--slots=1"])
def test_a_chain_goes_on_after_an_outage_that_outlasts_the_lease(site, mode):
    """Its first task has returned, so it is neither repeated nor recorded as failed."""
    site.start_worker(mode, broker_transport_options={"cronoq": {"at_most_once": False}})
    first = site.task("send_newsletter")
    first_id = first.freeze().id
    result = chain(first, site.task("add", 1, 2), app=site.app).delay()
    site.notes(f"runs:{first_id}")
    site.kill(site.broker)
    site.note(f"proceed:{first_id}")
    assert site.notes(f"postrun:{first_id}") == ["SUCCESS"]  # when the lease has expired
    assert site.app.AsyncResult(first_id).state == "STARTED"
    site.start_broker()
    assert site.get(result) == 3
    assert site.notes(f"runs:{first_id}") == ["run"]


def hit_hard_limit_in_outage(site):
    task = site.task("send_newsletter").set(time_limit=5)
    result = task.apply_async(link_error=site.task("note", "errback", "called"))
    site.notes(f"runs:{result.id}")
    site.kill(site.broker)
    eventually(result.failed)


def test_the_errback_of_a_hard_limit_waits_out_an_outage(site):
    site.start_worker(timeout=1)
    hit_hard_limit_in_outage(site)
    time.sleep(35)  # longer than a lease, and than the limit of the hook that publishes it
    site.start_broker()
    site.wait_for_queue()
    assert site.notes("errback") == ["called"]


def test_an_errback_that_waits_for_the_server_does_not_hold_a_drain(site):
    worker = site.start_worker(timeout=1)
    hit_hard_limit_in_outage(site)
    worker.terminate()
    assert worker.wait(TIMEOUT) == 0


def test_a_drain_ends_although_the_server_is_gone(site):
    worker = site.start_worker()
    result = site.task("send_newsletter").delay()
    site.notes(f"runs:{result.id}")
    site.kill(site.broker)
    worker.terminate()
    site.note(f"proceed:{result.id}")
    assert site.get(result) == [0, "ann bob"]
    assert worker.wait(TIMEOUT) == 0
