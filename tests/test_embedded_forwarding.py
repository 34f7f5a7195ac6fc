"""Several embedded schedulers on one store: with `forward`, every one of them takes calls."""

from __future__ import annotations

import asyncio
import fcntl
import functools
import os
import signal
import sqlite3
import sys
import tempfile
from contextlib import aclosing, closing
from pathlib import Path
from typing import Any

import grpc
import pytest
from msgspec import msgpack

from cronoq import errors
from cronoq_server import Pool, Scheduler, SqliteStore
from cronoq_server.embedded import forwarding
from cronoq_server.engine import Status
from cronoq_server.engine.model import ErrorReason, Refusal
from cronoq_server.runtime import WatchFilter

FAST = {"lock_poll_s": 0.02, "lease_ttl_s": 2, "lease_renew_s": 0.2, "busy_timeout_s": 0.5}
LEADER = f"""
import asyncio, sys
from cronoq_server import Pool, Scheduler, SqliteStore

async def main():
    store = SqliteStore(sys.argv[1], {FAST})
    async with Scheduler(pools=[Pool("default")], store=store, forward=True):
        print("leading", flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


async def test_a_standby_takes_every_call(tmp_path: Path) -> None:
    """Results and errors are those of the leader."""
    pools, store = [Pool("default", str.upper)], SqliteStore(tmp_path / "q.db")
    async with (
        Scheduler(pools=pools, store=store, forward=True),
        Scheduler(pools=pools, store=store, forward=True) as standby,
    ):
        assert not standby.is_leading
        ids = await asyncio.gather(*(standby.submit(f"a{n}") for n in range(50)))
        assert await asyncio.gather(*map(standby.result, ids)) == [f"A{n}" for n in range(50)]
        [late] = await standby.submit_batch(
            [("x", {"delay": 3600, "deps": ids[:1], "retry": {"max_attempts": 2}})]
        )
        with pytest.raises(errors.WaitTimeoutError):
            await standby.wait(late, 0)
        assert [await call(late) for call in (standby.cancel, standby.retry, standby.cancel)] == [
            True
        ] * 3
        async with aclosing(standby.watch(WatchFilter(ids=(late,)))) as events:
            assert (await anext(events)).status is Status.CANCELLED
        assert [view.task_id async for view in standby.list()] == sorted([*ids, late])
        assert await standby.delete(late)
        with pytest.raises(errors.TaskUnknownError):
            await standby.get(late)
        await standby.put_schedule("s", "@yearly", "x")
        assert await standby.remove_schedule("s")


async def test_calls_survive_the_death_of_the_leader(tmp_path: Path) -> None:
    """A forwarded wait ends with the result that the new leader produces."""
    path = tmp_path / "q.db"
    leader = await asyncio.create_subprocess_exec(
        sys.executable, "-c", LEADER, path, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert leader.stdout is not None
        assert await leader.stdout.readline() == b"leading\n"
        pools = [Pool("default", str.upper)]
        async with Scheduler(pools=pools, store=SqliteStore(path, FAST), forward=True) as standby:
            task = await standby.submit("x")
            waiting = asyncio.create_task(standby.result(task))
            await standby.get(task)
            leader.kill()
            await leader.wait()
            assert await standby.result(await standby.submit("y", key="k")) == "Y"
            assert await waiting == "X"
    finally:
        if leader.returncode is None:
            leader.kill()
        await leader.communicate()


async def test_an_unreachable_leader_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader without `forward` takes no calls from standbys."""
    monkeypatch.setattr("cronoq_server.embedded.forwarding.LEADER_WAIT_S", 0)
    pools, store = [Pool("default")], SqliteStore(tmp_path / "q.db")
    async with (
        Scheduler(pools=pools, store=store),
        Scheduler(pools=pools, store=store, forward=True) as standby,
    ):
        with pytest.raises(errors.NotLeaderError, match="same `forward`"):
            await standby.submit()
    with pytest.raises(ValueError, match="not a socket"):
        Scheduler(pools=pools, store=store, forward=sys.executable)


