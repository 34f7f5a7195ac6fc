"""The command `top`. Its screen is in `top.py`, since Textual takes long to import."""

from __future__ import annotations

import signal
import sys
from typing import Annotated

import typer

from .extra import requiring_extra
from .operating import POOL_HEAD, pool_rows
from .root import app, session


@app.command()
def top(
    context: typer.Context,
    once: Annotated[bool, typer.Option(help="Print one snapshot and end.")] = False,
) -> None:
    """Watch pools, rates, workers and failures live; q quits. Without a terminal, print once."""
    here = session(context)
    has_terminal = all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout))
    if once or here.output.as_json or not has_terminal:
        view = here.run(lambda client: client.snapshot())
        if here.output.as_json:
            here.output.value(view)
        else:
            here.output.table(POOL_HEAD, pool_rows(view.pools))
        here.output.missing(view.unavailable_shards)
        return
    with requiring_extra():
        from .top import Top
    screen = Top(here)
    # The default action would leave the terminal in the screen's modes.
    before = signal.signal(signal.SIGTERM, lambda number, _: screen.exit(return_code=128 + number))
    try:
        screen.run()
    finally:
        signal.signal(signal.SIGTERM, before)
    raise typer.Exit(screen.return_code or 0)
