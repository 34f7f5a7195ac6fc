"""The command `sequences`: the held sequences, and their release."""

from __future__ import annotations

from typing import Annotated

import typer

from .root import FAILED, app, session

sequences = typer.Typer(help="Sequences: list those that a failed task holds.")
app.add_typer(sequences, name="sequences")


@sequences.callback(invoke_without_command=True)
def show(
    context: typer.Context,
    pool: Annotated[str, typer.Option(help="Only this pool.")] = "",
    text: Annotated[str, typer.Option(help="Part of the name.")] = "",
) -> None:
    """List the held sequences, unless a subcommand follows."""
    if context.invoked_subcommand is not None:
        # Ignoring it would release the sequence of that name in the default pool.
        if pool or text:
            raise typer.BadParameter(f"options go after {context.invoked_subcommand!r}")
        return
    here = session(context)
    found = here.run(lambda client: client.held_sequences(pool=pool, text=text))
    if here.output.as_json:
        here.output.value(list(found))
    elif found:
        rows = [(h.sequence, h.pool, h.tenant, str(h.task_id), h.since, h.waiting) for h in found]
        here.output.table(("sequence", "pool", "tenant", "held by", "since", "waiting"), rows)
    elif not found.unavailable_shards:
        here.output.say("no sequence is held")
    here.output.missing(found.unavailable_shards)


@sequences.command()
def release(
    context: typer.Context,
    name: Annotated[str, typer.Argument(help="The sequence.")],
    pool: Annotated[str, typer.Option(help="Its pool, unless it is the default.")] = "",
    tenant: Annotated[str, typer.Option(help="Its tenant, if it has one.")] = "",
    held_by: Annotated[
        int | None,
        typer.Option(metavar="ID", min=1, max=2**64 - 1, help="Only if this task holds it."),
    ] = None,
) -> None:
    """Let a held sequence go on without the task that failed.

    To run that task again first, use `cronoq redrive` instead.
    """
    here = session(context)
    released = here.run(
        lambda client: client.release_sequence(name, pool=pool, tenant=tenant, held_by=held_by)
    )
    if here.output.as_json:
        here.output.value({"changed": released})
    elif released:
        here.output.say("released")
    else:
        by = f" by task {held_by}" if held_by else ""
        here.output.error(f"{name} is not held{by}; `cronoq sequences` shows pools and tenants")
    raise typer.Exit(0 if released else FAILED)