@pytest.mark.parametrize("reason", [ErrorReason.NOT_LEADER, ErrorReason.POOL_UNKNOWN])
async def test_a_refused_retry_leaves_the_outcome_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: ErrorReason
) -> None:
    """The refusal alone would claim that the lost first try had no effect."""
    requests = []

    async def submit(request: bytes, context: Any) -> None:
        requests.append(request)
        if len(requests) == 1:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "lost")
        monkeypatch.setattr("cronoq_server.embedded.forwarding.LEADER_WAIT_S", 0)
        await context.write(msgpack.encode((Refusal(reason, "refused"), None)))

    class Leader(grpc.GenericRpcHandler):
        def service(self, _details: Any) -> Any:
            return grpc.unary_stream_rpc_method_handler(submit)

    pools, store = [Pool("default")], SqliteStore(tmp_path / "q.db")
    with tempfile.TemporaryDirectory() as short:
        leader = grpc.aio.server(handlers=[Leader()])
        leader.add_insecure_port(f"unix:{short}/socket")
        await leader.start()
        try:
            async with (
                Scheduler(pools=pools, store=store),
                Scheduler(pools=pools, store=store, forward=f"{short}/socket") as standby,
            ):
                with pytest.raises(errors.CronoqError) as caught:
                    await standby.submit(key="k")
        finally:
            await leader.stop(None)
    if reason is ErrorReason.NOT_LEADER:
        assert isinstance(caught.value, errors.StoreUnavailableError)
    else:
        assert isinstance(caught.value, errors.PoolUnknownError)
        assert caught.value.details["executed"] == "unknown"


@pytest.mark.parametrize("is_whole_folder", [False, True])
async def test_a_removed_socket_is_restored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_whole_folder: bool
) -> None:
    """Cleaners of temporary files remove it; the one of systemd respects a lock."""
    monkeypatch.setattr("cronoq_server.embedded.forwarding.CHECK_EVERY_S", 0.01)
    monkeypatch.setattr("cronoq_server.embedded.forwarding.LEADER_WAIT_S", 20)
    pools, store = [Pool("default", str.upper)], SqliteStore(tmp_path / "q.db")
    with tempfile.TemporaryDirectory() as short:
        monkeypatch.setattr(tempfile, "tempdir", short)
        async with (
            Scheduler(pools=pools, store=store, forward=True),
            Scheduler(pools=pools, store=store, forward=True) as standby,
        ):
            assert await standby.result(await standby.submit("a")) == "A"
            folder = Path(short, f"cronoq-{os.getuid()}")
            (socket,) = os.listdir(folder)
            os.unlink(folder / socket)
            if is_whole_folder:
                os.rmdir(folder)
            assert await standby.result(await standby.submit("b")) == "B"
            descriptor = os.open(folder, os.O_RDONLY)
            with pytest.raises(BlockingIOError):
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.close(descriptor)


async def test_the_socket_may_be_in_the_parent_of_a_link() -> None:
    """`..` leads to the parent of the link's target."""
    with tempfile.TemporaryDirectory() as folder:
        os.makedirs(f"{folder}/a/b")
        os.symlink("a/b", f"{folder}/link")
        async with Scheduler(pools=[Pool("default")], forward=f"{folder}/link/../s"):
            assert sorted(os.listdir(f"{folder}/a")) == ["b", "s"]


