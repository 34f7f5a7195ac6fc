"""`cronoq erase` leaves no byte of a customer in the files of a running SQLite server."""

import asyncio
import random
import sqlite3
import subprocess
import sys
import threading
from contextlib import aclosing, closing

import pytest

from cronoq import Client, Dep, TaskSpec
from cronoq_server._proto import admin_pb2, tasks_pb2, workers_pb2
from cronoq_server.engine import SECOND
from cronoq_server.stores.base import TimeBase
from cronoq_server.stores.sqlite import new_keys, vacuum
from cronoq_server.stores.sqlite import store as sqlite_store
from cronoq_server.stores.sqlite.file import SqliteSettings
from tests.api.conftest import serving
from tests.cli.test_cli import Terminal
from tests.feeds.writer import LOG, Writer, block
from tests.sharding.conftest import sharded

ERASE = ("erase", "--tenant", "acme", "--yes")
COUNT = """
import contextlib, pathlib, sys
found = 0
for file in pathlib.Path(sys.argv[1]).rglob(sys.argv[2]):
    with contextlib.suppress(FileNotFoundError, IsADirectoryError):  # a journal comes and goes
        found += file.read_bytes().count(sys.argv[3].encode())
print(found)
"""


def store_in(folder):
    """The configuration of a SQLite store."""
    return f"[store]\nkind = 'sqlite'\npath = '{folder}/q.db'\nfull_sync = false\n"


def matches(folder, files, text):
    """Counts in another process: closing a file here would release the server's locks on it."""
    return int(subprocess.check_output([sys.executable, "-S", "-c", COUNT, folder, files, text]))


async def work_for_three_customers(edge, client):
    """Keys in random order make SQLite balance the pages of their index."""
    rng, specs = random.Random(1), []
    for _ in range(600):
        tenant = rng.choice(["acme", "acme", "globex", "initech"])
        key = f"{rng.getrandbits(32):08x}-{tenant * rng.randint(1, 30)}"
        specs.append(TaskSpec("job", tenant * rng.randint(1, 60), tenant=tenant, key=key))
    handles = await client.submit_batch(specs)
    tenants = {handle.id: spec.tenant for handle, spec in zip(handles, specs, strict=True)}
    writer = Writer(await edge.worker(slots=400))
    leases = await writer.worker.leases(400)
    await client.pause_pool("default")
    rng.shuffle(leases)
    await writer.send(*(block(one.task_id, LOG, 1, [tenants[one.task_id] * 20]) for one in leases))
    for number, lease in enumerate(leases, 1):
        output = tenants[lease.task_id] * rng.randint(1, 60)
        await writer.worker.complete(number, lease, output=output.encode())
    await writer.worker.receipt(len(leases))
    await writer.worker.close()


@pytest.mark.parametrize("keys", ["indexed", "being merged"])
async def test_no_byte_is_left_when_the_command_returns(tmp_path, capsys, monkeypatch, keys):
    """Deleting alone leaves some in an index whose pages were balanced, even after a checkpoint."""
    name, size = ("BATCH_MIN", 1000) if keys == "indexed" else ("MERGE_KEYS", 1)
    monkeypatch.setattr(new_keys, name, size)
    async with serving(store_in(tmp_path)) as edge, Client(str(edge.server.address)) as client:
        me = Terminal(edge, capsys)
        await work_for_three_customers(edge, client)
        await me.type(*ERASE, "--no-rewrite")
        assert me.code == 0
        with closing(sqlite3.connect(tmp_path / "q.db")) as db:
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        assert keys != "indexed" or matches(tmp_path, "q.db", "acme") > 0
        others = [task.id async for task in client.list()]
        assert (await me.ask(*ERASE))["left"] == []
        assert matches(tmp_path, "*.db*", "acme") == 0
        assert matches(tmp_path, "*.db*", "globex") > 0
        assert [task.id async for task in client.list()] == others


