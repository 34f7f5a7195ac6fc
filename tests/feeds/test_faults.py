"""Feeds when workers, connections and servers fail."""

import asyncio
import sys
from unittest.mock import Mock

import pytest

import cronoq
from cronoq_server._proto import workers_pb2
from cronoq_server.feeds import intake, service
from cronoq_server.feeds.blocks import Position
from cronoq_server.feeds.memory import Memory
from tests.api.conftest import serving
from tests.cli.test_cli import Terminal
from tests.feeds import doomed_worker
from tests.feeds.test_reading import readers_wait
from tests.feeds.writer import LIVE, Writer, block, read, read_all, running, texts
from tests.relay import Link, Relay


async def test_a_killed_worker_leaves_its_line_and_its_step_is_shown_once(capsys):
    """The recipe of docs/logs.md for a step that runs again."""
    async with serving("[[pools]]\nname = 'default'\nlease_ttl_s = 2\n") as edge:
        endpoint = Terminal(edge, capsys).endpoint
        async with cronoq.Client(endpoint) as client:
            task = await client.submit("speak", retry=cronoq.RetryPolicy(initial_backoff=0.001))
            lines = client.logs(task, follow=True)
            process = await asyncio.create_subprocess_exec(
                sys.executable, doomed_worker.__file__, endpoint
            )
            try:
                await anext(lines)
            finally:
                process.kill()
                await process.wait()
            async with doomed_worker.worker_for(endpoint):
                chunks = [chunk async for chunk in client.follow(task)]
            assert [line.text async for line in client.logs(task)] == ["last words"]

    texts, attempts = {}, {}
    for chunk in chunks:
        step, token = chunk.value
        if chunk.first:
            texts.clear()
        if attempts.get(step) != chunk.attempt:
            texts[step], attempts[step] = "", chunk.attempt
        texts[step] += token
    assert "".join(chunk.value[1] for chunk in chunks) == "abcdcde"
    assert "".join(texts.values()) == "abcde"


async def test_a_follower_whose_connection_is_cut_again_and_again(edge, capsys):
    """The first answer with each chunk is lost on its way."""
    task, writer = await running(edge)
    port = int(Terminal(edge, capsys).endpoint.rpartition(":")[2])
    to_lose = []

    def lose(answer):
        if to_lose and to_lose[0] in answer:
            to_lose.clear()
            proxy.cut()
            return b""
        return answer

    async with (
        Relay([port], responses=Link(lose)) as proxy,
        cronoq.Client(f"127.0.0.1:{proxy.port}") as client,
    ):
        chunks = client.follow(task, bytes)
        for number in range(1, 6):
            text = b"token %d" % number
            to_lose.append(text)
            chunk, _ = await asyncio.gather(
                anext(chunks), writer.send(block(task, LIVE, number, [text]))
            )
            assert (chunk.value, chunk.missed, chunk.first) == (text, 0, number == 1)
            assert not to_lose
        await writer.complete()
        assert [chunk async for chunk in chunks] == []


async def test_output_lost_in_a_restart_is_a_gap(tmp_path, capsys):
    """But not for attempts known to have been silent."""
    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n"

    async def speak(word: str, task: cronoq.Attempt) -> None:
        if word:
            await task.step("head", task.emit, word)
        await task.receive("go")
        await task.emit("tail")

    def connect(edge):
        endpoint = Terminal(edge, capsys).endpoint
        worker = cronoq.Worker(endpoint=endpoint)
        worker.handler("speak")(speak)
        return worker, cronoq.Client(endpoint)

    async def read(task, after=""):
        return [(one.missed, one.value) async for one in client.follow(task, str, after=after)]

    async with serving(store) as edge:
        worker, client = connect(edge)
        async with client, worker:
            sleeper = (await client.submit("speak", "head")).id
            while "signal go" not in (await client.get(sleeper)).waiting_for:
                pass
    async with serving(store) as edge:
        worker, client = connect(edge)
        async with client, worker:
            silent = await client.submit("speak", "")
            for task in sleeper, silent:
                await client.signal(task, "go")
                await client.wait(task)
            assert await read(sleeper) == await read(sleeper, "1-1") == [(1, "tail")]
            assert await read(silent) == [(0, "tail")]


