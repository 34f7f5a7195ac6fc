"""Configuration, reload, metrics and `cronoq outbox`."""

import asyncio
import contextlib
import math

import pytest

from cronoq.cli.app import run
from cronoq_server import config
from cronoq_server.api.attention import conditions
from cronoq_server.engine.memory import limits
from cronoq_server.outbox import relay
from cronoq_server.outbox.errors import OutboxError
from tests.api.conftest import ANY_PORT
from tests.api.web import browsing
from tests.outbox.rig import POOLS, eventually, relaying, task_keys

OUTBOX = "[[outboxes]]\nname = 'a'\nurl = 'postgres://u:secret@127.0.0.1/a'\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[[outboxes]]\nname = 'a'", "either url or url_env"),
        ("[[outboxes]]\nname = 'a'\nurl_env = 'PATH'", "PATH must be a postgres"),
        (OUTBOX + OUTBOX.replace("'a'", "'b'"), "a database has one outbox"),
        (OUTBOX * 17, "the limit is 16"),
        (OUTBOX + "[limits]\nkey_retention_s = 0", "at least 60"),
    ],
    ids=range(5),
)
def test_configuration_mistakes(text, message):
    """They are named without the password."""
    with pytest.raises(config.ConfigError, match=message) as raised:
        config.parse(text)
    assert "secret" not in str(raised.value)


async def test_refused_rows_are_shown_retried_and_dropped(shop, capsys):
    """Reloads add the outbox, allow a further pool, and remove it again."""
    kept, dropped = await shop.submit_many(2, pool="small")
    async with relaying(POOLS) as (edge, client), browsing(edge) as web:

        def reload(text):
            assert edge.server.reload(config.parse(ANY_PORT + POOLS + text)) == ()

        async def command(*words, code=0):
            arguments = ["--endpoint", str(edge.server.address), "outbox", *words]
            assert await asyncio.to_thread(run, arguments) == code
            return "".join(capsys.readouterr())

        async def is_counted():
            return 'outbox_refused_rows{outbox="shop"} 2.0' in (await web.get("/metrics")).text

        reload(shop.outbox() + "pools = ['default']")
        await eventually(is_counted)
        assert f"{kept} small pool_not_allowed" in " ".join((await command()).split())
        assert "either keys or --all" in await command("drop", "shop", code=2)
        assert "no outbox 'shoq'" in await command("drop", "shoq", "--all", code=2)
        await command("drop", "shop", dropped, "x" * 5000, code=2)  # deletes none
        assert (await client.outboxes())[0].refused == 2
        said = await command("drop", "shop", dropped, "typo", dropped)
        assert said == "rows deleted: 1\nkeys without a refused row: 1 of 2\n"
        assert "keys without a refused row: 1 of 1" in await command("redrive", "shop", "typo")
        reload(shop.outbox())
        assert "put back: 1" in await command("redrive", "shop", "--all")
        await shop.drained()
        assert await task_keys(client) == [kept]
        assert "put back: 0" in await command("again", "shop", "--all")  # its former name
        reload("")
        assert await client.outboxes() == []


@pytest.mark.parametrize("failures", [0, 1])
async def test_a_removed_outbox_keeps_no_row_that_it_has_admitted(shop, monkeypatch, failures):
    """After a restore of the store, or in another cluster, that row would run again."""
    deleting, may_delete = asyncio.Event(), asyncio.Event()
    delete, errors = relay.Database.delete, [OutboxError("connection lost")] * failures

    async def held_back(database, rows):
        if errors:
            raise errors.pop()
        if not deleting.is_set():
            deleting.set()
            await may_delete.wait()
        await delete(database, rows)

    monkeypatch.setattr(relay.Database, "delete", held_back)
    await shop.submit()
    async with relaying(POOLS + shop.outbox()) as (edge, _):
        await deleting.wait()
        assert edge.server.reload(config.parse(ANY_PORT + POOLS)) == ()
        may_delete.set()
    assert await shop.count() == 0


