"""Every committed row becomes one task, or is set aside with its reason."""

import asyncio
import random
import time
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import asyncpg
import pytest

from cronoq import Client, TaskStatus
from cronoq_server.config import parse
from cronoq_server.engine.memory import limits
from cronoq_server.outbox import database, registry, relay
from cronoq_server.outbox.claims import Claim
from cronoq_server.outbox.parents import Node
from cronoq_server.outbox.schema import install_sql
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.stores.postgres.hosts import Instance, Location, store_locations
from tests.api.conftest import serving
from tests.outbox.rig import POOLS, eventually, relaying, task_keys
from tests.sharding.conftest import sharded


async def refused(shop):
    """The reasons of refused rows, by key."""
    return dict(await shop.admin.fetch("SELECT key, reason FROM cronoq_outbox.refused"))


async def test_bad_rows_do_not_hold_back_good_ones(shop):
    """Three among a thousand; the rest keeps its order, with the pool named or not."""
    good, bad = [], []
    async with shop.app.transaction():
        for fields in {"knid": "x"}, {"priority": "ü"}, {"payload_base64": "?"}:
            good += await shop.submit_many(200) + await shop.submit_many(150, pool="default")
            bad += await shop.submit_many(1, **fields)
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained()
        assert await task_keys(client) == good
    assert await refused(shop) == dict.fromkeys(bad, "invalid_field")


async def test_late_commit_under_an_old_snapshot(shop):
    """Rows below ids already relayed are found, in their order."""
    slow, reader = await shop.connect(), await shop.connect()
    await reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    async with relaying(shop.outbox()) as (_, client):
        async with slow.transaction():
            first = await shop.submit(on=slow)
            between = await shop.submit_many(3000)
            await shop.drained()
            second = await shop.submit(on=slow)
        await shop.drained()
        assert await task_keys(client) == [*between, first, second]


async def test_fifty_writers_while_connections_are_cut(shop):
    """Transactions overlap at random, and a third of them roll back."""
    rng, committed = random.Random(1), []
    cut = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'relay'"

    async def write(connection):
        for _ in range(6):
            await connection.execute("BEGIN")
            keys = [await shop.submit(on=connection)]
            await connection.execute(f"SELECT pg_sleep({rng.random() / 10})")
            keys.append(await shop.submit(on=connection))
            if await connection.execute(rng.choice(["COMMIT", "COMMIT", "ABORT"])) == "COMMIT":
                committed.append(keys)

    async with relaying(shop.outbox()) as (_, client):
        writing = asyncio.gather(*map(write, [await shop.connect() for _ in range(50)]))
        while not (await asyncio.wait({writing}, timeout=0.1))[0]:
            await shop.admin.execute(cut)
        await writing
        await shop.drained()
        tasks = await task_keys(client)
    assert sorted(tasks) == sorted(key for keys in committed for key in keys)
    assert all(tasks.index(first) < tasks.index(second) for first, second in committed)


async def test_full_pool_keeps_its_rows_and_their_children(shop, monkeypatch):
    """The child of a waiting row outlasts the grace period; a cycle and unknown names do not."""
    monkeypatch.setattr(relay, "GRACE_S", 0.05)
    blocker, parent = await shop.submit_many(2, pool="small")
    child = await shop.submit(deps=[parent])
    rejected = {
        await shop.submit(key="a", deps=["b"]): "dependency_unknown",
        await shop.submit(key="b", deps=["a"]): "dependency_unknown",
        await shop.submit(pool="typo"): "pool_unknown",
        await shop.submit(resources={"typo": 1}): "resource_unknown",
    }
    free = await shop.submit()
    async with relaying(POOLS + shop.outbox()) as (_, client):
        await shop.drained(left=2)
        assert await refused(shop) == rejected
        assert set(await task_keys(client)) == {blocker, free}
        await client.cancel(blocker)
        await shop.drained()
        assert (await task_keys(client))[2:] == [parent, child]


@pytest.fixture
async def depot(shop):
    """A connection to a second outbox, and the server's table for it."""
    await shop.admin.execute("CREATE DATABASE depot")
    db = await asyncpg.connect(shop.url("cronoq").replace("/postgres?", "/depot?"))
    await db.execute(install_sql(relays=["relay"]))
    yield db, shop.outbox().replace("/postgres?", "/depot?").replace("'shop'", "'depot'")
    await db.close()
    await shop.admin.execute("DROP DATABASE depot WITH (FORCE)")


