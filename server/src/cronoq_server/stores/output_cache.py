"""An in-memory cache of recent outputs, so that fresh results need no store lookup.

Only what was committed is put here. An output that its store forgets must be forgotten here, too.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence

from cronoq_server.engine.mutations import Output, OutputStored

CACHE_BYTES = 64 * 1024 * 1024
"""Default size of the cache, in bytes."""

_OVERHEAD = 200
"""Rough number of bytes that an entry takes in addition to its content."""


class OutputCache:
    """The newest outputs by task id, up to a limit in bytes."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        # A plain dictionary walks over the gaps at its front whenever the oldest is asked for.
        self._kept: OrderedDict[int, OutputStored] = OrderedDict()

    def put(self, outputs: Iterable[OutputStored]) -> None:
        """Keeps outputs that were just committed; the oldest ones make room."""
        kept = self._kept
        for stored in outputs:
            if stored.task_id in kept:
                self.drop(stored.task_id)
            kept[stored.task_id] = stored
            self._bytes += len(stored.output) + _OVERHEAD
        while self._bytes > self._bytes_max and kept:
            self._bytes -= len(kept.popitem(last=False)[1].output) + _OVERHEAD

    def split(self, ids: Sequence[int]) -> tuple[dict[int, Output], list[int]]:
        """Returns the cached outputs and the missing ids."""
        kept = self._kept
        found = {i: Output(kept[i].output, kept[i].content_type) for i in ids if i in kept}
        return found, [i for i in ids if i not in found]

    def drop(self, task_id: int) -> None:
        """Forgets one output, if it is here."""
        output = self._kept.pop(task_id, None)
        if output is not None:
            self._bytes -= len(output.output) + _OVERHEAD

    def clear(self) -> None:
        """Forgets everything."""
        self._kept.clear()
        self._bytes = 0
