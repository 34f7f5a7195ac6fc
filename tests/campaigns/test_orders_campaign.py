"""The short form of `./justw campaign orders`, and proof that its check can fail."""

from __future__ import annotations

import pytest

from tests.campaigns._orders_ledger import EFFECTS, Event, violations
from tests.campaigns._orders_runner import Plan, run_scenario
from tests.e2e.backend import SHORT, SqliteBackend

COMPLETE, COMPENSATED = 0, 1
IS_COMPLETE = {COMPLETE: True, COMPENSATED: False}


def line(what, number, effect, round_="first", *, key="", attempt=1):
    """An event whose key, unless given, is that of its step in its round."""
    step = "undo" if what == "undone" else "do"
    key = key or f"{number}/{round_}/{step}-{effect}"
    return Event(what, number, f"{number}/{round_}", effect, key, number, attempt)


PAID = [line("applied", COMPENSATED, "payment"), line("recorded", COMPENSATED, "payment")]
REFUNDED = [line("undone", COMPENSATED, "payment")]
SHIPPED = [
    # The first round is cut off before a record, runs the step again, fails and is compensated.
    line("applied", COMPLETE, "stock"),
    line("applied", COMPLETE, "stock", attempt=2),
    line("recorded", COMPLETE, "stock", attempt=2),
    line("refused", COMPLETE, "coupon", attempt=2),
    line("undone", COMPLETE, "stock"),
    *(
        line(what, COMPLETE, effect, "second", attempt=3)
        for effect in EFFECTS
        for what in ("applied", "recorded")
    ),
]
SOUND = [*SHIPPED, *PAID, *REFUNDED]

WRONG = {
    # The outside system would hide it, since the key is the same.
    "a step after its record": (
        [*SOUND, line("applied", COMPLETE, "shipment", "second", attempt=4)],
        "shipment ran after its record",
    ),
    # As by a card on top of an invoice, or by a subtask with a new id.
    "a second payment": (
        [*SOUND, line("applied", COMPLETE, "payment", "second", key="other")],
        "payment happened twice",
    ),
    "no compensation": ([*SHIPPED, *PAID], "as compensated, but payment stands 1 times"),
    "compensation before the effect": (
        [*SHIPPED, *REFUNDED, *PAID],
        "as compensated, but payment stands 1 times",
    ),
    # As when a plain redrive continues after compensation.
    "a complete order that was undone": (
        [*SOUND, line("undone", COMPLETE, "shipment", "second")],
        "as complete, but shipment stands 0 times",
    ),
    "an earlier round that was not undone": (
        [line("applied", COMPLETE, "payment"), *SOUND],
        "as complete, but payment stands 2 times",
    ),
}


@pytest.mark.long
async def test_every_order_ends_complete_or_compensated(tmp_path):
    """Each kind of fault has happened, too; see `Run.submit` for why."""
    plan = Plan(orders=40, plain_orders=20, deaths=2, kills=1, bulk_cancels=1)
    outcome = await run_scenario(tmp_path, SqliteBackend(tmp_path, SHORT, None).store, plan, 240)
    assert violations(outcome.events, outcome.is_complete) == []
    for what in (
        "orders complete",
        "orders compensated",
        "steps failed",
        "workers killed",
        "leaders killed",
        "plain redrives",
        "redrives from the start",
        "debounced subtasks",
        "cancelled in bulk",
    ):
        assert outcome.counts[what], outcome.counts


def test_repeated_unrecorded_steps_and_compensated_rounds_are_no_violations():
    """The ledgers below differ from this one in one fault each."""
    assert violations(SOUND, IS_COMPLETE) == []


@pytest.mark.parametrize("fault", WRONG)
def test_the_check_notices(fault):
    """It reports that fault and nothing else."""
    events, text = WRONG[fault]
    (found,) = violations(events, IS_COMPLETE)
    assert text in found
