"""Poolers and proxies: those that keep sessions are used, and the others refused."""

import asyncio
from contextlib import suppress

import asyncpg
import pytest
from msgspec.structs import replace

from cronoq import Client
from cronoq_server import Pool, PostgresStore, Scheduler
from cronoq_server.engine.model import SECOND
from cronoq_server.feeds.postgres import PostgresVolumes
from cronoq_server.stores.base import Fenced, Unavailable, Unusable
from cronoq_server.stores.postgres import proxies
from cronoq_server.stores.postgres import store as store_module
from cronoq_server.stores.postgres.hosts import FormerPrimary
from cronoq_server.stores.postgres.session import (
    connect,
    open_session,
    quoted,
    routes_differ,
    session_name,
)
from cronoq_server.testing.builders import batch, inserted
from cronoq_server.testing.store_suite import acquire, ids, lead, recovered
from tests.api.conftest import serving
from tests.relay import Link, Relay
from tests.stores.durable_suite import lead_soon
from tests.stores.pgbouncer import pgbouncer

DROPPED = (
    "statement_timeout,idle_in_transaction_session_timeout,synchronous_commit,search_path,"
    "tcp_keepalives_idle,tcp_keepalives_interval,tcp_keepalives_count,tcp_user_timeout,jit,"
    "client_min_messages"
)
SHARING = {
    "transaction": {"pool_mode": "transaction"},
    "statement": {"pool_mode": "statement"},
    "one session": {"pool_mode": "transaction", "default_pool_size": 1},
    "round robin": {"pool_mode": "transaction", "server_round_robin": 1},
    "always reset": {"pool_mode": "transaction", "server_reset_query_always": 1},
    "drops parameters": {"pool_mode": "transaction", "ignore_startup_parameters": DROPPED},
}
KEEPING = {
    "defaults": {},
    "drops parameters": {"ignore_startup_parameters": DROPPED},
    "never resets": {"server_reset_query": ""},
}


@pytest.fixture(autouse=True)
def nothing_verified(monkeypatch):
    """Ports are reused."""
    monkeypatch.setattr(proxies, "verified", set())


def at(port, database="postgres"):
    """The URL of a proxy."""
    return f"postgresql://cronoq@127.0.0.1:{port}/{database}"


def own_backend_key(received):
    """Replaces the process id in the server's greeting."""
    at = received.find(b"K\x00\x00\x00\x0c")
    return received if at < 0 else received[: at + 5] + b"\x7f\x7f\x7f\x7f" + received[at + 9 :]


async def settings_of_two_sessions(port):
    """Has the pooler open two sessions, and returns what other programs would find in them."""
    clients = [await asyncpg.connect(at(port), statement_cache_size=0) for _ in range(2)]
    found = set()
    for client in clients:
        await client.execute("BEGIN")
        found.add(await client.fetchval("SHOW search_path"))
    for client in clients:
        await client.execute("COMMIT")
        await client.close()
    return found


@pytest.mark.regression("R27")
@pytest.mark.parametrize("mode", SHARING)
async def test_a_pooler_is_refused_with_the_setting_that_helps(postgres, cluster, mode):
    """Neither a lock nor settings would stay, and none are left in its sessions."""
    has_two = mode not in ("statement", "one session")
    with pgbouncer(cluster, **SHARING[mode]) as port:
        before = has_two and await settings_of_two_sessions(port)
        for name in "url", "lock_url":
            with pytest.raises(Unusable, match=r"session mode.*store\.lock_url"):
                await acquire(postgres.open_with(**{name: at(port)}))
        assert (has_two and await settings_of_two_sessions(port)) == before
        assert await postgres.advisory_locks() == 0


