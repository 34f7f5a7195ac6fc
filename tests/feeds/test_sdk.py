"""The Python SDK and `cronoq logs` against real servers."""

import asyncio
import json

import pytest

import cronoq
from tests.cli.test_cli import Terminal
from tests.feeds.writer import LIVE, LOG, block, running
from tests.ports import free_ports
from tests.processes import spawned_server


async def test_nothing_is_lost_or_repeated_when_the_leader_is_killed(tmp_path):
    """The worker resends what it wrote before the kill and while no server was there."""
    endpoint, config = f"127.0.0.1:{free_ports(1)[0]}", tmp_path / "cronoq.toml"
    config.write_text(
        f"[server]\ngrpc_addr = '{endpoint}'\nhttp_addr = '127.0.0.1:0'\n"
        f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n"
    )
    worker, words = cronoq.Worker(endpoint=endpoint), asyncio.Queue()

    @worker.handler("speak")
    async def speak(attempt: cronoq.Attempt) -> None:
        while word := await words.get():
            attempt.log(word)
            await attempt.emit(word)

    async with cronoq.Client(endpoint=endpoint) as client:
        async with spawned_server("--config", config, stderr=None):
            worker.start()
            task = await client.submit("speak")
            early = client.follow(task, str)
            for word in "ab":
                words.put_nowait(word)
                chunk = await anext(early)
                assert (chunk.value, chunk.first) == (word, word == "a")
        words.put_nowait("c")
        waiting = asyncio.ensure_future(anext(early))
        async with spawned_server("--config", config, stderr=None):
            chunk = await waiting
            assert (chunk.position, chunk.value, chunk.missed) == ("1-3", "c", 0)
            words.put_nowait("")
            assert [one async for one in early] == []
            assert [one.value async for one in client.follow(task, str)] == ["a", "b", "c"]
            assert [line.text async for line in client.logs(task)] == ["a", "b", "c"]
            await worker.stop()


async def test_the_command(edge, capsys):
    """Its filters, its formats and its exit code."""
    terminal = Terminal(edge, capsys)
    task, writer = await running(edge, key="k")
    hints = {"": "LogHandler", "--live": "cronoq output", "--attempt=2": "2 has not started"}
    for option, hint in hints.items():
        assert await terminal.type("logs", "key:k", *option.split()) == ""
        assert hint in " ".join(terminal.errors.split())
    await writer.send(block(task, LOG, 3, ["a", "\x1b[2J\nb"]), block(task, LIVE, 1, "no"))
    await writer.retry()
    await writer.send(block(task, LOG, 1, "c", attempt=2, level=4))
    await writer.send(block(task, LIVE, 1, "yes", attempt=2))

    async def positions(*options):
        lines = (await terminal.type("logs", str(task), "--json", *options)).splitlines()
        return [json.loads(line)["position"] for line in lines]

    assert " 1-4 INFO \\x1b[2J\n    b\n" in await terminal.type("logs", "key:k")
    assert (terminal.code, terminal.errors) == (0, "[2 lines missed]\n")
    assert await positions("--attempt", "1", "--follow") == ["1-3", "1-4"]
    assert await positions("--last", "2") == ["1-4", "2-1"]
    assert await positions("--level", "WARNING") == ["2-1"]
    await writer.send(block(task, LOG, 2, "d", attempt=2, level=4))
    await writer.send(block(task, LOG, 3, "ef", attempt=2))
    assert await positions("--level", "error", "--last", "1") == ["2-2"]
    assert await positions("--level", "error", "--last", "3") == ["2-1", "2-2"]
    following = asyncio.create_task(terminal.type("logs", "key:k", "--live", "-f"))
    async with cronoq.Client(endpoint=terminal.endpoint) as client:
        await client.cancel(task)
    assert (await following, terminal.code) == ("no\n[attempt 2]\nyes\n", 1)


async def test_a_read_without_follow_leaves_out_later_lines(edge, capsys):
    """Otherwise a reader that is slower than the handler would never finish."""
    task, writer = await running(edge)
    await writer.send(block(task, LOG, 1, "ab"))
    await writer.retry()
    await writer.send(block(task, LOG, 1, "c", attempt=2))
    async with cronoq.Client(endpoint=Terminal(edge, capsys).endpoint) as client:
        lines = client.logs(task, last=2)
        assert (await anext(lines)).text == "b"
        await writer.send(block(task, LOG, 2, "de", attempt=2))
        assert [line.text async for line in lines] == ["c"]


