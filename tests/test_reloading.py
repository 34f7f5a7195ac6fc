"""Reloading the configuration: what applies at once, and what needs a restart."""

from __future__ import annotations

import asyncio
import dataclasses
import json
from pathlib import Path

import pytest

from cronoq_server import config
from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2
from cronoq_server.reloading import FIXED_LIMITS, plan
from tests.api.conftest import ANY_PORT, serving
from tests.sharding.conftest import sharded

BASE = "[[pools]]\nname = 'a'\n[[resources]]\nname = 'gpu'\npermits = 1\n"


@pytest.mark.parametrize(
    ("text", "taken", "waiting"),
    [
        (BASE, (), ()),
        (
            f"[limits]\nmax_list = 7\nmax_tags = 3\n{BASE}",
            ("limits.max_tags", "limits.max_list"),
            (),
        ),
        (f"[limits]\nmax_message_bytes = 300000\n{BASE}", (), ("limits.max_message_bytes",)),
        (f"[server]\ngrpc_addr = '127.0.0.1:1'\n{BASE}", (), ("server.grpc_addr",)),
        (f"[store]\nkeep_finished_s = 9000\n{BASE}", (), ("store.keep_finished_s",)),
        (f"[limits]\nrequest_timeout_s = 31\n{BASE}", ("limits.request_timeout_s",), ()),
        (
            f"[store]\ncommit_timeout_s = 1\n[limits]\nrequest_timeout_s = 30\n{BASE}",
            (),
            ("store.commit_timeout_s", "limits.request_timeout_s"),
        ),
        (BASE.replace("'a'", "'a'\nmax = 1"), (), ("pools",)),
        (f"[[pools]]\nname = 'b'\n{BASE}", ("pools",), ()),
        (BASE.replace("permits = 1", "permits = 2"), ("resources",), ()),
        (
            BASE.replace("permits = 1", "kind = 'token_bucket'\nrate = 1\nburst = 1"),
            (),
            ("resources",),
        ),
        (
            f"{BASE}[[auth.tokens]]\ntoken = '0123456789abcdef'\nrole = 'admin'\n",
            ("auth.tokens",),
            (),
        ),
    ],
)
def test_each_change_is_taken_or_waits(
    text: str, taken: tuple[str, ...], waiting: tuple[str, ...]
) -> None:
    """Live ones are in the configuration that holds now, the others are as they were."""
    before, read = config.parse(BASE), config.parse(text)
    decided = plan(before, read)
    assert (decided.taken, decided.waiting) == (taken, waiting)
    assert decided.config == (before if waiting else read)


def test_fixed_limits_are_limits() -> None:
    """Every name of what ports and drivers are made with is one of a limit."""
    limits = config.LimitsConfig()
    assert all(hasattr(limits, name) for name in FIXED_LIMITS)


async def test_limits_and_resources_hold_at_once() -> None:
    """The next call meets the new bounds, in the api and in the engine, and what runs goes on."""
    text = "[[resources]]\nname = 'gpu'\npermits = 1\n"
    async with serving(text) as edge:
        worker = await edge.worker(slots=3)
        for _ in range(2):
            await edge.submit(resources={"gpu": 1})
        await worker.leases(1)
        limits = "[limits]\nmax_list = 1\nmax_pending_total = 1\nmax_key_len = 3\n"
        waiting = edge.server.reload(
            config.parse(ANY_PORT + limits + text.replace("permits = 1", "permits = 2"))
        )
        assert waiting == ()
        await worker.leases(1)
        page = await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest())
        assert (len(page.tasks), bool(page.next_after)) == (1, True)
        with pytest.raises(Exception, match="the limit is 3"):
            await edge.submit(key="long")
        batch = tasks_pb2.SubmitBatchRequest(tasks=[task_pb2.TaskSpec()] * 2)
        with pytest.raises(Exception, match="exceed max_pending_total 1"):
            await edge.tasks.SubmitBatch(batch)
        shown = await edge.admin.ListResources(task_pb2.Empty())
        assert [(one.name, one.permits, one.held) for one in shown.resources] == [("gpu", 2, 2)]
        await worker.stream.done_writing()


