"""Regenerates the marked tables of the performance and reliability pages from the saved results."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median_low
from typing import Any

from tests.bench import celery
from tests.bench.e2e import BY_WORKLOAD, saved
from tests.bench.environment import RESULTS, grouped
from tests.bench.peers import report as peers
from tests.bench.peers.registry import ROWS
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


def _origin(results: Sequence[Result]) -> str:
    """Describes the run, and every commit if the results are not all of one."""
    commits = sorted({f"`{result['commit']}`" for result in results})
    days = sorted({result["at"][:10] for result in results})
    when = f"on {days[0]}" if len(days) == 1 else f"between {days[0]} and {days[-1]}"
    where = f"{'commit' if len(commits) == 1 else 'commits'} {', '.join(commits)}"
    first = results[0]
    machine = f"CPython {first['python']} on {first['cpu_count']} cores"
    return f"Measured {when} at {where}, with {machine}."


def _dated(text: str, *results: Result) -> str:
    return f"{text}\n\n{_origin(results)}"


def _e2e() -> str:
    results = saved("e2e")
    cells: dict[str, Callable[[Result], str]] = {
        "one task: submit acknowledged, ms (p50 / p99)": _quantiles("submit"),
        "64 callers that await each submit, submits/s": lambda r: grouped(r["submits_per_s"]),
        "the same while workers run the tasks": lambda r: grouped(r["submits_while_served_per_s"]),
    }
    head = ("", *(NAMES[result["store"]] for result in results))
    rows = ((what, *map(cell, results)) for what, cell in cells.items())
    return _dated(_table([head, *rows]), *results)


def _quantiles(name: str) -> Callable[[Result], str]:
    return lambda result: f"{result[f'{name}_p50_ms']:.1f} / {result[f'{name}_p99_ms']:.1f}"


def _application_rate(result: Result) -> float:
    (rate,) = (row["tasks_per_s"] for row in result["rows"] if row["workload"] == "application")
    return float(rate)


def _workloads() -> str:
    results = saved(BY_WORKLOAD)
    rows: list[tuple[object, ...]] = [
        (
            "store",
            "workload",
            "relative rate",
            "µs per task: server",
            "workers",
            "client",
            "database",
        ),
        *(
            (
                NAMES[result["store"]],
                row["workload"],
                f"{row['tasks_per_s'] / _application_rate(result):.2f}",
                *(
                    row.get(f"{name}_us", "")
                    for name in ("server", "workers", "client", "database")
                ),
            )
            for result in results
            for row in result["rows"]
        ),
    ]
    return _dated(_table(rows), *results)


def _recovery() -> str:
    results = saved("recovery")
    figures = {
        "recovered_s": "until a new leader serves, s",
        "peak_mb": "peak memory, MB",
        "bytes_per_pending_task_beyond_payload": "bytes per task, besides its payload",
    }
    head = (
        f"{grouped(results[0]['pending'])} waiting tasks",
        *(NAMES[r["store"]] for r in results),
    )
    rows = [
        (what, *(_cell(median_low(row[name] for row in each["rounds"])) for each in results))
        for name, what in figures.items()
    ]
    return _dated(_table([head, *rows]), *results)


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
    return _dated(_table([head, *cells]), _load("memory"))


def _backlogs() -> str:
    columns = {
        "tasks": "tasks admitted",
        "held": "held back",
        "estimate_mb": "estimate, MB",
        "peak_mb": "peak, MB",
        "restart_s": "restart, s",
        "restart_peak_mb": "peak of the restart, MB",
        "clearing_peak_mb": "peak until cleared, MB",
    }
    result = _load("memory-backlogs")
    backlogs = [result | row for row in result["backlogs"]]  # an older row names its own commit
    rows = [
        (row["backlog"], NAMES[row["store"]], *(_cell(row[name]) for name in columns))
        for row in backlogs
    ]
    return _dated(_table([("backlog", "store", *columns.values()), *rows]), *backlogs)


def _celery() -> str:
    result = _load("celery")
    rows = [
        (celery.TITLES[row["system"]], grouped(row["tasks_per_s"]), row["to_celery"])
        for row in result["rows"]
    ]
    table = _table([("system", "tasks/s", "ratio to Celery"), *rows])
    return _dated(table, result | {"python": result.get("worker_python", result["python"])})


def _celery_children() -> str:
    result = _load("celery-children")
    found = {(row["case"], row["system"]): row for row in result["rows"]}
    cases = {"model": "a model of 200 MB", "one-task-per-child": "`worker_max_tasks_per_child = 1`"}
    rows: list[tuple[object, ...]] = [("four children", "", "Celery's prefork", "cronoq", "ratio")]
    for case, title in cases.items():
        for name, what in (("pss_mb", "memory, MB"), ("cpu_ms_per_task", "CPU per task, ms")):
            theirs, ours = (found[case, system][name] for system in ("celery", "cronoq-celery"))
            rows.append((title, what, theirs, ours, f"{ours / theirs:.2f}"))
    return f"{_table(rows)}\n\n{_origin([result | {'python': result['worker_python']}])}"


def _cell(figure: float | None) -> str:
    """A figure as it is, with its thousands apart if it is a whole one; nothing for none."""
    if not figure:
        return ""
    return grouped(figure) if isinstance(figure, int) else str(figure)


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
    return _dated(_table([("system", *columns.values()), *rows]), result)


CAMPAIGNS = {
    "failover": (
        "{faults} ({kinds} kinds): leaders killed, stopped or paused; full disks; a database that "
        "crashes, stalls, turns read-only or loses an answer",
        "{tasks} tasks",
        "each acknowledged task succeeds once; no stale write; no gap in a schedule or a watch",
    ),
    "database": (
        "{faults} ({kinds} kinds): synchronous and lagging promotions; an old primary that lives "
        "on; a silent host; a point-in-time recovery; a snapshot; promotions under one or both of "
        "two shards",
        "{tasks} tasks, {lost} of them in commits that the database lost,",
        "no id or fencing token repeats; a synchronous promotion loses nothing and raises no "
        "alarm; every loss is reported; no watch skips an end; no child of a lost task runs",
    ),
    "hosts": (
        "{faults} ({kinds} kinds): partitions, also one-way; late packets",
        "{operations} operations on {tasks} tasks",
        "the history is linearizable; no stale write",
    ),
    "shards": (
        "{faults} ({kinds} kinds): one of three shards loses its leader or all replicas, is slow "
        "or is cut off",
        "{tasks} tasks",
        "no task is lost or doubled; healthy shards stay fast; answers name the missing shards",
    ),
    "soak": (
        "{faults} ({kinds} kinds) in servers, the database and connections",
        "{minutes} minutes, {tasks} tasks",
        "memory and open files stay flat; latency recovers within 10 s; no task is stuck",
    ),
    "fuzz": (
        "malformed gRPC, HTTP, column submits, reports of steps and outbox rows, with eviction on",
        "{cases} cases",
        "no internal error; other clients and rows go on; a new server starts on the store",
    ),
    "sim": (
        "{faults} ({kinds} kinds), with steps, sequences, evictions and shards, but no outbox",
        "{seeds} seeds, {hours} simulated hours",
        "the model's invariants; {mutants} injected bugs must be caught",
    ),
}
"""The faults, size and checks of each campaign, with the names of the figures that it saves."""

OPTIONAL_FAULTS = {
    "loss-to-callers": "lost packets",
    "disorder-to-callers": "doubled and reordered packets",
    "leader-clock-jumps": "clock jumps",
}
"""Faults that depend on the machine, so the page names them only if they were injected."""


def _summaries(campaign: str) -> list[Result]:
    return [_load(path.stem) for path in sorted(RESULTS.glob(f"campaign-{campaign}*.json"))]


def _sums(results: Sequence[Result], field: str) -> Counter[str]:
    return sum((Counter(result[field]) for result in results), Counter())


def _campaign(name: str) -> tuple[str, ...]:
    results = _summaries(name)
    if not results:
        return (f"`{name}`", "", "", "", "not run")
    faults = _sums(results, "faults")
    sums = {**_sums(results, "counts"), "faults": faults.total(), "kinds": len(faults)}
    figures = defaultdict(int, {key: grouped(count) for key, count in sums.items()})
    injected, size, checked = (text.format_map(figures) for text in CAMPAIGNS[name])
    injected += "".join(f"; {text}" for fault, text in OPTIONAL_FAULTS.items() if faults[fault])
    if stores := [NAMES[result["store"]] for result in results if result["store"]]:
        size += f" on {' and '.join(stores)}"
    failures = sum(result["failures"] for result in results)
    return (f"`{name}`", injected, size, checked, f"{failures} failed" if failures else "passed")


def _campaigns() -> str:
    head = ("campaign", "faults", "size", "what was checked", "result")
    results = [result for name in CAMPAIGNS for result in _summaries(name)]
    beside = [result for result in results if "committed_rows" in result["counts"]]
    used = defaultdict(int, {key: grouped(n) for key, n in _sums(beside, "counts").items()})
    features = (
        "Beside these tasks, the first five campaigns ran {steps} durable steps, {sequenced} tasks "
        "in sequences, and {committed_rows} committed and {rolled_back_rows} rolled-back outbox "
        "rows, while payloads were evicted."
    ).format_map(used)
    if used["delivered"]:
        features += f" They delivered {used['delivered']} tasks over HTTP."
    return "\n\n".join([_table([head, *map(_campaign, CAMPAIGNS)]), features, _origin(results)])


def _failover() -> str:
    result = _load("failover")

    def seconds(how: str) -> str:
        return " and ".join(
            f"{ways[how]['submit_median_s']:.1f} s on {NAMES[store]}"
            for store, ways in result["stores"].items()
        )

    rounds = len(next(iter(result["stores"].values()))["killed"]["rounds"])
    return (
        f"After the leader is killed, a new submit is acknowledged in {seconds('killed')}; after a "
        f"handover, in {seconds('stopped')}. These are medians of {rounds} rounds, with "
        f"{grouped(result['pending'])} waiting and {grouped(result['finished'])} finished tasks. "
        f"{_origin([result])}"
    )


def _peers(row: str) -> str | None:
    if not (RESULTS / f"peers-{row}.json").exists():
        return None
    result = _load(f"peers-{row}")
    seconds = min(system["seconds"] for system in result["systems"])
    sizes = f"Each ran for {int(seconds)} s or more, after {grouped(result['ended'])} ended tasks."
    parts = [_table(peers.rows(result)), f"{sizes} {_origin([result])}"]
    parts += [f"{title} could not be measured." for title in result["errors"]]
    if row == "main":
        parts.append(_table(peers.settings(result)))
    return "\n\n".join(parts)


def _sustained() -> str | None:
    if not (results := saved("sustained")):
        return None
    rows = [(NAMES[r["store"]], grouped(r["tasks"]), f"{r['last_to_first']:.2f}") for r in results]
    return _dated(_table([("store", "tasks", "last tenth against the first"), *rows]), *results)


Tables = Mapping[str, Callable[[], str | None]]
PAGES: dict[Path, Tables] = {
    PAGE: {
        "workloads": _workloads,
        "e2e": _e2e,
        **{f"peers-{row}": partial(_peers, row) for row in ROWS},
        "sustained": _sustained,
        "celery": _celery,
        "celery-children": _celery_children,
        "steps": _steps,
        "recovery": _recovery,
        "memory": _memory,
        "backlogs": _backlogs,
    },
    RELIABILITY: {"campaigns": _campaigns, "failover": _failover},
}


def render(page: str, tables: Tables) -> str:
    """Returns a page with regenerated tables; one without saved results stays as it is."""
    for name, table in tables.items():
        mark, end = f"<!-- results: {name} -->", "<!-- end of results -->"
        before, found, rest = page.partition(mark)
        _, ended, after = rest.partition(end)
        if not found or not ended:
            raise ValueError(f"the page has no place for the results of {name}")
        if (text := table()) is not None:
            page = f"{before}{mark}\n\n{text}\n\n{end}{after}"
    return page


def main(_: Sequence[str]) -> int:
    """Writes the pages."""
    for page, tables in PAGES.items():
        page.write_text(render(page.read_text(), tables))
        print(page.relative_to(ROOT))
    return 0
