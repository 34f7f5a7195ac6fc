"""The command acts on whole trees, and says what that does."""

from __future__ import annotations

import asyncio

import pytest

from cronoq import Attempt, Client, Dep, EdgeCond, Permanent, TaskSpec, Worker
from cronoq.cli import erase
from cronoq.errors import PermissionDeniedError
from tests.api.conftest import serving
from tests.api.orders import shop_of
from tests.cli.test_cli import Terminal


@pytest.fixture
async def me(tmp_path, capsys):
    """A terminal at a SQLite server with small pages."""
    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\nfull_sync = false\n"
    async with serving(f"{store}[limits]\nmax_list = 7\n") as edge:
        yield Terminal(edge, capsys)


@pytest.fixture
async def client(me):
    """A client of that server."""
    async with Client(me.endpoint) as made:
        yield made


@pytest.mark.parametrize("command", [("erase", "--no-rewrite"), ("cancel",)], ids=lambda c: c[0])
async def test_no_selected_task_runs_while_a_backlog_is_cancelled(me, client, command):
    """Another customer's task at the tail runs, and proves that the worker was there."""
    worker, ran, theirs = Worker(endpoint=me.endpoint, slots=8), [], {"customer": "acme"}

    @worker.handler("entry")
    async def entry(number: int) -> None:
        ran.append(number)

    specs = [TaskSpec("entry", 0, sequence="s", key="head", delay=3600, tags=theirs)]
    specs += [TaskSpec("entry", n, sequence="s", tags=theirs) for n in range(1, 110)]
    specs += [TaskSpec("entry", 0, deps=[Dep("head", EdgeCond.ON_COMPLETE)], tags=theirs)] * 10
    async with worker:
        *_, other = await client.submit_batch([*specs, TaskSpec("entry", -1, sequence="s")])
        await me.type(*command, "--tag", "customer=acme", "--yes")
        await other.result()
    assert (me.code, ran) == (0, [-1])


async def test_tasks_that_erase_cancels_one_by_one_do_not_run(me, client, monkeypatch):
    """It does that for those that its bulk call has not reached."""
    worker, ran = Worker(endpoint=me.endpoint, slots=8), []

    @worker.handler("entry")
    async def entry(number: int) -> None:
        ran.append(number)

    async def refuse(*_, **__):
        raise PermissionDeniedError("no bulk calls")

    monkeypatch.setattr(Client, "bulk", refuse)
    monkeypatch.setattr(erase, "CALLS_AT_ONCE", 1)
    theirs = {"customer": "acme"}
    specs = [TaskSpec("entry", 0, sequence="s", delay=3600, tags=theirs)]
    specs += [TaskSpec("entry", n, sequence="s", tags=theirs) for n in range(1, 10)]
    async with worker:
        *_, other = await client.submit_batch([*specs, TaskSpec("entry", -1, sequence="s")])
        await me.type("erase", "--no-rewrite", "--tag", "customer=acme", "--yes")
        await other.result()
    assert (me.code, ran) == (0, [-1])


async def test_redrive_of_a_subtask_says_whether_its_starter_sees_the_result(me, client):
    """First the order still waits for its mail; then it has ended."""
    worker = Worker(endpoint=me.endpoint, slots=8)
    shipments: asyncio.Queue[int] = asyncio.Queue()

    @worker.handler("ship")
    async def ship(_: None, attempt: Attempt) -> None:
        shipments.put_nowait(attempt.task_id)
        raise Permanent("no carrier")

    @worker.handler("order")
    async def order(_: None, attempt: Attempt) -> None:
        await attempt.all(attempt.subtask(TaskSpec("ship")), attempt.receive("mailed"))

    async with worker:
        task = await client.submit(TaskSpec("order"))
        await client.wait(subtask := await shipments.get())
        assert "its starter waits for the new outcome" in await me.type("redrive", str(subtask))
        await task.signal("mailed")
        await client.wait(task.id)
        await me.type("redrive", str(subtask), "--dry-run")
        assert f"task {task.id}, has ended and will not see the result" in me.errors
        await client.redrive(task.id, from_start=True)
        await me.type("redrive", str(subtask))
        assert (me.code, "has forgotten its subtask" in me.errors) == (1, True)


async def _failed_compensation(client: Client, task: int) -> int:
    plan = await client.redrive(task, from_start=True, dry_run=True)
    return next(e.task_id for e in plan.forgotten if e.name == "refund" and e.task_id)


