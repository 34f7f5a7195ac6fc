"""Rows with a sequence are admitted by id, whatever their transactions and the relay's cursor."""

import asyncio
import json
import random

import pytest

from cronoq import TaskStatus
from cronoq_server.outbox import relay
from cronoq_server.outbox.database import Database
from tests.outbox.rig import POOLS, SUBMIT, eventually, relaying, task_keys

LOCK = "UPDATE accounts SET n = n + 1 WHERE id = $1 RETURNING n"


@pytest.fixture
async def accounts(shop):
    """A table with three rows to lock."""
    await shop.admin.execute(
        "DROP TABLE IF EXISTS accounts;"
        "CREATE TABLE accounts AS SELECT id, 0 AS n FROM generate_series(0, 2) id;"
        "GRANT ALL ON accounts TO app"
    )


async def submit(connection, key, **fields):
    """Writes one row as SQL would."""
    return await connection.fetchval(SUBMIT, json.dumps({"key": key, **fields}))


@pytest.mark.usefixtures("accounts")
@pytest.mark.parametrize("has_index", [False, True])
async def test_two_transactions_that_lock_one_row_keep_their_order(shop, monkeypatch, has_index):
    """The older transaction gets the lock second, and several listings lie between them."""
    monkeypatch.setattr(relay, "BATCH_MAX", 4)
    monkeypatch.setattr(relay, "LISTING_MAX", 6)
    if has_index:
        await shop.admin.execute("CREATE INDEX ON cronoq_outbox.tasks (pool, id)")
    older, newer = await shop.connect(), await shop.connect()
    await older.execute("BEGIN; SELECT txid_current()")
    between = await shop.submit_many(20)
    async with newer.transaction():
        await newer.execute(LOCK, 0)
        waiting = asyncio.ensure_future(older.execute(LOCK, 0))
        await submit(newer, "first", sequence="7", pool="default")
    await waiting
    await older.execute(SUBMIT, '{"key": "second", "s\\u0065quence": 7}')
    await older.execute("COMMIT")
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained()
        assert await task_keys(client) == [*between, "first", "second"]


@pytest.mark.usefixtures("accounts")
async def test_late_commit_behind_the_cursor_comes_first(shop, monkeypatch):
    """The cursor has passed its transaction, and no scan rewinds it."""
    slow = await shop.connect()
    await slow.execute("BEGIN")
    await slow.execute(LOCK, 0)
    await submit(slow, "first", sequence="s")
    await submit(shop.app, "other")
    scan = relay.Relay._scan

    async def scan_once(self):
        if not self._queues:
            await scan(self)

    monkeypatch.setattr(relay.Relay, "_scan", scan_once)
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained()
        await slow.execute("COMMIT")
        await submit(shop.app, "second", sequence="s")
        await eventually(lambda: _has(client, "second"))
        assert await task_keys(client) == ["other", "first", "second"]


async def _has(client, key):
    return key in await task_keys(client)


@pytest.mark.usefixtures("accounts")
async def test_writers_that_contend_for_rows(shop, monkeypatch):
    """Each numbers its task under a row lock; some roll back, and the relay's connection is cut."""
    monkeypatch.setattr(relay, "BATCH_MAX", 4)
    rng = random.Random(1)
    cut = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'relay'"

    async def write(connection):
        for _ in range(15):
            await connection.execute(f"BEGIN; SELECT txid_current(), pg_sleep({rng.random() / 30})")
            number = await connection.fetchval(LOCK, account := rng.randrange(3))
            await submit(connection, f"{account} {number}", sequence=account)
            await connection.execute(rng.choice(["COMMIT", "COMMIT", "ABORT"]))

    async with relaying(shop.outbox(poll_s=0.05)) as (_, client):
        writing = asyncio.gather(*map(write, [await shop.connect() for _ in range(20)]))
        while not (await asyncio.wait({writing}, timeout=0.2))[0]:
            await shop.admin.execute(cut)
        await writing
        await shop.drained()
        keys = [tuple(map(int, key.split())) for key in await task_keys(client)]
    for account, last in await shop.admin.fetch("SELECT id, n FROM accounts"):
        assert [n for one, n in keys if one == account] == list(range(1, last + 1))


@pytest.mark.parametrize("bound", ["", "tenant = 't'"])
async def test_no_row_passes_a_deferred_row_of_its_sequence(shop, monkeypatch, bound):
    """More rows wait behind it than a listing holds; other sequences and plain rows go on."""
    monkeypatch.setattr(relay, "BATCH_MAX", 4)
    monkeypatch.setattr(relay, "LISTING_MAX", 6)
    await submit(shop.app, "head", sequence="s", deps=[{"key": "parent"}])
    behind = await shop.submit_many(20, sequence="s")
    free = [await submit(shop.app, "other", sequence="o"), await submit(shop.app, "plain")]
    async with relaying(shop.outbox() + bound) as (_, client):
        await shop.drained(left=21)
        behind.append(await submit(shop.app, "late", sequence="s"))
        await submit(shop.app, "parent")
        await shop.drained()
        assert await task_keys(client) == [*free, "parent", "head", *behind]


