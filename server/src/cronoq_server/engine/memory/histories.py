"""Leaves the past attempts of live tasks to the store, where every change has written them.

A `StoredAttempts` entry takes their place, and the task's message shrinks to its headline. The
runtime puts both back, from the store, before it writes a later change or answers a `Get`.

The entry keeps the minute and the signature of the last error, which the stored figures need if
the task recovers. Tasks that failed alike in one minute share it.
"""

from __future__ import annotations

from typing import Final

from cronoq_server.engine.insight.signature import headline, signature
from cronoq_server.engine.insight.tally import last_error
from cronoq_server.engine.model import SECOND, Instant, Outcome, PastAttempt
from cronoq_server.engine.mutations import ABRIDGED, StoredAttempts

_KIB: Final = 1024
_SIZE_MAX: Final = 256 * _KIB
_ATTEMPT_BYTES: Final = 100
_HEADLINES_MAX: Final = 1000
_STAND_INS_MAX: Final = 1000
_MINUTE: Final = 60 * SECOND
_WORKER_LOST: Final = (Outcome.LEASE_EXPIRED, Outcome.WORKER_LOST)


class Abridger:
    """Shortens histories and messages; equal results share their memory.

    Attributes:
        largest: Bytes of the largest history that was left to the store.
    """

    def __init__(self) -> None:
        self.largest = 0
        self._stand_ins: dict[tuple[int, Instant, str], tuple[PastAttempt, ...]] = {}
        self._headlines: dict[str, str] = {}

    def history(self, history: tuple[PastAttempt, ...]) -> tuple[PastAttempt, ...]:
        """The stand-in for a history, with the attempts that `isolation` and `snoozing` need."""
        size = sum([_stored_size(past) for past in history])
        size = min(_SIZE_MAX, -(-size // _KIB) * _KIB)
        self.largest = max(self.largest, size)
        stand_in = self._stand_in(size, last_error(history))
        if history[-1].outcome == Outcome.SNOOZED:
            return (*stand_in, history[-1])
        if history[-1].outcome not in _WORKER_LOST:
            return stand_in
        kept = [past for past in history[-2:] if past.outcome in _WORKER_LOST]
        return (*stand_in, *kept)

    def _stand_in(self, size: int, error: PastAttempt | None) -> tuple[PastAttempt, ...]:
        at, cause = 0, ""
        if error is not None:
            at, cause = error.ended_at // _MINUTE * _MINUTE, signature(error.message)
        if len(self._stand_ins) >= _STAND_INS_MAX:
            self._stand_ins.clear()
        stand_in = (StoredAttempts(0, "", 0, at, "", cause, size=size),)
        return self._stand_ins.setdefault((size, at, cause), stand_in)

    def message(self, message: str) -> str:
        """The headline, which has the same signature, if that is shorter."""
        line = headline(message)
        short = line + ABRIDGED
        if len(short) >= len(message) or line not in message:
            return message
        if len(self._headlines) >= _HEADLINES_MAX:
            self._headlines.clear()
        return self._headlines.setdefault(short, short)


def _stored_size(past: PastAttempt) -> int:
    return past.size if isinstance(past, StoredAttempts) else _ATTEMPT_BYTES + len(past.message)
