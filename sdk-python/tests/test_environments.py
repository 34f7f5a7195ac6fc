"""Clients and workers without a server, behind proxies, in threads, under gevent, in tests."""

import asyncio
import contextlib
import dataclasses
import logging
import logging.handlers
import queue
import random
import signal
import socket
import subprocess
import sys
import threading

import grpc
import pytest
from scripted_server import PATIENCE_S, make_lease

from cronoq import (
    Attempt,
    Backoff,
    Client,
    ClientOptions,
    GaveUpError,
    TaskSpec,
    WaitTimeoutError,
    Worker,
    blocking,
)
from cronoq._proto import tasks_pb2
from cronoq.client import _frozen_clock
from cronoq.transport import _connection as _transport
from cronoq.transport._calls import BackoffSeries
from cronoq.worker import _connection as _worker_connection
from cronoq.worker import _run as _worker_run
from cronoq.worker._group import RunOptions, WorkerGroup
from cronoq.worker._session import WorkerSession
from cronoq.worker._shutdown import run_loop, run_with_signals
from cronoq.worker._slow_start import exiting_if_signalled

pytest_plugins = ["pytest_cronoq"]

QUICK = Backoff(initial=0.001, maximum=0.01)
GEVENT = """
from gevent import monkey; monkey.patch_all()
import asyncio, gevent, sys
from cronoq.blocking import Client

with Client(sys.argv[1]) as first, Client(sys.argv[1]) as second:
    task = first.submit("k")
    wait = gevent.spawn(task.wait)
    assert asyncio._get_running_loop() is None
    second.get(task.id)
    second.cancel(task.id)
    print(wait.get().status.name)
"""
GEVENT_CROWD = """
from gevent import monkey; monkey.patch_all()
import gevent, gevent.threadpool, socket, sys
from cronoq.blocking import Client

clients = [Client(sys.argv[1]) for _ in range(12)]
with Client(sys.argv[1]) as main:
    task = gevent.threadpool.ThreadPoolExecutor(1).submit(main.submit, "k").result()
    waits = [gevent.spawn(client.wait, task.id) for client in clients]
    for client in clients:
        client.get(task.id)
    socket.getaddrinfo("localhost", 1)
    main.cancel(task.id)
    print({wait.get().status.name for wait in waits})
    main._thread._loop.call_soon_threadsafe(sys.exit, 7)  # as a signal's handler would
    gevent.sleep(3600)
"""
FORK_DURING_IMPORT = """
import os, sys, threading
from cronoq import Client

importing, forking = threading.Event(), threading.Event()

def pause(event, arguments):
    if event == "import" and arguments[0].startswith("grpc."):
        importing.set()
        forking.wait()

sys.addaudithook(pause)
os.register_at_fork(before=forking.set)
threading.Thread(target=Client, args=["127.0.0.1:1"]).start()
importing.wait()
if not os.fork():
    print(hasattr(sys.modules["grpc"], "aio"), flush=True)
    os._exit(0)
os.wait()
"""
GEVENT_SUBPROCESS = """
import os, sys
if sys.argv[2] == "late":
    import cronoq.cli
from gevent import monkey; monkey.patch_all()
import greenlet, subprocess
from cronoq.blocking import Client

# Ends a child that lets any other greenlet run.
os.register_at_fork(after_in_child=lambda: greenlet.settrace(lambda *_: os._exit(1)))
with Client(sys.argv[1]) as client:
    task = client.submit("k")
    ended = client.submit("k")
    client.cancel(ended.id)
    events = client.watch(ids=[task.id, ended.id])
    next(events)
    subprocess.run(["echo", "ran"], check=True)
    client.cancel(task.id)
    print(task.wait().status.name, os.environ["GRPC_ENABLE_FORK_SUPPORT"])
"""


def make_worker(endpoint):
    """A worker whose handler runs until it is cancelled."""
    worker = Worker(endpoint=endpoint, backoff=QUICK)

    @worker.handler
    async def echo(attempt):
        attempt.progress("begun")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError as error:
            raise OSError("a library's word for it") from error

    return worker


@pytest.fixture
def next_warning():
    """Awaits the SDK's next warning."""
    records = queue.SimpleQueue()
    handler = logging.handlers.QueueHandler(records)
    handler.setLevel(logging.WARNING)
    logging.getLogger("cronoq").addHandler(handler)
    yield lambda: asyncio.to_thread(lambda: records.get(timeout=PATIENCE_S).getMessage())
    logging.getLogger("cronoq").removeHandler(handler)


