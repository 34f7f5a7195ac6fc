"""Serves the deprecated `SubmitStream`: consecutive `SubmitMany` calls on one stream.

Rules a change must keep:

1. Every request is authenticated on its own, as a call would be.
2. A stream ends with OK only between requests. Clients resend an unanswered request after that.
"""

from __future__ import annotations

import asyncio
from typing import Any

import grpc

from cronoq_server._proto import tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.access.auth import Authenticator, Operation, require
from cronoq_server.api.backend import Backend
from cronoq_server.api.call_context import CallContext, call_context, current
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.grpc.servicer import Context, identify
from cronoq_server.api.messages import validators
from cronoq_server.engine import SECOND, Refusal
from cronoq_server.runtime.refusals import Refused

LIFETIME_S = 5.0
"""Below the usual timeouts of proxies, which would cut a stream in the middle of a request."""


class SubmitStreams:
    """The open streams of one server."""

    def __init__(self, engine: EngineClient, backend: Backend) -> None:
        self._engine = engine
        self._submit_many = backend[calls.SUBMIT_MANY]
        self._idle: set[asyncio.Timeout] = set()
        self._generation = 0

    async def serve(self, authenticator: Authenticator, context: Context) -> None:
        """Serves one stream to its end.

        Raises:
            Refused: This server does not lead, or refused a whole request.
        """
        self._engine.leader()
        opening, generation, loop = call_context(), self._generation, asyncio.get_running_loop()
        ends_at = loop.time() + LIFETIME_S
        await context.write(tasks_pb2.SubmitManyResponse())
        while generation == self._generation and loop.time() < ends_at:
            if (request := await self._next_request(context, ends_at)) is grpc.aio.EOF:
                return
            who = identify(authenticator, context)
            require(who, Operation.SUBMIT)
            if isinstance(request, Refusal):
                raise Refused(request)
            left_s = validators.duration(request.timeout_s, "timeout_s") / SECOND or None
            current.set(
                CallContext(who, opening.authorization, left_s, forwarded=opening.forwarded)
            )
            tasks = tasks_pb2.SubmitManyRequest(tasks=request.tasks)
            await context.write(await self._submit_many(tasks))

    def end_all(self) -> None:
        """Ends each open stream after its current request, so that none delays a failover."""
        self._generation += 1
        for timeout in self._idle:
            if not timeout.expired():
                timeout.reschedule(0)

    async def _next_request(self, context: Context, ends_at: float) -> Any:
        timeout = asyncio.timeout_at(ends_at)
        self._idle.add(timeout)
        try:
            async with timeout:
                return await context.read()
        except TimeoutError:
            return grpc.aio.EOF
        finally:
            self._idle.remove(timeout)
