"""The command `cronoq`: what people and scripts do with a queue from a terminal.

Exit codes:

    0   done
    1   the task that was waited for did not succeed, or something failed that is not below
    2   the command line, the configuration or a value is wrong
    3   there is no such task, schedule, pool or resource
    4   the credential is missing, unknown, or not enough
    5   the server can't be reached or did not answer in time, or a bulk change is incomplete
    130 it was interrupted, or a question got no answer
"""

from __future__ import annotations

import codecs
import contextlib
import gc
import io
import os
import select
import sys
from typing import Any

from cronoq._container import exit_on_sigterm

from .extra import requiring_extra
from .signals import end_by_signal


def main() -> None:
    """Runs the command line; what it needs beyond the SDK comes with the extra `cli`."""
    exit_on_sigterm()
    _discard_closed_output()
    _complete_short_writes()
    _escape_unencodable_output()
    if os.environ.get("COLUMNS") == "0":  # It means an unknown width, but rich would print nothing.
        del os.environ["COLUMNS"]
    # Imports create many objects and little garbage, so collecting them only delays start and exit.
    gc.disable()
    with requiring_extra():
        from .app import flush_output, run
    gc.freeze()
    gc.enable()
    code = flush_output(run())
    end_by_signal(code)
    sys.exit(code)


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


class _LossyWriter(_CompleteWriter):
    """A warning that cannot be written must neither stop a command nor change its exit code."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError:
            return len(bytes(data))


def _discard_closed_output() -> None:
    """Replaces an output stream that was closed, as by `2>&-`; Python sets it to None."""
    for descriptor, name in enumerate(("stdout", "stderr"), 1):
        if getattr(sys, name) is None:
            from cronoq.worker._descriptors import fill_standard_descriptors  # slow to import

            fill_standard_descriptors()
            with contextlib.suppress(OSError):  # A sandbox may lack the null device.
                raw = io.FileIO(descriptor, "w", closefd=False)
                setattr(sys, name, io.TextIOWrapper(raw, "utf-8", "backslashreplace"))


def _complete_short_writes() -> None:
    """Replaces the streams that would cut their output short.

    With PYTHONUNBUFFERED, Python drops what one system call did not write, as on a full disk.
    Without it, Python gives up when a non-blocking pipe is full.
    """
    for name in ("stdout", "stderr"):
        out = getattr(sys, name)
        if not isinstance(out, io.TextIOWrapper):
            continue
        is_unbuffered = name == "stdout" and isinstance(out.buffer, io.FileIO)
        is_log = out is sys.__stderr__ and not out.isatty()
        if _is_non_blocking(out) or is_unbuffered or is_log:
            raw = (_LossyWriter if is_log else _CompleteWriter)(out.fileno(), "w", closefd=False)
            raw.name = out.name
            by_line = is_log and out.line_buffering
            # The buffer's lock keeps the lines of a worker's threads whole.
            buffer = io.BufferedWriter(raw) if by_line else raw
            complete = io.TextIOWrapper(
                buffer, out.encoding, out.errors, line_buffering=by_line, write_through=not by_line
            )
            complete.mode = "w"  # type: ignore[misc]
            setattr(sys, name, complete)


def _is_non_blocking(stream: io.IOBase) -> bool:
    try:
        return os.name == "posix" and not os.get_blocking(stream.fileno())
    except OSError:  # It has no descriptor.
        return False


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
