"""Encodes declarations and the pauses of kinds for the SQL stores.

A blob ends with its CRC-32. Settings that are damaged but still decode would otherwise be applied.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable

import msgspec

from cronoq_server.engine.mutations import DeclarationRow
from cronoq_server.safe_logger import SafeLogger

log = SafeLogger(__name__)

_CHECKSUM_BYTES = 4

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(DeclarationRow).decode


def encode_declarations(rows: Iterable[DeclarationRow]) -> list[tuple[str, bytes]]:
    """The key and the blob of each row."""
    return [(row.key, (content := _encode(row)) + _checksum(content)) for row in rows]


def read_declarations(rows: Iterable[tuple[str, bytes]]) -> tuple[DeclarationRow, ...]:
    """Leaves out damaged rows; the next declaration replaces them."""
    found: list[DeclarationRow] = []
    for key, blob in rows:
        row = _read(blob)
        if row is not None and row.key == key:
            found.append(row)
        else:
            message = "the stored row %r cannot be read: declare or pause that again"
            log.error(message, key, extra={"action": "row_quarantined"})
    return tuple(found)


def _read(blob: bytes) -> DeclarationRow | None:
    content = blob[:-_CHECKSUM_BYTES]
    if blob[-_CHECKSUM_BYTES:] != _checksum(content):
        return None
    try:
        row: DeclarationRow = _decode(content)
    except msgspec.DecodeError:
        return None
    return row


def _checksum(content: bytes) -> bytes:
    return zlib.crc32(content).to_bytes(_CHECKSUM_BYTES)
