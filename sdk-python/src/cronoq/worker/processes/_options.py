"""The options, hooks and values that users of child processes see."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

from cronoq.attempt import Attempt
from cronoq.options import Seconds, check_count, checked_seconds

_SIZE = re.compile(r"(\d{1,20}(?:\.\d+)?) ?(?:([kmgt])(i?))?b?", re.IGNORECASE)


def parse_size(size: int | str) -> int:
    """Returns the bytes of a size such as `500MB` or `2GiB`; raises ValueError."""
    match = _SIZE.fullmatch(str(size))
    if match is not None:
        number, prefix, is_binary = match.groups()
        power = "kmgt".index(prefix.lower()) + 1 if prefix else 0
        if found := int(float(number) * (1024 if is_binary else 1000) ** power):
            return found
    raise ValueError(f"expected a positive size such as 500MB or 2GiB, got {size!r}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildOptions:
    """When child processes are replaced and killed.

    Attributes:
        max_tasks_per_child: Attempts after which a child is replaced.
        max_memory_per_child: Resident memory above which a child is replaced after its attempt:
            bytes, or a string such as `500MB`.
        kill_grace: Time between asking a handler to stop and killing its process group, seconds.
    """

    max_tasks_per_child: int | None = None
    max_memory_per_child: int | str | None = None
    kill_grace: Seconds = 5.0

    def __post_init__(self) -> None:
        if self.max_tasks_per_child is not None:
            check_count("max_tasks_per_child", self.max_tasks_per_child)
        if self.max_memory_per_child is not None:
            try:
                parse_size(self.max_memory_per_child)
            except ValueError as error:
                raise ValueError(f"max_memory_per_child: {error}") from None
        checked_seconds("kill_grace", self.kill_grace, minimum=0)


class Interrupted(asyncio.CancelledError):
    """Raised in a plain function that runs in a child process, when it has to stop."""


@dataclass(frozen=True, slots=True)
class ChildDeath:
    """Why a child process ended during an attempt.

    Attributes:
        cause: `crash`; `time_limit` for a hard limit; `stop` if the handler had been asked to stop.
        message: Human-readable cause.
        is_final: Whether the task fails because of it. False for `stop`, where the server decides.
    """

    cause: Literal["crash", "time_limit", "stop"]
    message: str
    is_final: bool


Hook = Callable[[], object]
DEATH_HOOKS_S = 30.0
DeathHook = Callable[[Attempt, ChildDeath], object]


@dataclass(slots=True)
class ChildHooks:
    """The functions, sync or async, that run around the life of a child."""

    on_start: list[Hook] = field(default_factory=list)
    on_stop: list[Hook] = field(default_factory=list)
    on_death: list[DeathHook] = field(default_factory=list)
    is_active: bool = False  # A group has called the start hooks, and will call the stop hooks.
