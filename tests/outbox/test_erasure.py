"""`cronoq erase` removes one customer from tasks, schedules, outboxes and logs, and nobody else."""

import asyncio
import json
import re
import shlex
from contextlib import closing

import asyncpg
import pytest

from cronoq import Attempt, Client, Dep, EdgeCond, ScheduleSpec, TaskSpec, Worker
from cronoq.cli.erase import Customer, Erasure
from cronoq.errors import InvalidFieldError
from cronoq_server.outbox.database import Database
from cronoq_server.outbox.erasure import BEGIN
from tests.api.web import browsing
from tests.cli.test_cli import Terminal
from tests.outbox.rig import POOLS, eventually, relaying, task_keys
from tests.sharding.conftest import sharded
from tools.check_text import ROOT

ACME = {"customer": "acme"}


async def test_the_commands_of_the_manual(shop, capsys):
    """Rows that wait behind a full pool go too, and so do refused ones."""
    manual = (ROOT / "docs/erasure.md").read_text()
    count, erase = (shlex.split(line) for line in re.findall(r"^cronoq (erase .*)", manual, re.M))
    async with relaying(POOLS + shop.outbox()) as (edge, client):
        me = Terminal(edge, capsys)
        await client.submit("job", key="filler", pool="small")
        for tenant in ("acme", "other"):
            await client.submit("job", key=tenant, tenant=tenant)
            await client.cancel(await client.submit("job", key=f"{tenant}-ended", tenant=tenant))
            template = TaskSpec("job", tenant=tenant)
            await client.put_schedule(ScheduleSpec(name=tenant, cron="@yearly", template=template))
            await shop.submit(tenant=tenant, pool="small")
            await shop.submit_many(1, tenant=tenant, priority="invalid")
        await shop.drained(left=2)
        counts = "tasks: 2 (1 live), schedules: 1, outbox rows: 2"
        assert (await me.type(*count)).strip() == f"found {counts}"
        await me.type("erase", "--tenant", "acme")
        assert (me.code, "pass --yes" in me.errors) == (2, True)
        assert (await me.type(*erase)).strip() == f"erased {counts}"
        assert me.code == 0
        assert await task_keys(client) == ["filler", "other", "other-ended"]
        assert [one.name for one in await client.schedules()] == ["other"]
        rows = " UNION ALL ".join(
            f"SELECT tenant FROM cronoq_outbox.{t}" for t in ("tasks", "refused")
        )
        assert [tenant for (tenant,) in await shop.admin.fetch(rows)] == ["other", "other"]


async def test_rows_match_by_all_tags_and_by_the_tenant_of_their_outbox(shop):
    """A row need not name the tenant that the configuration gives it."""
    for tags in (ACME, {**ACME, "region": "eu"}, {"customer": "other"}, {}):
        await shop.submit_many(1, tags=tags, priority="invalid")
    async with relaying(f"{POOLS}{shop.outbox()}tenant = 'shop'\n") as (edge, client):
        await shop.drained()
        for tenant, tags, count in (
            ("shop", {}, 4),
            ("other", {}, 0),
            ("", ACME, 2),
            ("shop", {**ACME, "region": "eu"}, 1),
        ):
            found = await client.erase_outbox_rows("shop", tenant=tenant, tags=tags, dry_run=True)
            assert found == count
        with pytest.raises(InvalidFieldError):
            await client.erase_outbox_rows("shop")
        async with browsing(edge) as web:
            answer = await web.post("/v1/outboxes/shop/drop", json={"matching": {"tags": ACME}})
        assert int(answer.json()["changed"]) == 2
    assert await shop.count("refused") == 2


