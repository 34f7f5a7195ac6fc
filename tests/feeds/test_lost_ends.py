"""A reader is told when the end of an attempt's feed may be missing."""

import asyncio
import json
import time

import pytest

import cronoq
from cronoq_server._proto import tasks_pb2
from cronoq_server.feeds import service
from cronoq_server.feeds.memory import Memory
from cronoq_server.runtime.manual_clock import ManualClock
from tests.api.conftest import serving
from tests.cli.test_cli import Terminal
from tests.feeds.test_http import events
from tests.feeds.writer import LIVE, LOG, Writer, block, poll, read, read_all, running


async def test_output_that_went_with_its_leader_is_not_an_empty_answer(
    tmp_path, monkeypatch, caplog
):
    """Its log was stored, and output that a worker has resent is complete again."""
    monkeypatch.setattr(service, "RESEND_WAIT_S", 0)
    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path / 'queue.db'}'\n"
    async with serving(store) as edge:
        task, writer = await running(edge)
        await writer.send(block(task, LIVE, 1, "ab"), until="feeds_read")
        await writer.complete()
    async with serving(store) as edge, cronoq.Client(str(edge.server.address)) as client:
        assert [chunk async for chunk in client.follow(task, bytes)] == []
        assert "the end of attempt 1's live output may be missing" in caplog.text
        assert not (await read(edge, task, LOG)).incomplete_attempts
        await Writer(await edge.worker()).send(block(task, LIVE, 2, "b"), until="feeds_read")
        part = await read(edge, task, LIVE)
        assert (bool(part.ended), part.missed, part.incomplete_attempts) == (True, 1, [])


@pytest.mark.parametrize(
    ("sent", "chunks", "incomplete"),
    [
        ([], [], [3]),
        ([1], ["1"], [3]),
        ([1, 3], ["1", 1, "3"], []),
        ([1, 2, 3], ["1", "2", "3"], []),
        ([1, 2, 3, 5], ["1", "2", "3", "5"], []),
    ],
)
async def test_lost_output_that_no_replay_repeats_is_reported(tmp_path, sent, chunks, incomplete):
    """Three attempts ran under a former leader. The silence of the two later ones is no loss."""

    async def handler(attempt: cronoq.Attempt):
        await attempt.sleep("one", 0.001)
        await attempt.sleep("two", 0.001)
        is_third.set()
        await attempt.receive("go")
        await attempt.sleep("four", 0.001)

    def working(edge):
        app = cronoq.App(str(edge.server.address))
        app.task(kind="waits")(handler)
        return app.running(worker=True)

    is_third = asyncio.Event()
    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path / 'queue.db'}'\n"
    async with serving(store) as edge, working(edge) as app:
        task = (await app.client.submit("waits", {})).id
        await is_third.wait()
        while (await app.client.get(task)).status is cronoq.TaskStatus.RUNNING:
            pass
    async with serving(store) as edge, working(edge) as app:
        await app.client.signal(task, "go")
        await app.client.result(task)
        writer = Writer(await edge.worker())
        for number in sent:
            chunk = block(task, LIVE, 1, str(number), attempt=number, continues=number > 1)
            await writer.send(chunk, until="feeds_read")
        assert await read_all(edge, task, LIVE) == chunks
        end = await read(edge, task, LIVE, attempt=max(sent, default=0))
        assert end.incomplete_attempts == incomplete


async def test_a_log_is_marked_if_a_drain_left_its_attempt_unreported(edge):
    """Its last lines were behind the same uploads as its report."""
    task, lost = await running(edge)
    lease = lost.held.lease
    await lost.worker.say(heartbeats={"number": 1, "leases": [lease], "last_lease": lease})
    await lost.worker.say(set_slots={"slots": 0})
    await lost.worker.close()
    writer = Writer(await edge.worker())
    await writer.lease()
    await writer.complete()
    assert (await read(edge, task, LOG)).incomplete_attempts == [1]


async def test_a_lost_workers_log_is_marked_when_the_reader_passes_it(edge, web):
    """Attempts that were reported are complete, and the retry replaces the live output."""
    task, lost = await running(edge)
    await lost.retry()
    await lost.send(block(task, LOG, 1, "a", attempt=2))
    await lost.worker.stream.done_writing()
    writer = Writer(await edge.worker())
    await writer.lease()
    await writer.send(block(task, LOG, 1, "b", attempt=3))
    await writer.complete()
    for path, expected in {
        "log": [2],
        "log?attempt=2": [2],
        "log?attempt=1": None,
        "log?attempt=3": None,
        "live": None,
    }.items():
        page = (await web.get(f"/v1/tasks/{task}/{path}")).json()
        assert page.get("incomplete_attempts") == expected, path
    resumed = await web.get(f"/v1/tasks/{task}/log?format=sse", headers={"Last-Event-ID": "3-1"})
    assert json.loads(events(resumed.text)[-1]["data"])["incomplete_attempts"] == [2]


