"""A server in a process whose gRPC is instrumented."""

import functools
import importlib

import grpc

from cronoq_server import plain_grpc
from tests.api.conftest import serving


async def test_patched_factories_are_not_used(monkeypatch):
    """Automatic instrumentation patches them before the server is imported."""
    for name in plain_grpc.__all__:
        monkeypatch.setattr(grpc.aio, name, functools.partial(getattr(grpc.aio, name)))
    monkeypatch.setattr(grpc.aio, "server", None)
    importlib.reload(plain_grpc)
    assert plain_grpc.insecure_channel is not grpc.aio.insecure_channel
    async with serving() as edge:
        assert await edge.submit()
