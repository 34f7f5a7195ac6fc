"""Keeps the log lines or chunks of `run_task` as if its forced replays had not happened."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections import defaultdict, deque
from typing import Any

# The step that a branch has called last, which identifies the branch across replays.
LAST_STEP = contextvars.ContextVar("cronoq_last_step", default="")

Key = tuple[str, object]  # The writer's last step, and a unique part.


class ReplayedOutput:
    """A replay writes nothing until it gets the newest result, so only later output can recur.

    The branch that got this result writes its output again. Another branch may get there sooner
    in the replay, so its output stays until it writes an equal value after the same step.
    """

    def __init__(self) -> None:
        self._values: dict[Key, Any] = {}
        self._writers: dict[Key, object] = {}  # Of the values since the newest result.
        # By step and `repr`, since arrays and NaN do not compare as equal.
        self._replaceable: defaultdict[tuple[str, str], deque[Key]] = defaultdict(deque)
        self._receiver: object = None
        self._lock = threading.Lock()

    @property
    def values(self) -> list[Any]:
        """The output so far."""
        with self._lock:
            return list(self._values.values())

    def write(self, value: Any) -> None:
        """Adds a value."""
        step = LAST_STEP.get()
        with self._lock:
            if self._replaceable and (earlier := self._replaceable.get((step, repr(value)))):
                del self._values[earlier.popleft()]
            key = step, object()
            self._values[key], self._writers[key] = value, _branch()

    def note_result(self) -> None:
        """The caller gets the newest result."""
        with self._lock:
            self._writers, self._receiver = {}, _branch()

    def rewind(self) -> None:
        """Precedes a forced replay."""
        with self._lock:
            for key, writer in self._writers.items():
                if writer is self._receiver:
                    del self._values[key]
                else:
                    self._replaceable[key[0], repr(self._values[key])].append(key)
            self._writers = {}


def _branch() -> object:
    return (asyncio._get_running_loop() and asyncio.current_task()) or threading.current_thread()
