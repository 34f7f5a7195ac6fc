"""Decides when the results of concurrent steps reach the handler: recorded ones, then new ones."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from cronoq._proto.task_pb2 import JournalEntry

from ._lease import LeaseState
from ._receipt_order import ReceiptOrder
from ._replay_order import ReplayOrder
from ._running_steps import RunningSteps


class ResultOrder:
    """The two orders of one attempt. Neither holds anything while `is_suspended` is true.

    Attributes:
        replay: That of the recorded results, if there are any.
        receipts: That of the new results, once steps have been concurrent.
        on_released: Tells a test driver the step whose new result was held and is now returned.
    """

    def __init__(
        self,
        results: Sequence[JournalEntry],
        running: RunningSteps,
        is_suspended: Callable[[], bool],
        timeout_s: float,
    ) -> None:
        self.replay = ReplayOrder(results, is_suspended, timeout_s) if results else None
        self.receipts: ReceiptOrder | None = None
        self.on_released: Callable[[str], None] | None = None
        self._running = running
        self._is_suspended = is_suspended
        self._timeout_s = timeout_s
        self._replayed_to: int | None = None

    @property
    def is_holding(self) -> bool:
        """Whether a result waits for its turn."""
        return any(order.is_holding for order in (self.replay, self.receipts) if order)

    @property
    def is_alone(self) -> bool:
        """Whether only one step runs, and no other result is on its way to the handler."""
        is_pausing = self.receipts is not None and self.receipts.is_pausing
        if self._replayed_to not in (None, id(asyncio.current_task())):
            return False  # As in `hold_new`: a recorded result has just gone to another task.
        return len(self._running.by_name) == 1 and not self.is_holding and not is_pausing

    def note_replayed(self) -> None:
        """The current asyncio task gets a recorded result."""
        self._replayed_to = id(asyncio.current_task())

    def hold_new(self) -> asyncio.Future[None] | None:
        """A running step has got its receipt; see `ReceiptOrder.hold`."""
        has_siblings = len(self._running.by_name) > 1
        replayed_to, self._replayed_to = self._replayed_to, None
        follows_replay = replayed_to is not None and replayed_to != id(asyncio.current_task())
        if self.receipts is None:
            if not has_siblings and not follows_replay:
                return None
            self.receipts = ReceiptOrder(self._is_suspended, self._timeout_s)
        if follows_replay:
            self.receipts.pause()
        return self.receipts.hold(has_siblings=has_siblings)

    def has_delayed(self, run: LeaseState) -> bool:
        """Whether a step that only lacks its receipt may be late through no fault of its own."""
        return bool(self.receipts and self.receipts.has_held) and run.stop is None

    async def catch_up(self, run: LeaseState) -> None:
        """Precedes a wait, a restart or the end, which would cut off the delayed branches."""
        if self.replay is not None and self._running.current is None:
            await self.replay.catch_up(run)

    async def await_late_receipts(self, run: LeaseState) -> None:
        """Precedes a wait, which would fail the task beside a step that only lacks its receipt."""
        steps = [*self._running.by_name.copy().values()] if self.has_delayed(run) else []
        if all(step.receipt is not None for step in steps):
            for step in steps:
                await self._running.ended(step)
