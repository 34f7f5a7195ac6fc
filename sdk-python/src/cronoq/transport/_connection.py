"""Opens gRPC connections and makes calls on them.

Uses gRPC's threaded stack, not its asyncio one, on purpose: a fork leaves the asyncio stack's
poller behind, and a child that touches it hangs or crashes, while the threaded stack (with fork
support on) lets the child reconnect. A session's heartbeats also must not depend on an event loop
that user code may block. Calls come back to the caller's loop one batch at a time, so the threads
cost little.

Rules a change must keep: a channel is never used by another process than the one that made it;
a token travels in call metadata only; certificate files are read again when they have changed.
"""

from __future__ import annotations

import _thread
import asyncio
import collections
import contextlib
import functools
import inspect
import os
import sys
import threading
import time
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from cronoq._cancelled_reads import CancelledRead
from cronoq._proto import needs
from cronoq.errors import ClosedError, CronoqError, NotLeaderError, StoppingError, UnavailableError
from cronoq.options import ConnectOptions, TlsOptions, seconds

from . import _grpc
from ._certificates import CertificateFiles
from ._endpoint import Endpoint
from ._gevent import prepare_grpc
from ._reachability import NO_ANSWER, NO_ANSWER_S, Reachability
from ._status import call_error, is_unrouted
from ._versions import lacks_call, too_old

if TYPE_CHECKING:
    import grpc
else:
    grpc = _grpc

SHARD_ENDPOINT_KEY = "cronoq-shard-endpoint"
TRY_KEY = "cronoq-try"
_HEALTH_CHECK = "/grpc.health.v1.Health/Check"
# A health check's answer as bytes, which saves a dependency.
_SERVING = b"\x08\x01"
# The states of a channel in gRPC's core.
_IDLE, _CONNECTING, _READY, _FAILING, _SHUTDOWN = range(5)
# Messages a stream may be ahead of its reader; beyond it the server feels the back pressure.
STREAM_BUFFER = 64
# How often an open call looks at a connection that is not known to work, seconds.
POLL_S = 0.25
# How long a client waits for gRPC to close its connection, seconds.
CLOSE_S = 5.0
# After a failure, a name is resolved again if its addresses are this old, seconds.
RESOLVE_AFTER_S = 1.0
# gRPC varies each backoff by up to this fraction, both ways.
BACKOFF_JITTER = 0.2
# In the resolver's order, a standby at a name's first address would get every connection.
SHUFFLED_ADDRESSES = '{"loadBalancingConfig":[{"pick_first":{"shuffleAddressList":true}}]}'
# Time to close a channel before its backoff ends, seconds.
REDIAL_MARGIN_S = 0.03
# The deadline of the health checks that wait for a new connection, seconds.
CHECK_S = 0.1
# After so many connections have closed without answering a check, the call itself makes the next.
CONNECTIONS_MAX = 5
# Time for a server to close a connection on which gRPC has retried a check in vain, seconds.
CLOSING_S = 0.05
# Processor time that starting a check takes only if gRPC retries it in a loop, seconds.
SPIN_S = 0.003

Response = TypeVar("Response")
Metadata = Sequence[tuple[str, str | bytes]]

# gRPC returns None for a call that ends with OK but without a complete message.
_NO_MESSAGE = "the answer was cut off; the outcome is unknown"


class _Message(Protocol):
    def SerializeToString(self) -> bytes: ...  # noqa: N802


CallObserver = Callable[[str, Any, BaseException | None], None]
"""Is given the method name, the request and the error, if any, of each try of a unary call."""


class Method[Response]:
    """One method of a service: its path and what it answers."""

    __slots__ = ("name", "path", "response")

    def __init__(self, service: str, name: str, response: type[Response]) -> None:
        self.name = name
        self.path = f"/cronoq.v1.{service}/{name}"
        self.response = response

    def read(self, message: bytes) -> Response:
        """Parses an answer."""
        return self.response.FromString(message)  # type: ignore[attr-defined,no-any-return]


def _write(message: _Message) -> bytes:
    return message.SerializeToString()