async def test_an_outage_is_logged_as_it_begins_and_ends(server, next_warning):
    """Once each, even if the wait itself gets no answer."""

    async def never(_request):
        yield await asyncio.Event().wait()

    server.on("WaitMany", never)
    await server.stop()
    async with Client(server.endpoint, backoff=QUICK) as client:
        wait = asyncio.create_task(client.wait(1))
        assert (await next_warning()).startswith(f"cannot reach {server.url}: ")
        with pytest.raises(WaitTimeoutError, match=r"cannot reach .*refused"):
            await client.wait(2, timeout=0.05)
        await server.start(server.port)
        assert await next_warning() == f"connected to {server.url}"
        wait.cancel()


async def test_a_silent_peer_is_logged_before_the_connect_timeout(monkeypatch, next_warning):
    """By clients and workers alike."""
    monkeypatch.setattr(_transport, "NO_ANSWER_S", 0)
    monkeypatch.setattr(_worker_connection, "NO_ANSWER_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        async with Client(url) as client, make_worker(url):
            call = asyncio.create_task(client.get(1))
            for _ in range(2):
                assert await next_warning() == f"cannot reach {url}: no answer; retrying"
            call.cancel()
            silent.close()


async def test_loopback_goes_past_the_proxy(server, other, monkeypatch):
    """The proxy here forwards nothing."""

    async def cancel(_request):
        return tasks_pb2.CancelResponse(cancelled=True)

    server.on("Cancel", cancel)
    for name in ("no_proxy", "no_grpc_proxy", "grpc_proxy", "https_proxy"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("http_proxy", other.url)
    async with Client(server.endpoint, deadline=PATIENCE_S) as client:
        assert await client.cancel(1)


async def test_a_worker_runs_in_a_thread_and_hands_back_what_its_stop_ends(server):
    """The stop comes from another thread's event loop."""
    worker = make_worker(server.endpoint)
    running = asyncio.create_task(asyncio.to_thread(worker.run_forever))
    stream = await server.stream()
    await stream.accept(lease_ttl_s=PATIENCE_S)
    await stream.lease(make_lease(1))
    await stream.expect("heartbeats")
    stopping = asyncio.create_task(worker.stop(drain_timeout=0))
    await stream.expect("set_slots")
    (report,) = await stream.reports(1)
    stream.end()
    await asyncio.gather(running, stopping)
    assert stream.register.kinds == ["echo"]
    assert (report.fail.message, report.fail.interrupted) == ("worker stopped", True)


def test_an_exit_that_ends_the_loop_is_logged_with_its_origin(caplog):
    """Otherwise the worker would vanish without a word, and even with exit code 0."""

    async def library_main():
        sys.exit(0)

    async def handler():
        await asyncio.gather(library_main())

    with pytest.raises(SystemExit, match="0"):
        run_loop(handler())
    (record,) = (each for each in caplog.records if each.name == "cronoq.worker")
    assert "library_main" in logging.Formatter().format(record)


async def test_a_stop_during_registration_gives_up_the_slots_first(server, monkeypatch):
    """So the server takes back the leases that are under way."""
    monkeypatch.setattr(_worker_run, "STOP_GRACE_S", PATIENCE_S)
    worker = make_worker(server.endpoint)
    worker.start()
    stream = await server.stream()
    stopping = asyncio.create_task(worker.stop())
    await asyncio.wait([stopping], timeout=0.01)
    await stream.accept()
    assert (await stream.expect("set_slots")).slots == 0
    stream.end()
    await stopping


@pytest.mark.parametrize("is_thread_late", [False, True])
async def test_a_stop_that_outlasts_the_registration_still_drains(
    server, monkeypatch, is_thread_late
):
    """A slow server reads both messages later. The thread that opens the stream may lag too."""
    monkeypatch.setattr(_worker_run, "STOP_GRACE_S", 0)
    monkeypatch.setattr(_worker_run, "END_S", PATIENCE_S)
    exchange, may_go_on, cancels = _transport.Channel.exchange, threading.Event(), []

    def exchange_and_wait(*arguments):
        call = exchange(*arguments)
        monkeypatch.setattr(call, "cancel", lambda: cancels.append(call))
        may_go_on.wait(PATIENCE_S)
        return call

    if is_thread_late:
        monkeypatch.setattr(_transport.Channel, "exchange", exchange_and_wait)
    worker = make_worker(server.endpoint)
    worker.start()
    stream = await server.stream()
    stopping = asyncio.create_task(worker.stop())
    assert (await stream.expect("set_slots")).slots == 0
    may_go_on.set()
    stream.end()
    await stopping
    assert not cancels


async def test_signals_work_on_a_loop_without_signal_handlers(monkeypatch):
    """As on Windows; the previous handler is restored."""

    def unsupported(*_):
        raise NotImplementedError

    async def run():
        signal.raise_signal(signal.SIGINT)
        assert await stops.get() is True

    monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", unsupported)
    stops, before = asyncio.Queue(), signal.getsignal(signal.SIGINT)
    await run_with_signals(run, stops.put)
    assert signal.getsignal(signal.SIGINT) is before


@pytest.mark.parametrize("case", ["idle", "busy", "busy hook", "replaced handler"])
async def test_each_signal_stops_a_worker_once(monkeypatch, case):
    """Calls from threads can fill the wake-up socket, and a program may set its own handler."""
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)  # Python reports the full socket.
    loop, stops = asyncio.get_running_loop(), asyncio.Queue()

    async def run():
        if case == "replaced handler":
            signal.signal(signal.SIGTERM, lambda *_: None)
        for _ in range(10_000 if "busy" in case else 0):
            loop.call_soon_threadsafe(int)
        for may_drain in (True, False):
            with exiting_if_signalled("a hook") if "hook" in case else contextlib.nullcontext():
                signal.raise_signal(signal.SIGTERM)
            assert await asyncio.wait_for(stops.get(), PATIENCE_S) is may_drain
            assert stops.empty()

    await run_with_signals(run, stops.put)


async def test_a_worker_whose_loop_is_closed_disconnects(server):
    """It would otherwise stay listed and be given tasks."""

    async def start():
        worker = make_worker(server.endpoint)
        worker.start()
        await worker.wait_ready()

    started = asyncio.create_task(asyncio.to_thread(asyncio.run, start()))
    stream = await server.stream()
    await stream.accept()
    await started
    assert await stream.next() is None


async def test_a_fault_of_the_heartbeat_thread_ends_the_worker(server, monkeypatch):
    """The caller of run() learns the cause."""
    running = asyncio.create_task(make_worker(server.endpoint).run())
    stream = await server.stream()
    monkeypatch.setattr(WorkerSession, "tick", lambda *_: 1 / 0)
    await stream.accept()
    with pytest.raises(GaveUpError, match="heartbeat thread failed: ZeroDivisionError"):
        await asyncio.wait_for(running, PATIENCE_S)


def test_waits_under_gevent_let_other_greenlets_run(cronoq_server):
    """Two clients work side by side, and their loops stay hidden."""
    command = [sys.executable, "-c", GEVENT, cronoq_server.endpoint]
    assert subprocess.check_output(command, text=True, timeout=3 * PATIENCE_S) == "CANCELLED\n"


def test_gevent_serves_many_clients_its_thread_pool_and_an_exit(cronoq_server):
    """The hub has ten threads, and an exit may be raised in a client's greenlet."""
    command = [sys.executable, "-c", GEVENT_CROWD, cronoq_server.endpoint]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=3 * PATIENCE_S, check=False
    )
    assert (done.returncode, done.stdout) == (7, "{'CANCELLED'}\n"), done.stderr


