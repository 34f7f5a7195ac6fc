"""The command that runs waiting tasks now, or changes their start or priority."""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Annotated, Any

import typer

from cronoq.client import Client
from cronoq.errors import CronoqError
from cronoq.spec import Priority, TaskFilter
from cronoq.views import BulkOutcome

from .changes import Page, TaskOrFilter, Yes, all_pages, only_counted, only_existing
from .filters import task_filter, with_filter
from .inputs import target, typed_instant, words
from .operating import _seconds
from .root import WRONG, CommandSession, app, session
from .show import Output, counted

_CAUSES = {
    "dependency": "wait for a dependency",
    "sequence": "wait for their turn in a sequence",
    "cancelled_work": "wait for cancelled work to stop",
    "suspended": "are in a durable sleep, or wait for a signal or subtask",
    "compensating": "are compensating",
    "memory": "wait for memory",
    "expiry": "would expire before that start",
}


@app.command()
@with_filter
def reschedule(
    context: typer.Context,
    chosen: TaskFilter,
    task: TaskOrFilter = None,
    yes: Yes = False,
    now: Annotated[
        bool, typer.Option("--now", help="Start it now; the default without --priority.")
    ] = False,
    delay: Annotated[str | None, typer.Option(help="Start it after this long, such as 5m.")] = None,
    at: Annotated[
        str | None, typer.Option(help="Start it at this instant: ISO 8601, UTC without an offset.")
    ] = None,
    priority: Annotated[str | None, typer.Option(help="critical, high, normal or low.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only say what it would do.")] = False,
) -> None:
    """Run a waiting task now, or all that match a filter; or change their start or priority.

    A new start replaces a delay, a fixed start, a backoff or a snooze. It skips no dependency,
    sequence or durable sleep.
    """
    if (task is None) == (chosen == task_filter()):
        raise typer.BadParameter("name a task, or give a filter such as --status, but not both")
    if now + (delay is not None) + (at is not None) > 1:
        raise typer.BadParameter("give only one of --now, --delay and --at")
    change: dict[str, Any] = {
        "delay": 0 if now else None if delay is None else _seconds(delay, "--delay"),
        "not_before": None if at is None else typed_instant(at, "--at"),
        "priority": None if priority is None else words(Priority, priority, "--priority"),
    }
    here = session(context)
    if task is None:
        _reschedule_all(here, chosen, change, asks=not (yes or dry_run), dry_run=dry_run)
        return
    named = target(task)
    done = here.run(lambda client: client.reschedule(named, **change, dry_run=dry_run))
    if here.output.as_json:
        facts = {"rescheduled": done.changed, "waiting_for": done.waiting_for}
        here.output.value({"changed": done.changed and not dry_run, **facts})
        return
    verb = "would be" if dry_run else "is"
    here.output.say(f"{task} {verb} rescheduled" if done.changed else f"{task} needs no change")
    if done.waiting_for:
        here.output.say(f"it still waits for: {', '.join(done.waiting_for)}")


def _reschedule_all(
    here: CommandSession, chosen: TaskFilter, change: dict[str, Any], *, asks: bool, dry_run: bool
) -> None:
    output = here.output

    def pages(client: Client, wanted: TaskFilter) -> Page:
        return partial(client.reschedule_many, wanted, **change)

    def run(*, dry_run: bool, most: int | None = None) -> BulkOutcome:
        return here.run(
            lambda client: _in_pages(client, chosen, change, output, dry_run=dry_run, most=most)
        )

    if asks:
        chosen = only_existing(here, pages, chosen)
    done = run(dry_run=dry_run or asks)
    if asks and done.matched:
        found = f"{counted(_movable(done), 'task')} would be rescheduled"
        if not (sys.stdin and sys.stdin.isatty()):
            output.error(f"{found}; pass --yes to continue")
            raise typer.Exit(WRONG)
        typer.confirm(f"{found}. Continue?", abort=True, err=True)
        chosen = only_counted(here, pages, chosen, set(done.unavailable_shards))
        done = run(dry_run=dry_run, most=done.matched)
    if done.matched:
        with suppress(CronoqError):  # the change is made, and its counts must be shown
            _warn_of_outages(here, chosen)
    if output.as_json:
        counts = {
            name: getattr(done, name) for name in ("matched", "changed", "unchanged", "refused")
        }
        output.value({**counts, "refused_by_cause": dict(done.refused_by_cause)})
        return
    output.say(f"{_movable(done)} of {done.matched} {'would be ' if dry_run else ''}rescheduled")
    if done.unchanged:
        output.say(f"{done.unchanged} need no change")
    for cause, count in done.refused_by_cause:
        output.say(f"{count} cannot be moved: they {_CAUSES.get(cause, f'are held by {cause}')}")


async def _in_pages(
    client: Client,
    chosen: TaskFilter,
    change: dict[str, Any],
    output: Output,
    *,
    dry_run: bool,
    most: int | None,
) -> BulkOutcome:
    """Goes page by page, so that a failure or an interrupt says how many tasks were changed."""
    causes: Counter[str] = Counter()
    unchanged = 0

    async def page(**paging: Any) -> BulkOutcome:
        nonlocal unchanged
        step = await client.reschedule_many(chosen, **change, **paging)
        if paging["dry_run"] == dry_run:  # not the count of what a change has left
            causes.update(dict(step.refused_by_cause))
            unchanged += step.unchanged
        return step

    counts, missing, _ = await all_pages(page, output, "rescheduled", dry_run=dry_run, most=most)
    return BulkOutcome(
        matched=counts["matched"],
        changed=counts["changed"],
        next_after=0,
        unavailable_shards=sorted(missing),
        refused=counts["refused"],
        unchanged=unchanged,
        refused_by_cause=sorted(causes.items()),
    )


def _warn_of_outages(here: CommandSession, chosen: TaskFilter) -> None:
    for worker in here.run(lambda client: client.workers()):
        if worker.outage and (not chosen.pools or worker.pool in chosen.pools):
            here.output.warn(
                f"if any are in pool {worker.pool}, they wait until its webhook is up again: "
                f"{worker.outage}"
            )


def _movable(counts: BulkOutcome) -> int:
    return counts.matched - counts.refused - counts.unchanged
