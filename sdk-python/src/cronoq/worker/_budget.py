"""`AttemptBudget`: what is left of `max_tasks`."""

from __future__ import annotations

from collections.abc import Callable


class AttemptBudget:
    """Counts the attempts of a group's workers.

    Attributes:
        left: How many may still start.
    """

    def __init__(self, limit: int, on_used_up: Callable[[], None]) -> None:
        self.left = limit
        self._on_used_up = on_used_up

    def take(self) -> bool:
        """Counts an attempt, and returns whether it may start."""
        if not self.left:
            return False
        self.left -= 1
        if not self.left:
            self._on_used_up()
        return True
