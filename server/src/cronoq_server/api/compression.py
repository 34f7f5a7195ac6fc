"""Decompresses HTTP bodies within limits."""

from __future__ import annotations

import zlib
from typing import Final

MEMBERS_MAX: Final = 10_000
"""Members of a gzip body. Empty ones take time, but never reach a limit on the size."""

SLICE_BYTES: Final = 16_384
"""zlib copies the input that follows a member, so it gets the body in slices."""


def decompress(body: bytes, window: int, bytes_max: int) -> bytes:
    """All members of a body, up to one byte past `bytes_max`; `window` is zlib's `wbits`.

    Raises:
        EOFError: It ends within a member.
        zlib.error: It is damaged.
        ValueError: It has too many members.
    """
    output, at, padding_at = bytearray(), 0, len(body.rstrip(b"\0"))
    for _ in range(MEMBERS_MAX):
        member = zlib.decompressobj(window)
        while not member.eof:
            if not (part := body[at : at + SLICE_BYTES]):
                raise EOFError
            output += member.decompress(part, bytes_max + 1 - len(output))
            if len(output) > bytes_max:
                return bytes(output)
            at += len(part) - len(member.unused_data)
        if at >= padding_at:
            return bytes(output)
        if window < 0:
            raise zlib.error("data follows a raw stream")
    raise ValueError(f"its compressed body has more than {MEMBERS_MAX} members")