class Dialer:
    """Makes channels to any endpoint with one set of options."""

    def __init__(self, options: ConnectOptions, *, delays_redial: bool = False) -> None:
        _grpc.load()  # Now, so that the first call does not wait for it.
        self.certificates = CertificateFiles(options.tls or TlsOptions())
        self._first_backoff_s = seconds(options.backoff.initial)
        if delays_redial:
            # A backoff also extends the try to connect, so with its jitter it must fit the timeout.
            longest = seconds(options.connect_timeout) / (1 + BACKOFF_JITTER)
            self._first_backoff_s = max(
                self._first_backoff_s, min(longest, seconds(options.backoff.maximum))
            )
        self._channel_options: list[tuple[str, int | str]] = [
            # By default, gRPC keeps dialing the old address of a server that moved for 30 s.
            ("grpc.dns_min_time_between_resolutions_ms", _ms(RESOLVE_AFTER_S)),
            ("grpc.per_rpc_retry_buffer_size", 8 * 1024 * 1024),
            # A retry policy from DNS could repeat calls that a server has begun.
            ("grpc.service_config_disable_resolution", 1),
            ("grpc.service_config", SHUFFLED_ADDRESSES),
            ("grpc.initial_reconnect_backoff_ms", _ms(self._first_backoff_s)),
            ("grpc.keepalive_permit_without_calls", 1),
            ("grpc.keepalive_time_ms", _ms(options.keepalive.interval)),
            ("grpc.keepalive_timeout_ms", _ms(options.keepalive.timeout)),
            ("grpc.http2.max_pings_without_data", 0),
            # Without it an unanswered ping is noticed after a minute, whatever the line above says.
            ("grpc.http2.ping_timeout_ms", _ms(options.keepalive.timeout)),
            # The server bounds what it sends; a limit here would turn its larger one into a break.
            ("grpc.max_receive_message_length", -1),
            ("grpc.max_send_message_length", -1),
            ("grpc.max_reconnect_backoff_ms", _ms(options.backoff.maximum)),
            # The name is gRPC's; it bounds one attempt to connect.
            ("grpc.min_reconnect_backoff_ms", _ms(options.connect_timeout)),
            # Each channel has connections of its own: a fresh channel is a fresh connection.
            ("grpc.use_local_subchannel_pool", 1),
        ]

    def may_have_redialed(self, failed_after_s: float) -> bool:
        """Whether gRPC's first backoff may be over: it runs from the start of the failed try."""
        return failed_after_s + REDIAL_MARGIN_S >= self._first_backoff_s * (1 - BACKOFF_JITTER)

    def dial(self, endpoint: Endpoint, token: str | None, *, retries: bool = False) -> Channel:
        """Returns a new channel whose calls carry `token`; nothing is sent before its first call.

        With `retries`, gRPC repeats calls that no server has begun, as when a proxy retires its
        connection.

        Raises:
            OSError: A certificate file cannot be read.
        """
        prepare_grpc()
        # To a proxy, a loopback address is the proxy's own machine.
        options = [
            *self._channel_options,
            ("grpc.enable_http_proxy", int(not endpoint.is_loopback)),
            ("grpc.enable_retries", int(retries)),
        ]
        target = f"dns:///{endpoint.target}"  # Otherwise a host such as `unix` is a scheme.
        # OpenTelemetry and Sentry patch the factories, with calls that block or lack callbacks.
        if not endpoint.is_encrypted:
            plain = inspect.unwrap(grpc.insecure_channel)(target, options=options)
            return Channel(plain, token, str(endpoint), retries=retries)
        credentials = grpc.ssl_channel_credentials(*self.certificates.read())
        secure = inspect.unwrap(grpc.secure_channel)(target, credentials, options=options)
        return Channel(secure, token, str(endpoint), retries=retries)


def _ms(duration: Any) -> int:
    return max(1, round(min(seconds(duration) * 1000, 2**31 - 1)))


def _close_dropped(channel: grpc.Channel, pid: int) -> None:
    """With fork support, gRPC keeps a channel until it is closed.

    The collector may run this under any lock, including those of gRPC and of `threading`.
    """
    if pid == os.getpid():
        with contextlib.suppress(RuntimeError):  # The interpreter is shutting down.
            _thread.start_new_thread(channel.close, ())


