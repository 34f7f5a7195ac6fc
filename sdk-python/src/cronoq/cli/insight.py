"""The commands that answer "what is wrong?": failures, tenants and servers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, Any

import typer
from msgspec.structs import replace

from cronoq.client import Client
from cronoq.errors import DeadlineError, UnavailableError
from cronoq.insight import FailureGroup, ServerInfo, TenantLoad
from cronoq.operations import Gathered
from cronoq.spec import TaskFilter, TaskStatus

from .filters import with_filter
from .root import FAILED, CommandSession, app, session
from .show import Output, duration

TENANTS_NAMED = 3
TENANTS_MAX = 1000


def _show[T](
    output: Output, found: Gathered[T], head: Sequence[str], row: Callable[[T], Sequence[Any]]
) -> None:
    if output.as_json:
        output.value(list(found))
    else:
        output.table(head, map(row, found))
    output.missing(found.unavailable_shards)


@app.command()
@with_filter
def failures(context: typer.Context, chosen: TaskFilter) -> None:
    """Group failed tasks by kind and error: `cronoq failures --since 12:00`."""

    def row(group: FailureGroup) -> Sequence[Any]:
        named = [f"{name} ({n})" for name, n in Counter(group.tenants).most_common(TENANTS_NAMED)]
        if len(group.tenants) > TENANTS_NAMED:
            named.append(f"{len(group.tenants) - TENANTS_NAMED} more")
        if named and (without := group.count - sum(group.tenants.values())):
            named.append(f"no tenant ({without})")
        return group.count, group.kind, group.first_at, group.last_at, named, group.signature

    async def count(wanted: TaskFilter, client: Client) -> Gathered[FailureGroup]:
        with here.output.working(lambda: "counting failures"):
            return await client.failures(wanted)

    here, head = session(context), ("kind", "first", "last", "tenants", "signature")
    _show(here.output, here.run(partial(count, chosen)), ("tasks", *head), row)
    if TaskStatus.RETRYING in chosen.statuses and not here.output.as_json:
        here.output.warn(
            "snoozed tasks have not failed; `cronoq list --status retrying` has them too"
        )
    if not (here.output.as_json or chosen.statuses or chosen.ended_before):
        ongoing = replace(chosen, statuses=[TaskStatus.RETRYING], ended_since=None)
        if retrying := here.run(partial(count, ongoing)):
            here.output.say("")
            here.output.table(("retrying", *head), map(row, retrying))


@app.command()
def tenants(
    context: typer.Context,
    text: Annotated[str, typer.Argument(help="Part of a tenant's name.")] = "",
    limit: Annotated[int, typer.Option(min=1, max=TENANTS_MAX, help="Maximum rows.")] = 20,
) -> None:
    """Show which tenants cause the load, the busiest first."""

    def row(one: TenantLoad) -> Sequence[Any]:
        counts = (one.pending, one.running, one.succeeded, one.failed + one.missed_or_shed)
        return one.tenant, one.pool, *counts, duration(one.recent_s), duration(one.used_s)

    here = session(context)
    counts = ("pending", "running", "succeeded", "failed")
    asked = min(limit + 1, TENANTS_MAX)
    found = here.run(lambda client: client.tenants(text, limit=asked))
    is_cut = len(found) == asked
    del found[limit:]
    _show(here.output, found, ("tenant", "pool", *counts, "recent slot time", "total"), row)
    if is_cut:
        advice = "raise --limit or " if limit < TENANTS_MAX else ""
        here.output.warn(f"stopped at row {limit}; {advice}give part of a name to see others")
    if not here.output.as_json:
        here.output.error("totals count since the leader took over; a redrive does not lower them")


@app.command()
def servers(
    context: typer.Context,
    check: Annotated[
        bool,
        typer.Option(
            help="Exit with 1 unless each leader has a ready standby set up alike, and its "
            "database answers and has lost nothing within a day."
        ),
    ] = False,
) -> None:
    """Show whether standbys can take over, and which settings differ or await a restart."""

    def row(one: ServerInfo) -> Sequence[Any]:
        standby = f"cannot take over: {one.blocker}" if one.blocker else "can take over"
        settings = (one.differing or None, one.restart_required or None)
        return (
            one.name,
            one.shard or None,
            one.version,
            *settings,
            None if one.leader else f"{duration(one.age_s)} ago",
            "leader" if one.leader else standby,
        )

    here = session(context)
    found = here.run(lambda client: client.servers())
    head = ("name", "shard", "version", "differs in", "restart for", "last report", "role")
    _show(here.output, found, head, row)
    losses = [(one.shard, loss) for one in found for loss in one.store_losses]
    for shard, loss in losses:
        here.output.warn(f"shard {shard}: {loss}" if shard else loss)
    is_stalled = check and not _stores_answer(here)
    if refused := [one.name for one in found if one.reload_failed]:
        here.output.warn(f"the last reload failed on {', '.join(refused)}: see reload_refused logs")
    covered = {one.shard for one in found if not (one.leader or one.blocker or one.differing)}
    uncovered = sorted({one.shard for one in found} - covered)
    if check and (is_stalled or refused or uncovered or losses or found.unavailable_shards):
        text = "a leader has no ready standby with the same settings"
        for shard in uncovered:
            here.output.warn(f"shard {shard}: {text}" if shard else text)
        raise typer.Exit(FAILED)


def _stores_answer(here: CommandSession) -> bool:
    """Makes a read that, unlike the list of servers, waits for each leader's pending commits."""
    hint = "commits may have stalled, see store_late in the logs"
    try:
        silent = here.run(lambda client: client.pools()).unavailable_shards
    except (DeadlineError, UnavailableError) as error:
        here.output.warn(f"a read failed ({error}): {hint}")
        return False
    barred = "your credential cannot be forwarded to it (use a token over TLS)"
    for shard in silent:
        here.output.warn(f"shard {shard}: a read failed: it is down, {barred}, or {hint}")
    return not silent
