"""Connections to other shards: a channel for each, probed every second.

Rules a change must keep:

1. A peer that failed its last probe is not called, so calls fail fast.
2. A peer's endpoint may be a balancer in front of leader and standbys. An answer that says "not
   the leader" executed nothing, so that the call is made again on a fresh connection, within
   `peer_timeout_s`. Any other failure is left to the caller.
3. Nothing here waits for a peer unless a call for it does; probes run by themselves.
4. A call whose channel is closed under it ends as one whose peer was lost. Otherwise its caller
   would appear cancelled, and a stream's reader would never see an end.
5. A probe that times out ends the calls in flight, so a hung peer blocks no call for longer.
   If the same leader answers on a new connection, the old one is only busy with uploads, or at a
   proxy's limit of streams: its calls go on, and later ones get another connection.
6. A server that says it belongs to another shard counts as no answer.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final
from urllib.parse import urlsplit

import grpc
import msgspec
from google.protobuf.message import EncodeError, Message
from grpc_health.v1 import health_pb2, health_pb2_grpc

from cronoq_server import plain_grpc
from cronoq_server.config import read_cas, read_pem, system_cas
from cronoq_server.engine.model import ErrorReason
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.sharding.answers import is_unimplemented, is_unrouted, reason_of
from cronoq_server.sharding.topology import Shard

PROBE_EVERY_S: Final = 1.0
AGAIN_AFTER_S: Final = 0.05
"""Between two tries of a call that reached a standby."""

PROBES_MAX: Final = 8
"""Connections that one probe makes at most, if it reaches standbys."""

CHECK_S: Final = 0.1
"""The deadline of the health checks that wait for a new connection."""

CLOSING_S: Final = 0.05
"""Time for gRPC to close a connection on which it has retried a check in vain."""

SHUFFLED_ADDRESSES: Final = '{"loadBalancingConfig":[{"pick_first":{"shuffleAddressList":true}}]}'
"""In the resolver's order, a standby at a name's first address would get every connection."""

RETIRED_FOR_S: Final = 3600.0
"""How long calls on a channel that was replaced may go on."""

SHARD_KEY: Final = "cronoq-shard"
EPOCH_KEY: Final = "cronoq-epoch"
REPLICA_KEY: Final = "cronoq-replica"
"""Metadata of a leader's answer to a probe: its shard, epoch and own address."""

Metadata = tuple[tuple[str, str], ...]

log = SafeLogger(__name__)


class Leader(msgspec.Struct, frozen=True):
    """Who answered a probe as leader.

    Attributes:
        epoch: Its epoch; empty if it did not say.
        replica: Where it listens itself, `host:port`; empty if it did not say.
    """

    epoch: str = ""
    replica: str = ""


class PeerSettings(msgspec.Struct, frozen=True):
    """How peers are reached.

    Attributes:
        timeout_s: How long reaching a peer, or its part in a read of many, may take, seconds.
        ping_timeout_s: How long the answer to a ping may take, seconds.
        message_bytes_max: Largest request that is sent, bytes.
        ca: File with the certificates that sign those of peers; None = the system's.
        cert: File with this server's certificate for peers that ask for one.
        key: File with its key.
    """

    timeout_s: float = 2.0
    ping_timeout_s: float = 10.0
    message_bytes_max: int = 5 * 1024 * 1024
    ca: str | None = None
    cert: str | None = None
    key: str | None = None


Connect = Callable[[Shard, PeerSettings], grpc.aio.Channel]
"""Makes a channel to the servers of a shard."""


