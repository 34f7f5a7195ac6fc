"""Separates the results of concurrent steps by turns of the loop, in first runs and in replays.

A handler can tell whether two results arrive together: `asyncio.wait` then reports both. The
journal has only their order. So every run delivers one result at a time, and lets it pass through
the handler's tasks before the next.
"""

from __future__ import annotations

import asyncio
import contextvars
import weakref
from collections.abc import Callable
from typing import Any

from cronoq._context import ATTEMPT
from cronoq._safe_logger import SafeLogger

from ._races import is_racing
from ._running_steps import INSIDE

logger = SafeLogger("cronoq.worker")

TURNS = 16
"""The least length of a pause where the loop does not show whether the handler is still busy."""

QUIET_TURNS = 4
"""It ends with so many in which none of the handler's tasks is ready; callbacks run between."""

TURNS_MAX = 128
"""Its length beside a branch that keeps the handler busy."""

READY_MAX = 256
"""The most callbacks or tasks to search for the handler's, since every attempt does that."""

BUDGET_S = 1.0
"""How long results may be delayed at a stretch; other handlers can make turns slow."""

REFILLS_S = 10.0
"""What may return to the budget in one attempt."""

TIMEOUT_SHARE = 0.1
"""Neither of the two exceeds this part of the task's timeout."""

CHARGE_MAX_S = 0.1
"""The most that one turn costs, so that a single stall does not use up the budget."""


class Spacing:
    """The pause after a result, for the current attempt and event loop.

    Attributes:
        turns: Those since it began.
    """

    def __init__(self, timeout_s: float) -> None:
        """`timeout_s` is the task's; 0 = none."""
        self.loop = asyncio.get_running_loop()
        self.turns = 0
        self._attempt = id(ATTEMPT.get())  # A reference would make a cycle.
        self._task_id = getattr(ATTEMPT.get(), "task_id", 0)
        self._may_search_tasks = True
        self._busy_turn = 0
        self._was_spent = False
        self._own_context = contextvars.Context()
        self._searched: tuple[weakref.ref[asyncio.Handle], ...] = ()  # The first and the last.
        share_s = timeout_s * TIMEOUT_SHARE or float("inf")
        self._budget_s = self._budget_max_s = min(BUDGET_S, share_s)
        self._refills_s = min(REFILLS_S, share_s)
        self._charged_at = self.loop.time()

    def next_turn(self, callback: Callable[[], None]) -> None:
        """Schedules a callback that does not count as the handler's."""
        self.loop.call_soon(callback, context=self._own_context)

    @property
    def is_over(self) -> bool:
        """Whether the result has got as far as it will; to be asked from `next_turn`."""
        if not 0 < self.turns < TURNS_MAX:
            return self.turns > 0
        if (is_busy := self._has_ready_callback()) is not None:
            return not is_busy
        if self.turns <= TURNS - QUIET_TURNS or self._has_ready_task():
            self._busy_turn = self.turns
        return self.turns >= max(TURNS, self._busy_turn + QUIET_TURNS)

    def is_handler_busy(self) -> bool:
        """Whether any of the handler's code outside steps is known to be ready to run."""
        is_busy = self._has_ready_callback()
        return self._has_ready_task() if is_busy is None else is_busy

    def _has_ready_callback(self) -> bool | None:
        """None = unknown."""
        # asyncio has no public list of ready callbacks, and other loops have none at all.
        ready = getattr(self.loop, "_ready", None)
        if ready is None or len(ready) > READY_MAX:
            return None
        if not ready:
            return False
        # The last alone proves nothing: a socket has the same handle each time that it is ready.
        if self._searched and self._searched[0]() is ready[0] and self._searched[1]() is ready[-1]:
            return False
        handles = tuple(ready)  # Other threads add to it.
        for handle in handles:
            if self._is_handlers(handle._context):
                return True
        self._searched = weakref.ref(handles[0]), weakref.ref(handles[-1])
        return False

    def _has_ready_task(self) -> bool:
        if not self._may_search_tasks:
            return False
        tasks: set[Any] = asyncio.all_tasks(self.loop) - {asyncio.current_task(self.loop)}
        self._may_search_tasks = len(tasks) <= READY_MAX
        return any(
            self._is_handlers(task.get_context())
            for task in tasks
            if (awaited := getattr(task, "_fut_waiter", task)) is None or awaited.done()
        )

    def _is_handlers(self, context: contextvars.Context) -> bool:
        return id(context.get(ATTEMPT)) == self._attempt and context.get(INSIDE) is None

    def is_spent(self, refill_s: float = 0.0) -> bool:
        """Whether no budget is left, even after this refill."""
        is_spent = self._budget_s + min(refill_s, self._refills_s) <= 0
        if is_spent and not self._was_spent:
            self._was_spent = True  # Only one search, since the loop is slow already.
            if is_racing(self._is_handlers):
                logger.warning(
                    "task %d: the event loop is too slow to pass on its steps' results one by one, "
                    "so a replay may see another winner of its race; record the winner in a step",
                    self._task_id,
                )
        return is_spent

    def lap_s(self) -> float:
        """The time since the last call of this or of `charge`."""
        before, self._charged_at = self._charged_at, self.loop.time()
        return self._charged_at - before

    def charge(self) -> None:
        """A result has waited for a turn."""
        self._budget_s -= min(self.lap_s(), CHARGE_MAX_S)

    def refill(self, seconds: float) -> None:
        """Adds to the budget."""
        added_s = min(seconds, self._refills_s, self._budget_max_s - self._budget_s)
        self._budget_s += added_s
        self._refills_s -= added_s