async def test_override_by_hand_survives_a_reload_that_does_not_concern_it() -> None:
    """A size that was set by a call stays until the configured one changes."""
    text = "[[resources]]\nname = 'gpu'\npermits = 1\n"
    async with serving(text) as edge:
        await edge.admin.SetResource(admin_pb2.SetResourceRequest(name="gpu", permits=5))
        for permits, shown in ((1, 5), (3, 3)):
            read = text.replace("permits = 1", f"permits = {permits}")
            edge.server.reload(config.parse(ANY_PORT + read))
            (gpu,) = (await edge.admin.ListResources(task_pb2.Empty())).resources
            assert gpu.permits == shown


def test_a_new_pool_is_taken_while_a_removal_waits() -> None:
    """The removed pool stays as it was."""
    decided = plan(config.parse(BASE), config.parse(BASE.replace("'a'", "'b'")))
    assert (decided.taken, decided.waiting) == (("pools",), ("pools",))
    assert [pool.name for pool in decided.config.pools] == ["b", "a"]


async def test_an_added_pool_has_its_rules_at_once() -> None:
    """It sheds and runs tasks; those that name no pool still go to the first one."""
    added = "[[pools]]\nname = 'b'\nmax_pending = 1\noverflow = 'shed_oldest'\n"
    async with serving(BASE) as edge:
        assert edge.server.reload(config.parse(ANY_PORT + BASE + added)) == ()
        first = await edge.submit(pool="b", priority=task_pb2.PRIORITY_LOW)
        second = await edge.submit(pool="b", priority=task_pb2.PRIORITY_HIGH)
        assert await edge.status(first) == task_pb2.TASK_STATUS_SHED
        (lease,) = await (await edge.worker(pool="b")).leases(1)
        assert lease.task_id == second
        unnamed = task_pb2.TaskRef(id=await edge.submit())
        assert (await edge.tasks.Get(tasks_pb2.GetRequest(task=unnamed))).pool == "a"


async def test_a_pool_for_alerts_leaves_the_only_pool_the_default() -> None:
    """Otherwise the first start with alerts would refuse all producers that name no pool."""
    async with serving(BASE + "[[pools]]\nname = 'b'\n[alerts]\npool = 'b'\n") as edge:
        unnamed = task_pb2.TaskRef(id=await edge.submit())
        assert (await edge.tasks.Get(tasks_pb2.GetRequest(task=unnamed))).pool == "a"


async def test_a_pool_that_is_added_back_keeps_its_pause_and_its_tasks(tmp_path: Path) -> None:
    """They were recovered without its rules."""
    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/queue.db'\n{BASE}"
    paused, busy = "[[pools]]\nname = 'paused'\n", "[[pools]]\nname = 'busy'\n"
    async with serving(store + paused + busy) as edge:
        await edge.admin.PausePool(admin_pb2.PausePoolRequest(pool="paused"))
        await edge.submit(pool="paused")
        waiting = await edge.submit(pool="busy")
    async with serving(store) as edge:
        assert edge.server.reload(config.parse(ANY_PORT + store + paused + busy)) == ()
        pools = (await edge.admin.ListPools(task_pb2.Empty())).pools
        assert [pool.name for pool in pools if pool.paused] == ["paused"]
        (lease,) = await (await edge.worker(pool="busy")).leases(1)
        assert lease.task_id == waiting