async def test_a_row_that_is_being_refused_is_erased(shop):
    """It changes tables while the erasure waits for its lock."""
    refuse = (
        "WITH moved AS (DELETE FROM cronoq_outbox.tasks RETURNING *) "
        "INSERT INTO cronoq_outbox.refused SELECT *, 'invalid_field', '' FROM moved"
    )
    blocked = "SELECT 1 FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'"
    async with relaying(POOLS + shop.outbox()) as (_, client):
        await client.submit("job", key="filler", pool="small")
        await shop.submit(tenant="acme", pool="small")
        async with shop.admin.transaction():
            await shop.admin.execute(refuse)
            erasing = asyncio.create_task(client.erase_outbox_rows("shop", tenant="acme"))
            await eventually(lambda: shop.admin.fetchval(blocked))
        assert (await erasing, await shop.count("refused")) == (1, 0)


async def test_a_row_that_another_shard_retries_meanwhile_is_erased(shop):
    """It would return to the table that the erasure has already read."""
    blocked = "SELECT 1 FROM pg_locks WHERE NOT granted AND locktype = $1"
    await shop.submit_many(1, tenant="acme", priority="invalid")
    async with relaying(POOLS + shop.outbox()):
        await shop.drained()
    await shop.submit(tenant="acme")
    url = shop.url("relay")
    with closing(Database(url, 60)) as one, closing(Database(url, 60)) as other:
        async with shop.admin.transaction():
            await shop.admin.execute("SELECT FROM cronoq_outbox.tasks FOR UPDATE")
            erasing = asyncio.create_task(one.erase("acme", "", {}, dry_run=False))
            await eventually(lambda: shop.admin.fetchval(blocked, "transactionid"))
            retrying = asyncio.create_task(other.retry_refused(None))
            await eventually(lambda: retrying.done() or shop.admin.fetchval(blocked, "advisory"))
        assert (await erasing, await retrying) == (2, 0)


async def test_the_lock_of_an_erasure_has_an_idle_timeout(shop):
    """A frozen leader would otherwise block the erasures and retries of its successors."""
    await shop.admin.execute(BEGIN)
    timeout = await shop.admin.fetchval("SHOW idle_in_transaction_session_timeout")
    await shop.admin.execute("COMMIT")
    assert timeout == "30s"


async def test_no_statement_is_prepared_under_the_lock(shop, monkeypatch):
    """No timeout runs while PostgreSQL waits for a frozen leader to execute it."""
    locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = $1"
    prepare, held = asyncpg.Connection._get_statement, set()

    async def observe(connection, *args, **kwargs):
        if connection is database._connection:
            held.add(await shop.admin.fetchval(locks, connection.get_server_pid()))
        return await prepare(connection, *args, **kwargs)

    with closing(Database(shop.url("relay"), 60)) as database:
        monkeypatch.setattr(asyncpg.Connection, "_get_statement", observe)
        await database.erase("acme", "", ACME, dry_run=True)
        await database.erase("acme", "", ACME, dry_run=False)
        await database.retry_refused(["key"])
    assert held == {0}


async def test_rows_that_the_database_cannot_parse_match_by_their_tags(shop):
    """They were inserted by hand. A payload that looks like the tag does not count."""
    texts = {
        "nul": r'{"kind": "job", "payload": "\u0000", "tags": {"customer": "OWNER"}}',
        "half": r'{"kind": "job", "payload": "\ud800", "tags": {"customer": "OWNER"}}',
        "alike": r'{"payload": [{"customer": "acme"}, "\u0000"], "tags": {"customer": "OWNER"}}',
        "cut": '{"tags": {"customer": "OWNER"}, "payload": "',
        "deep": '{"tags": {"customer": "OWNER"}, "payload": ' + "[" * 100_000,
    }
    insert = (
        "INSERT INTO cronoq_outbox.refused "
        "VALUES (1, nextval('cronoq_outbox.ids'), now(), '', $1, '', $2, 'invalid_field', '')"
    )
    for owner in ("acme", "other"):
        for name, text in texts.items():
            await shop.admin.execute(insert, f"{owner}-{name}", text.replace("OWNER", owner))
    async with relaying(POOLS + shop.outbox()) as (_, client):
        assert await client.erase_outbox_rows("shop", tags=ACME, dry_run=True) == len(texts)
        assert await client.erase_outbox_rows("shop", tags=ACME) == len(texts)
    left = await shop.admin.fetch("SELECT key FROM cronoq_outbox.refused ORDER BY id")
    assert [key for (key,) in left] == [f"other-{name}" for name in texts]


