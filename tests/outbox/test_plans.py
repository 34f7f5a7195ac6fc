"""Queries stay cheap when the statistics of a backlog mislead the planner."""

import json
from contextlib import closing

import pytest

from cronoq_server.outbox import database
from tests.stores.test_postgres_plans import handled, indexes

BACKLOG = 2000


@pytest.mark.parametrize("has_index_of_ids", [False, True])
async def test_a_batch_does_not_read_the_backlog(shop, has_index_of_ids):
    """The planner then expects one row, so reading a whole index seems as cheap as a search."""
    admin = shop.admin
    await admin.execute("ALTER TABLE cronoq_outbox.tasks SET (autovacuum_enabled = off)")
    if has_index_of_ids:
        await admin.execute("CREATE INDEX ON cronoq_outbox.tasks (pool, id)")
    await shop.submit()
    await admin.execute("DELETE FROM cronoq_outbox.tasks")
    await admin.execute("ANALYZE cronoq_outbox.tasks")
    await shop.submit_many(BACKLOG, kind="job")
    tx, id_ = await admin.fetchrow("SELECT tx::text, id::text FROM cronoq_outbox.tasks LIMIT 1")
    await admin.execute(database._BEGIN_INDEXED)
    for query, arguments in (database._FETCH_LISTED, ([tx], [id_])), (database._FETCH, (0, 0, 10)):
        explain = f"EXPLAIN (ANALYZE, FORMAT JSON) {query}"
        plan = json.loads(await admin.fetchval(explain, ["", "default"], *arguments))[0]["Plan"]
        assert "tasks_key" not in indexes(plan)
        assert handled(plan) < BACKLOG


async def test_a_lookup_does_not_read_the_duplicates_of_another_key(shop):
    """The planner then expects every key to match the whole table, and would scan it for each."""
    await shop.submit_many(BACKLOG, key="same")
    # As in an outbox that 0.5 has installed.
    await shop.admin.execute("ALTER TABLE cronoq_outbox.tasks ALTER key SET STATISTICS -1")
    await shop.admin.execute("ANALYZE cronoq_outbox.tasks")
    # The view fails a query that reads a row, as its cheaper condition is checked first.
    await shop.admin.execute("""
        CREATE FUNCTION cronoq_outbox.trap(bigint) RETURNS bool STABLE COST 0.001
        LANGUAGE plpgsql AS $$ BEGIN RAISE 'read a row'; END $$;
        ALTER TABLE cronoq_outbox.tasks RENAME TO backlog;
        CREATE VIEW cronoq_outbox.tasks AS
        SELECT * FROM cronoq_outbox.backlog WHERE cronoq_outbox.trap(id)
    """)
    with closing(database.Database(shop.url("cronoq"), 60)) as outbox:
        assert await outbox.find(["other"]) == []


async def test_a_key_is_found_by_its_index_although_keys_are_not_sampled(shop):
    """A cancel and the application's `find` run with the planner's default settings."""
    await shop.submit_many(BACKLOG, kind="job")
    await shop.admin.execute("ANALYZE cronoq_outbox.tasks")
    find = await shop.admin.fetchval(
        "SELECT prosrc FROM pg_proc WHERE oid = 'cronoq_outbox.find'::regproc"
    )
    for query, arguments in (find, ()), (database._WITHDRAW, ([""], [""])):
        explained = await shop.admin.fetchval(f"EXPLAIN (FORMAT JSON) {query}", "k", *arguments)
        assert "tasks_key" in indexes(json.loads(explained)[0]["Plan"])
