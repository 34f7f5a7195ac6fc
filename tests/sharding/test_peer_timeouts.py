"""How long a forwarded call may take."""

import asyncio
from types import SimpleNamespace

import pytest

from cronoq_server._proto import tasks_pb2
from cronoq_server.api.call_context import CallContext
from cronoq_server.api.shards.remote import RemoteShard
from cronoq_server.engine import ErrorReason
from cronoq_server.runtime.refusals import Refused


def remote(timeout_s, **calls):
    """A shard whose peer has these methods."""
    peer = SimpleNamespace(shard=SimpleNamespace(name="gpu"), timeout_s=timeout_s, **calls)
    return RemoteShard(peer, "cpu")


async def test_a_slow_reader_gets_all_of_a_stream(monkeypatch):
    """Its own pauses do not count against the peer."""
    loop, now = asyncio.get_running_loop(), [0.0]
    real = loop.time
    monkeypatch.setattr(loop, "time", lambda: real() + now[0])

    async def stream(_path, _request, _response, _metadata, timeout_s):
        until = None if timeout_s is None else loop.time() + timeout_s
        for number in range(3):
            async with asyncio.timeout_at(until):
                await asyncio.sleep(0)
            yield number

    read = []
    async for one in remote(5, stream=stream).listen("WaitMany", tasks_pb2.WaitManyRequest(), 1):
        read.append(one)
        now[0] += 3600
    assert read == [0, 1, 2]


async def test_a_peer_that_falls_silent_in_a_stream_is_unavailable():
    """Its call is ended too."""
    ended = []

    async def stream(*_):
        try:
            yield "first"
            await asyncio.Event().wait()
        finally:
            ended.append(True)

    results = remote(0, stream=stream).listen("WaitMany", tasks_pb2.WaitManyRequest(), 0)
    assert await anext(results) == "first"
    with pytest.raises(Refused) as caught:
        await anext(results)
    assert (caught.value.refusal.reason, ended) == (ErrorReason.SHARD_UNAVAILABLE, [True])


@pytest.mark.parametrize("wait_s", [1, 60, 3600])
async def test_the_peer_has_time_for_the_whole_wait(wait_s):
    """It stops waiting well before the deadline that it is sent."""

    async def call(_path, _request, _response, _metadata, timeout_s):
        return CallContext(remaining_s=timeout_s, forwarded=True).answer_within_s()

    request = tasks_pb2.ReadFeedRequest()
    assert await remote(5, call=call).send("ReadFeed", request, wait_s) >= wait_s
