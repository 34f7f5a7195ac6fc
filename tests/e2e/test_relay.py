"""The test relay closes every connection, whatever state it is in."""

import asyncio
import contextlib

import pytest

from tests.relay import Relay


@pytest.fixture
async def echo():
    """The port of a server that echoes."""

    class Echo(asyncio.Protocol):
        def connection_made(self, transport):
            self.data_received = transport.write

    async with await asyncio.get_running_loop().create_server(Echo, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]


@pytest.mark.parametrize("turns", range(6))
async def test_leaving_the_context_closes_every_connection(echo, turns):
    """They may be accepted, connecting or forwarding by then."""
    async with Relay([echo]) as relay:
        clients = [await asyncio.open_connection("127.0.0.1", relay.port) for _ in range(20)]
        for _ in range(turns):
            await asyncio.sleep(0)
    for reader, writer in clients:
        with contextlib.suppress(ConnectionResetError):  # it was never accepted
            assert await reader.read() == b""
        writer.close()


async def test_a_cut_closes_open_connections_only(echo):
    """New ones are forwarded."""
    async with Relay([echo]) as relay:
        for _ in range(2):
            reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
            writer.write(b"ping")
            assert await reader.readexactly(4) == b"ping"
            relay.cut()
            assert await reader.read() == b""
            writer.close()
