"""Quiet streamed responses keep sending bytes, for proxies, and their content stays the same."""

from __future__ import annotations

import asyncio

import h11
import pytest

from cronoq_server.api.http import padding
from tests.api.web import Line, submission
from tests.feeds.test_http import LIVE, block, running


class Reader:
    """Decodes a response with an independent parser, and sees the bytes that a proxy would."""

    def __init__(self, line: Line) -> None:
        self.body = b""
        self._line = line
        self._parser = h11.Connection(h11.CLIENT)
        self._parser.send(h11.Request(method="GET", target="/", headers=[("host", "localhost")]))

    async def _read(self) -> bytes:
        async with asyncio.timeout(10):
            raw = await self._line.reader.read(65_536)
        self._parser.receive_data(raw)
        while (event := self._parser.next_event()) not in (h11.NEED_DATA, h11.PAUSED):
            self.body += event.data if isinstance(event, h11.Data) else b""
        return raw

    async def until_padded(self) -> None:
        """Reads until bytes arrive that add nothing to the body."""
        while not (await self._read()).endswith(b"x"):
            pass

    async def until(self, body: bytes) -> None:
        """Reads until the body has this length, and compares it."""
        while len(self.body) < len(body):
            await self._read()
        assert self.body == body

    async def whole(self) -> bytes:
        """Reads to the end of the response."""
        while self._parser.their_state is not h11.DONE:
            await self._read()
        return self.body


@pytest.fixture(autouse=True)
def short_interval(monkeypatch):
    """Pads at once."""
    monkeypatch.setattr(padding, "INTERVAL_S", 0.01)


async def test_quiet_text_follow_is_padded_and_unchanged(edge):
    """Only a response that ends while it is quiet gains a newline."""
    task, writer = await running(edge)
    line = await Line.open(edge.server.http_address)
    line.send("GET", f"/v1/tasks/{task}/live?format=text&follow=true")
    reader, sent = Reader(line), ""
    for text in ("a", "bcd", "é"):
        await reader.until_padded()
        await writer.send(block(task, LIVE, len(sent) + 1, text, continues=bool(sent)))
        sent += text
        await reader.until(sent.encode())
    await reader.until_padded()
    await writer.complete()
    assert await reader.whole() == "abcdé\n".encode()
    line.send("GET", "/v1/pools")
    assert (await line.answer()).status == 200


async def test_padding_is_bounded(edge, monkeypatch):
    """Clients limit the size of a chunk's header. A wait for many tasks is padded like text."""
    monkeypatch.setattr(padding, "EXTENSION_MAX", 2)
    line = await Line.open(edge.server.http_address)
    line.send("POST", "/v1/waits", submission(ids=[str(await edge.submit())]))
    reader = Reader(line)
    while reader.body.count(b"\n") < 2:
        await reader.until_padded()
    assert not reader.body.strip()
