"""Lets a generator be read ahead of the submit, although it may reuse the objects in its specs."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import threading
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from typing import Any, final
from uuid import UUID

import msgspec

from cronoq._codec.payload import Codec
from cronoq._iterators import Repeatable
from cronoq.errors import CronoqError
from cronoq.spec import NO_PAYLOAD, TaskSpec
from cronoq.transport._convert import encode_payload, encode_typed_payload, given_payload

# Enough to hide the cost of a switch between threads.
CHUNK_TASKS_MAX = 64
CHUNK_BYTES_MAX = 64 * 1024
# The loop blocks this long for a chunk. If it ran between all chunks, requests would be small.
CHUNK_WAIT_S = 0.01


@final
class NextChunk(asyncio.Event):
    """Stands among a list's specs where the submit must wait for another thread to read on."""

    def __init__(self) -> None:
        super().__init__()
        self.items: Iterable[Any] | None = None
        self.is_late = False
        self._unread = threading.Lock()
        self._unread.acquire()

    def fill(self, items: Iterable[Any] | None) -> None:
        """Hands over the items, or None at the end. If it `is_late` then, it must also be set."""
        self.items = items
        self._unread.release()

    def is_read_soon(self) -> bool:
        """Blocks briefly for the items."""
        if self._unread.acquire(timeout=CHUNK_WAIT_S):
            return True
        self.is_late = True
        return self._unread.acquire(blocking=False)  # The reader may just have missed the flag.


class _Encoded(msgspec.Struct):
    """The payload of a snapshot."""

    original: TaskSpec
    data: bytes = b""
    content_type: str = ""
    error: CronoqError | None = None


_CONTAINERS = frozenset({dict, list, tuple})
_LEAVES = frozenset(
    {str, bytes, int, float, bool, type(None), type(NO_PAYLOAD), _Encoded}
    | {date, datetime, Decimal, UUID}
)
_DEPTH_MAX, _WIDTH_MAX = 8, 100


class EncodedSignal(msgspec.Struct):
    """The payload of a signal that a blocking caller has encoded."""

    value: Any
    data: bytes
    content_type: str


def have_plain_payloads(specs: Sequence[object]) -> bool:
    """Whether encoding them runs none of the program's code, so that any thread may do it."""
    level: list[Any] = [getattr(spec, "payload", None) for spec in specs]
    width_max = _WIDTH_MAX * len(specs)
    for _ in range(_DEPTH_MAX):  # There may be a cycle.
        classes = set(map(type, level))
        if classes <= _LEAVES:
            return True
        containers = [one for one in level if type(one) in _CONTAINERS]
        if not classes <= _LEAVES | _CONTAINERS or sum(map(len, containers)) > width_max:
            return False
        level = gc.get_referents(*containers)
    return False


def snapshot(spec: object, codec: Codec) -> Any:
    """Returns a spec with its payload encoded and its collections copied; errors come at submit."""
    if not isinstance(spec, TaskSpec):
        return spec
    try:
        encoded = _Encoded(spec, *payload_of(spec, codec))
    except CronoqError as error:
        encoded = _Encoded(spec, error=error)
    copies: dict[str, Any] = {}
    for name in ("deps", "resources", "tags", "labels", "trace_context"):
        if (value := getattr(spec, name)) is None or type(value) is tuple:
            continue
        if isinstance(value, Mapping):
            copies[name] = dict(value)
        elif isinstance(value, Collection | Repeatable) and not isinstance(value, str | bytes):
            with contextlib.suppress(Exception):  # It fails again at the submit, as an option.
                copies[name] = list(value)
    return msgspec.structs.replace(spec, payload=encoded, **copies)


def original_of(spec: TaskSpec) -> TaskSpec:
    """The spec that the program gave."""
    payload = getattr(spec, "payload", None)
    return payload.original if type(payload) is _Encoded else spec


def payload_of(spec: TaskSpec, codec: Codec) -> tuple[bytes, str]:
    """Returns the bytes and content type of a spec or a snapshot, or raises PayloadError."""
    if type(payload := spec.payload) is _Encoded:
        if payload.error is not None:
            raise payload.error
        return payload.data, payload.content_type
    if spec.content_type:
        return encode_typed_payload(spec, codec)
    return encode_payload(payload if type(spec) is TaskSpec else given_payload(spec), codec)


def in_chunks(snapshots: Iterable[Any], tasks_max: int) -> Iterator[list[TaskSpec]]:
    """Groups snapshots into short lists, bounded by count and by bytes."""
    chunk, size, tasks_max = list[TaskSpec](), 0, min(tasks_max, CHUNK_TASKS_MAX)
    for spec in snapshots:
        chunk.append(spec)
        size += len(spec.payload.data) if isinstance(spec, TaskSpec) else 0
        if len(chunk) >= tasks_max or size >= CHUNK_BYTES_MAX:
            yield chunk
            chunk, size = [], 0
    yield chunk
