"""Ends native calls of a child's main thread, in which Python runs no signal handler."""

from __future__ import annotations

import threading
from collections.abc import Callable

from cronoq._safe_logger import SafeLogger

logger = SafeLogger("cronoq.worker")

_cancel: Callable[[], object] | None = None
_in_flight = threading.Lock()


def call_unblockable[T](function: Callable[[], T], cancel: Callable[[], object]) -> T:
    """Calls a function, which another thread ends with `cancel` if the handler is interrupted."""
    global _cancel
    if threading.current_thread() is not threading.main_thread():
        return function()
    try:
        with _in_flight:  # The cancel of an earlier call must not hit this one.
            _cancel = cancel
        return function()
    finally:
        _cancel = None


def unblock() -> None:
    """Follows the signal of an interruption. A cancel may block, so it gets a thread."""
    if (cancel := _cancel) is not None:
        threading.Thread(target=_send, args=(cancel,), name="cronoq-unblock", daemon=True).start()


def _send(cancel: Callable[[], object]) -> None:
    with _in_flight:
        if _cancel is not cancel:
            return
        try:
            cancel()
        except Exception as error:  # noqa: BLE001 - the child is killed after its grace period
            logger.warning("could not cancel a call that blocks the handler: %s", error)