async def test_a_row_waits_for_its_parent_in_another_outbox(shop, depot, monkeypatch):
    """Also for one that is later, and itself a child. A cycle through both outboxes is refused."""
    monkeypatch.setattr(relay, "GRACE_S", 0.05)
    monkeypatch.setattr(registry, "SEARCH_PAUSE_S", 0)
    db, outbox = depot
    await shop.submit(key="grandchild", deps=["child"])
    await shop.submit(key="child", deps=["parent"])
    await shop.submit(on=db, key="parent", deps=["root"])
    await shop.submit(on=db, key="blocker", pool="small")
    await shop.submit(on=db, key="root", pool="small")
    await shop.submit(key="a", deps=["b"])
    await shop.submit(on=db, key="b", deps=["a"])
    async with relaying(POOLS + shop.outbox() + outbox) as (_, client):
        assert await eventually(lambda: db.fetchval("SELECT key FROM cronoq_outbox.refused")) == "b"
        assert await eventually(lambda: refused(shop)) == {"a": "dependency_unknown"}
        await client.cancel("blocker")
        await shop.drained()
        assert await task_keys(client) == ["blocker", "root", "parent", "child", "grandchild"]


@pytest.mark.parametrize("seed", range(2))
async def test_only_rows_whose_parents_cannot_come_are_refused(shop, depot, monkeypatch, seed):
    """Random dependencies and sequences in two outboxes, with batches that split the sequences."""
    monkeypatch.setattr(relay, "GRACE_S", 0)
    monkeypatch.setattr(registry, "SEARCH_PAUSE_S", 0)
    monkeypatch.setattr(relay, "BATCH_MAX", 3)
    rng, (db, outbox) = random.Random(seed), depot
    keys, parents, awaited, tails = [f"k{n}" for n in range(16)], {}, {}, {}
    for key in keys:
        on, name = rng.choice([(shop.app, "a"), (shop.app, None), (db, "b"), (db, None)])
        parents[key] = set(rng.sample([*keys, "unknown"], rng.randrange(2))) - {key}
        awaited[key] = parents[key] | tails.get(name, set())
        if name:
            tails[name] = tails.get(name, set()) | {key}
        await shop.submit(on=on, key=key, deps=sorted(parents[key]), sequence=name)
    async with relaying(shop.outbox() + outbox) as (_, client):
        await shop.drained()
        await eventually(lambda: db.fetchval("SELECT count(*) = 0 FROM cronoq_outbox.tasks"))
        admitted = set(await task_keys(client))
    for _ in keys:
        for some in awaited.values():
            some.update(*(awaited.get(key, ()) for key in list(some)))
    cyclic = {key for key in keys if key in awaited[key]}
    for key in set(keys) - admitted:
        assert parents[key] - admitted or key in cyclic, key


async def test_only_a_real_cycle_is_refused(shop, depot, monkeypatch):
    """Duplicates of keys make none, nor do two cycles."""
    monkeypatch.setattr(registry, "LOOKUP_TIMEOUT_S", 60)
    monkeypatch.setattr(relay, "GRACE_S", 0)
    db, outbox = depot
    for key in "blocker", "held":
        await shop.submit(on=db, key=key, pool="small")
    await shop.submit(key="exists")
    await shop.submit(key="first", deps=["exists", "held"], sequence="s")
    await shop.submit(key="exists", sequence="s")
    await shop.submit(key="child", deps=["held"])
    await shop.submit(key="held", deps=["child"])
    await shop.submit(key="between", deps=["tail"])
    await shop.submit(key="head", deps=["tail"], sequence="t")
    await shop.submit(key="tail", sequence="t")
    await shop.submit(key="a", deps=["b", "between"])
    await shop.submit(key="b", deps=["a"])
    async with relaying(POOLS + shop.outbox() + outbox) as (_, client):
        await shop.drained(left=4)
        assert set(await refused(shop)) == {"head", "a", "b"}
        assert set(await task_keys(client)) == {"blocker", "exists", "tail", "between"}


async def test_the_grace_is_renewed_before_it_ends(shop, monkeypatch):
    """So a parent that is cancelled leaves the time to submit it again."""
    monkeypatch.setattr(relay, "GRACE_S", 3600)
    monkeypatch.setattr(relay, "SEARCHES_PER_GRACE", 3_600_000)
    await shop.submit(key="blocker", pool="small")
    await shop.submit(key="parent", pool="small")
    await shop.submit(key="child", deps=["parent"])
    async with relaying(POOLS + shop.outbox()) as (edge, _):
        queues = edge.server.api.outboxes.running["shop"].relay._queues

        def since():
            return [at for queue in queues.values() for at in queue.deferred.values()]

        first = await eventually(since)
        await eventually(lambda: since() > first)


async def test_a_search_without_an_answer_is_repeated_within_the_same_grace(shop, monkeypatch):
    """A distant outbox answers in time only over an open connection."""
    searches = []

    async def answer_the_second(outboxes, name, _):
        (queue,) = outboxes.running[name].relay._queues.values()
        searches.append(dict(queue.deferred))
        return {} if len(searches) > 1 else None

    monkeypatch.setattr(relay, "GRACE_S", 0)
    monkeypatch.setattr(registry, "SEARCH_PAUSE_S", 0)
    monkeypatch.setattr(registry.Outboxes, "find_elsewhere", answer_the_second)
    await shop.submit(key="child", deps=["parent"])
    async with relaying(POOLS + shop.outbox()):
        assert await eventually(lambda: refused(shop)) == {"child": "dependency_unknown"}
    first, second = searches
    assert first == second