async def test_every_reader_learns_of_an_attempt_that_was_ended_from_outside(edge, web, capsys):
    """A poll cannot say it, so it leaves the end to a read."""
    task, writer = await running(edge)
    await writer.send(block(task, LIVE, 1, "a"))
    assert not (await read(edge, task, LIVE)).incomplete_attempts
    await edge.tasks.Cancel(tasks_pb2.CancelRequest(task={"id": task}))
    text = (await web.get(f"/v1/tasks/{task}/live?format=text&follow=true")).text
    assert text == "a\n[the end of attempt 1 may be missing]\n"
    assert await poll(edge, [(task, 1, 1)]) == [None]
    end = events((await web.get(f"/v1/tasks/{task}/live?format=sse")).text)[-1]
    assert json.loads(end["data"]) == {"status": "cancelled", "incomplete_attempts": [1]}
    terminal = Terminal(edge, capsys)
    await terminal.type("logs", str(task), "--last", "1", "--level", "info")  # reads twice
    assert terminal.errors.count("the end of attempt 1's log may be missing") == 1


def test_an_end_is_known_until_its_remnant_is_evicted():
    """Attempts that start later are not affected."""
    memory, key = Memory(1000), (1, "default")
    memory.add([(key, 1, 1, 2, block(1, LIVE, 1, "ab").entries, False)])
    started_at = memory.newest(key).created_at
    memory.evict()
    assert not memory.may_lack_end(key, 1, started_at)
    memory.evict()
    assert memory.may_lack_end(key, 1, started_at)
    assert not memory.may_lack_end(key, 2, started_at + 1)


async def test_a_clock_that_stands_still_loses_nothing():
    """On a test server, every task is exactly as old as the leader."""
    async with serving(clock=ManualClock(time.time_ns(), 0)) as edge:
        task, writer = await running(edge)
        await writer.complete()
        part = await read(edge, task, LIVE)
        assert (bool(part.ended), part.incomplete_attempts) == (True, [])


@pytest.mark.parametrize(("sent", "incomplete"), [([1, 3], []), ([1, 4], []), ([1], []), ([], [2])])
async def test_silent_attempts_around_a_restart_are_no_loss(tmp_path, sent, incomplete):
    """The task is older than the leader. Only without any entry is its first part in doubt."""

    async def handler(is_last: bool, attempt: cronoq.Attempt):
        await attempt.sleep("pause", 0.001)
        if not is_last:
            await attempt.restart({"is_last": True})

    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path / 'queue.db'}'\n"
    async with serving(store) as edge, cronoq.Client(str(edge.server.address)) as client:
        task = (await client.submit("loops", {"is_last": False})).id
    async with serving(store) as edge:
        app = cronoq.App(str(edge.server.address))
        app.task(kind="loops")(handler)
        async with app.running(worker=True):
            await app.client.result(task)
        writer = Writer(await edge.worker())
        for number in sent:
            chunk = block(task, LIVE, 1, str(number), attempt=number, continues=number > 1)
            await writer.send(chunk, until="feeds_read")
        assert await read_all(edge, task, LIVE) == [str(number) for number in sent]
        end = await read(edge, task, LIVE, attempt=max(sent, default=0))
        assert end.incomplete_attempts == incomplete


@pytest.mark.parametrize(
    ("sent", "shown", "incomplete"),
    [([1, 4], ["1", 1, "4"], []), ([1], ["1"], [2]), ([1, 2, 4], ["1", "2", "4"], [])],
)
async def test_a_restart_hides_no_attempt_of_a_former_leader(tmp_path, sent, shown, incomplete):
    """Attempts 1 and 2 ran under that leader, and attempt 3 erases their journal."""

    async def handler(is_last: bool, attempt: cronoq.Attempt):
        if not is_last:
            await attempt.sleep("pause", 0.001)
            await attempt.receive("go")
            await attempt.restart({"is_last": True})

    def working(edge):
        app = cronoq.App(str(edge.server.address))
        app.task(kind="loops")(handler)
        return app.running(worker=True)

    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path / 'queue.db'}'\n"
    async with serving(store) as edge, working(edge) as app:
        task = (await app.client.submit("loops", {"is_last": False})).id
        info = await app.client.get(task)
        while info.attempt < 2 or info.status == cronoq.TaskStatus.RUNNING:
            info = await app.client.get(task)
    async with serving(store) as edge:
        async with working(edge) as app:
            await app.client.signal(task, "go")
            await app.client.result(task)
        writer = Writer(await edge.worker())
        for number in sent:
            chunk = block(task, LIVE, 1, str(number), attempt=number, continues=number > 1)
            await writer.send(chunk, until="feeds_read")
        assert await read_all(edge, task, LIVE) == shown
        assert (await read(edge, task, LIVE, attempt=sent[-1])).incomplete_attempts == incomplete