@pytest.mark.parametrize("from_start", [False, True])
async def test_a_redrive_from_the_start_clears_the_text_of_a_task_that_waits_first(
    edge, from_start
):
    """The attempt that starts from scratch emits nothing."""
    endpoint = str(edge.server.address)
    worker = cronoq.Worker(endpoint=endpoint)

    @worker.handler("search")
    async def search() -> None:
        pass

    @worker.handler("answer")
    async def answer(attempt: cronoq.Attempt) -> None:
        for word in "ab":
            await attempt.subtask("search", name=f"{word}1")
            await attempt.subtask("search", name=f"{word}2")
            await attempt.emit(word)
        raise cronoq.Permanent("cut")

    async with worker, cronoq.Client(endpoint=endpoint) as client:
        task = await client.submit("answer")
        await client.wait(task)
        await client.redrive(task, from_start=from_start, from_entry="" if from_start else "b1")
        await client.wait(task)
        text = "".join(["|" * one.first + one.value async for one in client.follow(task, str)])
    assert text == ("ab|ab" if from_start else "abab")


@pytest.mark.parametrize("entry", ["", "search"])
@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_a_redrive_clears_the_text_of_a_task_that_restarts_afterwards(
    edge, entry, is_interrupted
):
    """The restarts erase the entries of the redriven run. Neither they nor a repair clear it."""
    endpoint = str(edge.server.address)
    worker = cronoq.Worker(endpoint=endpoint)
    failing_pages = [0, 0, 1] if is_interrupted else [0]

    @worker.handler("answer")
    async def answer(page: int, attempt: cronoq.Attempt) -> None:
        async def check() -> None:
            if failing_pages[:1] == [page]:
                raise cronoq.Permanent(f"page {failing_pages.pop(0)} is cut")

        await attempt.sleep("search", 0)
        await attempt.step("model", attempt.emit, str(page))
        await attempt.step("check", check)
        if page < 2:
            await attempt.restart(page + 1)

    async with worker, cronoq.Client(endpoint=endpoint) as client:
        task = await client.submit("answer", 0)
        await client.wait(task)
        await client.redrive(task, from_start=not entry, from_entry=entry)
        while (await client.wait(task)).status != cronoq.TaskStatus.SUCCEEDED:
            await client.redrive(task)
        text = "".join(["|" * one.first + one.value async for one in client.follow(task, str)])
    assert text == "0|012"


@pytest.mark.parametrize("entry", ["", "model"])
async def test_a_redrive_that_forgets_the_only_step_clears_the_text(edge, entry):
    """The forgotten rows are still stored. A plain redrive continues, as a retry does."""
    endpoint = str(edge.server.address)
    worker = cronoq.Worker(endpoint=endpoint)

    @worker.handler("answer")
    async def answer(attempt: cronoq.Attempt) -> None:
        async def model() -> None:
            await attempt.emit("a")
            raise cronoq.Permanent("cut")

        await attempt.step("model", model)

    async with worker, cronoq.Client(endpoint=endpoint) as client:
        task = await client.submit("answer")
        await client.wait(task)
        await client.redrive(task, from_entry=entry)
        await client.wait(task)
        assert [one.first async for one in client.follow(task, str)] == [True, bool(entry)]


async def test_a_new_reader_is_told_where_the_text_of_a_redrive_begins(edge):
    """No chunk of the attempt before is there, as after a restart of the server."""
    endpoint = str(edge.server.address)
    worker = cronoq.Worker(endpoint=endpoint)

    @worker.handler("answer")
    async def answer(attempt: cronoq.Attempt) -> None:
        async def model() -> None:
            if attempt.number > 1:
                await attempt.emit("a")

        await attempt.step("model", model)
        raise cronoq.Permanent("cut")

    async with worker, cronoq.Client(endpoint=endpoint) as client:
        task = await client.submit("answer")
        await client.wait(task)
        await client.redrive(task, from_entry="model")
        await client.wait(task)
        assert [(one.first, one.missed) async for one in client.follow(task, str)] == [(True, 0)]