async def test_an_outage_of_another_outbox_renews_the_grace(shop, monkeypatch):
    """Otherwise a child is refused before the application can commit its parent there."""
    monkeypatch.setattr(relay, "OUTAGE_S", 0)
    monkeypatch.setattr(relay, "GRACE_S", 3600)
    monkeypatch.setattr(relay, "SEARCHES_PER_GRACE", 3_600_000)
    down = shop.outbox().replace("/postgres?", "/absent?").replace("'shop'", "'down'")
    await shop.submit(key="child", deps=["parent"])
    async with relaying(POOLS + shop.outbox() + down) as (edge, _):
        queues = edge.server.api.outboxes.running["shop"].relay._queues

        def since():
            return [at for queue in queues.values() for at in queue.deferred.values()]

        first = await eventually(since)
        await eventually(lambda: since() > first)


async def test_a_cycle_across_shards_is_refused(shop, monkeypatch):
    """A row of another shard is no parent to wait for."""
    monkeypatch.setattr(relay, "GRACE_S", 0)
    await shop.submit(key="a", deps=["b"], pool="llm")
    await shop.submit(key="b", deps=["a"])
    async with sharded(shop.outbox()):
        await shop.drained()
        assert set(await refused(shop)) == {"a", "b"}


async def test_a_cycle_through_a_repeated_key_is_refused(shop, monkeypatch):
    """A search does not find the second row with the key, but that is not cancelled."""
    monkeypatch.setattr(relay, "GRACE_S", 0)
    await shop.submit(key="head", deps=["child"])
    await shop.submit(key="head", deps=["child"], sequence="s")
    await shop.submit(key="tail", sequence="s")
    await shop.submit(key="child", deps=["tail"])
    async with relaying(POOLS + shop.outbox()) as (_, client):
        await shop.drained()
        assert "tail" in await task_keys(client)


async def test_a_cancelled_row_is_in_no_cycle(shop, monkeypatch):
    """Its pool is full, so the relay does not get to the row behind it."""
    monkeypatch.setattr(relay, "GRACE_S", 3600)
    monkeypatch.setattr(relay, "SEARCHES_PER_GRACE", 3_600_000)
    await shop.submit(key="head", deps=["child"], sequence="s", pool="small")
    await shop.submit(key="tail", sequence="s", pool="small")
    await shop.submit(key="child", deps=["tail"])
    child = await shop.admin.fetchval("SELECT id FROM cronoq_outbox.tasks WHERE key = 'child'")
    async with relaying(POOLS + shop.outbox()) as (edge, _):
        own, nodes = edge.server.api.outboxes.running["shop"].relay, [Node("shop", child, "child")]
        await eventually(lambda: own._deadlocked(nodes))
        async with own.batch_lock:
            await shop.admin.execute("DELETE FROM cronoq_outbox.tasks WHERE key = 'head'")
            assert not await own._deadlocked(nodes)


async def test_a_parent_may_be_admitted_during_the_search_for_it(shop, monkeypatch):
    """It is then in no outbox, although the child's last try has not found its task."""

    async def admit_parent(*_):
        await client.submit("job", key="parent")
        return {}

    monkeypatch.setattr(relay, "GRACE_S", 0)
    monkeypatch.setattr(registry.Outboxes, "find_elsewhere", admit_parent)
    async with relaying(POOLS + shop.outbox()) as (_, client):
        await shop.submit(key="child", deps=["parent"])
        await shop.drained()
        assert await task_keys(client) == ["parent", "child"]


async def test_a_row_waits_for_an_outbox_that_is_down(shop, monkeypatch):
    """Its parent may be there."""

    async def has_refused(count):
        return len(await refused(shop)) >= count

    monkeypatch.setattr(relay, "GRACE_S", 0.05)
    down = shop.outbox().replace("/postgres?", "/absent?").replace("'shop'", "'down'")
    await shop.submit(key="child", deps=["parent"])
    async with relaying(POOLS + shop.outbox() + down):
        for count in range(1, 4):  # The child is tried again beside each.
            await shop.submit(resources={"typo": 1})
            await eventually(partial(has_refused, count))
        assert set((await refused(shop)).values()) == {"resource_unknown"}


