"""The command `outbox`: the state of outboxes, and what to do with refused rows."""

from __future__ import annotations

from typing import Annotated

import typer

from cronoq.operations import OutboxInfo

from .client_warnings import showing_warnings
from .root import app, session
from .show import duration

outbox = typer.Typer(help="Outboxes: show them and their newest refused rows.")
app.add_typer(outbox, name="outbox")

Name = Annotated[str, typer.Argument(help="The outbox.")]
Keys = Annotated[list[str] | None, typer.Argument(help="Keys of refused rows.")]
All = Annotated[bool, typer.Option("--all", help="Every refused row.")]


@outbox.callback(invoke_without_command=True)
def show(context: typer.Context) -> None:
    """Show the outboxes, unless a subcommand follows."""
    if context.invoked_subcommand is not None:
        return
    here = session(context)
    found = here.run(lambda client: client.outboxes())
    if here.output.as_json:
        here.output.value(list(found))
        return
    rows = [
        (o.name, None, None, None, _state(o))
        if o.error
        else (o.name, o.waiting, duration(o.oldest_s) if o.waiting else None, o.refused, _state(o))
        for o in found
    ]
    here.output.table(("name", "waiting", "oldest", "refused", "state"), rows)
    refused = [(o.name, r.key, r.pool, r.reason, r.message) for o in found for r in o.refused_rows]
    if refused:
        here.output.say("")
        here.output.table(("outbox", "key", "pool", "reason", "message"), refused)


@outbox.command()
@outbox.command("again", hidden=True)  # its former name
def redrive(context: typer.Context, name: Name, keys: Keys = None, every: All = False) -> None:
    """Redrive refused rows. They count as new submits, and may supersede newer tasks."""
    chosen = _chosen(keys, every)
    here = session(context)
    with showing_warnings(here.output):
        changed = here.run(lambda client: client.retry_outbox(name, chosen))
    _report(context, chosen, changed, "put back")


@outbox.command()
def drop(context: typer.Context, name: Name, keys: Keys = None, every: All = False) -> None:
    """Delete refused rows."""
    chosen = _chosen(keys, every)
    changed = session(context).run(lambda client: client.drop_outbox(name, chosen))
    _report(context, chosen, changed, "deleted")


def _state(info: OutboxInfo) -> str:
    if info.error:
        return f"down: {info.error}"
    return f"up, but rows wait: {info.wait_reason}" if info.wait_reason else "up"


def _chosen(keys: list[str] | None, every: bool) -> list[str] | None:
    if bool(keys) == every:
        raise typer.BadParameter("give either keys or --all")
    return list(dict.fromkeys(keys)) if keys else None


def _report(context: typer.Context, chosen: list[str] | None, changed: int, done: str) -> None:
    output = session(context).output
    if output.as_json:
        output.value({"changed": changed})
    else:
        output.say(f"rows {done}: {changed}")
    if chosen and changed < len(chosen):
        output.warn(f"keys without a refused row: {len(chosen) - changed} of {len(chosen)}")
