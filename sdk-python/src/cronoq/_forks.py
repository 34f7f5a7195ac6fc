"""Ends a process that user code has forked, before it returns into its copy of the worker.

There it would lose its exit code, run the prefetched tasks again, and wait for ever for threads
that were not copied. Call user code inside `with _forks.boundary:`.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Any, NoReturn


class _Boundary:
    """Each process has its own, so a block detects a fork without a system call."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if self is boundary:
            return
        # Other handlers' greenlets are copied too, and their coroutines may be collected.
        if boundary._thread == threading.get_ident() and not isinstance(error, GeneratorExit):
            _exit(error)


boundary = _Boundary()


def call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Calls user code inside the boundary."""
    with boundary:
        return function(*args, **kwargs)


def _exit(error: BaseException | None) -> NoReturn:
    """Exits as the interpreter would, but without the worker's exit handlers."""
    code = 1
    try:
        if error is None:
            code = 0
        elif not isinstance(error, SystemExit):
            traceback.print_exception(error)
        elif error.code is None or isinstance(error.code, int):
            code = (error.code or 0) & 0xFF
        else:
            sys.stderr.write(f"{error.code}\n")
        while error is not None and error.__traceback__ is not None:
            traceback.clear_frames(error.__traceback__)  # Flushes the files that they hold.
            error = error.with_traceback(None).__context__
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(AttributeError, OSError, ValueError):
                stream.flush()
    finally:
        os._exit(code)


def _renew() -> None:
    global boundary
    boundary = _Boundary()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_renew)