async def test_far_future_rows_without_room_let_others_pass(shop, monkeypatch):
    """They outlast the grace period, and are admitted once there is room."""
    monkeypatch.setattr(relay, "GRACE_S", 0)
    monkeypatch.setattr(relay, "BATCH_MAX", 10)
    monkeypatch.setattr(limits, "FAR_FUTURE_PERCENT", 0)
    reminders = await shop.submit_many(30, delay_s=86_400)
    today = await shop.submit()
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained(left=30)
        assert await task_keys(client) == [today]
        monkeypatch.setattr(limits, "FAR_FUTURE_PERCENT", 90)
        await shop.drained()
        assert set(await task_keys(client)) == {today, *reminders}


async def test_deferred_rows_do_not_starve_those_behind(shop, monkeypatch):
    """More than a batch waits for a parent that comes later."""
    monkeypatch.setattr(relay, "BATCH_MAX", 10)
    await shop.submit_many(50, deps=[{"key": "parent"}])
    async with relaying(shop.outbox()) as (_, client):
        await shop.submit()
        await shop.drained(left=50)
        await shop.submit(key="parent")
        await shop.drained()
        assert len(await task_keys(client)) == 52


async def test_own_keys_large_rows_and_limits_of_the_outbox(shop):
    """A repeated key is one task; `pools` and `tenant` bind like a credential's."""
    async with shop.app.transaction():
        await shop.submit_many(2, key="parent")
        child = await shop.submit(deps=["parent"], payload=bytes(3 << 20))
    expected = {
        await shop.submit(payload=bytes(5 << 20)): "too_large",
        await shop.submit(pool="small"): "pool_not_allowed",
        await shop.submit(tenant="other"): "tenant_not_allowed",
    }
    async with relaying(f"{POOLS}{shop.outbox()}pools = ['default']\ntenant = 't'") as (_, client):
        await shop.drained()
        assert [(t.key, t.tenant, t.status) async for t in client.list()] == [
            ("parent", "t", TaskStatus.READY),
            (child, "t", TaskStatus.BLOCKED),
        ]
    assert await refused(shop) == expected
    messages = dict(await shop.admin.fetch("SELECT reason, message FROM cronoq_outbox.refused"))
    assert messages["pool_not_allowed"] == "pool: this outbox may not use pool 'small'"
    assert messages["tenant_not_allowed"] == "tenant: this outbox may not use tenant 'other'"


@pytest.mark.parametrize("offset_s", [-3600, 3600])
async def test_relative_times_count_from_the_call(shop, offset_s):
    """The row is 20 minutes old, and the server's clock is an hour off the database's."""
    key = await shop.submit(delay=3000)
    await shop.admin.execute("UPDATE cronoq_outbox.tasks SET at = at - interval '1200 s'")
    clock = ManualClock(time.time_ns() + offset_s * 10**9, 0)
    async with serving(shop.outbox(), clock=clock) as edge:
        await shop.drained()
        async with Client(str(edge.server.address)) as client:
            task = await client.get(key)
    assert 1700 < (task.next_run_at - task.created_at).total_seconds() <= 1800


async def test_a_row_goes_on_ageing_after_it_was_read(shop, monkeypatch):
    """A flush lies between the read and the admission; here it seems to take an hour."""
    an_hour_ago = {"monotonic_ns": lambda: time.monotonic_ns() - 3600 * 10**9}
    monkeypatch.setattr(database, "time", SimpleNamespace(**vars(time) | an_hour_ago))
    key = await shop.submit(expires_in=1800)
    async with relaying(shop.outbox()) as (_, client):
        await shop.drained()
        assert (await client.get(key)).status in (TaskStatus.SCHEDULED, TaskStatus.MISSED)


async def test_the_relay_rests_while_it_keeps_rows_for_the_store(shop, monkeypatch):
    """It would admit the same rows again and again."""

    class Accepting:
        def queue_of(self, pool):
            return (pool,)

        def kind_sequences(self, _):
            return {}

        async def admit(self, *_):
            return {}

    hosts = database.parse_url(shop.url("relay")).hosts
    elsewhere = Location(hosts, "postgres", Instance("", 0, "earlier"))
    monkeypatch.setitem(store_locations, shop, {elsewhere})
    monkeypatch.setattr(database, "STORE_FOLLOWS_S", 3600)
    await shop.submit()
    outbox = relay.Relay(parse(shop.outbox()).outboxes[0], Accepting(), Claim("shop", 1))
    with closing(outbox._database):
        assert not await outbox._round()
    assert await shop.count() == 1


async def test_a_row_that_expired_is_missed_although_a_slot_is_free(shop):
    """It never starts."""
    async with relaying(shop.outbox()) as (edge, client):
        worker = await edge.worker()
        key = await shop.submit(expires_in=1e-6)
        await shop.drained()

        async def has_moved():
            return (await client.get(key)).status != TaskStatus.SCHEDULED

        await eventually(has_moved)
        assert (await client.get(key)).status == TaskStatus.MISSED
        await worker.close()