@pytest.mark.regression("R27")
@pytest.mark.parametrize("query", ["", "?options=-cwork_mem%3D8MB"])
async def test_a_direct_route_for_the_lock_is_used_for_commits_as_well(
    postgres, cluster, caplog, query
):
    """Also if the pooler refuses a parameter of the URL."""
    with pgbouncer(cluster, pool_mode="transaction") as port:
        store = postgres.open_with(url=at(port) + query, lock_url=postgres.settings.url)
        term = await lead(store)
        await store.commit(term, batch(1, inserted(1)))
        assert ids(await store.load_tasks([1])) == [1]
        assert "store.lock_url is used for everything" in caplog.text
        assert "different databases" not in caplog.text
        await postgres.lapse(store, term)
        with pytest.raises(Fenced):
            await store.commit(term, batch(2, inserted(2)))


@pytest.mark.parametrize("mode", KEEPING)
async def test_servers_fail_over_through_a_session_pooler(postgres, cluster, mode):
    """After a release, and after the leader's session has ended."""
    with pgbouncer(cluster, pool_mode="session", **KEEPING[mode]) as port:
        first, second = (postgres.open_with(url=at(port)) for _ in range(2))
        term = await lead(first)
        assert await acquire(second) is None
        await first.commit(term, batch(1, *map(inserted, range(1, 101))))
        await first.release_leadership(term)
        assert await postgres.advisory_locks() == 0
        term = await lead(second)
        await second.commit(term, batch(2, inserted(101)))
        await postgres.lapse(second, term)
        again = await lead_soon(first)
        with pytest.raises(Fenced):
            await second.commit(term, batch(3, inserted(102)))
        assert len((await recovered(first, again)).live) == 101


async def test_settings_reach_the_session(postgres, cluster):
    """The pooler drops them as startup parameters."""
    with pgbouncer(cluster, ignore_startup_parameters=DROPPED) as port:
        connection = await connect(postgres.settings, at(port), "test")
        names = "statement_timeout", "search_path", "application_name", "jit"
        found = [await connection.fetchval(f"SHOW {name}") for name in names]
        await connection.close()
    assert found == ["30s", quoted(postgres.settings.schema), "test", "off"]


async def test_a_proxy_with_its_own_backend_key_is_used(postgres, cluster):
    """As in front of hosted databases."""
    async with Relay([cluster.port], responses=Link(own_backend_key)) as proxy:
        store = postgres.open_with(url=at(proxy.port))
        await store.commit(await lead(store), batch(1, inserted(1)))
        assert ids(await store.load_tasks([1])) == [1]


async def test_a_server_runs_through_a_session_pooler(cluster):
    """With the least number of sessions that it needs."""
    with pgbouncer(cluster, default_pool_size=3) as port:
        store = f"[store]\nkind = 'postgres'\nurl = '{at(port)}'\nschema = 'pooled'\n"
        async with (
            serving(store + "max_connections = 3\n[feeds]\nenabled = false\n") as edge,
            Client(str(edge.server.address)) as client,
        ):
            await client.submit("job", 7, key="k")
            assert (await client.detail("k")).spec.payload == b"7"


async def test_reads_share_their_sessions_when_the_pool_is_full(postgres, cluster):
    """A pooler lets a connection wait instead of refusing it, and no read waits as long."""
    with pgbouncer(cluster, default_pool_size=3, query_wait_timeout=0) as port:
        store = postgres.open_with(url=at(port), session_timeout=3600 * SECOND)
        await store.commit(await lead(store), batch(1, inserted(1)))
        for _ in range(2):
            async with asyncio.timeout(60):
                found = await asyncio.gather(*(store.load_tasks([1]) for _ in range(4)))
            assert [ids(tasks) for tasks in found] == [[1]] * 4


@pytest.mark.parametrize("lost", ["_writer", "_reader"])
async def test_logs_give_their_session_back_when_the_pool_is_full(postgres, cluster, lost):
    """Their connection has waited longest, and so gets the session that the store loses."""
    with pgbouncer(cluster, default_pool_size=3) as port:
        store = postgres.open_with(url=at(port), session_timeout=3 * SECOND)
        term = await lead(store)
        getattr(store, lost).drop()
        logs = PostgresVolumes(store._settings)
        await logs.sizes()
        async with asyncio.timeout(60):
            while True:
                with suppress(Unavailable):
                    await store.load_tasks([1])
                    await store.commit(term, batch(1, inserted(1)))
                    break
        await logs.close()


