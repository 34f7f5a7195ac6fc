"""Tasks whose first run is cut off, chord members at a given point after their function."""

import os
import signal

from celery import current_task, signals
from celery.backends.redis import RedisBackend
from celery.exceptions import Reject
from proj.celery import app


def _die_once_at(point):
    if not current_task or not current_task.name.startswith("member"):
        return
    request = current_task.request
    if request.args[0] == point and app.backend.client.set(f"died:{request.id}", 1, nx=True):
        os.kill(os.getpid(), signal.SIGKILL)


def _member(_point):
    return 1


for each in ({}, {"acks_late": True}, {"ignore_result": True}):
    app.task(name=" ".join(["member", *each]), shared=False, **each)(_member)

_count = RedisBackend.on_chord_part_return


def _count_or_die(*arguments, **options):
    _die_once_at("stored")
    _count(*arguments, **options)
    _die_once_at("done")


RedisBackend.on_chord_part_return = _count_or_die
signals.before_task_publish.connect(lambda **_: _die_once_at("counted"), weak=False)
signals.after_task_publish.connect(lambda **_: _die_once_at("published"), weak=False)


@app.task(name="comes back", bind=True, shared=False, acks_late=True, reject_on_worker_lost=True)
def _come_back(self, how):
    runs = app.backend.client.incr(f"runs:{self.request.id}")
    if not self.request.delivery_info["redelivered"]:
        raise SystemExit(1) if how == "exit" else Reject("busy", requeue=True)
    return runs