async def test_an_outbox_that_is_down_is_named(shop, capsys):
    """The tasks are erased all the same."""
    await shop.admin.execute("DROP SCHEMA cronoq_outbox CASCADE")
    async with relaying(shop.outbox()) as (edge, client):
        me = Terminal(edge, capsys)
        await client.submit("job", tenant="acme")
        report = await me.ask("erase", "--tenant", "acme", "--yes")
        assert (me.code, report["tasks"]) == (1, 1)
        assert [line.split(":")[0] for line in report["left"]] == ["outbox shop"]


@pytest.fixture
async def nested(capsys):
    """A terminal and a client; `nest` starts a subtask `depth` deep, whose last one sleeps."""
    async with relaying("") as (edge, client):
        worker = Worker(endpoint=str(edge.server.address), slots=4)

        @worker.handler("nest")
        async def nest(depth: int, task: Attempt) -> None:
            await task.compensate("undo", TaskSpec("undo"))
            if depth:
                await task.subtask(
                    TaskSpec("nest", depth - 1, tags={"depth": str(depth - 1)}), name="next"
                )
            await task.sleep("long", 3600)

        async with worker:
            yield Terminal(edge, capsys), client


async def all_asleep(client, count):
    """Waits until so many tasks have a journal; returns their ids."""

    async def ids():
        found = [task.id async for task in client.list() if task.journal]
        return found if len(found) == count else None

    return await eventually(ids)


async def test_subtasks_are_followed_and_nothing_is_compensated(nested):
    """They do not inherit the tag; a compensation would be one more task."""
    me, client = nested
    await client.submit("nest", 2, tags=ACME)
    other = await client.submit("nest", 0)
    await all_asleep(client, 4)
    report = await me.ask("erase", "--tag", "customer=acme", "--yes")
    assert (me.code, report["tasks"], report["left"]) == (0, 3, [])
    assert [task.id async for task in client.list()] == [other.id]


async def test_what_another_customer_needs_is_named_and_found_again(nested):
    """The starter stays with its subtask, since only it has the tag."""
    me, client = nested
    await client.submit("nest", 1, tags=ACME)
    root, subtask = await all_asleep(client, 2)
    child = await client.submit("unserved", deps=[Dep(subtask, EdgeCond.ON_COMPLETE)])
    plan = (await me.ask("erase", "--tag", "customer=acme", "--dry-run"))["would_keep"]
    assert [line.split(":")[0] for line in plan] == [f"task {subtask}", f"task {root}"]
    report = await me.ask("erase", "--tag", "customer=acme", "--yes")
    assert me.code == 1
    assert [line.split(":")[0] for line in report["left"]] == [f"task {subtask}", f"task {root}"]
    await client.cancel(child)
    assert (await me.ask("erase", "--tag", "customer=acme", "--yes"))["tasks"] == 2
    assert (me.code, [task.id async for task in client.list()]) == (0, [child.id])


async def test_a_dry_run_keeps_no_parent_for_a_child_that_the_erasure_ends(nested):
    """A child that needs a cancelled task's success is skipped."""
    me, client = nested
    parent = await client.submit("unserved", key="parent", tenant="acme")
    for target in parent.id, "parent":
        await client.submit("unserved", deps=[Dep(target)])
    await client.submit("unserved", tenant="acme", deps=[Dep(parent.id, EdgeCond.ON_COMPLETE)])
    assert (await me.ask("erase", "--tenant", "acme", "--dry-run"))["would_keep"] == []
    assert (await me.ask("erase", "--tenant", "acme", "--yes"))["left"] == []


