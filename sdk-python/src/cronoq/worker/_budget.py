"""`AttemptBudget`: what is left of `max_tasks`."""

from __future__ import annotations

from collections.abc import Callable


class AttemptBudget:
    """Counts the attempts of a group's workers.

    The workers stop only after the last attempt has ended, since a stopping worker begins no step.

    Attributes:
        left: How many may still start.
        on_last_start: Called when none may start any more.
    """

    def __init__(self, limit: int, on_last_end: Callable[[], None]) -> None:
        self.left = limit
        self.on_last_start: list[Callable[[], None]] = []
        self._on_last_end = on_last_end
        self._running: set[object] = set()

    def take(self, attempt: object) -> bool:
        """Counts an attempt, and returns whether it may start."""
        if not self.left:
            return False
        self.left -= 1
        self._running.add(attempt)
        if not self.left:
            for notify in self.on_last_start:
                notify()
        return True

    def note_end(self, attempt: object) -> None:
        """An attempt has its outcome; it need not have been counted."""
        if attempt in self._running:
            self._running.remove(attempt)
            if not self.left and not self._running:
                self._on_last_end()