async def test_a_slow_reader_gets_the_rest_of_an_ended_task_after_a_restart(tmp_path, monkeypatch):
    """Its worker sends it again, and the new leader does not tell the end before that."""
    monkeypatch.setattr(intake, "KEEP_LIVE_S", 3600)
    monkeypatch.setattr(service, "RESEND_WAIT_S", 3600)
    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/queue.db'\n"
    async with serving(store) as edge:
        task, writer = await running(edge)
        await writer.send(block(task, LIVE, 1, "abc"), until="feeds_read")
        await writer.complete()
        assert (await read(edge, task, LIVE)).ended
    assert writer.receipt.feeds == 0
    async with serving(store) as edge:
        waiting = read(edge, task, LIVE, attempt=1, after=1)
        await readers_wait(edge, 1)
        await Writer(await edge.worker()).send(block(task, LIVE, 1, "abc"), until="feeds_read")
        part = await waiting
        assert (texts(part), part.ended) == (["b", "c"], 0)
    monkeypatch.setattr(service, "RESEND_WAIT_S", 0.2)
    async with serving(store) as edge:
        assert (await read(edge, task, LIVE, attempt=1, after=3)).ended


@pytest.mark.parametrize("keep_s", [0.01, 3600], ids=["with time", "when the worker stops"])
async def test_chunks_are_confirmed_in_the_end(edge, monkeypatch, keep_s):
    """Also those that came while earlier ones were aging."""
    monkeypatch.setattr(intake, "KEEP_LIVE_S", keep_s)
    task, writer = await running(edge)
    for number, text in enumerate("ab", 1):
        await writer.send(block(task, LIVE, number, text), until="feeds_read")
    if keep_s > 1:
        assert writer.receipt.feeds == 0
        await writer.worker.say(set_slots=workers_pb2.SetSlots(slots=0))
    await writer.receipted()
    assert writer.receipt.feeds == 2


def test_an_attempt_that_is_gone_without_a_trace_is_a_gap():
    """Tasks submitted after it are not affected."""
    now = Mock(side_effect=[10, 20, 30, 30])
    memory, key, later = Memory(1000, now=now), (1, "default"), (2, "default")
    memory.add([(key, 1, 1, 1, b"x", False)])
    while memory.size:
        memory.evict()
    memory.add([(one, 2, 1, 1, b"x", True) for one in (key, later)])
    assert memory.lost_between(key, 15, Position(), 2) == 1
    assert memory.lost_between(later, 25, Position(), 2) == 0


async def test_evicted_chunks_of_an_earlier_attempt_are_counted(edge):
    """A reader that was in the middle of them would otherwise join two pieces of text."""
    task, writer = await running(edge)
    await writer.send(block(task, LIVE, 1, "abc"))
    await writer.retry()
    await writer.send(block(task, LIVE, 1, "d", attempt=2, continues=True))
    edge.server.api.feeds.live.evict()
    assert await read_all(edge, task, LIVE) == [3, "d"]
    assert await read_all(edge, task, LIVE, attempt=1, after=1) == [2, "d"]
    assert await read_all(edge, task, LIVE, attempt=1, after=3) == ["d"]


async def test_an_evicted_answer_does_not_read_as_empty_or_complete(monkeypatch):
    """Its last chunk stays, and says what is missing."""
    monkeypatch.setattr("cronoq_server.feeds.memory.ACTIVE_S", -1)
    async with serving("[feeds]\nmemory_bytes = 1_048_576") as edge:
        task, writer = await running(edge)
        await writer.send(block(task, LIVE, 1, "ab"), block(task, LIVE, 3, "cd"))
        await writer.complete()
        for other in range(1, 40):
            await writer.send(block(task + other, LIVE, 1, ["x" * 60_000, "y"]))
        assert await read_all(edge, task, LIVE) == [3, "d"]
        assert await read_all(edge, task, LIVE, attempt=1, after=1) == [2, "d"]


def test_active_feeds_share_a_full_memory(monkeypatch):
    """Each keeps its newest entries, and a silent one goes first."""
    clock = Mock(time_ns=lambda: 0, monotonic=lambda: 0)
    monkeypatch.setattr("cronoq_server.feeds.memory.time", clock)
    memory, keys = Memory(1 << 20), [(task, "default") for task in range(96)]
    memory.add([((999, "default"), 1, 1, 1, b"x", False)])
    clock.monotonic = lambda: 60
    for number in range(1, 200):
        for batch in (keys[:48], keys[48:]):
            memory.add([(key, 1, number, 1, b"x" * 200, False) for key in batch])
            while memory.size > 1_500_000:
                memory.evict()
    assert min(len(list(memory.extents(key))) for key in keys) >= 15
    assert memory.tasks()[0] == (999, "default")  # remnants come first
