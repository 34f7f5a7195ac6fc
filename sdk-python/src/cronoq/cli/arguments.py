"""Finds the mistakes in a command line that typer accepts in silence."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import typer

ANYWHERE = frozenset(
    {"--endpoint", "--token", "--profile", "--deadline", "--tls-ca", "--tls-cert", "--tls-key"}
)
"""Options with a value that may stand before the command's name or behind it, as `--json` may."""

# With an empty shell variable, `--key $KEY --dry-run` would be no dry run. The options that may
# stand anywhere are moved to the front, so the word after them would become the value.
_NEVER_VALUES = frozenset({"--dry-run", "--check", "--json", *ANYWHERE})


def check_options(root: Any, arguments: Sequence[str], warn: Callable[[str], None]) -> None:
    """Typer takes any word as an option's value, and keeps only the last of several values.

    Correct scripts rely on both, so most cases only get a warning.
    """
    command, shared = _command(root, arguments), _options(root)
    options = shared | _options(command)
    seen: dict[str, str] = {}
    left = iter(arguments)
    for argument in left:
        if argument == "--":
            return
        name, equals, value = argument.partition("=")
        if name not in options or options[name].is_flag:
            continue
        if not equals:
            if (word := next(left, None)) is None:
                raise typer.BadParameter(f"{name} requires an argument")
            value = word
            if (following := value.partition("=")[0]) in (*options, "--help"):
                advice = "if that is its value, join them by ="
                if following in _NEVER_VALUES:
                    raise typer.BadParameter(f"{name} has no value before {following}; {advice}")
                warn(f"{following} is read as the value of {name}; {advice}")
        if name == "--tag":
            name = f"--tag {value.partition('=')[0]}"
        elif name in shared or options[name].multiple:
            continue
        if seen.get(name) and seen[name] != value:
            # Their success would also vouch for the value that was dropped.
            if command.name == "erase" or "--check" in options:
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