class Channel:
    """Calls over one connection, of the process that made it."""

    def __init__(
        self, channel: grpc.Channel, token: str | None, endpoint: str, *, retries: bool = False
    ) -> None:
        self.reachability: Reachability | None = None
        self.observer: CallObserver | None = None
        self._endpoint = endpoint
        self.made_at = time.monotonic()
        self.on_not_leader: Callable[[Channel], None] = lambda _: None
        self.on_unreachable: Callable[[Channel], None] = lambda _: None
        self.on_reached: Callable[[Channel], None] = lambda _: None
        self._channel = channel
        self._finalizer = weakref.finalize(self, _close_dropped, channel, os.getpid())
        self._finalizer.atexit = False
        self._lock = threading.Lock()
        self._open_calls = 0
        self._is_over = False
        self._metadata: Metadata = () if token is None else (("authorization", f"Bearer {token}"),)
        self._callables: dict[str, Any] = {}
        self._retries = retries
        self._check: Any = None  # The health check that the calls in `_connect` share.
        self._is_checked = False  # Whether the current connection is known to take calls.
        self._is_stuck = False

    def _callable(self, kind: str, method: Method[Any], request: _Message | None = None) -> Any:
        """The path names the version that the request needs, so an older server refuses it."""
        path = method.path + needs.of_request(request).suffix
        made = self._callables.get(path)
        if made is None:
            make = getattr(self._channel, kind)
            made = make(path, request_serializer=_write, response_deserializer=method.read)
            self._callables[path] = made
        return made

    def _is_connecting(self) -> bool:
        if not self._retries:
            return False
        state = self._state()
        if state != _READY:
            self._is_checked = False
        return self._check is not None or state in (_IDLE, _CONNECTING)

    async def _connect(self, timeout: float | None) -> float | None:
        """Waits until a new connection works or has failed; returns what is left of the timeout.

        Only short health checks may be queued in gRPC meanwhile. If a connection begins with a
        GOAWAY, as when a server is just stopping, gRPC (seen in 1.85 and 1.86) can retry the queued
        calls on it in a tight loop, at over 100 MB a second, until their deadlines or until the
        server closes the connection.
        """
        loop = asyncio.get_running_loop()
        began, connections = loop.time(), 0
        with contextlib.suppress(TimeoutError, ValueError):  # The call itself reports these.
            async with asyncio.timeout(timeout):
                while connections < CONNECTIONS_MAX and self._is_connecting():
                    check = self._check = self._check or self._start_check()
                    await _ended(check)
                    if check.code() is grpc.StatusCode.UNAVAILABLE:
                        connections += 1
                    elif check.code() is not grpc.StatusCode.DEADLINE_EXCEEDED:
                        connections = CONNECTIONS_MAX  # Even if a proxy closes after each answer.
                        self._is_checked = True
                    elif self.is_connected():
                        await asyncio.sleep(CLOSING_S)  # If it outlasts this, it is only slow.
                    elif self.reachability and loop.time() - began >= NO_ANSWER_S:
                        self.reachability.failed(self._endpoint, NO_ANSWER)
                    if self._check is check:
                        self._check = None
        return None if timeout is None else max(0.0, began + timeout - loop.time())

    def _start_check(self) -> Any:
        health: Any = self._channel.unary_unary(_HEALTH_CHECK)
        check = health.future(b"", timeout=CHECK_S)
        self._count(check)
        return check

    def _refuse_if_stuck(self) -> None:
        """Leaves a channel whose connection began with a GOAWAY; see `_connect`.

        gRPC reports such a connection as working, and after a failure it makes one unasked. A call
        that starts there is retried on the calling thread, which gives a short check away.
        """
        if self._retries and not (self._is_checked or self._is_stuck) and self.is_connected():
            began, used = time.monotonic(), time.thread_time()
            self._start_check()
            is_late = time.monotonic() - began >= CHECK_S / 2
            self._is_stuck = is_late and time.thread_time() - used >= SPIN_S
            self._is_checked = not self._is_stuck
        if self._is_stuck:
            self.on_not_leader(self)
            raise self._closed()

    async def unary(
        self, method: Method[Response], request: _Message, timeout: float | None, try_id: str = ""
    ) -> Response:
        """Makes one call and returns its answer; for `try_id` see RR-27.

        Raises:
            CronoqError: The call failed; the class says how.
        """
        if self._is_connecting():
            timeout = await self._connect(timeout)
        metadata = (*self._metadata, (TRY_KEY, try_id)) if try_id else self._metadata
        try:
            self._refuse_if_stuck()
            call = self._callable("unary_unary", method, request).future(
                request, timeout=timeout, metadata=metadata
            )
        except ValueError as error:
            raise self._closed() from error
        self._count(call)
        self._observe(call)
        try:
            await _ended(call)
        except asyncio.CancelledError as cancelled:
            call.cancel()
            if self.observer:
                self.observer(method.name, request, cancelled)
            raise
        if call.code() is not grpc.StatusCode.OK:
            if self.observer:
                self.observer(method.name, request, call_error(call))
            raise self._failed(request, call)
        if call.result() is None:
            cut_off = UnavailableError(_NO_MESSAGE)
            if self.observer:
                self.observer(method.name, request, cut_off)
            raise cut_off
        if self.observer:
            self.observer(method.name, request, None)
        self._reached()
        return call.result()  # type: ignore[no-any-return]

    def blocking_unary(
        self, method: Method[Response], request: _Message, timeout: float | None
    ) -> Response:
        """Makes one call on the calling thread; for code that runs in threads.

        Raises:
            CronoqError: The call failed; the class says how.
        """
        try:
            answer = self._callable("unary_unary", method, request)(
                request, timeout=timeout, metadata=self._metadata
            )
        except grpc.RpcError as error:
            raise call_error(error) from error
        except ValueError as error:
            raise self._closed() from error
        if answer is None:
            raise UnavailableError(_NO_MESSAGE)
        return answer  # type: ignore[no-any-return]

    def is_sharded(self, timeout: float) -> bool | None:
        """Asks with a health check, which needs no role; None unless a leader answers."""
        try:
            check: Any = self._channel.unary_unary(_HEALTH_CHECK)
            answer, call = check.with_call(b"", timeout=timeout)
        except grpc.RpcError, ValueError:
            self._is_checked = False
            return None
        # Only the leader of a shard names its epoch, for its peers.
        return "cronoq-epoch" in dict(call.trailing_metadata()) if answer == _SERVING else None

    def read_stream(
        self, method: Method[Response], request: _Message, timeout: float | None
    ) -> list[Response]:
        """Reads a whole stream on the calling thread; see `blocking_unary`."""
        try:
            call = self._callable("unary_stream", method, request)
            return list(call(request, timeout=timeout, metadata=self._metadata))
        except grpc.RpcError as error:
            raise call_error(error) from error
        except ValueError as error:
            raise self._closed() from error

    def stream(
        self, method: Method[Response], request: _Message, timeout: float | None
    ) -> ServerStream[Response]:
        """Opens a stream of answers, read on the running loop."""
        loop, failed = asyncio.get_running_loop(), functools.partial(self._failed, request)
        if not self._is_connecting() and (self._is_checked or not self._retries):
            return ServerStream(self._open(method, request, timeout), loop, failed, self._reached)

        async def open_later() -> Any:
            return self._open(method, request, await self._connect(timeout))

        return ServerStream(loop.create_task(open_later()), loop, failed, self._reached)

    def _open(self, method: Method[Any], request: _Message, timeout: float | None) -> Any:
        try:
            self._refuse_if_stuck()
            call = self._callable("unary_stream", method, request)(
                request, timeout=timeout, metadata=self._metadata
            )
        except ValueError as error:
            raise self._closed() from error
        self._count(call)
        self._observe(call)
        return call

    def exchange(self, method: Method[Response], requests: Iterator[_Message]) -> Any:
        """Opens a stream in both directions; the caller iterates over it on its own thread."""
        return self._callable("stream_stream", method)(requests, metadata=self._metadata)

    def _observe(self, call: Any) -> None:
        """An open call alone does not tell a silent network from a server with nothing to say."""
        if self.reachability and (self.reachability.is_failing or not self.is_connected()):
            asyncio.get_running_loop().call_later(POLL_S, self._poll, call, POLL_S)

    def _poll(self, call: Any, waited: float) -> None:
        if call.done() or self.reachability is None:
            return
        if self.is_connected():
            self._reached()
            return
        if waited >= NO_ANSWER_S:
            self.reachability.failed(self._endpoint, NO_ANSWER)
        asyncio.get_running_loop().call_later(POLL_S, self._poll, call, waited + POLL_S)

    @contextlib.contextmanager
    def connecting(self, timeout: float) -> Iterator[None]:
        """Keeps a call waiting: without one, older gRPC reads its sockets only every 5 s."""
        check: Any = self._channel.unary_unary(_HEALTH_CHECK)
        call = check.future(b"", timeout=timeout, wait_for_ready=True)
        try:
            yield
        finally:
            call.cancel()

    def try_connect(self, timeout: float) -> None:
        """Starts one try to connect; the channel is idle again when it has ended."""
        check: Any = self._channel.unary_unary(_HEALTH_CHECK)
        self._count(check.future(b"", timeout=timeout))

    def is_connected(self) -> bool:
        """Whether gRPC holds a working connection."""
        return self._state() == _READY

    def _state(self) -> int:
        # The public way, subscribe(), starts a thread that raises when the channel is closed.
        try:
            return int(self._channel._channel.check_connectivity_state(False))  # type: ignore[attr-defined]
        except ValueError:  # closed
            return _SHUTDOWN
        except AttributeError:  # wrapped by instrumentation: only failed calls tell then
            return _READY

    def _reached(self) -> None:
        self.on_reached(self)
        if self.reachability:
            self.reachability.reached(self._endpoint)

    def _count(self, call: Any) -> None:
        with self._lock:
            self._open_calls += 1
        call.add_done_callback(self._uncount)

    def _uncount(self, _call: object) -> None:
        with self._lock:
            self._open_calls -= 1

    def _closed(self) -> CronoqError:
        """GRPC says ValueError when a channel was closed just before the call."""
        if self._is_over:
            return client_closed()
        return UnavailableError("the connection was closed", executed=False)

    def _failed(self, request: _Message, call: Any) -> CronoqError:
        if self._is_over:
            return client_closed()
        error = call_error(call)
        if lacks_call(error) and (need := needs.of_request(request)).suffix:
            error = too_old(need)
        is_standby = isinstance(error, NotLeaderError | StoppingError)
        if is_standby:
            self.on_not_leader(self)
        elif error.reason is None and call.code() is grpc.StatusCode.UNAVAILABLE:
            self._is_checked = False
            self.on_unreachable(self)
        if error.reason is not None and not is_standby:
            self._reached()
        elif self.reachability and (
            call.code() is grpc.StatusCode.UNAVAILABLE or is_unrouted(call)
        ):
            may_be_brief = is_standby or error.executed is None
            self.reachability.failed(self._endpoint, error.message, may_be_brief=may_be_brief)
        return error

    @property
    def is_idle(self) -> bool:
        """Whether no call is under way."""
        return not self._open_calls

    def close(self, *, for_good: bool = False) -> None:
        """Ends all calls and the connection; for good, if its calls shall not be made elsewhere."""
        self._is_over = for_good
        self._finalizer.detach()
        if not for_good or sys.is_finalizing():
            self._channel.close()
            return
        # If a signal's exception has hit gRPC as it began a call, it waits for that call for ever.
        closing = threading.Thread(target=self._channel.close, name="cronoq-close", daemon=True)
        try:
            closing.start()
        except RuntimeError:  # The interpreter is shutting down, or out of threads.
            self._channel.close()
        else:
            closing.join(CLOSE_S)