def test_a_debug_log_handler_may_make_a_clients_first_call(cronoq_server, caplog):
    """Asyncio logs while it makes the client's loop."""
    caplog.set_level(logging.DEBUG, "asyncio")
    handler, logger = logging.Handler(), logging.getLogger("asyncio")
    with blocking.Client(cronoq_server.endpoint) as client:
        handler.emit = lambda record: client.submit("line", record.getMessage())
        logger.addHandler(handler)
        try:
            logger.debug("first")
        finally:
            logger.removeHandler(handler)
        assert len(list(client.list())) == 1


def test_a_blocking_caller_encodes_its_payloads(cronoq_server):
    """A database row may load its fields through the caller's connection."""
    readers = set()

    @dataclasses.dataclass
    class Row:
        item: str = dataclasses.field(init=False)

        def __getattr__(self, name):
            readers.add(threading.current_thread())
            return "tea" if name == "item" else object.__getattribute__(self, name)

    with blocking.Client(cronoq_server.endpoint) as client:
        task = client.submit("k", Row())
        task.signal("s", Row())
        client.submit_many([TaskSpec("k", 1), TaskSpec("k", {"row": Row()})])
        client.submit_batch([TaskSpec("k", [Row()])])
        assert client.detail(task.id).spec.payload == b'{"item":"tea"}'
    assert readers == {threading.current_thread()}


