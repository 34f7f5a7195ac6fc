"""Runs a program's async hooks in the background and logs their errors."""

from __future__ import annotations

import asyncio
import inspect

from cronoq._safe_logger import SafeLogger

# How long a closing client or a stopping worker waits for its async hooks, seconds.
HOOKS_GRACE_S = 5.0


class HookTasks:
    """The running async hooks of one event loop."""

    def __init__(self, logger: SafeLogger) -> None:
        self._logger = logger
        self._running: dict[asyncio.Task[object], str] = {}

    def start(self, name: str, returned: object) -> None:
        """Runs what a hook has returned, if that is a coroutine."""
        if inspect.iscoroutine(returned):
            task = asyncio.create_task(returned)
            self._running[task] = name
            task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[object]) -> None:
        name = self._running.pop(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._logger.error("hook %s failed", name, exc_info=error)

    async def wait(self) -> None:
        """Waits briefly for the hooks. None is cancelled: one may be awaiting this very stop."""
        if self._running:
            await asyncio.wait(list(self._running), timeout=HOOKS_GRACE_S)
        for name in set(self._running.values()):
            self._logger.warning("hook %s is still running", name)