async def test_a_deferred_row_does_not_hold_another_tenants_sequence(shop):
    """The name is the same."""
    await submit(shop.app, "a", sequence="s", tenant="a", deps=[{"key": "parent"}])
    await submit(shop.app, "b", sequence="s", tenant="b")
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained(left=1)
        assert await task_keys(client) == ["b"]


async def test_the_sequence_goes_on_after_a_refused_row(shop, monkeypatch):
    """One is invalid, one names an unknown resource, and one depends on a row behind it."""
    monkeypatch.setattr(relay, "GRACE_S", 0.05)
    for key, fields in {
        "invalid": {"priority": "?"},
        "1": {},
        "unknown": {"resources": {"typo": 1}},
        "2": {},
        "cycle": {"deps": [{"key": "3"}]},
        "3": {},
    }.items():
        await submit(shop.app, key, sequence="s", **fields)
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained()
        assert await task_keys(client) == ["1", "2", "3"]
    assert dict(await shop.admin.fetch("SELECT key, reason FROM cronoq_outbox.refused")) == {
        "invalid": "invalid_field",
        "unknown": "resource_unknown",
        "cycle": "dependency_unknown",
    }


@pytest.mark.parametrize(
    "fault", [{"priority": "?"}, {"resources": {"gpu": 2}}], ids=["reader", "engine"]
)
async def test_a_refused_row_does_not_reorder_its_transaction(shop, fault):
    """No later row passes its successor, or takes that one's key."""
    async with shop.app.transaction():
        await submit(shop.app, "invalid", sequence="s", **fault)
        await submit(shop.app, "1", sequence="s", kind="original")
        await submit(shop.app, "2")
        await submit(shop.app, "3", sequence="other", hold_on_failure=True)
        await submit(shop.app, "1", kind="duplicate")
    gpu = '[[resources]]\nname = "gpu"\npermits = 1\n'
    async with relaying(gpu + shop.outbox()) as (_, client):
        await shop.drained()
        assert await task_keys(client) == ["1", "2", "3"]
        assert (await client.get("1")).kind == "original"
    assert list(await reasons(shop)) == ["invalid"]


async def test_invalid_rows_of_one_sequence_are_refused_together(shop, caplog):
    """A batch for each would hold up the pool and flood the log."""
    await shop.submit_many(20, sequence="s", priority="?")
    await submit(shop.app, "valid", sequence="s")
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained()
        assert await task_keys(client) == ["valid"]
    assert [getattr(one, "action", "") for one in caplog.records].count("outbox_rows_refused") == 1


async def test_a_refusal_does_not_read_the_whole_backlog(shop, monkeypatch):
    """Each of these rows takes a batch, so that would be quadratic."""
    reads, waiting_keys = [], Database.waiting_keys

    async def counted(database, limit, before):
        reads.append(limit)
        return await waiting_keys(database, limit, before)

    monkeypatch.setattr(Database, "waiting_keys", counted)
    monkeypatch.setattr(relay, "COUNT_EVERY_S", 3600)
    await shop.submit_many(5, sequence="s", resources={"gpu": 2})
    async with relaying('[[resources]]\nname = "gpu"\npermits = 1\n' + shop.outbox()):
        await shop.drained()
    assert len(reads) == 1


async def reasons(shop):
    """Those of the refused rows, by key."""
    return dict(await shop.admin.fetch("SELECT key, reason FROM cronoq_outbox.refused"))


@pytest.mark.parametrize("fault", [{"priority": "?"}, {"kind": {}}, {"resources": {"typo": 1}}])
async def test_no_row_with_a_hold_passes_a_refused_row(shop, monkeypatch, fault):
    """Neither in its batch, nor under a later leader. Rows without a hold and other tenants do."""
    monkeypatch.setattr(relay, "GRACE_S", 0.05)
    held = {"sequence": "s", "hold_on_failure": True}
    await submit(shop.app, "1", **held)
    await submit(shop.app, "2", **held, **fault)
    await submit(shop.app, "3", **held)
    await submit(shop.app, "no hold", sequence="s")
    await submit(shop.app, "other tenant", tenant="t", **held)
    config = shop.store() + shop.outbox()
    async with relaying(config):
        await shop.drained()
    await submit(shop.app, "4", **held)
    async with relaying(config) as (_, client):
        await shop.drained()
        found = await reasons(shop)
        assert found.pop("2") != "predecessor_refused"
        assert found == dict.fromkeys("34", "predecessor_refused")

        await client.drop_outbox("shop", ["2"])
        await submit(shop.app, "5", **held)
        await shop.drained()
        assert await reasons(shop) == dict.fromkeys("345", "predecessor_refused")

        await client.retry_outbox("shop", ["3", "4", "5"])
        await shop.drained()
        keys = await task_keys(client)
    assert [key for key in keys if key != "other tenant"] == ["1", "no hold", "3", "4", "5"]
    assert "other tenant" in keys