async def test_a_preview_shows_that_a_compensation_was_repaired(me, client):
    """Its journal entry keeps the first outcome."""
    async with shop_of(me.edge) as shop:
        trip = int(await shop.failed_trip())
        preview = ("redrive", str(trip), "--from-start", "--dry-run")
        assert "refund (failed)" in await me.type(*preview)
        assert "refund" in me.errors
        shop.broken.remove("refund")
        await client.redrive(refund := await _failed_compensation(client, trip))
        await client.wait(refund)
        assert "refund (repaired)" in await me.type(*preview)
        assert "refund" not in me.errors
        assert "repaired" in await me.type("get", str(trip), "--detail")
        await client.delete(refund)
        assert "refund (failed, unless repaired)" in await me.type(*preview)


async def test_the_refusal_of_a_forgotten_compensation_names_the_remedy(me, client):
    """It needs attention until it is deleted."""
    async with shop_of(me.edge) as shop:
        trip = int(await shop.failed_trip())
    refund = str(await _failed_compensation(client, trip))
    await client.redrive(trip, from_start=True)
    await me.type("redrive", refund)
    assert "then delete the old one" in me.errors
    assert "refund is refused" in await me.type("--json", "attention")
    await me.type("delete", refund)
    assert "refund is refused" not in await me.type("--json", "attention")


@pytest.mark.parametrize("flag", ["--force", "--release"])
async def test_forced_cancel_releases_a_sequence_from_a_hung_handler(me, client, flag):
    """The waiting task names the one to cancel."""
    worker = Worker(endpoint=me.endpoint, slots=8)
    has_started, may_return = asyncio.Event(), asyncio.Event()

    @worker.handler("write")
    async def write(hangs: bool) -> None:
        has_started.set()
        if hangs:
            try:
                await may_return.wait()
            finally:
                await may_return.wait()

    async with worker:
        hung, behind = await client.submit_batch(
            [TaskSpec("write", hangs, sequence="s") for hangs in (True, False)]
        )
        await has_started.wait()
        await hung.cancel(force=flag == "--release")
        if flag == "--release":
            assert await me.ask("cancel", str(hung.id), "--force") == {"changed": True}
            assert f"--release {hung.id}" in await me.type("cancel", str(hung.id), "--force")
        assert f"handler of task {hung.id}" in " ".join((await client.get(behind.id)).waiting_for)
        assert await me.ask("cancel", str(hung.id), flag) == {
            "changed": True,
            "released": True,
        }
        await behind.result()
        may_return.set()


async def test_a_release_spares_a_redriven_task_or_says_that_it_cancelled_it(me, client):
    """EN-234: the redrive waits for the hung handler of the first run."""
    worker = Worker(endpoint=me.endpoint)
    has_started, may_return = asyncio.Event(), asyncio.Event()

    @worker.handler("write")
    async def write(_: None) -> None:
        has_started.set()
        try:
            await may_return.wait()
        finally:
            await may_return.wait()

    async with worker:
        head = await client.submit("write", sequence="s")
        await has_started.wait()
        await head.cancel()
        await client.redrive(head.id)
        release = ("cancel", str(head.id), "--release")
        try:
            assert "would not be" in await me.type(*release, "--if-ended", "--dry-run")
            await me.type(*release, "--if-ended")
            assert me.code
            assert "was redriven" in " ".join(me.errors.split())
            assert (await client.get(head.id)).status.name == "BLOCKED"
            assert "is now cancelled" in await me.type(*release)
        finally:
            may_return.set()


async def test_a_preview_warns_of_a_failed_subtask_that_is_gone(me, client):
    """Until then it lists that subtask's finished steps."""
    worker, ids = Worker(endpoint=str(me.edge.server.address)), []

    @worker.handler("book")
    async def book(attempt: Attempt):
        ids.append(attempt.task_id)
        await attempt.step("charge", str)
        raise Permanent("sold out")

    @worker.handler("trip")
    async def trip(attempt: Attempt):
        await attempt.subtask(TaskSpec("book"))

    async with worker:
        await client.wait(task := await client.submit("trip"))
    preview = ("redrive", str(task.id), "--from-start", "--dry-run")
    assert f"charge of task {ids[0]}" in await me.type(*preview)
    assert "pruned" not in me.errors
    await client.delete(ids[0])
    await me.type(*preview)
    assert "pruned" in me.errors
