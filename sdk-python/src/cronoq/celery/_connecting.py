"""Makes kombu's `connect()` and `ensure_connection()` ask the server.

Kombu connects in the same way before a connection's first publish. That must not ask: it would cost
a round trip, and kombu's retries would replace those of the publish. Kombu does not tell a
transport which of the two it is, so the two public methods are wrapped to say so.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import kombu
from kombu import exceptions

from cronoq import ClientOptions, new_key
from cronoq._proto import task_pb2, tasks_pb2
from cronoq.errors import (
    CronoqError,
    NotLeaderError,
    PermissionDeniedError,
    ShardUnavailableError,
    StoppingError,
    TaskUnknownError,
)
from cronoq.transport import _calls
from cronoq.transport._connection import Dialer
from cronoq.transport._endpoint import parse_configured

from ._broker import Broker, read_broker

_IS_EXPLICIT = ContextVar("cronoq.celery.is_explicit", default=False)


def mark_explicit_connects() -> None:
    """Wraps the two methods. Other transports do not notice."""
    for name in ("connect", "ensure_connection"):
        setattr(kombu.Connection, name, _marked(getattr(kombu.Connection, name)))


def _marked(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def marked(*arguments: Any, **options: Any) -> Any:
        token = _IS_EXPLICIT.set(True)
        try:
            return method(*arguments, **options)
        finally:
            _IS_EXPLICIT.reset(token)

    return marked


def check_if_explicit(connection: Any) -> None:
    """Raises kombu's `ConnectionError` if the caller asked to connect, and no server accepts it."""
    if not _IS_EXPLICIT.get():
        return
    broker = read_broker(connection.hostname, connection.transport_options)
    try:
        _look_up_a_task(broker, connection.connect_timeout or broker.options.timeout)
    except TaskUnknownError, PermissionDeniedError, ShardUnavailableError:
        pass  # A leader has recognised the token.
    except CronoqError as error:
        raise exceptions.ConnectionError(f"cronoq at {broker.endpoint}: {error}") from error


def _look_up_a_task(broker: Broker, timeout_s: float) -> None:
    """Tries once on a new connection, so that a refusal is reported at once; kombu retries."""
    tls, key = broker.options.tls, new_key()
    endpoint = parse_configured(broker.endpoint, tls=tls is not None)
    channel = Dialer(ClientOptions(tls=tls)).dial(endpoint, broker.token)
    try:
        request = tasks_pb2.GetRequest(task=task_pb2.TaskRef(key=key))
        channel.blocking_unary(_calls.GET, request, timeout_s)
    except NotLeaderError, StoppingError:  # The client knows how to find the leader.
        broker.client.get(key, call_deadline=timeout_s)
    finally:
        channel.close()
