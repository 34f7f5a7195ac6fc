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

from cronoq._context import ATTEMPT

from ._running_steps import INSIDE

TURNS = 16
"""The length of a pause where nothing shows whether the handler is still busy."""

TURNS_MAX = 128
"""Its length beside a branch that keeps the handler busy."""

READY_MAX = 256
"""The most callbacks that are searched for the handler's, since every attempt does that."""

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
        self._own_context = contextvars.Context()
        self._searched_to: weakref.ref[asyncio.Handle] | None = None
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
        is_busy = self.is_handler_busy()
        return self.turns >= TURNS if is_busy is None else not is_busy

    def is_handler_busy(self) -> bool | None:
        """Whether any of the handler's code outside steps is ready to run; None = unknown."""
        # asyncio has no public list of ready callbacks, and other loops have none at all.
        ready = getattr(self.loop, "_ready", None)
        if ready is None or len(ready) > READY_MAX:
            return None
        if not ready or (self._searched_to is not None and self._searched_to() is ready[-1]):
            return False
        for handle in tuple(ready):  # Other threads add to it.
            context = handle._context
            if id(context.get(ATTEMPT)) == self._attempt and context.get(INSIDE) is None:
                return True
        self._searched_to = weakref.ref(handle)
        return False

    def is_spent(self, refill_s: float = 0.0) -> bool:
        """Whether no budget is left, even after this refill."""
        return self._budget_s + min(refill_s, self._refills_s) <= 0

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