def client_closed() -> ClosedError:
    """What every call of a closed client fails with."""
    return ClosedError("the client is closed")


def _ended(call: Any) -> asyncio.Future[None]:
    loop = asyncio.get_running_loop()
    done: asyncio.Future[None] = loop.create_future()
    call.add_done_callback(functools.partial(_wake, loop, done))
    return done


def _wake(loop: asyncio.AbstractEventLoop, done: asyncio.Future[None], _call: object) -> None:
    post(loop, _settle, done)


def _settle(done: asyncio.Future[None]) -> None:
    if not done.done():
        done.set_result(None)


def post(loop: asyncio.AbstractEventLoop, act: Callable[..., object], *arguments: Any) -> bool:
    """Has a loop of another thread call `act`; False when that loop is closed."""
    try:
        loop.call_soon_threadsafe(act, *arguments)
    except RuntimeError:
        return False
    return True


class ServerStream[Response]:
    """Messages of one stream, read by a thread of its own, handed to one loop.

    Its call may be a task that opens the call, which goes on while nobody reads.
    """

    def __init__(
        self,
        call: Any,
        loop: asyncio.AbstractEventLoop,
        failed: Callable[[Any], CronoqError] | None = None,
        on_message: Callable[[], None] = lambda: None,
    ) -> None:
        self._call = call
        self._loop = loop
        self._failed = failed or call_error
        self._on_message = on_message
        self._items: collections.deque[Response] = collections.deque()
        self._room = threading.Semaphore(STREAM_BUFFER)
        self._ended = False
        self._wakeup = asyncio.Event()
        self._awake = False
        self._is_cancelled = False
        self._unopened: BaseException | None = None
        if isinstance(call, asyncio.Task):
            call.add_done_callback(self._opened)
        else:
            self._start_reader()

    def _opened(self, opening: asyncio.Task[Any]) -> None:
        try:
            self._call = opening.result()
            if self._is_cancelled:
                self._call.cancel()
            self._start_reader()
        except asyncio.CancelledError:
            self._unopened = UnavailableError("the stream was cancelled", executed=False)
        except Exception as error:  # noqa: BLE001 - the reader raises it
            self._call.cancel()
            self._unopened = error
        else:
            return
        self._ended = True
        self._wakeup.set()

    def _start_reader(self) -> None:
        threading.Thread(target=self._read, name="cronoq-stream", daemon=True).start()

    def _read(self) -> None:
        try:
            for message in self._call:
                # A cancelled stream gives room, so this thread always ends.
                self._room.acquire()
                self._items.append(message)
                self._nudge()
        except grpc.RpcError:
            pass  # The status is read from the call.
        self._ended = True
        post(self._loop, self._wakeup.set)

    def _nudge(self) -> None:
        # One wake-up per batch: the first to find the flag clear sets it.
        if not self._awake:
            self._awake = True
            post(self._loop, self._wakeup.set)

    def __aiter__(self) -> AsyncIterator[Response]:
        return cast("AsyncIterator[Response]", self.messages(is_resumable=False))

    async def messages(
        self, silence_timeout_s: float | None = None, *, is_resumable: bool = True
    ) -> AsyncGenerator[Response | CancelledRead]:
        """Yields the messages; raises TimeoutError if the wait for one outlasts the timeout."""
        ends_at: float | None = None
        while True:
            self._awake = False
            self._wakeup.clear()
            ended = self._ended
            while self._items:
                message = self._items.popleft()
                self._room.release()
                self._on_message()
                ends_at = None
                yield message
            if ended and not self._items:
                break
            if not self._items and not self._ended:
                if ends_at is None and silence_timeout_s is not None:
                    ends_at = self._loop.time() + silence_timeout_s
                try:
                    async with asyncio.timeout_at(ends_at):
                        await self._wakeup.wait()
                except asyncio.CancelledError as error:
                    if not is_resumable:
                        raise
                    yield CancelledRead(error.args)
                except TimeoutError:
                    if not self._items and not self._ended:  # Otherwise the loop was blocked.
                        raise
        if self._unopened is not None:
            raise self._unopened
        if self._call.code() is not grpc.StatusCode.OK:
            raise self._failed(self._call)

    def cancel(self) -> None:
        """Ends the stream; its reader sees CANCELLED."""
        self._is_cancelled = True
        self._call.cancel()
        self._room.release(STREAM_BUFFER)


def is_unavailable(error: CronoqError) -> bool:
    """True when the same call may succeed at another time or server."""
    return isinstance(error, UnavailableError)
