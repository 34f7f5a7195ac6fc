"""A move loses nothing, and never leaves two stores that can run the same task."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import Any

import asyncpg
import pytest

from cronoq import Client
from cronoq_server import config
from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.assembly import store_settings
from cronoq_server.engine.model import SECOND, Status, TaskSpec
from cronoq_server.engine.mutations import (
    BucketLevel,
    BucketsSaved,
    ChildLinked,
    DeclarationsChanged,
    Hold,
    HoldSaved,
    Mutation,
    OutputStored,
    RecoveredChunk,
    StatusChanged,
    StoredBranch,
    TaskDeleted,
    TaskInserted,
    TasksPruned,
    TreesChanged,
)
from cronoq_server.store_copy import tasks
from cronoq_server.store_copy.target import Target
from cronoq_server.stores import open_store
from cronoq_server.stores.base import Batch, FinishedQuery, TimeBase, Unavailable, Unusable
from cronoq_server.stores.sqlite.offline import open_existing
from cronoq_server.stores.sqlite.store import SqliteStore
from cronoq_server.testing.store_suite.specs import DECLARATIONS
from tests.api.conftest import serving
from tests.feeds.writer import LOG, block, read_all, running
from tests.released.stores.snapshot import read_rows
from tests.store_copy.conftest import Move, new_target
from tests.store_copy.test_released import without_positions
from tests.stores.pg import Cluster


class Interrupted(Exception):
    """Stands for the end of the process."""


def interrupt(*_: object) -> Any:
    """Raises `Interrupted`."""
    raise Interrupted


async def write(text: str, *batches: list[Mutation]) -> None:
    """Commits batches to the store of a configuration."""
    store = open_store(store_settings(config.parse(text)))
    term = await store.acquire_leadership("test", 0, TimeBase())
    assert term is not None
    for position, mutations in enumerate(batches, term.position + 1):
        batch = Batch(position)
        batch.add(mutations)
        await store.commit(term, batch)
    await store.release_leadership(term)
    await store.close()


def new(task_id: int, **fields: Any) -> TaskInserted:
    """A task of the default pool."""
    return TaskInserted(task_id, SECOND, TaskSpec(kind="k", pool="default", **fields))


def end(task_id: int, at_s: int, status: Status = Status.FAILED) -> StatusChanged:
    """The end of its first attempt."""
    return StatusChanged(
        task_id, status, 1, 3, at_s * SECOND, has_output=status == Status.SUCCEEDED
    )


async def with_logs(move: Move) -> tuple[int, int]:
    """Fills the source; returns a task that has succeeded with a log, and one that waits."""
    async with serving(move.source) as edge:
        done, writer = await running(edge)
        await writer.send(block(done, LOG, 1, ["a line"]))
        await writer.complete()
        await writer.worker.close()
        return done, await edge.submit()


async def assert_arrived(move: Move, done: int, waiting: int) -> None:
    """The target serves what `with_logs` wrote, and the source nothing."""
    async with serving(move.target) as edge:
        assert await read_all(edge, done) == ["a line"]
        assert await edge.status(waiting) == task_pb2.TASK_STATUS_READY
        assert await edge.submit() > waiting
    await assert_refused(move.source, "was moved")


async def assert_refused(text: str, message: str) -> None:
    """A server does not start."""
    with pytest.raises(Unusable, match=message):
        async with serving(text):
            pass


def test_every_stored_record_is_known() -> None:
    """A new kind of record has to be added to `tasks.settings_of`."""
    assert set(RecoveredChunk.__struct_fields__) == {
        *("live", "parents", "finished", "schedules", "paused_pools", "resized", "holds"),
        *("buckets", "trees", "declarations"),
    }


async def test_many_pages_of_mixed_tasks_arrive(move: Move, monkeypatch: Any) -> None:
    """Ends out of order, gaps from pruning and deletion, a hold, and a deleted highest id."""
    monkeypatch.setattr(tasks, "TASKS_PER_READ", 7)
    monkeypatch.setattr(tasks, "BATCH_ROWS", 40)
    rng = random.Random(5)
    inserts: list[Mutation] = [new(n, payload=b"%d" % n) for n in range(1, 301)]
    ended = rng.sample(range(1, 300), 200)
    ends: list[list[Mutation]] = [
        [end(n, 20 * at, Status.SUCCEEDED), OutputStored(n, b"out %d" % n, "")]
        for at, n in enumerate(ended)
    ]
    hold = Hold(301, "default", "", "orders", SECOND)
    await write(
        move.source,
        [*inserts, new(301, sequence="orders", hold_on_failure=True), new(302)],
        *ends,
        [end(301, 5000), HoldSaved(hold), end(302, 5000)],
        [BucketsSaved((BucketLevel("quota:acme", 5, SECOND),))],
        [TreesChanged((StoredBranch(302, 0, "default", has_handlers=True),))],
        [DeclarationsChanged(DECLARATIONS), ChildLinked(301, 302)],
        [TaskDeleted(302), TasksPruned(400 * SECOND, 1000, keep=(ended[0],))],
    )
    before = without_positions(await read_rows(move.source))
    await move.run()
    after = without_positions(await read_rows(move.target))
    assert after.pop("marks")[2] == before.pop("marks")[2] == 302
    assert after == before
    assert len(after["recovered"]["holds"]) == len(after["recovered"]["buckets"]) == 1
    assert len(after["recovered"]["trees"]) == 1
    assert len(after["recovered"]["declarations"]) == len(DECLARATIONS)


async def test_the_order_of_ends_decides_keys_and_pruning(move: Move) -> None:
    """Lower ids ended later, as after a redrive."""
    await write(
        move.source,
        [new(1), new(2, key="k"), new(3, key="k"), new(4)],
        *([end(task_id, at_s)] for task_id, at_s in ((4, 10), (3, 11), (2, 12), (1, 1000))),
    )
    await move.run()
    await write(move.target, [TasksPruned(11 * SECOND + 1, 1000)])
    store = open_store(store_settings(config.parse(move.target)))
    found = await store.find_finished(FinishedQuery(ids=(1, 3, 4), keys=("k",)))
    await store.close()
    assert sorted(task.task_id for task in found.tasks) == [1, 2]


@pytest.mark.parametrize("step", ["tasks copied", "log blocks copied", "tasks verified"])
async def test_an_interrupted_copy_starts_over(move: Move, cluster: Cluster, step: str) -> None:
    """Meanwhile only the source can be served. An application's table in the schema stays."""
    done, _ = await with_logs(move)
    with pytest.raises(Interrupted):
        await move.run(lambda what, *_: what == step and interrupt())
    await assert_refused(move.target, "has not finished")
    async with serving(move.source) as edge:
        later = await edge.submit()
    db, table = (
        await asyncpg.connect(cluster.url),
        f"{config.parse(move.target).store.schema}.cronoq_app",
    )
    await db.execute(f"CREATE TABLE {table} ()")
    await move.run()
    await db.execute(f"SELECT FROM {table}")
    await db.close()
    await assert_arrived(move, done, later)