@pytest.mark.parametrize("patch", ["early", "late"])
@pytest.mark.long
def test_a_subprocess_under_gevent_starts_beside_an_open_stream(cronoq_server, patch):
    """The child runs no copied greenlet, also if the command was imported before the patch."""
    command = [sys.executable, "-c", GEVENT_SUBPROCESS, cronoq_server.endpoint, patch]
    output = subprocess.check_output(command, text=True, timeout=3 * PATIENCE_S)
    assert output == "ran\nCANCELLED 1\n"


def test_a_fork_waits_for_a_thread_that_imports_grpc():
    """The child's first client would wait for that import for ever."""
    command = [sys.executable, "-Wignore", "-c", FORK_DURING_IMPORT]
    assert subprocess.check_output(command, text=True, timeout=3 * PATIENCE_S) == "True\n"


def test_a_subprocess_that_runs_the_fork_handlers_gets_one_warning():
    """An ordinary one gets none."""
    script = """if True:
        import cronoq.transport._grpc, subprocess, sys
        cronoq.transport._grpc.load()
        for function in (None, int, int):
            subprocess.run(["true"], preexec_fn=function)
            print("ran", file=sys.stderr)
    """
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert [line[:3] for line in done.stderr.splitlines()] == ["ran", "a s", "ran", "ran"]


@pytest.mark.parametrize(
    ("patch", "option"),
    [("", "preexec_fn=int"), ("from gevent import monkey; monkey.patch_all()", "")],
    ids=["preexec_fn", "gevent"],
)
@pytest.mark.long
def test_the_threads_of_grpc_do_not_abort_a_subprocess(patch, option):
    """They race with its closing of descriptors, so one start would prove little."""
    script = f"""if True:
        {patch}
        import cronoq.transport._grpc, subprocess
        channel = cronoq.transport._grpc.load().insecure_channel("unix:/nonexistent")
        print({{subprocess.run(["true"], {option}).returncode for _ in range(100)}})
    """
    command = [sys.executable, "-Wignore", "-c", script]
    assert subprocess.check_output(command, text=True, timeout=3 * PATIENCE_S) == "{0}\n"


def test_a_subprocess_of_uvloop_is_recognized_however_it_is_awaited():
    """Since 0.24, uvloop runs no fork hooks."""
    script = """if True:
        import asyncio, cronoq.transport._grpc, os, uvloop
        cronoq.transport._grpc.load()
        os.register_at_fork(before=lambda: print("hook"))
        async def main():
            start = asyncio.get_running_loop().subprocess_exec(asyncio.SubprocessProtocol, "true")
            await wait(start)
        async def wait(start):
            (await start)[0].close()
        uvloop.run(main())
    """
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert ("a subprocess was started" in done.stderr) == ("hook" in done.stdout)


def test_only_a_child_that_goes_on_resets_the_channels():
    """Before an `exec`, that can hang on a lock that another thread held at the fork."""
    script = """if True:
        import cronoq.transport._grpc, os, subprocess
        channel = cronoq.transport._grpc.load().insecure_channel("unix:/nonexistent")
        name = "_postfork_child" if hasattr(channel, "_postfork_child") else "_close_on_fork"
        reset = getattr(channel, name)
        setattr(channel, name, lambda: (os.write(1, b"reset "), reset()))
        subprocess.run(["echo", "-n", "subprocess "], preexec_fn=int)
        if not os.fork():
            os._exit(0)
        os.wait()
    """
    command = [sys.executable, "-Wignore", "-c", script]
    output = subprocess.check_output(command, text=True, timeout=3 * PATIENCE_S)
    is_spared = tuple(map(int, grpc.__version__.split(".")[:2])) >= (1, 82)
    assert output == ("" if is_spared else "reset ") + "subprocess reset "


async def test_waits_are_handed_over_under_an_eager_task_factory(cronoq_server, monkeypatch):
    """A stream that opened before it knew what it replaces would wait out the handover."""
    monkeypatch.setattr("cronoq.client._waits.HANDOVER_S", 600)
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with Client(cronoq_server.endpoint) as client:
        waits = []
        for _ in range(6):
            task = await client.submit("k")
            waits.append(asyncio.create_task(task.wait()))
            await client.get(task.id)
        await task.cancel()
        await asyncio.wait_for(waits.pop(), PATIENCE_S)
        for wait in waits:
            wait.cancel()


