"""A short run of every fault, with short timeouts.

The long form is `./justw campaign failover`.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.backend import SHORT
from tests.e2e.disk import NoSmallDisk
from tests.e2e.faults import FAULTS, Fault
from tests.e2e.runner import Scenario, run_scenario
from tests.stores.pg import Cluster, running_cluster

ONCE = Scenario(1, waits=SHORT, between=100)
IN_TURN = Scenario(3, submits=1000, waits=SHORT, between=100)
REPEATED = {("sqlite", "leader-killed"), ("sqlite", "leader-stopped")}
"""test_failover_sqlite.py injects these too, under the same load."""
MILDER = {
    ("postgres", "database-restarted"),
    ("postgres", "database-paused"),
    ("postgres", "database-read-only"),
    ("postgres", "leader-stopped"),
    ("postgres", "commit-sessions-ended"),
}
"""The short run has harsher forms: a killed database or leader, a long pause, a lost answer."""
ON_BOTH = {("postgres", "disk-full"), ("sqlite", "leader-paused")}
"""The short run has these on the other store."""
LONG = REPEATED | MILDER | ON_BOTH

CASES = [
    pytest.param(
        store,
        fault,
        id=f"{fault.name}-{store}",
        marks=pytest.mark.long if fault.submits or (store, fault.name) in LONG else (),
    )
    for store in ("sqlite", "postgres")
    for fault in FAULTS
    if store in fault.stores
]


@pytest.fixture(scope="module")
def database() -> Iterator[Cluster]:
    """A database server that this file's tests share."""
    with running_cluster() as cluster:
        yield cluster


@pytest.mark.regression("R1", "R3", "R14")
@pytest.mark.parametrize(("store", "fault"), CASES)
async def test_nothing_that_was_acknowledged_is_lost_or_done_twice(
    store: str, fault: Fault, tmp_path: Path, database: Cluster
) -> None:
    """The invariants hold under each fault, and the load continues."""
    scenario = IN_TURN if fault.submits else ONCE
    try:
        report = await run_scenario(
            fault, store, tmp_path, scenario, random.Random(1), cluster=database
        )
    except NoSmallDisk as reason:
        pytest.skip(str(reason))
    assert len(report.silences) == scenario.times
    assert report.tasks >= scenario.submits
