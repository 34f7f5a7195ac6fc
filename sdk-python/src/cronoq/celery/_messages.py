"""Converts between Celery's messages and cronoq's tasks."""

from __future__ import annotations

import base64
import functools
import secrets
import zlib
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

import msgspec
from celery.utils.time import maybe_iso8601, maybe_make_aware
from celery.worker.request import Request
from kombu import Message
from kombu.serialization import prepare_accept_content
from kombu.utils import json

from cronoq import PayloadError, Priority, TaskSpec
from cronoq._safe_logger import SafeLogger

logger = SafeLogger("cronoq.celery")

# Programs park a task in the year 9999, but the server's instants end in 2260.
_LATEST_ETA = datetime(2250, 1, 1, tzinfo=UTC)
ID_TAG = "celery_id"
REVOKED_EXPIRES = "2000-01-01T00:00:00+00:00"
"""The `expires` of a message whose id was revoked ahead."""

# With `expires_in`, the server would end the task: a project without a result backend would get
# no `task_revoked`, and on workers of 0.5 a chord would hang. This tag only limits a reschedule.
_EXPIRY_TAG = "cronoq.worker_expiry"


def priority_number(priority: Any) -> int | None:
    """Reads a priority as kombu's Redis transport does: "5" is 5, and "high" is the default, 0."""
    try:
        return None if priority is None else int(priority)
    except TypeError, ValueError, OverflowError:
        warn_once(f"the priority {priority!r} is ignored, since it is not a number")
        return 0


@functools.lru_cache(maxsize=64)
def warn_once(text: str) -> None:
    """Logs a warning, unless this process has lately logged the same."""
    logger.warning("%s", text)


def priority_class(priority: int | None, max_priority: int | None) -> Priority:
    """Maps a message's priority onto the four classes.

    RabbitMQ runs high numbers first, and only in queues with a maximum. Redis runs 0 first.
    """
    priority = priority or 0  # Celery leaves None or sets 0, depending on how a task is routed.
    if max_priority:
        if 3 * priority > 2 * max_priority:
            return Priority.CRITICAL
        return Priority.HIGH if 3 * priority > max_priority else Priority.NORMAL
    if priority <= 2:
        return Priority.HIGH if priority > 0 else Priority.CRITICAL
    return Priority.NORMAL if priority <= 5 else Priority.LOW


class Publish(msgspec.Struct, frozen=True):
    """A message on its way to a pool. However often it is submitted, it becomes one task."""

    kind: str
    payload: str
    pool: str
    priority: Priority
    not_before: datetime | None
    celery_id: str
    is_retry: bool
    nonce: str
    expires_unix_s: float | None = None

    def spec(self) -> TaskSpec:
        """Returns the task, still without its key."""
        tags = {ID_TAG: self.celery_id}
        if self.expires_unix_s is not None:
            tags[_EXPIRY_TAG] = str(max(0, round(self.expires_unix_s * 1e6) * 1000))
        return TaskSpec(
            self.kind,
            self.payload.encode(),
            "application/json",
            pool=self.pool,
            priority=self.priority,
            skip_kind_defaults=True,
            tags=tags,
            not_before=self.not_before,
        )


def encode_publishes(messages: list[Publish]) -> str:
    """Returns a text, which every result serializer takes."""
    return base64.b64encode(zlib.compress(msgspec.json.encode(messages), 1)).decode()


def decode_publishes(text: str) -> list[Publish]:
    """Reverses `encode_publishes`."""
    return msgspec.json.decode(zlib.decompress(base64.b64decode(text)), type=list[Publish])


def task_of(message: dict[str, Any], pool: str, max_priority: int | None) -> Publish:
    """Returns the task for a kombu message. Its payload is the whole message, as JSON."""
    headers, body = message["headers"], message["body"]
    envelope = {name: value for name, value in message.items() if name != "body"}
    if isinstance(body, str):
        envelope["body"] = body
    else:
        envelope["body_base64"] = base64.b64encode(body).decode()
    eta = maybe_iso8601(headers.get("eta"))
    if eta and eta.year >= _LATEST_ETA.year:
        eta = _LATEST_ETA
    return Publish(
        kind=headers["task"],
        payload=json.dumps(envelope),
        pool=pool,
        priority=priority_class(priority_number(message["properties"]["priority"]), max_priority),
        not_before=maybe_make_aware(eta) if eta and eta.year > 1970 else None,
        celery_id=str(headers["id"]),
        is_retry=bool(headers.get("retries")),
        nonce=secrets.token_hex(8),
        expires_unix_s=_expiry_unix_s(headers.get("expires")),
    )


def _expiry_unix_s(expires: Any) -> float | None:
    try:
        return maybe_make_aware(maybe_iso8601(expires)).timestamp() if expires else None
    except AttributeError, TypeError, ValueError, OverflowError:  # The worker reports it.
        return None


def first_task_ids(signature: Mapping[str, Any]) -> Iterator[str]:
    """Yields the ids of the tasks with which a signature starts."""
    kind, parts = signature.get("subtask_type"), signature.get("kwargs") or {}
    if not kind and (task_id := signature["options"].get("task_id")):
        yield str(task_id)
    inner = (parts.get("header") or parts.get("tasks") or []) if kind else []
    members = [inner] if isinstance(inner, Mapping) else list(inner)
    for member in members[:1] if kind == "chain" else members:
        yield from first_task_ids(member)


def as_expired(payload: Any) -> bytes:
    """Returns a payload of `task_of` with an `expires` that has passed."""
    envelope = json.loads(payload)
    envelope["headers"]["expires"] = REVOKED_EXPIRES
    return str(json.dumps(envelope)).encode()


def _read_envelope(payload: bytes) -> Any:
    """Only kombu's slower reader knows its marks for other types, NaN and lone surrogates."""
    if b'"__type__"' not in payload:
        try:
            return msgspec.json.decode(payload)
        except msgspec.DecodeError:
            pass
    return json.loads(payload)


def read_message(
    payload: bytes, app: Any, *, is_redelivered: bool = False, accept: set[str] | None = None
) -> Any:
    """Reverses `task_of`, without deserializing the body; raises `PayloadError`.

    `accept` saves looking up the app's `accept_content`.
    """
    try:
        envelope = _read_envelope(payload)
        headers, properties = envelope["headers"], envelope["properties"]
        if missing := {"id", "task"} - headers.keys():
            raise KeyError(*missing)
        is_text = "body" in envelope
        return Message(
            envelope["body"] if is_text else base64.b64decode(envelope["body_base64"]),
            content_type=envelope["content-type"],
            content_encoding=envelope["content-encoding"],
            headers=headers,
            properties=properties,
            delivery_info={**properties["delivery_info"], "redelivered": is_redelivered},
            accept=accept or prepare_accept_content(app.conf.accept_content),
        )
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise PayloadError(
            f"the payload is not a Celery message ({error!r}); publish it with Celery"
        ) from error


def read_request(message: Any, app: Any, hostname: str | None = None) -> Any:
    """Deserializes a message. A task that the app lacks gets the app's defaults."""
    if message.errors:
        message._reraise_error()
    task = app.tasks.get(message.headers["task"]) or app.tasks["celery.accumulate"]
    return Request(message, app=app, hostname=hostname, task=task)
