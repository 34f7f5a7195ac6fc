"""A kombu transport that publishes tasks, answers `inspect`, and names what replaces the rest."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from kombu import serialization
from kombu.exceptions import OperationalError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils.functional import maybe_list
from msgspec.structs import replace

from cronoq import BulkAction, TaskFilter, TaskStatus, __version__
from cronoq.errors import UnsupportedError

from ._broker import broker_of, find_app, read_broker
from ._chords import send_body_if_uncounted
from ._connecting import check_if_explicit
from ._inspecting import QUESTIONS, answer
from ._marks import MARK_KIND
from ._messages import priority_number, task_of, warn_once
from ._outbox import OUTBOX, publish
from ._publishing import operational_errors
from ._reminders import REMINDER_KIND
from ._revoking import WAITING, revoke

_NO_CONSUMERS = (
    "cronoq delivers no messages to Celery's consumers: run `cronoq worker proj.celery:app` "
    "instead of `celery worker`, and use the console or `cronoq top` instead of Flower and "
    "`celery events`"
)
_INSPECTING = "use the console, `cronoq workers` or `cronoq list`"
_REPLACEMENTS = {
    "hello": "run `cronoq worker proj.celery:app` instead of `celery worker`",
    "rate_limit": "limit the pool's `max`, or submit the task natively with a token bucket",
    "time_limit": "set the task's time_limit and restart the worker",
    "shutdown": "send the worker SIGTERM",
    "add_consumer": "start a worker with `--pool`, or use `cronoq pools resume`",
    "cancel_consumer": "use `cronoq pools pause`",
    "revoke_by_stamped_headers": "revoke the tasks by id",
    **dict.fromkeys(
        ("autoscale", "pool_grow", "pool_shrink", "pool_restart"),
        "restart the worker with other `--processes`",
    ),
}


_IS_MUTED = ContextVar("cronoq.celery.is_muted", default=False)
# The replies to this thread's latest command. Kombu collects them on another connection than the
# one on which it has published the command.
_REPLIES = ContextVar[Iterator[dict[str, Any]] | None]("cronoq.celery.replies", default=None)
_MIN_TIMEOUT_S = 0.1


@contextlib.contextmanager
def publishing_muted() -> Iterator[None]:
    """Drops what is published in a block that repeats code which has published already."""
    token = _IS_MUTED.set(True)
    try:
        yield
    finally:
        _IS_MUTED.reset(token)


class Channel(virtual.Channel):
    """Routes a message to its queues, and submits a task to the pool of each."""

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        kombu_connection = connection.client
        self._url = kombu_connection.hostname
        self._app = find_app(self._url)
        if self._app.conf.broker_write_url == kombu_connection.hostname:
            broker_of(self._app)
        self._broker = read_broker(kombu_connection.hostname, kombu_connection.transport_options)

    def prepare_message(self, body: Any, priority: int | None = None, *rest: Any) -> Any:
        """Keeps the priority as it was given, for the task's `delivery_info`."""
        message = super().prepare_message(body, priority, *rest)
        message["properties"]["priority"] = priority
        return message

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **_: Any) -> None:
        """Submits a task or performs a remote control command."""
        if _IS_MUTED.get():
            return
        self._follow_caller()
        if exchange.endswith(".pidbox"):
            self._control(message)
        elif exchange != self._app.conf.event_exchange:  # Events have no consumers.
            if not message["headers"].keys() >= {"id", "task"}:
                raise UnsupportedError("cronoq carries only Celery's tasks, of protocol 2")
            message["properties"]["delivery_info"].update(
                exchange=exchange, routing_key=routing_key
            )
            for queue in self._route(exchange, routing_key):
                task = task_of(message, queue, self._max_priority(queue))
                if task.is_retry and (outbox := OUTBOX.get()):
                    kept = outbox.rescheduled_priority(message, self._max_priority)
                    task = replace(task, priority=kept or task.priority)
                publish(self._broker, task)

    def typeof(self, exchange: str, default: str = "direct") -> Any:
        """Returns an exchange's rules of routing."""
        try:
            return super().typeof(exchange, default)
        except KeyError as error:
            raise UnsupportedError(
                f"cronoq has no {error} exchanges: use direct or topic"
            ) from None

    def _follow_caller(self) -> None:
        if (app := find_app(self._url)).conf.broker_write_url == self._url:
            self._app = app

    def _route(self, exchange: str, routing_key: str) -> list[str]:
        if not exchange:
            return [routing_key]
        # A broker would remember the bindings that its workers have declared.
        for queue in list(self._app.amqp.queues.values()):
            bindings = (queue, *queue.bindings)
            if any(each.exchange and each.exchange.name == exchange for each in bindings):
                queue(self).declare()
        if self.typeof(exchange).type == "fanout":
            raise UnsupportedError("cronoq has no broadcast queues: publish to each queue")
        if not (queues := self._lookup(exchange, routing_key)):
            known = self._app.amqp.queues
            if known.create_missing and exchange == routing_key and exchange not in known:
                return [exchange]  # as Celery binds a queue that only a call or `-Q` names
            raise OperationalError(
                f"no queue is bound to the exchange {exchange!r} with {routing_key!r}"
            )
        return sorted(queues)

    def _max_priority(self, name: str) -> int | None:
        queue = self._app.amqp.queues.get(name)
        if queue is None:
            return None
        arguments = to_rabbitmq_queue_arguments(
            queue.queue_arguments or {}, max_priority=queue.max_priority
        )
        return priority_number(arguments.get("x-max-priority"))

    def _control(self, message: Any) -> None:
        content_type = message["content-type"]
        command = serialization.loads(
            message["body"], content_type, message["content-encoding"], accept=[content_type]
        )
        method, arguments = command["method"], command["arguments"]
        _REPLIES.set(None)
        if method in QUESTIONS:
            expires = message["headers"].get("expires")  # when the caller's `timeout` ends
            timeout_s = expires - time.time() if expires else self._broker.options.timeout
            replies = answer(self._app, self._broker, command, max(timeout_s, _MIN_TIMEOUT_S))
            _REPLIES.set(self._reply(each, content_type) for each in replies)
            return
        if method != "revoke":
            raise UnsupportedError(
                f"cronoq's workers take no remote command {method!r}: "
                f"{_REPLACEMENTS.get(method, _INSPECTING)}"
            )
        signal = arguments.get("signal") or "SIGTERM"
        if arguments.get("terminate") and str(signal).upper() not in ("SIGTERM", "TERM", "15"):
            warn_once(
                f"revoke does not send the signal {signal}: it interrupts the task, and kills its "
                "child if the task has not stopped after --kill-grace"
            )
        with operational_errors():
            revoke(
                self._app,
                self._broker.client,
                [str(task_id) for task_id in maybe_list(arguments["task_id"])],
                terminate=bool(arguments.get("terminate")),
                on_end=send_body_if_uncounted,
            )

    def _reply(self, body: Any, content_type: str) -> dict[str, Any]:
        serializer = serialization.registry.type_to_name[content_type]
        content_type, encoding, data = serialization.dumps(body, serializer)
        return {
            "body": data,
            "content-type": content_type,
            "content-encoding": encoding,
            "headers": {},
            "properties": {"delivery_tag": self._next_delivery_tag(), "delivery_info": {}},
        }

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Counts the waiting tasks for a passive declaration, the usual way to ask for that."""
        declared = super().queue_declare(queue, **options)
        if passive and queue:
            return declared._replace(message_count=self._count_waiting(queue))
        return declared

    def _purge(self, queue: str) -> int:
        return 0 if queue.endswith(".pidbox") else self._cancel_waiting(queue)

    def _delete(self, *_: Any, **__: Any) -> None:
        """Pools belong to the server's configuration."""

    def _count(self, pool: str, *kinds: str) -> int:
        wanted = TaskFilter(pools=[pool], statuses=WAITING, kinds=kinds)
        return self._broker.client.bulk(BulkAction.CANCEL, wanted, dry_run=True).matched

    def _count_waiting(self, pool: str) -> int:
        with operational_errors(pool):
            return max(0, self._count(pool) - self._count(pool, REMINDER_KIND, MARK_KIND))

    def _cancel_waiting(self, pool: str) -> int:
        """Spares the reminders of revocations, which takes a call for each other kind."""
        client, waiting = self._broker.client, TaskFilter(pools=[pool], statuses=WAITING)
        with operational_errors(pool):
            filters = [waiting]
            if self._count(pool, REMINDER_KIND):
                scheduled = replace(waiting, statuses=[TaskStatus.SCHEDULED])
                kinds = {task.kind for task in client.list(scheduled)} - {REMINDER_KIND}
                filters = [replace(scheduled, kinds=[kind]) for kind in sorted(kinds)]
                filters.append(replace(waiting, statuses=[TaskStatus.READY, TaskStatus.RETRYING]))
            return sum(client.bulk(BulkAction.CANCEL, each).changed for each in filters)

    def basic_consume(self, queue: str, *arguments: Any, **options: Any) -> None:
        """Refuses all consumers but that of the replies to a command."""
        self._follow_caller()
        if not queue.endswith(f".reply.{self._app.conf.control_exchange}.pidbox"):
            raise UnsupportedError(_NO_CONSUMERS)
        super().basic_consume(queue, *arguments, **options)

    def _get(self, *_: Any, **__: Any) -> Any:
        raise UnsupportedError(_NO_CONSUMERS)


class Transport(virtual.Transport):
    """The transport of `cronoq://` and `cronoqs://`."""

    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "cronoq"

    def driver_version(self) -> str:
        """Returns the SDK's version."""
        return __version__

    def establish_connection(self) -> Any:
        """Asks the server only for `connect()` and `ensure_connection()`."""
        check_if_explicit(self.client)
        return super().establish_connection()

    def verify_connection(self, _connection: Any) -> bool:
        """Does the same for a connection that has been used before."""
        try:
            check_if_explicit(self.client)
        except self.connection_errors:
            return False
        return True

    def drain_events(self, *_: Any, **__: Any) -> None:
        """Delivers the next reply. It waits only for the server, and for nodes that are silent."""
        replies = _REPLIES.get()
        with operational_errors():
            reply = next(replies, None) if replies and self._callbacks else None
        if reply is None:
            raise TimeoutError
        self._deliver(reply, next(iter(self._callbacks)))
