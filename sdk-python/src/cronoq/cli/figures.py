"""The commands that read what the server remembers: errors, figures and backlog."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Annotated, Any

import typer

from cronoq.figures import Backlog, ErrorGroup, KindFigures, Times

from .durations import with_units
from .filters import MOMENTS, Pool, window
from .root import app, session
from .show import Output, duration

TENANTS_NAMED = 3
OTHER = "(other)"
COMPARE_MAX_S = 365 * 86_400
FAILURES = ("failed", "dead_lettered", "missed", "shed")

Kind = Annotated[list[str] | None, typer.Option(help="Any of these kinds.")]
Since = Annotated[str | None, typer.Option(help=f"Start of the window: {MOMENTS}.")]
Before = Annotated[str | None, typer.Option(help="Its end; written like --since.")]


def _local(*instants: datetime) -> list[str]:
    """Local times as `--since` takes them, with dates unless all are of today."""
    local = [one.astimezone() for one in instants]
    is_today = {one.date() for one in local} == {datetime.now().astimezone().date()}
    return [one.strftime("%H:%M:%S" if is_today else "%Y-%m-%d %H:%M:%S") for one in local]


def _close(output: Output, since: datetime, before: datetime, omitted: int) -> None:
    left_out = f"; {omitted} more are left out" if omitted else ""
    output.error(f"from {' to '.join(_local(since, before))}{left_out}")


@app.command()
def errors(
    context: typer.Context,
    since: Since = None,
    before: Before = None,
    pool: Pool = None,
    kind: Kind = None,
    tenant: Annotated[list[str] | None, typer.Option(help="Any of these tenants.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=1000, help="Maximum rows.")] = 50,
) -> None:
    """Show what broke in the last day, or `--since 03:00`, and whom it hit, even if repaired."""

    def row(group: ErrorGroup) -> Sequence[Any]:
        worst = group.tenants[:TENANTS_NAMED]
        named = [f"{one.tenant} ({max(one.attempts, one.failed)})" for one in worst]
        if more := len(group.tenants) + group.tenants_omitted - len(worst):
            plus = "+" if any(one.tenant == OTHER for one in group.tenants) else ""
            named.append(f"{more}{plus} more")
        counts = (group.attempts, group.failed, group.redriven, group.recovered)
        times = _local(group.first_at, group.last_at)
        example = group.example_ids[:1] or None
        return *counts, group.pool, group.kind, *times, named or None, example, group.signature

    here, (start, end) = session(context), window(since, before)
    report = here.run(
        lambda client: client.errors(
            since=start,
            before=end,
            pools=pool or (),
            kinds=kind or (),
            tenants=tenant or (),
            limit=limit,
        )
    )
    if here.output.as_json:
        here.output.value(report)
    else:
        counts = ("attempts", "failed", "redriven", "recovered")
        head = (*counts, "pool", "kind", "first", "last", "tenants", "example", "signature")
        here.output.table(head, map(row, report.groups))
        _close(here.output, report.since, report.before, report.groups_omitted)
    if report.partial:
        here.output.warn(
            "errors may be missing: there were too many to record each tenant and kind; "
            "`cronoq failures` finds the tasks that are still failed"
        )
    here.output.missing(report.unavailable_shards)


def _percentiles(times: Times) -> str | None:
    def short(value: float) -> str:
        if value >= 120:
            return duration(value)
        return f"{value * 1000:.3g} ms" if value < 0.9995 else f"{value:.3g} s"

    return f"{short(times.p50_s)} / {short(times.p95_s)}" if times.count else None


@app.command()
def figures(
    context: typer.Context,
    since: Since = None,
    before: Before = None,
    pool: Pool = None,
    kind: Kind = None,
    compare: Annotated[str, typer.Option(help="With the window this much earlier.")] = "1d",
) -> None:
    """Show which kinds are slower in the last hour, or `--since 6h`, than a day before."""

    def row(one: KindFigures) -> Sequence[Any]:
        now = one.figures
        failed = sum(now.ended.get(status, 0) for status in FAILURES)
        cancelled = now.ended.get("cancelled", 0) + now.ended.get("skipped", 0)
        ends = (now.ended.get("succeeded", 0), failed, cancelled)
        counts = (now.submitted, *ends, now.failed_attempts)
        times = map(_percentiles, (now.run, one.earlier.run, now.wait, one.earlier.wait))
        return one.pool, one.kind, one.slowdown and f"{one.slowdown:.2f}x", *times, *counts

    here, (start, end) = session(context), window(since, before)
    compare_s = with_units(compare) or 0
    if not 60 <= compare_s <= COMPARE_MAX_S:
        raise typer.BadParameter(f"--compare: must be from 1m to 365d, not {compare!r}")
    report = here.run(
        lambda client: client.figures(
            since=start, before=end, pools=pool or (), kinds=kind or (), compare_s=int(compare_s)
        )
    )
    if here.output.as_json:
        here.output.value(report)
    else:
        times = ("run p50 / p95", "earlier", "wait p50 / p95", "earlier")
        counts = ("submitted", "succeeded", "failed", "cancelled", "failed attempts")
        here.output.table(("pool", "kind", "slowdown", *times, *counts), map(row, report.kinds))
        _close(here.output, report.since, report.before, report.omitted)
    here.output.missing(report.unavailable_shards)


@app.command()
def backlog(context: typer.Context) -> None:
    """Show whether each pool keeps up, and when it will be drained."""

    def row(one: Backlog) -> Sequence[Any]:
        return (
            one.pool,
            one.trend.replace("_", " "),
            None if one.drained_in_s is None else duration(one.drained_in_s),
            one.ready,
            duration(one.oldest_ready_s) if one.ready else None,
            one.retrying,
            *(rate * 60 for rate in (one.submitted_per_s, one.ended_per_s, one.growth_per_s)),
        )

    here = session(context)
    found = here.run(lambda client: client.backlogs())
    if here.output.as_json:
        here.output.value(list(found))
    else:
        head = ("pool", "trend", "drained in", "ready", "oldest", "retrying")
        here.output.table((*head, "submitted/min", "ended/min", "growth/min"), map(row, found))
    here.output.missing(found.unavailable_shards)