async def test_the_redrive_of_a_superseding_row_warns(shop, caplog):
    """It may replace newer state with its own."""
    await submit(shop.app, "plain", sequence="s")
    await submit(shop.app, "old", sequence="s", supersede="waiting")
    await shop.admin.execute(
        "WITH moved AS (DELETE FROM cronoq_outbox.tasks RETURNING *) "
        "INSERT INTO cronoq_outbox.refused SELECT *, 'pool_unknown', '' FROM moved"
    )
    async with relaying(shop.outbox()) as (_, client):
        assert await client.retry_outbox("shop", ["plain"]) == 1
        assert "newer tasks" not in caplog.text
        assert await client.retry_outbox("shop", None) == 1
        assert "newer tasks" in caplog.text


async def test_a_row_that_is_redriven_after_a_listing_still_comes_first(shop, monkeypatch):
    """The listing lacks it, and it is no longer refused when the batch is checked."""
    held = {"sequence": "s", "hold_on_failure": True}
    await submit(shop.app, "1", **held)
    await shop.admin.execute(
        "WITH moved AS (DELETE FROM cronoq_outbox.tasks RETURNING *) "
        "INSERT INTO cronoq_outbox.refused SELECT *, 'pool_unknown', '' FROM moved"
    )
    await submit(shop.app, "2", **held)
    rows_at = Database.rows_at

    async def redrive_first(self, *arguments):
        await self.retry_refused(None)
        return await rows_at(self, *arguments)

    monkeypatch.setattr(Database, "rows_at", redrive_first)
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained()
        assert await task_keys(client) == ["1", "2"]


@pytest.mark.parametrize("text", ["[" * 100_000, "{", "7"], ids=["deep", "cut off", "scalar"])
async def test_a_refused_row_that_postgres_cannot_parse_stops_nothing(shop, text):
    """Only a row written by hand has such a text."""
    await shop.admin.execute(
        "INSERT INTO cronoq_outbox.refused VALUES (1, 0, now(), '', 'bad', '', $1, 'any', '')", text
    )
    await submit(shop.app, "held", sequence="s", hold_on_failure=True)
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained()
        assert await task_keys(client) == ["held"]


async def test_order_through_a_full_pool(shop):
    """The pool takes one task at a time."""
    keys = await shop.submit_many(5, sequence="s", pool="small")
    async with relaying(POOLS + shop.outbox()) as (_, client):
        for count, key in enumerate(keys, 1):
            await shop.drained(left=len(keys) - count)
            assert await task_keys(client) == keys[:count]
            await client.cancel(key)


async def test_max_delay_counts_from_the_oldest_call(shop):
    """The first row is 20 minutes old, so 10 of its 30 are left for the row that replaces it."""
    debounce = {"sequence": "s", "supersede": "waiting", "delay_s": 1500, "max_delay_s": 1800}
    await submit(shop.app, "old", **debounce)
    await shop.admin.execute("UPDATE cronoq_outbox.tasks SET at = at - interval '1200 s'")
    await submit(shop.app, "new", **debounce)
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained()
        assert (await client.get("old")).status == TaskStatus.CANCELLED
        task = await client.get("new")
    assert 500 < (task.next_run_at - task.created_at).total_seconds() <= 600


@pytest.mark.parametrize("sequence", [None, "s"])
async def test_rows_with_one_id_do_not_share_a_refusal(shop, sequence):
    """Logical replication copies rows, but not the counter of their ids."""
    await submit(shop.app, "invalid", unknown_field=1)
    await shop.admin.execute("ALTER SEQUENCE cronoq_outbox.ids RESTART")
    keys = [await submit(shop.app, key, sequence=sequence) for key in ("first", "second")]
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained()
        assert await task_keys(client) == keys
    assert await shop.count("refused") == 1


@pytest.mark.parametrize(
    ("change", "alerts"),
    [
        ("SELECT", 0),
        ("ALTER SEQUENCE cronoq_outbox.ids RESTART", 1),
        ("REVOKE ALL ON SEQUENCE cronoq_outbox.ids FROM relay", 0),
    ],
)
async def test_a_counter_behind_the_rows_is_reported(shop, caplog, change, alerts):
    """The relay goes on, as it does if it may not read the counter."""
    await submit(shop.app, "old", sequence="s")
    await shop.admin.execute(change)
    async with relaying(shop.outbox()):
        await shop.drained()
    actions = [getattr(record, "action", "") for record in caplog.records]
    assert actions.count("outbox_ids_behind") == alerts


async def test_a_late_commit_does_not_wait_for_the_retry_of_deferred_rows(shop, monkeypatch):
    """Many of those put off the cursor's rewind for minutes."""
    monkeypatch.setattr(relay, "DEFERRED_ROW_S", 3600)
    slow = await shop.connect()
    await slow.execute("BEGIN")
    await submit(slow, "late")
    for key in ("orphan", "withdrawn"):
        await submit(shop.app, key, deps=[{"key": "unknown"}])
    await submit(shop.app, "other")
    async with relaying(shop.outbox()) as (_, client):
        await eventually(lambda: _has(client, "other"))
        await client.cancel("withdrawn")
        await slow.execute("COMMIT")
        await eventually(lambda: _has(client, "late"))
        assert await reasons(shop) == {}
