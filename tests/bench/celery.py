"""Drains a backlog of empty tasks with two child processes: Celery's prefork, and `cronoq worker`.

`celery` is Celery's worker on Redis with `appendfsync always`. `cronoq-celery` is the same project
on cronoq, and `cronoq` has native tasks; both use SQLite and sync every commit. No result backend
is set. Marker tasks time the backlog, so starting and warming up do not count. The systems take
turns, and each row has the median of its rounds.
"""

from __future__ import annotations

import contextlib
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.bench.environment import ROOT, command_line, describe, print_result, save
from tests.bench.peers.brokers import redis
from tests.integrations.environments import python_with, run
from tests.processes import running_server, stop_tree

SYSTEMS = ("celery", "cronoq-celery", "cronoq")
SERVER = 'server = {grpc_addr = "127.0.0.1:0", log_level = "error"}'
PROJECT = Path(__file__).with_name("celery_project")
TIMEOUT_S = 600


@contextlib.contextmanager
def _broker(system: str, folder: Path) -> Iterator[str]:
    if system == "celery":
        with redis(folder) as place:
            yield place.url
    else:
        with running_server(SERVER, store="sqlite", folder=folder) as server:
            yield server.address if system == "cronoq" else f"cronoq://{server.address}"


def _rate(system: str, tasks: int, processes: int) -> float:
    python = python_with("newest")
    if system == "celery":
        command = ["celery", "-q", "-A", "backlog", "worker", f"--concurrency={processes}"]
        command += ["--loglevel=error", "--without-gossip", "--without-mingle"]
    else:
        command = ["cronoq.cli", "worker", "backlog:app", f"--processes={processes}"]
        command += ["--log-level=error"]
    with tempfile.TemporaryDirectory() as name, _broker(system, folder := Path(name)) as broker:
        path = os.pathsep.join(map(str, (PROJECT, ROOT / "sdk-python/src")))
        env = os.environ | {"BROKER": broker, "PYTHONPATH": path}
        subprocess.run([python, "-m", "backlog", str(tasks)], cwd=folder, env=env, check=True)
        marks, deadline = [folder / "first", folder / "last"], time.monotonic() + TIMEOUT_S
        worker = subprocess.Popen(
            [python, "-m", *command], cwd=folder, env=env, stdout=subprocess.DEVNULL
        )
        try:
            while not all(mark.exists() for mark in marks):
                if worker.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"{system}: the worker did not drain the backlog")
                time.sleep(0.1)
        finally:
            stop_tree(worker)
        first, last = (float(mark.read_text()) for mark in marks)
    return tasks / (last - first)


def main(arguments: Sequence[str]) -> int:
    """Runs from the command line."""
    parser = command_line("celery", __doc__, is_published=True)
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args(arguments)
    result = describe("celery") | {"tasks": options.tasks, "processes": options.processes}
    result["worker_python"] = run(python_with("newest"), "--version").split()[-1]
    rates: dict[str, list[float]] = {system: [] for system in SYSTEMS}
    for system in SYSTEMS * options.rounds:
        rates[system].append(_rate(system, options.tasks, options.processes))
    medians = {system: statistics.median(each) for system, each in rates.items()}
    rows = result["rows"] = [
        {
            "system": system,
            "tasks_per_s": round(median),
            "to_celery": round(median / medians["celery"], 2),
            "rounds": [round(rate) for rate in rates[system]],
        }
        for system, median in medians.items()
    ]
    if options.save:
        save(result, "celery")
    table = [tuple(rows[0]), *(tuple(map(str, row.values())) for row in rows)]
    print_result(result, table, as_json=options.json)
    return 0
