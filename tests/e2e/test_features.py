"""The features' load: a short run, and wrong histories that its check must find."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.e2e.backend import SHORT
from tests.e2e.faults import FAULTS
from tests.e2e.features.history import History, Start, Step, Turn, violations
from tests.e2e.runner import Scenario, run_scenario
from tests.stores.pg import running_cluster


def turns(text: str) -> list[Turn]:
    """Reads turns such as `1 began, 1 done`."""
    return [Turn("s", int(number), what) for number, what in map(str.split, text.split(","))]


STARTS = [Start("task", 1, 1, "x"), Start("task", 1, 2, "x"), Start("committed", 2, 1, "y")]
STEPS = [
    Step("task", "first", "lost", is_recorded=False),
    Step("task", "first", "a", is_recorded=False),
    Step("task", "first", "a", is_recorded=True),
    Step("task", "first", "a", is_recorded=True),
    Step("task", "second", "b", is_recorded=False),
    Step("task", "second", "b", is_recorded=True),
]
TURNS = turns("1 began, 1 failed, 1 began, 1 began, 1 aborted, 1 done, 2 began, 2 done")
GOOD = History(
    events=[*STARTS, *STEPS, *TURNS],
    sent={"task": "x", "committed": "y", "rolled back": "z"},
    rows={"committed": True, "rolled back": False},
    results={"task": ["a", "b"]},
    lengths={"s": 2},
    evicted=1,
    delivered=1,
)


def after(*events: Start | Step | Turn) -> History:
    """The good history with more events."""
    return replace(GOOD, events=[*GOOD.events, *events])


def with_turns(text: str) -> History:
    """The good history with other turns."""
    return replace(GOOD, events=[*STARTS, *STEPS, *turns(text)])


WRONG = {
    "another payload": after(Start("task", 1, 3, "")),
    "attempt 2 twice": after(Start("task", 1, 2, "x")),
    "committed ran as 2 tasks": after(Start("committed", 3, 1, "y")),
    "committed ran as 0 tasks": replace(GOOD, events=[*STARTS[:2], *STEPS, *TURNS]),
    "rolled back ran as 1 tasks": after(Start("rolled back", 3, 1, "z")),
    "after its record": after(Step("task", "first", "c", is_recorded=False)),
    "never made": after(Step("task", "first", "c", is_recorded=True)),
    "two values": after(Step("task", "first", "lost", is_recorded=True)),
    "differs from its recorded values": replace(GOOD, results={"task": ["lost", "b"]}),
    "1 began after 2": after(*turns("1 began, 1 done")),
    "2 began before 1 was done": with_turns("1 began, 1 failed, 2 began, 2 done"),
    "1 overlapped": with_turns("1 began, 1 done, 1 began, 2 began, 1 done, 2 done"),
    "last task, 2, was not done": with_turns("1 began, 1 done"),
    "not exercised: evicted": replace(GOOD, evicted=0),
    "not exercised: sequenced": replace(GOOD, lengths={}),
    "not exercised: replayed_steps": replace(
        GOOD, events=[*STARTS, *STEPS[:3], *STEPS[4:], *TURNS]
    ),
}


def test_retries_and_aborted_handlers_are_no_violations() -> None:
    """A step may run again until it is recorded, and an aborted handler beside its successor."""
    assert violations(GOOD) == []


@pytest.mark.parametrize("fault", WRONG)
def test_a_wrong_history_is_found(fault: str) -> None:
    """Each has one fault."""
    (found,) = violations(WRONG[fault])
    assert fault in found


def test_a_run_that_did_nothing_fails() -> None:
    """Steps, replays, sequences, evictions, deliveries and both kinds of rows are missing."""
    assert len(violations(History())) == 7


async def test_the_features_keep_their_guarantees_when_the_leader_is_killed(tmp_path: Path) -> None:
    """The long forms are the failover, hosts, shards and soak campaigns."""
    (kill,) = [fault for fault in FAULTS if fault.name == "leader-killed"]
    scenario = Scenario(1, waits=SHORT, between=50, pause=0.2, features=True)
    with running_cluster() as cluster:
        report = await run_scenario(
            kill, "sqlite", tmp_path, scenario, random.Random(1), cluster=cluster
        )
    assert report.features["evicted"] > 0
