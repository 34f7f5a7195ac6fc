"""A Celery project that records its worker's signals, and reports to Sentry."""

import os
import threading
import time
from pathlib import Path

import sentry_sdk
from celery import Celery, signals
from celery.schedules import crontab
from kombu import Queue
from sentry_sdk.integrations.celery import CeleryIntegration

import cronoq.celery  # noqa: F401

app = Celery("monitored", broker=os.environ["BROKER"], backend=os.environ["REDIS_URL"])
app.conf.update(
    task_queues=[Queue("celery"), Queue("mail", routing_key="mail")],
    beat_schedule={
        name: {"task": f"monitored.{name}", "schedule": crontab(0, 0, "*", 29, 2), "args": args}
        for name, args in (("size", [[]]), ("fail", []))
    },
    worker_proc_alive_timeout=60,
)
if app.conf.broker_url.startswith("cronoq"):
    app.conf.broker_transport_options = {
        "cronoq": {
            "worker_token": "the-workers-token",
            "admin_token": "the-operators-token",
            "inspect_token": "the-probes-token",
            "timeout": 100,
        }
    }
if dsn := os.getenv("MOCK_SENTRY_DSN"):
    integrations = [CeleryIntegration(monitor_beat_tasks=True)]
    sentry_sdk.init(dsn, integrations=integrations, http_proxy="", auto_enabling_integrations=False)


def record(signal, sig="", how="", **_):
    """Appends a line for a signal."""
    with Path("signals").open("a") as file:
        file.write(f"{signal.name} {sig} {how}".strip() + "\n")


for each in (
    signals.celeryd_init,
    signals.celeryd_after_setup,
    signals.import_modules,
    signals.worker_init,
    signals.worker_process_init,
    signals.worker_ready,
    signals.heartbeat_sent,
    signals.worker_shutting_down,
    signals.worker_process_shutdown,
    signals.worker_shutdown,
):
    each.connect(record)
app.loader.on_worker_shutdown = lambda: record(signals.Signal(name="on_worker_shutdown"))


@signals.worker_ready.connect
def start_reporter(**_):
    """Starts a thread that holds up the exit until `worker_shutdown`."""
    stopped = threading.Event()
    signals.worker_shutdown.connect(lambda **_: stopped.set(), weak=False)
    threading.Thread(target=stopped.wait, daemon=False).start()


@app.task
def wait_for(name):
    """Runs until a file exists."""
    Path(f"waits-for-{name}").touch()
    while not Path(name).exists():
        time.sleep(0.02)


@app.task
def text(length):
    """Returns a result of a size."""
    return "x" * length


@app.task
def size(texts):
    """Sums up a chord."""
    return sum(map(len, texts))


@app.task
def fail():
    """Raises."""
    raise LookupError("no such order")