async def test_an_added_pool_calls_its_webhook() -> None:
    """Its autoscaler begins with the reload."""
    requests: asyncio.Queue[bytes] = asyncio.Queue()

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        requests.put_nowait(await reader.readuntil(b"}"))
        writer.write(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(receive, "127.0.0.1", 0) as hook, serving(BASE) as edge:
        url = f"http://127.0.0.1:{hook.sockets[0].getsockname()[1]}/"
        added = f"[[pools]]\nname = 'b'\nautoscale.interval_s = 0.1\nscaler.webhook = '{url}'\n"
        assert edge.server.reload(config.parse(ANY_PORT + BASE + added)) == ()
        await edge.submit(pool="b")
        async with asyncio.timeout(30):
            while not (posted := json.loads(await requests.get()))["desired"]:
                pass
        assert posted["pool"] == "b"


@pytest.mark.parametrize("backlog", [0, 1])
async def test_a_new_leader_posts_its_desired_slots(tmp_path: Path, backlog: int) -> None:
    """The receiver still has the last leader's value, even if this one's never changes."""
    requests: asyncio.Queue[bytes] = asyncio.Queue()

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        requests.put_nowait(await reader.readuntil(b"}"))
        writer.write(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")
        writer.close()

    text = f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n[[pools]]\nname = 'default'\n"
    async with serving(text) as edge:
        for _ in range(backlog):
            await edge.submit()
    async with await asyncio.start_server(receive, "127.0.0.1", 0) as hook:
        url = f"http://127.0.0.1:{hook.sockets[0].getsockname()[1]}/"
        async with serving(f"{text}scaler.webhook = '{url}'\n"), asyncio.timeout(30):
            assert json.loads(await requests.get())["desired"] == backlog


async def test_a_restart_does_not_scale_a_pool_down(tmp_path: Path) -> None:
    """The new leader's first value is the last one, although the backlog alone asks for less."""
    requests: asyncio.Queue[bytes] = asyncio.Queue()

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        requests.put_nowait(await reader.readuntil(b"}"))
        writer.write(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(receive, "127.0.0.1", 0) as hook, asyncio.timeout(30):
        text = (
            f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n[[pools]]\nname = 'default'\n"
            f"scaler.webhook = 'http://127.0.0.1:{hook.sockets[0].getsockname()[1]}/'\n"
        )
        async with serving(f"{text}default_duration_s = 60\n") as edge:
            for _ in range(3):
                await edge.submit()
            while json.loads(await requests.get())["desired"] < 3:
                pass
        async with serving(text):
            while (posted := json.loads(await requests.get()))["number"] != 1:
                pass
            assert posted["desired"] >= 3


async def test_a_pool_that_is_added_to_a_shard_is_reached_through_the_others() -> None:
    """Every server reloads the same file."""
    async with sharded() as cluster:
        for name, server in cluster.servers.items():
            old = cluster.config(name)
            shards = tuple(
                dataclasses.replace(one, pools=one.pools | {"new"}) if one.name == "gpu" else one
                for one in old.shards
            )
            pools = (*old.pools, config.PoolConfig(name="new"))
            assert server.reload(dataclasses.replace(old, pools=pools, shards=shards)) == ()
        task_id = await cluster.edges["cpu"].submit(pool="new")
        listed = await cluster.edges["web"].tasks.ListTasks(
            tasks_pb2.ListTasksRequest(pools=["new"])
        )
        assert [task.id for task in listed.tasks] == [task_id]
        assert task_id >> 56 == 2


@pytest.mark.parametrize("outbox", ["", "[[outboxes]]\nname = 'o'\nurl = 'postgresql:///o'\n"])
def test_keys_are_not_retained_for_longer_than_the_running_store_allows(outbox: str) -> None:
    """An outbox that needs the longer retention waits with it."""
    text = "[store]\nretention_s = {0}\n[limits]\nkey_retention_s = {0}\n"
    before = config.parse(text.format(10))
    decided = plan(before, config.parse(text.format(600) + outbox))
    assert decided.config == before
    assert "limits.key_retention_s" in decided.waiting
    assert ("outboxes" in decided.waiting) == bool(outbox)


def test_reloaded_limits_fit_the_running_store() -> None:
    """The file may already name the kind of store that the next start uses."""
    before = config.parse("[store]\nkind = 'postgres'\nurl = 'postgresql:///o'\n")
    decided = plan(before, config.parse("[limits]\nmax_key_len = 4000\n"))
    assert decided.config.limits.max_key_len == 2692
