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
import sys

from cronoq._container import exit_on_sigterm

from .extra import requiring_extra


def main() -> None:
    """Runs the command line; what it needs beyond the SDK comes with the extra `cli`."""
    exit_on_sigterm()
    _escape_unencodable_output()
    # Imports create many objects and little garbage, so collecting them only delays start and exit.
    gc.disable()
    with requiring_extra():
        from .app import run
    gc.freeze()
    gc.enable()
    sys.exit(run())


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
