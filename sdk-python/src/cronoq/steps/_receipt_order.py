"""Gives the new results of concurrent steps to the handler one by one, as a replay will.

Receipts come in the order of the journal, but often several in one turn of the loop. A result is
held only if it follows another that closely; see `_spacing`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from . import _deferred_cancel
from ._lease import LeaseState
from ._spacing import Spacing

REFILL_SHARE = 0.1
"""This part of the time in which no result is held returns to the budget."""


class ReceiptOrder:
    """The order of one attempt. It applies on the event loop on which it is made.

    Attributes:
        has_held: Whether it has delayed a branch, which may now lose a race that was a tie.
        is_pausing: Whether a result is on its way through the handler.
    """

    def __init__(self, is_suspended: Callable[[], bool], timeout_s: float = 0.0) -> None:
        """While `is_suspended` is true, nothing is held."""
        self._is_suspended = is_suspended
        self._spacing = Spacing(timeout_s)
        self._held: deque[asyncio.Future[None]] = deque()
        self.is_pausing = self.has_held = False

    @property
    def is_holding(self) -> bool:
        """Whether a result waits for its turn."""
        return bool(self._held)

    def pause(self) -> None:
        """A result is on its way through the handler."""
        if self._spacing.loop is asyncio.get_running_loop():
            self._spacing.turns = 0
            if not self.is_pausing:
                self.is_pausing = True
                self._spacing.next_turn(self._turn)

    def hold(self, *, has_siblings: bool) -> asyncio.Future[None] | None:
        """Returns what a result has to pass to `await_turn` first; None if it is due."""
        spacing = self._spacing
        if spacing.loop is not asyncio.get_running_loop() or self._is_suspended():
            return None
        if not self.is_pausing:
            if has_siblings:
                self.pause()
            return None
        if not self._held:
            spacing.refill(spacing.lap_s() * REFILL_SHARE)
        self.has_held = True
        self._held.append(spacing.loop.create_future())
        return self._held[-1]

    async def await_turn(self, turn: asyncio.Future[None], run: LeaseState) -> None:
        """Waits for a result's turn, or for the handler's own cancellation, which is deferred."""
        try:
            await turn
        except asyncio.CancelledError as error:
            if run.stop is not None:
                raise
            _deferred_cancel.defer(error)

    def _turn(self) -> None:
        spacing, held = self._spacing, self._held
        spacing.turns += 1
        if held:
            spacing.charge()
        while held and (spacing.is_over or spacing.is_spent() or self._is_suspended()):
            if not (turn := held.popleft()).done():
                turn.set_result(None)
                spacing.turns = 0
        self.is_pausing = bool(held) or not spacing.is_over
        if self.is_pausing:
            spacing.next_turn(self._turn)
