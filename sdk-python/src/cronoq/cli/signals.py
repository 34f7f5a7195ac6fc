"""Lets a command say what it has changed before a signal ends it."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

GRACE_S = 2.0
"""How long a command may unwind after SIGTERM, since its output may be blocked."""

received: set[signal.Signals] = set()


@contextmanager
def noting_signals() -> Iterator[None]:
    """Treats SIGTERM, which `timeout` sends, like Ctrl-C, and adds both to `received`."""
    with ExitStack() as restore:
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            restore.callback(signal.signal, signal.SIGTERM, signal.SIG_DFL)
            signal.signal(signal.SIGTERM, _interrupt)
        try:
            yield
        except KeyboardInterrupt:
            received.add(signal.SIGINT)
            raise


def _interrupt(*_: object) -> None:
    if signal.SIGTERM in received:  # `timeout` also sends it to the process group.
        return
    received.add(signal.SIGTERM)
    timer = threading.Timer(GRACE_S, os._exit, [128 + signal.SIGTERM])
    timer.daemon = True
    timer.start()
    raise KeyboardInterrupt


def end_by_signal(code: int) -> None:
    """A shell stops its script at Ctrl-C only if the command has died of the signal."""
    if signal.SIGTERM in received:
        signal.raise_signal(signal.SIGTERM)
    elif received and code == 128 + signal.SIGINT and os.name == "posix":
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