async def test_a_dry_run_reads_only_possible_parents(nested, monkeypatch):
    """Reading every task takes longer than the erasure. A shared child is judged once."""
    me, client = nested
    own = [await client.submit("unserved", key=key, tenant="acme") for key in "abc"]
    deps = [Dep(target, EdgeCond.ON_COMPLETE) for target in ("a", own[1].id)]
    child = await client.submit("unserved", deps=deps)
    reads, detail = [], Client.detail

    async def counted(self, task_id):
        reads.append(task_id)
        return await detail(self, task_id)

    monkeypatch.setattr(Client, "detail", counted)
    assert len((await me.ask("erase", "--tenant", "acme", "--dry-run"))["would_keep"]) == 2
    assert sorted(reads) == [own[0].id, own[1].id, child.id, child.id]


async def test_a_starter_that_does_not_match_is_named(nested):
    """Its journal holds what the subtask returned."""
    me, client = nested
    await client.submit("nest", 1)
    root, _ = await all_asleep(client, 2)
    report = await me.ask("erase", "--tag", "depth=0", "--yes")
    assert (me.code, [line.split(":")[0] for line in report["left"]]) == (1, [f"task {root}"])


@pytest.mark.parametrize(
    "options",
    [[], ["--tenant", ""], ["--tag", "customer="], ["--tenant", "a", "--tenant", "b"]],
    ids=str,
)
async def test_an_unclear_selection_is_refused(options, capsys):
    """An unset shell variable must not erase everybody."""
    async with relaying("") as (edge, client):
        me = Terminal(edge, capsys)
        await client.submit("job", key="kept")
        await me.type("erase", *options, "--yes")
        assert (me.code, await task_keys(client)) == (2, ["kept"])


async def orphan(client, tags):
    """Leaves a subtask and its own subtask of a starter that is deleted; returns their ids."""
    known = {task.id async for task in client.list()}
    await client.submit("nest", 2, tags=tags)
    root, *subtasks = sorted(set(await all_asleep(client, len(known) + 3)) - known)
    await client.cancel(root, force=True)
    await client.delete(root)
    return subtasks


async def test_the_subtasks_of_a_starter_that_is_gone_are_found(nested):
    """Those of other starters stay, and are not named."""
    me, client = nested
    await orphan(client, ACME)
    others = [*await orphan(client, {"customer": "other"}), *await orphan(client, {})]
    for mode in ("--dry-run", "--yes"):
        report = await me.ask("erase", "--tag", "customer=acme", mode)
        assert (me.code, report["tasks"], report["left"]) == (0, 2, [])
    assert [task.id async for task in client.list()] == others


async def test_marks_of_different_starters_delete_nothing(nested):
    """No starter had both tags, although the subtask has both marks."""
    me, client = nested
    middle, inner = await orphan(client, ACME)
    await client.delete(middle)
    report = await me.ask("erase", "--tag", "customer=acme", "--tag", "depth=1", "--yes")
    assert (report["tasks"], [task.id async for task in client.list()]) == (0, [inner])
    assert report["left"] == []
    await orphan(client, {**ACME, "region": "eu"})
    report = await me.ask("erase", "--tag", "customer=acme", "--tag", "region=eu", "--yes")
    assert (report["tasks"], report["left"]) == (2, [])


async def test_a_subtask_without_marks_whose_starter_is_gone_is_named(nested, monkeypatch):
    """As from a server up to 0.5.1. Nothing says whose it is, unless it has another value."""
    monkeypatch.setattr("cronoq_server.engine.steps.subtasks.inherited_marks", lambda _: b"")
    me, client = nested
    subtask, _ = await orphan(client, ACME)
    for mode in ("--dry-run", "--yes"):
        report = await me.ask("erase", "--tag", "customer=acme", mode)
        assert (me.code, [line.split(":")[0] for line in report["left"]]) == (
            1,
            [f"task {subtask}"],
        )
    assert (await me.ask("erase", "--tag", "depth=7", "--yes"))["left"] == []