@pytest.mark.parametrize("has_ended", [False, True])
async def test_the_names_of_unrecorded_steps_are_erased(tmp_path, capsys, has_ended):
    """Only the `siblings` of another step's record hold them, and no call shows those."""
    async with serving(store_in(tmp_path)) as edge:
        worker = await edge.worker(slots=2, protocol_version=8)
        for number, tenant in enumerate(("globex", "acme"), 1):
            await edge.submit(tenant=tenant)
            (lease,) = await worker.leases(1)
            record = {"lease": lease.lease, "name": "label", "siblings": [f"debit-{tenant}"]}
            reports = workers_pb2.Reports(number=number, reports=[{"record": record}])
            if has_ended:
                reports.reports.add(fail={"lease": lease.lease, "permanent": True})
            else:
                wait = {"name": "approval", "signal": "go"}
                reports.reports.add(suspend={"lease": lease.lease, "waits": [wait]})
            await worker.say(reports=reports)
            await worker.receipt(number)
        assert matches(tmp_path, "*.db*", "debit-acme") > 0
        assert (await Terminal(edge, capsys).ask(*ERASE))["left"] == []
        assert matches(tmp_path, "*.db*", "debit-acme") == 0
        assert matches(tmp_path, "*.db*", "debit-globex") > 0


async def test_submits_wait_and_a_standby_keeps_off(tmp_path, monkeypatch):
    """The lease is not renewed meanwhile, and has its usual length again afterwards."""
    began, may_end = threading.Event(), threading.Event()

    def slow_vacuum(*arguments):
        began.set()
        may_end.wait(30)
        vacuum.vacuum(*arguments)

    monkeypatch.setattr(sqlite_store, "vacuum", slow_vacuum)
    clock = sqlite_store.SystemLeaseClock()
    standby = sqlite_store.SqliteStore(SqliteSettings(f"{tmp_path}/q.db"), clock=clock)

    async def leads_after(seconds):
        for mono in (0, seconds * SECOND):
            monkeypatch.setattr(clock, "mono", lambda mono=mono: mono)
            term = await standby.acquire_leadership("standby", 0, TimeBase())
        return term is not None

    async with serving(store_in(tmp_path)) as edge:
        scrub = asyncio.ensure_future(edge.admin.Scrub(admin_pb2.ScrubRequest()))
        await asyncio.to_thread(began.wait, 30)
        submit = asyncio.ensure_future(edge.submit())
        try:
            assert not await leads_after(40)
        finally:
            may_end.set()
            await standby.close()
        assert list((await scrub).left) == []
        assert await submit
        with closing(sqlite3.connect(tmp_path / "q.db")) as db:
            lease = sqlite_store.read_lease(db)
        assert (lease.epoch, lease.ttl) == (1, 10 * SECOND)


@pytest.mark.parametrize(
    ("name", "value", "advice"),
    [
        ("SPARE_BYTES", 1 << 60, "of free disk space"),
        ("BYTES_PER_S", 1, "can wait for a rewrite of only"),
        ("BUILD_SHARE", 0, "takes too long"),
    ],
)
async def test_a_rewrite_that_cannot_be_done_is_named(
    tmp_path, capsys, monkeypatch, name, value, advice
):
    """The tasks are deleted all the same, and the server goes on."""
    async with serving(store_in(tmp_path)) as edge:
        me = Terminal(edge, capsys)
        await edge.submit(tenant="acme")
        monkeypatch.setattr(vacuum, name, value)
        report = await me.ask(*ERASE)
        files = 2 if name == "SPARE_BYTES" else 1  # the figures have no time limit
        assert (me.code, report["tasks"], len(report["left"])) == (1, 1, files)
        assert all(advice in line for line in report["left"])
        assert await edge.submit()
        monkeypatch.undo()
        assert (await me.ask(*ERASE))["left"] == []


