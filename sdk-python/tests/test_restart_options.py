"""A restart takes only the payload of a spec."""

from datetime import UTC, datetime, timedelta

import pytest

from cronoq import Attempt, Priority, TaskSpec
from cronoq.testing import run_task

LATER = datetime(2100, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    "start", [{}, {"delay": 60}, {"not_before": LATER}, {"start_in": 60}, {"start_at": LATER}]
)
async def test_a_restart_warns_once_of_a_later_start(start, caplog):
    """Otherwise a loop that is meant to pause spins unnoticed."""

    async def poll(left: int, attempt: Attempt) -> None:
        if left:
            await attempt.restart(TaskSpec(payload=left - 1, **start))

    assert len((await run_task(poll, 2)).restarts) == 2
    assert [record.args[0] for record in caplog.records] == list(start)


OWN = {"timeout": 60, "pool": "a", "key": "a", "priority": Priority.HIGH, "tags": {"a": "1"}}
OTHER = {"timeout": 5, "pool": "b", "key": "b", "priority": Priority.NORMAL, "tags": {"a": "2"}}


@pytest.mark.parametrize(
    ("options", "is_ignored"),
    [
        ({}, False),
        (OWN, False),
        ({"timeout": timedelta(minutes=1), "deadline_at": LATER}, False),
        (OTHER, True),
        ({"deadline_in": 5}, True),
        ({"deadline_at": datetime(2101, 1, 1, tzinfo=UTC)}, True),
        ({"timeout": "invalid"}, True),
    ],
)
async def test_a_restart_warns_once_of_options_that_differ(options, is_ignored, caplog, request):
    """A task function's spec repeats its options, which is no mistake."""

    async def poll(left: int, attempt: Attempt) -> None:
        if left:
            await attempt.restart(TaskSpec(payload=left - 1, **options))

    first = TaskSpec(request.node.name, 2, deadline_at=LATER, **OWN)
    assert len((await run_task(poll, first)).restarts) == 2
    warned = sorted(record.args[0] for record in caplog.records)
    assert warned == (sorted(options) if is_ignored else [])
