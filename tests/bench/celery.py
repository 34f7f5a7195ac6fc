"""Compares `cronoq worker` with Celery's prefork: the rate of tasks, memory and CPU time.

`celery` is Celery's worker on Redis with `appendfsync always`. `cronoq-celery` is the same project
on cronoq, and `cronoq` has native tasks; both use SQLite and sync every commit. No result backend
is set. The systems take turns, and each row has the median of its rounds.

The part `rate` drains a backlog of empty tasks with two children. Marker tasks time the backlog, so
starting and warming up do not count. Each system runs with its default prefetch and with a larger
one, and ratios are against Celery's faster setting.

The part `children` runs four children, with a model of 200 MB that the project loads at import, and
with `worker_max_tasks_per_child = 1`. It reports the worker's process tree without the broker: its
proportional set size (PSS) after the tasks, and its CPU time per task after a warm-up. Needs Linux.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
from collections.abc import Sequence
from typing import Any

from tests.bench import celery_children
from tests.bench.celery_children import project, wait_until, worker
from tests.bench.environment import command_line, describe, print_result, save
from tests.integrations.environments import python_with, run

MULTIPLIER = 64
TITLES = {
    "celery": "Celery's worker, Redis",
    "celery-prefetch": f"Celery's worker, with `worker_prefetch_multiplier = {MULTIPLIER}`",
    "cronoq-celery": "the same Celery project on cronoq, SQLite",
    "cronoq-celery-prefetch": f"on cronoq, with `worker_prefetch_multiplier = {MULTIPLIER}`",
    "cronoq": "native tasks, SQLite",
    "cronoq-prefetch": f"native tasks, with a prefetch of {MULTIPLIER} for each child",
}
SAVED_AS = {"rate": "celery", "children": "celery-children"}


def _rate(variant: str, tasks: int, processes: int) -> float:
    system = variant.removesuffix("-prefetch")
    settings = {"MULTIPLIER": str(MULTIPLIER)} if variant != system else {}
    flags = [f"--prefetch={MULTIPLIER * processes}"] if variant == "cronoq-prefetch" else []
    with project(system, **settings) as options:
        subprocess.run([python_with("newest"), "-m", "backlog", str(tasks)], check=True, **options)
        marks = [options["cwd"] / "first", options["cwd"] / "last"]
        with worker(system, "backlog", processes, options, *flags) as process:
            wait_until(lambda: all(mark.exists() for mark in marks), process)
        first, last = (float(mark.read_text()) for mark in marks)
    return tasks / (last - first)


def _rate_rows(options: argparse.Namespace) -> list[dict[str, Any]]:
    rates: dict[str, list[float]] = {system: [] for system in TITLES}
    for system in [*TITLES] * options.rounds:
        rates[system].append(_rate(system, options.tasks, options.processes))
    medians = {system: statistics.median(each) for system, each in rates.items()}
    fastest = max(medians["celery"], medians["celery-prefetch"])
    return [
        {
            "system": system,
            "tasks_per_s": round(median),
            "to_celery": round(median / fastest, 2),
            "rounds": [round(rate) for rate in rates[system]],
        }
        for system, median in medians.items()
    ]


def main(arguments: Sequence[str]) -> int:
    """Runs from the command line."""
    parser = command_line("celery", __doc__, is_published=True)
    parser.add_argument("--part", choices=SAVED_AS, help="run only this part")
    parser.add_argument("--tasks", type=int, default=4000, help="for the rate")
    parser.add_argument("--processes", type=int, default=2, help="for the rate")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args(arguments)
    for part in [options.part] if options.part else SAVED_AS:
        result = describe("celery")
        result["worker_python"] = run(python_with("newest"), "--version").split()[-1]
        if part == "rate":
            result |= {"tasks": options.tasks, "processes": options.processes}
            rows = _rate_rows(options)
        else:
            rows = list(celery_children.rows(options.rounds))
        result["rows"] = rows
        if options.save:
            save(result, SAVED_AS[part])
        table = [tuple(rows[0]), *(tuple(map(str, row.values())) for row in rows)]
        print_result(result, table, as_json=options.json)
    return 0
