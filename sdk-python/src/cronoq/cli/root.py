"""The root command, and what all commands share: options, the session and exit codes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Annotated, TypeVar

import typer

from cronoq._version import __version__
from cronoq.client import Client

from .connection import Target, choose
from .durations import duration_option
from .show import Output
from .signals import noting_signals

T = TypeVar("T")

FAILED, WRONG, NOT_FOUND, DENIED, UNAVAILABLE, INTERRUPTED = 1, 2, 3, 4, 5, 130


class CommandSession:
    """What all commands share.

    Attributes:
        target: Which server.
        output: Where answers go.
        deadline: Seconds that a call may take.
    """

    def __init__(self, target: Target, output: Output, deadline: float) -> None:
        self.target = target
        self.output = output
        self.deadline = deadline

    def run(self, work: Callable[[Client], Awaitable[T]]) -> T:
        """Does something with a client, and closes it."""

        async def within() -> T:
            client = self.target.client(deadline=self.deadline)
            client._caller.connection.observer = self.output.unconfirmed.observe
            async with client:
                return await work(client)

        with noting_signals():
            return asyncio.run(within())


app = typer.Typer(
    name="cronoq",
    help="Work with a cronoq task queue from a terminal.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _version(wanted: bool) -> None:
    if wanted:
        print(f"cronoq {__version__}")
        raise typer.Exit


@app.callback()
def everywhere(
    context: typer.Context,
    endpoint: Annotated[
        str | None, typer.Option(help="host:port, http://… or https://… [CRONOQ_ENDPOINT]")
    ] = None,
    token: Annotated[str | None, typer.Option(help="Bearer token [CRONOQ_TOKEN].")] = None,
    tls_ca: Annotated[str | None, typer.Option(help="Certificates to trust [CRONOQ_CA].")] = None,
    tls_cert: Annotated[str | None, typer.Option(help="Client certificate [CRONOQ_CERT].")] = None,
    tls_key: Annotated[str | None, typer.Option(help="Its key [CRONOQ_KEY].")] = None,
    profile: Annotated[
        str | None, typer.Option(help="Profile in the config file [CRONOQ_PROFILE].")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    deadline: Annotated[float, duration_option("How long a call may take.")] = 10.0,
    _version_wanted: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Show the version.")
    ] = False,
) -> None:
    """Work with a cronoq task queue from a terminal."""
    given = {"endpoint": endpoint, "token": token, "ca": tls_ca, "cert": tls_cert, "key": tls_key}
    output = context.obj or Output(as_json=as_json)
    output.as_json = as_json
    context.obj = CommandSession(choose(given, profile, warn=output.warn), output, deadline)


def session(context: typer.Context) -> CommandSession:
    """What the options before the command's name made."""
    found: CommandSession = context.obj
    return found