async def test_a_reader_that_keeps_old_pages_is_named(tmp_path, capsys):
    """Its snapshot is from before the erasure."""
    async with serving(f"{store_in(tmp_path)}busy_timeout_s = 0.2\n") as edge:
        me = Terminal(edge, capsys)
        await edge.submit(tenant="acme")
        with closing(sqlite3.connect(tmp_path / "q.db")) as db:
            db.executescript("BEGIN; SELECT count(*) FROM cronoq_tasks")
            (left,) = (await me.ask(*ERASE))["left"]
        assert "a transaction open" in left


async def test_every_shard_rewrites_its_file(tmp_path, capsys, monkeypatch):
    """What is left is named with its shard."""
    monkeypatch.setattr(vacuum, "BYTES_PER_S", 1)
    async with sharded(store_in(tmp_path).replace("q.db", "{shard}.db")) as cluster:
        report = await Terminal(cluster.edges["web"], capsys).ask(*ERASE)
        named = [line.split(":")[0] for line in report["left"]]
        assert sorted(named) == sorted(f"shard {name}" for name in cluster.servers)


async def test_watchers_and_other_owners_children_lose_the_key(tmp_path, capsys):
    """The watch still gets the end, and the child names its parent by id."""
    async with serving(store_in(tmp_path)) as edge, Client(str(edge.server.address)) as client:
        watch = edge.tasks.WatchBatches(tasks_pb2.WatchRequest(bookmarks=True))
        cursor = (await watch.read()).cursor
        parent = await client.submit("job", key="order-of-jane", tenant="acme")
        child = await client.submit("job", key="report", deps=[Dep("order-of-jane")])
        await Terminal(edge, capsys).type(*ERASE)
        watch.cancel()
        events = []
        async with aclosing(client.watch(after_cursor=cursor)) as resumed:
            while len(events) < 2:
                event = await anext(resumed)
                events.append((event.id, event.key or ""))
        assert events == [(parent.id, ""), (child.id, "report")]
        assert list((await client.detail(child)).spec.deps) == [Dep(parent.id)]
        assert matches(tmp_path, "q.db*", "order-of-jane") == 0


@pytest.mark.parametrize(
    ("options", "is_needed", "is_removed"),
    [
        (("--tenant", "acme"), False, True),
        (("--tag", "customer=acme"), False, True),
        (("--tenant", "acme"), True, False),
        (("--tenant", "acme", "--tag", "order=1"), False, False),
        (("--tag", "author=acme"), False, False),
    ],
)
async def test_a_stored_bucket_is_removed_unless_it_limits_others(
    tmp_path, capsys, options, is_needed, is_removed
):
    """Its level outlasts a failover, and so would its name. One that stays is named."""
    quota = "[[resources]]\nname = 'quota'\nkind = 'token_bucket'\nper_value = true\n"
    config = f"{store_in(tmp_path)}{quota}rate = 0.0001\nburst = 3\n"
    async with serving(config) as edge:
        worker, me = await edge.worker(slots=2), Terminal(edge, capsys)
        for tenant in ("acme", "other"):
            tags = {"customer": tenant, "order": "1"}
            await edge.submit(tenant=tenant, tags=tags, resources={f"quota:{tenant}": 1})
        await worker.complete(1, *await worker.leases(2))
        await worker.receipt(1)
        if is_needed:
            await edge.submit(delay_s=3600, resources={"quota:acme": 1})
        report = await me.ask("erase", *options, "--yes")
        assert not is_removed or matches(tmp_path, "q.db*", "quota:acme") == 0
    left = [line.split(": ")[0] for line in report["left"]]
    assert (me.code, left) == ((0, []) if is_removed else (1, ["resource quota:acme"]))
    async with serving(config) as edge, Client(str(edge.server.address)) as client:
        drawn = {one.name for one in await client.resources("quota:") if ":" in one.name}
    assert drawn == ({"quota:other"} if is_removed else {"quota:other", "quota:acme"})