async def test_the_parents_of_other_customers_rows_are_kept_and_named(shop, capsys):
    """By key or id, and through a row that is kept. That one runs only if it is retried."""
    async with relaying(POOLS + shop.outbox()) as (edge, client):
        me = Terminal(edge, capsys)
        await client.submit("job", key="filler", pool="small")
        a, b, c, _ = [(await client.submit("job", key=key, tenant="acme")).id for key in "abcd"]
        rows = {"acme-1": "c", "acme-2": "d", "other-1": "a", "other-2": b, "other-3": "acme-1"}
        for key, parent in rows.items():
            deps = [Dep(parent, EdgeCond.ON_COMPLETE)]
            await shop.submit(key=key, tenant=key[:-2], pool="small", deps=deps)
        plan = await me.ask("erase", "--tenant", "acme", "--dry-run")
        assert (me.code, plan["outbox_rows"], await shop.count("refused")) == (0, 2, 0)
        report = await me.ask("erase", "--tenant", "acme", "--yes")
        assert (me.code, report["tasks"], report["outbox_rows"]) == (1, 1, 1)
        assert sorted(plan["would_keep"]) == sorted(report["left"])
        left = dict(line.split(": ", 1) for line in report["left"])
        assert {what: why.split("'")[1] for what, why in left.items()} == {
            "row 'acme-1' of outbox shop": "other-3",
            f"task {a}": "other-1",
            f"task {b}": "other-2",
            f"task {c}": "acme-1",
        }
        assert (await shop.count(), await shop.count("refused")) == (3, 1)
        assert await client.retry_outbox("shop", ["acme-1"]) == 1
        await client.cancel("filler")
        for left in reversed(range(4)):  # The relay may have read past the row that is retried.
            await shop.drained(left=left)
            await client.cancel((await task_keys(client))[-1])
        await me.ask("erase", "--tenant", "acme", "--yes")
        assert (me.code, await task_keys(client)) == (0, ["filler", *list(rows)[2:]])


@pytest.mark.parametrize(
    ("obstacle", "erased_rows", "cause"),
    [
        (
            "ALTER TABLE cronoq_outbox.tasks ENABLE ROW LEVEL SECURITY;"
            "CREATE POLICY shown ON cronoq_outbox.tasks USING (pool <> 'hidden')",
            1,
            "row-level security",
        ),
        (
            "CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';"
            "CREATE TRIGGER keep BEFORE DELETE ON cronoq_outbox.tasks "
            "FOR EACH ROW EXECUTE FUNCTION keep()",
            0,
            "a trigger or rule",
        ),
    ],
    ids=["policy", "trigger"],
)
async def test_an_outbox_that_is_not_erased_whole_keeps_its_parents(
    shop, capsys, obstacle, erased_rows, cause
):
    """The erasure names it, and counts the rows that it could delete."""
    await shop.admin.execute(obstacle)
    async with relaying(POOLS + shop.outbox()) as (edge, client):
        me = Terminal(edge, capsys)
        await client.submit("job", key="filler", pool="small")
        parent = await client.submit("job", key="parent", tenant="acme")
        await shop.submit(tenant="other", pool="small", deps=[Dep("parent", EdgeCond.ON_COMPLETE)])
        await shop.submit(tenant="acme", pool="small")
        report = await me.ask("erase", "--tenant", "acme", "--yes")
    left = dict(line.split(": ", 1) for line in report["left"])
    assert (me.code, report["tasks"], report["outbox_rows"]) == (1, 0, erased_rows)
    assert left.keys() == {"outbox shop", f"task {parent.id}"}
    assert cause in left["outbox shop"]


