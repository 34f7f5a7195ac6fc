"""The command `cronoq`: what people and scripts do with a queue from a terminal.

Exit codes:

    0   done
    1   the task that was waited for did not succeed, or something failed that is not below
    2   the command line, the configuration or a value is wrong
    3   there is no such task, schedule, pool or resource
    4   the credential is missing, unknown, or not enough
    5   the server can't be reached or did not answer in time, or a bulk change is incomplete
    130 interrupted
"""

from __future__ import annotations

import codecs
import gc
import io
import os
import select
import sys
from typing import Any

from cronoq._container import exit_on_sigterm

from .extra import requiring_extra


def main() -> None:
    """Runs the command line; what it needs beyond the SDK comes with the extra `cli`."""
    exit_on_sigterm()
    _complete_short_writes()
    _escape_unencodable_output()
    if os.environ.get("COLUMNS") == "0":  # It means an unknown width, but rich would print nothing.
        del os.environ["COLUMNS"]
    # Imports create many objects and little garbage, so collecting them only delays start and exit.
    gc.disable()
    with requiring_extra():
        from .app import run
    gc.freeze()
    gc.enable()
    sys.exit(run())


class _CompleteWriter(io.FileIO):
    """An unbuffered file that writes all it is given, or raises."""

    def write(self, data: Any, /) -> int:
        view, done = memoryview(bytes(data)), 0
        while done < len(view):
            if written := super().write(view[done:]):
                done += written
            else:  # a full pipe in non-blocking mode
                select.select([], [self], [])
        return done


def _complete_short_writes() -> None:
    """With PYTHONUNBUFFERED, Python drops what one system call did not write, as on a full disk."""
    out = sys.stdout
    if isinstance(out, io.TextIOWrapper) and isinstance(out.buffer, io.FileIO):
        raw = _CompleteWriter(out.fileno(), "w", closefd=False)
        raw.name = out.name
        sys.stdout = io.TextIOWrapper(raw, out.encoding, write_through=True)
        sys.stdout.mode = "w"  # type: ignore[misc]


def _escape_unencodable_output() -> None:
    """Writes a character that the output's encoding lacks as JSON does, so JSON stays valid."""

    def escape(error: UnicodeError) -> tuple[str, int]:
        if not isinstance(error, UnicodeEncodeError):
            raise error
        units = error.object[error.start : error.end].encode("utf-16-be", "surrogatepass")
        return "".join(f"\\u{unit}" for unit in units.hex(" ", 2).split()), error.end

    codecs.register_error("cronoq.escape", escape)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="cronoq.escape")
