"""The table of tasks that wait for memory before they may open their waits; see `fan_out`."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import Final

import msgspec

from cronoq_server.engine.model import Instant


class Need(msgspec.Struct, frozen=True, gc=False):
    """What a suspension would add, and how many starters its task has above it."""

    size: int
    subtasks: int
    depth: int
    has_other_waits: bool

    @property
    def line(self) -> int:
        """Each depth has one for subtasks, one for other waits, one for both; highest first."""
        return 3 * self.depth + self.has_other_waits + (not self.subtasks)


class Held:
    """Held tasks, and the memory that is set aside for those that were let go.

    Attributes:
        tasks: The need of each held task, by id.
        by_line: Their ids for each line, oldest first.
        promised: The need of each task that was let go and has not suspended since.
        promised_bytes: The sum of those.
        overdrafts: For each line, the one task that may suspend beyond the limits.
        granted_bytes: What the suspensions of this step have added.
        check_at: Mono instant of the next check for a standstill.
    """

    def __init__(self) -> None:
        self._tasks: dict[int, Need] = {}
        self._by_line: dict[int, OrderedDict[int, None]] = {}
        self._promised: dict[int, Need] = {}
        self.tasks: Final[Mapping[int, Need]] = self._tasks
        self.by_line: Final[Mapping[int, Mapping[int, None]]] = self._by_line
        self.promised: Final[Mapping[int, Need]] = self._promised
        self.promised_bytes = 0
        self.overdrafts: dict[int, int] = {}
        self.granted_bytes = 0
        self.check_at: Instant = 0

    def hold(self, task_id: int, need: Need) -> None:
        """Adds a task behind the others of its line."""
        self._tasks[task_id] = need
        self._by_line.setdefault(need.line, OrderedDict())[task_id] = None

    def promise(self, task_id: int, need: Need) -> None:
        """Sets memory aside for a task that runs again."""
        self._promised[task_id] = need
        self.promised_bytes += need.size

    def remove(self, task_id: int) -> None:
        """Forgets that a task is held, or what it was promised."""
        if (need := self._promised.pop(task_id, None)) is not None:
            self.promised_bytes -= need.size
        elif (need := self._tasks.pop(task_id, None)) is not None:
            line = self._by_line[need.line]
            del line[task_id]
            if not line:
                del self._by_line[need.line]