async def test_a_refused_row_keeps_its_parent_until_it_is_dropped(shop, capsys):
    """It holds the key too. Dependencies that cannot be read keep nothing."""
    insert = (
        "INSERT INTO cronoq_outbox.refused "
        "VALUES (1, nextval('cronoq_outbox.ids'), now(), '', 'row', '', $1, 'invalid_field', '')"
    )
    for deps in ("[", "5}", '[1, {"id": "x"}]}', r'[{"key": 7}, {"key": "\u0000"}]}'):
        await shop.admin.execute(insert, '{"deps": ' + deps)
    async with relaying(POOLS + shop.outbox()) as (edge, client):
        me = Terminal(edge, capsys)
        await client.submit("job", key="7", tags=ACME)
        for code, erased in (1, 0), (0, 1):
            report = await me.ask("erase", "--tag", "customer=acme", "--yes")
            assert (me.code, report["tasks"]) == (code, erased)
            await client.drop_outbox("shop", None)


async def test_an_erasure_reads_the_dependencies_only_when_it_must(shop, monkeypatch):
    """That takes seconds with a backlog. A customer without rows needs it only for the tasks."""
    read, calls = Database.dependents, []
    monkeypatch.setattr(Database, "dependents", lambda *args: calls.append(1) or read(*args))
    async with relaying(shop.outbox()) as (_, client):
        await client.submit("job", tenant="acme")
        report = await Erasure(client, Customer("acme", {})).erase(rewrite=False)
    assert (report.counts["tasks"], len(calls)) == (1, 1)


async def test_a_kept_row_of_another_shard_does_not_run(shop):
    """Each erasure names it and its parent, until the row that needs them is gone."""
    config = "[limits]\nmax_pending_total = 1\n" + shop.outbox()
    async with sharded(config) as shards, Client(shards.endpoint("web")) as client:
        await client.cancel(await client.submit("job", key="a", pool="llm", tenant="acme"))
        await client.submit("job", pool="llm")
        for key, tenant, parent in ("b", "acme", "a"), ("c", "other", "b"):
            deps = [Dep(parent, EdgeCond.ON_COMPLETE)]
            await shop.submit(key=key, pool="llm", tenant=tenant, deps=deps)
        for _ in range(2):
            report = await Erasure(client, Customer("acme", {})).erase(rewrite=False)
            assert (len(report.left), await shop.count("refused")) == (2, 1)
        await shop.admin.execute("DELETE FROM cronoq_outbox.tasks")
        report = await Erasure(client, Customer("acme", {})).erase(rewrite=False)
        assert (report.left, report.counts["tasks"], await shop.count("refused")) == ([], 1, 0)


async def test_a_row_keeps_no_parent_by_a_key_of_another_shard(shop):
    """Neither a task nor a row. An unknown pool may still be added to any shard."""
    async with sharded(shop.outbox()) as shards, Client(shards.endpoint("web")) as client:
        ids = {}
        for pool in "mail", "llm":
            for key in "a", "b", "c":
                ids[pool, key] = (await client.submit("job", key=key, pool=pool, tenant="acme")).id
        for key, pool, tenant, parents in (
            ("row", "mail", "acme", []),
            ("row", "llm", "acme", ["b"]),
            ("child", "", "other", ["a", "row"]),
            ("early", "unknown", "other", ["c"]),
        ):
            await shop.admin.execute(
                "INSERT INTO cronoq_outbox.refused VALUES "
                "(1, nextval('cronoq_outbox.ids'), now(), $1, $2, $3, $4, 'invalid_field', '')",
                pool,
                key,
                tenant,
                json.dumps({"deps": [{"key": one} for one in parents]}),
            )
        report = await Erasure(client, Customer("acme", {})).erase(rewrite=False)
        kept = [task.id async for task in client.list()]
        assert kept == [ids["mail", "a"], ids["mail", "c"], ids["llm", "c"]]
        assert (len(report.left), report.counts["outbox_rows"]) == (4, 1)
