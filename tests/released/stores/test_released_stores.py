"""Stores that released servers wrote open whole, and their work goes on."""

from __future__ import annotations

from typing import Any

import pytest

from cronoq_server.engine.model import Status
from cronoq_server.stores.migrations import steps
from cronoq_server.testing import ManualClock
from tests.api.conftest import serving
from tests.api.web import browsing
from tests.released.stores.conftest import STORES, Restored
from tests.released.stores.snapshot import read_http, read_rows

# Signatures are derived, not stored. Up to 0.5.1 they kept quoted values, which split one fault
# into a group per value. The recordings of the newest formats also masked names.
CORRECTED_SIGNATURES = {
    "bad input: 'é'": "bad input: '#'",
    "subtask '#' failed: ship is down": "subtask 'broken' failed: ship is down",
    "superseded by task # of kind '#'": "superseded by task # of kind 'entry'",
    "wait '#' of its starter, task #, was first": (
        "wait 'withdrawn' of its starter, task #, was first"
    ),
}


def differences(old: Any, new: Any, path: str = "") -> list[str]:
    """Where a value differs from the recorded one; fields may have been added since."""
    if isinstance(old, dict) and isinstance(new, dict):
        pairs = [(name, old[name], new.get(name, "(absent)")) for name in old]
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        pairs = [(index, item, new[index]) for index, item in enumerate(old)]
    else:
        return [] if old == new else [f"{path}: {old!r} became {new!r}"]
    return [line for name, a, b in pairs for line in differences(a, b, f"{path}/{name}")]


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_the_current_format_has_a_store(kind: str) -> None:
    """A migration comes with a recording."""
    assert any(name.startswith(f"{kind}-{len(steps(kind))}-") for name in STORES)


async def test_every_row_reads_as_it_did(restored: Restored) -> None:
    """Specs, payloads, histories, outputs, schedules, pauses, sizes and the leader's marks."""
    assert differences(restored.expected["rows"], await read_rows(restored.config)) == []


async def test_the_server_shows_what_the_release_showed(restored: Restored) -> None:
    """The clock stands at the time of the recording, so nothing has expired."""
    before, clock = restored.expected["http"], ManualClock(restored.expected["written_at"])
    assert {task["task"]["status"] for task in before["tasks"].values()} == {
        s.name.lower() for s in Status
    }
    async with serving(restored.config, clock=clock, grace_s=0) as edge, browsing(edge) as web:
        after = await read_http(web)
    assert after["tasks"].keys() == before["tasks"].keys()
    # The worker is gone: that changes the running task, and what others wait for.
    running, was_running = after["tasks"]["running"], before["tasks"].pop("running")
    assert running["task"]["status"] in ("running", "retrying")
    assert running["task"]["attempt"] == 1
    assert differences(was_running["spec"], running["spec"]) == []
    for task in before["tasks"].values():
        task["task"].pop("waiting_for", None)
        task.pop("queue", None)
        if task.get("signature") in CORRECTED_SIGNATURES:
            task["signature"] = CORRECTED_SIGNATURES[task["signature"]]
    # The first release wrongly showed no children for a task that had ended.
    for parent, child in (("succeeded", "blocked"), ("cancelled", "skipped")):
        before["tasks"][parent]["children"] = [before["tasks"][child]["task"]["id"]]
    found = differences(before, after)
    assert not found, "\n".join(found)


async def test_work_goes_on(restored: Restored) -> None:
    """Keys still deduplicate, ids rise, and a stored task runs and unblocks its child."""
    ids = {key: int(task["task"]["id"]) for key, task in restored.expected["http"]["tasks"].items()}
    clock = ManualClock(restored.expected["written_at"])
    async with serving(restored.config, clock=clock, grace_s=0) as edge, browsing(edge) as web:
        again = await web.post("/v1/tasks", json={"key": "succeeded", "payload": {"n": 1}})
        assert int(again.json()["id"]) == ids["succeeded"]
        assert await edge.submit(pool="paused") > max(ids.values())
        worker = await edge.worker(pool="default")
        for number, key in enumerate(["redriven", "blocked"], 1):
            (lease,) = await worker.leases(1)
            assert lease.task_id == ids[key]
            await worker.complete(number, lease)
        await worker.receipt(2)
        assert await edge.status(ids["blocked"]) == Status.SUCCEEDED
        await worker.close()
