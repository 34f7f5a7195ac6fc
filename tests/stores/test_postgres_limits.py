"""What a database cannot hold is refused early, and never retried."""

import asyncio
import base64
import random
import subprocess

import asyncpg
import pytest

from cronoq import Client
from cronoq.errors import InvalidFieldError
from cronoq_server.config import MIB, parse, within_store_limits
from cronoq_server.engine.model import MILLISECOND, YEAR
from cronoq_server.stores.base import FinishedQuery, Rejected, Unavailable, Unusable
from cronoq_server.stores.postgres import reads, session
from cronoq_server.stores.postgres.session import as_store_error
from cronoq_server.testing.builders import batch, inserted
from cronoq_server.testing.store_suite import acquire, ids, lead, recovered
from tests.api.conftest import ANY_PORT, serving
from tests.outbox.rig import eventually
from tests.stores.pg import find_programs

HIGHEST = f"[limits]\nmax_key_len = 4096\nmax_message_bytes = {1024 * MIB}\n"
POSTGRES = "[store]\nkind = 'postgres'\nurl = 'postgres://db'\n"


def incompressible(size):
    """A key of so many bytes, which takes as many in an index."""
    return base64.b85encode(random.Random(size).randbytes(size)).decode()[:size]


@pytest.fixture
async def database(postgres):
    """Creates databases with an encoding; returns their URLs."""
    names = []

    async def create(encoding):
        names.append(name := f"in_{encoding.lower()}")
        await postgres.execute(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING '{encoding}'")
        return postgres.settings.url.replace("/postgres?", f"/{name}?")

    yield create
    await postgres.close()
    for name in names:
        await postgres.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.mark.parametrize(
    ("store", "key_len", "message_mib"),
    [
        (POSTGRES, 2692, 450),
        ("[store]\nkind = 'sqlite'\npath = 'q'\n", 4096, 900),
        ("", 4096, 1024),
    ],
)
def test_limits_are_lowered_to_what_the_store_holds(store, key_len, message_mib, caplog):
    """With a warning; the configuration stays valid."""
    limits = within_store_limits(parse(HIGHEST + store)).limits
    assert (limits.max_key_len, limits.max_message_bytes) == (key_len, message_mib * MIB)
    assert len(caplog.records) == (key_len < 4096) + (message_mib < 1024)


async def test_the_longest_key_fits_the_index_and_a_longer_one_is_not_retried(postgres):
    """The limit is exactly that of PostgreSQL."""
    most = within_store_limits(parse(HIGHEST + POSTGRES)).limits.max_key_len
    store = postgres.open_with()
    term = await lead(store)
    await store.commit(term, batch(1, inserted(1, key=incompressible(most))))
    with pytest.raises(Rejected, match="index"):
        await store.commit(term, batch(2, inserted(2, key=incompressible(most + 1))))


async def test_a_server_refuses_a_key_that_its_index_cannot_hold(cluster):
    """Also after a reload; other submits go on."""
    text = f"[limits]\nmax_key_len = 4096\n[store]\nkind = 'postgres'\nurl = '{cluster.url}'\n"
    text += "schema = 'long_keys'\n"
    async with serving(text) as edge, Client(str(edge.server.address)) as client:
        for size in 2691, 2692:
            with pytest.raises(InvalidFieldError, match="the limit is 2692"):
                await client.submit("job", key=incompressible(3100))
            assert await client.submit("job", key=incompressible(size))
            edge.server.reload(parse(ANY_PORT + text))


async def test_the_longest_commit_timeout_is_accepted(postgres):
    """PostgreSQL's timeouts end at 24 days."""
    await lead(postgres.open_with(commit_timeout=YEAR))


async def test_a_reserved_schema_name_is_no_outage(postgres):
    """Nobody should wait for it."""
    with pytest.raises(Unusable, match="pg_queue"):
        await acquire(postgres.open_with(schema="pg_queue"))


@pytest.mark.parametrize("encoding", ["LATIN1", "WIN1252", "EUC_JP"])
async def test_an_encoding_that_lacks_characters_is_refused(postgres, database, encoding):
    """Before any table is created."""
    url = await database(encoding)
    with pytest.raises(Unusable, match=f"{encoding}.*UTF8"):
        await acquire(postgres.open_with(url=url))
    db = await asyncpg.connect(url)
    assert not await db.fetch("SELECT FROM pg_tables WHERE tablename LIKE 'cronoq%'")
    await db.close()


async def test_sql_ascii_holds_any_key(postgres, database):
    """It is the default of a cluster that was created without a locale."""
    store = postgres.open_with(url=await database("SQL_ASCII"))
    term = await lead(store)
    await store.commit(term, batch(1, inserted(1, key="€😀")))
    assert [task.spec.key for task in (await recovered(store, term)).live] == ["€😀"]


async def test_dump_and_restore_convert_a_latin1_store(postgres, database, monkeypatch):
    """Earlier releases accepted one."""
    old, new = await database("LATIN1"), await database("UTF8")
    with monkeypatch.context() as patch:
        patch.setattr(session, "ENCODINGS", ("LATIN1",))
        store = postgres.open_with(url=old)
        await store.commit(await lead(store), batch(1, inserted(1, key="café")))
        await postgres.close()
    dump = subprocess.check_output([find_programs() / "pg_dump", "-Fc", old])  # noqa: ASYNC221
    restore = [find_programs() / "pg_restore", "--exit-on-error", "--no-owner", "--dbname", new]
    subprocess.run(restore, input=dump, check=True)  # noqa: ASYNC221
    store = postgres.open_with(url=new)
    live = (await recovered(store, await lead(store))).live
    assert (ids(live), live[0].spec.key) == ([1], "café")


async def test_a_publication_of_all_tables_is_warned_of(postgres, database, caplog):
    """One of the application's own tables is harmless."""
    url = await database("UTF8")
    db = await asyncpg.connect(url)
    await db.execute("CREATE TABLE orders (); CREATE PUBLICATION own FOR TABLE orders")
    await lead(postgres.open_with(url=url))
    assert "publication" not in caplog.text
    await db.execute("CREATE PUBLICATION everything FOR ALL TABLES")
    await db.close()
    await acquire(postgres.open_with(url=url))
    assert "publication everything includes" in caplog.text


async def test_a_leader_warns_once_of_a_later_publication(postgres, database, caplog, monkeypatch):
    """Replication is often set up long after the server has started."""
    monkeypatch.setattr("cronoq_server.stores.postgres.store._PROBES_PER_PUBLICATION_CHECK", 1)
    url = await database("UTF8")
    await lead(postgres.open_with(url=url, keepalive=100 * MILLISECOND))
    db = await asyncpg.connect(url)
    for name in ("one", "two"):
        await db.execute(f"CREATE PUBLICATION {name} FOR ALL TABLES")
        await eventually(lambda name=name: f"publication {name} includes" in caplog.text)
    await db.close()
    assert caplog.text.count("includes") == 2


async def test_slow_searches_leave_a_connection_to_payloads(postgres, monkeypatch):
    """However many there are, and also if the reads have to queue themselves."""
    store = postgres.open_with()
    term = await lead(store)
    await store.commit(term, batch(1, inserted(1, payload=b"x" * 2000)))
    began, may_end, page = asyncio.Queue(), asyncio.Event(), reads.page

    async def slow_page(*arguments, **keywords):
        began.put_nowait(None)
        await may_end.wait()
        return await page(*arguments, **keywords)

    monkeypatch.setattr(reads, "page", slow_page)
    searches = asyncio.gather(*(store.find_finished(FinishedQuery()) for _ in range(6)))
    try:
        async with asyncio.timeout(30):
            await began.get()
            loaded = await asyncio.gather(*(store.load_tasks([1]) for _ in range(6)))
            assert await store.load_payloads([1]) == {1: b"x" * 2000}
    finally:
        may_end.set()
        await searches
    assert [len(tasks) for tasks in loaded] == [1] * 6


@pytest.mark.parametrize(
    ("routine", "kind"), [("GetNewTransactionId", Unavailable), ("index_form_tuple", Rejected)]
)
def test_the_protection_against_wraparound_is_an_outage(routine, kind):
    """A vacuum ends it, unlike the other errors with its code."""
    error = asyncpg.PostgresError.new({"C": "54000", "M": "in any language", "R": routine})
    assert type(as_store_error(error)) is kind
