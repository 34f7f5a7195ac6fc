"""The start of each payload in a page of tasks, as a line for people."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from cronoq_server._proto import task_pb2
from cronoq_server.engine import TaskSpec, TaskView
from cronoq_server.stores.base import Store, StoreError

PAGE_MAX: Final = 100
CHARACTERS_MAX: Final = 120
PAGE_BYTES: Final = PAGE_MAX * (4 * CHARACTERS_MAX + 8)
"""What previews can add to a page."""
READ_AT_ONCE: Final = 10
READ_BYTES: Final = 8 * 1024 * 1024
"""Stores read payloads whole. After this many bytes, the rest of a page goes without previews."""
DECODED_MAX: Final = 64 * 1024
"""Bytes of MessagePack that are decoded for a preview."""


async def add_previews(
    store: Store, tasks: Sequence[task_pb2.TaskInfo], views: Sequence[TaskView]
) -> None:
    """Fills in `payload_preview`. The payloads of ended tasks, and evicted ones, are read."""
    unread: dict[int, task_pb2.TaskInfo] = {}
    for task, view in zip(tasks, views, strict=False):  # the message may have been cut
        if view.spec.payload:
            task.payload_preview = preview(view.spec).encode()
        else:
            unread[task.id] = task
    ids, size = list(unread), 0
    for start in range(0, len(ids), READ_AT_ONCE):
        try:
            loaded = await store.load_tasks(ids[start : start + READ_AT_ONCE])
        except StoreError:
            return  # the listing is still of use
        for stored in loaded:
            unread[stored.task_id].payload_preview = preview(stored.spec).encode()
            size += len(stored.spec.payload)
        if size > READ_BYTES:
            return


def preview(spec: TaskSpec) -> str:
    """Text and JSON as they are, MessagePack as JSON, and of anything else its size."""
    payload, opaque = spec.payload, f"({len(spec.payload):,} bytes)"
    if "msgpack" in spec.content_type.lower():
        if len(payload) > DECODED_MAX:
            return opaque
        try:
            payload = msgspec.json.encode(msgspec.msgpack.decode(payload))
        except msgspec.MsgspecError, ValueError, TypeError, RecursionError:
            return opaque
    start = payload[: 8 * CHARACTERS_MAX]
    text = " ".join(start.decode(errors="replace").split())
    if len(text) > CHARACTERS_MAX or len(start) < len(payload):
        text = f"{text[: CHARACTERS_MAX - 1].removesuffix(chr(0xFFFD))}…"
    is_binary = any(one == "\ufffd" or one < " " or "\x7f" <= one <= "\x9f" for one in text)
    return opaque if is_binary else text
