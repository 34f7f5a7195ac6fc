"""Writing logs and live output from Python: the logging handler, threads, a stalled server."""

from __future__ import annotations

import asyncio
import concurrent.futures
import io
import logging
import queue
import threading
import time
from logging.handlers import MemoryHandler, QueueListener

import pytest
from scripted_server import PATIENCE_S, make_lease

import cronoq.attempt
from cronoq import Attempt, LogHandler, Worker
from cronoq._proto import task_pb2
from cronoq.feeds._writer import BufferedFeeds, FeedSender
from cronoq.testing import run_handler


async def test_each_attempt_captures_its_own_lines_and_its_traceback(monkeypatch):
    """Concurrent attempts do not see each other's lines."""
    monkeypatch.setattr(LogHandler, "is_used", False)
    logger = logging.getLogger("captured")
    monkeypatch.setattr(logger, "handlers", [LogHandler()])

    async def handler(name: str, task: Attempt):
        await asyncio.to_thread(logger.warning, "from %s", name)
        await task.emit({"to": name})
        raise KeyError(name)

    outcomes = await asyncio.gather(run_handler(handler, "a"), run_handler(handler, "b"))
    outcomes.append(await run_handler(handler, "c"))
    logger.warning("outside")
    for name, outcome in zip("abc", outcomes, strict=True):
        line, error = outcome.log
        assert (line, outcome.chunks) == (f"from {name}", [{"to": name}])
        assert error.startswith("Traceback")
        assert error.endswith(f"KeyError: '{name}'")


def test_lines_of_fifty_threads_are_numbered_without_gaps():
    """Lone surrogates are replaced on the way."""
    sender, written = FeedSender(), []
    sender.connected(written.append, enabled=True)
    feeds = BufferedFeeds(sender, 1, 1, continues=False)
    with concurrent.futures.ThreadPoolExecutor(50) as pool:
        list(pool.map(lambda n: feeds.log(f"{n}\ud800", logging.INFO), range(1000)))
    feeds.close()
    sender.flush()
    lines = []
    for block in (block for message in written for block in message.feeds.blocks):
        assert block.first == len(lines) + 1
        lines += [
            one.content.decode() for one in task_pb2.FeedEntries.FromString(block.entries).entries
        ]
    assert sorted(lines) == sorted(f"{n}\ufffd" for n in range(1000))


async def test_a_loop_that_awaits_only_emit_lets_others_run():
    """It could not be cancelled otherwise."""

    async def handler(task: Attempt):
        asyncio.get_running_loop().call_soon((has_run := asyncio.Event()).set)
        ends_at = time.monotonic() + PATIENCE_S
        while not has_run.is_set() and time.monotonic() < ends_at:
            await task.emit(b"")
        return has_run.is_set()

    assert (await run_handler(handler)).output == b"true"


async def test_emit_drops_the_oldest_chunks_when_the_server_reads_none(server, monkeypatch):
    """The newest chunks still precede the report."""
    monkeypatch.setattr(cronoq.attempt, "EMIT_WAIT_S", 0.02)
    worker = Worker(endpoint=server.endpoint)

    @worker.handler("echo")
    def handler(task: Attempt):
        for _ in range(100):
            task.emit_blocking(bytes(60_000))

    async with worker:
        stream = await server.stream()
        await stream.accept(feeds=True)
        await stream.lease(make_lease(1))
        blocks = []
        while not (message := await stream.next()).HasField("reports"):
            blocks += message.feeds.blocks
        await stream.receipt(1)
        stream.end()
    assert sum(block.count for block in blocks) < 10
    assert blocks[-1].first + blocks[-1].count == 101


@pytest.mark.parametrize("own", [logging.Formatter, type("InUtc", (logging.Formatter,), {})])
async def test_capturing_keeps_the_redaction_of_other_handlers(monkeypatch, own):
    """A traceback is not cached for them, and an event of structlog passes its formatter."""
    monkeypatch.setattr(LogHandler, "is_used", False)

    class Redacting(logging.Formatter):
        wrap_for_formatter = None  # as structlog's has

        def format(self, record):
            return "login ***" if isinstance(record.msg, dict) else super().format(record)

        def formatException(self, _error):  # noqa: N802
            return "***"

    logger, printing = logging.getLogger("redacted"), logging.StreamHandler(io.StringIO())
    printing.setFormatter(Redacting())
    capturing = LogHandler()
    capturing.setFormatter(own("%(name)s: %(message)s"))  # as basicConfig does
    monkeypatch.setattr(logger, "handlers", [capturing, printing])

    async def handler():
        logger.warning({"event": "login", "password": "secret"}, extra={"_logger": logger})
        logger.warning("failed", exc_info=ValueError("secret"))

    assert (await run_handler(handler)).log[0] == "redacted: login ***"
    assert printing.stream.getvalue() == "login ***\nfailed\n***\n"


async def test_records_that_are_passed_on_later_are_refused(monkeypatch, capsys):
    """They would go to another attempt's log, or to none. The attempt's own are copied."""
    monkeypatch.setattr(LogHandler, "is_used", False)
    logger = logging.getLogger("deferred")
    monkeypatch.setattr(logger, "handlers", [MemoryHandler(2, target=LogHandler())])

    async def handler(name: str):
        logger.warning(name)

    await run_handler(handler, "a")
    assert list((await run_handler(handler, "b")).log) == ["b"]
    QueueListener(queue.Queue(), LogHandler()).handle(logging.makeLogRecord({"levelno": 20}))
    assert capsys.readouterr().err.count("copies nothing") == 2


async def test_a_finalizer_may_log_on_a_thread_that_sends_feeds(monkeypatch):
    """That thread holds the sender's lock, which an attempt's record is waiting for."""
    monkeypatch.setattr(LogHandler, "is_used", False)
    log_handler, sender, could_log = LogHandler(), FeedSender(), []
    is_sending, is_formatted = threading.Event(), threading.Event()

    class Line:
        def __str__(self):
            is_formatted.set()
            return "second"

    def write(_message):
        is_sending.set()
        if is_formatted.wait(PATIENCE_S) and log_handler.lock.acquire(timeout=PATIENCE_S):
            log_handler.lock.release()
            could_log.append(True)

    def handler(task: Attempt):
        task._run.feeds = BufferedFeeds(sender, 1, 1, continues=False)
        task.log("first")
        is_sending.wait(PATIENCE_S)
        log_handler.handle(logging.makeLogRecord({"levelno": logging.INFO, "msg": Line()}))

    sender.connected(write, enabled=True)
    await run_handler(handler)
    assert could_log


async def test_an_argument_is_rendered_without_the_handlers_lock(monkeypatch):
    """It may log, and so wait for another handler's lock."""
    monkeypatch.setattr(LogHandler, "is_used", False)
    log_handler = LogHandler()

    class Argument:
        def __str__(self):
            return "locked" if log_handler.lock._is_owned() else "free"

    async def handler():
        log_handler.handle(logging.makeLogRecord({"msg": Argument(), "levelno": logging.INFO}))

    assert list((await run_handler(handler)).log) == ["free"]
