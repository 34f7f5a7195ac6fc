"""The bounds of a memory store's tombstones."""

import pytest

from cronoq_server.engine.model import Status
from cronoq_server.engine.mutations import Tombstone
from cronoq_server.stores.base import Forgotten
from cronoq_server.stores.memory_tombstones import MemoryTombstones


def test_long_texts_are_bounded_by_size():
    """Repeated redrives drop the oldest tombstones; redacted texts do not count."""
    kept = MemoryTombstones()
    failed = Tombstone(1, 0, "default", Status.FAILED, 1, 0, message="x" * 8192)
    for position in range(1, 4001):
        kept.add(failed, position)
        if position == 2000:
            kept.redact([1])
    assert len(kept.find(1, 0, 9000)) == 4000
    for position in range(4001, 6001):
        kept.add(failed, position)
    assert len(kept.find(4001, 0, 9000)) == 2000
    with pytest.raises(Forgotten):
        kept.find(3000, 0, 1)