@pytest.mark.parametrize("is_in_batch", [False, True])
async def test_a_new_address_warns_of_an_unfinished_batch(shop, caplog, is_in_batch):
    """The successor may relay another database, and so never delete these rows."""
    async with relaying(POOLS + shop.outbox()) as (edge, _):
        lock = edge.server.api.outboxes.running["shop"].relay.batch_lock
        moved = shop.outbox().replace("postgresql://", "postgres://")
        assert moved != shop.outbox()
        async with lock if is_in_batch else contextlib.nullcontext():
            assert edge.server.reload(config.parse(ANY_PORT + POOLS + moved)) == ()
    actions = [getattr(record, "action", None) for record in caplog.records]
    assert actions.count("outbox_rows_kept") == is_in_batch


async def test_a_removed_outbox_begins_no_batch(shop):
    """Its relay was waiting for the lock, which an erasure may hold."""
    async with relaying(POOLS + shop.outbox()) as (edge, _):
        lock = edge.server.api.outboxes.running["shop"].relay.batch_lock
        async with lock:
            await shop.submit()
            await eventually(lambda: lock._waiters)
            assert edge.server.reload(config.parse(ANY_PORT + POOLS)) == ()
    assert await shop.count() == 1


async def test_a_removed_outbox_stops_at_once_for_a_successor(shop):
    """A cancel holds up only the successor, so the old relay could admit a cancelled row."""
    async with relaying(POOLS + shop.outbox()) as (edge, _):
        old = edge.server.api.outboxes.running["shop"]
        assert edge.server.reload(config.parse(ANY_PORT + POOLS)) == ()
        assert not old.is_stopped
        renamed = shop.outbox().replace("'shop'", "'store'")
        assert edge.server.reload(config.parse(ANY_PORT + POOLS + renamed)) == ()
        assert old.is_stopped


async def test_rows_reach_a_pool_that_a_reload_adds(shop, caplog):
    """They were being retried, since their pool was unknown. The memory store is warned of."""
    (key,) = await shop.submit_many(1, pool="new")
    known = await shop.submit()
    async with relaying(POOLS + shop.outbox()) as (edge, client):
        await shop.drained(left=1)
        added = f"{ANY_PORT}{POOLS}[[pools]]\nname = 'new'\n{shop.outbox()}"
        assert edge.server.reload(config.parse(added)) == ()
        await shop.drained()
        assert sorted(await task_keys(client)) == sorted([key, known])
    assert "outbox_not_durable" in [vars(record).get("action") for record in caplog.records]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"pool": "small"}, "max_pending"),
        ({"pool": "small", "delay": 86_400}, "max_memory_bytes"),
        ({"pool": "small", "deps": ["typo"]}, "typo"),
    ],
    ids=["full pool", "memory", "unknown parent"],
)
async def test_an_outbox_says_why_rows_wait(shop, capsys, monkeypatch, options, reason):
    """Only while the row is there, and not among the problems of another pool."""
    monkeypatch.setattr(limits, "FAR_FUTURE_PERCENT", 0)
    monkeypatch.setattr(conditions, "LONG_WAIT_S", 0)
    monkeypatch.setattr(relay, "GRACE_S", math.inf)
    async with shop.app.transaction():
        await shop.submit(pool="small")
        key = await shop.submit(**options)
    async with relaying(POOLS + shop.outbox()) as (edge, client), browsing(edge) as web:

        async def wait_reason():
            return (await client.outboxes())[0].wait_reason

        said = await eventually(wait_reason)
        assert reason in said
        assert (await web.get("/v1/outboxes")).json()["outboxes"][0]["wait_reason"] == said
        await asyncio.to_thread(run, ["--endpoint", str(edge.server.address), "outbox"])
        assert "up, but rows wait: " in capsys.readouterr().out
        for pool in "small", "default":
            items = (await client.attention(pool=pool)).items
            assert any(said in item.detail for item in items) == (pool == "small")
        await client.cancel(key)
        assert not await wait_reason()
