"""Builds the request for an attempt, and signs it by the Standard Webhooks specification."""

from __future__ import annotations

import asyncio
import base64
import hmac
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from cronoq_server.api.http import payload
from cronoq_server.api.webhooks.budget import SMALL_BYTES
from cronoq_server.engine import (
    ErrorReason,
    Get,
    GetOutput,
    Lease,
    Result,
    Status,
    TaskSpec,
    TaskView,
)
from cronoq_server.runtime import Refused
from cronoq_server.runtime.inbox import Inbox

PARENTS_AT_ONCE: Final = 8
"""Parents that are read together for one request."""

OUTPUTS_AT_ONCE: Final = 8
"""Outputs that are read together for all requests. Only the read tells their sizes."""

UNKNOWN_PARENT: Final = {"kind": "", "key": "", "status": "unknown", "message": ""}

TRACE_HEADERS: Final = ("traceparent", "tracestate")


class _Parent(NamedTuple):
    """A parent and its latest end; `dropped_bytes` is the size of an output that was not kept."""

    view: TaskView
    result: Result
    dropped_bytes: int = 0


def message_id_of(lease: Lease) -> str:
    """The `webhook-id`, which retries share.

    A task that is created again after lost commits has a new id, but the same prefix. Task ids
    repeat in other stores, so they come with the time of the submit. A redrive gets another
    `webhook-id`, or a receiver that deduplicates would drop it.
    """
    # The lease itself has no prefix, since a webhook's protocol version is too old for one.
    message_id = "task_" + (lease.spec.step_key_prefix or f"{lease.task_id}_{lease.created_at}")
    return f"{message_id}_{lease.put_back}" if lease.put_back else message_id


def signature_headers(
    keys: Sequence[bytes], message_id: str, unix_s: int, body: bytes
) -> dict[str, str]:
    """The headers of the specification; without keys there is no signature."""
    headers = {"webhook-id": message_id, "webhook-timestamp": str(unix_s)}
    if keys:
        signed = f"{message_id}.{unix_s}.".encode() + body
        digests = (base64.b64encode(hmac.digest(key, signed, "sha256")) for key in keys)
        headers["webhook-signature"] = " ".join(f"v1,{digest.decode()}" for digest in digests)
    return headers


def trace_headers(spec: TaskSpec) -> dict[str, str]:
    """The submitter's W3C trace context, as far as it is valid in a header."""
    return {
        name: value
        for name, value in spec.trace_context
        if name in TRACE_HEADERS and _fits_header(value)
    }


def payload_type(spec: TaskSpec) -> str:
    """The content type of a request whose body is the payload."""
    # A submit refuses control characters.
    return spec.content_type.strip() or payload.guess_type(spec.payload)


def _fits_header(text: str) -> bool:
    return text.isascii() and text.isprintable() and text == text.strip()


async def task_body(
    lease: Lease,
    inbox: Inbox,
    outputs_bytes_max: int,
    reads: asyncio.Semaphore,
    reserve: Callable[[], Awaitable[None]],
) -> bytes:
    """The JSON that describes an attempt.

    Args:
        lease: The attempt.
        inbox: Is asked for the parents.
        outputs_bytes_max: The most that their outputs may add up to.
        reads: Is held while the store reads an output.
        reserve: Is awaited before more than `SMALL_BYTES` of the parents are kept.

    Raises:
        Refused: The outcome of a parent can't be read.
    """
    spec = lease.spec
    parents = await _parents(lease, inbox, outputs_bytes_max, reads, reserve)
    return msgspec.json.encode(
        {
            "id": str(lease.task_id),
            "kind": spec.kind,
            "pool": spec.pool,
            "attempt": lease.attempt,
            "key": spec.key,
            "tenant": spec.tenant,
            "tags": dict(spec.tags),
            **_content("payload", spec.payload, spec.content_type),
            "parents": parents,
        }
    )


