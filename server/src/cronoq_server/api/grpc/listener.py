"""The gRPC listener, and its behaviour as leader and as standby.

Rules a change must keep:

1. An address that somebody else uses is an error that names it: gRPC binds with SO_REUSEPORT,
   which would let a second process in silently, so each address is bound without it first.
2. Leader and standby are two gRPC servers on one port, since a server's connection age is fixed
   for its life. The new one is up before the old one closes.
3. A standby answers every call with `not_leader` and closes every connection about a second
   after it was accepted.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Sequence
from typing import Any

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from cronoq_server import plain_grpc
from cronoq_server.api.addresses import AddressInUse, bind
from cronoq_server.api.errors import abort
from cronoq_server.api.grpc.reflection import reflection_handlers
from cronoq_server.api.messages.read import RECEIVE_MARGIN
from cronoq_server.api.tls import Certificates
from cronoq_server.config import Address, LimitsConfig
from cronoq_server.runtime.refusals import NOT_LEADER
from cronoq_server.safe_logger import SafeLogger

UINT31_MAX = 2**31 - 1
PENDING_CALLS_MIN = 3000
PING_INTERVAL_MIN_MS = 5000
HANDSHAKE_TIMEOUT_MS = 10_000
STANDBY_AGE_MS = 1000
STEP_DOWN_GRACE_S = 0.5
"""How long calls that a listener is answering may take once another one has taken over."""

QUIET_S = 0.003
QUIET_TRIES = 30
"""A server stops once no call has come for `QUIET_S`, or after so many of those."""

STANDBY_GRACE_MS = 10_000
"""Time for calls in flight to get `not_leader`; one that is cut off has an unknown outcome."""

SERVICES = ("cronoq.v1.Tasks", "cronoq.v1.Workers", "cronoq.v1.Admin")
TESTING = "cronoq.v1.Testing"
"""The extra service of a server with a test clock."""


SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
SERVICE_UNKNOWN = health_pb2.HealthCheckResponse.SERVICE_UNKNOWN

log = SafeLogger(__name__)


def hold(address: Address) -> list[socket.socket]:
    """Reserves an address with SO_REUSEPORT, so that its port is not assigned to anything else.

    Raises:
        AddressInUse: Another socket bound it first.
    """
    held = bind(address, shared=True)
    for keeper in held:
        # Left on, it would let others bind the port as long as nobody listens.
        keeper.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    return held


class Listener:
    """The gRPC port of one process.

    Attributes:
        address: Where it listens, with the real port.
    """

    def __init__(
        self,
        address: Address,
        limits: LimitsConfig,
        handlers: Sequence[grpc.GenericRpcHandler],
        *,
        certificates: Certificates | None = None,
        services: Sequence[str] = SERVICES,
        window_bytes: int | None = None,
    ) -> None:
        """Prepares to listen, and holds the port; `close` releases it.

        Args:
            address: As `claim` gave it.
            limits: Message sizes and keepalive.
            handlers: The handlers of a leader.
            certificates: The server's TLS certificates; None = connections are not encrypted.
            services: Names of the services that the handlers offer.
            window_bytes: The flow-control window of a stream; None = gRPC adapts it.
        """
        self._window_bytes = window_bytes
        self._certificates = certificates
        self._services = services
        self.address = address
        self._limits = limits
        self._handlers = handlers
        self._held = hold(address)
        self._server: grpc.aio.Server | None = None
        self._arrivals, self._checks = _Arrivals(), Checks(())
        self._is_leading = False
        self._metadata: tuple[tuple[str, str], ...] = ()

    async def lead(self, metadata: Sequence[tuple[str, str]] = ()) -> None:
        """Serves as leader from now on.

        Args:
            metadata: Metadata of answers to health checks, for everybody who can connect.
        """
        self._metadata = tuple(metadata)
        await self._switch(leading=True)

    async def stand_by(self) -> None:
        """Refuses every call from now on and closes connections soon."""
        await self._switch(leading=False)

    async def close(self, grace_s: float) -> None:
        """Takes no calls any more; those that run get `grace_s` seconds to end."""
        server, self._server = self._server, None
        if server is not None:
            self._checks.end_watches()
            await _stop(server, self._arrivals, grace_s)
        for keeper in self._held:
            keeper.close()

    async def _switch(self, *, leading: bool) -> None:
        if self._server is not None and self._is_leading == leading:
            return
        old, old_arrivals, arrivals = self._server, self._arrivals, _Arrivals()
        server = self._build(arrivals, leading=leading)
        checks = Checks(self._metadata if leading else ())
        for name in ("", *self._services):
            await checks.set(name, SERVING if leading else NOT_SERVING)
        health_pb2_grpc.add_HealthServicer_to_server(checks, server)
        try:
            if self._certificates is None:
                server.add_insecure_port(str(self.address))
            else:
                server.add_secure_port(str(self.address), self._certificates.grpc_credentials())
        except RuntimeError as error:
            cause = OSError(errno.EADDRINUSE, str(error))
            if self._certificates is not None:  # gRPC raises the same error for both
                cause = OSError("gRPC refuses the certificate or key, or the port was just taken")
            raise AddressInUse(self.address, cause) from error
        await server.start()
        self._checks.end_watches()
        self._server, self._arrivals, self._is_leading = server, arrivals, leading
        self._checks = checks
        log.info(
            "listening on %s as %s",
            self.address,
            "leader" if leading else "standby",
            extra={"action": "listener_changed", "address": str(self.address)},
        )
        if old is not None:
            # Calls under way are being refused with a reason; cut off, they would see none.
            await _stop(old, old_arrivals, STEP_DOWN_GRACE_S)

    def _build(self, arrivals: _Arrivals, *, leading: bool) -> grpc.aio.Server:
        server = plain_grpc.server(handlers=(arrivals,), options=self._options(leading=leading))
        if leading:
            reflection = reflection_handlers((*self._services, health.SERVICE_NAME))
            server.add_generic_rpc_handlers((*self._handlers, *reflection))
        else:
            server.add_generic_rpc_handlers((StandbyHandler(),))
        return server

    def _options(self, *, leading: bool) -> list[tuple[str, int]]:
        limits = self._limits
        calls = limits.max_concurrent_requests + limits.max_waiters + limits.max_concurrent_streams
        pending = max(calls, PENDING_CALLS_MIN)
        options = [
            ("grpc.so_reuseport", 1),
            # No other limit or authentication sees a call whose message never arrives.
            ("grpc.max_concurrent_streams", min(calls, UINT31_MAX)),
            # Above 1000 calls that await the event loop, gRPC would cancel some without a reason.
            ("grpc.server.max_pending_requests", pending),
            ("grpc.server.max_pending_requests_hard_limit", pending),
            ("grpc.max_receive_message_length", limits.max_message_bytes + RECEIVE_MARGIN),
            # gRPC would refuse a large response like a large request, but after it took effect.
            ("grpc.max_send_message_length", -1),
            ("grpc.keepalive_time_ms", round(limits.keepalive_interval_s * 1000)),
            ("grpc.keepalive_timeout_ms", round(limits.keepalive_timeout_s * 1000)),
            # Without it an unanswered ping is noticed after a minute, whatever the line above says.
            ("grpc.http2.ping_timeout_ms", round(limits.keepalive_timeout_s * 1000)),
            ("grpc.keepalive_permit_without_calls", 1),
            ("grpc.http2.max_pings_without_data", 0),
            ("grpc.http2.min_ping_interval_without_data_ms", PING_INTERVAL_MIN_MS),
        ]
        if self._window_bytes is not None:
            # Probing widens every window to megabytes, which gRPC buffers for unread requests.
            options += [
                ("grpc.http2.bdp_probe", 0),
                ("grpc.http2.lookahead_bytes", self._window_bytes),
                # A connection that has sent a large message would keep a megabyte to read into.
                ("grpc.experimental.tcp_max_read_buffer_size", self._window_bytes),
            ]
        if leading:
            # Channel arguments are C ints; the largest, about 25 days, means no limit.
            idle_ms = min(round(limits.idle_connection_timeout_s * 1000), UINT31_MAX)
            options += [
                ("grpc.max_connection_idle_ms", idle_ms),
                ("grpc.server_handshake_timeout_ms", min(HANDSHAKE_TIMEOUT_MS, idle_ms)),
            ]
        else:
            options += [
                ("grpc.max_connection_age_ms", STANDBY_AGE_MS),
                ("grpc.max_connection_age_grace_ms", STANDBY_GRACE_MS),
                ("grpc.server_handshake_timeout_ms", STANDBY_AGE_MS),
            ]
        return options


class _Arrivals(grpc.GenericRpcHandler):
    """Counts the calls that reach the event loop, and leaves them to the next handler."""

    count = 0

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> None:
        del handler_call_details
        self.count += 1


async def _stop(server: grpc.aio.Server, arrivals: _Arrivals, grace_s: float) -> None:
    """Takes the calls that queued up while the loop was busy, then stops.

    gRPC would cancel them, and a caller could not tell that they are safe to repeat.
    """
    try:
        for _ in range(QUIET_TRIES):
            seen = arrivals.count
            for _ in range(3):  # several turns, since one long one could use up the time
                await asyncio.sleep(QUIET_S / 3)
            if arrivals.count == seen:
                break
    finally:
        await server.stop(grace_s)


class Checks(health.aio.HealthServicer):  # type: ignore[misc]  # it has no types
    """Answers health checks, with metadata that identifies this server."""

    def __init__(self, metadata: tuple[tuple[str, str], ...]) -> None:
        super().__init__()
        self._metadata = metadata
        self._stopping = asyncio.Event()

    def end_watches(self) -> None:
        """Tells watchers that this server stops serving. Left open, they would delay its stop."""
        self._server_status.update(dict.fromkeys(self._server_status, NOT_SERVING))
        self._stopping.set()

    async def Watch(  # noqa: N802 - gRPC's name
        self,
        request: health_pb2.HealthCheckRequest,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> None:
        """Each role has a gRPC server of its own, so watchers reconnect to see the next one."""
        status = self._server_status.get(request.service, SERVICE_UNKNOWN)
        await context.write(health_pb2.HealthCheckResponse(status=status))
        await self._stopping.wait()
        if status == SERVING:
            await context.write(health_pb2.HealthCheckResponse(status=NOT_SERVING))

    async def Check(  # noqa: N802 - gRPC's name
        self,
        request: health_pb2.HealthCheckRequest,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> health_pb2.HealthCheckResponse:
        """See `HealthServicer`."""
        context.set_trailing_metadata(self._metadata)
        answer: health_pb2.HealthCheckResponse = await super().Check(request, context)
        return answer

    async def List(  # noqa: N802 - gRPC's name
        self, _request: object, _context: grpc.aio.ServicerContext[Any, Any]
    ) -> object:
        """The library routes this call only in releases that have its messages."""
        statuses = {name: {"status": status} for name, status in self._server_status.items()}
        return health_pb2.HealthListResponse(statuses=statuses)


class StandbyHandler(grpc.GenericRpcHandler):
    """Answers every call but health checks with `not_leader`, before anything is read."""

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """The one answer there is; health checks have a handler of their own."""
        if handler_call_details.method.startswith("/grpc.health."):
            return None
        handler: grpc.RpcMethodHandler[Any, Any] = grpc.stream_stream_rpc_method_handler(_refuse)
        return handler


async def _refuse(_requests: object, context: grpc.aio.ServicerContext[Any, Any]) -> None:
    await abort(context, NOT_LEADER)
