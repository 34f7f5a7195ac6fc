"""The short form of `./justw campaign database`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.database import FAULTS, run_fault
from tests.e2e.backend import SHORT


@pytest.mark.long
async def test_servers_follow_a_promotion_and_report_what_it_lost(tmp_path: Path) -> None:
    """The old primary stays writable, and the replica lags by 20 acknowledgements.

    Each of the five callers may have had a submit under way that still reached the replica.
    """
    report = await run_fault(FAULTS["old-primary"], tmp_path, SHORT, 20, servers=2)
    assert report.fork.lost_tasks >= report.counts["lost"] >= 15
