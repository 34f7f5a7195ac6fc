"""The filter options that `list`, `failures`, `cancel`, `redrive` and `delete` share."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta
from typing import Annotated, Any

import typer

from cronoq.errors import CronoqError, UnavailableError
from cronoq.spec import TaskFilter, TaskStatus
from cronoq.transport._versions import lacks_call

from .durations import with_units
from .inputs import pairs, typed_instant, words
from .root import CommandSession, session

MOMENTS = "an age such as 90m, 2h or 7d, a local time such as 12:00, or ISO 8601"

_OF_LIVE_TASKS = ("cancel", "reschedule")

Pool = Annotated[list[str] | None, typer.Option("--pool", help="Any of these pools.")]


def moment(text: str, option: str) -> datetime:
    """An instant in one of the `MOMENTS`; a time of day means its last occurrence."""
    now = datetime.now(UTC)
    try:
        if (age := with_units(text)) is not None:
            return now - timedelta(seconds=age)
        if re.fullmatch(r"\d\d?(:\d\d){1,2}", text):
            hour, minute, second = [*map(int, text.split(":")), 0][:3]
            return _last_occurrence(time(hour, minute, second), now)
        return typed_instant(text, option)
    except ValueError, OverflowError, typer.BadParameter:
        raise typer.BadParameter(f"{option}: must be {MOMENTS}, not {text!r}") from None


def _last_occurrence(of: time, now: datetime) -> datetime:
    today = datetime.combine(now.astimezone().date(), of)
    found = []
    for local in (today, today - timedelta(days=1), today - timedelta(days=2)):
        first, second = (local.replace(fold=fold).astimezone() for fold in (0, 1))
        # The second is later in a repeated hour. In a skipped one it is earlier, and means nothing.
        found += [first, max(first, second)]
    return max(one for one in found if one <= now)


def window(since: str | None, before: str | None) -> tuple[datetime | None, datetime | None]:
    """The instants of `--since` and `--before`; a window in which nothing can lie is refused."""
    start = None if since is None else moment(since, "--since")
    end = None if before is None else moment(before, "--before")
    if start is not None and end is not None and (end <= start or since == before):
        first, last = _local_text(start), _local_text(end)
        raise typer.BadParameter(
            f"--before {before} is {last}, which is not after --since {since}, {first}. "
            "A time of day means its last occurrence; leave --before out to look until now."
        )
    return start, end


def _local_text(at: datetime) -> str:
    with suppress(ValueError, OverflowError, OSError):  # as for 0001-01-01
        at = at.astimezone()
    return f"{at:%Y-%m-%d %H:%M:%S %Z}"


def task_filter(
    pool: Pool = None,
    status: Annotated[list[str] | None, typer.Option(help="Any of these statuses.")] = None,
    kind: Annotated[list[str] | None, typer.Option(help="Any of these kinds.")] = None,
    key: Annotated[list[str] | None, typer.Option(help="Any of these keys.")] = None,
    tag: Annotated[
        list[str] | None, typer.Option(metavar="NAME=VALUE", help="All of these.")
    ] = None,
    tenant: Annotated[list[str] | None, typer.Option(help="Any of these tenants.")] = None,
    schedule: Annotated[str | None, typer.Option(help="Made by this schedule.")] = None,
    text: Annotated[
        str | None, typer.Option(help="Part of a key, kind, tag, tenant, sequence or message.")
    ] = None,
    since: Annotated[str | None, typer.Option(help=f"Ended since: {MOMENTS}.")] = None,
    before: Annotated[str | None, typer.Option(help="Ended before; written like --since.")] = None,
    signature: Annotated[str | None, typer.Option(help="An error as `failures` shows it.")] = None,
    resource: Annotated[
        str | None, typer.Option(help="Needs this resource, or NAME:VALUE.")
    ] = None,
    sequence: Annotated[str | None, typer.Option(help="In a sequence of this name.")] = None,
    without_tenant: Annotated[
        bool, typer.Option("--without-tenant", help="Has no tenant.")
    ] = False,
) -> TaskFilter:
    """The filter that these options describe."""
    ended_since, ended_before = window(since, before)
    return TaskFilter(
        pools=pool or (),
        statuses=tuple(words(TaskStatus, one, "--status") for one in status or ()),
        kinds=kind or (),
        keys=key or (),
        tags=pairs(tag, "--tag"),
        tenants=tenant or (),
        schedule=schedule or "",
        text=text or "",
        ended_since=ended_since,
        ended_before=ended_before,
        signature=signature or "",
        resource=resource or "",
        sequence=sequence or "",
        without_tenant=without_tenant,
    )


def _why_empty(chosen: TaskFilter, command: str) -> str:
    since, before = chosen.ended_since, chosen.ended_before
    if isinstance(since, datetime) and since > datetime.now(UTC):
        return "--since is in the future; ISO 8601 without an offset is UTC"
    are_live = chosen.statuses and all(one < TaskStatus.SUCCEEDED for one in chosen.statuses)
    if are_live and (since or before):
        return "--since and --before select tasks that have ended, and --status those that have not"
    have_ended = chosen.statuses and all(one >= TaskStatus.SUCCEEDED for one in chosen.statuses)
    if command in _OF_LIVE_TASKS and (since or before or have_ended):
        options = "--since and --before select" if since or before else "--status selects"
        return f"{options} tasks that have ended, and {command} takes those that have not"
    if command in ("redrive", "delete") and are_live:
        return f"--status selects tasks that have not ended, and {command} takes those that have"
    return ""


def _searches_less(here: CommandSession) -> bool:
    """Whether the server is older than protocol 8, which also brought this cheap call."""
    try:
        here.run(lambda client: client.backlogs())
    except UnavailableError:
        raise
    except CronoqError as error:
        return lacks_call(error)
    return False


def with_filter(command: Callable[..., None]) -> Callable[..., None]:
    """Replaces a command's parameter `chosen` by the options of `task_filter`."""
    options = dict(inspect.signature(task_filter, eval_str=True).parameters)
    own = inspect.signature(command, eval_str=True).parameters
    is_change = "yes" in own
    parameters = [*(one for one in own.values() if one.name != "chosen"), *options.values()]

    def run(**given: Any) -> None:
        # An unset shell variable must not widen a change.
        # Scripts for the first release may pass --schedule '', which was its default.
        empty = [name for name in options if given[name] == "" and name != "schedule"]
        if empty and is_change:
            raise typer.BadParameter(f"--{empty[0]} is empty")
        here = session(given["context"])
        if is_change and given["schedule"] == "":
            here.output.warn("--schedule is empty, so this covers tasks of any schedule or none")
        chosen = task_filter(**{name: given.pop(name) for name in options})
        if reason := _why_empty(chosen, command.__name__):
            here.output.warn(f"no task can match: {reason}")
        if is_change and chosen.sequence and not (chosen.tenants or chosen.without_tenant):
            here.output.warn(
                "this covers every tenant's sequence of this name; "
                "--tenant or --without-tenant selects one"
            )
        if chosen.text and _searches_less(here):
            here.output.warn("--text: this server is too old to search tenants and sequences")
        command(chosen=chosen, **given)

    run.__name__, run.__doc__ = command.__name__, command.__doc__
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    run.__annotations__ = {one.name: one.annotation for one in parameters}
    return run