async def test_the_last_step_is_finished_for_the_right_target_only(
    move: Move, cluster: Cluster, monkeypatch: Any
) -> None:
    """The source is marked by then, so nothing is copied again."""
    done, waiting = await with_logs(move)
    abandoned = Move(move.source, new_target(cluster.url))
    with pytest.raises(Interrupted):
        await abandoned.run(interrupt)
    with monkeypatch.context() as patch:
        patch.setattr(Target, "publish", interrupt)
        with pytest.raises(Interrupted):
            await move.run()
    await assert_refused(move.target, "has not finished")
    for other in abandoned, Move(move.source, new_target(cluster.url)):
        with pytest.raises(Unusable, match="already moved"):
            await other.run()
    await move.run(interrupt)
    await assert_arrived(move, done, waiting)
    with pytest.raises(Unusable, match="already moved"):
        await move.run()


async def test_leaders_are_refused(move: Move) -> None:
    """A target that was only started and stopped counts as empty."""
    done, waiting = await with_logs(move)
    for side in move:
        async with serving(side):
            with pytest.raises(Unavailable, match="a leader"):
                await move.run()
    await move.run()
    await assert_arrived(move, done, waiting)


async def test_a_copy_that_differs_is_never_served(
    move: Move, cluster: Cluster, monkeypatch: Any
) -> None:
    """An output changes between writing and verifying."""
    done, _ = await with_logs(move)
    verify = tasks.verify

    async def damage_then_verify(*arguments: Any) -> None:
        db = await asyncpg.connect(cluster.url)
        schema = config.parse(move.target).store.schema
        await db.execute(f"UPDATE {schema}.cronoq_ends SET content_type = 'other'")
        await db.close()
        await verify(*arguments)

    monkeypatch.setattr(tasks, "verify", damage_then_verify)
    with pytest.raises(Unusable, match=f"task {done} differs"):
        await move.run()
    await assert_refused(move.target, "has not finished")


