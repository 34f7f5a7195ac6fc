"""Client and worker options and their defaults.

The names and defaults are the same in every language; conformance/defaults.toml lists the shared
ones and a test compares. Durations are seconds or timedeltas in the public API, and float seconds
internally.
"""

from __future__ import annotations

import numbers
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ._codec.payload import Codec, JsonCodec
from ._durations import FOREVER_S as FOREVER_S
from ._durations import Seconds as Seconds
from ._durations import checked_seconds as checked_seconds
from ._durations import seconds as seconds
from .spec import TaskSpec

DEFAULT_ENDPOINT = "127.0.0.1:7070"
KEEPALIVE_MIN_S = 10.0
MESSAGE_ROOM = 64 * 1024
"""Bytes of a message that are kept free around one payload or output."""


def check_count(name: str, value: object) -> None:
    """Raises ValueError unless a value is a positive 32-bit integer."""
    if not isinstance(value, numbers.Integral) or not 1 <= int(value) < 1 << 32:
        raise ValueError(f"{name}: at least 1, an integer below 2**32; got {value!r}")


def check_prefetch(value: object) -> None:
    """Raises ValueError unless a value is a 32-bit integer from 0; `True` is no number of tasks."""
    if (
        isinstance(value, bool)
        or not isinstance(value, numbers.Integral)
        or not 0 <= int(value) < 1 << 32
    ):
        raise ValueError(f"prefetch: at least 0, an integer below 2**32; got {value!r}")


def _check_text(name: str, value: object) -> None:
    if not isinstance(value, str) or any("\ud800" <= letter <= "\udfff" for letter in value):
        raise ValueError(f"{name}: expected a valid Unicode string, got {value!r}")


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsOptions:
    """Files for TLS, read again for each connection when they have changed.

    Attributes:
        ca: Certificates to trust, PEM; the system's when None.
        cert: This side's certificate chain, PEM, for servers that ask for one.
        key: Its private key, PEM.
    """

    ca: str | Path | None = None
    cert: str | Path | None = None
    key: str | Path | None = None

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            raise ValueError("tls: cert and key go together")
        # The key would otherwise be logged as the name of a missing file.
        if any("-----BEGIN" in repr(path) for path in (self.ca, self.cert, self.key)):
            raise ValueError("tls: ca, cert and key are paths of files, not their contents")


@dataclass(frozen=True, slots=True, kw_only=True)
class Backoff:
    """Bounds of the exponential backoff with full jitter.

    Attributes:
        initial: Upper end of the first delay, seconds.
        maximum: Upper end that no delay exceeds, seconds.
    """

    initial: Seconds = 0.1
    maximum: Seconds = 5.0

    def __post_init__(self) -> None:
        if not 0 < seconds(self.initial) <= seconds(self.maximum):
            raise ValueError("backoff: 0 < initial <= maximum does not hold")


@dataclass(frozen=True, slots=True, kw_only=True)
class Keepalive:
    """How a dead connection is detected.

    Attributes:
        interval: Silence before a ping, seconds, at least 10: servers close on pings that come
            too often.
        timeout: Wait for the answer, seconds.
    """

    interval: Seconds = 20.0
    timeout: Seconds = 10.0

    def __post_init__(self) -> None:
        if checked_seconds("keepalive: interval", self.interval) < KEEPALIVE_MIN_S:
            raise ValueError(f"keepalive: interval is below {KEEPALIVE_MIN_S:g} s")
        if checked_seconds("keepalive: timeout", self.timeout) <= 0:
            raise ValueError("keepalive: timeout is not positive")


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectOptions:
    """What every connection to a server needs.

    Attributes:
        endpoint: `host:port`, `http://…` or `https://…`. A `Client` or `Worker` that is given
            none takes CRONOQ_ENDPOINT, if that is set.
        token: Bearer token, never shown in a repr. Likewise, CRONOQ_TOKEN.
        tls: TLS files; with `https://` alone the system's certificates are trusted.
        backoff: Delays between tries.
        connect_timeout: Time to get a connection, seconds.
        keepalive: How a dead connection is detected.
        codec: Encodes and decodes payloads and outputs.
        max_message_bytes: Largest message that is built; the server's limit must not be smaller.
    """

    endpoint: str = DEFAULT_ENDPOINT
    token: str | None = field(default=None, repr=False)
    tls: TlsOptions | None = None
    backoff: Backoff = Backoff()
    connect_timeout: Seconds = 5.0
    keepalive: Keepalive = Keepalive()
    codec: Codec = field(default_factory=JsonCodec)
    max_message_bytes: int = 4 * 1024 * 1024

    def __post_init__(self) -> None:
        # No metadata could carry it, so no call would ever be made.
        if self.token is not None and not all("!" <= letter <= "~" for letter in self.token):
            raise ValueError("token: printable ASCII without spaces")
        if not isinstance(self.tls, TlsOptions | None):
            raise ValueError("tls: expected TlsOptions; TlsOptions() trusts the system's roots")
        checked_seconds("connect_timeout", self.connect_timeout, minimum=0)
        check_count("max_message_bytes", self.max_message_bytes)


