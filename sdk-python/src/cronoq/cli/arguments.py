"""Finds the mistakes in a command line that typer accepts in silence."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import typer


def check_options(root: Any, arguments: Sequence[str], warn: Callable[[str], None]) -> None:
    """Typer takes any word as an option's value, and keeps only the last of several values."""
    shared, own = _options(root), _options(_command(root, arguments))
    options = shared | own
    seen: dict[str, str] = {}
    left = iter(arguments)
    for argument in left:
        if argument == "--":
            return
        name, equals, value = argument.partition("=")
        if name not in options or options[name].is_flag:
            continue
        if not equals:
            value = next(left, "")
            # With an empty shell variable, `--key $KEY --dry-run` would be no dry run.
            if (following := value.partition("=")[0]) in (*options, "--help"):
                raise typer.BadParameter(
                    f"{name} has no value before {following}; if that is its value, join them by ="
                )
        if name in shared or options[name].multiple:
            continue
        if seen.get(name) and seen[name] != value:
            # Wrappers may override defaults, but not drop input or part of a change or a check.
            if name == "--file" or "--yes" in own or "--check" in own:
                raise typer.BadParameter(f"{name} takes one value; run the command once for each")
            warn(f"{name} takes one value, so only the last is used")
        seen[name] = value


def _command(root: Any, arguments: Sequence[str]) -> Any:
    command, shared = root, _options(root)
    left = iter(arguments)
    for argument in left:
        if argument in shared and not shared[argument].is_flag:
            next(left, None)
        else:
            command = getattr(command, "commands", {}).get(argument, command)
    return command


def _options(command: Any) -> dict[str, Any]:
    return {
        name: option
        for option in command.params
        for name in (*option.opts, *option.secondary_opts)
        if name.startswith("--")
    }
