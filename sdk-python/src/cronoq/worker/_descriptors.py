"""Keeps a worker's sockets off the descriptors of closed standard streams."""

from __future__ import annotations

import contextlib
import os


def fill_standard_descriptors() -> None:
    """Opens the null device for closed standard streams, so that no socket gets their numbers."""
    with contextlib.suppress(FileNotFoundError, PermissionError):  # A sandbox may lack the device.
        while (descriptor := os.open(os.devnull, os.O_RDWR)) in range(3):
            os.set_inheritable(descriptor, True)
        os.close(descriptor)
