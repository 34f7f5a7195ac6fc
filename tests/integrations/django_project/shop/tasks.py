"""Tasks, and receivers that record the worker's signals."""

import os

from django.db import connection

from cronoq.django._tasks_api import base, signals

task = base.task
SIGNALS = []


def _record(task_result, **_):
    SIGNALS.append((task_result.id, task_result.status))


signals.task_enqueued.connect(_record)
signals.task_started.connect(_record)
signals.task_finished.connect(_record)


@task
def echo(*args, **kwargs):
    """Returns its arguments."""
    return args, kwargs


@task
async def double(number):
    """Is a coroutine."""
    return 2 * number


@task
def misbehave(how):
    """Fails in one of several ways."""
    if how == "return":
        return object()
    raise {"raise": LookupError("ü" * 9000 + "the end"), "exit": SystemExit(1)}[how]


@task(takes_context=True)
def flaky(context, failures):
    """Fails in its first attempts."""
    if context.attempt <= failures:
        raise OSError(f"attempt {context.attempt}")
    return context.task_result.id


@task(takes_context=True)
def own_status(context):
    """Asks the server about itself."""
    return own_status.get_result(context.task_result.id).status


@task
def signals_of(result_id):
    """The signals that this process has sent about a task."""
    return [status for one, status in SIGNALS if one == result_id]


@task
def pids():
    """Of the worker, and of its database session."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return os.getpid(), cursor.fetchone()[0]
