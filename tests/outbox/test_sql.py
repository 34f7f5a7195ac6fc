"""What the installed SQL does without a server."""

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
