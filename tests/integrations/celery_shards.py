"""A Celery project on two shards. As a program, it revokes a task in one that is down."""

import os
from pathlib import Path

from celery import Celery

import cronoq.celery  # noqa: F401

app = Celery("sharded", broker=os.environ["CRONOQ_URL"])
# The interval is too short for a schedule, so only the test makes an occurrence.
app.conf.beat_schedule = {"report": {"task": "report", "schedule": 0.5}}


@app.task(name="report", bind=True)
def report(self):
    """Needs a second try, for which the worker looks for a revocation."""
    if not self.request.retries:
        raise self.retry(countdown=0)
    Path("reported").touch()


def revoke_in_an_unnamed_queue():
    """Revokes one task before it is published and one after, and spares a third."""
    app.control.revoke("before")
    for task_id in ("before", "after", "never"):
        app.send_task("celery.accumulate", queue="mail", task_id=task_id)
    app.control.revoke("after")


if __name__ == "__main__":
    app.conf.task_routes = {"send_mail": {"queue": "mail"}}
    app.conf.broker_transport_options = {"cronoq": {"timeout": 1}}
    app.control.revoke("a-waiting-mail")
