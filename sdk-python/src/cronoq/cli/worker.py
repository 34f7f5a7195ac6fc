"""The command `worker`: runs an app's or a worker's handlers, in this process or in children."""

from __future__ import annotations

import functools
import logging
import os
import sys
import time
import traceback
from pathlib import Path
from typing import Annotated, cast

import typer

from cronoq._safe_logger import SafeLogger
from cronoq.errors import ChildStartError, CronoqError
from cronoq.worker import RunOptions, StartMethod, WorkerGroup, parse_pools
from cronoq.worker._exits import watch_exit

from .connection import Misconfigured
from .dev import LOOK_EVERY_S, Children, connection_flags, describe_end, drop_stale_bytecode, stamps
from .durations import duration_option
from .root import FAILED, app, session
from .sources import load_source

logger = SafeLogger("cronoq.worker")

# Set for the process that `--reload` restarts.
_RELOADED = "CRONOQ_RELOADED"


@app.command()
def worker(
    context: typer.Context,
    name: Annotated[str, typer.Argument(help="module:name of an App, a Worker or a Celery app.")],
    pool: Annotated[
        list[str] | None,
        typer.Option(help="NAME or NAME=PROCESSES; may be repeated. Default: those of the code."),
    ] = None,
    processes: Annotated[
        int | None, typer.Option(help="Run handlers in this many child processes for each pool.")
    ] = None,
    start_method: Annotated[
        str | None,
        typer.Option(help="spawn or fork. Default: spawn, but fork for a Celery app on Linux."),
    ] = None,
    slots: Annotated[
        int | None, typer.Option(help="Attempts at once for each pool, without processes.")
    ] = None,
    prefetch: Annotated[
        int | None,
        typer.Option(
            help="Tasks that may wait for a slot or child in each pool. Default: that of the code."
        ),
    ] = None,
    max_tasks_per_child: Annotated[
        int | None, typer.Option(help="Replace a child after this many attempts.")
    ] = None,
    max_memory_per_child: Annotated[
        str | None, typer.Option(help="Replace a child above this resident memory, such as 500MB.")
    ] = None,
    kill_grace: Annotated[
        float, duration_option("Time between asking a handler to stop and killing its child.")
    ] = 5.0,
    drain_timeout: Annotated[
        float | None,
        duration_option(
            "Time that running attempts get at a stop. Default: 30s, no limit for Celery."
        ),
    ] = None,
    max_tasks: Annotated[int | None, typer.Option(help="Exit after this many attempts.")] = None,
    until_empty: Annotated[
        bool, typer.Option("--until-empty", help="Exit when no task is ready, running or retrying.")
    ] = False,
    health_addr: Annotated[
        str | None, typer.Option(help="host:port at which to answer /healthz and /readyz.")
    ] = None,
    reload: Annotated[
        bool, typer.Option("--reload", help="Restart when a Python file below here changes.")
    ] = False,
    log_level: Annotated[str, typer.Option(help="Unless the code configures logging.")] = "info",
) -> None:
    """Run the handlers of an App or a Worker until SIGTERM or SIGINT, then drain.

    The endpoint and credentials of this command apply where the code sets none.
    """
    if log_level.upper() not in logging.getLevelNamesMapping():
        raise Misconfigured(f"--log-level: expected debug, info, warning or error: {log_level!r}")
    try:
        options = RunOptions(
            pools=parse_pools(pool or ()),
            processes=processes,
            start_method=cast("StartMethod | None", start_method),
            slots=slots,
            prefetch=prefetch,
            max_tasks_per_child=max_tasks_per_child,
            max_memory_per_child=max_memory_per_child,
            kill_grace=kill_grace,
            drain_timeout=drain_timeout,
            max_tasks=max_tasks,
            until_empty=until_empty,
            health_addr=health_addr,
        )
    except ValueError as error:
        raise Misconfigured(str(error)) from error
    if reload and os.environ.pop(_RELOADED, None) is None:
        _restart_on_changes(context, 0.0 if drain_timeout is None else drain_timeout + kill_grace)
        return
    group = _load(context, name, options, log_level.upper())
    for each in group.workers:
        logger.info(
            "serving pool %r with %d slots", each.options.pool or "default", each.options.slots
        )
    try:
        group.run_forever()
    except ChildStartError as error:
        print(f"cronoq: {error}", file=sys.stderr)  # The usual output escapes line breaks.
        raise typer.Exit(FAILED) from error
    finally:
        watch_exit()


def _load(context: typer.Context, name: str, options: RunOptions, log_level: str) -> WorkerGroup:
    target, flags = session(context).target, connection_flags(context)
    os.environ["CRONOQ_ENDPOINT"] = target.endpoint
    sys.path.insert(0, os.getcwd())
    load = functools.partial(load_source, name, target, flags, log_level)
    try:
        source = load()
    except Misconfigured, CronoqError:
        raise
    except Exception as error:
        traceback.print_exc()
        raise typer.Exit(FAILED) from error
    try:
        if (with_defaults := getattr(source, "run_options", None)) is not None:
            options = with_defaults(options)
        return WorkerGroup.of(source, options, load=load)
    except (ValueError, TypeError) as error:
        raise Misconfigured(str(error)) from error


def _restart_on_changes(context: typer.Context, drain_s: float) -> None:
    """Runs this command in a subprocess, and again after each change of code."""
    children = Children()
    # Without -P, a project's `email.py` would replace the module that this program needs.
    command = [sys.executable, "-P", "-m", "cronoq.cli", *sys.argv[1:]]
    seen = stamps(Path.cwd())
    while True:
        process = children.start_worker(command, {_RELOADED: "1"})
        try:
            while stamps(Path.cwd()) == seen:
                if process.returncode is None and (code := process.poll()):
                    session(context).output.warn(describe_end(code))
                if children.signals or process.returncode == 0:
                    return
                time.sleep(LOOK_EVERY_S)
        finally:
            children.stop(process, drain_s)
        seen = drop_stale_bytecode(seen)
        session(context).output.say("code has changed: restarting the worker")
