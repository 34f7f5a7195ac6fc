"""What the installed SQL does without a server."""

from pathlib import Path

import asyncpg
import pytest

from cronoq_server import cli
from tests.outbox.rig import SUBMIT


async def test_rollback_and_savepoint_leave_nothing(shop):
    """Only the committed call has a row."""
    await shop.app.execute("BEGIN")
    await shop.submit()
    await shop.app.execute("ROLLBACK; BEGIN; SAVEPOINT s")
    await shop.submit()
    await shop.app.execute("ROLLBACK TO s")
    key = await shop.submit()
    await shop.app.execute("COMMIT")
    assert await shop.count() == 1
    found = await shop.app.fetchrow("SELECT task, reason FROM cronoq_outbox.find($1)", key)
    assert tuple(found) == ('{"kind":"job"}', None)


async def test_what_is_no_task_raises(shop):
    """A trigger cannot lose a task in silence."""
    long_key = '{"key":"%s"}' % ("k" * 1025)
    for text in None, "", "[]", "null", r'{"kind":"\u0000"}', r'{"kind":"\ud800"}', long_key:
        with pytest.raises(asyncpg.DataError):
            await shop.app.fetchval(SUBMIT, text)
    await shop.submit(payload="\0")
    assert await shop.count() == 1


async def test_temporary_objects_do_not_shadow_the_functions_names(shop):
    """The function runs with its owner's rights."""
    await shop.app.execute(
        "CREATE TEMP TABLE tasks (); CREATE TEMP TABLE json (); CREATE TEMP SEQUENCE ids START 99;"
        "CREATE FUNCTION pg_temp.to_hex(bigint) RETURNS text LANGUAGE sql AS $$SELECT 'x'$$"
    )
    assert (await shop.submit()).startswith("ob-1-")
    assert await shop.count() == 1


async def test_the_application_cannot_touch_the_tables(shop):
    """It has the two functions alone."""
    with pytest.raises(asyncpg.InsufficientPrivilegeError):
        await shop.app.execute("DELETE FROM cronoq_outbox.tasks")


async def test_the_command_removes_and_installs(shop, capsys):
    """Rows prevent the removal, and role names are quoted."""
    await shop.submit()
    assert cli.main(["outbox-sql", "--remove"]) == 0
    remove = capsys.readouterr().out
    with pytest.raises(asyncpg.ObjectInUseError):
        await shop.admin.execute(remove)
    await shop.admin.execute(f'DELETE FROM cronoq_outbox.tasks; {remove} CREATE ROLE "A ""b"')
    assert cli.main(["outbox-sql", "--app", 'A "b']) == 0
    await shop.admin.execute(capsys.readouterr().out + 'SET ROLE "A ""b"')
    assert await shop.submit(on=shop.admin, key="own") == "own"


async def sampled_secrets(shop):
    """Fills and analyzes both tables; returns how many columns then quote the customer."""
    await shop.submit_many(3, key="secret", tenant="secret")
    await shop.admin.execute("""
        INSERT INTO cronoq_outbox.refused
        SELECT *, 'invalid_field', 'secret' FROM cronoq_outbox.tasks ON CONFLICT DO NOTHING;
        ANALYZE cronoq_outbox.tasks, cronoq_outbox.refused
    """)
    return await shop.admin.fetchval("""
        SELECT count(*) FROM pg_stats WHERE schemaname = 'cronoq_outbox'
        AND concat(most_common_vals, histogram_bounds) LIKE '%secret%'
    """)


async def test_the_planner_samples_no_data_of_a_customer(shop):
    """No erasure could remove it, since the relay's role does not own the tables."""
    assert await sampled_secrets(shop) == 0


async def test_the_manual_removes_the_samples_of_an_older_outbox(shop):
    """Without rewriting a table or an index."""
    sql = (Path(__file__).parents[2] / "examples/outbox-samples.sql").read_text()
    await shop.admin.execute(sql.replace("STATISTICS 0", "STATISTICS -1"))
    assert await sampled_secrets(shop) == 7
    files = "SELECT relfilenode FROM pg_class WHERE relnamespace = 'cronoq_outbox'::regnamespace"
    before = sorted(await shop.admin.fetch(files))
    await shop.admin.execute(sql)
    assert await sampled_secrets(shop) == 0
    assert sorted(await shop.admin.fetch(files)) == before
