"""Reads a task that SQL has built the way `cronoq_outbox.submit` does.

`json_build_object` writes null for a NULL column, and a number for an integer id, and `encode`
breaks base64 into lines. The function accepts all of these in the transaction, so the relay must
not refuse them afterwards.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Raw

from cronoq_server.api.http.parse import ENTRIES_MAX

_READ_AS_TEXT: Final = ("key", "pool", "tenant", "sequence")
_NULL_MATTERS: Final = ("payload", "kind_defaults")
_DEPTH_MAX: Final = 2
"""A task has a list of dependencies, which have fields."""

_OBJECT: Final = msgspec.json.Decoder(dict[str, Raw])
_ARRAY: Final = msgspec.json.Decoder(list[Raw])


def normalized(task: bytes) -> bytes:
    """The task without null fields and with integer names as strings; its payload is unchanged."""
    try:
        return bytes(_normalized(Raw(task.strip()), 0))
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return task  # the parser explains what is wrong


def _normalized(value: Raw, depth: int) -> Raw:
    first = bytes(memoryview(value)[:1])
    if depth <= _DEPTH_MAX and first == b"{":
        fields = _OBJECT.decode(value)
        if len(fields) <= ENTRIES_MAX:
            kept = {name: _field(name, field, depth) for name, field in fields.items()}
            return Raw(msgspec.json.encode({n: f for n, f in kept.items() if f is not None}))
    elif depth < _DEPTH_MAX and first == b"[":
        entries = _ARRAY.decode(value)
        if len(entries) <= ENTRIES_MAX:
            return Raw(msgspec.json.encode([_normalized(entry, depth + 1) for entry in entries]))
    return value


def _field(name: str, value: Raw, depth: int) -> Raw | None:
    if depth == 0 and name in _NULL_MATTERS:
        return value
    text = bytes(value)
    if text == b"null":
        return None
    if depth == 0 and name == "payload_base64" and text.startswith(b'"'):
        return Raw(msgspec.json.encode(msgspec.json.decode(text).replace("\n", "")))
    # The fields at depth 1 are those of tags and resources, whose names are the user's.
    if depth != 1 and name in _READ_AS_TEXT and text.removeprefix(b"-").isdigit():
        return Raw(b'"%s"' % text)
    return _normalized(value, depth + 1)