def or_environment(endpoint: str | None, token: str | None) -> tuple[str, str | None]:
    """Returns an endpoint and a token; the environment gives those that are None."""
    # A variable that was read from a file often ends with a line break.
    if endpoint is None:
        endpoint = os.environ.get("CRONOQ_ENDPOINT", "").strip() or DEFAULT_ENDPOINT
    if token is None:
        token = os.environ.get("CRONOQ_TOKEN", "").strip() or None
    return endpoint, token


@dataclass(slots=True)
class Submission:
    """One call that submits tasks, as `ClientOptions.on_submit` sees it.

    Attributes:
        operation: `submit`, `submit_many` or `submit_batch`.
        tasks: The tasks; of `submit_many` those that were taken so far, all at its end.
        trace_context: Goes with each task that has none; set it as the submission begins.
        task_ids: Once it has ended, the id of each task; 0 where it was refused.
    """

    operation: str
    tasks: Sequence[TaskSpec]
    trace_context: Mapping[str, str] | None = None
    task_ids: Sequence[int] = ()


OnSubmit = Callable[[Submission], Callable[[BaseException | None], object]]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientOptions(ConnectOptions):
    """Options of a `Client`.

    Attributes:
        deadline: Time that a call may take with all its retries, seconds. `wait` and `result`
            have none unless given.
        max_wait: Length of one long poll of a wait, seconds; the server's `max_wait_s` or less.
        max_tasks_per_batch: Tasks in one request.
        trace_context: Supplies the W3C trace context of each task that has none;
            `cronoq.otel.current_trace_context` is one.
        on_submit: Called as a submission begins; what it returns is called with the error, or
            None, as it ends. After a success, its errors are only logged. Coroutines run in the
            background. `cronoq.otel.submitting()` is one.
    """

    deadline: Seconds = 60.0
    max_wait: Seconds = 60.0
    max_tasks_per_batch: int = 1000
    trace_context: Callable[[], Mapping[str, str]] | None = None
    on_submit: OnSubmit | None = None

    def __post_init__(self) -> None:
        ConnectOptions.__post_init__(self)
        checked_seconds("deadline", self.deadline, minimum=0)
        checked_seconds("max_wait", self.max_wait, minimum=0)
        check_count("max_tasks_per_batch", self.max_tasks_per_batch)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions(ConnectOptions):
    """Options of a `Worker`.

    Attributes:
        pool: Pool to work for; empty is the server's default.
        slots: Attempts that may run at once.
        prefetch: Tasks that may wait in the worker for a slot, so that short handlers run back to
            back.
        name: Shown in listings; identifies nothing. Host and process id when empty.
        labels: What this worker can do; tasks may ask for labels.
        insecure_redirect_http: Send the token over plain http when following a redirect.
        drain_timeout: Time that running attempts get when the worker stops, seconds.
        session_reset: A session lasting this long resets the backoff, seconds.
        declare_kinds: Declare the options and schemas of the typed definitions that it handles.
    """

    pool: str = ""
    slots: int = 1
    prefetch: int = 0
    name: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    insecure_redirect_http: bool = False
    drain_timeout: Seconds = 30.0
    session_reset: Seconds = 50.0
    declare_kinds: bool = True

    def __post_init__(self) -> None:
        ConnectOptions.__post_init__(self)
        check_count("slots", self.slots)
        check_prefetch(self.prefetch)
        _check_text("pool", self.pool or "")
        _check_text("name", self.name)
        for text in (*self.labels, *self.labels.values()):
            _check_text("labels", text)
        checked_seconds("drain_timeout", self.drain_timeout)
        checked_seconds("session_reset", self.session_reset)
