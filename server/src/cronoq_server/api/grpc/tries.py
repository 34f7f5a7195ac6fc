"""Refuses a try of a call that reaches the server after the client has made a later one.

For example:

    cancel, try 1     held in a proxy, whose connection breaks
    cancel, try 2     succeeds
    redrive           succeeds
    cancel, try 1     arrives, and would cancel the task again
"""

from __future__ import annotations

import re
from collections import OrderedDict
from typing import Final

from cronoq_server.api.call_context import TRY_KEY
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.runtime.refusals import Refused

KEPT: Final = 4096
TRY_ID: Final = re.compile(r"[!-~]{1,64}/[0-9]{1,9}")

_OVERTAKEN: Final = Refusal(
    ErrorReason.INVALID_FIELD, f"{TRY_KEY}: a later try of this call has already arrived"
)


class Tries:
    """The latest tries of those calls of one method that were repeated."""

    def __init__(self) -> None:
        self._latest: OrderedDict[int, int] = OrderedDict()

    def admit(self, header: str) -> None:
        """Notes a try whose metadata matches `TRY_ID`.

        Raises:
            Refused: A later one has arrived.
        """
        call_id, _, digits = header.rpartition("/")
        key, number = hash(call_id), int(digits)
        if number < self._latest.get(key, 0):
            raise Refused(_OVERTAKEN)
        if number > 1:
            self._latest[key] = number
            if len(self._latest) > KEPT:
                self._latest.popitem(last=False)
