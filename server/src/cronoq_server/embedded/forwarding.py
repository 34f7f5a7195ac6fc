"""Lets standbys send their calls to the leading process on the same host, over a Unix socket.

The transport is gRPC with MessagePack bodies, typed by the hints of `Calls`. Only the user who
runs the leader can connect. A call waits through a change of leader, and is repeated only if it
was not executed or is idempotent.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import os
import re
import stat
import sys
import tempfile
import time
import typing
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from pathlib import Path
from types import GenericAlias
from typing import Any, Final
from urllib.parse import quote

import grpc
from msgspec import msgpack

from cronoq_server import plain_grpc
from cronoq_server._proto.needs import Need
from cronoq_server.api.errors import VERSION_SUFFIXES
from cronoq_server.config import Config
from cronoq_server.embedded.calls import Calls
from cronoq_server.embedded.loops import cancellations
from cronoq_server.engine import SECOND, ErrorReason, Refusal, StatusEvent
from cronoq_server.ha import Replica
from cronoq_server.runtime import Refused, WatchFilter
from cronoq_server.runtime.refusals import STOPPING
from cronoq_server.safe_logger import SafeLogger

LEADER_WAIT_S = 60.0
"""How long a call waits for a reachable leader."""
WARN_AFTER_S: Final = 3.0
RETRY_S: Final = 0.05
CHECK_EVERY_S = 1.0
"""How often the leader checks that its socket still exists."""
PATH_BYTES_MAX: Final = 90
"""The shortest limit of a socket address (104, macOS), less room for a temporary name."""

CLOSING_PROBE_S: Final = 1.0
"""How long a leader that may have left requests unread gets to show that it reads."""

SOCKET_BUFFER_MIN: Final = 4096
"""Bytes that a Unix socket takes on any system, although its peer does not read."""

_PASSWORD: Final = re.compile(r":[^:/@]*@")
_SERVICE: Final = "cronoq.embedded.v1.Calls"
_OPTIONS: Final = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    # Bursts of calls queue here; the engine has its own bounds.
    ("grpc.server.max_pending_requests", 1 << 30),
    ("grpc.server.max_pending_requests_hard_limit", 1 << 30),
    ("grpc.server_max_unrequested_time_in_server", 86_400),
)
_NOT_EXECUTED: Final = (ErrorReason.NOT_LEADER, ErrorReason.STOPPING)
_LEADER_LOST: Final = Refusal(
    ErrorReason.STORE_UNAVAILABLE,
    "the leader went away during the call, which may or may not have taken effect",
)
_NO_LEADER: Final = Refusal(ErrorReason.NOT_LEADER, "no leader accepts connections")
_FORKED: Final = (
    "cannot forward calls in a process that was forked while its parent was forwarding; "
    "fork before entering a Scheduler, or use the start method spawn"
)

log = SafeLogger(__name__)

_grpc_pids: Final[list[int]] = []
"""The process that opened it, for each open listener and channel."""


def _has_inherited_grpc() -> bool:
    """Whether gRPC's polling thread was lost in a fork, so that no call would ever complete."""
    return any(pid != os.getpid() for pid in _grpc_pids)


def socket_path(forward: bool | str | Path, config: Config) -> Path:
    """The socket that all processes of this user and host derive for one store.

    Raises:
        ValueError: The store has no name to derive it from, the path is too long, or the
            system has no Unix sockets.
        PermissionError: The default directory is not private.
    """
    if sys.platform == "win32":
        raise ValueError("forward: needs Unix sockets, so Linux or macOS")
    store = config.store
    if not isinstance(forward, bool):
        path = Path(forward).absolute()
        if ".." in path.parts:  # `tempfile` would collapse it without following links
            path = Path(os.path.realpath(path.parent), path.name)
    elif store.kind == "memory":
        raise ValueError("forward: needs a SQLite or PostgreSQL store, or a socket path")
    else:
        path = _default_folder() / hashlib.sha256(os.fsencode(_identity(config))).hexdigest()[:16]
        _prepare_folder(path.parent)
    if len(bytes(path)) > PATH_BYTES_MAX:
        raise ValueError(f"forward: {path} exceeds {PATH_BYTES_MAX} bytes; pass a shorter path")
    if path.exists() and not path.is_socket():
        raise ValueError(f"forward: {path} exists and is not a socket")
    return path


def _default_folder() -> Path:
    return Path(tempfile.gettempdir(), f"cronoq-{os.getuid()}")


