"""Notices that a replay has begun a step which a failure had cut off in the first run.

Such a step looks like one that a deploy has added, or that a lost worker had begun, so it has to
run. Only a later entry shows that an earlier attempt went on without it.
"""

from __future__ import annotations

import asyncio
import weakref

from cronoq._safe_logger import SafeLogger

from ._running_steps import group_of, group_task

logger = SafeLogger("cronoq.worker")


class CutOffSteps:
    """The watch of one attempt, from its first replayed failure on."""

    def __init__(self, task_id: int) -> None:
        self._task_id = task_id
        self._suspect = ""
        # Weakly: a task's exception would keep the handler's variables alive.
        self._group: weakref.ref[asyncio.TaskGroup] | None = None
        self._group_task: weakref.ref[asyncio.Task[object]] | None = None
        self._has_warned = False

    def note_begun(self, step: str) -> None:
        """A step that no earlier attempt is known to have tried begins beside a failure."""
        if self._suspect:
            return
        self._suspect = step
        if (task := _current_task()) is not None and (parent := group_task(task)) is not None:
            self._group_task = weakref.ref(parent)
            self._group = None if (group := group_of(task)) is None else weakref.ref(group)

    def _has_left_group(self) -> bool:
        """Whether the caller has come out of the task group in which the suspect began."""
        if self._group is None or self._group_task is None:
            return False
        task, group = _current_task(), self._group()
        is_over = group is None or getattr(group, "_exiting", False)
        return is_over and task is not None and task is self._group_task()

    def note_replayed(self, *, is_wait: bool) -> None:
        """A call has an entry. A wait follows all branches, and so does a call after a group."""
        if self._suspect and not self._has_warned and (is_wait or self._has_left_group()):
            self._has_warned = True
            logger.warning(
                "task %d: step %r began in a replay, although an earlier attempt went on without "
                "it after another step's failure; unless a deploy has added it, that failure had "
                "cut it off: catch failures inside their branches, and act once all have ended",
                self._task_id,
                self._suspect,
            )


def _current_task() -> asyncio.Task[object] | None:
    return None if asyncio._get_running_loop() is None else asyncio.current_task()
