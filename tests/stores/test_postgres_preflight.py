"""Logins and privileges: what ends a start, and what a running server waits for."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
from msgspec.structs import replace

from cronoq_server.stores import StoreSettings
from cronoq_server.stores.base import Fenced, Unavailable, Unusable
from cronoq_server.stores.blocks import BLOCK
from cronoq_server.stores.postgres import privileges, reads, samples
from cronoq_server.stores.postgres import session as pg_session
from cronoq_server.stores.postgres.session import quoted
from cronoq_server.stores.postgres.stalled import end_session
from cronoq_server.stores.raise_epoch import raise_store
from cronoq_server.testing.builders import batch, changed, inserted
from cronoq_server.testing.store_suite import acquire, ids, lead, recovered, written
from tests.stores.durable_suite import lead_soon
from tests.stores.pg_place import PostgresPlace
from tests.stores.test_postgres_failover import make_format_5


@pytest.fixture
async def url(postgres: PostgresPlace) -> AsyncIterator[str]:
    """Of the role `app`, which may use the schema and create tables in it."""
    schema = quoted(postgres.settings.schema)
    await postgres.execute("CREATE ROLE app LOGIN")
    await postgres.execute(f"CREATE SCHEMA {schema}")
    await postgres.execute(f"GRANT USAGE, CREATE ON SCHEMA {schema} TO app")
    yield postgres.settings.url.replace("cronoq@", "app@")
    await postgres.close()
    await postgres.drop()
    await postgres.execute("DROP ROLE app")


async def test_a_refused_login_is_waited_for(postgres: PostgresPlace, url: str) -> None:
    """A standby notices although its own session is still open."""
    leader, standby = (postgres.open_with(url=url, lock_poll=0) for _ in range(2))
    term = await lead(leader)
    assert await acquire(standby) is None
    await postgres.execute("ALTER ROLE app NOLOGIN")
    with pytest.raises(Unavailable, match="log in"):
        await acquire(standby)
    leader._writer.drop()
    with pytest.raises(Unavailable, match="log in"):
        await leader.commit(term, batch(1, inserted(1)))
    await postgres.lapse(leader, term)
    with pytest.raises(Fenced):
        await term.check()
    with pytest.raises(Unavailable, match="log in"):
        await acquire(leader)
    await postgres.execute("ALTER ROLE app LOGIN")
    await leader.commit(await lead_soon(leader), batch(1, inserted(1)))
    assert await acquire(standby) is None


async def test_tables_of_another_owner_end_the_start(postgres: PostgresPlace, url: str) -> None:
    """Grants are not enough; with the advice followed, partitions can be added. A copy is none."""
    await written(postgres, inserted(1))
    await postgres.close()
    schema = postgres.settings.schema
    await postgres.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA {quoted(schema)} TO app")
    with pytest.raises(Unusable, match='OWNER TO "app"'):
        await acquire(postgres.open_with(url=url))
    tables = "SELECT tablename FROM pg_tables WHERE schemaname = $1"
    for (table,) in await postgres.execute(tables, schema):
        await postgres.execute(f"ALTER TABLE {table} OWNER TO app")
    await postgres.execute("CREATE TABLE cronoq_tasks_20270105 AS SELECT * FROM cronoq_tasks")
    store = postgres.open_with(url=url, segment_rows=1)
    await store.commit(await lead_soon(store), batch(2, inserted(2)))
    assert len(await postgres.execute("SELECT * FROM cronoq_tasks_2")) == 1


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("REVOKE CREATE ON SCHEMA {} FROM app", "GRANT USAGE, CREATE"),
        ("REVOKE DELETE ON cronoq_schedules FROM app", "GRANT DELETE"),
        ("REVOKE SELECT ON cronoq_declarations FROM app", "GRANT SELECT"),
        ("DROP TABLE cronoq_resized", "lacks cronoq_resized"),
        ("UPDATE cronoq_identity SET shard = 3", "shard 3"),
    ],
)
async def test_a_standby_finds_what_would_fail_later(
    postgres: PostgresPlace, url: str, statement: str, message: str
) -> None:
    """It ends a start; a running standby reports it and waits."""
    leader, running, starting = (postgres.open_with(url=url, lock_poll=0) for _ in range(3))
    await lead(leader)
    assert await acquire(running) is None
    await postgres.execute(statement.format(quoted(postgres.settings.schema)))
    with pytest.raises(Unavailable, match=message):
        await acquire(running)
    with pytest.raises(Unusable, match=message):
        await acquire(starting)


async def test_a_store_that_is_refused_is_not_migrated(postgres: PostgresPlace, url: str) -> None:
    """The previous release can still open it."""
    old = postgres.open_with(url=url)
    await old.release_leadership(await lead(old))
    await make_format_5(postgres)
    await postgres.execute("REVOKE DELETE ON cronoq_schedules FROM app")
    with pytest.raises(Unusable, match="GRANT DELETE"):
        await acquire(postgres.open_with(url=url))
    assert await postgres.execute("SELECT max(version) FROM cronoq_schema_version") == [(5,)]
    await postgres.execute("GRANT DELETE ON cronoq_schedules TO app")
    await lead_soon(postgres.open_with(url=url))


async def test_a_lock_url_on_another_database_is_refused(postgres: PostgresPlace) -> None:
    """Before any table is created."""
    other = postgres.settings.url.replace("/postgres?", "/template1?")
    with pytest.raises(Unusable, match="different databases"):
        await acquire(postgres.open_with(url=other, lock_url=postgres.settings.url))
    assert (await postgres.execute("SELECT to_regclass('cronoq_leader')"))[0][0] is None


async def test_an_old_server_is_refused(
    postgres: PostgresPlace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message names the oldest that works."""
    monkeypatch.setattr(pg_session, "VERSION_MIN", 99)
    with pytest.raises(Unusable, match="99 or newer"):
        await acquire(postgres.open_with())


