"""Reaches a store's files through the descriptors that SQLite has open.

Opening them again is not an option: closing any descriptor of a file drops all POSIX locks that the
process has on it.
"""

from __future__ import annotations

import os
from contextlib import suppress

DATABASE_LOCK = (0x4000_0002, 510)
"""Start and length of the range of the database that every connection in WAL mode keeps shared."""
INDEX_LOCK = (128, 1)
"""Likewise for the `-shm` file. A process that can lock it alone resets that file."""


class OpenFile:
    """A file that SQLite has open, known by its device and inode."""

    def __init__(self, inode: tuple[int, int] | None) -> None:
        self._inode = inode
        self._descriptor: int | None = None
        self._find()

    def is_unlinked(self) -> bool:
        """Whether it has no name left, so that what is written to it ends with this process."""
        found = self._find()
        return found is not None and found.st_nlink == 0

    def relock(self, span: tuple[int, int]) -> None:
        """Takes a shared lock that SQLite believes it holds; SQLite releases it as usual."""
        if self._descriptor is None or self._find() is None:
            return
        import fcntl  # absent on Windows, where no descriptor is found

        start, length = span
        with suppress(OSError):
            fcntl.lockf(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB, length, start)

    def _find(self) -> os.stat_result | None:
        if self._descriptor is not None and (found := self._status(self._descriptor)):
            return found
        self._descriptor = None
        with suppress(OSError):
            for descriptor in map(int, os.listdir("/dev/fd")):
                if found := self._status(descriptor):
                    self._descriptor = descriptor
                    return found
        return None

    def _status(self, descriptor: int) -> os.stat_result | None:
        with suppress(OSError):
            found = os.fstat(descriptor)
            if (found.st_dev, found.st_ino) == self._inode:
                return found
        return None
