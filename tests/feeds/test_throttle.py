"""Flow control of workers that write to feeds."""

import pytest

from cronoq_server.feeds import throttle
from cronoq_server.feeds.throttle import Budget, Throttle
from tests.feeds.writer import LIVE, LOG, block, read_all, running

TOKENS = [200] * 500


def interval(spent_s, sizes=TOKENS):
    """The time between messages that a worker settles at."""
    one, now = Throttle(Budget()), 0.0
    for _ in range(200):
        before, now = now, now + max(0.1, one.delay(sizes, spent_s, now))
    return now - before


@pytest.mark.parametrize(("spent_s", "expected"), [(0.003, 0.1), (0.005, 0.125), (0.05, 0.15)])
def test_workers_are_slowed_as_far_as_needed(spent_s, expected):
    """Not at all within the budget, and never beyond the longest interval."""
    assert interval(spent_s) == pytest.approx(expected)


@pytest.mark.parametrize("sizes", [[400] * 560, [200, 20_000]])
def test_a_backlog_is_not_slowed(sizes):
    """Its worker would have to drop entries."""
    assert interval(0.05, sizes) == pytest.approx(0.1)


def test_ending_attempts_do_not_put_a_receipt_off():
    """Their messages come out of turn; and the first after a silence is never held."""
    one = Throttle(Budget())
    delays = [one.delay(TOKENS, 1, now) for now in (0, 0.05, 0.1, 5)]
    assert delays == pytest.approx([0, 0.1, 0.05, 0])


async def test_a_held_receipt_holds_neither_readers_nor_reports(edge, monkeypatch):
    """The receipt of a report does not release the feeds either."""
    monkeypatch.setattr(throttle, "LOOP_SHARE", 1e-12)
    monkeypatch.setattr(throttle, "INTERVAL_MAX_S", 3600)
    task, writer = await running(edge)
    await writer.send(block(task, LIVE, 1, "a"))
    await writer.send(block(task, LIVE, 2, "b"), until="")
    await writer.worker.complete(1, writer.held)
    while not (receipt := await writer.worker.hear("receipt")).reports:
        pass
    assert (receipt.feeds, receipt.feeds_read) == (1, 1)
    assert await read_all(edge, task, LIVE) == ["a", "b"]


async def test_held_receipts_arrive(edge, monkeypatch):
    """Also those that say that lines are kept."""
    monkeypatch.setattr(throttle, "LOOP_SHARE", 1e-12)
    task, writer = await running(edge)
    for number, text in enumerate("abc", 1):
        await writer.send(block(task, LOG, number, text), until="feeds_read")
    await writer.receipted()
    assert await read_all(edge, task) == ["a", "b", "c"]
