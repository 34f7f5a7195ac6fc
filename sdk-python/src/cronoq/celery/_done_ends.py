"""The ends that a pool's workers have recorded lately, which each hands on to the next.

Backends limit the size of a result. The workers' record therefore holds only the newest ends, and
names the pages with the others. Each page is a result of its own, and never changes.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any

from ._notes import read_note, write_note

PAGE_SIZE = 500
End = tuple[datetime, int]  # The instant and the task's id.


def _encode(ends: Iterable[End]) -> list[list[str]]:
    return [[ended_at.isoformat(), str(task_id)] for ended_at, task_id in ends]


def _decode(rows: Iterable[list[str]]) -> set[End]:
    return {(datetime.fromisoformat(ended_at), int(task_id)) for ended_at, task_id in rows}


class DoneEnds:
    """A set of ends, `all`, and its copy in the result backend."""

    def __init__(self, app: Any, record_id: str) -> None:
        self._app, self._record_id = app, record_id
        self.all: set[End] = set()
        self._newest: set[End] = set()
        self._pages: dict[str, set[End]] = {}
        self._last_ends: dict[str, datetime] = {}  # Of each page, including the unread ones.

    def add(self, end: End) -> None:
        """Stores a page when it is full."""
        self.all.add(end)
        self._newest.add(end)
        if len(self._newest) >= PAGE_SIZE:
            name = secrets.token_hex(6)
            self._write(name, self._newest)
            self._pages[name], self._last_ends[name] = self._newest, max(self._newest)[0]
            self._newest = set()

    def drop_until(self, instant: datetime) -> None:
        """Leaves the pages to expire, since the stored record may still name them."""
        self.all = {end for end in self.all if end[0] > instant}
        self._newest &= self.all
        self._last_ends = {name: last for name, last in self._last_ends.items() if last > instant}
        self._pages = {name: ends for name, ends in self._pages.items() if name in self._last_ends}

    def fields(self) -> dict[str, Any]:
        """Returns its part of the workers' record."""
        pages = {name: last.isoformat() for name, last in self._last_ends.items()}
        return {"done": _encode(self._newest), "pages": pages}

    def adopt(self, record: dict[str, Any]) -> None:
        """Adds another worker's `fields`. The pages wait, so that a claim follows its read soon."""
        self._newest |= _decode(record.get("done", ()))
        self.all |= self._newest
        for name, last in record.get("pages", {}).items():
            self._last_ends[name] = datetime.fromisoformat(last)

    def read_pages(self, keep_turn: Callable[[], None]) -> datetime | None:
        """Reads the adopted pages; returns the last end of those that the backend has lost."""
        lost = []
        for name in self._last_ends.keys() - self._pages.keys():
            keep_turn()
            if (rows := read_note(self._app.backend, f"{self._record_id}-{name}")) is None:
                lost.append(name)
            else:
                self._pages[name] = _decode(rows)
                self.all |= self._pages[name]
        return max(map(self._last_ends.pop, lost), default=None)

    def renew_pages(self, keep_turn: Callable[[], None]) -> None:
        """Keeps them from expiring."""
        for name, ends in self._pages.items():
            keep_turn()
            self._write(name, ends)

    def _write(self, name: str, ends: set[End]) -> None:
        write_note(self._app.backend, f"{self._record_id}-{name}", _encode(ends))
