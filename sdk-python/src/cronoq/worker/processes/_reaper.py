"""A program that kills the children's process groups when their parent is gone.

A child cannot do that itself while a handler holds its GIL, and Linux's parent-death signal would
miss its subprocesses. The parent writes a group's id to add it, and the negated id to remove it.
"""

import contextlib
import os
import signal
import sys

if __name__ == "__main__":
    groups: set[int] = set()
    for group in map(int, sys.stdin):
        if group > 0:
            groups.add(group)
        else:
            groups.discard(-group)
    for group in groups:
        with contextlib.suppress(OSError):
            os.killpg(group, signal.SIGKILL)
