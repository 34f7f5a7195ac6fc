"""Tasks, and receivers that record the worker's signals."""

import asyncio
import contextlib
import ctypes
import os
import sys
import time
import uuid
from pathlib import Path

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import cache
from django.db import connections, transaction
from django.template import Context, Engine
from django.urls import get_script_prefix

from cronoq import Cancel, Retryable, Snooze, current_attempt
from cronoq.django import task_options
from cronoq.django._tasks_api import base, signals

task = base.task
SIGNALS = []
RESULTS = {}
SESSIONS = {}
START = uuid.uuid4().hex


def _record(task_result, **_):
    SIGNALS.append((task_result.id, task_result.status))
    RESULTS[task_result.id] = task_result


def _write_end(task_result, **_):
    """For workers whose children do not last."""
    with Path(f"{task_result.id}.finished").open("a") as ends:
        print(task_result.status, file=ends)


signals.task_finished.connect(_write_end)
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
    if how == "large":
        return "x" * 5_000_000
    raise {
        "raise": LookupError("ü" * 9000 + "the end"),
        "exit": SystemExit(1),
        "cancel": Cancel("not needed"),
        "later": Retryable("busy", retry_after=3600),
        "both": ExceptionGroup("calls", [Retryable("down", retry_after=60), Snooze(3600)]),
        "snooze": Snooze(3600, "busy"),
    }[how]


@task
def purge(days=7, priority=0):
    """Has defaults."""
    return days, priority


@task
def render(greeting):
    """Returns a subclass of str."""
    return Engine().from_string("{{ greeting }}!").render(Context({"greeting": greeting}))


@task(takes_context=True)
def held(context, failures):
    """Runs until a file has its id as name; attempts after the first fail at first."""
    Path(f"{context.task_result.id}.started").touch()
    while context.attempt == 1 and not Path(context.task_result.id).exists():
        time.sleep(0.01)
    if 1 < context.attempt <= 1 + failures:
        raise OSError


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
def history_of(result_id):
    """The errors, start and workers of the result that this process gave to its receivers."""
    result = RESULTS[result_id]
    errors = [error.traceback for error in result.errors]
    return errors, result.started_at.isoformat(), result.worker_ids


@task
def link_prefix():
    """What `reverse` puts before a path."""
    return get_script_prefix()


@task
def pids(database="default"):
    """What tells this start of the worker from others, and the pid of its database session."""
    with connections[database].cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return START, cursor.fetchone()[0]


@task
def pids_in_own_loop(database="default"):
    """Runs `pids` as the async ORM runs a query."""
    return asyncio.run(sync_to_async(pids.func)(database))


@task(queue_name="idle")
def slow_query():
    """Runs a statement that outlasts the test."""
    with transaction.atomic(), connections["default"].cursor() as cursor:
        cursor.execute("SELECT pg_sleep(600) AS slow")


@task(takes_context=True, queue_name="idle")
def slow_query_with_cleanup(context):
    """Its first attempt runs a long statement, then queries and raises in its cleanup."""
    if context.attempt > 1:
        return
    with connections["default"].cursor() as cursor:
        try:
            cursor.execute("SELECT pg_sleep(600) AS tidy")
        finally:
            cursor.execute("SELECT 1")
            Path(f"{context.task_result.id}.cleaned").touch()
            Path("never written").unlink()


@task(queue_name="idle")
@task_options(timeout=0.3, retries=1)
def overrun():
    """Outlasts its timeout."""
    time.sleep(600)


@task(takes_context=True, queue_name="idle")
def linger(context, is_deaf=False):
    """Returns when it is cancelled, or never."""
    while True:
        with contextlib.suppress(BaseException) if is_deaf else contextlib.nullcontext():
            Path(f"{context.task_result.id}.started").touch()
            return time.sleep(600) if is_deaf else current_attempt().wait_cancelled()


@task_options(retries=2)
@task(takes_context=True, queue_name="idle")
def crash(context, crashes):
    """Kills its process in its first attempts."""
    if context.attempt <= crashes:
        ctypes.string_at(0)
    return os.getpid()


@task
def insert(item, then):
    """Writes without autocommit, and enqueues a task in that transaction."""
    with connections["manual"].cursor() as cursor, transaction.atomic("manual"):
        cursor.execute("INSERT INTO orders (item) VALUES (%s)", [item])
        Path(item).write_text(echo.using(backend="direct").enqueue().id)
    if then == "raise":
        raise OSError
    if then == "commit":
        transaction.commit("manual")


@task
def switch_autocommit_on():
    """Fails inside a transaction."""
    transaction.set_autocommit(True, "manual")


@task(queue_name="idle")
def cache_connection():
    """Names the connection that it uses."""
    return cache.get("any")


@task(takes_context=True, queue_name="idle")
async def hang(context, is_blocking=False):
    """Waits in its first attempt, and cleans up as the async ORM would."""
    key = context.task_result.id

    def block():
        Path(f"{key}.started").touch()
        while True:
            time.sleep(0.01)

    if context.attempt > 1:
        return
    try:
        if is_blocking:
            await sync_to_async(block)()
        asyncio.get_running_loop().call_soon(Path(f"{key}.started").touch)
        await asyncio.Future()
    except asyncio.CancelledError:
        await sync_to_async(Path(f"{key}.cleaned").touch)()
        raise OSError("as some libraries do") from None


@task
def leave_open(how):
    """Writes a row in a transaction that it never ends, or writes one properly."""
    if how == "atomic":
        transaction.atomic().__enter__()
    with connections["default"].cursor() as cursor:
        if how == "begin":
            cursor.execute("BEGIN")
        cursor.execute("INSERT INTO orders (item) VALUES (%s)", [f"left-{how}"])


@task
async def query_in_a_thread(alias):
    """Its thread ends with the task's loop."""

    def query():
        with connections[alias].cursor() as cursor:
            cursor.execute("SELECT 1")
            return cursor.fetchone()[0]

    return await asyncio.to_thread(query)


@task
def set_up_session():
    """Does once for each session what a `connection_created` receiver would, and never commits."""
    with connections["manual"].cursor() as cursor:
        if SESSIONS.get("manual") is not connections["manual"].connection:
            SESSIONS["manual"] = connections["manual"].connection
            cursor.execute("SET statement_timeout = '77s'")
        cursor.execute("SHOW statement_timeout")
        return cursor.fetchone()[0]


@task
def surroundings():
    """What a child knows of the test that started it."""
    return (
        connections["lite"].settings_dict["NAME"],
        settings.SECRET_KEY,
        "shop.urls" in sys.modules,
    )
