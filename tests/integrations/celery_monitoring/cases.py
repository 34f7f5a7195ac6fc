"""What probes, status pages and test suites see. Tests without `on_cronoq` hold for Redis too."""

# ruff: noqa: D103

import collections
import gzip
import http.server
import json
import os
import queue
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import monitored
import pytest
from celery import Celery, beat, chord
from celery.contrib.testing import tasks as _ping_task  # noqa: F401
from celery.contrib.testing.worker import start_worker
from celery.exceptions import ChordError
from kombu.exceptions import OperationalError
from monitored import app
from sentry_sdk.envelope import Envelope

from cronoq import Priority, TaskFilter
from cronoq.blocking import Client
from cronoq.operations import Gathered

BROKER = os.environ["BROKER"]
IS_CRONOQ = BROKER.startswith("cronoq")
NODE = f"celery@{socket.gethostname()}"
PATIENCE_S = 100
NO_REPLY_S = PATIENCE_S if IS_CRONOQ else 0.1  # Only Celery waits for nodes that do not exist.
WARM = "worker_shutting_down SIGTERM Warm"
check_ins = queue.SimpleQueue()


class MockSentry(http.server.BaseHTTPRequestHandler):
    """Takes envelopes, and keeps their check-ins."""

    def do_POST(self):
        """Accepts one."""
        body = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
        for item in Envelope.deserialize(body):
            if item.type == "check_in":
                check_ins.put(json.loads(item.get_bytes()))
        self.send_response(200)
        self.end_headers()


def eventually(condition):
    deadline = time.monotonic() + PATIENCE_S
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return value


def sent():
    return Path("signals").read_text().splitlines() if Path("signals").exists() else []


def inspect(**options):
    return app.control.inspect(**{"timeout": PATIENCE_S, "limit": 1, **options})


def operator():
    return Client(BROKER.rpartition("@")[2], token="the-operators-token")


def other_app(url=BROKER, **options):
    settings = {"broker_transport_options": {"cronoq": options}}
    return Celery("other", broker=url, backend="cache+memory://", set_as_current=False, **settings)


@pytest.fixture(scope="module")
def sentry_dsn():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), MockSentry) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://key@127.0.0.1:{server.server_port}/1"
        server.shutdown()


@pytest.fixture(scope="module")
def worker(sentry_dsn):
    command = ["celery", "-A", "monitored", "worker", "--concurrency=2", "--without-mingle"]
    if IS_CRONOQ:
        command = ["cronoq.cli", "worker", "monitored:app", "--processes=1"]  # for each queue
    env = os.environ | {"MOCK_SENTRY_DSN": sentry_dsn}
    with subprocess.Popen([sys.executable, "-m", *command], env=env) as process:
        try:
            eventually(lambda: "worker_ready" in sent())
            eventually(lambda: inspect().stats()[NODE]["pool"]["max-concurrency"] == 2)
            yield process
        finally:
            process.kill()


def test_inspect_describes_the_worker(worker):
    assert inspect().ping() == {NODE: {"ok": "pong"}}
    assert app.control.ping([NODE], timeout=PATIENCE_S) == [{NODE: {"ok": "pong"}}]
    assert inspect(destination=["celery@elsewhere"], timeout=NO_REPLY_S).ping() is None
    assert inspect(pattern="celery@*", matcher="glob").ping().keys() == {NODE}
    names = [f"monitored.{name}" for name in ("fail", "size", "text", "wait_for")]
    assert inspect().registered() == {NODE: names}
    queues = inspect().active_queues()[NODE]
    assert {each["name"]: each["exchange"]["name"] for each in queues} == {
        "celery": "celery",
        "mail": "celery",
    }
    assert inspect().stats()[NODE]["pid"] == worker.pid


@pytest.mark.usefixtures("worker")
def test_inspect_describes_running_and_scheduled_tasks():
    running = monitored.wait_for.delay(name="go")
    later = monitored.text.apply_async([3], countdown=3600)
    (active,) = eventually(lambda: inspect().active()[NODE])
    assert (active["id"], active["name"]) == (running.id, "monitored.wait_for")
    assert (active["args"], active["kwargs"], active["hostname"]) == ([], {"name": "go"}, NODE)
    assert active["time_start"] == pytest.approx(time.time(), abs=3600)
    assert inspect().active(safe=True)[NODE][0]["kwargs"] == "{'name': 'go'}"
    assert inspect().query_task(running.id) == {NODE: {running.id: ["active", active]}}
    (scheduled,) = eventually(lambda: inspect().scheduled()[NODE])
    assert (scheduled["request"]["id"], scheduled["request"]["args"]) == (later.id, [3])
    assert inspect().reserved() == {NODE: []}
    Path("go").touch()
    eventually(lambda: inspect().active() == {NODE: []})


@pytest.mark.usefixtures("worker")
@pytest.mark.parametrize(("entry", "end"), [("size", "ok"), ("fail", "error")])
def test_sentry_gets_both_check_ins_of_a_run(entry, end, sentry_dsn):
    if IS_CRONOQ:
        with operator() as client:
            client.trigger_schedule(f"monitored:{entry}")
    else:
        integrations = [monitored.CeleryIntegration(monitor_beat_tasks=True)]
        monitored.sentry_sdk.init(sentry_dsn, integrations=integrations, http_proxy="")
        scheduler = beat.Scheduler(app)
        scheduler.apply_entry(scheduler.schedule[entry])
    first, second = (check_ins.get(timeout=PATIENCE_S) for _ in range(2))
    assert {first["status"], second["status"]} == {"in_progress", end}
    assert (first["monitor_slug"], first["check_in_id"]) == (entry, second["check_in_id"])
    assert first["monitor_config"]["schedule"] == {"type": "crontab", "value": "0 0 29 2 *"}