def _prepare_folder(folder: Path) -> None:
    """Creates a socket's directory if it is missing.

    Raises:
        PermissionError: It is the default one, which anybody could have created, and not private.
    """
    folder.mkdir(mode=0o700, exist_ok=True)
    if folder == _default_folder():
        found = folder.lstat()
        if found.st_uid != os.getuid() or stat.S_IMODE(found.st_mode) & 0o077:
            raise PermissionError(f"forward: {folder} must be accessible to this user only")


@contextlib.contextmanager
def _kept_from_cleanup(folder: Path) -> Iterator[None]:
    """Holds a BSD lock on a directory, which makes `systemd-tmpfiles` skip it."""
    import fcntl  # absent on Windows, where this module is still imported

    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # a removed socket is restored anyway
            descriptor = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield


def _identity(config: Config) -> str:
    """Names a store; without the password, which may differ between processes."""
    store = config.store
    if store.kind == "sqlite":
        return os.path.realpath(str(store.path))
    return f"{_PASSWORD.sub('@', str(store.url))} {store.schema}"


_NAMES_SINCE_7 = {"submit": "submit_sequenced", "put_schedule": "put_sequenced_schedule"}


def needing(calls: Calls, name: str, need: Need) -> Callable[..., Any]:
    """A call in the form that a leader lacks if it is too old for what the arguments need."""
    call: Callable[..., Any] = getattr(calls, _NAMES_SINCE_7[name] if need.version == 7 else name)
    is_forwarded = need.suffix and not isinstance(calls, Calls)
    return functools.partial(call, suffix=need.suffix) if is_forwarded else call


@functools.cache
def _types(name: str) -> tuple[Any, Any]:
    """The types of a call's request, and of its replies: a refusal or a value."""
    hints = typing.get_type_hints(getattr(Calls, name))
    returned = hints.pop("return")
    value: Any = StatusEvent if name == "watch" else returned
    return GenericAlias(tuple, (*hints.values(),)), GenericAlias(
        tuple, (Refusal | None, value | None)
    )


