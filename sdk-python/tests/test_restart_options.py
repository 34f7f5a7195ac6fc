"""A restart takes only the payload of a spec."""

from datetime import UTC, datetime

import pytest

from cronoq import Attempt, TaskSpec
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