async def test_the_last_attempt_of_max_tasks_runs_its_steps(cronoq_server):
    """A stopping worker would begin none."""
    worker = Worker(endpoint=cronoq_server.endpoint)

    @worker.handler("k")
    async def handler(attempt: Attempt) -> int:
        return await attempt.step("a", int, "1") + await attempt.step("b", int, "2")

    async with Client(cronoq_server.endpoint) as client:
        task = await client.submit("k")
        await asyncio.wait_for(WorkerGroup([worker], RunOptions(max_tasks=1)).run(), PATIENCE_S)
        assert await task.result(timeout=0) == 3


async def test_a_handlers_bug_fails_a_test_on_a_manual_clock(cronoq_server, monkeypatch):
    """Waits for the task and for its child both name the bug."""
    monkeypatch.setattr(_frozen_clock, "STALL_S", 0.05)
    worker = Worker(endpoint=cronoq_server.endpoint)
    worker.default_handler(lambda: 1 / 0)
    async with worker, Client(cronoq_server.endpoint) as client:
        parent = await client.submit("k")
        for task in (parent, await client.submit("k", deps=parent)):
            with pytest.raises(WaitTimeoutError, match=r"ZeroDivisionError.*advance"):
                await task.result(timeout=PATIENCE_S)


def test_a_cancel_of_all_asyncio_tasks_is_explained(caplog: pytest.LogCaptureFixture) -> None:
    """Its traceback shows only the worker."""

    async def serve() -> None:
        for task in asyncio.all_tasks():
            task.cancel()
        await asyncio.Event().wait()

    with pytest.raises(asyncio.CancelledError):
        run_loop(serve())
    assert "asyncio.all_tasks()" in caplog.text


def test_a_task_that_holds_up_the_exit_is_named(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is still awaited, since it may be cleaning up."""
    monkeypatch.setattr("cronoq.worker._shutdown.SLOW_EXIT_S", 0.0)
    tasks: list[asyncio.Task[str]] = []

    async def flush() -> str:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await asyncio.sleep(0)
        return "flushed"

    async def serve() -> None:
        tasks.append(asyncio.create_task(flush(), name="flusher"))

    run_loop(serve())
    (warning,) = caplog.messages
    assert "flusher" in warning
    assert tasks[0].result() == "flushed"


async def test_reconnecting_leaves_the_global_generator_alone(server):
    """A handler that seeds it gets the same numbers, and seeded workers return apart."""
    worker = make_worker(server.endpoint)
    running = asyncio.create_task(worker.run())
    stream = await server.stream()
    before = random.getstate()
    stream.cut()
    await (await server.stream()).accept()
    await worker.wait_ready()
    running.cancel()
    await asyncio.wait([running])
    assert random.getstate() == before


async def test_a_worker_reconnects_although_logging_fails(server, monkeypatch):
    """A handler may have lost its folder."""
    failed = []

    class Broken(logging.Handler):
        def emit(self, record):
            failed.append(record.module)
            raise FileNotFoundError

    monkeypatch.setattr(logging.getLogger("cronoq.worker"), "handlers", [Broken()])
    worker = make_worker(server.endpoint)
    running = asyncio.create_task(worker.run())
    (await server.stream()).cut()
    await (await server.stream()).accept()
    await worker.wait_ready()
    running.cancel()
    await asyncio.wait([running])
    assert failed
    assert "_safe_logger" not in failed


def test_a_clients_backoff_leaves_the_global_generator_alone():
    """A retry does not shift the numbers of a program that has seeded it."""
    before = random.getstate()
    BackoffSeries(ClientOptions()).next_delay()
    assert random.getstate() == before


INTERRUPTED_CALL = """
import asyncio, sys, cronoq, grpc._channel
from cronoq.transport import _connection

async def main():
    async with cronoq.Client(sys.argv[1]) as client:
        await client.get(1)

_connection.CLOSE_S = 0
grpc._channel._run_channel_spin_thread = lambda _: sys.exit(3)
asyncio.run(main())
"""


async def test_a_client_closes_after_an_exit_inside_grpc(server):
    """As from a signal handler, before the thread starts that would end the call."""
    command = [sys.executable, "-c", INTERRUPTED_CALL, server.endpoint]
    assert (await asyncio.to_thread(subprocess.run, command, timeout=100)).returncode == 3
