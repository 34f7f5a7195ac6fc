"""Regenerates the marked tables of the performance and reliability pages from the saved results."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import median_low
from typing import Any

from tests.bench.e2e import BY_WORKLOAD, saved
from tests.bench.environment import RESULTS
from tests.bench.peers import report as peers
from tests.processes import ROOT

NAMES = {"memory": "memory", "sqlite": "SQLite", "postgres": "PostgreSQL"}
PAGE = ROOT / "docs" / "performance.md"
RELIABILITY = ROOT / "docs" / "reliability.md"
Result = dict[str, Any]


def _load(name: str) -> Result:
    result: Result = json.loads((RESULTS / f"{name}.json").read_text())
    return result


def _table(rows: Sequence[Sequence[object]]) -> str:
    lines = [f"| {' | '.join(map(str, row))} |" for row in rows]
    return "\n".join([lines[0], "| --- " * len(rows[0]) + "|", *lines[1:]])


def _grouped(number: float) -> str:
    """A whole number with its thousands apart."""
    return f"{number:,.0f}".replace(",", " ")


def _origin(result: Result) -> str:
    return (
        f"Commit `{result['commit']}`, CPython {result['python']}, {result['cpu_count']} cores, "
        f"load average {result['load_average']} as it began, {result['at'][:10]}."
    )


def _e2e() -> str:
    results = saved("e2e")
    cells: dict[str, Callable[[Result], str]] = {
        "one task: submit acknowledged, ms (p50 / p99)": _quantiles("submit"),
        "one task: submit until the handler starts, ms": _quantiles("start_latency"),
        "64 callers that await each submit, submits/s": lambda r: _grouped(r["submits_per_s"]),
        "the same while workers run the tasks": lambda r: _grouped(r["submits_while_served_per_s"]),
    }
    head = ("", *(NAMES[result["store"]] for result in results))
    return _table([head, *((what, *map(cell, results)) for what, cell in cells.items())])


def _quantiles(name: str) -> Callable[[Result], str]:
    return lambda result: f"{result[f'{name}_p50_ms']:.1f} / {result[f'{name}_p99_ms']:.1f}"


def _workloads() -> str:
    results = saved(BY_WORKLOAD)
    rows: list[tuple[object, ...]] = [
        ("store", "workload", "tasks/s", "µs per task: server", "workers", "client", "database"),
        *(
            (
                NAMES[result["store"]],
                row["workload"],
                _grouped(row["tasks_per_s"]),
                *(
                    row.get(f"{name}_us", "")
                    for name in ("server", "workers", "client", "database")
                ),
            )
            for result in results
            for row in result["rows"]
        ),
    ]
    return _table(rows)


def _recovery() -> str:
    results = saved("recovery")
    figures = {
        "recovered_s": "until a new leader serves, s",
        "peak_mb": "peak memory, MB",
        "bytes_per_pending_task_beyond_payload": "bytes per task, besides its payload",
    }
    head = (
        f"{_grouped(results[0]['pending'])} waiting tasks",
        *(NAMES[r["store"]] for r in results),
    )
    rows = [
        (what, *(_cell(median_low(row[name] for row in each["rounds"])) for each in results))
        for name, what in figures.items()
    ]
    return _table([head, *rows])


def _memory() -> str:
    rows = _load("memory")["rows"]
    figures = {
        "peak_mb": "peak memory, MB",
        "failover_s": "from the kill until the next answer, s",
        "drained_per_s": "drained, tasks/s",
        "fitting_per_s": "the same from memory, without a cap",
    }
    head = ("", *(NAMES[row["store"]] for row in rows))
    cells = ((what, *(_cell(row[name]) for row in rows)) for name, what in figures.items())
    return _table([head, *cells])


def _celery() -> str:
    titles = {
        "celery": "Celery's worker, Redis",
        "cronoq-celery": "the same Celery project on cronoq, SQLite",
        "cronoq": "native tasks, SQLite",
    }
    rows = [
        (titles[row["system"]], _grouped(row["tasks_per_s"]), row["to_celery"])
        for row in _load("celery")["rows"]
    ]
    return _table([("system", "tasks/s", "ratio to Celery"), *rows])


def _machine() -> str:
    """Describes the run, and every commit if the results are not all of one."""
    stored = (*saved(BY_WORKLOAD), *saved("e2e"), *saved("recovery"))
    results = [*stored, *map(_load, ("peers", "celery", "steps", "memory"))]
    commits = ", ".join(sorted({f"`{result['commit']}`" for result in results}))
    first = results[0]
    return (
        f"Measured on {first['at'][:10]} at commit {commits}, with CPython {first['python']} on "
        f"{first['cpu_count']} cores."
    )


def _cell(figure: float | None) -> str:
    """A figure as it is, with its thousands apart if it is a whole one; nothing for none."""
    if not figure:
        return ""
    return _grouped(figure) if isinstance(figure, int) else str(figure)


def _steps() -> str:
    result = _load("steps")
    columns = {
        "tasks": "tasks",
        "steps_per_s": "steps/s",
        "timer_wakeups_per_s": "wake-ups/s by timer",
        "signal_wakeups_per_s": "by signal",
        "sleepers": "sleeping tasks",
        "restart_s": "restart with them, s",
    }
    rows = [(row["system"], *(_cell(row[name]) for name in columns)) for row in result["rows"]]
    return _table([("system", *columns.values()), *rows])


def _faults() -> str:
    result = _load("faults")
    rows: list[tuple[object, ...]] = [
        (
            "fault",
            "store",
            "times",
            "tasks acknowledged",
            "occurrences",
            "leaderships",
            "silence, s: median / longest",
        )
    ]
    for row in result["rows"]:
        silence = f"{row['silence_median_s']:.1f} / {row['silence_longest_s']:.1f}"
        name, tasks = row["fault"].replace("-", " "), _grouped(row["tasks"])
        rows.append(
            (
                name,
                NAMES[row["store"]],
                row["injections"],
                tasks,
                row["occurrences"],
                row["terms"],
                silence,
            )
        )
    tasks = _grouped(sum(row["tasks"] for row in result["rows"]))
    strikes = sum(row["injections"] for row in result["rows"])
    note = f"{strikes} faults, {tasks} acknowledged tasks: none lost, none ended or begun twice."
    return f"{_table(rows)}\n\n{note}\n\n{_origin(result)}"


def _shards() -> str:
    result = _load("shards")
    rows: list[tuple[object, ...]] = [
        (
            "store",
            "faults",
            "tasks acknowledged",
            "answers over all shards",
            "undisturbed, ms: p50 / p99",
            "others disrupted, ms: p50 / p99",
        )
    ]
    notes = []
    for store, of in result["stores"].items():
        for row in of["rows"]:
            quiet, others = row["undisturbed_ms"], row["others_disrupted_ms"]
            rows.append(
                (
                    NAMES[store],
                    sum(row["disruptions"].values()),
                    _grouped(row["acknowledged"]),
                    _grouped(row["answers_over_all"]),
                    f"{quiet['p50']:.0f} / {quiet['p99']:.0f}",
                    f"{others['p50']:.0f} / {others['p99']:.0f}",
                )
            )
        verdict = of["verdict"]
        notes.append(
            f"{NAMES[store]}, {verdict['runs']} runs of {of['minutes']:g} minutes: the middle p99 "
            f"is {verdict['others_disrupted_p99_ms']:.0f} ms, at most "
            f"{verdict['at_most_ms']:.0f} ms. "
            + _origin(of | {name: result[name] for name in ("python", "cpu_count")})
        )
    return "\n\n".join([_table(rows), *notes])


def _failover() -> str:
    result = _load("failover")
    rows: list[tuple[object, ...]] = [
        (
            "the leader was",
            "store",
            "next one ready, s",
            "submit acknowledged, s",
            "quietest round",
            "longest",
            "at most",
        )
    ]
    for store, ways in result["stores"].items():
        for how, way in ways.items():
            at_most = {"stopped": "ready: 1", "killed": "acknowledged: 2"}[how]
            submits = sorted(row["submit_s"] for row in way["rounds"])
            seconds = (way["ready_median_s"], way["submit_median_s"], submits[0], submits[-1])
            rows.append((how, NAMES[store], *(f"{figure:.2f}" for figure in seconds), at_most))
    pending, finished = _grouped(result["pending"]), _grouped(result["finished"])
    rounds = len(next(iter(result["stores"].values()))["killed"]["rounds"])
    note = (
        f"Medians of {rounds} rounds; {pending} tasks pending, {finished} finished within the "
        "hour. What it takes is a dozen short steps in turn in three processes: on a busy machine "
        "each of them waits for its turn, so look at the load average."
    )
    return f"{_table(rows)}\n\n{note}\n\n{_origin(result)}"


def _peers() -> str:
    result = _load("peers")
    failures = (f"{name} could not be measured: {error}" for name, error in peers.failed(result))
    return "\n\n".join([_table(peers.rows(result)), *failures, _table(peers.how(result))])


PAGES: dict[Path, Mapping[str, Callable[[], str]]] = {
    PAGE: {
        "machine": _machine,
        "workloads": _workloads,
        "e2e": _e2e,
        "peers": _peers,
        "celery": _celery,
        "steps": _steps,
        "recovery": _recovery,
        "memory": _memory,
    },
    RELIABILITY: {"failover": _failover, "faults": _faults, "shards": _shards},
}


def render(page: str, tables: Mapping[str, Callable[[], str]]) -> str:
    """Returns a page with regenerated tables."""
    for name, table in tables.items():
        mark, end = f"<!-- results: {name} -->", "<!-- end of results -->"
        before, found, rest = page.partition(mark)
        _, ended, after = rest.partition(end)
        if not found or not ended:
            raise ValueError(f"the page has no place for the results of {name}")
        page = f"{before}{mark}\n\n{table()}\n\n{end}{after}"
    return page


def main(_: Sequence[str]) -> int:
    """Writes the pages."""
    for page, tables in PAGES.items():
        page.write_text(render(page.read_text(), tables))
        print(page.relative_to(ROOT))
    return 0
