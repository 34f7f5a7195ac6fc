"""An app for test_children.py, whose tasks misbehave in every way."""

# ruff: noqa: ASYNC240, D103

import asyncio
import contextlib
import contextvars
import ctypes
import logging
import multiprocessing
import os
import re
import resource
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import anyio

from cronoq import App, Attempt, Cancel, Interrupted, LogHandler, Permanent, Snooze, Worker
from cronoq.worker import ChildDeath, is_child, set_time_limits
from cronoq.worker.processes import _pool

FOREVER_S = 3600
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
logging.basicConfig(level=logging.INFO, format="%(levelname)s %(process)d %(message)s")
logging.getLogger().addHandler(LogHandler())
if is_child() and Path("break-import").exists():
    raise ImportError("the model is missing")

seen: list[str] = []
leaked: list[bytes] = []
tenant = contextvars.ContextVar[str]("tenant")
tenant.set("from the import")


@contextlib.contextmanager
def intercept(attempt: Attempt):
    seen.append(attempt.kind)
    yield


app = App(interceptors=[intercept])
task = app.task(retries=0)


if Path("stall-hook").exists():
    _pool.SLOW_START_S = 0.05


@app.on_child_start
def load_model():
    if Path("stall-hook").is_fifo():
        Path("stall-hook").read_text()


@app.on_child_start
async def connect():
    if Path("break-hook").exists():
        raise ConnectionError("the database is down")
    seen.append("started")


@app.on_child_stop
def disconnect():
    Path(f"stopped-{os.getpid()}").touch()


@task
def pid() -> int:
    assert "started" in seen
    assert seen[-1] == "pid"
    return os.getpid()


@task
def has_grpc() -> bool:
    return "grpc" in sys.modules


@task
def swap_tenant() -> str:
    return tenant.set("from a task").old_value


@task
def is_on_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


@task
def wait_for_file(name: str, attempt: Attempt) -> int:
    attempt.emit_blocking([os.getpid()])
    while not Path(name).exists():
        time.sleep(0.01)
    return os.getpid()


@task
def hang(how: str, attempt: Attempt):
    helper = subprocess.Popen(["sleep", str(FOREVER_S)])
    try:
        attempt.emit_blocking([os.getpid(), helper.pid])
        if how == "python":
            time.sleep(FOREVER_S)
        elif how == "regex":
            re.match("(a+)+b", "a" * 100)
        else:
            # Locking a mutex twice never returns; PyDLL keeps the GIL meanwhile.
            libc = ctypes.PyDLL(None) if how == "gil" else ctypes.CDLL(None)
            mutex = ctypes.create_string_buffer(256)
            libc.pthread_mutex_init(mutex, None)
            libc.pthread_mutex_lock(mutex)
            Path(f"hanging-{os.getpid()}").touch()
            libc.pthread_mutex_lock(mutex)
    except Interrupted:
        Path(f"interrupted-{os.getpid()}").touch()
        raise


@task
def hang_in_a_group(how: str, attempt: Attempt):
    async def member():
        Path("in-a-group").touch()
        time.sleep(FOREVER_S)  # noqa: ASYNC251 - as parsing would

    async def commit(may_begin):
        async with asyncio.TaskGroup() as unrelated:
            heartbeat = unrelated.create_task(asyncio.sleep(FOREVER_S))
            await unrelated.create_task(may_begin.wait())
            heartbeat.cancel()
        Path("committed").touch()

    async def work():
        if how == "eager":
            asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        shielded = asyncio.create_task(commit(may_begin := asyncio.Event()))
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(member())
        finally:
            may_begin.set()
            if how in ("shield", "nested"):
                await shielded
        Path("went-on").touch()

    async def nested():
        async with asyncio.TaskGroup() as outer:
            outer.create_task(work())

    async def awaited():
        try:
            await asyncio.create_task(work())
        finally:
            await asyncio.sleep(0)
            Path("committed").touch()

    async def queued():
        async def consume():
            try:
                await work()
            finally:
                queue.task_done()

        (queue := asyncio.Queue()).put_nowait(None)
        consumer = asyncio.create_task(consume())
        await queue.join()
        consumer.cancel()

    async def with_anyio():
        async with anyio.create_task_group() as group:
            group.start_soon(anyio.sleep, FOREVER_S)
            group.start_soon(member)

    async def suppressed():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.create_task(member())

    if how in ("no-step", "no-result"):
        asyncio.run(queued())
        if how == "no-result":
            raise Permanent("nothing was done")
    else:
        mains = {"nested": nested, "awaited": awaited, "queue": queued, "anyio": with_anyio}
        mains["suppressed"] = suppressed
        attempt.step_blocking("work", lambda: asyncio.run(mains.get(how, work)()))


@task
async def hang_async(attempt: Attempt):
    try:
        await attempt.emit([os.getpid()])
        await asyncio.sleep(FOREVER_S)
    except asyncio.CancelledError:
        os.mkdir(f"interrupted-{os.getpid()}")
        raise


@task
def die(how: str, attempt: Attempt):
    attempt.emit_blocking([os.getpid(), subprocess.Popen(["sleep", str(FOREVER_S)]).pid])
    if how == "segfault":
        ctypes.string_at(0)
    elif how == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    os._exit(7)


@task
def leak(megabytes: int) -> int:
    leaked.append(b"x" * megabytes * 1_000_000)
    return os.getpid()


@task
def fail():
    raise ValueError("no such order")


@task
def snooze_once(attempt: Attempt) -> int:
    if attempt.number == 1:
        raise Snooze(0, "429")
    return attempt.number


@task
def give_up():
    raise Cancel("not needed")


@task
def use_processes() -> list[int | None]:
    forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(FOREVER_S,))
    forked.start()
    forked.terminate()
    forked.join()
    started = subprocess.Popen([sys.executable, "-S", "-c", "import time; time.sleep(3600)"])
    started.terminate()
    return [forked.exitcode, started.wait(), app.blocking.submit(pid).result()]


@task
def echo(text: str) -> str:
    return text


@task
async def workflow(attempt: Attempt) -> list[object]:
    first = await attempt.step("first", time.time_ns)
    attempt.progress("half", fraction=0.5)
    logging.getLogger("shop").info("waiting")
    again = await attempt.subtask(echo.call(str(first)))
    return [again == str(first), await attempt.output(attempt.parents[0])]


@task
def stream(count: int, attempt: Attempt):
    for index in range(count):
        attempt.emit_blocking([index, "x" * 50_000])


limited = Worker()


@limited.handler
def limit(is_stubborn: bool, attempt: Attempt) -> str:
    try:
        limits = {"hard": 0.1} if is_stubborn else {"soft": 0.1, "soft_error": LookupError}
        assert set_time_limits(attempt, **limits)
        time.sleep(FOREVER_S)
    except LookupError:
        return "soft"
    raise Permanent("not reached")


@limited.on_child_death
def note_death(attempt: Attempt, death: ChildDeath):
    attempt.log(f"{death.cause} {death.is_final} {attempt.payload.decode()}")
