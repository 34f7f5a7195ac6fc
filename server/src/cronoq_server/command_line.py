"""The commands and flags of `cronoq-server`.

Each command's help lists only its own flags. Flags may also stand before the command's name, and
every command accepts the flags of `serve`, so that one set of arguments fits all of them.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any, Final

from cronoq_server import __version__
from cronoq_server.config import Address, parse_address
from cronoq_server.rescue import arguments as rescue_arguments

EPOCH_ABOVE_MAX: Final = 1 << 40
"""Highest epoch that `--above` takes."""

_COMMANDS: Final = {
    "serve": "run the server; this is the default",
    "config": "print the effective configuration, without secrets",
    "shards": "print which shard owns what, and who leads it",
    "backup": "back up a SQLite store with its logs, also while it is served",
    "copy-store": "move a stopped SQLite store to PostgreSQL",
    "raise-epoch": "prepare a store that was restored from a backup",
    "cancel": "cancel tasks by filter in a stopped store, without loading them all",
    "delete": "delete finished tasks by filter in a stopped store",
    "dev-certs": "make certificates for trying out TLS",
    "outbox-sql": "print the SQL that installs an outbox in your database",
}
_STORE_FLAGS: Final = ("--config", "--shard", "--store")


def read_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Reads the command line; those of the process if not given. Ends it if they are wrong."""
    parser = argparse.ArgumentParser(
        prog="cronoq-server",
        description="A durable task queue server.",
        epilog="`cronoq-server COMMAND --help` lists the flags of a command.",
        allow_abbrev=False,
    )
    version = f"cronoq-server {__version__}"
    parser.add_argument("--version", action="version", version=version)
    subparsers = parser.add_subparsers(dest="command", metavar="COMMAND", title="commands")
    commands: dict[str, argparse.ArgumentParser] = {}
    for name, text in _COMMANDS.items():
        command = commands[name] = subparsers.add_parser(
            name, help=text, description=f"{text[0].upper()}{text[1:]}.", allow_abbrev=False
        )
        command.add_argument("--version", action="version", version=version, help=argparse.SUPPRESS)
        _add_own_flags(name, command)
        _add_shared_flags(name, command)
    listed = list(sys.argv[1:] if arguments is None else arguments)
    ordered = _command_first(listed, _flags_with_values(commands.values()))
    given, unknown = parser.parse_known_args(ordered)
    if unknown:
        commands[given.command].error(f"unrecognized arguments: {' '.join(unknown)}")
    if given.command in rescue_arguments.COMMANDS:
        rescue_arguments.check_flags(commands[given.command], given)
    return given


def _command_first(arguments: list[str], flags_with_values: Collection[str]) -> list[str]:
    """Moves the command to the front: `--config F backup X` becomes `backup --config F X`."""
    index = 0
    while index < len(arguments):
        if not arguments[index].startswith("-"):
            return [arguments[index], *arguments[:index], *arguments[index + 1 :]]
        index += 2 if arguments[index] in flags_with_values else 1
    return arguments if arguments in (["-h"], ["--help"]) else ["serve", *arguments]


def _flags_with_values(commands: Iterable[argparse.ArgumentParser]) -> set[str]:
    actions = (action for command in commands for action in command._actions)
    return {flag for action in actions if action.nargs != 0 for flag in action.option_strings}


def _add_own_flags(name: str, command: argparse.ArgumentParser) -> None:
    add = command.add_argument
    if name == "backup":
        add("path", type=_file, help="the file to write")
    elif name == "copy-store":
        default = "default: the configured store"
        add("--from", dest="source", metavar="sqlite:PATH", help=f"the source; {default}")
        add("--to", dest="target", metavar="postgres://…", help=f"the target; {default}")
    elif name == "raise-epoch":
        text = "the highest epoch since the backup; for a rollback since, or over 4096 leaders"
        add("--above", type=_epoch, metavar="EPOCH", default=0, help=text)
    elif name in rescue_arguments.COMMANDS:
        rescue_arguments.add_flags(name, command)
    elif name == "dev-certs":
        add("path", type=Path, help="the folder to write to")
    elif name == "outbox-sql":
        for flag, who in ("--app", "submits tasks"), ("--relay", "the server connects as"):
            add(flag, action="append", default=[], metavar="ROLE", help=f"a role that {who}")
        instead = command.add_mutually_exclusive_group().add_argument
        instead("--pin", action="store_true", help="keep an installed outbox to one store instead")
        instead("--remove", action="store_true", help="uninstall instead")


def _file(text: str) -> Path:
    """Warns of a final slash, which `Path` drops; a refusal would stop scripts that have one."""
    path = Path(text)
    if text.endswith(("/", "/.")) and not os.path.lexists(path):
        warning = f"{text} is no directory, so the backup is the file {path}"
        sys.stderr.write(f"cronoq-server: {warning}\n")
    return path


def _add_shared_flags(name: str, command: argparse.ArgumentParser) -> None:
    def add(flag: str, text: str, **options: Any) -> None:
        command.add_argument(
            flag, help=text if _is_shown(flag, name) else argparse.SUPPRESS, **options
        )

    add("--config", "a cronoq.toml", type=Path, metavar="FILE")
    add("--shard", "which of [[shards]] this server is for", metavar="NAME")
    add("--store", "memory, sqlite:PATH or postgres://…", metavar="STORE")
    add("--grpc-addr", "where to serve gRPC; port 0 = any", type=_address, metavar="HOST:PORT")
    add("--http-addr", "where to serve HTTP; port 0 = any", type=_address, metavar="HOST:PORT")
    add("--check", "check the configuration and exit", action="store_true")
    text = "allow listening on non-loopback addresses without authentication"
    add("--insecure-no-auth", text, action="store_true")
    text = "freeze the clock until a test advances it; memory store only"
    add("--test-clock", text, action="store_true")
    add("--name", "an additional server name", action="append", default=[])


def _is_shown(flag: str, command: str) -> bool:
    if flag == "--name" or command in ("dev-certs", "outbox-sql"):
        return (flag, command) == ("--name", "dev-certs")
    return command in ("serve", "config") or flag in _STORE_FLAGS


def _address(text: str) -> Address:
    try:
        return parse_address(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _epoch(text: str) -> int:
    if not text.isdecimal() or int(text) > EPOCH_ABOVE_MAX:
        raise argparse.ArgumentTypeError(f"must be a number from 0 to {EPOCH_ABOVE_MAX}")
    return int(text)
