"""Has children use the worker's resource tracker, as those of `multiprocessing` do.

A child's own tracker would unlink, at the child's exit, each `SharedMemory` that it has attached
to, also those that the worker has created for all of its children.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

_MODULE = "multiprocessing.resource_tracker"


def tracker_descriptors() -> list[int]:
    """The pipe to this process's tracker, if it has started one."""
    tracker = getattr(sys.modules.get(_MODULE), "_resource_tracker", None)
    descriptor = getattr(tracker, "_fd", None)
    return [] if descriptor is None else [descriptor]


def use_tracker(descriptor: int) -> None:
    """Makes a spawned child write to the pipe that it has inherited."""
    from multiprocessing import resource_tracker

    resource_tracker._resource_tracker._fd = descriptor  # type: ignore[attr-defined]


@contextlib.contextmanager
def keeping_tracker() -> Iterator[None]:
    """Keeps the pipe open in a process that is forked meanwhile."""
    intent = getattr(sys.modules.get(_MODULE), "_fork_intent", None)
    if intent is None:
        yield
        return
    intent.preserve_fd = True
    try:
        yield
    finally:
        intent.preserve_fd = False
