"""Recognizes a change of the console that a browser sends again after its connection broke.

The page asks for an id before each change. The id names the process that issued it, because the
next leader cannot know whether that one has made the change.
"""

from __future__ import annotations

import secrets
import zlib
from collections import deque
from typing import Final

from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.runtime import Refused

PATH: Final = "/console-data/change-id"
KEPT: Final = 1024
LENGTH_MAX: Final = 64

_REPEATED: Final = Refusal(
    ErrorReason.KEY_IN_USE,
    "cronoq-change-id: this server or a former leader may have received this change already",
    (("cause", "repeated_change"),),
)


class ChangeIds:
    """The ids that one process issues and has received."""

    def __init__(self, shard: str | None) -> None:
        """Ids of other shards pass, since a balancer may spread a page's calls over all."""
        self._of_shard = f"{zlib.crc32((shard or '').encode()):08x}."
        self._of_process = f"{self._of_shard}{secrets.token_hex(8)}."
        self._received: deque[str] = deque(maxlen=KEPT)

    def issue(self) -> str:
        """Returns the id for one change."""
        return self._of_process + secrets.token_hex(16)

    def admit(self, header: str) -> None:
        """Remembers a change.

        Raises:
            Refused: It has arrived before, or was meant for a former leader.
        """
        change_id = header[:LENGTH_MAX]
        is_foreign = not change_id.startswith(self._of_process)
        if change_id in self._received or (is_foreign and change_id.startswith(self._of_shard)):
            raise Refused(_REPEATED)
        self._received.append(change_id)
