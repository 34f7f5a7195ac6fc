"""Separates the results of concurrent steps by turns of the loop, in first runs and in replays.

A handler can tell whether two results arrive together: `asyncio.wait` then reports both. The
journal has only their order. So every run delivers one result at a time, and lets it pass through
the handler's tasks before the next.
"""

from __future__ import annotations

import asyncio

from ._running_steps import is_in_cancelled_scope

TURNS = 8
"""Turns of the loop in which a result passes through nested tasks, or a branch begins."""

BUDGET_S = 1.0
"""How long results may be delayed. Other handlers can make turns slow, and a task has a timeout."""

CHARGE_MAX_S = 0.1
"""The most that one turn costs, so that a single stall does not use up the budget."""


class Spacing:
    """The pause after a result.

    Attributes:
        turns: Those since it began.
        budget_s: What is left for pauses; negative after a turn that took more.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.turns = 0
        self.budget_s = BUDGET_S
        self._charged_at = loop.time()

    @property
    def is_over(self) -> bool:
        """Whether the result has got as far as it will; to be asked from a callback."""
        # asyncio has no public list of ready callbacks, and other loops have none at all.
        return self.turns >= TURNS or (self.turns > 0 and not getattr(self.loop, "_ready", True))

    def lap_s(self) -> float:
        """The time since the last call of this or of `charge`."""
        before, self._charged_at = self._charged_at, self.loop.time()
        return self._charged_at - before

    def charge(self) -> None:
        """A result has waited for a turn."""
        self.budget_s -= min(self.lap_s(), CHARGE_MAX_S)

    def refill(self, seconds: float) -> None:
        """Adds to the budget."""
        self.budget_s = min(self.budget_s + seconds, BUDGET_S)


def put_off(cancellation: asyncio.CancelledError) -> None:
    """Repeats a caught cancellation at the task's next wait.

    The step had ended before it, so the handler must get the result.
    """
    task = asyncio.current_task()
    assert task is not None
    if not is_in_cancelled_scope():  # AnyIO repeats its own, and respects its shields.
        task.get_loop().call_soon(_cancel_again, task, *cancellation.args[:1])


def _cancel_again(task: asyncio.Task[object], message: object = None) -> None:
    """Unless it has been withdrawn, as by a timeout whose block has ended."""
    if not task.done() and task.cancelling():
        task.uncancel()
        task.cancel(message)
