"""The calls of the protobuf contract by name: message in, message out.

gRPC, HTTP and shard routing all use these functions. The transport has checked the caller's role;
a call checks pools and tenants, validates its request, and raises `Refused` to refuse.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple, TypeAlias

Call: TypeAlias = Callable[[Any], Awaitable[Any]]

Messages: TypeAlias = AbstractAsyncContextManager[AsyncIterator[Any]]
"""Entering opens the stream or refuses it, so that headers can go out before the first message."""

Stream: TypeAlias = Callable[[Any], Messages]


class Backend(NamedTuple):
    """One shard, or all shards as one.

    Attributes:
        calls: Methods with one response.
        streams: Methods with a stream of responses.
        check_worker: Refuses the calling worker if it may not serve this pool at this server.
        idle: Clear while this server answers a request, which bulk work should yield to.
    """

    calls: Mapping[str, Call]
    streams: Mapping[str, Stream]
    check_worker: Callable[[str], None]
    idle: asyncio.Event | None = None
