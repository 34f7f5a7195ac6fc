"""Ends native calls of a child's main thread, in which Python runs no signal handler."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator

_cancels: list[Callable[[], None]] = []


@contextlib.contextmanager
def unblocked_by(cancel: Callable[[], object]) -> Iterator[None]:
    """Has another thread call `cancel` if the main thread is interrupted during the block."""
    lock, is_over = threading.Lock(), threading.current_thread() is not threading.main_thread()

    def cancel_once() -> None:
        with lock, contextlib.suppress(Exception):  # The child is killed if this does not help.
            if not is_over:
                cancel()

    _cancels.append(cancel_once)
    try:
        yield
    finally:
        is_over = True
        _cancels.remove(cancel_once)
        with lock:  # A cancel that is under way must not hit the next call.
            pass


def unblock() -> None:
    """Follows the signal of an interruption. A cancel may block, so it gets a thread."""
    for cancel in _cancels.copy():
        threading.Thread(target=cancel, name="cronoq-unblock", daemon=True).start()