@pytest.mark.usefixtures("worker")
@pytest.mark.parametrize("priority", ["9", "high", None])
def test_a_priority_may_be_a_string_or_missing(priority, caplog):
    result = monitored.text.apply_async([1], priority=priority, queue="celery")
    assert result.get(PATIENCE_S) == "x"
    if IS_CRONOQ:
        with operator() as client:
            (task,) = client.list(TaskFilter(tags={"celery_id": result.id}))
        assert task.priority == (Priority.LOW if priority == "9" else Priority.CRITICAL)
        assert ("'high' is ignored" in caplog.text) == (priority == "high")


@pytest.mark.usefixtures("worker")
def test_on_cronoq_a_message_that_is_too_large_names_the_setting():
    result = chord([monitored.text.s(2_500_000)] * 2, monitored.size.s())()
    with pytest.raises(ChordError, match="raise max_message_bytes in the server's configuration"):
        result.get(PATIENCE_S)
    with pytest.raises(OperationalError, match="raise max_message_bytes"):  # the server's limit
        other_app(max_message_bytes=10**7).send_task("x", ["x" * 5_000_000])


@pytest.mark.usefixtures("worker")
def test_on_cronoq_inspect_names_the_token_that_it_needs():
    with pytest.raises(OperationalError, match="inspect_token"):
        other_app().control.inspect(timeout=PATIENCE_S).ping()


def test_signals_are_sent_as_often_as_by_prefork(worker):
    """Stops the worker. A repeated SIGTERM does not end the drain."""
    eventually(lambda: sent().count("heartbeat_sent") >= 2)
    result = monitored.wait_for.delay("drained")
    eventually(Path("waits-for-drained").exists)
    worker.send_signal(signal.SIGTERM)
    eventually(lambda: WARM in sent())
    worker.send_signal(signal.SIGTERM)
    eventually(lambda: sent().count(WARM) == 2)
    Path("drained").touch()
    assert (worker.wait(PATIENCE_S), result.state) == (0, "SUCCESS")
    lines = [line for line in sent() if line != "heartbeat_sent"]
    assert collections.Counter(lines) == {
        "celeryd_init": 1,
        "celeryd_after_setup": 1,
        "import_modules": 1,
        "worker_init": 1,
        "worker_process_init": 2,
        "worker_ready": 1,
        WARM: 2,
        "worker_process_shutdown": 2,
        "on_worker_shutdown": 1,
        "worker_shutdown": 1,
    }
    assert lines[-1] == "worker_shutdown"
    eventually(lambda: inspect(timeout=NO_REPLY_S).ping() is None)


def test_on_cronoq_inspect_gives_up_on_the_server_after_its_own_timeout():
    """With the transport's timeout of an hour, this test would not end."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        other = other_app(f"cronoq://127.0.0.1:{closed.getsockname()[1]}", timeout=3600)
        with pytest.raises(OperationalError):
            other.control.inspect(timeout=0.1).ping()


def test_on_cronoq_a_silent_node_replies_only_if_it_recovers_in_time(monkeypatch, caplog):
    def listed(*_, **__):
        session = SimpleNamespace(
            name=f"{NODE}:1", unresponsive=next(silences), kinds=(), known_kinds=["x"]
        )
        released = SimpleNamespace(name="old-1", unresponsive=False, kinds=(), pool="celery")
        return Gathered([session, released], ())

    monkeypatch.setattr(Client, "workers", listed)
    silences = iter([True])
    assert inspect(timeout=0.1).ping() is None
    silences = iter([True, False])
    assert inspect().ping() == {NODE: {"ok": "pong"}}
    assert "of cronoq 0.5 or run no Celery app: old-1" in caplog.text


def test_ensure_connection_needs_a_server():
    with app.connection(connect_timeout=PATIENCE_S) as connection:
        assert connection.ensure_connection(max_retries=0).connected
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"{BROKER.partition(':')[0]}://127.0.0.1:{closed.getsockname()[1]}"
        failures = []
        with other_app(url).connection() as connection, pytest.raises(OperationalError):
            connection.ensure_connection(lambda *_: failures.append(1), 2, 0, 0)
    assert len(failures) == 2


def test_on_cronoq_ensure_connection_needs_a_valid_token():
    with other_app(BROKER.replace("web-apps", "unknown")).connection() as connection:
        connection.channel()  # as a publish does, which asks nothing
        with pytest.raises(OperationalError, match="cronoq at"):
            connection.ensure_connection(max_retries=0)


def test_start_worker_runs_tasks():
    with start_worker(app, ping_task_timeout=PATIENCE_S, shutdown_timeout=PATIENCE_S) as embedded:
        result = chord([monitored.text.s(2)] * 2, monitored.size.s())()
        assert result.get(PATIENCE_S) == 4
        assert inspect().ping().keys() == {embedded.hostname}


def test_on_cronoq_start_worker_says_why_it_cannot_start():
    with (
        pytest.raises(OperationalError, match="cannot serve the queue 'video'"),
        start_worker(app, queues=["video"]),
    ):
        pass
