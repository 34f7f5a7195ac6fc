"""Lets a WaitMany stream replace earlier ones, with no moment at which neither is registered."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from cronoq_server.api.access.handover import Handover, StreamKey
from cronoq_server.runtime.inbox import ResultStream

OVERTAKEN_MAX: Final = 4096
"""How many streams are remembered whose replacement arrived first."""

NOTICE_AT: Final = 0.75
"""The share of its timeout after which a stream tells its client to replace it."""

NOTICE_MIN_S: Final = 0.1
"""The earliest notice: clients act on it without a backoff."""


class WaitStreams:
    """The streams that can be replaced."""

    def __init__(self) -> None:
        self._open: dict[StreamKey, ResultStream] = {}
        self._overtaken: OrderedDict[StreamKey, None] = OrderedDict()

    @contextmanager
    def registered(
        self, stream: ResultStream, handover: Handover, timeout_s: float
    ) -> Iterator[None]:
        """Ends the predecessors of a stream that has begun, and keeps it for its successor.

        A stream that can be replaced yields one empty batch when its timeout is near.
        """
        for replaced in handover.replaces:
            if replaced in self._open:
                self._open.pop(replaced).finish()
            else:
                self._overtaken[replaced] = None
                if len(self._overtaken) > OVERTAKEN_MAX:
                    self._overtaken.popitem(last=False)
        key, notice = handover.key, None
        if key in self._overtaken:
            stream.finish()
        elif key is not None:
            self._open[key] = stream
            delay_s = max(NOTICE_MIN_S, NOTICE_AT * timeout_s)
            notice = asyncio.get_running_loop().call_later(delay_s, stream.interrupt)
        try:
            yield
        finally:
            if notice is not None:
                notice.cancel()
            handover.is_replaced = stream.is_finishing
            if key is not None and self._open.get(key) is stream:
                del self._open[key]
