"""Released servers ignore unknown fields, so options that they lack must never reach them.

Each runs from the repository's history, as the shard `gpu` beside current servers.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cronoq import (
    Attempt,
    BulkAction,
    Client,
    ScheduleSpec,
    TaskFilter,
    TaskHandle,
    TaskSpec,
    TaskStatus,
    Worker,
)
from cronoq.errors import UnsupportedError
from tests.released.sources import LATEST, released_path
from tests.sharding.conftest import Cluster, sharded

RELEASE = "72d0c2b"
PLAIN = TaskSpec("job", pool="llm", tags={"a": "b"}, tenant="t")
SEQUENCED = TaskSpec("job", pool="llm", sequence="s")


@pytest.fixture
async def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Cluster]:
    """Three shards, of which `gpu` with the pool `llm` runs 0.4, or the release in `param`."""
    path = released_path(getattr(request, "param", RELEASE))
    async with sharded() as made, asyncio.timeout(100):
        await made.stop("gpu")
        (tmp_path / "gpu.toml").write_text(made.config_text("gpu"))
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "cronoq_server", "--config", "gpu.toml"),
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": path},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        assert process.stdout is not None
        try:
            while b"server_ready" not in (line := await process.stdout.readline()):
                assert line
            await made.agree()
            yield made
        finally:
            process.terminate()
            await process.communicate()


async def test_sequences_do_not_reach_it(cluster: Cluster) -> None:
    """Neither directly, nor through a current server of another shard; other tasks do."""
    schedule = ScheduleSpec(name="s", cron="@daily", template=SEQUENCED)
    wanted = TaskFilter(pools=["llm"], sequence="s")
    async with Client(cluster.endpoint("gpu")) as direct, Client(cluster.endpoint("cpu")) as routed:
        for client in (direct, routed):
            refused, *others = await client.submit_many([SEQUENCED, *[PLAIN] * 5])
            assert isinstance(refused, UnsupportedError)
            assert refused.details["field"] == "sequence"
            assert all(isinstance(one, TaskHandle) for one in others)
            with pytest.raises(UnsupportedError, match="sequence"):
                await client.submit_batch([PLAIN, SEQUENCED])
            with pytest.raises(UnsupportedError, match="sequence"):
                await client.put_schedule(schedule)
        stored = [(task.tags, task.tenant) async for task in direct.list()]
        assert stored == [({"a": "b"}, "t")] * 10
        assert not await direct.schedules()

        for call in (direct.list(wanted).first, lambda: direct.failures(wanted)):
            with pytest.raises(UnsupportedError, match="sequence"):
                await call()
        pages = routed.list(wanted)
        assert (await pages.first(), pages.unavailable_shards) == ([], {"gpu"})


async def test_a_current_worker_starts_no_sequenced_subtask_there(cluster: Cluster) -> None:
    """The task fails, and says why. Leases in the older columns keep their tags."""
    worker = Worker(endpoint=cluster.endpoint("gpu"), pool="llm", slots=8)

    @worker.handler("job")
    async def job(_payload: None, attempt: Attempt) -> str:
        if attempt.key == "subtask":
            await attempt.subtask("child", sequence="s")
        if attempt.key == "compensation":
            await attempt.compensate("undo", "child", sequence="s")
        return attempt.tags["key"]

    async with Client(cluster.endpoint("gpu")) as client:
        keys = ["subtask", "compensation", "a", "b", "c"]
        await client.submit_batch(
            [TaskSpec("job", pool="llm", key=k, tags={"key": k}) for k in keys]
        )
        async with worker:
            results = await client.wait_many(keys)
        for result in results[:2]:
            assert result.status is TaskStatus.FAILED
            assert "sequence: unsupported" in result.message
        assert [client.decode(result) for result in results[2:]] == keys[2:]
        assert not await client.list(TaskFilter(pools=["llm"], kinds=["child"])).first()


@pytest.mark.parametrize("cluster", [LATEST], indirect=True)
async def test_the_latest_release_serves_as_a_shard(cluster: Cluster) -> None:
    """Sequenced tasks, listings and bulk cancels reach it through a current server."""
    async with Client(cluster.endpoint("cpu")) as client:
        head, behind, plain = await client.submit_batch([SEQUENCED, SEQUENCED, PLAIN])
        listed = [task async for task in client.list(TaskFilter(sequence="s"))]
        assert [task.id for task in listed] == [head.id, behind.id]
        assert listed[1].sequence_head == head.id
        assert (await client.bulk(BulkAction.CANCEL, TaskFilter(tenants=["t"]))).changed == 1
        assert [
            task.id async for task in client.list(TaskFilter(statuses=[TaskStatus.CANCELLED]))
        ] == [plain.id]