async def test_a_call_in_cleanup_code_outlasts_a_frozen_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A third process takes over, and the caller makes no other call that would reveal it."""
    monkeypatch.setattr(forwarding, "CHECK_EVERY_S", 0.02)
    path, pools = tmp_path / "q.db", [Pool("default", str.upper)]
    leader = await asyncio.create_subprocess_exec(
        sys.executable, "-c", LEADER, path, stdout=asyncio.subprocess.PIPE
    )

    async def cleanup() -> int:
        asyncio.current_task().cancel()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(0)
        return await caller.submit("x", key="k")

    try:
        assert await leader.stdout.readline() == b"leading\n"
        never_leads = SqliteStore(path, FAST | {"lock_poll_s": 60})
        async with (
            Scheduler(pools=pools, store=never_leads, forward=True) as caller,
            Scheduler(pools=pools, store=SqliteStore(path, FAST), forward=True) as successor,
        ):
            await caller.remove_schedule("connects")
            with closing(sqlite3.connect(path, timeout=60)) as database:
                database.execute("BEGIN IMMEDIATE")  # so that it is not frozen within a commit
                leader.send_signal(signal.SIGSTOP)
                await asyncio.to_thread(os.waitid, os.P_PID, leader.pid, os.WSTOPPED | os.WNOWAIT)
            assert await successor.result(await asyncio.create_task(cleanup())) == "X"
    finally:
        leader.kill()
        await leader.communicate()


async def test_cancelled_calls_leave_grpc_free_for_a_later_fork(tmp_path) -> None:
    """They have no answer either, but their leader has read them."""
    pools, store = [Pool("default")], SqliteStore(tmp_path / "q.db")
    async with (
        Scheduler(pools=pools, store=store, forward=True),
        Scheduler(pools=pools, store=store, forward=True) as standby,
    ):
        task = await standby.submit()
        waits = [asyncio.create_task(standby.wait(task)) for _ in range(500)]
        await standby.get(task)
        for wait in waits:
            wait.cancel()
        await asyncio.wait(waits)
    assert not forwarding._grpc_pids


CALLS_A_FROZEN_LEADER = """
import asyncio, gc, os, signal, sys
from cronoq_server import Pool, Scheduler, SqliteStore
from cronoq_server.embedded import forwarding
from cronoq import errors

async def main(path, leader):
    store = SqliteStore(path, {"lock_poll_s": 60})
    async with Scheduler(pools=[Pool("default")], store=store, forward=True) as caller:
        await caller.remove_schedule("connects")
        forwarding.CHECK_EVERY_S, forwarding.LEADER_WAIT_S = 0.02, 0.1
        os.kill(int(leader), signal.SIGSTOP)
        socket = forwarding.socket_path(True, caller._config)
        asyncio.get_running_loop().call_later(0.01, os.unlink, socket)
        try:
            await caller.submit("x" * 900_000, key="k")
        except errors.UnavailableError:
            print("refused")

asyncio.run(main(*sys.argv[1:]))
gc.collect()
"""


async def test_a_request_that_a_frozen_leader_does_not_read_holds_up_nothing(tmp_path) -> None:
    """Closing gRPC would wait for it. The leader is probed although its socket file is gone."""
    path = tmp_path / "q.db"
    start = functools.partial(asyncio.create_subprocess_exec, stdout=asyncio.subprocess.PIPE)
    leader = await start(sys.executable, "-c", LEADER, path)
    try:
        assert await leader.stdout.readline() == b"leading\n"
        caller = await start(sys.executable, "-c", CALLS_A_FROZEN_LEADER, path, str(leader.pid))
        printed, _ = await asyncio.wait_for(caller.communicate(), 60)
        assert (printed, caller.returncode) == (b"refused\n", 0)
    finally:
        leader.kill()
        await leader.communicate()


async def test_a_call_gives_up_on_a_frozen_leader_that_nobody_replaces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its connection stays open."""
    path = tmp_path / "q.db"
    leader = await asyncio.create_subprocess_exec(
        sys.executable, "-c", LEADER, path, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert await leader.stdout.readline() == b"leading\n"
        store = SqliteStore(path, FAST | {"lock_poll_s": 60})
        async with Scheduler(pools=[Pool("default")], store=store, forward=True) as caller:
            await caller.remove_schedule("connects")
            monkeypatch.setattr(forwarding, "CHECK_EVERY_S", 0.02)
            monkeypatch.setattr(forwarding, "LEADER_WAIT_S", 0.1)
            leader.send_signal(signal.SIGSTOP)
            await asyncio.to_thread(os.waitid, os.P_PID, leader.pid, os.WSTOPPED | os.WNOWAIT)
            with pytest.raises(errors.UnavailableError, match="may be frozen"):
                await caller.submit("x", key="k")
    finally:
        leader.kill()
        await leader.communicate()
