"""Runs a command line with all commands registered, and maps errors to exit codes."""

from __future__ import annotations

import contextlib
import copy
import functools
import signal
import sys
from collections.abc import Sequence
from typing import Any

import typer

from cronoq.errors import (
    CronoqError,
    DeadlineError,
    InvalidRequestError,
    NotFoundError,
    PayloadError,
    PermissionDeniedError,
    UnauthenticatedError,
    UnavailableError,
)

from . import (  # noqa: F401 - commands
    attention,
    changes,
    dev,
    erase,
    figures,
    insight,
    kinds,
    logs,
    operating,
    outbox,
    reschedule,
    sequences,
    tasks,
    top_command,
    worker,
)
from .arguments import ANYWHERE, check_options
from .connection import Misconfigured
from .root import DENIED, FAILED, INTERRUPTED, NOT_FOUND, UNAVAILABLE, WRONG, app
from .show import Output, escaped
from .signals import received

UsageProblem: type[Exception] = typer.BadParameter.__mro__[2]
"""What is raised for a wrong command line; which package has it depends on typer's version."""

CODES: tuple[tuple[type[BaseException], int], ...] = (
    (NotFoundError, NOT_FOUND),
    (UnauthenticatedError, DENIED),
    (PermissionDeniedError, DENIED),
    (UnavailableError, UNAVAILABLE),
    (DeadlineError, UNAVAILABLE),
    (InvalidRequestError, WRONG),
    (PayloadError, WRONG),
    (Misconfigured, WRONG),
    (OSError, WRONG),  # of a file that the command line or a profile names
    (CronoqError, FAILED),
)
ACCEPTED = "the server had accepted a change by then; check before you repeat it"
HINTS = {
    "not_leader": "ask the leader or the load balancer; if none leads, see store_late in the logs",
    "unsupported": "the server may be older than this command",
}
"""What to check, for reasons whose message does not name the cause."""


def _partition(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """The options that belong to every command, wherever they were written, and the rest."""
    first: list[str] = []
    rest: list[str] = []
    left = iter(arguments)
    for argument in left:
        if argument == "--":
            rest += [argument, *left]
        elif argument == "--json" or (argument.partition("=")[0] in ANYWHERE and "=" in argument):
            first.append(argument)
        elif argument in ANYWHERE:
            first += [argument, *(value for value in [next(left, None)] if value is not None)]
        else:
            rest.append(argument)
    return first, rest


@functools.cache
def _parser(name: str) -> Any:
    """The parser of one command, or of all if none has this name.

    Typer takes several milliseconds to build each command, and there are more than fifty.
    """
    narrow = copy.copy(app)
    narrow.registered_groups = [group for group in app.registered_groups if group.name == name]
    narrow.registered_commands = [
        command
        for command in app.registered_commands
        if (command.name or getattr(command.callback, "__name__", None)) == name
    ]
    is_known = narrow.registered_groups or narrow.registered_commands
    return typer.main.get_command(narrow if is_known else app)


def run(arguments: Sequence[str] | None = None) -> int:
    """Runs the command line; the exit codes are those of the package's docstring."""
    output = Output(as_json=False)
    code = _run(sys.argv[1:] if arguments is None else arguments, output)
    if code and output.unconfirmed.requests:
        output.warn("the change may have been made, or may still be; check before you repeat it")
    elif code == INTERRUPTED and output.unconfirmed.has_confirmed_any:
        output.warn(ACCEPTED)
    return code


def flush_output(code: int) -> int:
    """Flushes before Python does, which exits with 120 if it fails; returns the final exit code."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        try:
            if stream is not None and not getattr(stream, "closed", False):
                stream.flush()
        except OSError as error:
            if not code and not isinstance(error, BrokenPipeError):
                code = WRONG
                with contextlib.suppress(OSError):
                    _told(error)
            setattr(sys, name, None)
    return code


def _run(arguments: Sequence[str], output: Output) -> int:
    first, rest = _partition(arguments)
    command, given = _parser(rest[0] if rest else ""), first + rest
    try:
        check_options(command, arguments, output.warn)
        code: Any = command.main(args=given, prog_name="cronoq", standalone_mode=False, obj=output)
    except typer.Exit as ended:
        return ended.exit_code
    except UsageProblem as error:
        error.show()  # type: ignore[attr-defined]
        return WRONG
    except (typer.Abort, KeyboardInterrupt) as error:
        if isinstance(error.__context__ or error, KeyboardInterrupt):  # as at a question
            received.add(signal.SIGINT)
        return INTERRUPTED
    except (BrokenPipeError, SystemExit) as error:  # typer and rich make an exit of the former
        if isinstance(error, SystemExit) and not (
            error.code == 1 and isinstance(error.__context__, BrokenPipeError)
        ):
            raise
        sys.stdout = None  # Flushing at exit would fail once more.
        if output.unconfirmed.has_confirmed_any:
            output.warn(f"standard output was closed; {ACCEPTED}")
        return FAILED  # The command did not get to its own exit code.
    except UnicodeEncodeError as error:
        # Not refused beforehand: paths and payloads may hold any bytes.
        if not any(error.object in argument for argument in arguments):
            raise
        output.error(f"cronoq: an argument is not valid text in {sys.getfilesystemencoding()}")
        return WRONG
    except (CronoqError, Misconfigured, OSError) as error:
        code = _told(error)
        if not isinstance(error, CronoqError) and output.unconfirmed.has_confirmed_any:
            output.warn(ACCEPTED)
    # It is typer's answer to Ctrl-C, as while a payload is read, but `dev` chooses it itself.
    if code == INTERRUPTED and rest[:1] != ["dev"]:
        received.add(signal.SIGINT)
    if isinstance(code, int) and code:
        return code
    return UNAVAILABLE if output.is_incomplete else 0


def _told(error: Exception) -> int:
    reason = getattr(error, "reason", None)
    named = f" ({reason.value})" if reason is not None else ""
    print(escaped(f"cronoq: {error}{named}"), file=sys.stderr)
    if reason is not None and reason.value in HINTS:
        print(f"hint: {HINTS[reason.value]}", file=sys.stderr)
    elif isinstance(error, DeadlineError):
        print("hint: a busy server may need a longer --deadline", file=sys.stderr)
    return next(code for kind, code in CODES if isinstance(error, kind))
