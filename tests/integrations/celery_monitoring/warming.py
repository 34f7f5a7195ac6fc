"""A project whose task needs what a receiver of `worker_ready` has written."""

import os
import signal
import threading
from pathlib import Path

from celery import Celery, signals

import cronoq.celery  # noqa: F401
from cronoq.blocking import Client

app = Celery("warming", broker=os.environ["BROKER"])


@app.task
def look():
    """Keeps what the receiver found."""
    Path("seen").write_text(Path("status").read_text())


@signals.worker_ready.connect
def warm_up(**_):
    """Publishes the task, and notes its status, which a free slot would have changed."""
    look.delay()
    if os.getenv("STOP"):
        exiting = threading.Event()
        threading._register_atexit(exiting.set)
        signals.worker_shutdown.connect(lambda **_: look(), weak=False)
        os.kill(os.getpid(), signal.SIGTERM)
        exiting.wait()
    with Client(os.environ["BROKER"].rpartition("@")[2], token="the-operators-token") as client:
        (task,) = client.list()
    Path("status").write_text(task.status.name.lower())
