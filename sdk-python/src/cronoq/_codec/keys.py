"""Refuses a dict that would lose a value because two keys, such as 1 and "1", are one text."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from typing import Any

import msgspec

# It sorts keys, and so refuses those that are not strings, in C.
_pack_sorted = msgspec.msgpack.Encoder(order="deterministic").encode


def packed_if_text_keys(value: Any) -> bytes | None:
    """A value as MessagePack, or None if it may have a key that is not a string."""
    try:
        return _pack_sorted(value)
    except Exception:  # noqa: BLE001 - sorting a set runs its members' own code
        return None


def check_json_keys(payload: bytes) -> None:
    """Raises ValueError if an object has different values under one key."""
    with contextlib.suppress(msgspec.DecodeError):  # A `Raw` may hold anything.
        if msgspec.json.encode(msgspec.json.decode(payload)) != payload:
            json.loads(payload, object_pairs_hook=merge_without_loss)


def merge_without_loss(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Returns the pairs as a dict; raises ValueError if one key has different values."""
    merged: dict[str, Any] = {}
    for key, value in pairs:
        if key in merged and merged[key] != value:
            raise ValueError(f"two keys of a dict are written as {key!r}, so a value would be lost")
        merged[key] = value
    return merged
