"""The command `top`. Its screen is in `top.py`, since Textual takes long to import."""

from __future__ import annotations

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
    """Watch pools, rates, workers and failures live; q quits."""
    here = session(context)
    if once or here.output.as_json:
        view = here.run(lambda client: client.snapshot())
        if here.output.as_json:
            here.output.value(view)
        else:
            here.output.table(POOL_HEAD, pool_rows(view.pools))
        here.output.missing(view.unavailable_shards)
        return
    with requiring_extra():
        from .top import Top
    here.target.usable_endpoint()  # inside the screen, a refusal would be a traceback
    Top(here).run()
