"""The times in which log lines may have reached a leader, but not the archive.

A lost line is noticed by the number of the next, so the loss of an attempt's last lines needs other
evidence. Leaders keep one record in the archive: the instant up to which all lines are accounted
for, and the gaps before it. It is written after those lines, so that a crash or a backup cannot
have it without them. Whatever lies between that instant and the next leadership is a gap.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from cronoq_server.engine import Duration, Instant
from cronoq_server.feeds.archive import Archive

GAPS_MAX: Final = 100
"""Beyond this many, the two closest become one."""


class Gap(NamedTuple):
    """Lines that arrived after `start` and up to `end` may be lost.

    Attributes:
        is_resent: Whether they had no receipt, so that an attempt that went on sent them again.
    """

    start: Instant
    end: Instant
    is_resent: bool


class _Record(msgspec.Struct):
    until: Instant
    gaps: list[Gap]


class Gaps:
    """The gaps of one archive, as one leadership knows them. Coroutines raise `StoreError`."""

    def __init__(
        self, archive: Archive, since: Instant, keep: Duration, now: Callable[[], Instant]
    ) -> None:
        self.now = now
        self._archive = archive
        self._since = self._until = since
        self._keep = keep
        self._gaps: list[Gap] = []
        self._version: int | None = None
        self._saved = 0  # the last version that the archive has confirmed

    def note_eviction(self) -> None:
        """An attempt's unstored lines have all left memory."""
        start, gaps = self._until, self._gaps
        if gaps and not gaps[-1].is_resent and gaps[-1].end >= start:
            start = gaps.pop().start
        gaps.append(Gap(start, self.now(), is_resent=False))

    async def load(self) -> int:
        """Adds the gaps of earlier leaders, once; returns the version of the record."""
        if self._version is None:
            version, raw = await self._archive.read_record()
            if self._version is None:  # another call may have been first
                self._version = version
                with suppress(msgspec.DecodeError):  # servers up to 0.5.1 wrote none
                    record = msgspec.msgpack.decode(raw, type=_Record)
                    self._gaps[:0] = [*record.gaps, Gap(record.until, self._since, is_resent=True)]
        return self._version

    async def save(self, until: Instant) -> None:
        """Records that each line that arrived until then is stored, or in a gap."""
        self._until = until
        self._version = version = await self.load() + 1
        await self._note_lost_writes()
        gaps = self._gaps = sorted(gap for gap in self._gaps if gap.end > until - self._keep)
        while len(gaps) > GAPS_MAX:
            index = min(range(1, len(gaps)), key=lambda i: gaps[i].start - gaps[i - 1].end)
            a, b = gaps[index - 1], gaps.pop(index)
            gaps[index - 1] = Gap(a.start, max(a.end, b.end), a.is_resent and b.is_resent)
        raw = msgspec.msgpack.encode(_Record(until, gaps))
        await self._archive.write_record(version, raw)
        self._saved = version

    async def _note_lost_writes(self) -> None:
        """A leader may reach a promoted replica before it learns that it no longer leads."""
        version, raw = await self._archive.read_record() if self._saved else (0, b"")
        if 0 < version < self._saved:
            record = msgspec.msgpack.decode(raw, type=_Record)
            self._gaps.append(Gap(record.until, self.now(), is_resent=False))

    def affect(self, started_at: Instant, ended_at: Instant) -> bool:
        """Whether an attempt may have lost its last lines; call `load` first."""
        return any(
            gap.start < ended_at and (ended_at if gap.is_resent else started_at) <= gap.end
            for gap in self._gaps
        )
