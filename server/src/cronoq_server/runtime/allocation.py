"""Tells a failed allocation from malformed input: protobuf raises `DecodeError` for both."""

from __future__ import annotations

import mmap
from typing import Final

from cronoq_server.engine.model import ErrorReason, Refusal

OUT_OF_MEMORY: Final = Refusal(
    ErrorReason.STORE_UNAVAILABLE,  # SDKs of every release retry this reason
    "the server has no memory to read this message, try again later",
    (("executed", "false"),),
)

_MIB: Final = 1024 * 1024


def has_memory_to_parse(size: int) -> bool:
    """Whether the process could allocate what a message of this size needs; touches no page."""
    # Arenas grow by doubling, and tiny members take over a hundred times their encoded size.
    needed = _MIB + 4 * size + min(128 * size, 64 * _MIB)
    try:
        mmap.mmap(-1, needed, access=mmap.ACCESS_COPY).close()
    except OSError, MemoryError:
        return False
    return True
