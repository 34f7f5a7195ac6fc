"""A leader with a thousand schedules is paused, replaced, and resumed during the recovery.

There are no workers, so every occurrence can be counted.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
from collections import defaultdict
from contextlib import closing
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

import pytest

import cronoq
from tests.e2e.audit import SqliteAudit, check
from tests.e2e.backend import SHORT, SqliteBackend
from tests.e2e.replicas import Group, replicas

SCHEDULES = 1000
PERIOD = timedelta(seconds=5)


def spec(number: int) -> cronoq.ScheduleSpec:
    """One that fires every five seconds, whatever was missed."""
    return cronoq.ScheduleSpec(
        name=f"s{number}",
        cron="*/5 * * * * *",
        template=cronoq.TaskSpec("tick"),
        overlap=cronoq.Overlap.ALLOW,
        catch_up=cronoq.CatchUp.ALL,
    )


def occurrence(key: str) -> tuple[str, datetime]:
    """Schedule and instant of an occurrence, by its key."""
    name, _, start = key.partition("@")
    return name, datetime.strptime(start, "%Y-%m-%dT%H:%M:%SZ").replace(tzinfo=UTC)


async def all_fired(client: cronoq.Client, since: datetime) -> None:
    """Returns when every schedule has had an occurrence from this instant on."""
    waiting = {spec(number).name for number in range(SCHEDULES)}
    async for event in client.watch(all_transitions=True):
        name, at = occurrence(event.key)
        if at >= since:
            waiting.discard(name)
        if not waiting:
            return


def pause_between_writes(pid: int, path: Path) -> None:
    """Pauses a child. In the middle of a write it would keep the file locked, and its lease."""
    with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as db:
        db.execute("BEGIN IMMEDIATE")
        os.kill(pid, signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED)


async def overtake(group: Group, audit: SqliteAudit, path: Path) -> None:
    """Pauses the leader, and lets it go on as soon as another one has begun to lead."""
    leader = await group.leader()
    epoch = (await audit.rows())[-1][0]
    await asyncio.to_thread(pause_between_writes, leader.pid, path)
    try:
        while (await audit.rows())[-1][0] == epoch:  # noqa: ASYNC110  # the file notifies nobody
            await asyncio.sleep(0.005)
    finally:
        leader.send(signal.SIGCONT)
    await leader.wait_for_log("leadership_lost")
    await group.another(leader)


@pytest.mark.regression("R5", "R24")
@pytest.mark.long
async def test_no_schedule_is_late_or_doubled_by_two_leaders_at_once(tmp_path: Path) -> None:
    """Each fires once for each of its instants, and none is more than a period behind."""
    backend = SqliteBackend(tmp_path, SHORT, None)
    async with (
        asyncio.timeout(120),
        replicas(tmp_path, backend.store) as (balancer, group),
        cronoq.Client(balancer.address, deadline=60.0) as client,
    ):
        audit = SqliteAudit(tmp_path / "q.db")
        await audit.begin()
        await asyncio.gather(*(client.put_schedule(spec(n)) for n in range(SCHEDULES)))
        await all_fired(client, datetime.now(UTC))
        await overtake(group, audit, tmp_path / "q.db")
        await all_fired(client, datetime.now(UTC))
        fired: dict[str, list[datetime]] = defaultdict(list)
        async for task in client.list():
            name, at = occurrence(task.key)
            fired[name].append(at)
        assert check(await audit.rows()) == 2
    assert len(fired) == SCHEDULES
    for instants in fired.values():
        steps = {later - earlier for earlier, later in pairwise(sorted(instants))}
        assert steps == {PERIOD}
    last = [max(instants) for instants in fired.values()]
    assert max(last) - min(last) <= PERIOD