class Forwarder:
    """Has the methods of `Calls`, and runs them in whichever process leads."""

    def __init__(self, path: Path, local: Calls, replica: Replica) -> None:
        self._path = path
        self._local = local
        self._replica = replica
        self._channel: grpc.aio.Channel | None = None
        self._socket_id: tuple[int, int] | None = None
        self._has_warned = self._is_closed = False
        self._replies = 0
        self._silences = 0
        self._calls_open = 0
        self._unanswered_bytes = 0
        self._checking: asyncio.Task[None] | None = None

    # --- the leader's side -----------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        """Answers the standbys while the context is open."""
        if _has_inherited_grpc():
            log.warning(_FORKED)
            yield
            return
        async with contextlib.AsyncExitStack() as listeners:
            await self._listen(listeners)
            await self._disconnect()
            restoring = asyncio.create_task(self._restore_socket(listeners))
            try:
                yield
            finally:
                restoring.cancel()
                await asyncio.wait([restoring])

    async def _listen(self, listeners: contextlib.AsyncExitStack) -> None:
        """Publishes a new socket, which is served until `listeners` closes."""
        folder = self._path.parent
        _prepare_folder(folder)
        methods: dict[str, Any] = {
            name + suffix: grpc.unary_stream_rpc_method_handler(
                functools.partial(self._answer, name)
            )
            for name in vars(Calls)
            if not name.startswith("_")
            for suffix in VERSION_SUFFIXES
        }
        handler = grpc.method_handlers_generic_handler(_SERVICE, methods)
        # gRPC unlinks the name it bound when it stops, which must not hit a successor's socket.
        with tempfile.TemporaryDirectory(prefix="", dir=folder) as private:
            server = plain_grpc.server(handlers=[handler], options=_OPTIONS)
            _grpc_pids.append(os.getpid())
            listeners.callback(_grpc_pids.remove, os.getpid())
            listeners.push_async_callback(server.stop, 1.0)
            server.add_insecure_port(f"unix:{quote(private)}/s")
            await server.start()
            os.chmod(f"{private}/s", 0o600)
            os.replace(f"{private}/s", self._path)
        if folder == _default_folder():
            listeners.enter_context(_kept_from_cleanup(folder))

    async def _restore_socket(self, listeners: contextlib.AsyncExitStack) -> None:
        """Replaces the socket whenever it is removed; a successor's socket is left alone."""
        has_warned = False
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            if os.path.lexists(self._path) or not self._replica.leading:  # noqa: ASYNC240
                continue
            try:
                await listeners.aclose()
                await self._listen(listeners)
            except (OSError, RuntimeError) as error:  # gRPC reports a failed bind as the latter
                if not has_warned:
                    log.warning("cannot restore %s: %s; retrying", self._path, error)
                has_warned = True
            else:
                has_warned = False
                log.warning("restored %s, which had been removed", self._path)

    async def _answer(self, name: str, request: bytes, _context: object) -> AsyncIterator[bytes]:
        call = getattr(self._local, name)(*msgpack.decode(request, type=_types(name)[0]))
        try:
            if name == "watch":
                async with contextlib.aclosing(call) as events:
                    async for event in events:
                        yield msgpack.encode((None, event))
            else:
                yield msgpack.encode((None, await call))
        except Refused as refused:
            yield msgpack.encode((refused.refusal, None))

    # --- the caller's side -----------------------------------------------------------------------

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return functools.partial(self._call, getattr(Calls, name).__name__)

    async def wait(self, target: int | str, timeout: int) -> Any:
        """See `Calls.wait`; the timeout also covers the time without a leader."""
        try:
            async with asyncio.timeout(timeout / SECOND + 1):
                return await self._call("wait", target, timeout)
        except TimeoutError:
            raise Refused(Refusal(ErrorReason.WAIT_TIMEOUT, "the task has not ended yet")) from None

    async def watch(self, wanted: WatchFilter) -> AsyncGenerator[StatusEvent]:
        """See `Calls.watch`; it ends with an error when the leader changes."""
        began = time.monotonic()
        while not self._replica.leading and await self._connect() is None:
            await self._pause(began, _NO_LEADER)
        stream = (
            self._local.watch(wanted) if self._replica.leading else self._remote("watch", wanted)
        )
        async with contextlib.aclosing(stream) as events:
            async for event in events:
                yield event

    async def _call(self, name: str, *arguments: Any, suffix: str = "") -> Any:
        idempotent = (
            all(spec.key for spec in arguments[0])
            if name in ("submit", "submit_sequenced")
            else name not in ("retry", "redrive", "reschedule", "release_sequence")
        )
        began = None
        lost: Refusal | None = None
        silences, called_at = self._silences, time.monotonic()
        while True:
            try:
                if self._replica.leading:
                    value = await getattr(self._local, name)(*arguments)
                else:
                    remote = self._remote(name, *arguments, suffix=suffix)
                    async with contextlib.aclosing(remote) as replies:
                        value = await anext(replies)
            except Refused as refused:
                refusal = refused.refusal
                is_lost = refusal.reason is ErrorReason.STORE_UNAVAILABLE
                if refusal.reason not in _NOT_EXECUTED and not (is_lost and idempotent):
                    if lost is None:
                        raise
                    text = f"{refusal.message}; an earlier try may have been executed"
                    details = (*refusal.details, ("executed", "unknown"))
                    raise Refused(Refusal(refusal.reason, text, details)) from refused
                if is_lost and silences != self._silences:
                    began = began or called_at  # The silence counts as part of the wait.
                    text = f"the leader may be frozen; {refusal.message}"
                    refusal = Refusal(refusal.reason, text, refusal.details)
                    if time.monotonic() - began >= LEADER_WAIT_S:
                        raise Refused(refusal) from refused
                began = began or time.monotonic()
                if is_lost:
                    lost = refusal  # A refused retry says nothing about this try.
                await self._pause(began, lost or refusal)
            else:
                if self._has_warned:
                    self._has_warned = False
                    log.warning("connected to %s", self._path)
                return value

    async def _pause(self, began: float, cause: Refusal) -> None:
        """Waits before the next try, or raises `Refused` when there is to be none."""
        waited = time.monotonic() - began
        text = f"cannot reach {self._path}: {cause.message}"
        if self._replica.stopping:
            raise Refused(STOPPING if cause is _NO_LEADER else cause)
        if waited >= LEADER_WAIT_S:
            hint = "the leader must run on this host, as this user, with the same `forward`"
            raise Refused(Refusal(cause.reason, f"{text}; {hint}"))
        if waited >= WARN_AFTER_S and not self._has_warned:
            self._has_warned = True
            log.warning("%s; retrying", text)
        await asyncio.sleep(RETRY_S)

    async def _remote(self, name: str, *arguments: Any, suffix: str = "") -> AsyncGenerator[Any]:
        channel = await self._connect()
        if channel is None:
            raise Refused(_NO_LEADER)
        if _has_inherited_grpc():
            raise RuntimeError(_FORKED)
        method: Any = channel.unary_stream(f"/{_SERVICE}/{name}{suffix}")
        request = msgpack.encode(arguments)
        call, unanswered = method(request), len(request)
        self._calls_open += 1
        self._unanswered_bytes += unanswered
        if self._checking is None or self._checking.done():
            self._checking = asyncio.create_task(self._check_leader(), name="forwarding")
        try:
            while (reply := await _read(call)) is not grpc.aio.EOF:
                self._replies += 1
                self._unanswered_bytes, unanswered = self._unanswered_bytes - unanswered, 0
                refusal, value = msgpack.decode(reply, type=_types(name)[1])
                if refusal is not None:
                    raise Refused(refusal)
                yield value
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNKNOWN:
                raise Refused(Refusal(ErrorReason.INTERNAL, str(error.details()))) from error
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                message = f"the leading process is too old for {name}"
                raise Refused(Refusal(ErrorReason.UNSUPPORTED, message)) from error
            raise Refused(_LEADER_LOST) from error
        finally:
            self._calls_open -= 1
            call.cancel()
        raise Refused(_LEADER_LOST)

    async def _check_leader(self) -> None:
        """Ends the calls that wait for a frozen leader, once it is replaced or their time is up."""
        probe: asyncio.Task[None] | None = None
        try:
            while self._calls_open:
                replies = self._replies
                await asyncio.sleep(CHECK_EVERY_S)
                if not self._calls_open:
                    break
                await self._connect()
                channel = self._channel  # It stays open if its socket file is removed.
                if channel and replies == self._replies and (probe is None or probe.done()):
                    probe = asyncio.create_task(self._probe(channel), name="forwarding")
        finally:
            if probe is not None:
                probe.cancel()

    async def _probe(self, channel: grpc.aio.Channel) -> None:
        """A wait may be silent for long, so the leader is asked. A slow one answers in the end."""
        replies = self._replies
        if not await _answers(channel, LEADER_WAIT_S) and replies == self._replies:
            self._silences += 1
            await asyncio.shield(self._disconnect())

    async def _connect(self) -> grpc.aio.Channel | None:
        """The channel to the current leader, if it is connected."""
        try:
            found = self._path.stat()
            socket_id = (found.st_ino, found.st_mtime_ns)
            if socket_id != self._socket_id:
                _prepare_folder(self._path.parent)  # it may have been replaced too
        except OSError:
            return None
        # A deposed leader that is frozen keeps its connections open; a new socket reveals it.
        if socket_id != self._socket_id:
            self._socket_id = socket_id
            await self._disconnect()
        if self._is_closed:
            return None
        if self._channel is None:
            self._channel = plain_grpc.insecure_channel(f"unix:{quote(str(self._path))}", _OPTIONS)
            _grpc_pids.append(os.getpid())
        state = self._channel.get_state(try_to_connect=True)
        return self._channel if state is grpc.ChannelConnectivity.READY else None

    async def _disconnect(self) -> None:
        channel, self._channel = self._channel, None
        unanswered, self._unanswered_bytes = self._unanswered_bytes, 0
        if channel is None:
            return
        may_be_stuck = unanswered > SOCKET_BUFFER_MIN
        try:
            may_be_stuck = may_be_stuck and not await _answers(channel, CLOSING_PROBE_S)
        finally:
            if may_be_stuck:
                # With its last object gRPC joins its polling thread, on the event loop. That
                # thread waits for a write that a frozen leader does not read, so it is kept.
                grpc.aio.init_grpc_aio()
            else:
                _grpc_pids.remove(os.getpid())
            await channel.close()

    async def close(self) -> None:
        """Ends the forwarded calls of this process."""
        self._is_closed = True
        if self._checking is not None:
            self._checking.cancel()
        await self._disconnect()


async def _answers(channel: grpc.aio.Channel, within_s: float) -> bool:
    """Whether the leader refuses an unknown method in time, as every version does."""
    method: Any = channel.unary_stream(f"/{_SERVICE}/-")
    call = method(b"", timeout=within_s)
    try:
        await _read(call)
    except grpc.aio.AioRpcError as error:
        return error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED
    finally:
        call.cancel()
    return True


async def _read(call: Any) -> Any:
    """The next reply. Closing a channel cancels its calls, which must not cancel their callers."""
    before = cancellations()
    try:
        return await call.read()
    except asyncio.CancelledError:
        if cancellations() > before:
            raise
        return grpc.aio.EOF
