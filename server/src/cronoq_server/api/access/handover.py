"""Which WaitMany streams a request replaces."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from cronoq_server._proto import tasks_pb2
from cronoq_server.api.access.auth import Principal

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
