"""A worker for the orders campaign: `python -m MODULE ADDRESS LEDGER SEED EFFECTS SIGNAL`.

Its steps fail at random. After so many effects, and before the last one's record, it sends itself
the signal; with 0 it lives.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import random
import signal
import sys
import time
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from cronoq import Attempt, Permanent, Priority, Retryable, Step, StepFailedError, TaskSpec, Worker
from tests.campaigns._orders_ledger import Event, Ledger

NOTES = ("gift", "fragile")
"""Each order receives one signal with each of these payloads."""

DOWN_RATE = 0.12
CARD_DOWN_RATE = 0.4
PERMANENT_SHARE = 0.35

BY_COURIER = "/courier"
"""Ends the round of a shipment that a courier made, which is undone separately."""
RACE_S = 1.5
INDEXES = 16


@dataclass(frozen=True)
class Order:
    """The payload of an order, its subtasks and its compensations.

    The coupon of an order that `is_doomed` is always refused.
    """

    number: int
    compensates: bool
    is_doomed: bool = False
    round: str = ""
    effect: str = ""
    late_at: float = 0


class Shop:
    """The handlers."""

    def __init__(self, ledger: Ledger, seed: int, ends_at: int, ends_by: signal.Signals) -> None:
        self._ledger = ledger
        self._rng = random.Random(seed)
        self._effects = itertools.count(1)
        self._ends_at = ends_at
        self._ends_by = ends_by

    async def order(self, order: Order, task: Attempt) -> list[str]:
        """Reserves, pays, labels and ships; returns its signals."""
        order = replace(order, round=task.idempotency_key("round"))

        async def prepare(effect: str) -> Order:
            return await self._prepare(task, replace(order, effect=effect))

        stock, coupon = await prepare("stock"), await prepare("coupon")
        async with asyncio.TaskGroup() as group:
            group.create_task(self._step(task, Step("stock", retries=1), stock))
            down_rate = 1 if order.is_doomed else DOWN_RATE
            group.create_task(self._step(task, Step("coupon"), coupon, down_rate=down_rate))
        await task.subtask("payment", await prepare("payment"))
        await task.first("hold", task.receive("hurry"), task.sleep("cooling off", 0.05))
        notes = [await task.receive("note", str, name="note-1")]
        boxes = [await prepare(f"label-{box}") for box in "ab"]
        boxes[1] = replace(boxes[1], compensates=False)  # so a plain redrive can continue it
        await task.all(*(task.subtask("label", box, name=box.effect) for box in boxes))
        if not (order.compensates and await self._ship_by_courier(task, order)):
            await self._step(task, Step("ship"), await prepare("shipment"))
        index = f"index-{order.number % INDEXES}"
        await task.subtask("reindex", sequence=index, supersede="waiting", delay=0.02)
        return [*notes, await task.receive("note", str, name="note-2")]

    async def _ship_by_courier(self, task: Attempt, order: Order) -> bool:
        late_at = await task.step("deadline", time.time) + RACE_S
        parcel = replace(order, round=order.round + BY_COURIER, effect="shipment", late_at=late_at)
        await task.compensate("recall", TaskSpec("undo", parcel))
        late = task.sleep("late", datetime.fromtimestamp(late_at, UTC))
        courier = task.subtask("courier", parcel, priority=Priority.CRITICAL)  # to be in time
        return (await task.first("delivery", courier, late)).name != "late"

    async def courier(self, order: Order, task: Attempt) -> None:
        """Ships, and reports shortly before the timer that it races."""
        await self._step(task, Step("ship"), await self._prepare(task, order))
        lead_s = 10 ** self._rng.uniform(-3, 0)  # a busy machine needs more to be in time
        await asyncio.sleep(order.late_at - time.time() - lead_s)

    async def reindex(self, _: None, __: Attempt) -> None:
        """A debounced subtask, whose sequence several orders share."""

    async def payment(self, order: Order, task: Attempt) -> None:
        """Charges the card, or else sends an invoice."""
        try:
            await self._step(task, Step("card", retries=1), order, down_rate=CARD_DOWN_RATE)
        except StepFailedError:
            await self._step(task, Step("invoice"), order)
        await task.step("confirm", self._fail_at_random)

    async def label(self, order: Order, task: Attempt) -> None:
        """A subtask that may have a compensation of its own."""
        await self._step(task, Step("print"), await self._prepare(task, order))
        await task.step("confirm", self._fail_at_random)

    async def undo(self, order: Order, task: Attempt) -> None:
        """Undoes an effect of one round, whether or not it happened."""
        await self._step(task, Step("undo"), order, what="undone")

    async def _prepare(self, task: Attempt, order: Order) -> Order:
        if order.compensates:
            await task.compensate(f"undo-{order.effect}", TaskSpec("undo", order))
        return order

    async def _step(
        self,
        task: Attempt,
        step: Step[None],
        order: Order,
        *,
        what: Literal["applied", "undone"] = "applied",
        down_rate: float = DOWN_RATE,
    ) -> None:
        key = task.idempotency_key(step.name)
        event = Event(what, order.number, order.round, order.effect, key, task.task_id, task.number)

        async def perform() -> None:
            await asyncio.sleep(0)  # lets a sibling begin
            if not self._ledger.request(event, is_down=self._rng.random() < down_rate):
                raise self._error()
            if next(self._effects) == self._ends_at:
                os.kill(os.getpid(), self._ends_by)

        await task.step(step, perform)
        self._ledger.add(event._replace(what="recorded"))

    def _fail_at_random(self) -> None:
        if self._rng.random() < DOWN_RATE:
            raise self._error()

    def _error(self) -> Exception:
        return Permanent("refused") if self._rng.random() < PERMANENT_SHARE else Retryable("down")


def main(address: str, path: str, seed: str, ends_at: str, ends_by: str) -> None:
    """Works until its signal."""
    logging.disable(logging.ERROR)  # the failures are intended
    shop = Shop(Ledger(Path(path)), int(seed), int(ends_at), signal.Signals[ends_by])
    worker = Worker(endpoint=address, slots=16, prefetch=50 * (int(seed) % 2))
    for handler in (shop.order, shop.payment, shop.label, shop.courier, shop.reindex, shop.undo):
        worker.handler(handler.__name__)(handler)
    worker.run_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