async def test_recovery_needs_no_more_connections_than_leading(
    postgres: PostgresPlace, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failover, dead sessions may fill the database's limit."""
    monkeypatch.setattr(reads, "LIVE_CHUNK", 7)
    store = postgres.open_with(url=url)
    term = await lead(store)
    numbers = range(1, 12 * BLOCK, BLOCK // 4)
    ended = numbers[2::7]
    await store.commit(
        term, batch(1, *(inserted(n, key=f"k{n}") for n in numbers), *map(changed, ended))
    )
    await postgres.execute("ALTER ROLE app CONNECTION LIMIT 1")
    assert ids((await recovered(store, term)).live) == [n for n in numbers if n not in ended]


async def test_a_new_leader_has_its_writer_before_it_reads(
    postgres: PostgresPlace, url: str
) -> None:
    """Or reads could take the last connection that the database allows."""
    store = postgres.open_with(url=url)
    term = await lead(store)
    await postgres.execute("ALTER ROLE app CONNECTION LIMIT 1")
    await store.commit(term, batch(1, inserted(1)))


async def test_idle_readers_make_room_for_a_writer_that_reconnects(
    postgres: PostgresPlace, url: str
) -> None:
    """The writer's session ends while look-ups hold all other connections."""
    store = postgres.open_with(url=url, connections_max=6)
    term = await lead(store)
    await store.commit(term, batch(1, inserted(1)))
    await asyncio.gather(*(store.load_tasks([1]) for _ in range(4)))
    await postgres.execute("ALTER ROLE app CONNECTION LIMIT 4")
    store._writer.drop()
    with pytest.raises(Unavailable, match="each server needs three"):
        await store.commit(term, batch(2, inserted(2)))
    async with asyncio.timeout(60):  # the database takes a moment to end their sessions
        while True:
            with suppress(Unavailable):
                await store.commit(term, batch(2, inserted(2)))
                break


async def test_every_table_that_a_leader_needs_is_checked(postgres: PostgresPlace) -> None:
    """Only the registry of servers is left out: a server can lead without it."""
    await lead(await postgres.open())
    tables = await postgres.execute(
        "SELECT tablename FROM pg_tables WHERE schemaname = $1 AND tablename !~ '_[0-9]+$'",
        postgres.settings.schema,
    )
    assert {name for (name,) in tables} == {*privileges.PRIVILEGES, "cronoq_servers"}


@pytest.mark.parametrize("table", ["cronoq_trees", "cronoq_tasks_1"])
async def test_an_unfinished_restore_is_refused(postgres: PostgresPlace, table: str) -> None:
    """A restore adds primary keys after the rows. Tables of an application need none."""
    await written(postgres, inserted(1))
    await postgres.close()
    await postgres.execute("CREATE TABLE cronoq_tasks_20260301 (id bigint)")
    leader, standby = (postgres.open_with(lock_poll=0) for _ in range(2))
    term = await lead_soon(leader)
    assert await acquire(standby) is None
    await postgres.execute(f"ALTER TABLE {table} DROP CONSTRAINT {table}_pkey")
    await postgres.lapse(leader, term)
    with pytest.raises(Unusable, match=table):
        await raise_store(StoreSettings("postgres", postgres=postgres.settings))
    with pytest.raises(Unusable, match=table):
        await acquire(postgres.open_with())
    with pytest.raises(Unavailable, match=table):
        await acquire(standby)
    await postgres.execute(f"ALTER TABLE {table} ADD PRIMARY KEY (id)")
    await lead_soon(standby)


async def test_row_level_security_hides_no_tasks(postgres: PostgresPlace, url: str) -> None:
    """Recovery would quarantine them. Unless it is forced, it does not apply to the owner."""
    store = postgres.open_with(url=url)
    await store.commit(await lead(store), batch(1, inserted(1)))
    tables = ("cronoq_tasks", "cronoq_tasks_1")
    for table in tables:
        await postgres.execute(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
    assert await acquire(postgres.open_with(url=url)) is None
    assert len(await store.load_tasks([1])) == 1
    for table in tables:
        await postgres.execute(f"ALTER TABLE {table} FORCE ROW LEVEL SECURITY")
    with pytest.raises(Unavailable, match="row-level security"):
        await store.load_tasks([1])
    with pytest.raises(Unusable, match="NO FORCE ROW LEVEL SECURITY"):
        await acquire(postgres.open_with(url=url))


async def test_a_policy_for_all_rows_allows_large_batches(
    postgres: PostgresPlace, url: str
) -> None:
    """PostgreSQL refuses COPY under any policy."""
    await lead(postgres.open_with(url=url))
    await postgres.close()
    await postgres.execute(
        "ALTER TABLE cronoq_keys ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
    )
    await postgres.execute("CREATE POLICY everything ON cronoq_keys TO app USING (true)")
    store, numbers = postgres.open_with(url=url), range(1, 41)
    tasks = [inserted(number, key=f"k{number}") for number in numbers]
    await store.commit(await lead_soon(store), batch(1, *tasks))
    assert len(await store.load_tasks(numbers)) == len(tasks)
    await postgres.execute("CREATE POLICY few ON cronoq_keys AS RESTRICTIVE USING (id = 1)")
    with pytest.raises(Unusable, match="NO FORCE ROW LEVEL SECURITY"):
        await acquire(postgres.open_with(url=url))


async def test_only_policies_that_can_hide_rows_are_refused(
    postgres: PostgresPlace, url: str
) -> None:
    """Only the tables and commands that the server uses count."""
    await lead(postgres.open_with(url=url))
    force = "ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
    await postgres.execute("CREATE TABLE cronoq_tasks_copy ()")
    for table in "cronoq_keys", "cronoq_schema_version", "cronoq_tasks_copy":
        await postgres.execute(f"ALTER TABLE {table} {force}")
    await postgres.execute("CREATE POLICY reads ON cronoq_schema_version FOR SELECT USING (true)")
    each = [f"FOR {command} USING (true)" for command in ("SELECT", "UPDATE", "DELETE")]
    harmless = [
        [*each, "FOR INSERT WITH CHECK (true)"],
        ["USING (current_user = 'app')", "USING (current_setting('app.unset') = '')"],
        ["USING (key = ')' OR (id = 1 OR pg_has_role('app', 'USAGE')))"],
        ["USING (true)", "AS RESTRICTIVE USING ((SELECT current_user) <> 'guest')"],
        ["USING (true)", "AS RESTRICTIVE WITH CHECK (id > 0)"],
    ]
    hiding = [
        each[:2],
        ["USING (current_user = 'guest')"],
        ["TO cronoq USING (true)", "WITH CHECK (true)"],
        ["USING (id = 1 AND (id = 2 OR true OR id = 3))"],
        ["USING (key IS NULL OR key = ' OR true OR ')"],
        ["USING (CASE WHEN id = 1 OR true OR id = 2 THEN id = 3 END)"],
        ["USING (true)", "AS RESTRICTIVE FOR DELETE USING (false)"],
    ]
    for policies in harmless + hiding:
        for number, policy in enumerate(policies):
            await postgres.execute(f"CREATE POLICY p{number} ON cronoq_keys {policy}")
        if policies in harmless:
            assert await acquire(postgres.open_with(url=url)) is None
        else:
            with pytest.raises(Unusable, match="cronoq_keys NO FORCE ROW LEVEL SECURITY"):
                await acquire(postgres.open_with(url=url))
        for number in range(len(policies)):
            await postgres.execute(f"DROP POLICY p{number} ON cronoq_keys")


async def test_policies_that_read_a_column_can_be_trusted(
    postgres: PostgresPlace, url: str
) -> None:
    """One that certainly hides rows is still refused. The statement in the refusal helps too."""
    await lead(postgres.open_with(url=url))
    await postgres.close()
    await postgres.execute(
        "ALTER TABLE cronoq_keys ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
    )
    create = "CREATE POLICY {} ON cronoq_keys {}".format
    await postgres.execute(create("guests", "USING (current_user = 'guest')"))
    with pytest.raises(Unusable, match="row-level security"):
        await acquire(postgres.open_with(url=url, trust_row_policies=True))
    await postgres.execute(create("positive", "USING (id > 0)"))
    await postgres.execute(create("sub", "AS RESTRICTIVE USING (EXISTS (SELECT WHERE id > 0))"))
    store, numbers = postgres.open_with(url=url, trust_row_policies=True), range(1, 41)
    tasks = [inserted(number, key=f"k{number}") for number in numbers]
    await store.commit(await lead_soon(store), batch(1, *tasks))
    assert len(await store.load_tasks(numbers)) == len(tasks)
    with pytest.raises(Unusable, match="trust_row_policies") as refusal:
        await acquire(postgres.open_with(url=url))
    await postgres.execute(str(refusal.value).split("`")[1])
    assert await acquire(postgres.open_with(url=url)) is None


async def test_an_epoch_is_not_raised_in_the_database_of_a_stale_lock_url(postgres) -> None:
    """As when only `url` was pointed at a restored copy."""
    own = postgres.settings
    other = own.url.replace("/postgres?", "/template1?")
    with pytest.raises(Unusable, match="different databases"):
        await raise_store(
            StoreSettings("postgres", postgres=replace(own, url=other, lock_url=own.url))
        )


async def test_a_login_that_has_switched_its_role_ends_its_own_sessions(postgres, url) -> None:
    """It keeps that role afterwards."""
    await postgres.execute("GRANT pg_read_all_data TO app")
    await postgres.execute("ALTER ROLE app SET role = pg_read_all_data")
    old, new = [await pg_session.connect(postgres.settings, url, name) for name in ("old", "new")]
    try:
        await end_session(new, old.get_server_pid(), 100_000)
        assert await new.fetchval("SELECT current_user") == "pg_read_all_data"
        assert not await new.fetch("SELECT FROM pg_stat_activity WHERE application_name = 'old'")
    finally:
        old.terminate()
        await new.close()


async def test_samples_are_found_under_forced_row_security(
    postgres: PostgresPlace, url: str
) -> None:
    """`pg_stats` hides them from the server's role."""
    store = postgres.open_with(url=url)
    term = await lead(store)
    await store.commit(term, batch(term.position + 1, inserted(1, key="k")))
    await postgres.execute("CREATE POLICY everyone ON cronoq_keys USING (true)")
    await postgres.execute(
        "ALTER TABLE cronoq_keys ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
    )
    assert await store.run_aside(samples.sampled_columns) == {}
    await postgres.execute("ANALYZE cronoq_keys")
    assert (await store.run_aside(samples.sampled_columns))["cronoq_keys"] == ["key"]


async def test_the_default_tablespace_may_be_named(postgres: PostgresPlace, url: str) -> None:
    """PostgreSQL would refuse the partitioned tables."""
    await postgres.execute("ALTER ROLE app SET default_tablespace = pg_default")
    store = postgres.open_with(url=url)
    assert (await lead(store)).epoch == 1