async def test_reads_give_their_sessions_back_to_the_lock(postgres, cluster):
    """They have filled the pool while the server did not lead."""
    with pgbouncer(cluster, default_pool_size=3) as port:
        store = postgres.open_with(url=at(port), session_timeout=3 * SECOND)
        await store.release_leadership(await lead(store))
        for connection in store._reader._connections[:2]:
            await connection.open()
        async with asyncio.timeout(60):
            while True:
                with suppress(Unavailable):
                    if await acquire(store):
                        break


async def test_a_pooled_session_on_a_former_primary_is_ended(postgres, cluster):
    """The pooler would hand it to a standby, which would lead there."""
    with pgbouncer(cluster, default_pool_size=1) as port:
        proxies.verified.add(url := at(port))
        settings = replace(postgres.settings, url=url)
        session = await open_session(settings, url, "test")
        backend = await session.connection.fetchval("SELECT pg_backend_pid()")
        await session.connection.close()
        session.route.superseded.add(session.instance)
        try:
            with pytest.raises(FormerPrimary):
                await open_session(settings, url, "test")
        finally:
            session.route.superseded.clear()
        session = await open_session(settings, url, "test")
        assert await session.connection.fetchval("SELECT pg_backend_pid()") != backend
        await session.connection.close()


async def test_a_pooler_does_not_reuse_the_session_of_a_probe(postgres, cluster, monkeypatch):
    """It would hide that the database's address has moved."""
    backends = asyncio.Queue()

    async def read_forks(connection):
        backends.put_nowait(await connection.fetchval("SELECT pg_backend_pid()"))
        return await real(connection)

    with pgbouncer(cluster) as port:
        await lead(postgres.open_with(url=at(port), keepalive=SECOND // 10))
        real = store_module.read_forks
        monkeypatch.setattr(store_module, "read_forks", read_forks)
        async with asyncio.timeout(60):
            assert len({await backends.get() for _ in range(4)}) == 4


async def test_a_leader_that_vanishes_behind_a_pooler_loses_the_lock(postgres, cluster):
    """The pooler keeps its session open and answers PostgreSQL's keepalives."""
    with pgbouncer(cluster) as port:
        leader = postgres.open_with(url=at(port), session_timeout=3 * SECOND)
        term = await lead(leader)
        last_query = "SELECT query_start FROM pg_stat_activity WHERE application_name = $1"
        name, pings = session_name(postgres.settings.schema, None), set()
        while len(pings) < 3:  # it keeps the session busy without being asked
            pings.add(max(row[0] for row in await postgres.execute(last_query, name)))
            await asyncio.sleep(0.05)
        leader._session._pinging.cancel()
        assert (await lead_soon(postgres.open_with())).epoch == term.epoch + 1


async def test_a_leader_that_vanishes_behind_a_tcp_proxy_loses_the_lock(postgres, cluster):
    """The proxy passes the backend key on. The leader's open transaction ends too."""
    async with Relay([cluster.port]) as proxy:
        leader = postgres.open_with(url=at(proxy.port), session_timeout=2 * SECOND)
        term = await lead(leader)
        await leader._writer.run(lambda db: db.execute("BEGIN; UPDATE cronoq_leader SET one = 1"))
        leader._session._pinging.cancel()
        assert (await lead_soon(postgres.open_with())).epoch == term.epoch + 1


async def test_a_server_that_freezes_within_a_statement_loses_the_lock(postgres):
    """As during its takeover. PostgreSQL has no timeout between preparing and executing."""
    frozen = postgres.open_with()
    term = await lead(frozen)
    await frozen._session.run(lambda db: db.prepare("SELECT 1"))
    assert await acquire(postgres.open_with()) is None
    standby = postgres.open_with(commit_timeout=SECOND, lock_poll=SECOND // 100)
    assert (await asyncio.wait_for(lead_soon(standby), 20)).epoch == term.epoch + 1


@pytest.mark.parametrize("route", ["url", "tcp_url"])
async def test_a_direct_lock_has_no_idle_timeout(postgres, cluster, route):
    """Over a Unix socket or TCP."""
    store = postgres.open_with(url=getattr(cluster, route))
    await lead(store)
    assert await store._session._connection.fetchval("SHOW idle_session_timeout") == "0"


async def test_an_embedded_lock_has_no_idle_timeout_behind_nat(cluster):
    """A handler that blocks the event loop would end every term before its result is stored."""
    async with Relay([cluster.port]) as proxy:
        store = PostgresStore(at(proxy.port), options={"schema": "embedded_behind_nat"})
        async with Scheduler(pools=[Pool("default", lambda _: None)], store=store) as scheduler:
            session = scheduler._store._session
            assert await session._ask(lambda db: db.fetchval("SHOW idle_session_timeout")) == "0"


@pytest.mark.parametrize(
    ("one", "other"), [("::ffff:10.0.0.1", "10.0.0.1"), ("fe80::1%eth0", "fe80::1")]
)
def test_spellings_of_an_address_are_equal(one, other):
    """The two ends of a direct connection may differ so."""
    assert proxies._address(one) == proxies._address(other)


async def test_a_pooler_that_is_switched_to_transaction_mode_ends_the_term(postgres, cluster):
    """And the server does not lead through it again."""
    with pgbouncer(cluster, server_reset_query_always=1) as port:
        store = postgres.open_with(url=at(port), keepalive=0)
        term = await lead(store)
        admin = await asyncpg.connect(at(port, "pgbouncer"))
        await admin.execute("SET pool_mode = 'transaction'")
        await admin.close()
        await store._session.check()  # the last use of its session
        with pytest.raises(Fenced):
            await term.check()
        with pytest.raises(Unavailable, match="transaction or statement mode"):
            await acquire(store)


@pytest.mark.parametrize("wanted", ["primary", "read-write"])
@pytest.mark.parametrize("is_in_url", [True, False])
async def test_a_promoted_replica_is_used_despite_a_stale_greeting(
    postgres, cluster, monkeypatch, wanted, is_in_url
):
    """PgBouncer goes on greeting with what the database said before its promotion."""

    def as_a_replica(received):
        return received.replace(b"\x17in_hot_standby\0off\0", b"\x16in_hot_standby\0on\0")

    if not is_in_url:
        monkeypatch.setenv("PGTARGETSESSIONATTRS", wanted)
    query = f"?target_session_attrs={wanted}" if is_in_url else ""
    async with Relay([cluster.port], responses=Link(as_a_replica)) as proxy:
        await lead(postgres.open_with(url=at(proxy.port) + query))


async def test_read_write_refuses_a_read_only_session(postgres, cluster):
    """Also if the URL has only one host."""
    query = "?target_session_attrs=read-write&default_transaction_read_only=on"
    with pytest.raises(Unavailable):
        await connect(postgres.settings, at(cluster.port) + query, "test")


async def test_an_application_that_shares_the_pool_keeps_its_session(postgres, cluster):
    """PgBouncer leaves the server's application name to a client that sets none."""
    with pgbouncer(cluster, pool_mode="transaction") as port:
        await lead(postgres.open_with(url=at(port), lock_url=cluster.url))
        application = await asyncpg.connect(at(port))
        try:
            await application.execute("BEGIN")
            # Under a millisecond, every wait counts as stalled and statements have no timeout.
            assert await acquire(postgres.open_with(commit_timeout=1)) is None
            assert await application.execute("COMMIT") == "COMMIT"
        finally:
            application.terminate()


async def test_a_lock_url_on_another_database_is_noticed_through_a_pooler(postgres, cluster):
    """Even if its sessions do not last."""
    other = postgres.settings.url.replace("/postgres?", "/template1?")
    with pgbouncer(cluster, pool_mode="transaction") as port:
        assert await routes_differ(replace(postgres.settings, url=at(port), lock_url=other))
