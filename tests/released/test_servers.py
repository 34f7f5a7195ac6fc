"""The server of release 0.4 ignores unknown fields, so sequence options must never reach it.

It runs from the repository's history, as the shard `gpu` beside current servers.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import zipfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cronoq import (
    Attempt,
    Client,
    ScheduleSpec,
    TaskFilter,
    TaskHandle,
    TaskSpec,
    TaskStatus,
    Worker,
)
from cronoq.errors import UnsupportedError
from tests.sharding.conftest import Cluster, sharded

RELEASE = "72d0c2b"
SOURCES = ("server/src", "sdk-python/src")
PLAIN = TaskSpec("job", pool="llm", tags={"a": "b"}, tenant="t")
SEQUENCED = TaskSpec("job", pool="llm", sequence="s")


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The sources of the release."""
    tree = tmp_path_factory.mktemp("released")
    command = ["git", "archive", f"--output={tree / 'sources.zip'}", RELEASE, *SOURCES]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True)
    with zipfile.ZipFile(tree / "sources.zip") as archive:
        archive.extractall(tree)
    return tree


@pytest.fixture
async def cluster(released: Path) -> AsyncIterator[Cluster]:
    """Three shards, of which `gpu` with the pool `llm` has not been upgraded."""
    async with sharded() as made, asyncio.timeout(100):
        await made.stop("gpu")
        (released / "gpu.toml").write_text(made.config_text("gpu"))
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "cronoq_server", "--config", "gpu.toml"),
            cwd=released,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(SOURCES)},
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