async def _parents(
    lease: Lease,
    inbox: Inbox,
    bytes_left: int,
    reads: asyncio.Semaphore,
    reserve: Callable[[], Awaitable[None]],
) -> list[dict[str, Any]]:
    """The parents' outcomes; an output is left out if it exceeds what the earlier ones leave."""
    parents = []
    kept_bytes = 0
    for start in range(0, len(lease.parents), PARENTS_AT_ONCE):
        ids = lease.parents[start : start + PARENTS_AT_ONCE]
        share = SMALL_BYTES // len(ids)
        found = await asyncio.gather(*(_parent(lease, one, inbox, reads, share) for one in ids))
        for task_id, known in zip(ids, found, strict=True):
            if known is not None:
                unread_bytes = known.dropped_bytes if known.dropped_bytes <= bytes_left else 0
                kept_bytes += _size_of(known.result) + unread_bytes
                if kept_bytes > SMALL_BYTES:
                    await reserve()
                if unread_bytes:
                    known = await _parent(lease, task_id, inbox, reads, bytes_left)
            if known is None:
                parents.append({"id": str(task_id), **UNKNOWN_PARENT})
                continue
            view, result, _ = known
            parent = _outcome(view, result)
            if result.output is not None and len(result.output) <= bytes_left:
                bytes_left -= len(result.output)
                parent |= _content("output", result.output, result.content_type)
            elif result.status == Status.SUCCEEDED:
                parent["output_omitted"] = True
            parents.append(parent)
    return parents


def _size_of(result: Result) -> int:
    details = 0 if result.failure is None else len(result.failure.details_json)
    return len(result.output or b"") + len(result.message) + details


async def _parent(
    lease: Lease, task_id: int, inbox: Inbox, reads: asyncio.Semaphore, bytes_max: int
) -> _Parent | None:
    """A parent, with an output of at most `bytes_max`; None if it was deleted or pruned.

    The end before a redrive is also unknown if a server up to 0.5.1 made that redrive, or if the
    store keeps no journals.
    """
    asked_again = False
    while True:
        try:
            view = await inbox.ask(lambda call: Get(call, task_id))
        except Refused as refused:
            if refused.refusal.reason is not ErrorReason.TASK_UNKNOWN:
                raise
            return None
        assert isinstance(view, TaskView), view
        try:
            result = await inbox.ask_gated(
                lambda call: GetOutput(call, None, lease.lease, task_id), reads
            )
        except Refused as refused:
            is_unknown = refused.refusal.reason is ErrorReason.TASK_UNKNOWN
            if is_unknown and view.finished_at is None:
                return None
            if asked_again or not is_unknown:
                raise
            asked_again = True  # a redrive or a deletion may have come between the two calls
        else:
            assert isinstance(result, Result), result
            if (size := len(result.output or b"")) > bytes_max:
                return _Parent(view, replace(result, output=None), size)
            return _Parent(view, result)


def _outcome(view: TaskView, result: Result) -> dict[str, Any]:
    outcome: dict[str, Any] = {
        "id": str(result.task_id),
        "kind": view.spec.kind,
        "key": view.spec.key,
        "status": Status(result.status).name.lower(),
        "message": result.message,
    }
    if view.finished_at is None:
        outcome["redriven"] = True
    if (failure := result.failure) is not None:
        outcome["failure"] = {"code": failure.code}
        if failure.details_json:
            outcome["failure"]["details"] = msgspec.Raw(failure.details_json)
    return outcome


def _content(name: str, content: bytes, content_type: str) -> dict[str, Any]:
    """Bytes under the field names of the HTTP API: `name`, `name_text` or `name_base64`."""
    fields: dict[str, Any] = {"content_type": content_type}
    if content:
        form = payload.write(content, content_type) if content_type else payload.guess(content)
        if form.value is not msgspec.UNSET:
            fields[name] = form.value
        elif form.text is not None:
            fields[f"{name}_text"] = form.text
        else:
            fields[f"{name}_base64"] = form.base64
    return fields
