"""Watch cursors: a watcher's position in the stream of durable events.

A cursor is opaque to callers and may gain fields; its first byte is a version. It names the epoch
as well, since only positions are the same for every leader: the index within a position counts
what one leader published. The store orders the ends of a position by id, so the cursor of a stored
end has an id appended. The store's fingerprint comes last, since positions repeat in other stores.

A second kind names an instant, for a watch that began while this shard could not be asked.
"""

from __future__ import annotations

import struct

import msgspec

from cronoq_server.stores.forks import FINGERPRINT_BYTES

_LAYOUT = struct.Struct(">BQQI?")
_ID_BYTES = 8
_SIZES = (_LAYOUT.size, _LAYOUT.size + _ID_BYTES)
_VERSION = 1
_SINCE_LAYOUT = struct.Struct(">Bq")
_SINCE_VERSION = 2


class Cursor(msgspec.Struct, frozen=True, gc=False):
    """A place between two events.

    Attributes:
        epoch: Epoch of the leader that gave it.
        position: Number of the last batch of which something was seen.
        index: How many events of that position were seen.
        whole: Whether every end of that position was seen.
        last_id: The ends of that position were seen for all tasks up to this id.
        fingerprint: That of its store; empty if that has none, or the server was older.
    """

    epoch: int
    position: int
    index: int
    whole: bool = False
    last_id: int = 0
    fingerprint: bytes = b""


def encode(
    epoch: int,
    position: int,
    index: int,
    whole: bool = False,
    last_id: int = 0,
    fingerprint: bytes = b"",
) -> bytes:
    """A cursor's bytes."""
    cursor = _LAYOUT.pack(_VERSION, epoch, position, index, whole)
    return (cursor + last_id.to_bytes(_ID_BYTES) if last_id else cursor) + fingerprint


def decode(cursor: bytes) -> Cursor | None:
    """Reads a cursor; None when it is not one."""
    fingerprint = b""
    if len(cursor) - FINGERPRINT_BYTES in _SIZES:
        cursor, fingerprint = cursor[:-FINGERPRINT_BYTES], cursor[-FINGERPRINT_BYTES:]
    if len(cursor) not in _SIZES:
        return None
    version, epoch, position, index, whole = _LAYOUT.unpack_from(cursor)
    if version != _VERSION:
        return None
    return Cursor(
        epoch, position, index, whole, int.from_bytes(cursor[_LAYOUT.size :]), fingerprint
    )


def encode_since(instant: int) -> bytes:
    """A cursor before all ends from a wall instant on. Older servers refuse it as unknown."""
    return _SINCE_LAYOUT.pack(_SINCE_VERSION, instant)


def decode_since(cursor: bytes) -> int | None:
    """The instant of such a cursor; None when it is not one."""
    if len(cursor) != _SINCE_LAYOUT.size:
        return None
    version, instant = _SINCE_LAYOUT.unpack(cursor)
    return instant if version == _SINCE_VERSION else None