def open_channel(shard: Shard, settings: PeerSettings) -> grpc.aio.Channel:
    """A channel to the servers of a shard, which connects when it is used.

    Raises:
        OSError: A certificate's file can't be read.
    """
    target = urlsplit(shard.endpoint)
    host = f"[{target.hostname}]" if ":" in (target.hostname or "") else target.hostname
    port = target.port or (443 if shard.is_encrypted else 80)
    name = f"dns:///{host}:{port}"  # Otherwise a host such as `unix` is a scheme.
    # To a proxy, a loopback address is the proxy's own machine.
    options = [*_options(settings), ("grpc.enable_http_proxy", int(not shard.is_local))]
    if not shard.is_encrypted:
        return plain_grpc.insecure_channel(name, options=options)
    key, cert = _content(settings.key), _content(settings.cert)
    if bool(key) != bool(cert):  # gRPC would abort the process
        raise OSError(f"{settings.cert if key else settings.key} contains no PEM data")
    cas = system_cas() if settings.ca is None else read_cas(settings.ca)
    credentials = grpc.ssl_channel_credentials(cas, key, cert)
    return plain_grpc.secure_channel(name, credentials, options=options)


def _options(settings: PeerSettings) -> list[tuple[str, int | str]]:
    return [
        ("grpc.service_config", SHUFFLED_ADDRESSES),
        ("grpc.service_config_disable_resolution", 1),
        ("grpc.use_local_subchannel_pool", 1),  # or a new channel would share old connections
        ("grpc.max_receive_message_length", -1),  # a refused response would hide what was admitted
        ("grpc.max_send_message_length", settings.message_bytes_max),
        ("grpc.keepalive_time_ms", 20_000),
        ("grpc.keepalive_timeout_ms", round(1e3 * settings.ping_timeout_s)),
        ("grpc.http2.ping_timeout_ms", round(1e3 * settings.ping_timeout_s)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.initial_reconnect_backoff_ms", 100),
        # Also how long a connection may take to be there: to a far peer that is a while.
        ("grpc.min_reconnect_backoff_ms", int(1e3 * settings.timeout_s)),
        ("grpc.max_reconnect_backoff_ms", 1000),
    ]


class Unsent(Exception):
    """There was no memory to serialize a request."""


def _serialized(request: Message) -> bytes:
    """Not left to `grpc.aio`, which logs a serializer's error and sends an empty request."""
    try:
        return request.SerializeToString()
    except (EncodeError, MemoryError) as error:
        raise Unsent from error


def _parsed(answer: Message | None) -> Message:
    """`grpc.aio` gives None for an answer that it could not parse."""
    if answer is None:
        raise _connection_closed()
    return answer


async def _health_status(call: Any) -> int:
    answer: Any = _parsed(await call)
    return int(answer.status)


class Peer:
    """The servers of one other shard.

    Attributes:
        shard: Which one.
        answers: Whether it answered its last probe, as a leader.
        leader: Who did; None = nobody.
        stands_by: Whether the last probe reached servers, none of which leads.
        other_shard: The shard whose server the last probe reached instead; empty = none.
        timeout_s: How long reaching it, or its part in a read of many, may take, seconds.
    """

    def __init__(
        self, shard: Shard, settings: PeerSettings, connect: Connect = open_channel
    ) -> None:
        """Connects to nobody before `probe` or a call."""
        self.shard = shard
        self.answers = False
        self.leader: Leader | None = None
        self.stands_by = False
        self.other_shard = ""
        self.timeout_s = settings.timeout_s
        self._settings = settings
        self._connect = connect
        self._channel = connect(shard, settings)
        self._failed: grpc.aio.Channel | None = None
        self._is_closed = False
        self._unconnectable = ""  # the error that was logged in this outage
        self._calls: dict[grpc.aio.Call, None] = {}  # ordered, so that simulations repeat
        self._retired: set[asyncio.Task[None]] = set()
        self._connecting: dict[grpc.aio.Channel, asyncio.Task[None]] = {}

    async def call(
        self,
        method: str,
        request: Message,
        answer: type[Message],
        metadata: Metadata,
        timeout_s: float | None,
    ) -> Any:
        """Makes one call.

        Args:
            method: Its full name, `/package.Service/Method`.
            request: What is asked.
            answer: The message that comes back.
            metadata: What travels with it.
            timeout_s: How long the answer may take, seconds; None = forever.

        Raises:
            grpc.aio.AioRpcError: The peer refused, or was lost.
            Unsent: Nothing was sent.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        while True:
            left = await self._await_connection(began, timeout_s)
            channel = self._usable_channel()
            ask = channel.unary_unary(method, bytes, answer.FromString)
            call = ask(_serialized(request), timeout=left, metadata=metadata)
            self._calls[call] = None
            try:
                return _parsed(await call)
            except grpc.aio.AioRpcError as error:
                self._leave_if_failing(channel)
                if not self._is_worth_another(error, loop.time() - began):
                    raise
            except asyncio.CancelledError as error:
                raise _end_of(error) from None
            finally:
                del self._calls[call]
            self._replace(channel)
            await asyncio.sleep(AGAIN_AFTER_S)

    async def stream(
        self,
        method: str,
        request: Message,
        answer: type[Message],
        metadata: Metadata,
        timeout_s: float | None,
    ) -> AsyncGenerator[Any]:
        """Makes one call with many answers; see `call`. Closing it cancels the call."""
        loop = asyncio.get_running_loop()
        began, heard = loop.time(), False
        while True:
            left = await self._await_connection(began, timeout_s)
            channel = self._usable_channel()
            ask = channel.unary_stream(method, bytes, answer.FromString)
            call = ask(_serialized(request), timeout=left, metadata=metadata)
            self._calls[call] = None
            try:
                async for message in call:
                    heard = True
                    yield _parsed(message)
                return
            except grpc.aio.AioRpcError as error:
                self._leave_if_failing(channel)
                if heard or not self._is_worth_another(error, loop.time() - began):
                    raise
            except asyncio.CancelledError as error:
                raise _end_of(error) from None
            finally:
                del self._calls[call]
                call.cancel()
            self._replace(channel)
            await asyncio.sleep(AGAIN_AFTER_S)

    async def probe(self) -> None:
        """Asks whether a leader answers; where a standby does, one more connection is tried."""
        for tries_left in reversed(range(PROBES_MAX)):
            self.stands_by = False
            self.leader = await self._ask_who_leads()
            if not self.stands_by or not tries_left:
                break
            self._renew()
            await asyncio.sleep(AGAIN_AFTER_S)
        found = self.leader is not None
        if found != self.answers:
            log.log(
                logging.INFO if found else logging.WARNING,
                "shard %s %s",
                self.shard.name,
                "answers" if found else "does not answer",
                extra={"action": "peer_changed", "shard": self.shard.name, "answers": found},
            )
        self.answers = found
        if found:
            self._unconnectable = ""
        else:
            self._renew()

    async def _ask_who_leads(self) -> Leader | None:
        """Probes the connected server; None = unreachable or a standby, which is recorded."""
        known, self.other_shard = self.other_shard, ""
        began = asyncio.get_running_loop().time()
        second = asyncio.create_task(self._leads_on_new_connection()) if self._calls else None
        try:
            left = await self._await_connection(began, self.timeout_s)
            call = _check_health(self._channel, left)
            status = await _health_status(call)
            metadata = {str(key): str(value) for key, value in await call.trailing_metadata()}
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                if second is not None and await second:
                    self._renew()
                    return self.leader
                self._cancel_calls()
            # A server without that service answers, and that is enough.
            answers = await self._has_route() if is_unrouted(error) else is_unimplemented(error)
            return Leader() if answers else None
        finally:
            if second is not None:
                second.cancel()
                await asyncio.wait([second])
        if status != health_pb2.HealthCheckResponse.SERVING:
            self.stands_by = True
            return None
        reached = metadata.get(SHARD_KEY, self.shard.name)  # older servers don't say
        if reached != self.shard.name:
            self.other_shard = reached
            if reached != known:
                log.warning(
                    "shard %s: its endpoint %s leads to a server of shard %s",
                    self.shard.name,
                    self.shard.endpoint,
                    reached,
                    extra={"action": "peer_unconnectable", "shard": self.shard.name},
                )
            return None
        return _leader_in(metadata)

    async def _leads_on_new_connection(self) -> bool:
        """Asks the known leader again, in the second half of a probe's time; passes standbys."""
        await asyncio.sleep(self.timeout_s / 2)
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + self.timeout_s / 2
        for _ in range(PROBES_MAX):
            try:
                channel = self._connect(self.shard, self._settings)
            except OSError:
                return False
            try:
                call = _check_health(channel, max(0.0, ends_at - loop.time()))
                if await _health_status(call) == health_pb2.HealthCheckResponse.SERVING:
                    found = {str(key): str(value) for key, value in await call.trailing_metadata()}
                    return _leader_in(found) == self.leader
            except grpc.aio.AioRpcError:
                return False
            finally:
                await channel.close()
        return False

    async def _has_route(self) -> bool:
        """Whether a server refuses an unknown call; a proxy may route only cronoq's services."""
        ask: Any = self._channel.unary_unary("/cronoq.v1.Tasks/NoSuchCall")
        try:
            await ask(b"", timeout=self._settings.timeout_s)
        except grpc.aio.AioRpcError as error:
            return is_unimplemented(error) or reason_of(error) is not None
        return False

    async def _await_connection(self, began: float, timeout_s: float | None) -> float | None:
        """Waits while the channel connects; returns what is left of a timeout since `began`."""
        if self._failed is self._channel and not self._is_closed:  # see `_leave_if_failing`
            self._renew()
        loop, first = asyncio.get_running_loop(), self._channel

        def left() -> float | None:
            return None if timeout_s is None else max(0.0, began + timeout_s - loop.time())

        await self._await_channel(first, left())
        if self._channel is not first:  # only once, since each probe of a silent peer renews it
            await self._await_channel(self._channel, left())
        return left()

    async def _await_channel(self, channel: grpc.aio.Channel, timeout_s: float | None) -> None:
        """Concurrent calls share the checks."""
        if not self._is_closed and channel not in self._connecting and _is_connecting(channel):
            task = asyncio.create_task(_connect(channel, self.timeout_s))
            task.add_done_callback(lambda _: self._end_checks(channel))
            self._connecting[channel] = task
        if channel in self._connecting:
            await asyncio.wait([self._connecting[channel]], timeout=timeout_s)

    def _end_checks(self, channel: grpc.aio.Channel) -> None:
        """Notes a failure, since the calls that waited may all have been cancelled."""
        del self._connecting[channel]
        if not self._is_closed and channel is self._channel and _is_failing(channel):
            self._failed = channel

    def _usable_channel(self) -> grpc.aio.Channel:
        if self._is_closed:  # gRPC's own error would reach the client as an internal one
            raise _connection_closed()
        return self._channel

    def _cancel_calls(self) -> None:
        for call in self._calls:  # on channels that were replaced as on the present one
            call.cancel()

    async def close(self) -> None:
        """Ends every call, and fails later ones in the same way."""
        self._is_closed = True
        self._cancel_calls()
        tasks = [*self._retired, *self._connecting.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._channel.close()

    def _is_worth_another(self, error: grpc.aio.AioRpcError, spent_s: float) -> bool:
        again = (ErrorReason.NOT_LEADER, ErrorReason.STOPPING)
        return reason_of(error) in again and spent_s + AGAIN_AFTER_S < self._settings.timeout_s

    def _leave_if_failing(self, channel: grpc.aio.Channel) -> None:
        """After a failed try gRPC connects unasked, and no check would precede the next call."""
        if not self._is_closed and channel is self._channel and _is_failing(channel):
            self._renew()

    def _replace(self, channel: grpc.aio.Channel) -> None:
        """Makes the next call reconnect, unless another call already did."""
        if channel is self._channel:
            self._renew()

    def _renew(self) -> None:
        """Makes the next call reconnect; calls in flight keep their connection.

        If a certificate file is unreadable, for example during rotation, the current channel is
        kept.
        """
        try:
            new = self._connect(self.shard, self._settings)
        except OSError as error:
            if str(error) != self._unconnectable:
                log.warning(
                    "shard %s: no new connection: %s",
                    self.shard.name,
                    error,
                    extra={"action": "peer_unconnectable", "shard": self.shard.name},
                )
            self._unconnectable = str(error)
            return
        self._unconnectable = ""
        old, self._channel = self._channel, new
        task = asyncio.create_task(old.close(RETIRED_FOR_S))
        self._retired.add(task)
        task.add_done_callback(self._retired.discard)


class Peers:
    """The servers of all other shards."""

    def __init__(
        self, shards: Iterable[Shard], settings: PeerSettings, connect: Connect = open_channel
    ) -> None:
        """Prepares a peer for each shard; `run` probes them.

        Args:
            shards: All but one's own.
            settings: How they are reached.
            connect: Makes a channel, each time that one is needed.
        """
        self._peers = {shard.name: Peer(shard, settings, connect) for shard in shards}

    def of(self, shard: Shard) -> Peer:
        """The servers of a shard that is not one's own."""
        return self._peers[shard.name]

    def answers(self, shard: Shard) -> bool:
        """Whether a shard answered its last probe."""
        return self._peers[shard.name].answers

    def answering(self) -> dict[str, bool]:
        """The shards by name, and whether each answered its last probe."""
        return {name: peer.answers for name, peer in self._peers.items()}

    async def probe(self) -> None:
        """Asks every shard once."""
        await asyncio.gather(*(peer.probe() for peer in self._peers.values()))

    async def run(self, pause: Callable[[float], Awaitable[None]] = asyncio.sleep) -> None:
        """Probes until it is cancelled, then closes every connection.

        Each peer is probed by itself, so that a slow one does not hide what became of the others.
        """
        peers = self._peers.values()
        try:
            async with asyncio.TaskGroup() as probes:
                for peer in peers:
                    probes.create_task(_probe(peer, pause), name=f"probe of {peer.shard.name}")
        finally:
            await asyncio.gather(*(peer.close() for peer in peers))


async def _probe(peer: Peer, pause: Callable[[float], Awaitable[None]]) -> None:
    while True:
        await peer.probe()
        await pause(PROBE_EVERY_S)


def _is_connecting(channel: grpc.aio.Channel) -> bool:
    states = grpc.ChannelConnectivity
    return channel.get_state() in (states.IDLE, states.CONNECTING)


def _is_failing(channel: grpc.aio.Channel) -> bool:
    return channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE


async def _connect(channel: grpc.aio.Channel, timeout_s: float) -> None:
    """Lets short health checks wait for a connection, in place of the calls.

    If one begins with a GOAWAY, gRPC (seen in 1.85 and 1.86) can retry the queued calls on it in a
    tight loop, at over 100 MB a second, until their deadlines. A probe would take it for busy.
    """
    with suppress(TimeoutError, grpc.aio.UsageError):  # the latter once the channel is closed
        async with asyncio.timeout(timeout_s):
            while _is_connecting(channel):
                try:
                    await _check_health(channel, CHECK_S)
                except grpc.aio.AioRpcError as error:
                    is_cut = error.code() is grpc.StatusCode.UNAVAILABLE and _is_connecting(channel)
                    if is_cut or error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                        await asyncio.sleep(CLOSING_S)
                        continue
                return  # any answer will do, even if a proxy closes the connection after it


def _check_health(channel: grpc.aio.Channel, timeout_s: float | None) -> Any:
    request = health_pb2.HealthCheckRequest(service="cronoq.v1.Tasks")
    return health_pb2_grpc.HealthStub(channel).Check(request, timeout=timeout_s)


def _leader_in(metadata: dict[str, str]) -> Leader:
    return Leader(metadata.get(EPOCH_KEY, ""), metadata.get(REPLICA_KEY, ""))


def _end_of(error: asyncio.CancelledError) -> BaseException:
    """Interprets a cancellation: either the caller was cancelled, or the channel was closed."""
    task = asyncio.current_task()
    if task is None or task.cancelling():
        return error
    return _connection_closed()


def _connection_closed() -> grpc.aio.AioRpcError:
    nothing = grpc.aio.Metadata()
    text = "the connection was closed"
    return grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, nothing, nothing, text)


def _content(path: str | None) -> bytes | None:
    """What a file holds now: certificates are reread with each connection."""
    return None if path is None else read_pem(path)