async def test_a_task_whose_key_is_too_long_is_named(move: Move) -> None:
    """The key is random, since PostgreSQL compresses index entries."""
    async with serving(f"{move.source}[limits]\nmax_key_len = 4096\n") as edge:
        await edge.submit(key="short")
        task = await edge.submit(key=random.Random(0).randbytes(2000).hex())
    with pytest.raises(Unusable, match=rf"\[{task}\] have keys of more than 2692 bytes"):
        await move.run()


async def test_a_damaged_task_is_named_and_can_be_deleted(move: Move, tmp_path: Any) -> None:
    """Its copy would no longer be known as damaged."""
    done, waiting = await with_logs(move)
    db = open_existing(tmp_path / "queue.db")
    db.execute("UPDATE cronoq_tasks SET spec = x'c1' WHERE id = (SELECT min(id) FROM cronoq_tasks)")
    db.close()
    with pytest.raises(Unusable, match=rf"\[{done}\] are damaged"):
        await move.run()
    async with serving(move.source) as edge:
        await edge.tasks.Delete(tasks_pb2.DeleteRequest(task={"id": done}))
    await move.run()
    async with serving(move.target) as edge:
        await edge.status(waiting)


async def test_large_tasks_are_read_a_few_at_a_time(move: Move, monkeypatch: Any) -> None:
    """A page of payloads and outputs from both stores may not fit in memory."""
    monkeypatch.setattr(tasks, "BATCH_BYTES", 100_000)
    large, counts = bytes(40_000), []
    await write(
        move.source,
        [new(n, payload=large if n > 4 else b"") for n in range(1, 9)],
        *([end(n, n, Status.SUCCEEDED), OutputStored(n, large, "")] for n in range(1, 5)),
    )

    def counting(read: Any) -> Any:
        def counted(store: SqliteStore, ids: list[int]) -> Any:
            counts.append(len(ids))
            return read(store, ids)

        return counted

    for name in ("load_tasks", "load_outputs"):
        monkeypatch.setattr(SqliteStore, name, counting(getattr(SqliteStore, name)))
    await move.run()
    assert max(counts) == 2


async def test_a_full_temporary_directory_is_named(move: Move, monkeypatch: Any) -> None:
    """SQLite's message would point at the disk of the source."""
    ids = range(1, 1001)
    await write(move.source, [new(n) for n in ids], [end(n, 1) for n in ids])
    limit = "PRAGMA temp.max_page_count = 2"
    monkeypatch.setattr(tasks, "provide_scratch", lambda db: db.execute(limit).fetchall())
    with pytest.raises(Unavailable, match=r"disk is full.*SQLITE_TMPDIR"):
        await move.run()


async def test_a_link_to_missing_logs_is_refused(move: Move) -> None:
    """Their disk may come back, but they could not follow."""
    await with_logs(move)
    logs = Path(f"{config.parse(move.source).store.path}-logs")
    await asyncio.to_thread(logs.rename, logs.with_name("elsewhere"))
    await asyncio.to_thread(logs.symlink_to, "unmounted")
    with pytest.raises(Unusable, match="a link to nothing"):
        await move.run()


async def test_a_link_to_missing_figures_is_refused(move: Move) -> None:
    """A link to nothing looks like a store without figures."""
    await with_logs(move)
    figures = Path(f"{config.parse(move.source).store.path}-figures")
    await asyncio.to_thread(figures.unlink, missing_ok=True)
    await asyncio.to_thread(figures.symlink_to, "unmounted")
    with pytest.raises(Unusable, match="-figures is a link to nothing"):
        await move.run()


async def test_a_target_with_a_paused_kind_was_used(move: Move) -> None:
    """It has no task, but the copy would differ."""
    await with_logs(move)
    async with serving(move.target) as edge, Client(str(edge.server.address)) as client:
        await client.pause_kind("mail")
    with pytest.raises(Unusable, match="not empty"):
        await move.run()


async def test_starting_over_drops_nobodys_view(move: Move, cluster: Cluster) -> None:
    """It names the view instead."""
    await with_logs(move)
    with pytest.raises(Interrupted):
        await move.run(interrupt)
    db, schema = await asyncpg.connect(cluster.url), config.parse(move.target).store.schema
    await db.execute(f"CREATE VIEW {schema}.report AS SELECT kind FROM {schema}.cronoq_all_tasks")
    await db.close()
    with pytest.raises(Unusable, match="report depends on"):
        await move.run()
