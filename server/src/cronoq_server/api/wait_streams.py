"""Lets a WaitMany stream replace earlier ones, with no moment at which neither is registered."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from cronoq_server.api.access.handover import Handover, StreamKey
from cronoq_server.runtime.inbox import ResultStream

OVERTAKEN_MAX: Final = 4096
"""How many streams are remembered whose replacement arrived first."""


class WaitStreams:
    """The streams that can be replaced."""

    def __init__(self) -> None:
        self._open: dict[StreamKey, ResultStream] = {}
        self._overtaken: OrderedDict[StreamKey, None] = OrderedDict()

    @contextmanager
    def registered(self, stream: ResultStream, handover: Handover) -> Iterator[None]:
        """Ends the predecessors of a stream that has begun, and keeps it for its successor."""
        for replaced in handover.replaces:
            if replaced in self._open:
                self._open.pop(replaced).finish()
            else:
                self._overtaken[replaced] = None
                if len(self._overtaken) > OVERTAKEN_MAX:
                    self._overtaken.popitem(last=False)
        key = handover.key
        if key in self._overtaken:
            stream.finish()
        elif key is not None:
            self._open[key] = stream
        try:
            yield
        finally:
            handover.is_replaced = stream.is_finishing
            if key is not None and self._open.get(key) is stream:
                del self._open[key]
