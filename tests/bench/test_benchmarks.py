"""Smoke tests: each benchmark runs at a tiny size. Its figures mean nothing on a test machine."""

import importlib
import json
import subprocess
import sys

import pytest

from tests.bench.__main__ import BENCHES
from tests.bench.page import PAGES, render
from tests.processes import ROOT


def bench(arguments):
    """Runs a benchmark, which prints JSON into a pipe."""
    command = [sys.executable, "-m", "tests.bench", *arguments.split()]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def result_of(arguments):
    """The result of a benchmark that must succeed."""
    run = bench(arguments)
    assert run.returncode == 0, run.stderr
    result = json.loads(run.stdout)
    assert result.keys() >= {"bench", "at", "commit", "python", "cpu_count", "load_average"}
    return result


def long(*values):
    """A case that only the campaign `long` runs."""
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "figures"),
    [
        ("e2e --compare production --tasks 200 --rounds 1 --workers 1", "tasks_per_s"),
        ("chat --users 10 --seconds 0.6", "tokens_per_s"),
        ("figures --tasks 1000 --rounds 1 --store memory", "percent"),
        ("defaults --tasks 1000 --rounds 1 --store memory", "percent"),
        ("e2e --tasks 500 --idle-tasks 3", "submits_per_s submit_p99_ms"),
        ("e2e --compare traced delayed --tasks 500 --rounds 1 --store postgres", "tasks_per_s"),
        ("webhooks --tasks 50 --rounds 1 --store memory", "deliveries_per_s verified"),
        ("outbox --rows 500 --seconds 0.1", "rows_per_s"),
        (
            "steps --systems sqlite --tasks 20 --sleepers 50",
            "steps_per_s timer_wakeups_per_s signal_wakeups_per_s",
        ),
        ("sustained --stores postgres --tasks 10000", "last_to_first"),
    ],
)
def test_a_benchmark_reports_its_figures(arguments, figures):
    """In each of its rows, if it has any."""
    result = result_of(arguments)
    rows = result["rows"] if isinstance(result.get("rows"), list) else [result]
    assert min(row[figure] for row in rows for figure in figures.split()) > 0


@pytest.mark.long
def test_live_measures_latency_only_where_there_are_readers():
    """Chunks reach both kinds of reader."""
    rows = result_of("live --lines 100 --streams 10 --seconds 0.2 --warm-up 0")["rows"]
    assert [row["chunk_p99_ms"] is not None for row in rows] == [False, False, True, True, True]


@pytest.mark.parametrize("store", [long("memory"), "sqlite"])
def test_churn_leaves_no_overdue_rows(store):
    """Long-lived tasks do not keep finished ones from being pruned."""
    result = result_of(
        f"store --store {store} --batches 100,500 --tasks 1000 --churn 20000 --minutes 0.05"
    )
    assert [row["batch"] for row in result["batches"]] == [100, 500]
    assert result["churned"] == 20_000
    if store == "sqlite":
        assert {row["overdue_rows"] for row in (*result["churn"], *result["trickle"])} == {0}
        assert result["trickle"][0]["long_lived"] > 0
        assert result["trickle"][-1]["end_rows"] < 200


def test_recovery_loads_the_live_tasks():
    """Finished ones are not counted."""
    (row,) = result_of("recovery --pending 1500 --ended 500 --rounds 1")["rounds"]
    assert row["live"] == 1500
    assert row["peak_mb"] >= row["rss_mb"] > 0


@pytest.mark.parametrize("store", ["sqlite", long("postgres")])
@pytest.mark.long
def test_memory_drains_evicted_payloads_after_a_failover(store):
    """The benchmark itself verifies every result."""
    (row,) = result_of(f"memory --stores {store} --tasks 400 --limit-mb 17 --backlogs payloads")[
        "rows"
    ]
    assert 0 < row["evicted"] < row["verified"] == 400


@pytest.mark.long
@pytest.mark.parametrize("store", ["sqlite", "postgres"])
def test_memory_keeps_evicted_histories_whole(store):
    """The benchmark itself compares them, after a restart and after a cancel."""
    command = f"memory --stores {store} --backlogs failures --scale 0.01 --limit-mb 17"
    (row,) = result_of(command)["backlogs"]
    assert row["estimate_mb"] < row["tasks"] * 6000 / 1e6


@pytest.mark.parametrize("name", BENCHES)
def test_a_benchmark_can_be_imported(name):
    """Most run only in the campaign `long`; this catches what a refactoring breaks soonest."""
    assert callable(importlib.import_module(f"tests.bench.{name}").main)


def test_an_unknown_benchmark_is_refused_with_the_list():
    """The exit code is that of a usage error."""
    run = bench("stores")
    assert run.returncode == 2
    assert "  store " in run.stdout


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_the_page_matches_the_saved_results(path):
    """`./justw bench page` rewrites it."""
    page = path.read_text()
    assert page == render(page, PAGES[path])
