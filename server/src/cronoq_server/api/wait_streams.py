"""Lets a WaitMany stream replace earlier ones, with no moment at which neither is registered."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, TypeAlias

from cronoq_server._proto import tasks_pb2
from cronoq_server.api.access.auth import Principal
from cronoq_server.runtime.inbox import ResultStream

OVERTAKEN_MAX: Final = 4096
"""How many streams are remembered whose replacement arrived first."""

StreamKey: TypeAlias = tuple[str, int]
"""A caller's name and its id for a stream."""


@dataclass(slots=True)
class Handover:
    """One stream's key, and the keys of those that it replaces."""

    key: StreamKey | None
    replaces: list[StreamKey]
    is_replaced: bool = False

    @classmethod
    def of(cls, who: Principal, request: tasks_pb2.WaitManyRequest) -> Handover:
        """Reads a request; a caller can name only its own streams."""
        key = (who.name, request.stream_id) if request.stream_id else None
        return cls(key, [(who.name, stream_id) for stream_id in request.replaces])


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
