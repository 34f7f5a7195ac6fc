"""Simulates a full disk with a small tmpfs.

Only root may mount one. Otherwise a process can be forbidden to write files, which fails its system
calls with a different error number.
"""

from __future__ import annotations

import errno
import os
import resource
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

MIB = 1024 * 1024
_PIECES = (MIB, 64 * 1024, 4096)


class NoSmallDisk(Exception):
    """A small disk cannot be mounted here."""


class SmallDisk:
    """A tmpfs, mounted at `path`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._balloon = path / "balloon"

    def fill(self) -> None:
        """Leaves no room at all."""
        with self._balloon.open("wb", buffering=0) as balloon:
            for piece in _PIECES:
                try:
                    while True:
                        balloon.write(b"\0" * piece)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise

    def make_room(self) -> None:
        """Frees the space again."""
        self._balloon.unlink(missing_ok=True)


def forbid_writing(pid: int) -> None:
    """Every write of a process to a file fails from now on."""
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))


def allow_writing(pid: int) -> None:
    """It may write again."""
    unlimited = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
    resource.prlimit(pid, resource.RLIMIT_FSIZE, unlimited)


@contextmanager
def small_disk(mib: int) -> Iterator[SmallDisk]:
    """Mounts a world-accessible disk of this many MiB, or raises `NoSmallDisk`."""
    if os.geteuid() != 0:
        raise NoSmallDisk("a small disk can only be mounted by root")
    with tempfile.TemporaryDirectory(prefix="cronoq-disk-") as path:
        options = f"size={mib}m,mode=0755"
        command = ("mount", "-t", "tmpfs", "-o", options, "cronoq-test", path)
        made = subprocess.run(command, capture_output=True, text=True, check=False)
        if made.returncode:
            raise NoSmallDisk(f"no small disk can be mounted: {made.stderr.strip()}")
        try:
            yield SmallDisk(Path(path))
        finally:
            subprocess.run(("umount", "--lazy", path), check=True)
