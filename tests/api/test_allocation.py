"""Protobuf reports a failed allocation like malformed input; the sender is asked to retry."""

from __future__ import annotations

import errno
import mmap
from unittest.mock import Mock

import grpc
import pytest

from cronoq_server._proto.workers_pb2 import FeedBlock, Feeds, Register, WorkerMessage
from tests.api.conftest import Edge

UNPARSED = b"\xff\xff"
REGISTER = WorkerMessage(register=Register(slots=1)).SerializeToString()
FEEDS = WorkerMessage(feeds=Feeds(blocks=[FeedBlock(entries=UNPARSED)])).SerializeToString()


@pytest.mark.parametrize(
    ("method", "messages"),
    [
        ("Tasks/Submit", [UNPARSED]),
        ("Workers/Work", [UNPARSED]),
        ("Workers/Work", [REGISTER, UNPARSED]),
        ("Workers/Work", [REGISTER, FEEDS]),
    ],
)
async def test_no_message_is_malformed_without_memory(edge: Edge, monkeypatch, method, messages):
    """A worker would exit for an invalid argument, and a feed block would be dropped."""
    monkeypatch.setattr(mmap, "mmap", Mock(side_effect=OSError(errno.ENOMEM, "")))
    call = edge.channel.stream_stream(f"/cronoq.v1.{method}")()
    for message in messages:
        await call.write(message)
        if message is REGISTER:
            await call.read()
    await call.done_writing()
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        _ = [await call.read() for _ in range(5)]
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
