"""`cronoq worker` and `run_forever` with real child processes, against a real server."""

# ruff: noqa: D102, D103

from __future__ import annotations

import contextlib
import os
import py_compile
import signal
import socket
import subprocess
import sys
import textwrap
import time
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import psutil
import pytest

import cronoq
from cronoq import Dep, RetryPolicy, TaskStatus, Worker, blocking
from cronoq.cli.app import run
from cronoq.worker import parse_size

pytest_plugins = ["pytest_cronoq"]

PATIENCE_S = 100
BOTH_METHODS = pytest.mark.parametrize("method", ["spawn", "fork"])
SPAWN_IF_LONG = pytest.mark.parametrize(
    "method", [pytest.param("spawn", marks=pytest.mark.long), "fork"]
)
ONCE = RetryPolicy(max_attempts=1)


@pytest.fixture(scope="session")
def cronoq_server_args(tmp_path_factory):
    config = tmp_path_factory.mktemp("config") / "cronoq.toml"
    config.write_text('[[pools]]\nname = "default"\n[[pools]]\nname = "mail"\n', encoding="utf-8")
    return ["--config", str(config)]


def until(is_true: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not is_true():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def is_gone(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


class Site:
    """A client, and the workers that a test starts in its folder."""

    def __init__(self, client: blocking.Client, folder: Path) -> None:
        self.client = client
        self.folder = folder
        self.processes: list[subprocess.Popen[bytes]] = []

    def python(self, *arguments: str) -> subprocess.Popen[bytes]:
        with (self.folder / "output").open("ab") as output:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.folder,
                env={**os.environ, "PYTHONPATH": str(Path(__file__).parent)},
                stdout=output,
                stderr=output,
                process_group=0,
            )
        self.processes.append(process)
        return process

    def worker(self, options: str, name: str = "child_app:app") -> subprocess.Popen[bytes]:
        return self.python("-m", "cronoq.cli", "worker", name, *options.split())

    @property
    def output(self) -> str:
        return (self.folder / "output").read_text()

    def has(self, name: str) -> bool:
        return (self.folder / name).exists()

    def submit(self, kind: str, arguments: object = None, **options) -> blocking.TaskHandle:
        payload = {} if arguments is None else arguments
        return self.client.submit(kind, payload, **{"retry": ONCE, **options})

    def call(self, kind: str, arguments: object = None, **options):
        return self.submit(kind, arguments, **options).result(timeout=PATIENCE_S)

    def pids_of(self, task: blocking.TaskHandle) -> list[int]:
        """Waits until a task has emitted its processes."""
        return next(self.client.follow(task)).value


@pytest.fixture
def site(cronoq_server, tmp_path) -> Iterator[Site]:
    with blocking.Client(cronoq_server.endpoint) as client:
        made = Site(client, tmp_path)
        yield made
    for process in made.processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            for child in psutil.Process(process.pid).children(recursive=True):
                child.kill()
        process.kill()
        process.wait()
    print(made.output)  # noqa: T201 - shown if the test fails


def test_forked_children_share_grpc(site):
    """Otherwise each one that makes a call imports its own copy."""
    site.worker("--processes 1 --start-method fork")
    assert site.call("has_grpc")


@BOTH_METHODS
def test_a_hanging_handler_is_asked_to_stop_and_then_killed_with_its_subprocesses(site, method):
    site.worker(f"--processes 3 --kill-grace 0.2 --start-method {method}")
    neighbour = site.submit("wait_for_file", {"name": "go"})
    neighbour_pid = site.pids_of(neighbour)[0]
    tasks = [site.submit("hang", {"how": how}) for how in ("c", "gil")]
    pids = [site.pids_of(task) for task in tasks]
    until(lambda: all(site.has(f"hanging-{child}") for child, _ in pids))
    for task in tasks:
        task.cancel()

    until(lambda: all(is_gone(pid) for pair in pids for pid in pair))
    assert site.call("pid") not in [child for child, _ in pids]
    assert "did not stop in time and was killed" in site.output
    (site.folder / "go").touch()
    assert neighbour.result(timeout=PATIENCE_S) == neighbour_pid


def test_a_handler_that_can_be_interrupted_is_not_killed_and_its_child_is_replaced(site):
    site.worker("--processes 1 --kill-grace 3600")
    for kind, arguments in [("hang", {"how": "regex"}), ("hang_async", {})]:
        task = site.submit(kind, arguments)
        pids = site.pids_of(task)
        task.cancel()
        assert site.call("pid") != pids[0]
        assert site.has(f"interrupted-{pids[0]}")
        assert site.has(f"stopped-{pids[0]}")
        until(lambda pids=pids: all(map(is_gone, pids)))


def test_context_variables_of_plain_functions_last_as_long_as_the_child(site):
    """As in Celery's prefork pool; otherwise Django would connect to its caches for each task."""
    site.worker("--processes 1")
    assert [site.call("swap_tenant") for _ in range(2)] == ["from the import", "from a task"]


def test_a_timeout_stops_a_plain_function(site, cronoq_server):
    site.worker("--processes 1")
    task = site.submit("hang", {"how": "python"}, timeout=5)
    pids = site.pids_of(task)
    cronoq_server.advance_blocking(6)
    assert task.wait(timeout=PATIENCE_S).status is not TaskStatus.SUCCEEDED
    until(lambda: all(map(is_gone, pids)))
    assert site.has(f"interrupted-{pids[0]}")


@BOTH_METHODS
def test_a_dying_child_costs_one_attempt_of_its_own_task_and_names_the_cause(site, method):
    site.worker(f"--processes 2 --start-method {method}")
    neighbour = site.submit("wait_for_file", {"name": "go"})
    site.pids_of(neighbour)
    for how, cause in [
        ("segfault", "was killed by SIGSEGV"),
        ("kill", "was killed by SIGKILL, possibly out of memory"),
        ("exit", "exited with code 7"),
    ]:
        task = site.submit("die", {"how": how})
        assert task.wait(timeout=PATIENCE_S).message.endswith(cause)
        until(lambda task=task: all(map(is_gone, site.pids_of(task))))
    (site.folder / "go").touch()
    neighbour.result(timeout=PATIENCE_S)


def test_children_are_recycled_by_count_and_by_memory(site):
    site.worker("--processes 1 --max-tasks-per-child 3 --max-memory-per-child 200MB")
    tasks = [site.submit("leak", {"megabytes": size}) for size in (0, 0, 0, 200, 0)]
    pids = [task.result(timeout=PATIENCE_S) for task in tasks]
    assert pids[0] == pids[1] == pids[2]
    assert len(set(pids)) == 3
    assert site.has(f"stopped-{pids[0]}")


def test_prefetched_tasks_outlive_children_that_die_or_are_replaced(site, capsys):
    """Each runs in its first attempt, however often it is given back meanwhile."""
    twice = RetryPolicy(max_attempts=2)
    before = [site.submit("pid", retry=twice) for _ in range(30)]
    fatal = site.submit("die", {"how": "exit"})
    tasks = before + [site.submit("pid", retry=twice) for _ in range(30)]
    site.worker("--processes 2 --prefetch 9 --max-tasks-per-child 12 --start-method fork")
    pids = [task.result(timeout=PATIENCE_S) for task in tasks]
    assert max(map(pids.count, pids)) <= 12
    assert {site.client.get(task.id).attempt for task in tasks} == {1}
    assert fatal.wait(timeout=PATIENCE_S).status is TaskStatus.DEAD_LETTERED
    assert run(["workers"]) == 0
    assert " 0/9 " in capsys.readouterr().out


FORKED_APP = """
import atexit, multiprocessing.util, os, pathlib
from cronoq import App, blocking
from cronoq.worker import child_index

def note(name):
    with open(name, "a") as file:
        file.write("x")

note("imports")
atexit.register(note, "exits")
app, client = App(), blocking.Client(os.environ["CRONOQ_ENDPOINT"])
client.pools()  # a connection that was opened at import
multiprocessing.util.register_after_fork(app, lambda _: note("after-fork"))

@app.task
def whoami() -> list[int]:
    return [child_index(), os.getppid(), len(client.pools())]
"""


POOLS_APP = """
import concurrent.futures as futures, multiprocessing.pool, os, queue
from cronoq import App

app, fork = App(), multiprocessing.get_context("fork")
executors = [futures.ProcessPoolExecutor(1, fork) for _ in "ab"] + [futures.ThreadPoolExecutor(1)]
pools = [fork.Pool(1), multiprocessing.pool.ThreadPool(1)]
executors[2]._work_queue = queue.LifoQueue(5)
for used in executors[1:]:
    used.submit(int).result()

@app.task
def pools_are_its_own() -> list[bool]:
    assert executors[2]._work_queue.maxsize == 5
    groups = [one.submit(os.getpgrp).result() for one in executors]
    return [group == os.getpid() for group in groups + [one.apply(os.getpgrp) for one in pools]]
"""


@pytest.mark.long
def test_each_forked_child_has_its_own_copy_of_the_pools_of_the_import(site):
    """Shared ones would hang, or give a task the result of another."""
    (site.folder / "pooled.py").write_text(POOLS_APP)
    parent = site.worker("--processes 2 --max-tasks-per-child 4 --start-method fork", "pooled:app")
    tasks = [site.submit("pools_are_its_own") for _ in range(12)]
    assert [task.result(timeout=PATIENCE_S) for task in tasks] == [[True] * 5] * 12
    parent.terminate()
    assert parent.wait(PATIENCE_S) == 0
    assert "Traceback" not in site.output


SHARING_APP = """
import multiprocessing.util, os, signal
from multiprocessing import resource_tracker
from cronoq import App

app, masks = App(), []
if "TRACKER_PIPE" not in os.environ:
    os.environ["TRACKER_PIPE"] = str(os.fstat(resource_tracker.getfd()).st_ino)

def note_mask(_):
    masks.extend(signal.pthread_sigmask(signal.SIG_BLOCK, []))
    if not (pid := os.fork()):
        os._exit(signal.getsignal(signal.SIGTERM) != signal.SIG_DFL)
    if os.waitpid(pid, 0)[1]:
        masks.append("ignored")

multiprocessing.util.register_after_fork(app, note_mask)

@app.task
def shares() -> list[bool]:
    return [str(os.fstat(resource_tracker.getfd()).st_ino) == os.environ["TRACKER_PIPE"], not masks]
"""


@SPAWN_IF_LONG
@pytest.mark.long
def test_a_child_has_the_workers_resource_tracker_and_its_hooks_no_blocked_signals(site, method):
    """Its own tracker would unlink the worker's shared memory when the child is replaced."""
    (site.folder / "sharing.py").write_text(SHARING_APP)
    parent = site.worker(f"--processes 1 --start-method {method}", "sharing:app")
    assert site.call("shares") == [True, True]
    parent.terminate()
    assert parent.wait(PATIENCE_S) == 0


DOOMED_WORKER = """
import os
from cronoq import Worker

worker = Worker(endpoint=os.environ["CRONOQ_ENDPOINT"])
worker.default_handler(lambda _: os._exit(7))

@worker.on_child_death
def die_too(*_):
    with open("calls", "a") as file:
        file.write("x")
    os._exit(8)
"""


def test_a_death_hook_whose_child_dies_runs_once_more(site):
    (site.folder / "doomed.py").write_text(DOOMED_WORKER)
    site.worker("--processes 1 --start-method fork", "doomed:worker")
    assert site.submit("any").wait(timeout=PATIENCE_S).message.endswith("code 7")
    assert (site.folder / "calls").read_text() == "xx"


PROMPTING_APP = """
import getpass
from cronoq import App

app = App()

@app.task
def prompt() -> str:
    return getpass.getpass()
"""


def test_a_prompt_on_the_terminal_fails_instead_of_freezing_the_child(site):
    (site.folder / "prompting.py").write_text(PROMPTING_APP)
    worker = [sys.executable, "-m", "cronoq.cli", "worker", "prompting:app", "--processes=1"]
    site.python("-c", f"import os, pty; os.dup2(os.pipe()[0], 0); pty.spawn({worker})")
    assert "EOFError" in site.submit("prompt").wait(timeout=PATIENCE_S).message


@pytest.mark.long
def test_forked_children_import_nothing_and_keep_their_numbers(site):
    (site.folder / "forked.py").write_text(FORKED_APP)
    pools = "--pool mail=2 --pool default=1 --max-tasks-per-child 1"
    parent = site.worker(f"{pools} --start-method fork", "forked:app")
    answers = [site.call("whoami") for _ in range(3)]
    template = answers[0][1]
    assert answers == [[2, template, 2]] * 3
    assert len((site.folder / "after-fork").read_text()) >= 3
    assert site.call("whoami", pool="mail")[0] in (0, 1)
    assert ((site.folder / "imports").read_text(), site.has("exits")) == ("x", False)

    os.kill(template, signal.SIGKILL)
    until(lambda: site.output.count("each new child imports the program again") == 2)
    assert site.call("whoami") == [2, parent.pid, 2]
    parent.terminate()
    assert parent.wait(PATIENCE_S) == 0


STATEFUL_APP = """
import multiprocessing, multiprocessing.util, pathlib, signal, tempfile
from cronoq import App

def start(target):
    process = multiprocessing.get_context("forkserver").Process(target=target, daemon=True)
    process.start()
    return process

app, helper = App(), start(signal.pause)
folders = [tempfile.TemporaryDirectory(dir=".")]

@app.task
def leave_work() -> list[str]:
    start(int).join()
    folders.append(tempfile.TemporaryDirectory(dir="."))
    multiprocessing.util.Finalize(None, pathlib.Path("flushed").touch, exitpriority=0)
    return [str(multiprocessing.current_process().pid), str(helper.pid), *(f.name for f in folders)]
"""


@pytest.mark.long
def test_a_forked_child_has_its_own_fork_server_and_finalizers(site):
    """Its exit completes its own work, and leaves the worker's folders and processes alone."""
    (site.folder / "stateful.py").write_text(STATEFUL_APP)
    site.worker("--processes 1 --max-tasks-per-child 1 --start-method fork", "stateful:app")
    child, helper, inherited, own = site.call("leave_work")
    until(lambda: is_gone(int(child)))
    assert (site.has("flushed"), site.has(inherited), site.has(own)) == (True, True, False)
    assert not is_gone(int(helper))
    os.kill(int(helper), signal.SIGKILL)  # It would outlive a killed worker.


RANDOM_APP = """
import numpy.random
from cronoq import App

app = App()

@app.task
def draw() -> float:
    return numpy.random.random()
"""


@pytest.mark.parametrize(("seeding", "distinct"), [("", 2), ("numpy.random.seed(1)", 1)])
@pytest.mark.long
def test_forked_children_repeat_numpy_numbers_only_after_a_seed(site, seeding, distinct):
    """Spawned children do the same."""
    (site.folder / "drawing.py").write_text(RANDOM_APP + seeding)
    site.worker("--processes 1 --max-tasks-per-child 1 --start-method fork", "drawing:app")
    assert len({site.call("draw") for _ in range(2)}) == distinct


DAEMON_APP = """
import os
from cronoq import App

app, importer = App(), os.getpid()
files = [open("log", "ab", buffering=0) for _ in range({files})]

@app.task
def is_forked() -> bool:
    for file in files:
        file.write(b"x")
    return os.getpid() != importer
"""


@pytest.mark.parametrize("files", [0, 1])
@pytest.mark.long
def test_children_are_forked_without_standard_input(site, files):
    """Descriptor 0 then goes to the first file or socket that is opened, which must stay usable."""
    (site.folder / "detached.py").write_text(DAEMON_APP.format(files=files))
    launcher = "import os, sys; os.close(0); os.execv(sys.argv[1], sys.argv[1:])"
    command = "-m cronoq.cli worker detached:app --processes 1 --start-method fork"
    site.python("-c", launcher, sys.executable, *command.split())
    assert site.call("is_forked")


CLOSED_STREAMS_APP = """
import os
from cronoq import App

app = App()

@app.task
def are_null() -> list[bool]:
    return [os.path.samefile(descriptor, os.devnull) for descriptor in range(3)]

os.closerange(0, 3)
app.run_forever()
"""


@pytest.mark.long
def test_the_event_loop_does_not_take_the_place_of_closed_standard_streams(site):
    """It would read what a library writes to stderr as signal numbers, and stop the worker."""
    site.python("-c", CLOSED_STREAMS_APP)
    assert site.call("are_null") == [True, True, True]


@SPAWN_IF_LONG
@pytest.mark.long
def test_a_default_socket_timeout_does_not_end_a_child(site, method):
    """A child takes a failed read for the death of its parent."""
    program = "import socket; from child_app import app; socket.setdefaulttimeout(1e-6)"
    (site.folder / "impatient.py").write_text(program)
    site.worker(f"--processes 1 --start-method {method}", "impatient:app")
    assert site.call("pid") == site.call("pid")


HANGING_START = """
import asyncio, pathlib, time
from cronoq import App
from cronoq.worker import _slow_start

_slow_start.STOP_GRACE_S = {grace_s}
app = App()

@app.task
def nothing() -> None: ...

def load_model():
    pathlib.Path("loading").touch()
    while not pathlib.Path("loaded").exists():
        time.sleep(0.01)

app.on_child_start({hook})
"""


@pytest.mark.parametrize(
    ("hook", "grace_s", "code"),
    [("load_model", 0, 1), ("lambda: asyncio.to_thread(load_model)", 0, 1), ("load_model", 600, 0)],
)
@pytest.mark.long
def test_without_children_a_signal_ends_a_start_hook_after_a_grace(site, hook, grace_s, code):
    (site.folder / "hanging.py").write_text(HANGING_START.format(hook=hook, grace_s=grace_s))
    worker = site.worker("--slots 1", "hanging:app")
    until(lambda: site.has("loading"))
    worker.terminate()
    if grace_s:
        (site.folder / "loaded").touch()
    assert (worker.wait(PATIENCE_S), "after the signal" in site.output) == (code, bool(code))


def test_without_children_a_signal_ends_a_stop_hook_after_a_grace(site):
    """Otherwise only SIGKILL would end the worker."""
    program = HANGING_START.format(hook="int", grace_s=0) + "app.on_child_stop(load_model)"
    (site.folder / "hanging.py").write_text(program)
    worker = site.worker("--slots 1 --until-empty", "hanging:app")
    until(lambda: site.has("loading"))
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 1
    assert "the stop hook load_model" in site.output


UNRULY = """
import asyncio, concurrent.futures, pathlib, sys, time, cronoq
from cronoq.worker import _exits

_exits.THREADS_GRACE_S = 0
app = cronoq.App()

@app.task(kind="exits")
async def exits():
    await asyncio.gather(asyncio.to_thread(sys.exit, 3))

released = asyncio.Event()

async def interrupt():
    await released.wait()
    raise KeyboardInterrupt

@app.task(kind="exits_twice")
async def exits_twice():
    await asyncio.gather(asyncio.to_thread(sys.exit, 3), interrupt())

@app.task(kind="releases")
async def releases():
    released.set()

@app.task(kind="maps")
def maps():
    with concurrent.futures.ThreadPoolExecutor() as pool:
        pool.submit(time.sleep, 600)
        pathlib.Path("mapping").touch()
"""


def test_a_handler_neither_ends_the_worker_nor_holds_up_its_end(site):
    (site.folder / "unruly.py").write_text(UNRULY)
    worker = site.worker("--slots 1 --drain-timeout 0", "unruly:app")
    with pytest.raises(cronoq.TaskFailedError, match="SystemExit"):
        site.call("exits")
    with pytest.raises(cronoq.TaskFailedError, match="SystemExit"):
        site.call("exits_twice")
    site.call("releases")
    site.submit("maps")
    until(lambda: site.has("mapping"))
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 1
    assert "threads still run" in site.output


BLOCKED_LOOP = """
import signal, time
from cronoq.worker import _shutdown

async def block():
    signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGINT)
    time.sleep(600)

_shutdown.BLOCKED_GRACE_S = 0
_shutdown.run_loop(_shutdown.run_with_signals(block, None))
"""


def test_a_second_signal_ends_a_blocked_loop_after_a_grace():
    """The log names the function that blocks it."""
    command = [sys.executable, "-c", BLOCKED_LOOP]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert (ended.returncode, "in block" in ended.stderr) == (1, True)


def test_a_new_child_above_the_memory_limit_causes_a_warning(site):
    site.worker("--processes 1 --max-memory-per-child 10MB")
    assert site.call("pid") == site.call("pid")
    assert site.output.count("above max_memory_per_child") == 1


@BOTH_METHODS
def test_no_process_outlives_a_killed_parent(site, method):
    parent = site.worker(f"--processes 2 --start-method {method}")
    child, _ = site.pids_of(site.submit("hang", {"how": "gil"}))
    until(lambda: site.has(f"hanging-{child}"))
    descendants = [one.pid for one in psutil.Process(parent.pid).children(recursive=True)]
    assert len(descendants) >= 3
    parent.kill()
    until(lambda: all(map(is_gone, descendants)))


@SPAWN_IF_LONG
def test_signals_to_every_process_drain(site, method):
    parent = site.worker(f"--processes 2 --start-method {method}")
    task = site.submit("wait_for_file", {"name": "go"})
    (child,) = site.pids_of(task)
    descendants = psutil.Process(parent.pid).children(recursive=True)
    for process in descendants:
        process.send_signal(signal.SIGINT)
        process.terminate()
    parent.terminate()
    until(lambda: site.client.workers()[0].slots == 0)
    (site.folder / "go").touch()
    assert task.result(timeout=PATIENCE_S) == child
    assert parent.wait(PATIENCE_S) == 0
    assert len(list(site.folder.glob("stopped-*"))) == 2
    assert all(is_gone(process.pid) for process in descendants)


def test_the_end_of_a_drain_kills_a_child_and_uses_no_attempt(site):
    parent = site.worker("--processes 1 --drain-timeout 0 --kill-grace 3600")
    task = site.submit("hang", {"how": "gil"})
    pids = site.pids_of(task)
    until(lambda: site.has(f"hanging-{pids[0]}"))
    os.killpg(parent.pid, signal.SIGINT)
    assert parent.wait(PATIENCE_S) == 0
    until(lambda: all(map(is_gone, pids)))
    until(lambda: site.client.get(task).max_attempts == 2)


def test_everything_that_a_handler_can_do_works_in_a_child(site):
    parent = site.worker("--pool default=2 --pool mail=1")
    assert site.call("is_on_main_thread", pool="mail")
    assert sorted((one.pool, one.slots) for one in site.client.workers())[-1] == ("mail", 1)
    assert site.call("use_processes")[:2] == [-signal.SIGTERM, -signal.SIGTERM]

    large = site.submit("echo", {"text": "x" * 900_000})
    flow = site.submit("workflow", deps=[Dep(large.id)])
    assert flow.result(timeout=PATIENCE_S) == [True, "x" * 900_000]
    assert [line.text for line in site.client.logs(flow, follow=True)] == ["waiting"]

    chunks = site.client.follow(site.submit("stream", {"count": 12}))
    assert [chunk.value[0] for chunk in chunks] == list(range(12))

    once = RetryPolicy(max_attempts=1)
    assert site.submit("snooze_once", retry=once).result(timeout=PATIENCE_S) == 2
    assert site.submit("give_up").wait(timeout=PATIENCE_S).message == "not needed"
    failed = site.submit("fail")
    assert failed.wait(timeout=PATIENCE_S).message.endswith("ValueError: no such order")
    (error,) = [line for line in site.output.splitlines() if line.startswith("ERROR")]
    assert error.endswith(f"task {failed.id} failed")
    assert int(error.split()[1]) != parent.pid


def test_time_limits_and_the_hook_after_a_kill(site):
    site.worker("--processes 1", "child_app:limited")
    assert site.call("limit", False) == "soft"
    task = site.submit("limit", True, retry=RetryPolicy(max_attempts=3))
    result = task.wait(timeout=PATIENCE_S)
    assert (result.status, result.message) == (TaskStatus.FAILED, "time limit of 0.1 s exceeded")
    assert [line.text for line in site.client.logs(task, follow=True)] == ["time_limit True true"]


FRAIL_WORKER = """
import os, pathlib
from cronoq import Worker

worker = Worker()
worker.on_child_death(lambda attempt, death: pathlib.Path("noted").touch())

@worker.on_child_start
def start():
    for path in pathlib.Path().glob("fail-*"):
        path.unlink()
        os._exit(1)

@worker.handler("die")
def die(failed_starts: int):
    for number in range(failed_starts):
        pathlib.Path(f"fail-{number}").touch()
    os._exit(7)
"""


@pytest.mark.parametrize(("earlier", "failed_starts", "is_called"), [(2, 1, True), (0, 9, False)])
@pytest.mark.long
def test_a_death_hook_outlasts_a_few_failed_starts(site, earlier, failed_starts, is_called):
    """Celery stores a task's failure there, but a broken worker must still let the task go."""
    (site.folder / "frail.py").write_text(FRAIL_WORKER)
    for number in range(earlier):  # Failures before the last good start do not count.
        (site.folder / f"fail-{number}").touch()
    site.worker("--processes 1 --start-method fork", "frail:worker")
    assert site.submit("die", failed_starts).wait(timeout=PATIENCE_S).message.endswith("code 7")
    assert site.has("noted") is is_called
    assert ("on_child_death is not called" in site.output) is not is_called


@SPAWN_IF_LONG
def test_a_task_that_a_dying_child_has_not_received_keeps_its_attempt(site, cronoq_server, method):
    """A stopped child stands in for one whose death the parent has not seen yet."""
    site.worker(f"--processes 2 --start-method {method}")
    busy = site.submit("wait_for_file", {"name": "go"})
    site.pids_of(busy)
    child = psutil.Process(site.call("pid"))
    child.suspend()
    until(lambda: child.status() == psutil.STATUS_STOPPED)
    task = site.submit("pid")
    until(lambda: site.client.get(task).status is TaskStatus.RUNNING)
    (site.folder / "go").touch()
    site.call("pid")  # The parent hands tasks over in order.
    child.kill()
    until(lambda: site.client.get(task).status is not TaskStatus.RUNNING)
    cronoq_server.advance_blocking(2)  # A worker does not get a task that it has just returned.
    assert task.result(timeout=PATIENCE_S) != child.pid


@pytest.mark.long
def test_an_import_error_in_the_first_children_ends_the_command(site):
    (site.folder / "break-import").touch()
    assert site.worker("--processes 1").wait(PATIENCE_S) == 1
    assert 'raise ImportError("the model is missing")' in site.output


@pytest.mark.long
def test_a_worker_takes_no_tasks_while_no_child_can_start(site):
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    site.worker(f"--processes 1 --max-tasks-per-child 1 --health-addr {address}")
    first = site.submit("wait_for_file", {"name": "go"})
    site.pids_of(first)
    with httpx.Client(base_url=f"http://{address}", trust_env=False, timeout=PATIENCE_S) as http:
        assert http.get("/readyz").status_code == 200
        second = site.submit("pid")
        (site.folder / "break-hook").touch()
        (site.folder / "go").touch()
        until(lambda: "the database is down" in site.output)
        assert [http.get(path).status_code for path in ("/readyz", "/healthz")] == [503, 200]
    assert not site.client.detail(second).attempts
    (site.folder / "break-hook").unlink()
    second.result(timeout=PATIENCE_S)


@pytest.mark.long
def test_a_worker_is_not_ready_while_its_only_child_hangs_at_its_start(site):
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    (hook := site.folder / "stall-hook").touch()
    site.worker(f"--processes 1 --health-addr {address}")
    pid = site.submit("pid").result(timeout=PATIENCE_S)
    hook.unlink()
    os.mkfifo(hook)
    os.kill(pid, signal.SIGKILL)
    with httpx.Client(base_url=f"http://{address}", trust_env=False, timeout=PATIENCE_S) as http:
        until(lambda: http.get("/readyz").status_code == 503)
        hook.write_text("")
        until(lambda: http.get("/readyz").status_code == 200)


def test_an_idle_worker_says_why_its_pool_is_not_empty(site):
    """Only a paused kind's task is left."""
    task = site.submit("pid")
    site.client.pause_kind("pid")
    worker = site.worker("--slots 1 --until-empty")
    until(lambda: f"task {task.id} is ready; kind pid is paused" in site.output)
    site.client.resume_kind("pid")
    assert worker.wait(PATIENCE_S) == 0


@pytest.mark.parametrize(
    "how",
    [
        "plain",
        "shield",
        "anyio",
        *(
            pytest.param(how, marks=pytest.mark.long)
            for how in ("nested", "awaited", "queue", "suppressed", "no-step", "no-result", "eager")
        ),
    ],
)
@pytest.mark.long
def test_a_task_group_does_not_swallow_the_end_of_a_drain(site, how):
    """It ignores a cancelled member, and the step would be recorded without that one's work."""
    task = site.submit("hang_in_a_group", {"how": how})
    worker = site.worker("--processes 1 --drain-timeout 0s")
    until(lambda: site.has("in-a-group"))
    worker.terminate()
    worker.wait(PATIENCE_S)
    assert not site.client.get(task).status.is_terminal
    assert not site.client.detail(task).entries
    assert how not in ("shield", "nested", "awaited") or site.has("committed")
    assert how == "eager" or not site.has("went-on")


def test_a_handler_that_outlives_its_task_does_not_keep_a_worker_from_ending(site):
    task = site.submit("wait_for_file", {"name": "never"})
    worker = site.worker("--slots 1 --until-empty --drain-timeout 0s")
    site.pids_of(task)
    site.client.cancel(task)
    worker.wait(PATIENCE_S)
    assert "do not end" in site.output


def test_without_processes_handlers_and_hooks_run_in_the_worker_until_the_pool_is_empty(site):
    tasks = [site.submit("pid") for _ in range(5)]
    site.submit("pid", delay=3600)
    site.submit("of_another_app")
    worker = site.worker("--slots 2 --until-empty")
    assert worker.wait(PATIENCE_S) == 0
    assert {task.result(timeout=PATIENCE_S) for task in tasks} == {worker.pid}
    assert site.has(f"stopped-{worker.pid}")


SCRIPT = """
    import os
    from cronoq import App

    app = App()

    @app.task
    def version() -> list[int]:
        return [{version}, os.getppid()]

    {run}
"""


@pytest.mark.parametrize("guard", ["", "if __name__ == '__main__': "], ids=["bare", "guarded"])
def test_run_forever_takes_processes_in_a_script(site, guard):
    script = SCRIPT.format(version=1, run=f"{guard}app.run_forever(processes=1)")
    (site.folder / "script.py").write_text(textwrap.dedent(script))
    parent = site.python("script.py")
    assert site.call("version") == [1, parent.pid]


@pytest.mark.parametrize("program", ["app", "app/all.pyz", "app/main.pyc"])
@pytest.mark.long
def test_children_load_a_packaged_program(site, program):
    """The archive holds the SDK too. The current folder is not on the program's import path."""
    (site.folder / "json.py").touch()
    script = site.folder / "app" / "__main__.py"
    script.parent.mkdir()
    start = "app.run_forever(processes=1, max_tasks=1)"
    script.write_text(textwrap.dedent(SCRIPT.format(version=1, run=start)))
    if program.endswith(".pyc"):
        py_compile.compile(script, site.folder / program)
    elif program.endswith(".pyz"):
        with zipfile.PyZipFile(site.folder / program, "w") as archive:
            archive.write(script, script.name)
            archive.writepy(Path(cronoq.__file__).parent)
    task = site.submit("version")
    parent = site.python(program)
    until(lambda: site.output or parent.poll() is not None)
    assert not site.output
    assert task.result(timeout=PATIENCE_S) == [1, parent.pid]


@pytest.mark.long
def test_reload_restarts_the_worker(site):
    script = site.folder / "script.py"
    script.write_text(textwrap.dedent(SCRIPT.format(version=1, run="")))
    supervisor = site.worker("--reload", "script:app")
    assert site.call("version")[0] == 1
    script.write_text(textwrap.dedent(SCRIPT.format(version=22, run="")))
    until(lambda: "restarting" in site.output)
    assert site.call("version")[0] == 22
    supervisor.terminate()
    assert supervisor.wait(PATIENCE_S) == 0


def test_run_forever_refuses_processes_for_a_worker_that_cannot_be_imported():
    with pytest.raises(ValueError, match="global variable"):
        Worker().run_forever(processes=2)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("a:b --processes 0", "processes: expected 1 to 1024"),
        ("a:b --pool mail=0", "processes: expected 1 to 1024"),
        ("a:b --pool mail=x", "NAME=PROCESSES"),
        ("a:b --pool mail=2 --slots 2", "exclude each other"),
        ("a:b --max-tasks-per-child 5", "need processes"),
        ("a:b --processes 1 --max-memory-per-child lots", "500MB"),
        ("a:b --health-addr 8080", "host:port"),
        ("tasks.py", "module:name"),
        ("no_such_module:app", "No module named"),
        ("json:app", "has no attribute"),
        ("json:loads", "expected an App or a Worker"),
    ],
)
def test_the_command_refuses_wrong_arguments(arguments, message, capsys, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setenv("CRONOQ_ENDPOINT", "127.0.0.1:1")
    assert run(["worker", *arguments.split()]) == 2
    assert message in capsys.readouterr().err


def test_sizes_are_decimal_or_binary():
    sizes = [parse_size(size) for size in (7, "500MB", "1.5 gb", "2KiB")]
    assert sizes == [7, 500_000_000, 1_500_000_000, 2048]


def test_max_tasks_ends_the_worker_after_so_many_attempts(site):
    tasks = [site.submit("pid") for _ in range(5)]
    assert site.worker("--processes 2 --max-tasks 3").wait(PATIENCE_S) == 0
    statuses = sorted(site.client.get(task).status for task in tasks)
    assert statuses == [TaskStatus.READY] * 2 + [TaskStatus.SUCCEEDED] * 3


CUSTOMIZED = """
import logging.handlers, signal, sys, types
import cronoq

app = cronoq.App()
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
sys.stderr = types.SimpleNamespace(write=sys.stderr.write, flush=sys.stderr.flush)
audit = logging.getLogger("audit")
audit.addHandler(logging.handlers.MemoryHandler(9, target=logging.FileHandler("audit")))
audit.warning("imported")

@app.task(kind="write")
def write():
    global rows
    rows = open("rows", "w")
    rows.write("row")
    signal.raise_signal(signal.SIGTERM)
"""


@SPAWN_IF_LONG
@pytest.mark.long
def test_a_program_may_set_up_signals_streams_and_buffers_at_import(site, method):
    (site.folder / "customized.py").write_text(CUSTOMIZED)
    worker = site.worker(f"--processes 1 --max-tasks 1 --start-method {method}", "customized:app")
    site.call("write")
    assert worker.wait(PATIENCE_S) == 0
    name, text = ("rows", "row") if method == "spawn" else ("audit", "imported\n")
    assert (site.folder / name).read_text() == text


ALARMED = """
import signal, socket, threading
from cronoq.worker.processes._host import Link

ours, theirs = socket.socketpair()
signal.signal(signal.SIGALRM, signal.default_int_handler)

def read():
    first = theirs.recv(1)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGALRM)
    print(len(first + theirs.makefile("rb").read()), "bytes")

threading.Thread(target=read).start()
link = Link(ours.dup().detach())
try:
    link._write(bytes(9_000_000))
finally:
    ours.shutdown(socket.SHUT_WR)
"""


def test_a_handlers_alarm_does_not_cut_a_message_to_the_parent():
    ran = subprocess.run(
        [sys.executable, "-c", ALARMED], capture_output=True, text=True, check=False
    )
    assert ran.stdout == "9000000 bytes\n"
    assert "KeyboardInterrupt" in ran.stderr
